//! The search for an order of one key's operations.

use std::collections::HashSet;
use std::ops::Range;

use super::unobserved::UnobservedOps;
use super::{PrefixPruner, SearchEntry};
use crate::model::Value;

/// The most bytes of values that are remembered at a time.
const CACHE_BYTES_MAX: usize = 128 << 20;

/// Which operations have been placed: one bit each.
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

    /// The first that is not; their number if all are.
    fn first_missing(&self) -> usize {
        let full = self.0.iter().take_while(|bits| **bits == u64::MAX).count();
        full * 64 + self.0.get(full).map_or(0, |bits| bits.trailing_ones() as usize)
    }
}

/// The search of one key.
struct Search<'a, 'b> {
    /// By call.
    entries: &'b [SearchEntry<'a>],
    unobserved: UnobservedOps,
    pruner: PrefixPruner,
    linearized: LinearizedSet,
    /// How many operations with an answer still wait for their place.
    remaining: usize,
    /// Configurations from which nothing was found.
    visited: HashSet<(LinearizedSet, Value)>,
    steps_max: usize,
    /// The values in them.
    cached_bytes: usize,
}

/// One pick: the operation, and the value before it.
struct StackFrame {
    candidate: usize,
    before: Value,
}

/// Whether there is an order; none: it was not found out within so many steps. Entries stand in the order of calls.
pub(crate) fn is_linearizable(entries: &[SearchEntry<'_>], steps_max: usize) -> Option<bool> {
    let linearized = LinearizedSet::empty(entries.len());
    let remaining = entries.iter().filter(|entry| entry.reply.is_some()).count();
    let (unobserved, pruner) = (UnobservedOps::new(entries), PrefixPruner::new(entries));
    // Mostly each operation is placed once. To grow would be to hash all values again.
    let visited = HashSet::with_capacity(entries.len());
    Search { entries, unobserved, pruner, linearized, remaining, visited, steps_max, cached_bytes: 0 }.run()
}

impl Search<'_, '_> {
    // Written as a loop with a stack of its own: a history is longer than a thread's stack is deep.
    fn run(mut self) -> Option<bool> {
        let mut stack: Vec<StackFrame> = Vec::new();
        let mut value: Value = None;
        let mut from = 0;
        while self.remaining > 0 {
            if self.visited.len() > self.steps_max || self.cached_bytes > CACHE_BYTES_MAX {
                return None;
            }
            if let Some((candidate, after)) = self.next(from, &value) {
                self.set_linearized(candidate, true);
                stack.push(StackFrame { candidate, before: std::mem::replace(&mut value, after) });
                from = 0;
                continue;
            }
            let Some(StackFrame { candidate, before }) = stack.pop() else { return Some(false) };
            self.set_linearized(candidate, false);
            value = before;
            from = candidate + 1;
        }
        Some(true)
    }

    fn set_linearized(&mut self, candidate: usize, forward: bool) {
        let at = candidate % self.entries.len();
        self.linearized.flip(at);
        if self.entries[at].reply.is_some() {
            self.remaining = if forward { self.remaining - 1 } else { self.remaining + 1 };
        }
    }

    /// The next operation that can stand here and leads to a configuration not yet refuted; with its turn. Those with an
    /// answer have the first turns: what need not be assumed is assumed last.
    fn next(&mut self, from: usize, value: &Value) -> Option<(usize, Value)> {
        let (candidates, count) = (self.candidates(), self.entries.len());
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
            // Inserted when it is entered: it is left again only when nothing was found from it.
            if self.visited.insert((linearized, after.clone())) {
                self.cached_bytes += after.as_ref().map_or(0, bytes::Bytes::len);
                return Some((candidate, after));
            }
        }
        None
    }

    /// Among whom the next one is: from the first that is not placed to the last that was called before anybody else's return, since
    /// whoever was called later cannot stand before him.
    fn candidates(&self) -> Range<usize> {
        let from = self.linearized.first_missing();
        let mut first_return = u64::MAX;
        for (at, entry) in self.entries.iter().enumerate().skip(from) {
            // Nobody called this late returns earlier.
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
