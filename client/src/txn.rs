//! One-shot transactions: comparisons and two lists of operations, sent as one request.

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{self as kv, Code, Compare, Op, Reply};
use flotilla_types::Bytes;

use crate::client::Client;
use crate::error::ClientError;
use crate::values::{Expected, IncrementResult, ReadResult, VersionedValue, WriteResult};

/// The operations of one branch of a [`Txn`]. They are applied in order, and each sees the effects of the
/// operations before it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ops(Vec<Op>);

impl Ops {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a read of `key`.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Get(kv::Get { key: key.into(), any_type: false }))
    }

    /// Adds a write that sets `key` to `value` and removes its TTL.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.push(Kind::Put(kv::Put { key: key.into(), value: value.into(), ..kv::Put::default() }))
    }

    /// Like [`Ops::put`], but the key expires after `ttl`, or after 1 ms if `ttl` is shorter.
    pub fn put_with_ttl(self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) -> Self {
        let ttl_ms = nonzero_ms(ttl);
        self.push(Kind::Put(kv::Put { key: key.into(), value: value.into(), ttl_ms, ..kv::Put::default() }))
    }

    /// Like [`Ops::put`], but the key expires at a Unix time in milliseconds. See [`Client::put_until`].
    pub fn put_until(self, key: impl Into<Bytes>, value: impl Into<Bytes>, expires_at_ms: u64) -> Self {
        self.push(Kind::Put(crate::ttl::put_until(key.into(), value.into(), expires_at_ms)))
    }

    /// Adds a write that appends `suffix` to the value of `key`. A missing key counts as empty.
    pub fn append(self, key: impl Into<Bytes>, suffix: impl Into<Bytes>) -> Self {
        self.push(Kind::Append(kv::Append { key: key.into(), suffix: suffix.into() }))
    }

    /// Adds a delete of `key`. A missing key does not fail the transaction.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Delete(kv::Delete { key: key.into() }))
    }

    /// Adds an increment of `key` by `delta`. If the value is not an integer or overflows, the whole
    /// transaction is refused.
    pub fn increment(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.push(Kind::Increment(kv::Increment { key: key.into(), delta, ttl_ms: 0 }))
    }

    /// Adds a write that makes `key` expire after `ttl`, or after 1 ms if `ttl` is shorter. A missing key
    /// does not fail the transaction.
    pub fn expire(self, key: impl Into<Bytes>, ttl: Duration) -> Self {
        self.push(Kind::Expire(kv::Expire { key: key.into(), ttl_ms: nonzero_ms(ttl), expires_at_ms: 0 }))
    }

    /// Like [`Ops::expire`], but the key expires at a Unix time in milliseconds. See [`Client::put_until`].
    pub fn expire_at(self, key: impl Into<Bytes>, expires_at_ms: u64) -> Self {
        self.push(Kind::Expire(crate::ttl::expire_at(key.into(), expires_at_ms)))
    }

    /// Adds a write that removes the TTL of `key`. A missing key does not fail the transaction.
    pub fn persist(self, key: impl Into<Bytes>) -> Self {
        self.push(Kind::Expire(kv::Expire { key: key.into(), ..kv::Expire::default() }))
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no operations.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn push(mut self, kind: Kind) -> Self {
        self.0.push(Op { kind: Some(kind) });
        self
    }
}

/// Converts a TTL to milliseconds. The result is at least 1, because 0 means that the key never expires.
fn nonzero_ms(ttl: Duration) -> u64 {
    crate::validate::ttl_ms(ttl).unwrap_or(1)
}

impl From<Vec<Op>> for Ops {
    fn from(ops: Vec<Op>) -> Self {
        Self(ops)
    }
}

/// A transaction for [`Client::txn`]: if all comparisons hold, the *then* branch is applied, and otherwise
/// the *else* branch. [`Ops`] convert into a transaction without comparisons.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Txn(kv::Txn);

impl Txn {
    /// Creates a transaction without comparisons or operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the comparison that `key` matches `expected` before the transaction.
    pub fn when(self, key: impl Into<Bytes>, expected: Expected) -> Self {
        let condition = match expected {
            Expected::Absent => Condition::Exists(false),
            Expected::Exists => Condition::Exists(true),
            Expected::Value(value) => Condition::Value(value),
            Expected::Version(version) => Condition::Version(version),
        };
        self.compare(key.into(), condition)
    }

    /// Adds the comparison that `key` has not existed at any time since a [`Client::read`] found it missing
    /// and returned `version`. Unlike [`Expected::Absent`], it fails if the key was created and deleted in
    /// between. It may also fail if that happened to other keys of the same shard.
    pub fn when_absent_since(self, key: impl Into<Bytes>, version: u64) -> Self {
        self.compare(key.into(), Condition::AbsentSince(version))
    }

    /// Adds operations to the branch that is applied if all comparisons hold.
    pub fn then(mut self, ops: impl Into<Ops>) -> Self {
        self.0.then_ops.extend(ops.into().0);
        self
    }

    /// Adds operations to the branch that is applied if a comparison fails.
    pub fn otherwise(mut self, ops: impl Into<Ops>) -> Self {
        self.0.else_ops.extend(ops.into().0);
        self
    }

    fn compare(mut self, key: Bytes, condition: Condition) -> Self {
        self.0.compares.push(Compare { key, condition: Some(condition) });
        self
    }
}

