//! [`Readahead`]: finds the keys of a script that fails or stops at an absent key.
//!
//! Such a script would find one key in each run, and so take quadratic time. After a few runs, a key that is
//! not loaded therefore gets the value of the loaded key with the most similar name. Such a run only serves
//! to find keys, and its results are always discarded. As in a file system, the distance grows with the hits.

use std::collections::BTreeSet;
use std::mem::take;

use bytes::Bytes;

/// The number of runs in which every guess is that the key does not exist. Most work needs no more.
const RUNS_WITHOUT_READAHEAD: usize = 3;
/// Each access to a key counts as a guess, so that a guessed value cannot lead a script into a cycle.
const GUESSES_PER_HIT: usize = 4;

/// The state of the readahead during one attempt.
#[derive(Clone, Default)]
pub(crate) struct Readahead {
    runs: usize,
    /// The number of existing keys that have been loaded since the latest run.
    hits: usize,
    /// How often this run may still guess a value.
    guesses: usize,
    examples: BTreeSet<Bytes>,
}

impl Readahead {
    /// Records that a load has found an existing key.
    pub fn record_hit(&mut self) {
        self.hits += 1;
    }

    /// Begins a run, which may use the values of the `existing` keys.
    pub fn begin_run<'k>(&mut self, existing: impl Iterator<Item = &'k Bytes>) {
        self.runs += 1;
        let hits = take(&mut self.hits);
        self.guesses = if self.runs > RUNS_WITHOUT_READAHEAD { GUESSES_PER_HIT * hits } else { 0 };
        if self.guesses > 0 {
            self.examples = existing.cloned().collect();
        }
    }

    /// Returns whether the run may guess another value, and counts that guess.
    pub fn take_guess(&mut self) -> bool {
        let has_guess = self.guesses > 0;
        self.guesses -= usize::from(has_guess);
        has_guess
    }

    /// Returns the existing key that has the longest common prefix with `key`.
    pub fn example_for(&self, key: &Bytes) -> Option<&Bytes> {
        let before = self.examples.range::<Bytes, _>(..key.clone()).next_back();
        let after = self.examples.range::<Bytes, _>(key.clone()..).next();
        let common = |other: &Bytes| other.iter().zip(key.iter()).take_while(|(a, b)| a == b).count();
        before.into_iter().chain(after).max_by_key(|other| common(other))
    }
}
