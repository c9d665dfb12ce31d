//! A load generator that benchmarks Flotilla, etcd and Redis with the same code and verifies their results.
//! `flotilla-lab bench` is its command line.
//!
//! A run executes a [`BenchPlan`] against one target and produces a [`BenchReport`]:
//!
//! ```text
//!   prefill (read workloads only) --> warm up --> measure --> read back the watched keys
//!
//!   Pacer --due time--> Worker, one per client --operation--> Store: Flotilla, etcd or Redis
//!                         |--> LatencyRecorder: latency histogram, errors, gaps
//!                         `--> verifiers: every write and read of a watched key
//! ```
//!
//! The other entry points are:
//!
//! * [`compare_targets`] and [`Matrix`], which alternate between targets and compute their ratios.
//! * [`measure_group_curve`], which compares clusters with different numbers of groups.
//! * [`measure_long_run`], which follows compaction and memory with more data than the cache holds.
//! * [`measure_transactions`], which compares transactions, and puts with and without watchers.
//! * [`Results`], which saves the results of these four and renders them as a table and a plot.
//! * [`measure_moves`], which measures shard moves.
//! * [`Watchers`], which watch the keys of a workload and measure how soon events arrive.
//! * [`GapMonitor`], which measures write unavailability during leader changes.
//!
//! # Method
//!
//! * Latency is measured from the time an operation was due, which avoids coordinated omission in open-loop
//!   runs. Operations that were due but never sent are included.
//! * A *gap* is an interval in which no operation is acknowledged. It measures unavailability as clients see
//!   it.
//! * Failed operations are counted separately and are not part of the latencies.
//! * A sample of the keys is *watched*: their writes are recorded, and their reads are checked against that
//!   record. A lost write or stale read is a *violation*, which invalidates the run and fails the command.
//! * Results are reported with the disk's fsync latency, the host and the CPU time per operation.
//!
//! # Limits
//!
//! This crate does not start servers; `scripts/bench.sh` does. It measures no throughput of
//! deletes. Resource usage comes from `/proc`, so it is available only for servers on the same Linux host.

mod compare;
mod disk;
mod error;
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
mod shard_move;
mod stats;
mod store;
mod target;
mod target_state;
mod transactions;
mod value;
mod verify;
mod watchers;
mod worker;
mod write_gaps;
mod ycsb;

pub use compare::{BenchTarget, ComparisonRow, Ratio, compare_targets, median};
pub use disk::{FsyncLatency, measure as measure_disk};
pub use error::BenchError;
pub use group_curve::{GroupCurve, IdleCost, LocalCluster, measure_group_curve};
pub use host::HostInfo;
pub use keys::Distribution;
pub use long_run::{LongRun, Sample, StorageMetrics, measure_long_run};
pub use matrix::{Matrix, MatrixCell};
pub use op::Op;
pub use plan::{BenchPlan, LoadMode};
pub use processes::{Processes, ResourceUsage};
pub use progress::RunProgress;
pub use report::BenchReport;
pub use results::{Measurements, Results, today};
pub use run::{ProgressCallback, run};
pub use shard_move::{MovePlan, MoveReport, measure_moves};
pub use store::{AnyStore, Store, StoreError};
pub use target::Target;
pub use target_state::TargetState;
pub use transactions::{TxnResults, WatchRound, measure_transactions};
pub use watchers::{WatchReport, Watchers};
pub use write_gaps::{GapMonitor, WriteGapStats};
pub use ycsb::Ycsb;
