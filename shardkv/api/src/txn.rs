//! Transactions, and the messages of the two-phase commit that applies one across shards.
//!
//! The shard of [`Txn::primary_key`] is the *primary*, and its group's leader is the *coordinator*. The other
//! shards are *participants*. Each participant applies a [`Prepare`], which stores an *intent* that locks its
//! keys. The primary then applies a write with a [`Commit`], which is the commit point, and the participants
//! apply a [`Finish`]. A participant that hears nothing sends an [`Inquire`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::slot::slot_of_key;
use flotilla_types::{ShardId, shard_of_key};

use crate::op::Kind;
use crate::{Op, Reply};

/// Evaluates comparisons and applies one of two lists of operations, atomically, on keys of any shards.
/// Transactions are strictly serializable.
///
/// The reply is `Ok` if `then_ops` ran and `CompareFailed` if `else_ops` ran, and `Reply.results` has one
/// reply per operation of that branch. Each operation sees the effects of the earlier ones, and `NoKey` does
/// not fail the branch. If an operation is refused, nothing is written, and the reply has its code and no
/// results. A write outside the primary shard reports version 0, because it gets its version after the reply.
/// So does a get of such a write.
///
/// A transaction has 1 to 1024 comparisons and operations. Their keys and values may total 8 MiB + 64 KiB in
/// one shard, or 1 MiB in up to 64 shards. The gets may return 16 KiB of values in a transaction that can
/// write. In one that cannot, they may return 256 KiB per shard and 4 MiB in all. A transaction always needs
/// a `WriteId`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Txn {
    /// The operations to apply if all comparisons hold. None may be a transaction or a compare-and-set.
    #[prost(message, repeated, tag = "1")]
    pub then_ops: Vec<Op>,
    /// The comparisons, which see the state before the transaction.
    #[prost(message, repeated, tag = "2")]
    pub compares: Vec<Compare>,
    /// The operations to apply otherwise. None may be a transaction or a compare-and-set.
    #[prost(message, repeated, tag = "3")]
    pub else_ops: Vec<Op>,
}

impl Txn {
    /// Returns the operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.then_ops.iter().chain(&self.else_ops)
    }

    /// Returns the keys of the comparisons and of both branches, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.compares.iter().map(|compare| &compare.key).chain(self.ops().filter_map(Op::key))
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
        parts
    }
}

/// A condition on one key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Compare {
    /// The key: 1 to 4096 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The condition. A missing one is refused with `Invalid`.
    #[prost(oneof = "Condition", tags = "2, 3, 4, 5")]
    pub condition: Option<Condition>,
}

/// The condition of a [`Compare`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Condition {
    /// The key must exist and have this value.
    #[prost(bytes = "bytes", tag = "2")]
    Value(Bytes),
    /// The key must exist and have this version.
    #[prost(uint64, tag = "3")]
    Version(u64),
    /// If true, the key must exist, with any value. If false, it must not exist.
    #[prost(bool, tag = "4")]
    Exists(bool),
    /// The key must not have existed at any time since a get found it missing and replied with this version.
    /// The condition also fails if another key of the shard was both written and removed since then.
    #[prost(uint64, tag = "5")]
    AbsentSince(u64),
}

/// Identifies one attempt to commit a transaction. A request may take several attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct AttemptId {
    /// The primary shard.
    #[prost(uint32, tag = "1")]
    pub primary: u32,
    /// The primary's transaction epoch when the attempt began. The attempt can commit only in that epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// 64 random bits.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
}

/// Takes all of an attempt's locks in one participant, or is refused with `KeyLocked`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Prepare {
    /// The participant.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The attempt.
    #[prost(message, required, tag = "2")]
    pub attempt: AttemptId,
    /// The participant's comparisons and operations.
    #[prost(message, required, tag = "3")]
    pub part: Txn,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "4")]
    pub now_ms: u64,
}

/// What one shard's part of a transaction would return in either branch.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Evaluation {
    /// Whether all of the part's comparisons hold.
    #[prost(bool, tag = "1")]
    pub compares_hold: bool,
    /// `Ok` with the results of the part's `then_ops`, or the refusal of one of them.
    #[prost(message, required, tag = "2")]
    pub then_reply: Reply,
    /// The same for its `else_ops`.
    #[prost(message, required, tag = "3")]
    pub else_reply: Reply,
}

impl Evaluation {
    /// Returns `then_reply` if the comparisons of all shards `succeeded`, and otherwise `else_reply`.
    pub fn of(&self, succeeded: bool) -> &Reply {
        if succeeded { &self.then_reply } else { &self.else_reply }
    }
}

