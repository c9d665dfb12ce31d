//! The messages of Flotilla's state machines, with one module for each protobuf package.
//!
//! The state machines and the gRPC services (`flotilla-proto`) share these types, so there is no conversion
//! that could lose a field. The crate is pure, and depends on neither of them.
//!
//! The types are generated from `.proto` files, comments included, and the modules add their methods. A
//! message that is part of a gRPC call is declared in `proto/proto`. One that is only stored, or sent as
//! opaque bytes, is declared in `proto/messages/internal`, which gRPC reflection does not serve. Both kinds
//! are durable, so a tag must never change its meaning.

pub mod ctrl;
pub mod kv;
pub mod migration;

/// The packages refer to each other's types, so their modules are nested as their names are.
mod generated {
    #![allow(clippy::all, clippy::pedantic)]

    pub mod ctrl {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/flotilla.ctrl.v1.rs"));
        }
    }

    pub mod kv {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/flotilla.kv.v1.rs"));
        }
    }

    pub mod migration {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/flotilla.migration.v1.rs"));
        }
    }
}
