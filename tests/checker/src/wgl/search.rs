//! The backtracking search for a linearization of one key's operations.

use std::collections::HashSet;
use std::ops::Range;

use super::unobserved::UnobservedOps;
use super::{PrefixPruner, SearchEntry};
use crate::model::Value;

/// The maximum total size of the values in the cache of visited states.
const CACHE_BYTES_MAX: usize = 128 << 20;

/// The direction of a step of the search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Adds an operation to the linearization.
    Linearize,
    /// Removes it again.
    Backtrack,
}

/// A bit set of the entries that have been linearized.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LinearizedSet(Vec<u64>);

impl LinearizedSet {
    fn empty(len: usize) -> Self {
        Self(vec![0; len.div_ceil(64)])
    }

    fn contains(&self, at: usize) -> bool {
        self.0[at / 64] >> (at % 64) & 1 == 1
    }

    fn flip(&mut self, at: usize) {
        self.0[at / 64] ^= 1 << (at % 64);
    }

    /// Returns the index of the first entry not in the set, or the number of entries if it is full.
    fn first_missing(&self) -> usize {
        let full = self.0.iter().take_while(|bits| **bits == u64::MAX).count();
        full * 64 + self.0.get(full).map_or(0, |bits| bits.trailing_ones() as usize)
    }
}

/// The state of the search for one key.
struct Search<'a, 'b> {
    /// Sorted by call time.
    entries: &'b [SearchEntry<'a>],
    unobserved: UnobservedOps,
    pruner: PrefixPruner,
    linearized: LinearizedSet,
    /// The number of acknowledged operations that are not yet linearized.
    remaining: usize,
    /// The states already explored.
    visited: HashSet<(LinearizedSet, Value)>,
    steps_max: usize,
    /// The total size of the values in `visited`.
    cached_bytes: usize,
}

/// One choice on the current search path: the candidate number (see [`Search::next`]) and the value before
/// it.
struct StackFrame {
    candidate: usize,
    before: Value,
}

/// Returns whether `entries`, which must be sorted by call time, are linearizable. Returns `None` if the
/// search exceeds `steps_max` states or [`CACHE_BYTES_MAX`].
pub(crate) fn is_linearizable(entries: &[SearchEntry<'_>], steps_max: usize) -> Option<bool> {
    let linearized = LinearizedSet::empty(entries.len());
    let remaining = entries.iter().filter(|entry| entry.reply.is_some()).count();
    let unobserved = UnobservedOps::new(entries);
    let pruner = PrefixPruner::new(entries);
    // Usually each operation is placed once. Preallocate, because growing would rehash every value.
    let visited = HashSet::with_capacity(entries.len());
    Search { entries, unobserved, pruner, linearized, remaining, visited, steps_max, cached_bytes: 0 }.run()
}

impl Search<'_, '_> {
    // Uses an explicit stack, because recursion would overflow the thread's stack on long histories.
    fn run(mut self) -> Option<bool> {
        let mut stack: Vec<StackFrame> = Vec::new();
        let mut value: Value = None;
        let mut from = 0;
        while self.remaining > 0 {
            if self.visited.len() > self.steps_max || self.cached_bytes > CACHE_BYTES_MAX {
                return None;
            }
            if let Some((candidate, after)) = self.next(from, &value) {
                self.take_step(candidate, Step::Linearize);
                stack.push(StackFrame { candidate, before: std::mem::replace(&mut value, after) });
                from = 0;
                continue;
            }
            let Some(StackFrame { candidate, before }) = stack.pop() else { return Some(false) };
            self.take_step(candidate, Step::Backtrack);
            value = before;
            from = candidate + 1;
        }
        Some(true)
    }

    fn take_step(&mut self, candidate: usize, step: Step) {
        let at = candidate % self.entries.len();
        self.linearized.flip(at);
        if self.entries[at].reply.is_some() {
            match step {
                Step::Linearize => self.remaining -= 1,
                Step::Backtrack => self.remaining += 1,
            }
        }
    }

    /// Returns the first candidate numbered `from` or higher that can be linearized next and leads to an
    /// unvisited state, with the resulting value.
    ///
    /// An acknowledged entry's candidate number is its index; an unknown entry's is its index plus the number
    /// of entries. Unknown operations are thus assumed to take effect only as a last resort.
    fn next(&mut self, from: usize, value: &Value) -> Option<(usize, Value)> {
        let candidates = self.candidates();
        let count = self.entries.len();
        let order = candidates.clone().chain(candidates.start + count..candidates.end + count);
        for candidate in order.filter(|candidate| *candidate >= from) {
            let at = candidate % count;
            let entry = &self.entries[at];
            if entry.reply.is_some() != (candidate < count) || self.linearized.contains(at) {
                continue;
            }
            if self.unobserved.is_redundant(at, |at| self.linearized.contains(at)) {
                continue;
            }
            let after = self.unobserved.step(at, entry, value).filter(|after| self.pruner.allows(after));
            let Some(after) = after else { continue };
            let mut linearized = self.linearized.clone();
            linearized.flip(at);
            // Marking a state on entry is safe, because the search leaves it only if it is a dead end.
            if self.visited.insert((linearized, after.clone())) {
                self.cached_bytes += after.as_ref().map_or(0, bytes::Bytes::len);
                return Some((candidate, after));
            }
        }
        None
    }

    /// Returns the range of entries that may be linearized next: from the first unplaced entry to the last
    /// one called before any unplaced entry returned. Later entries must follow that returned entry.
    fn candidates(&self) -> Range<usize> {
        let from = self.linearized.first_missing();
        let mut first_return = u64::MAX;
        for (at, entry) in self.entries.iter().enumerate().skip(from) {
            // This entry and all later ones return after `first_return`, so they cannot lower it.
            if entry.op.called_ns > first_return {
                break;
            }
            if !self.linearized.contains(at) {
                first_return = first_return.min(entry.returned().unwrap_or(u64::MAX));
            }
        }
        from..self.entries.partition_point(|entry| entry.op.called_ns <= first_return)
    }
}
