//! The resources of a process: what limits them, how they are shared, and how their use is measured.
//!
//! * [`memory`] divides a node's memory limit into shares.
//! * [`resource`] divides those shares, and a node's other capacities, among users and connections.
//! * [`RateLimiter`] paces background work.
//! * [`blocking`] keeps slow work from delaying the other tasks of a worker thread.
//! * [`histogram`] counts latencies for the metrics.
//! * [`platform`] holds the calls that only Linux supports, and their fallbacks.
//! * [`user_file`] finds and decodes the files that people save.
//!
//! The simulator runs this code as it is. What it replaces is in `flotilla-env`.

pub mod blocking;
pub mod histogram;
pub mod memory;
pub mod platform;
mod rate_limiter;
pub mod resource;
pub mod user_file;

pub use crate::rate_limiter::RateLimiter;
