//! Flotilla's gRPC protocol: the `.proto` files and the code generated from them.
//!
//! The files in `proto/` are the contract, and a test requires a comment on each of their elements. To write
//! a client in another language, start with `Kv` in `flotilla.proto`. These are the services:
//!
//! | module | service | callers |
//! |---|---|---|
//! | [`v1`] | reads, writes and locks through any node | applications in any language |
//! | [`kv_v1`] | reads, writes, transactions and shard moves | clients, nodes |
//! | [`ctrl_v1`] | configs, the registry and administration | clients, nodes |
//! | [`migration_v1`] | cloud migrations (backups) | clients, nodes |
//! | [`restore_v1`] | restoring a dump | clients, nodes |
//! | [`export_v1`] | reading all groups at one instant | `flotilla export`, nodes |
//! | [`bootstrap_v1`] | creating a cluster and identifying nodes | `flotilla init`, nodes |
//! | [`recovery_v1`] | recovering from a lost quorum | operators, nodes |
//! | [`monitor_v1`] | a node's recent events, diagnostics and log filter | operators, nodes |
//! | [`freeze_v1`] | making a group read-only | nodes |
//! | [`redis_v1`] | Redis pub/sub, `CLIENT` and forwarded commands | nodes |
//! | [`raft_v1`] | Raft | nodes |
//!
//! The messages of [`kv_v1`], [`ctrl_v1`] and [`migration_v1`] are re-exported from `flotilla-messages`,
//! which the state machines use without depending on gRPC.
//!
//! [`identity`] defines the request metadata, and [`cursor`] the opaque cursor of a scan. [`rpc`] calls a
//! method without its generated client, and [`mod@format`] words the values that messages for people contain.
//! [`printable`] makes any text safe to show on a terminal.

mod codec;
pub mod cursor;
pub mod duration;
pub mod format;
pub mod identity;
pub mod printable;
pub mod relay;
pub mod rpc;
mod schema;
mod unary;

/// `Kv`: the gateway's service, for applications that know nothing of groups.
pub mod v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.v1");
}

/// Raft between the replicas of a group.
pub mod raft_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.raft.v1");
}

/// `ShardKvService`: reads, writes and shard moves. `TxnService`: the two-phase commit of transactions.
pub mod kv_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.kv.v1");
    pub use flotilla_messages::kv::*;

    /// The most entries by which a replica may be behind and still count as caught up.
    pub const LAG_MAX: u64 = 1000;
    /// The [`DiskStatus::write_median_ms`] from which a disk counts as slow.
    pub const SLOW_DISK_MS_MIN: u64 = 50;
}

/// `BootstrapService`: creates a cluster and identifies nodes.
pub mod bootstrap_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.bootstrap.v1");
}

/// `ExportService`: reads the keys of all groups at one instant.
pub mod export_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.export.v1");
}

/// `FreezeService`: makes groups read-only for a cloud migration.
pub mod freeze_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.freeze.v1");
}

/// `RedisService`: reaches the Redis connections of other nodes, for pub/sub and `CLIENT`.
pub mod redis_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.redis.v1");
}

/// `RestoreService`: restores a dump into an empty cluster.
pub mod restore_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.restore.v1");
}

/// `RecoveryService`: recovers from a lost quorum.
pub mod recovery_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.recovery.v1");
}

/// `MonitorService`: a node's recent events, diagnostics and log filter.
pub mod monitor_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.monitor.v1");
}

/// `ShardCtrlerService`: the controller's API.
pub mod ctrl_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.ctrl.v1");
    pub use flotilla_messages::ctrl::*;
}

/// `MigrationService`: starts and monitors cloud migrations.
pub mod migration_v1 {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    tonic::include_proto!("flotilla.migration.v1");
    pub use flotilla_messages::migration::*;
}

/// The trailing metadata that says whether a failed call had an effect: `not-applied` or `unknown`.
pub const OUTCOME_METADATA: &str = "flotilla-outcome";
/// The trailing metadata in which a fenced cluster lists the addresses of its successor, separated by commas.
pub const SUCCESSOR_METADATA: &str = "flotilla-successor";
/// The trailing metadata that holds the name of the [`v1::ErrorReason`].
pub const REASON_METADATA: &str = "flotilla-reason";

/// Returns `status` with the metadata of a request that was refused for `reason` before any handler saw it.
pub fn not_applied(reason: v1::ErrorReason, mut status: tonic::Status) -> tonic::Status {
    for (name, value) in [(REASON_METADATA, reason.as_str_name()), (OUTCOME_METADATA, "not-applied")] {
        status.metadata_mut().insert(name, tonic::metadata::MetadataValue::from_static(value));
    }
    status
}

/// The encoded `FileDescriptorSet` of all `.proto` files, with their comments, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
