//! The messages of the etcd API, and those with which gateways and admins reach a keyspace.
//!
//! A keyspace's state machine takes etcd's own requests, so the gateway converts nothing. There are no gRPC
//! stubs: the gateway serves gRPC and JSON from one table of methods. The crate is pure.

pub use generated::flotilla::etcd::v1 as keyspace;
pub use generated::{etcdserverpb as rpc, mvccpb as mvcc, v3electionpb as election, v3lockpb as lock};

/// The encoded `FileDescriptorSet` of all messages and services.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The quota of a keyspace that was given none. It decides the outcome of log entries, so a change needs a
/// new cluster version.
pub const DEFAULT_QUOTA_BYTES: u64 = 8 << 30;

impl keyspace::Keyspace {
    /// Returns whether the keyspace has reached its quota, and so refuses to add data.
    pub fn is_full(&self) -> bool {
        // What the latest revision has put and deleted again cannot be purged until there is another one.
        let counted = if self.purged < self.revision { self.bytes } else { self.live_bytes };
        counted >= self.quota_bytes
    }
}

impl keyspace::Request {
    /// Returns the request that creates a keyspace with `options`, and a generation drawn from `random`.
    pub fn create(options: keyspace::CreateRequest, random: impl Fn() -> u64) -> Self {
        // The first half becomes the id, which is never 0.
        let generation = [random().max(1), random()].into_iter().flat_map(u64::to_be_bytes).collect();
        let create = keyspace::CreateRequest { generation, ..options };
        Self { kind: Some(keyspace::request::Kind::Create(create)), is_copy: false }
    }
}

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
