//! Tests of Raft groups through the public API, over real gRPC and real RocksDB.

mod clock_jumps;
mod cluster;
mod common;
mod deposed_leader;
mod directory_changes;
mod expensive_apply;
mod export_checkpoint;
mod foreign_files;
mod forged_messages;
mod log_reversion;
mod many_replicas;
mod sideload;
mod snapshots;
mod store;
