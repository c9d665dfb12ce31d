//! The Raft log: one database per node, shared by all of the node's replicas.
//!
//! The log holds each replica's entries and hard state (its vote). As in TiKV, all groups share one database,
//! so one fsync commits the writes of many groups.
//!
//! ```text
//!  append / vote / truncate / purge of any replica
//!        |  1. update the replica's in-memory state (readable immediately)
//!        v  2. queue the writes
//!  writer: all queued writes -> one batch -> one fsync -> sync marker -> all callbacks, in order
//! ```
//!
//! # Invariants
//!
//! - Writes become durable in the order in which they were queued, across all replicas.
//! - An append or a new vote is acknowledged only after its fsync. No caller waits for a truncation or a
//!   purge, and the commit index is only written along with a later operation.
//! - After one failed write, all later writes fail. A write that only lacks space waits for it instead.
//! - A log that has lost fsynced data refuses to open, because a replica that forgets a vote or an
//!   acknowledged entry breaks Raft's safety. A torn tail after a power loss was never acknowledged, and is
//!   dropped.
//!
//! # Limits
//!
//! The replicas share one writer thread, so a slow fsync delays all of them and a failed write stops all of
//! them. Corruption in the last 32 KiB block of the WAL looks like a torn tail if a power loss has also lost
//! the latest updates of the sync marker.
//!
//! # Modules
//!
//! - [`keys`] and [`record`]: the on-disk layout. Every record has its own checksum.
//! - [`engine`]: the interface of the underlying store. [`rocks`] implements it, and keeps SST payloads in
//!   separate files ([`sideload`]).
//! - [`writer`]: group commit. [`sync_marker`] and [`wal_corruption`] distinguish lost fsynced data from a
//!   torn tail. [`removal`] notices that the log's files were removed under the running node.
//! - [`replica_log`]: one replica's part of the log, with its [`entry_cache`]. [`store`] adapts it to
//!   openraft.

pub(crate) mod engine;
mod entry_cache;
pub(crate) mod keys;
pub(crate) mod latency;
pub(crate) mod record;
mod removal;
pub(crate) mod replica_log;
pub(crate) mod rocks;
pub(crate) mod sideload;
pub(crate) mod store;
pub(crate) mod sync_marker;
pub(crate) mod wal_corruption;
pub(crate) mod writer;
