//! Operations on keys.

use bytes::Bytes;

pub use super::generated::compare_and_set::Expected;
pub use super::generated::op::Kind;
pub use super::generated::{Append, CompareAndSet, Delete, Expire, Get, Increment, Op, Put};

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
