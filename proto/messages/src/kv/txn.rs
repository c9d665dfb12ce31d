//! Transactions, and the messages of the two-phase commit that applies one across groups.
//!
//! The shard of [`Txn::primary_key`] is the *primary*, and its group's leader is the *coordinator*. The
//! shards of other groups are *participants*. Each of those groups applies a [`Prepare`], which stores in
//! each participant an *intent* that locks its keys. The primary's group then applies a write with a
//! [`Commit`], which is the commit point, and the others apply a [`Finish`]. A participant that hears nothing
//! sends an [`Inquire`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_types::limits::TxnLimits;
use flotilla_types::slot::slot_of_key;
use flotilla_types::{ShardId, shard_of_key};

pub use super::generated::compare::Condition;
pub use super::generated::{
    AttemptId, Commit, Compare, Decision, Evaluation, Finish, Inquire, Intent, IntentId, Prepare,
    PrepareVote, PrepareVotes, ReadVote, Resolution, Txn, Verdict,
};
use super::op::Kind;
use super::{Op, Reply, Unchanged};

/// Roughly the memory that a decoded comparison or operation, its lock or its result takes.
const OP_OVERHEAD_BYTES: usize = 256;

impl Condition {
    /// Returns the condition that a key is still as a get has found it. `expires_at_ms` is a Unix time, or 0
    /// for a key without a TTL. The version alone would miss a keep-alive.
    pub fn unchanged(version: u64, expires_at_ms: u64) -> Self {
        match expires_at_ms {
            0 => Self::Version(version),
            _ => Self::Unchanged(Unchanged { version, expires_at_ms }),
        }
    }
}

impl Txn {
    /// Returns the number of comparisons and operations.
    pub fn op_count(&self) -> usize {
        self.compares.len() + self.then_ops.len() + self.else_ops.len()
    }

    /// Returns whether the transaction may exceed [`TxnLimits::PUBLIC`].
    pub fn is_large(&self) -> bool {
        self.large_bytes_max != 0
    }

    /// Returns the limits that the state machine applies to the transaction.
    pub fn limits(&self) -> TxnLimits {
        let bytes = TxnLimits::LARGE.bytes.min(self.large_bytes_max as usize);
        if self.is_large() { TxnLimits { bytes, ..TxnLimits::LARGE } } else { TxnLimits::PUBLIC }
    }

    /// Describes how the transaction exceeds `limits`, if it does.
    pub fn excess(&self, limits: TxnLimits) -> Option<String> {
        let compared = self.compares.iter().map(|compare| match &compare.condition {
            Some(Condition::Value(value)) => value.len(),
            _ => 0,
        });
        let values = self.ops().flat_map(|op| &op.kind).flat_map(Kind::values).map(<[u8]>::len);
        let bytes: usize = self.keys().map(Bytes::len).chain(compared).chain(values).sum();
        let ops = self.op_count();
        let (size, max, unit) = match ops > limits.ops() {
            true => (ops, limits.ops(), "comparisons and operations"),
            false => (bytes, limits.bytes, "bytes of keys and values"),
        };
        (size > max).then(|| format!("the transaction has {size} {unit}, which exceeds the limit of {max}"))
    }

    /// Returns the size by which memory and time are granted to the transaction. Many small operations cost
    /// far more than their encoding suggests.
    pub fn footprint(&self) -> usize {
        prost::Message::encoded_len(self) + self.op_count() * OP_OVERHEAD_BYTES
    }

