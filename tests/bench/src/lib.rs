//! Measures Flotilla and its peers alike, and checks that what they acknowledged is there.
//!
//! ```text
//!   Plan --check--> Subject + connections ---- run ---> Report
//!                      |         |
//!                      |         `-- Store: Flotilla, etcd, Redis, each through its own client library   (store)
//!                      `-- what was written there, from one run to the next                              (subject)
//!
//!   run:  fill --> warm up --> measure --> read back
//!          clients: Worker, each takes the moment of its next operation from the Pacer   (worker, pacer)
//!          latencies: histograms, from that moment on                                    (tally)
//!          promises: every write to a watched key, every read of one                     (witness)
//!
//!   several targets in turn, and the ratio of each round     (contest)
//!   what clients see while shards move                       (moving)
//!   what clients see while leaders change, or of a freeze    (restart)
//!   what servers need meanwhile: memory at its peak, cores   (sampler)
//!   a table of shapes of load, its page and its picture      (matrix, page, plot)
//! ```
//!
//! * A latency counts from when the operation should have been sent. Operations that were due and never sent count as well.
//! * Failed operations are counted, never hidden in the latencies; a run tells what the first of them said.
//! * A run whose acknowledged writes are not there is worth nothing: it says so, and the command fails.
//! * What a figure was measured on stands beside it: the disk's sync time, the machine, processor time for each operation.
//!
//! Absent: starting servers (`scripts/bench.sh` does), and batches, deletes and expiry.

mod compare;
mod date;
mod disk;
mod error;
mod fill;
mod host;
mod keys;
mod markdown;
mod matrix;
mod op;
mod pacer;
mod plan;
mod plot;
mod processes;
mod progress;
mod report;
mod run;
mod sampler;
mod shard_move;
mod stats;
mod store;
mod target;
mod target_state;
mod value;
mod verify;
mod worker;
mod write_gaps;

pub use compare::{BenchTarget, ComparisonRow, Ratio, compare_targets, median};
pub use date::today;
pub use disk::{FsyncLatency, measure as measure_disk};
pub use error::BenchError;
pub use fill::{FillSpec, ValueContent, fill};
pub use host::HostInfo;
pub use keys::Distribution;
pub use markdown::{ResultsPage, replace_results_section};
pub use matrix::{Matrix, MatrixCell};
pub use op::Op;
pub use plan::{BenchPlan, LoadMode};
pub use plot::plot;
pub use processes::{Processes, ResourceUsage};
pub use progress::RunProgress;
pub use report::BenchReport;
pub use run::{ProgressCallback, run};
pub use sampler::{ResourceSampler, UsageBaseline, UsageDelta};
pub use shard_move::{IdleMoveReport, MovePlan, MoveReport, measure_idle_moves, measure_moves};
pub use store::{AnyStore, Store, StoreError};
pub use target::Target;
pub use target_state::TargetState;
pub use write_gaps::{GapMonitor, WriteGapStats};
