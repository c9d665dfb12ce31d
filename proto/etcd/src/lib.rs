//! The messages of the etcd API, and those with which gateways and admins reach a keyspace.
//!
//! A keyspace's state machine takes etcd's own requests, so the gateway converts nothing. There are no gRPC
//! stubs: the gateway serves gRPC and JSON from one table of methods. The crate is pure.

pub use generated::flotilla::etcd::v1 as keyspace;
pub use generated::{etcdserverpb as rpc, mvccpb as mvcc, v3electionpb as election, v3lockpb as lock};

/// The encoded `FileDescriptorSet` of all messages and services.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The packages refer to each other's types, so their modules are nested as their names are.
mod generated {
    #![allow(clippy::all, clippy::pedantic, missing_docs)]

    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    }

    pub mod mvccpb {
        include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
    }

    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    }

    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    }

    pub mod flotilla {
        pub mod etcd {
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/flotilla.etcd.v1.rs"));
            }
        }
    }
}
