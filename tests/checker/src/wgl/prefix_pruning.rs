//! Prunes the search on keys that are only read and appended to.
//!
//! On such a key, every value is a prefix of all later values. A value that is neither a prefix nor an
//! extension of the longest value read cannot be part of a linearization. Without this pruning, the search
//! would try every permutation of the concurrent appends between two reads.

use bytes::Bytes;

use super::SearchEntry;
use crate::history::Action;
use crate::model::{Value, reply_of};

/// The longest value read from an append-only key. `None` disables pruning.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefixPruner(Option<Bytes>);

impl PrefixPruner {
    pub(crate) fn new(entries: &[SearchEntry<'_>]) -> Self {
        if !entries.iter().all(|entry| matches!(entry.op.action, Action::Get | Action::Append { .. })) {
            return Self(None);
        }
        let reads = entries.iter().filter_map(|entry| reply_of(entry.op)?.value.as_ref());
        Self(reads.map(|text| text.0.clone()).max_by_key(Bytes::len))
    }

    /// Returns whether pruning applies to this key.
    pub(crate) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether `value` can be part of a linearization.
    pub(crate) fn allows(&self, value: &Value) -> bool {
        let value = value.as_deref().unwrap_or_default();
        self.0.as_ref().is_none_or(|longest| longest.starts_with(value) || value.starts_with(longest))
    }
}
