//! Symmetry reduction for unknown operations whose values are never observed.
//!
//! An unknown write whose value appears in no reply may still have taken effect: it can explain why a delete
//! found the key or why a swap failed. No reply distinguishes such writes, so all values that contain one are
//! represented by a single sentinel. Only the earliest unplaced one needs to be tried, since it can be
//! linearized wherever a later one can. The same holds for unknown deletes. Without this reduction, each
//! unknown operation doubles the search.

use bytes::Bytes;

use super::SearchEntry;
use crate::history::{Action, Expected};
use crate::model::{Value, is_increment, reply_of, written_value};

/// The interchangeable unknown operations on one key.
#[derive(Debug)]
pub(super) struct UnobservedOps {
    /// The indexes of unknown puts and appends whose value is never observed, in call order.
    pub(super) writes: Vec<usize>,
    /// The indexes of unknown deletes, in call order.
    pub(super) removals: Vec<usize>,
    /// Represents any value that contains an unobserved write. It is longer than all values it is compared
    /// with, so it equals none of them.
    sentinel: Bytes,
}

impl UnobservedOps {
    pub(super) fn new(entries: &[SearchEntry<'_>]) -> Self {
        let texts = observed_values(entries);
        let has_increments = entries.iter().any(|entry| is_increment(entry.op));
        let mut writes = Vec::new();
        let mut removals = Vec::new();
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.reply.is_none()) {
            match &entry.op.action {
                Action::Put { value } | Action::Append { value }
                    if !has_increments && !texts.iter().any(|text| contains(text, value.bytes())) =>
                {
                    writes.push(at);
                }
                Action::Delete => removals.push(at),
                _ => {}
            }
        }
        let lengths = texts.iter().map(|text| text.len());
        let lengths = lengths
            .chain(entries.iter().filter_map(|entry| Some(written_value(&entry.op.action)?.bytes().len())));
        let longest = lengths.max().unwrap_or_default();
        Self { writes, removals, sentinel: vec![0; longest + 1].into() }
    }

    /// Returns whether entry `at` can be skipped because an equivalent, earlier entry is still unplaced.
    pub(super) fn is_redundant(&self, at: usize, is_linearized: impl Fn(usize) -> bool) -> bool {
        let has_earlier = |all: &[usize]| {
            all.binary_search(&at).is_ok() && all.iter().find(|at| !is_linearized(**at)) != Some(&at)
        };
        has_earlier(&self.writes) || has_earlier(&self.removals)
    }

    /// Like [`SearchEntry::step`], but maps values that contain an unobserved write to the sentinel.
    pub(super) fn step(&self, at: usize, entry: &SearchEntry<'_>, value: &Value) -> Option<Value> {
        let is_sentinel = value.as_ref() == Some(&self.sentinel);
        let appends = matches!(entry.op.action, Action::Append { .. });
        if self.writes.binary_search(&at).is_ok() || (is_sentinel && appends) {
            return Some(Some(self.sentinel.clone()));
        }
        entry.step(value)
    }
}

/// Returns the indexes of unknown puts and appends whose value is never observed, in call order.
pub(crate) fn unobserved_writes(entries: &[SearchEntry<'_>]) -> Vec<usize> {
    UnobservedOps::new(entries).writes
}

/// Returns the values that were read or that a swap expected, except those that are a prefix of another.
fn observed_values<'a>(entries: &[SearchEntry<'a>]) -> Vec<&'a [u8]> {
    let read = entries.iter().filter_map(|entry| reply_of(entry.op)?.value.as_ref());
    let expected = entries.iter().filter_map(|entry| match &entry.op.action {
        Action::Swap { expected: Expected::Value(value), .. } => Some(value),
        _ => None,
    });
    let mut texts: Vec<&[u8]> = read.chain(expected).map(|text| text.bytes()).collect();
    texts.sort_unstable();
    let is_prefix_of_next: Vec<bool> =
        texts.windows(2).map(|pair| pair[1].starts_with(pair[0])).chain([false]).collect();
    texts.into_iter().zip(is_prefix_of_next).filter(|(_, begins)| !begins).map(|(text, _)| text).collect()
}

fn contains(text: &[u8], token: &[u8]) -> bool {
    token.is_empty() || text.windows(token.len()).any(|window| window == token)
}
