//! The messages of change feeds.
//!
//! While a shard is watched, it stores one [`Event`] for each of its versions. A watcher keeps its own
//! [`FeedPosition`] for each shard and polls for the events after it. The cluster stores nothing per watcher.

use std::sync::Arc;

use bytes::Bytes;

pub use super::generated::{
    Archive, ArchiveState, Event, EventKind, FeedPosition, FeedState, RenewFeeds, ShardChanges, SharedPoll,
};

impl Event {
    /// Returns the size that counts against retention and page limits: the key, the value, the rows, and 48
    /// bytes for the other fields and the row's key.
    pub fn size(&self) -> usize {
        self.key.len() + self.value.len() + self.row_bytes() + 48
    }

    /// Returns the total size of [`Self::rows`].
    pub fn row_bytes(&self) -> usize {
        self.rows.iter().map(Bytes::len).sum()
    }
}

impl FeedState {
    /// Returns the version after which watchers or a continuous backup may still need the events.
    pub fn retained(&self) -> u64 {
        self.archive.map_or(self.compacted, |archive| archive.archived.min(self.compacted))
    }
}

impl SharedPoll {
    /// Returns whether `key` is in one of the gaps.
    pub fn skips(&self, key: &[u8]) -> bool {
        self.gaps.partition_point(|bound| **bound <= *key) % 2 == 1
    }
}

/// The parameters of [`Query::Changes`](super::Query::Changes).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ChangesQuery {
    /// The shards to read. Those that are least behind are first to use up `bytes_max`.
    pub positions: Vec<FeedPosition>,
    /// The inclusive lower bound of the keys.
    pub start: Bytes,
    /// The exclusive upper bound. Empty means unbounded.
    pub end: Bytes,
    /// The gaps in the range, if the query serves all watchers of a gateway.
    pub shared: Option<Arc<SharedPoll>>,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// The size at which the result ends. The last event may exceed it.
    pub bytes_max: usize,
}
