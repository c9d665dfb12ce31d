//! The messages of change feeds.
//!
//! While a shard is watched, it stores one [`Event`] for each of its versions. A watcher keeps its own
//! [`FeedPosition`] for each shard and polls for the events after it. The cluster stores nothing per watcher.

use bytes::Bytes;

pub use super::generated::{Archive, Event, EventKind, FeedPosition, ShardChanges};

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

/// The replicated state of a shard's change feed. Its events form two segments: the versions after
/// `compacted` up to `mark`, and the later ones.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FeedState {
    /// The version up to which the rows of discarded events have been deleted. At most [`Self::retained`].
    #[prost(uint64, tag = "1")]
    pub deleted: u64,
    /// The oldest valid position. Every later version of the shard has an event.
    #[prost(uint64, tag = "2")]
    pub compacted: u64,
    /// The last version of the older segment.
    #[prost(uint64, tag = "3")]
    pub mark: u64,
    /// The replicated time at which the newer segment began.
    #[prost(uint64, tag = "4")]
    pub mark_ms: u64,
    /// The total [size](Event::size) of the older segment's events.
    #[prost(uint64, tag = "5")]
    pub older_bytes: u64,
    /// The same for the newer segment.
    #[prost(uint64, tag = "6")]
    pub newer_bytes: u64,
    /// The replicated time from which an `Expire` ends the feed, or 0 until one is known.
    #[prost(uint64, tag = "7")]
    pub until_ms: u64,
    /// The age at which the newer segment replaces the older one, in milliseconds. 0 without watchers.
    #[prost(uint64, tag = "8")]
    pub keep_ms: u64,
    /// The size at which it does.
    #[prost(uint64, tag = "9")]
    pub keep_bytes: u64,
    /// Set while the feed also serves a continuous backup.
    #[prost(message, optional, tag = "10")]
    pub archive: Option<ArchiveState>,
}

impl FeedState {
    /// Returns the version after which watchers or a continuous backup may still need the events.
    pub fn retained(&self) -> u64 {
        self.archive.map_or(self.compacted, |archive| archive.archived.min(self.compacted))
    }
}

/// The backlog of a shard: the events that a continuous backup has yet to store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ArchiveState {
    /// The version after which the backlog begins.
    #[prost(uint64, tag = "1")]
    pub archived: u64,
    /// Its total [size](Event::size). The part that remained when `archived` last rose is estimated.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The size above which archiving ends.
    #[prost(uint64, tag = "3")]
    pub bytes_max: u64,
}

/// Starts the change feeds of shards, or extends their lifetime. Shards that are not served are skipped.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RenewFeeds {
    /// The shards whose feeds are to stay on.
    #[prost(uint32, repeated, tag = "1")]
    pub shards: Vec<u32>,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// How long each feed retains events, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub keep_ms: u64,
    /// How many bytes of events each feed retains. The smaller of the two limits applies.
    #[prost(uint64, tag = "4")]
    pub keep_bytes: u64,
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
    /// Whether to omit the values.
    pub keys_only: bool,
    /// The size at which the result ends. The last event may exceed it.
    pub bytes_max: usize,
}
