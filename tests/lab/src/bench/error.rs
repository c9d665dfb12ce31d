//! The error type of the benchmarks.

use std::io;
use std::path::PathBuf;

/// An error that aborts a benchmark. Operations that fail during a run are counted in its report instead.
#[derive(thiserror::Error, Debug)]
pub enum BenchError {
    /// A parameter is out of range, or the target does not support the operation.
    #[error("{0}")]
    InvalidPlan(String),
    /// The target is unreachable.
    #[error("cannot connect to {target} at {endpoints}: {reason}")]
    Connect {
        /// The name of the target.
        target: &'static str,
        /// Its endpoints, separated by commas.
        endpoints: String,
        /// The client library's error message.
        reason: String,
    },
    /// The initial data could not be written.
    #[error("cannot prefill the keys: {failed} of {keys} writes failed; first error: {first_error}")]
    Fill {
        /// The number of keys that could not be written.
        failed: u64,
        /// The total number of keys.
        keys: u32,
        /// The message of the first failure.
        first_error: String,
    },
    /// A file operation failed.
    #[error("cannot use {path}: {source}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A shard move could not be started, or it stalled.
    #[error("{0}")]
    Move(String),
    /// A watch has failed, or a put that measures it.
    #[error("cannot measure watchers: {0}")]
    Watch(String),
    /// A prefilled key is missing, has the wrong value or cannot be read.
    #[error(
        "cannot verify prefilled key {key}: {reason}; --prefilled requires an earlier run with the same size"
    )]
    ReadBack {
        /// The first key that failed verification.
        key: String,
        /// A description of the mismatch or the read error.
        reason: String,
    },
}