/// A participant's record of a prepared attempt. It locks the keys of `part` until it is finished.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Intent {
    /// The prepare number.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The attempt.
    #[prost(message, required, tag = "2")]
    pub attempt: AttemptId,
    /// The participant's comparisons and operations.
    #[prost(message, required, tag = "3")]
    pub part: Txn,
    /// Whether the comparisons held.
    #[prost(bool, tag = "4")]
    pub compares_hold: bool,
    /// The shard's replicated time when the locks were taken. The chosen branch is applied at this time.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    /// [`Prepare::now_ms`].
    #[prost(uint64, tag = "6")]
    pub prepared_at_ms: u64,
    /// The shard's write counter when the locks were taken.
    #[prost(uint64, tag = "7")]
    pub counter: u64,
    /// The keys that had a TTL and had not expired. They are locked exclusively even if they are only read.
    #[prost(bytes = "bytes", repeated, tag = "8")]
    pub expiring_keys: Vec<Bytes>,
    /// The earliest expiry time of a locked row, or 0 if none has one.
    #[prost(uint64, tag = "9")]
    pub next_expiry_ms: u64,
    /// The total size of the stored values of the locked keys.
    #[prost(uint32, tag = "10")]
    pub touched_bytes: u32,
    /// The shard's replicated time minus Unix time when the locks were taken, in milliseconds.
    #[prost(uint64, tag = "11")]
    pub offset_ms: u64,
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

/// A participant's answer to [`Prepare`]. It stays true until the intent is finished.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Vote {
    /// The intent that holds the locks.
    #[prost(message, required, tag = "1")]
    pub intent: IntentId,
    /// The results under those locks.
    #[prost(message, required, tag = "2")]
    pub evaluation: Evaluation,
}

/// A shard's answer in one round of a transaction that writes nothing and takes no locks.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReadVote {
    /// The results at the time of the read.
    #[prost(message, required, tag = "1")]
    pub evaluation: Evaluation,
    /// For each key of the part, a comparison that holds only while the key has not changed since the read.
    #[prost(message, repeated, tag = "2")]
    pub unchanged: Vec<Compare>,
}

/// Identifies an intent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct IntentId {
    /// The participant.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The prepare number, from 1. A shard never uses one twice, not even after a move.
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

/// The part of a write that makes it the commit of a transaction across shards.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Commit {
    /// The attempt.
    #[prost(message, required, tag = "1")]
    pub attempt: AttemptId,
    /// The vote of each participant, in ascending order of shards.
    #[prost(message, repeated, tag = "2")]
    pub votes: Vec<Vote>,
}

/// What becomes of an intent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Verdict {
    /// The attempt is still running. A `Finish` with this verdict is refused with `Invalid`.
    Undecided = 0,
    /// The intent is deleted without effect.
    Abort = 1,
    /// The intent's `then_ops` are applied.
    Then = 2,
    /// The intent's `else_ops` are applied.
    Else = 3,
}

/// The primary's record of a committed attempt. It is kept until every participant has finished.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Decision {
    /// The attempt.
    #[prost(message, required, tag = "1")]
    pub attempt: AttemptId,
    /// `Then` or `Else`.
    #[prost(enumeration = "Verdict", tag = "2")]
    pub verdict: i32,
    /// The intents that voted. Any other intent of the attempt is aborted.
    #[prost(message, repeated, tag = "3")]
    pub intents: Vec<IntentId>,
}

/// Ends intents and deletes decisions of one shard. Those that no longer exist are skipped.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Finish {
    /// The intents and their verdicts.
    #[prost(message, repeated, tag = "1")]
    pub resolutions: Vec<Resolution>,
    /// The attempts whose decisions every participant has applied.
    #[prost(message, repeated, tag = "2")]
    pub forget: Vec<AttemptId>,
    /// The shard.
    #[prost(uint32, tag = "3")]
    pub shard: u32,
}

/// The verdict on one intent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Resolution {
    /// The intent's prepare number.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The intent's attempt. It must match too, because a recovery from a lost quorum can forget numbers.
    #[prost(message, required, tag = "2")]
    pub attempt: AttemptId,
    /// The verdict.
    #[prost(enumeration = "Verdict", tag = "3")]
    pub verdict: i32,
}

/// Asks an attempt's primary for the verdict on an intent. If the attempt has not committed, the primary
/// raises its transaction epoch, so that it never can.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Inquire {
    /// The intent's attempt.
    #[prost(message, required, tag = "1")]
    pub attempt: AttemptId,
    /// The intent.
    #[prost(message, required, tag = "2")]
    pub intent: IntentId,
}

/// An intent whose lock a request must wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockConflict {
    /// The intent.
    pub intent: IntentId,
    /// The shard that decides it.
    pub primary: ShardId,
}
