//! The messages of change feeds.
//!
//! While a shard is watched, it stores one [`Event`] for each of its versions. A watcher keeps its own
//! [`FeedPosition`] for each shard and polls for the events after it. The cluster stores nothing per watcher.

use bytes::Bytes;

use crate::Reply;

/// The kind of an [`Event`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum EventKind {
    /// A later operation of the same transaction replaced this version. Such an event is never delivered.
    Skipped = 0,
    /// Any write that leaves the key with a value, including an append, an increment and a change of the TTL.
    Put = 1,
    /// A client deleted the key.
    Delete = 2,
    /// The key's TTL passed.
    Expired = 3,
}

/// One committed change of a key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Event {
    /// The kind of the change.
    #[prost(enumeration = "EventKind", tag = "1")]
    pub kind: i32,
    /// The key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The whole new value of a put. Empty if the request set `keys_only`.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// The version of the change. No other event of the shard has the same.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// When the new value expires, in milliseconds since the Unix epoch. 0 means never.
    #[prost(uint64, tag = "5")]
    pub expires_at_ms: u64,
}

impl Event {
    /// Returns the size that counts against retention and page limits: the key, the value, and 48 bytes for
    /// the other fields and the row's key.
    pub fn size(&self) -> usize {
        self.key.len() + self.value.len() + 48
    }
}

/// The replicated state of a shard's change feed. Its events form two segments: the versions after
/// `compacted` up to `mark`, and the later ones.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FeedState {
    /// The version up to which the rows of discarded events have been deleted. At most `compacted`.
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
    /// The age at which the newer segment replaces the older one, in milliseconds.
    #[prost(uint64, tag = "8")]
    pub keep_ms: u64,
    /// The size at which it does.
    #[prost(uint64, tag = "9")]
    pub keep_bytes: u64,
}

/// Starts the change feeds of shards, or extends their lifetime. Shards that are not served are skipped.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RenewFeeds {
    /// The shards.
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

/// A watcher's position in one shard's change feed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FeedPosition {
    /// The shard.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The last version that the watcher has consumed. If absent, the reply has no events, and its `through`
    /// is at least the version of every write to the shard that was acknowledged before the request.
    #[prost(uint64, optional, tag = "2")]
    pub after: Option<u64>,
}

/// The parameters of [`Query::Changes`](crate::Query::Changes).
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

/// The events of one shard after a watcher's position.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ShardChanges {
    /// The shard.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// Set if the shard cannot be read: a redirect, `Compacted`, or `Invalid` for a position in the future.
    #[prost(message, optional, tag = "2")]
    pub refusal: Option<Reply>,
    /// The events of the requested keys, in ascending order of versions.
    #[prost(message, repeated, tag = "3")]
    pub events: Vec<Event>,
    /// The last version that was examined. It is the watcher's position once it has consumed `events`.
    #[prost(uint64, tag = "4")]
    pub through: u64,
    /// The shard's write counter. The watcher has caught up if `through` equals it.
    #[prost(uint64, tag = "5")]
    pub latest: u64,
}
