//! Operations on keys.
//!
//! The methods of [`Kind`] describe an operation to the client, the node and access control. Their matches
//! list every kind, so that a new operation does not compile until it has all of its properties.

use bytes::Bytes;
use flotilla_types::keys::is_reserved;

pub use super::generated::compare_and_set::Expected;
pub use super::generated::keyspace_op::Effect;
pub use super::generated::op::Kind;
pub use super::generated::{
    Append, CompareAndSet, Delete, Expire, Get, Increment, KeepAlive, KeyspaceOp, Op, Put,
};
use crate::ctrl::access::Permission;

impl Op {
    /// Returns the key that decides where the operation is sent: its only key, or
    /// [`Txn::primary_key`](super::Txn::primary_key).
    pub fn primary_key(&self) -> Option<&Bytes> {
        self.kind.as_ref()?.primary_key()
    }

    /// Returns the key of an operation on one key, or `None` for a transaction or a missing kind.
    pub fn key(&self) -> Option<&Bytes> {
        self.kind.as_ref()?.key()
    }

    /// Returns the encoded size, or for a transaction its [footprint](super::Txn::footprint).
    pub fn footprint(&self) -> usize {
        match &self.kind {
            Some(Kind::Txn(txn)) => txn.footprint(),
            _ => prost::Message::encoded_len(self),
        }
    }

    /// Returns the operation if it is a [large](super::Txn::is_large) transaction.
    pub fn large_txn(&self) -> Option<&super::Txn> {
        match &self.kind {
            Some(Kind::Txn(txn)) if txn.is_large() => Some(txn),
            _ => None,
        }
    }

    /// See [`Kind::is_read_only`]. False if the kind is missing.
    pub fn is_read_only(&self) -> bool {
        self.kind.as_ref().is_some_and(Kind::is_read_only)
    }

    /// See [`Kind::adds_data`]. False if the kind is missing.
    pub fn adds_data(&self) -> bool {
        self.kind.as_ref().is_some_and(Kind::adds_data)
    }

    /// See [`Kind::may_grow`]. False if the kind is missing.
    pub fn may_grow(&self) -> bool {
        self.kind.as_ref().is_some_and(Kind::may_grow)
    }

    /// Returns whether only a node may send the operation: it names a reserved key or sets an internal field.
    pub fn is_internal(&self) -> bool {
        match &self.kind {
            Some(Kind::Txn(txn)) => {
                txn.is_large()
                    || txn.compares.iter().any(|compare| is_reserved(&compare.key))
                    || txn.ops().any(Self::is_internal)
            }
            Some(Kind::Keyspace(_)) => true,
            Some(Kind::Get(get)) if get.any_type => true,
            Some(Kind::Put(put)) if put.value_type != 0 || put.frees_space || put.consumes => true,
            _ => self.key().is_some_and(|key| is_reserved(key)),
        }
    }
}

impl Kind {
    /// Returns the operation's key, or `None` for a transaction.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(Get { key, .. })
            | Self::Put(Put { key, .. })
            | Self::Append(Append { key, .. })
            | Self::Delete(Delete { key })
            | Self::CompareAndSet(CompareAndSet { key, .. })
            | Self::Increment(Increment { key, .. })
            | Self::Expire(Expire { key, .. })
            | Self::KeepAlive(KeepAlive { key, .. })
            | Self::Keyspace(KeyspaceOp { key, .. }) => Some(key),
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

