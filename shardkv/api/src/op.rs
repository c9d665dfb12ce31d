//! Operations on keys.

use bytes::Bytes;

/// One operation on a key, or an atomic batch of operations.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Op {
    /// The operation. A missing kind is refused with `Invalid`.
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub kind: Option<Kind>,
}

impl Op {
    /// Returns the key that decides the operation's shard. For a batch it is the key of the first operation.
    /// Returns `None` if that operation is missing or is another batch.
    pub fn first_key(&self) -> Option<&Bytes> {
        self.kind.as_ref()?.first_key()
    }
}

/// The kinds of [`Op`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Kind {
    /// Reads a key.
    #[prost(message, tag = "1")]
    Get(Get),
    /// Sets a key.
    #[prost(message, tag = "2")]
    Put(Put),
    /// Appends to a key's value.
    #[prost(message, tag = "3")]
    Append(Append),
    /// Deletes a key.
    #[prost(message, tag = "4")]
    Delete(Delete),
    /// Sets or deletes a key if it has the expected value or version.
    #[prost(message, tag = "5")]
    CompareAndSet(CompareAndSet),
    /// Applies several operations on one shard atomically.
    #[prost(message, tag = "6")]
    Batch(Batch),
    /// Adds to the integer that a key holds.
    #[prost(message, tag = "7")]
    Increment(Increment),
    /// Sets or clears a key's TTL.
    #[prost(message, tag = "8")]
    Expire(Expire),
}

impl Kind {
    /// Returns the operation's key, or `None` for a batch.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(Get { key })
            | Self::Put(Put { key, .. })
            | Self::Append(Append { key, .. })
            | Self::Delete(Delete { key })
            | Self::CompareAndSet(CompareAndSet { key, .. })
            | Self::Increment(Increment { key, .. })
            | Self::Expire(Expire { key, .. }) => Some(key),
            Self::Batch(_) => None,
        }
    }

    /// See [`Op::first_key`].
    pub fn first_key(&self) -> Option<&Bytes> {
        match self {
            Self::Batch(batch) => batch.ops.first()?.kind.as_ref()?.key(),
            single => single.key(),
        }
    }
}

/// Reads a key. The reply is `Ok` with the value, its version and its remaining TTL, or `NoKey`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Get {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
}

/// Sets a key, replacing its value and its TTL. The reply is `Ok` with the new version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Put {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value: 0 to 8 MiB of arbitrary bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The time to live in milliseconds of the shard's replicated time. 0 means that the key never expires.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
}

/// Appends to a key's value and keeps its TTL. A missing key counts as empty. The reply is `Ok` with the new
/// version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Append {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The bytes to append. The append is refused with `TooLarge` if the value would exceed 8 MiB.
    #[prost(bytes = "bytes", tag = "2")]
    pub suffix: Bytes,
}

/// Deletes a key. The reply is `Ok`, or `NoKey` if the key did not exist.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Delete {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
}

/// Sets or deletes a key if it is in the expected state. The reply is `Ok` with the new version, or
/// `CompareFailed` with the current version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompareAndSet {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The expected state. If absent, the key must not exist.
    #[prost(oneof = "Expected", tags = "2, 3, 6")]
    pub expected: Option<Expected>,
    /// The new value, of up to 8 MiB. If absent, the key is deleted.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub new: Option<Bytes>,
    /// The time to live of the new value in milliseconds. 0 means that the key never expires.
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
}

/// The condition of a [`CompareAndSet`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Expected {
    /// The key must exist and have this value.
    #[prost(bytes = "bytes", tag = "2")]
    Value(Bytes),
    /// The key must exist and have this version.
    #[prost(uint64, tag = "3")]
    Version(u64),
    /// If true, the key must exist, with any value. If false, it must not exist.
    #[prost(bool, tag = "6")]
    Exists(bool),
}

/// Adds to the signed 64-bit integer that a key holds as decimal text, like `INCRBY` in Redis. A missing key
/// counts as 0, and an existing key keeps its TTL. The reply is `Ok` with the new value, its version and its
/// remaining TTL, or the refusal `NotAnInteger` or `Overflow`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Increment {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The number to add, which may be negative.
    #[prost(sint64, tag = "2")]
    pub delta: i64,
    /// The time to live in milliseconds if this operation creates the key. 0 means that it never expires.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
}

/// Replaces the TTL of a key and keeps its value. The reply is `Ok` with a new version, or `NoKey`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Expire {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The time to live in milliseconds, from now. 0 means that the key never expires.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
}

/// Applies operations on keys of one shard atomically and in order. Each sees the effects of the earlier
/// ones.
///
/// On success the reply is `Ok`, and `Reply.batch` has one reply per operation; `NoKey` does not fail the
/// batch. If an operation fails its comparison or is refused, nothing is written, the reply has that
/// operation's code, and `Reply.batch` ends with that operation's reply.
///
/// Keys and values may total 8 MiB + 64 KiB. The gets may return 16 KiB of values in a batch that writes, and
/// 256 KiB in one that does not. A batch always goes through the Raft log and needs a `WriteId`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Batch {
    /// 1 to 1024 operations. Batches cannot be nested. Give the keys a common `{hashtag}` to put them in one
    /// shard.
    #[prost(message, repeated, tag = "1")]
    pub ops: Vec<Op>,
}
