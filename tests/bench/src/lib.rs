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
mod live;
mod matrix;
mod moving;
mod op;
mod pacer;
mod page;
mod plan;
mod plot;
mod report;
mod restart;
mod run;
mod sampler;
mod servers;
mod stats;
mod store;
mod subject;
mod target;
mod value;
mod verify;
mod worker;

pub use compare::{Contender, Ratio, Row, middle, row};
pub use date::today;
pub use disk::{Disk, measure as measure_disk};
pub use error::BenchError;
pub use fill::{Content, Filling, fill};
pub use host::Machine;
pub use keys::Distribution;
pub use live::Live;
pub use matrix::{Cell, Matrix};
pub use moving::{IdleMoveReport, MovePlan, MoveReport, measure_idle_moves, measure_moves};
pub use op::Op;
pub use page::{Sheet, put_into};
pub use plan::{Pace, Plan};
pub use plot::plot;
pub use report::Report;
pub use restart::{Gap, Gaps};
pub use run::{Voice, run};
pub use sampler::{Base, Needed, Sampler};
pub use servers::{Processes, Usage};
pub use store::{AnyStore, Store, Trouble};
pub use subject::Subject;
pub use target::Target;
