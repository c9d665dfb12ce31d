//! What keeps a benchmark from being run.

use std::io;
use std::path::PathBuf;

/// What keeps a benchmark from being run. What goes wrong while it runs is counted instead.
#[derive(thiserror::Error, Debug)]
pub enum BenchError {
    /// What was asked for makes no sense.
    #[error("{0}")]
    InvalidPlan(String),
    /// Nobody is there to be measured.
    #[error("cannot connect to {target} at {endpoints}: {reason}")]
    Connect {
        /// What should be there.
        target: &'static str,
        /// Where.
        endpoints: String,
        /// What came of it.
        reason: String,
    },
    /// The keys that reads need could not be written.
    #[error("cannot write the keys that the run reads: {failed} of {keys} failed, first: {first_error}")]
    Fill {
        /// How many failed.
        failed: u64,
        /// Of how many.
        keys: u32,
        /// What the first one said.
        first_error: String,
    },
    /// A file could not be written or read.
    #[error("cannot use {path}: {source}")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A shard could not be moved.
    #[error("{0}")]
    Move(String),
    /// What was put there before measuring cannot be read as it was.
    #[error(
        "{key} does not read as it was filled: {reason}; with --filled, an earlier run must have written as much"
    )]
    ReadBack {
        /// The first such key.
        key: String,
        /// What is wrong with it.
        reason: String,
    },
}
