//! Seeded clients that write down what they did and what they were promised.
//!
//! ```text
//!   Plan --Load::start(plan, site)--> workers, each with a client library of its own
//!                                       |  one thing at a time, on keys that its crew shares         (keys, choose)
//!                                       |  an operation, a batch, a scan, a value that expires       (operate, together, scan, expire)
//!                                       |  stamped before it is sent and after it returned         (stopwatch)
//!                                       v
//!                                     Sink: a record's lines                                       (sink)
//!   Admins::start(plan, site): groups, shards, replicas and leaders change, noted as events   (changes)
//!   last_reads(site, keys): every key once more, when all is over
//! ```
//!
//! * Everything random comes from the plan's seed; sockets, clock and the library's own randomness from the site's
//!   [`Environment`](flotilla_env::Environment). Timers are tokio's. So the same code runs in simulated and in real time.
//! * A logical client ends with an operation of unknown outcome; its worker goes on under a new id, with the same session of the
//!   client library. What may still travel of the old operation must not harm the next one, and the verdicts would show it.
//! * `fail` is only noted where the library says that nothing was done.
//! * A key is used by at most [`WORKERS_PER_KEY_MAX`] workers and for at most [`OPS_PER_KEY_MAX`] operations, then another name takes its
//!   place: a search for a linear order stays feasible. Scans come on top.
//! * The record knows operations on one key only. So a batch is written down as several that share client and stamps, a scan as
//!   reads of all keys that it passed, and the end of a value's time as a removal that nobody knows the moment of.
//!
//! [`views`] writes down what nodes say of themselves.
//!
//! Absent: batches that name a key twice, scans of keys alone, swaps with a time to live.

mod admin_ops;
mod admins;
mod batch;
mod context;
mod execute;
mod final_reads;
mod generator;
mod keys;
mod load;
mod options;
mod rate_limit;
mod scan;
mod sink;
mod stopwatch;
mod ttl;
pub mod views;
mod worker;

pub use admins::{AdminOpCounts, AdminOptions, AdminWorkload};
pub use context::WorkloadContext;
pub use final_reads::{FinalReadError, final_reads};
pub use load::{StalledError, Workload, WorkloadStats};
pub use options::{OPS_PER_KEY_MAX, OpMix, WORKERS_PER_KEY_MAX, WorkloadOptions};
pub use sink::{HistorySink, MemorySink};
pub use stopwatch::Stopwatch;
pub use ttl::has_short_ttl;
