//! The result of a history checker, and the limits under which it runs.

use std::time::Duration;

use crate::byte_string::ByteString;
use crate::history::{Operation, Violation};

/// The verdict of one checker.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Verdict {
    /// The checker's name: one of [`crate::CHECKER_NAMES`], or that of a checker in [`crate::txn`].
    pub checker: &'static str,
    /// The number of keys checked.
    pub keys: usize,
    /// The keys that could not be checked, or only in part, each with the reason.
    pub undecided: Vec<(ByteString, String)>,
    /// The violations found.
    pub violations: Vec<Violation>,
}

/// The parameters and search limits of the checkers. A key that exceeds a search limit is reported as
/// undecided.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CheckLimits {
    /// The number of shards. If set, the `version` checker also compares versions across the keys of a shard.
    pub shards: Option<u32>,
    /// The maximum number of operations per key for `wgl` and `porcupine`.
    pub search_ops_max: usize,
    /// The maximum number of search states per key for `wgl`.
    pub search_steps_max: usize,
    /// The maximum number of unknown operations per key for `porcupine`. Each can double its search. Keys
    /// that are only read and appended to are exempt once a read has returned a value.
    pub search_unknown_max: usize,
    /// The search timeout per key for `porcupine`.
    pub search_time_max: Duration,
}

impl Default for CheckLimits {
    fn default() -> Self {
        Self {
            shards: None,
            search_ops_max: 1000,
            search_steps_max: 400_000,
            search_unknown_max: 6,
            search_time_max: Duration::from_secs(5),
        }
    }
}

impl Verdict {
    /// Creates an empty verdict.
    pub(crate) fn new(checker: &'static str) -> Self {
        Self { checker, ..Self::default() }
    }

    /// Returns whether no violation was found. Some keys may still be undecided.
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }

    /// Records a violation on `op`'s key, stamped with its return time, or its call time if it never
    /// returned.
    pub(crate) fn add_violation(&mut self, op: &Operation, message: String) {
        let at_ns = op.returned_ns.unwrap_or(op.called_ns);
        let message = format!("key {}: {message}", op.key);
        self.violations.push(Violation {
            at_ns,
            check: self.checker.to_owned(),
            message,
            key: Some(op.key.clone()),
        });
    }

    /// Records that a key could not be decided.
    pub(crate) fn add_undecided(&mut self, key: &ByteString, reason: impl Into<String>) {
        self.undecided.push((key.clone(), reason.into()));
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { checker, keys, undecided, violations, .. } = self;
        match violations.len() {
            0 => write!(f, "{checker}: passed, {keys} keys checked")?,
            1 => write!(f, "{checker}: VIOLATED, {keys} keys checked")?,
            more => write!(f, "{checker}: VIOLATED {more} times, {keys} keys checked")?,
        }
        if !undecided.is_empty() {
            write!(f, ", {} undecided", undecided.len())?;
        }
        Ok(())
    }
}
