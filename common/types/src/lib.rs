//! The types and traits that all Flotilla crates share.
//!
//! Flotilla hashes each key to a *slot*, and a *shard* is a contiguous range of slots. A numbered *config*
//! assigns every shard to a *group*, which is a Raft group that replicates one state machine. Group 0, the
//! *controller*, stores the configs.
//!
//! * [`ids`]: typed identifiers of nodes, groups, shards, configs and Raft members.
//! * [`slot`]: the mapping from keys to shards.
//! * [`keys`]: the reserved keys of Redis databases, collections and etcd keyspaces.
//! * [`config`]: the mapping from shards to groups.
//! * [`cluster_version`]: the number that lets two releases run together.
//! * [`limits`]: the size limits that clients and nodes enforce.
//! * [`shares`]: how users share what is limited.
//! * [`clock`]: what counts as a clock jump.
//! * [`state_machine`]: the trait that a Raft group replicates.
//! * [`engine`]: the ordered key-value store that holds a state machine's data.
//! * [`indexed_write_batch`]: the write buffer through which `apply` reads its own writes.
//! * [`wire`]: the encoding of replicated values.
//! * [`mutants`]: deliberate bugs for mutation testing, compiled out of production builds.
//!
//! This crate and the state machines built on it use no clock, randomness, I/O or hash-ordered collection,
//! and `clippy.toml` enforces that. Timestamps and random ids arrive inside commands, so every replica
//! computes the same result.

pub mod clock;
pub mod cluster_version;
pub mod config;
pub mod engine;
pub mod ids;
pub mod indexed_write_batch;
pub mod keys;
pub mod limits;
pub mod mutants;
pub mod shares;
pub mod slot;
pub mod state_machine;
pub mod wire;

pub use bytes::Bytes;
pub use config::ShardConfig;
pub use engine::{Engine, EngineError, MemEngine, Reader, WriteBatch, WriteOp};
pub use ids::{
    ClientId, ClusterId, ConfigNum, DiskId, GroupId, Incarnation, MemberId, NodeId, ShardId, Version,
};
pub use indexed_write_batch::IndexedWriteBatch;
pub use slot::{Slot, shard_of_key, slot_of_key};
pub use state_machine::{PerformanceHints, StateMachine};
pub use wire::{Wire, WireError};