    /// Returns the operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.then_ops.iter().chain(&self.else_ops)
    }

    /// Returns the keys of the comparisons and of both branches, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.compares.iter().map(|compare| &compare.key).chain(self.ops().filter_map(Op::key))
    }

    /// Returns those of [`Txn::keys`] on whose earlier state the sender's results or the effects depend.
    pub fn observed_keys(&self) -> impl Iterator<Item = &Bytes> {
        let ops =
            self.ops().filter(move |op| !(self.ignores_created && matches!(op.kind, Some(Kind::Put(_)))));
        self.compares.iter().map(|compare| &compare.key).chain(ops.filter_map(Op::key))
    }

    /// Returns `then_ops` if the comparisons `succeeded`, and otherwise `else_ops`.
    pub fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.then_ops } else { &self.else_ops }
    }

    /// Returns each of [`Txn::keys`], and whether its comparison or operation may write it.
    pub fn accesses(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let ops = self.ops().filter_map(|op| Some((op.key()?, !matches!(op.kind, Some(Kind::Get(_))))));
        self.compares.iter().map(|compare| (&compare.key, false)).chain(ops)
    }

    /// Returns the key and the [databases](super::KeySetVersion::databases) of each comparison of a key set.
    pub fn key_set_compares(&self) -> impl Iterator<Item = (&Bytes, u32)> {
        self.compares.iter().filter_map(|compare| match &compare.condition {
            Some(Condition::KeySetVersion(set)) => Some((&compare.key, set.databases)),
            _ => None,
        })
    }

    /// Returns the first key with the highest slot, or `None` if there is no key. It depends on slots rather
    /// than shards, so that a retry finds its session after a restore into another number of shards.
    pub fn primary_key(&self) -> Option<&Bytes> {
        self.keys().min_by_key(|key| Reverse(slot_of_key(key)))
    }

    /// Returns whether both branches consist of gets only.
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| matches!(op.kind, Some(Kind::Get(_))))
    }

    /// Returns whether the keys belong to more than one shard in a cluster of `shards` shards.
    pub fn spans_shards(&self, shards: u32) -> bool {
        let mut all = self.keys().map(|key| shard_of_key(key, shards));
        all.next().is_some_and(|first| all.any(|shard| shard != first))
    }

    /// Returns the shards of the keys in a cluster of `shards` shards.
    pub fn shards(&self, shards: u32) -> BTreeSet<ShardId> {
        self.keys().map(|key| shard_of_key(key, shards)).collect()
    }

    /// Combines parts that [`Txn::split`] has returned. Splitting the result gives the same parts again.
    pub fn join(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut parts = parts.into_iter();
        let mut joined = parts.next().unwrap_or_default();
        for part in parts {
            joined.compares.extend(part.compares);
            joined.then_ops.extend(part.then_ops);
            joined.else_ops.extend(part.else_ops);
        }
        joined
    }

    /// Returns each shard's comparisons and operations, in their order. The last shard is the primary.
    /// Operations without a key are left out.
    pub fn split(&self, shards: u32) -> BTreeMap<ShardId, Self> {
        let mut parts = BTreeMap::<_, Self>::new();
        for compare in &self.compares {
            parts.entry(shard_of_key(&compare.key, shards)).or_default().compares.push(compare.clone());
        }
        let located = |op: &Op| Some((shard_of_key(op.key()?, shards), op.clone()));
        for (shard, op) in self.then_ops.iter().filter_map(located) {
            parts.entry(shard).or_default().then_ops.push(op);
        }
        for (shard, op) in self.else_ops.iter().filter_map(located) {
            parts.entry(shard).or_default().else_ops.push(op);
        }
        for part in parts.values_mut() {
            part.ignores_created = self.ignores_created;
            part.stale_after_ms = self.stale_after_ms;
            part.large_bytes_max = self.large_bytes_max;
        }
        parts
    }
}

impl Evaluation {
    /// Returns `then_reply` if the comparisons of all shards `succeeded`, and otherwise `else_reply`.
    pub fn of(&self, succeeded: bool) -> &Reply {
        if succeeded { &self.then_reply } else { &self.else_reply }
    }
}

impl Intent {
    /// Returns the id of this intent of `shard`.
    pub fn id(&self, shard: ShardId) -> IntentId {
        IntentId { shard: shard.get(), number: self.number }
    }

    /// Returns what a request must wait for if it meets a lock of this intent of `shard`.
    pub fn conflict(&self, shard: ShardId) -> LockConflict {
        LockConflict { intent: self.id(shard), primary: ShardId(self.attempt.primary) }
    }
}

/// An intent whose lock a request must wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockConflict {
    /// The intent that holds the lock.
    pub intent: IntentId,
    /// The shard that decides it.
    pub primary: ShardId,
}
