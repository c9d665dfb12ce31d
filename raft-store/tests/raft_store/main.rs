//! Tests of Raft groups through the public API, over real gRPC and real RocksDB.

mod cluster;
mod common;
mod deposed_leader;
mod export_checkpoint;
mod log_reversion;
mod sideload;
mod snapshots;
mod store;
mod throughput;
