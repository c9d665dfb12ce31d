//! The steps of a schedule.

use bytes::Bytes;
use flotilla_shardkv::api::Txn;
use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::txn::Condition;
use flotilla_types::{ShardId, shard_of_key};

use crate::cluster::{self, txn};

pub const SHARDS: u32 = 2;
pub const GROUPS: u64 = 3;
pub const KEYS: [&[u8]; 5] = [b"a", b"b", b"{foo}1", b"{foo}2", b"d"];

/// One step of a schedule. A step that does not apply to the current state does nothing.
///
/// `index` and `message` select among the candidates modulo their number, so every value is valid.
#[derive(Clone, Debug)]
pub enum Step {
    /// Sends the client's next write to group `gid`, or to the serving group if `gid` is 0.
    Write {
        client: u64,
        gid: u64,
        op: OpKind,
    },
    /// Like `Write`, with an idempotency key.
    KeyedWrite {
        client: u64,
        gid: u64,
        op: OpKind,
        key: u8,
    },
    /// Resends an earlier write of the client. `age` 0 is its latest write.
    Retry {
        client: u64,
        gid: u64,
        age: u64,
    },
    /// Reads `KEYS[key]` at a group.
    Read {
        gid: u64,
        key: usize,
    },
    AdvanceTime {
        ms: u64,
    },
    /// Publishes the next config at the controller.
    Config {
        owners: Vec<u64>,
    },
    /// Lets group `gid`, or every group if `gid` is 0, adopt its next config.
    Reconfigure {
        gid: u64,
    },
    /// Fetches a chunk from the source's leader or its lagging replica, without delivering it.
    Pull {
        gid: u64,
        shard: u32,
        lagging: bool,
    },
    /// Delivers any chunk fetched so far to its target, possibly not for the first time.
    Deliver {
        message: usize,
    },
    /// Seals the shard at its source, if the target `gid` is asking for the seal.
    Seal {
        gid: u64,
        shard: u32,
    },
    /// Sends the target's pending deletions to their sources. Unless `acknowledged`, the replies are lost.
    Delete {
        gid: u64,
        acknowledged: bool,
    },
    /// Delivers an earlier `DeleteShards` again.
    LateDelete {
        index: usize,
    },
    /// Delivers an earlier `Seal` again.
    LateSeal {
        index: usize,
    },
    /// Delivers the `AckSourceGc` of an earlier deletion, late or again.
    LateAcknowledge {
        index: usize,
    },
    /// Delivers the `AbandonMove` of an earlier `OutDated` reply, late or again.
    LateAbandon {
        index: usize,
    },
    Restart {
        gid: u64,
    },
    /// Copies the leader's current state into the group's lagging replica.
    Lag {
        gid: u64,
    },
    CollectGarbage {
        gid: u64,
    },
    Expire {
        gid: u64,
        shard: u32,
    },
    /// Starts a new freeze if `age` is 0. Otherwise repeats an earlier one, where 1 is the latest.
    Freeze {
        gid: u64,
        age: u64,
    },
    /// Thaws an earlier freeze (`age` 1 is the latest), whether or not it ever reached this group.
    Thaw {
        gid: u64,
        age: u64,
    },
    /// Performs the next step of one move, without message loss.
    Progress {
        index: usize,
    },
    /// Begins an attempt of `txn`. If that is `None` or within one shard, retries the client's last one
    /// instead.
    Begin {
        client: u64,
        txn: Option<Txn>,
    },
    /// Lets the coordinator of an attempt send a message. `age` 0 is the latest attempt.
    Coordinate {
        age: usize,
        step: TxnStep,
    },
    /// Lets the participant ask for the verdicts on all its intents, and apply them.
    Inquire,
}

/// A message of a coordinator.
#[derive(Clone, Copy, Debug)]
pub enum TxnStep {
    /// The next one of `Prepare`, the commit, `Finish` and the deletion of the decision.
    Next,
    /// `Prepare`, possibly late or again.
    Prepare,
    /// `Finish`, possibly again, if the commit has been applied.
    Finish,
    /// The whole transaction as one write without votes, as if the primary's group served both shards.
    Write,
}

/// Returns a transaction that applies `ops`. A compare-and-set among them becomes a comparison, and a write
/// in the else branch.
pub fn txn_of(ops: Vec<OpKind>) -> Txn {
    let mut compares = Vec::new();
    let mut then_ops = Vec::new();
    let mut else_ops = Vec::new();
    for op in ops {
        let OpKind::CompareAndSet(cas) = op else {
            then_ops.push(op);
            continue;
        };
        let condition = match cas.expected.unwrap_or(Expected::Exists(false)) {
            Expected::Value(value) => Condition::Value(value),
            Expected::Version(version) => Condition::Version(version),
            Expected::Exists(exists) => Condition::Exists(exists),
        };
        compares.push(txn::compare(&cas.key, condition));
        else_ops.extend(cas.new.map(|new| cluster::append(&cas.key, &new)));
    }
    txn::txn(compares, then_ops, else_ops)
}

/// Returns the transaction of those `ops` that are on the same shard as the first.
pub fn same_shard_txn(ops: Vec<OpKind>) -> OpKind {
    let shard = shard_of(&ops[0]);
    OpKind::Txn(txn_of(ops.into_iter().filter(|op| shard_of(op) == shard).collect()))
}

pub fn key_of(op: &OpKind) -> Bytes {
    op.primary_key().cloned().unwrap_or_default()
}

pub fn shard_of(op: &OpKind) -> ShardId {
    shard_of_key(&key_of(op), SHARDS)
}
