//! A load generator that benchmarks Flotilla, etcd and Redis with the same code and verifies their results.
//! [`cli`] is its command line, `flotilla-lab bench`.
//!
//! A run executes a [`plan`] against one target and produces a [`report`]:
//!
//! ```text
//!   prefill (read workloads only) --> warm up --> measure --> read back the watched keys
//!
//!   Pacer --due time--> Worker, one per client --operation--> Store: Flotilla, etcd or Redis
//!                         |--> LatencyRecorder: latency histogram, errors, gaps
//!                         `--> Verifier: every write and read of a watched key
//! ```
//!
//! The other benchmarks are:
//!
//! * [`compare`] and [`matrix`], which alternate between targets and compute their ratios.
//! * [`group_curve`], which compares clusters with different numbers of groups.
//! * [`scaling`], which compares clusters with different numbers of nodes.
//! * [`balancing`], which follows a cluster while it spreads hot shards.
//! * [`long_run`], which follows compaction and memory with more data than the cache holds.
//! * [`features`], which compares the CPU of each operation in each interface with that of a peer.
//! * [`shard_move`], which measures shard moves.
//! * [`write_gaps`], which measures write unavailability during leader changes.
//!
//! [`results`] holds what the first five have measured, and renders it as a table and a plot.
//!
//! # Method
//!
//! * Latency is measured from the time an operation was due, which avoids coordinated omission in open-loop
//!   runs. Operations that were due but never sent are included.
//! * A *gap* is an interval in which no operation is acknowledged. It measures unavailability as clients see
//!   it.
//! * Failed operations are counted separately and are not part of the latencies.
//! * A sample of the keys is *watched*: their operations are recorded, and checked when the run has ended.
//!   A lost write or stale read is a *violation*, which invalidates the run and fails the command.
//! * Results are reported with the disk's fsync latency, the host and the CPU time per operation.
//!
//! # Limits
//!
//! Only [`features`] starts its servers; `scripts/bench.sh` starts the others. Resource usage comes from
//! `/proc`, so it is available only for servers on the same Linux host.
//!
//! Each operation on a watched key takes about 40 bytes of memory until its run ends. If very many clients
//! share a key, the search for a linearization may stop undecided and miss a stale read. The reads that it
//! has not decided do not count as checks.

mod balancing;
pub mod cli;
mod compare;
mod disk;
mod error;
mod features;
mod fill;
mod group_curve;
mod host;
mod keys;
mod long_run;
mod matrix;
mod op;
mod pacer;
mod plan;
mod prefill;
mod processes;
mod progress;
mod report;
mod results;
mod run;
mod scaling;
mod shard_move;
mod stats;
mod store;
mod target;
mod target_state;
mod value;
mod verify;
mod watchers;
mod worker;
mod write_gaps;
mod ycsb;
