//! The argument and result types of key-value operations.

use std::time::Duration;

use flotilla_proto::kv_v1::{Code, Reply, ValueType, op};
use flotilla_types::Bytes;

/// A key's value and version, returned by a read or a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedValue {
    /// The value. It is empty in a `keys_only` scan, and for a collection.
    pub value: Bytes,
    /// The type of the value. A scan lists Redis collections, but a read refuses them with
    /// [`Code::WrongType`].
    pub value_type: ValueType,
    /// The key's version: the shard's write counter at the key's last write. It increases with every write to
    /// the key.
    pub version: u64,
    /// The number of the latest config in which group `gid` owned the shard.
    pub config: u64,
    /// The group that served the request.
    pub gid: u64,
}

/// The result of [`Client::read`](crate::Client::read), which has metadata even if the key does not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadResult {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The key's version, or the shard's write counter if the key does not exist.
    pub version: u64,
    /// The key's remaining TTL, or `None` if it has none or does not exist.
    pub ttl: Option<Duration>,
    /// The Unix time in milliseconds at which that TTL ends. Passing it to
    /// [`Client::put_until`](crate::Client::put_until) replaces the value and keeps the expiry time.
    /// That undoes a keep-alive since the read, which a comparison of the version does not notice.
    pub expires_at_ms: Option<u64>,
    /// The number of the latest config in which group `gid` owned the shard.
    pub config: u64,
    /// The group that served the request.
    pub gid: u64,
}

/// The result of an applied write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteResult {
    /// The key's version after the write.
    pub version: u64,
    /// The number of the latest config in which group `gid` owned the shard.
    pub config: u64,
    /// The group that served the request.
    pub gid: u64,
}

/// The result of an applied increment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IncrementResult {
    /// The key's value after the increment.
    pub value: i64,
    /// The key's remaining TTL, or `None` if it has none.
    pub ttl: Option<Duration>,
    /// The key's new version, and the group that applied the increment.
    pub written: WriteResult,
}

/// The state of a key that [`Client::keep_alive`](crate::Client::keep_alive) has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeepAliveResult {
    /// The key's version, which has not changed.
    pub version: u64,
    /// The key's remaining TTL, or `None` if it has none.
    pub ttl: Option<Duration>,
}

/// The condition of a compare-and-set, or of a comparison in a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expected {
    /// The key must not exist.
    Absent,
    /// The key must exist, with any value.
    Exists,
    /// The key must exist and have exactly this value.
    Value(Bytes),
    /// The key must have this version. With 0, it must not exist.
    Version(u64),
}

/// The outcome of a compare-and-set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CasResult {
    /// The condition held and the write was applied.
    Done(WriteResult),
    /// The condition did not hold, so nothing was written.
    Failed {
        /// The key's current version, or the shard's write counter if the key does not exist.
        version: u64,
    },
}

impl From<&Reply> for WriteResult {
    fn from(reply: &Reply) -> Self {
        Self { version: reply.version, config: reply.config, gid: reply.gid }
    }
}

impl From<&Reply> for KeepAliveResult {
    fn from(reply: &Reply) -> Self {
        Self { version: reply.version, ttl: ttl(reply) }
    }
}

impl IncrementResult {
    /// Converts the outcome of an increment. The retry loop has checked that it holds an integer.
    #[doc(hidden)]
    pub fn from_reply(reply: &Reply) -> Self {
        let value = integer(reply).expect("an incomplete reply is retried");
        Self { value, ttl: ttl(reply), written: reply.into() }
    }
}

/// Returns the value in the reply to an increment.
pub(crate) fn integer(reply: &Reply) -> Option<i64> {
    std::str::from_utf8(reply.value.as_ref()?).ok()?.parse().ok()
}

fn ttl(reply: &Reply) -> Option<Duration> {
    (reply.ttl_ms != 0).then(|| Duration::from_millis(reply.ttl_ms))
}

impl From<Reply> for ReadResult {
    fn from(reply: Reply) -> Self {
        let exists = reply.code() == Code::Ok;
        let ttl = ttl(&reply);
        let value = exists.then(|| reply.value.unwrap_or_default());
        let expires_at_ms = (reply.expires_at_ms != 0).then_some(reply.expires_at_ms);
        Self { value, version: reply.version, ttl, expires_at_ms, config: reply.config, gid: reply.gid }
    }
}

impl ReadResult {
    /// Converts the result into a [`VersionedValue`], or `None` if the key does not exist.
    pub fn versioned(self) -> Option<VersionedValue> {
        let Self { value, version, config, gid, .. } = self;
        value.map(|value| VersionedValue { value, value_type: ValueType::String, version, config, gid })
    }
}

impl From<Expected> for Option<op::Expected> {
    fn from(expected: Expected) -> Self {
        match expected {
            Expected::Absent => None,
            Expected::Exists => Some(op::Expected::Exists(true)),
            Expected::Value(value) => Some(op::Expected::Value(value)),
            Expected::Version(version) => Some(op::Expected::Version(version)),
        }
    }
}