impl From<Ops> for Txn {
    fn from(ops: Ops) -> Self {
        Self::new().then(ops)
    }
}

impl From<kv::Txn> for Txn {
    fn from(txn: kv::Txn) -> Self {
        Self(txn)
    }
}

impl From<Txn> for kv::Txn {
    fn from(txn: Txn) -> Self {
        txn.0
    }
}

/// The outcome of a [`Txn`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnResult {
    /// True if all comparisons held and the *then* branch was applied. False if the *else* branch was.
    pub succeeded: bool,
    /// One result for each operation of that branch, in order.
    pub results: Vec<OpResult>,
    /// The write counter of the transaction's primary shard afterwards, and the group that serves that shard.
    /// The primary is the highest shard among those of the keys.
    pub written: WriteResult,
}

/// The result of one operation of a [`Txn`].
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

impl Client {
    /// Evaluates the comparisons of `txn` and applies one of its branches, atomically, on keys of any shards.
    ///
    /// Transactions are strictly serializable, and automatic retries apply one at most once. A failed
    /// comparison is not an error; see [`TxnResult::succeeded`]. If the keys are in one group, which a common
    /// `{hashtag}` ensures, the transaction costs as much as one write. Otherwise it uses two-phase commit.
    ///
    /// A transaction has 1 to 32,768 comparisons and operations. Their keys and values may total 9 MiB, and
    /// so may the values that the gets return.
    ///
    /// # Errors
    /// The same as [`Client::put`], and:
    ///
    /// * [`ClientError::Invalid`] if the transaction is empty or exceeds a limit.
    /// * [`ClientError::Refused`] with [`Code::TooLarge`] if the gets return too much data or an append would
    ///   make a value too large, and with the codes of [`Client::increment`].
    ///
    /// If [`ClientError::is_indeterminate`] is true, the whole transaction may have been applied or may still
    /// be applied, but never only part of it. To make it safe to repeat, use
    /// [`Client::with_idempotency_key`]. The error of a transaction that cannot write is never indeterminate.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{Expected, Ops, Txn};
    ///
    /// let register = Txn::new()
    ///     .when("email:ada@example.org", Expected::Absent)
    ///     .then(Ops::new().put("email:ada@example.org", "7").put("user:7", "Ada"))
    ///     .otherwise(Ops::new().get("email:ada@example.org"));
    /// let result = client.txn(register).await?;
    /// if !result.succeeded {
    ///     println!("the address is taken: {:?}", result.results[0]);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn txn(&self, txn: impl Into<Txn>) -> Result<TxnResult, ClientError> {
        let (op, reply) = self.send_write(Kind::Txn(txn.into().0)).await?;
        let Some(Kind::Txn(txn)) = op.kind else { unreachable!("the op is returned unchanged") };
        let view = self.context().topology.view();
        let shard = |key: Option<&Bytes>| view.shard(key?);
        let primary = shard(txn.primary_key());
        let written = WriteResult::from(&reply);
        let succeeded = reply.code() == Code::Ok;
        let ops = applied_ops(&txn, &reply);
        let to_result = |(op, mut reply): (&Op, Reply)| {
            // The results from the primary omit the fields that the outer reply has.
            if shard(op.key()) == primary {
                reply.gid = written.gid;
                reply.config = written.config;
            }
            op_result(op, reply)
        };
        Ok(TxnResult { succeeded, results: ops.iter().zip(reply.results).map(to_result).collect(), written })
    }

    /// Reads up to 32,768 keys of any shards atomically, and returns their values in the order of `keys`.
    ///
    /// All values are from one moment during the call. They may total 9 MiB.
    /// If the keys are unrelated, concurrent calls of [`Client::get`] are cheaper and have no such limits.
    ///
    /// # Errors
    /// The same as [`Client::txn`]. A failed read is always safe to repeat.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let balances = client.get_many(["balance:ada", "balance:grace"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> impl Future<Output = Result<Vec<Option<VersionedValue>>, ClientError>> + Send {
        let gets = keys.into_iter().fold(Ops::new(), Ops::get);
        async move {
            if gets.is_empty() {
                return Ok(Vec::new());
            }
            let value = |result| match result {
                OpResult::Read(found) => found,
                _ => unreachable!("the result of a get is a read"),
            };
            Ok(self.txn(gets).await?.results.into_iter().map(value).collect())
        }
    }
}

/// Returns the branch of `txn` that the outcome `reply` reports as applied.
pub(crate) fn applied_ops<'t>(txn: &'t kv::Txn, reply: &Reply) -> &'t [Op] {
    if reply.code() == Code::Ok { &txn.then_ops } else { &txn.else_ops }
}

fn op_result(op: &Op, reply: Reply) -> OpResult {
    match (&op.kind, reply.code()) {
        (Some(Kind::Get(_)), _) => OpResult::Read(ReadResult::from(reply).versioned()),
        (Some(Kind::Increment(_)), _) => OpResult::Incremented(IncrementResult::from_reply(&reply)),
        (_, Code::NoKey) => OpResult::NoKey,
        (None | Some(Kind::Put(_) | Kind::Append(_) | Kind::Delete(_) | Kind::Expire(_)), _)
        | (Some(Kind::CompareAndSet(_) | Kind::KeepAlive(_) | Kind::Txn(_) | Kind::Keyspace(_)), _) => {
            OpResult::Written(WriteResult::from(&reply))
        }
    }
}
