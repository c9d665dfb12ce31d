//! Holds, which keep single keys from expiring while a script runs.

use bytes::Bytes;

/// Holds the expiry of keys, or ends the holds of a holder.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct HoldExpiry {
    /// The nonce of the holder of the keys' reservation.
    #[prost(fixed64, tag = "1")]
    pub holder: u64,
    /// The keys, of any shards of the group. If there are none, all holds of the holder end.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub keys: Vec<Bytes>,
    /// The leader's Unix time in milliseconds. If it is 0, nothing is held.
    #[prost(uint64, tag = "3")]
    pub now_ms: u64,
    /// The account of the user whose share the holds take, or 0.
    #[prost(fixed64, tag = "4")]
    pub account: u64,
    /// Whether the holder's existing holds on the keys advance to `now_ms`, instead of new ones beginning.
    #[prost(bool, tag = "5")]
    pub advances: bool,
}

/// Begins or extends a grace period, in which no key of a shard expires.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct GracePeriod {
    /// The shards. Those that the group does not serve are ignored.
    #[prost(uint32, repeated, tag = "1")]
    pub shards: Vec<u32>,
    /// The leader's Unix time in milliseconds. If it is 0, nothing changes.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// For how many milliseconds after `now_ms` the period lasts.
    #[prost(uint64, tag = "3")]
    pub grace_ms: u64,
}

/// Keys of one shard whose replicated time is paused.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Hold {
    /// [`HoldExpiry::holder`].
    #[prost(fixed64, tag = "1")]
    pub holder: u64,
    /// Eight bytes for each key, in ascending order. They share a buffer because every write clones the hold.
    #[prost(bytes = "bytes", tag = "2")]
    pub key_hashes: Bytes,
    /// The shard's replicated time when the hold began.
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// [`HoldExpiry::account`].
    #[prost(fixed64, tag = "4")]
    pub account: u64,
    /// If not 0, this is a grace period, which holds all keys until this replicated time.
    #[prost(uint64, tag = "5")]
    pub grace_until_ms: u64,
}
