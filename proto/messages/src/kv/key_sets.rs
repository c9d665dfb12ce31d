//! The messages with which a shard keeps a separate [key set](super::KeySet) version for a prefix.

/// Identifies a prefix in constant space. Prefixes with equal ids share a version, which changes with each.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct PrefixId {
    /// The length of the prefix.
    #[prost(uint32, tag = "1")]
    pub bytes: u32,
    /// Its hash.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

/// Makes shards track prefixes, or extends the time for which they do.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TrackPrefixes {
    /// The shards. Those that the group does not serve are ignored.
    #[prost(uint32, repeated, tag = "1")]
    pub shards: Vec<u32>,
    /// The prefixes.
    #[prost(message, repeated, tag = "2")]
    pub prefixes: Vec<PrefixId>,
    /// The account of the user who reads them, or 0.
    #[prost(fixed64, tag = "3")]
    pub account: u64,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "4")]
    pub now_ms: u64,
}

/// A prefix that a shard tracks.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct TrackedPrefix {
    /// The prefix.
    #[prost(message, required, tag = "1")]
    pub id: PrefixId,
    /// The shard's key set version when tracking began, or after the last change under the prefix since then.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The account that first asked for it.
    #[prost(fixed64, tag = "3")]
    pub account: u64,
    /// The replicated time from which a write ends the tracking.
    #[prost(uint64, tag = "4")]
    pub until_ms: u64,
}
