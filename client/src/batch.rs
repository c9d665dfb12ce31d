//! Atomic batches of operations on the keys of one shard.

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, Code, Op, Reply};
use flotilla_types::Bytes;

use crate::values::{Expected, IncrementResult, ReadResult, VersionedValue, WriteResult};

/// A list of operations that [`Client::batch`](crate::Client::batch) applies atomically and in order.
///
/// All keys must be in the same shard. Give them a common hashtag, as in `{user7}.name` and `{user7}.city`.
/// Each operation sees the effects of the operations before it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a read of `key`. It sees the writes that precede it in the batch.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Get(kv::Get { key: key.into() }))
    }

    /// Adds a write that sets `key` to `value`.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.push(Kind::Put(kv::Put { key: key.into(), value: value.into(), ttl_ms: 0 }))
    }

    /// Adds a write that appends `suffix` to the value of `key`. A missing key counts as empty.
    pub fn append(self, key: impl Into<Bytes>, suffix: impl Into<Bytes>) -> Self {
        self.push(Kind::Append(kv::Append { key: key.into(), suffix: suffix.into() }))
    }

    /// Adds a delete of `key`. A missing key does not fail the batch.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Delete(kv::Delete { key: key.into() }))
    }

    /// Adds a write that sets `key` to `new`, or deletes it if `new` is `None`. If the key does not match
    /// `expected`, the whole batch has no effect.
    pub fn compare_and_set(self, key: impl Into<Bytes>, expected: Expected, new: Option<Bytes>) -> Self {
        let (key, expected) = (key.into(), expected.into());
        self.push(Kind::CompareAndSet(kv::CompareAndSet { key, expected, new, ttl_ms: 0 }))
    }

    /// Adds an increment of `key` by `delta`. If the value is not an integer or overflows, the whole batch is
    /// refused.
    pub fn increment(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.push(Kind::Increment(kv::Increment { key: key.into(), delta, ttl_ms: 0 }))
    }

    /// Adds a write that makes `key` expire after `ttl`, or after 1 ms if `ttl` is shorter. A missing key
    /// does not fail the batch.
    pub fn expire(self, key: impl Into<Bytes>, ttl: Duration) -> Self {
        let ttl_ms = crate::validate::ttl_ms(ttl).unwrap_or(1);
        self.push(Kind::Expire(kv::Expire { key: key.into(), ttl_ms }))
    }

    /// Adds a write that removes the TTL of `key`. A missing key does not fail the batch.
    pub fn persist(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Expire(kv::Expire { key: key.into(), ttl_ms: 0 }))
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(crate) fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    fn push(mut self, kind: Kind) -> Self {
        self.ops.push(Op { kind: Some(kind) });
        self
    }
}

impl From<Vec<Op>> for Batch {
    fn from(ops: Vec<Op>) -> Self {
        Self { ops }
    }
}

/// The outcome of a [`Batch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchResult {
    /// All operations were applied.
    Done {
        /// One result for each operation, in order.
        results: Vec<OpResult>,
        /// The shard's write counter after the batch, and the group that applied it.
        written: WriteResult,
    },
    /// A compare-and-set did not match, so nothing was written.
    Failed {
        /// The zero-based index of the compare-and-set in the batch.
        index: usize,
        /// The version of its key, or the shard's write counter if the key does not exist.
        version: u64,
    },
}

/// The result of one operation in an applied [`Batch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpResult {
    /// The result of a get: the value, or `None` if the key does not exist.
    Read(Option<VersionedValue>),
    /// The result of an applied write.
    Written(WriteResult),
    /// The result of an increment.
    Incremented(IncrementResult),
    /// The result of deleting a key that did not exist, or of changing its TTL.
    NoKey,
}

/// Converts the reply to the batch `ops` into a [`BatchResult`].
pub(crate) fn parse_reply(ops: &[Op], reply: Reply) -> BatchResult {
    if reply.code() == Code::CompareFailed {
        let failed = reply.batch.iter().position(|reply| reply.code() == Code::CompareFailed);
        let index = failed.unwrap_or(reply.batch.len().saturating_sub(1));
        let version = reply.batch.get(index).map_or(reply.version, |reply| reply.version);
        return BatchResult::Failed { index, version };
    }
    let written = WriteResult::from(&reply);
    let to_result = |(op, mut reply): (&Op, Reply)| {
        // The nested replies may omit the fields that are the same for the whole batch.
        reply.gid = written.gid;
        reply.config = written.config;
        op_result(op, reply)
    };
    BatchResult::Done { results: ops.iter().zip(reply.batch).map(to_result).collect(), written }
}

fn op_result(op: &Op, reply: Reply) -> OpResult {
    match (&op.kind, reply.code()) {
        (Some(Kind::Get(_)), _) => OpResult::Read(ReadResult::from(reply).versioned()),
        (Some(Kind::Increment(_)), _) => OpResult::Incremented(IncrementResult::from_reply(&reply)),
        (_, Code::NoKey) => OpResult::NoKey,
        _ => OpResult::Written(WriteResult::from(&reply)),
    }
}
