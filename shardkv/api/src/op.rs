//! Operations on keys.

use bytes::Bytes;

use crate::Txn;

/// One operation on a key, or a transaction.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Op {
    /// The operation. A missing kind is refused with `Invalid`.
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub kind: Option<Kind>,
}

impl Op {
    /// Returns the key that decides where the operation is sent: its only key, or [`Txn::primary_key`].
    pub fn primary_key(&self) -> Option<&Bytes> {
        self.kind.as_ref()?.primary_key()
    }

    /// Returns the key of an operation on one key, or `None` for a transaction or a missing kind.
    pub fn key(&self) -> Option<&Bytes> {
        self.kind.as_ref()?.key()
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
    /// Compares keys and applies one of two lists of operations, atomically.
    #[prost(message, tag = "6")]
    Txn(Txn),
    /// Adds to the integer that a key holds.
    #[prost(message, tag = "7")]
    Increment(Increment),
    /// Sets or clears a key's TTL.
    #[prost(message, tag = "8")]
    Expire(Expire),
}

impl Kind {
    /// Returns the operation's key, or `None` for a transaction.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(Get { key })
            | Self::Put(Put { key, .. })
            | Self::Append(Append { key, .. })
            | Self::Delete(Delete { key })
            | Self::CompareAndSet(CompareAndSet { key, .. })
            | Self::Increment(Increment { key, .. })
            | Self::Expire(Expire { key, .. }) => Some(key),
            Self::Txn(_) => None,
        }
    }

    /// See [`Op::primary_key`].
    pub fn primary_key(&self) -> Option<&Bytes> {
        match self {
            Self::Txn(txn) => txn.primary_key(),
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
    /// The time to live in milliseconds of the shard's replicated time. If this and `expires_at_ms` are 0,
    /// the key never expires.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// The Unix time in milliseconds at which the key expires, or 0 if not set. If the shard's replicated
    /// time has reached it, the key is deleted. Setting both this and `ttl_ms` is refused with `Invalid`.
    #[prost(uint64, tag = "4")]
    pub expires_at_ms: u64,
}

/// Appends to a key's value and keeps its TTL. A missing key counts as empty. The reply is `Ok` with the new
/// version and the value's new length.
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
    /// The time to live in milliseconds, from now. If this and `expires_at_ms` are 0, the key never expires.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
    /// The Unix time in milliseconds at which the key expires, or 0 if not set. If the shard's replicated
    /// time has reached it, the key is deleted. Setting both this and `ttl_ms` is refused with `Invalid`.
    #[prost(uint64, tag = "3")]
    pub expires_at_ms: u64,
}
