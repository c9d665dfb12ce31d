//! The messages of Flotilla's state machines, with one module for each protobuf package.
//!
//! The state machines and the gRPC services (`flotilla-proto`) share these types, so there is no conversion
//! that could lose a field. The crate is pure, and depends on neither of them.
//!
//! A message that is part of a gRPC call is generated from the files in `proto/proto`, comments included, and
//! the modules add its methods. A message that is only stored, or sent as opaque bytes, is a struct that
//! derives `prost::Message`. Both kinds are durable, so a tag must never change its meaning.

pub mod ctrl;
pub mod kv;
pub mod migration;