    /// Returns the operation's name in error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "get",
            Self::Put(_) => "put",
            Self::Append(_) => "append",
            Self::Delete(_) => "delete",
            Self::CompareAndSet(_) => "compare-and-set",
            Self::Increment(_) => "increment",
            Self::Expire(_) => "expire",
            Self::KeepAlive(_) => "keep-alive",
            Self::Keyspace(_) => "keyspace request",
            Self::Txn(_) => "transaction",
        }
    }

    /// Returns the permissions that the caller needs on [`Kind::key`]. A transaction has no such key: check
    /// each of its comparisons and operations instead.
    pub fn permissions(&self) -> &'static [Permission] {
        use Permission::{Read, Write};
        match self {
            Self::Get(_) => &[Read],
            Self::Put(_) | Self::Append(_) | Self::Delete(_) | Self::Expire(_) | Self::KeepAlive(_) => {
                &[Write]
            }
            Self::Increment(_) | Self::Txn(_) | Self::Keyspace(_) => &[Read, Write],
            Self::CompareAndSet(cas) => match cas.expected {
                // The reply tells whether a guess of the value was right.
                Some(Expected::Value(_)) => &[Read, Write],
                None | Some(Expected::Version(_) | Expected::Exists(_)) => &[Write],
            },
        }
    }

    /// Returns whether the operation is a get, a read of a keyspace, or a transaction in which neither branch
    /// writes.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Get(_) => true,
            Self::Txn(txn) => txn.is_read_only(),
            Self::Keyspace(op) => op.effect() == Effect::Reads,
            Self::Put(_)
            | Self::Append(_)
            | Self::Delete(_)
            | Self::CompareAndSet(_)
            | Self::Increment(_)
            | Self::Expire(_)
            | Self::KeepAlive(_) => false,
        }
    }

    /// Returns whether the operation may store a key or a value, and is no step towards removing one. A full
    /// disk refuses it.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Get(_) | Self::Delete(_) | Self::Expire(_) | Self::KeepAlive(_) => false,
            Self::Put(put) => !put.frees_space && !put.consumes,
            Self::Append(_) | Self::Increment(_) => true,
            Self::CompareAndSet(cas) => cas.new.is_some(),
            Self::Txn(txn) => txn.ops().any(Op::adds_data),
            Self::Keyspace(op) => op.effect() == Effect::Adds,
        }
    }

    /// Returns whether the operation takes space, at least until a compaction. If it does not
    /// [add data](Kind::adds_data), a full disk allows a limited amount of it.
    pub fn may_grow(&self) -> bool {
        match self {
            Self::Put(put) => !put.frees_space,
            // An expire rewrites the whole row.
            Self::Expire(_) => true,
            // So does a keep-alive, but to refuse it would let a full disk end every lock.
            Self::KeepAlive(_) => false,
            Self::Txn(txn) => txn.ops().any(Op::may_grow),
            Self::Get(_)
            | Self::Delete(_)
            | Self::Append(_)
            | Self::Increment(_)
            | Self::CompareAndSet(_)
            | Self::Keyspace(_) => self.adds_data(),
        }
    }

    /// Returns whether the operation may give a key an expiry time.
    pub fn has_ttl(&self) -> bool {
        match self {
            Self::Get(_) | Self::Append(_) | Self::Delete(_) | Self::KeepAlive(_) => false,
            Self::Put(put) => put.ttl_ms > 0 || put.expires_at_ms > 0,
            Self::Expire(expire) => expire.ttl_ms > 0 || expire.expires_at_ms > 0,
            Self::CompareAndSet(cas) => cas.ttl_ms > 0,
            Self::Increment(increment) => increment.ttl_ms > 0,
            Self::Txn(txn) => txn.ops().filter_map(|op| op.kind.as_ref()).any(Self::has_ttl),
            // Besides leases, every change leaves history that `Expire` deletes.
            Self::Keyspace(_) => !self.is_read_only(),
        }
    }

    /// Returns the bytes that the operation writes, and those that it expects. Each is empty if there are
    /// none, and for a transaction.
    pub fn values(&self) -> [&[u8]; 2] {
        match self {
            Self::Get(_)
            | Self::Delete(_)
            | Self::Increment(_)
            | Self::Expire(_)
            | Self::KeepAlive(_)
            | Self::Txn(_) => [b"", b""],
            Self::Put(put) => [&put.value, b""],
            Self::Append(append) => [&append.suffix, b""],
            Self::Keyspace(op) => [&op.request, b""],
            Self::CompareAndSet(cas) => {
                let expected: &[u8] = match &cas.expected {
                    Some(Expected::Value(value)) => value,
                    None | Some(Expected::Version(_) | Expected::Exists(_)) => b"",
                };
                [cas.new.as_deref().unwrap_or_default(), expected]
            }
        }
    }
}
