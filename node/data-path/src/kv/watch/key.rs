//! Serves `ShardKvService.PollKey`, by which a gateway learns when to retry its blocked Redis commands, and
//! when a keyspace has events.
//!
//! The leader reads the key when the poll arrives and after each apply. That needs no change feed, which
//! would cost a row for every write to the shard. The answer is only a hint, so the reads ignore locks and
//! need no ReadIndex round. A keyspace's header changes only with its row, so its polls sleep through all
//! other writes.
//!
//! The leader also tells the gateways that load a key which node polls it. They forward their writes to it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Op, PollKeyRequest, PollKeyResponse, Reply};
use flotilla_raft_store::{Group, RaftState, RowWatch};
use flotilla_resources::memory::Share;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{LockMode, Query, QueryResult};
use flotilla_types::keys::is_keyspace;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{GroupId, ShardId, shard_of_key};
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Watches, too_many_polls};
use crate::kv::REQUEST_BYTES_MIN;
use crate::kv::command_handler::{CommandHandler, TIMEOUT_MAX};
use crate::kv::reply::{read_refusal, wrong_leader};
use crate::load::counters::Access;

/// The pause after a read, for each poll on the node and each KiB read. With many polls, wake-ups come later,
/// and writers keep their CPU time.
const PAUSE_UNIT: Duration = Duration::from_micros(50);
/// Timers have a resolution of one millisecond, so shorter pauses are skipped.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The least time between two checks of a header's poll whether the group still serves the shard.
const SERVING_CHECK_PAUSE: Duration = Duration::from_millis(100);
/// The number of pairs of a key and a node that polls it which the leader remembers.
const POLLING_NODES_MAX: usize = 64 * 1024;
/// How often those are removed whose waits are over.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// The retry delay for a poll that has no memory to wait. Each retry still reads the key.
const RETRY_AFTER_MS: u64 = 1000;

/// The nodes whose blocked clients take elements of a key. A node stays in it when a write ends its poll
/// early, so there is no gap before its next poll.
#[derive(Default)]
pub(super) struct PollingNodes {
    /// The end of the latest wait, by the hash of the key and the node.
    until: BTreeMap<(u64, u64), Instant>,
    pruned_at: Option<Instant>,
}

fn hash(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

impl PollingNodes {
    fn insert(&mut self, key: &[u8], node: u64, until: Instant) {
        self.prune();
        if self.until.len() < POLLING_NODES_MAX {
            self.until.insert((hash(key), node), until);
        }
    }

    fn prune(&mut self) {
        if !self.until.is_empty() && self.pruned_at.is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL) {
            let now = *self.pruned_at.insert(Instant::now());
            self.until.retain(|_, until| now < *until);
        }
    }

    /// Returns the value of [`Reply::polling_node`].
    fn get(&self, key: &[u8]) -> u64 {
        let hash = hash(key);
        let nodes = self.until.range((hash, 0)..=(hash, u64::MAX)).map(|((_, node), _)| *node);
        nodes.reduce(|_, _| u64::MAX).unwrap_or(0)
    }
}

/// What tells a poll to read its key again.
enum Trigger {
    /// Every apply. `polls` counts the polls of the node that have this trigger.
    Apply { applies: watch::Receiver<RaftState>, polls: Arc<()> },
    /// A write of the key's row, or a change after which the replica may no longer serve it.
    Row { row: RowWatch, role: watch::Receiver<RaftState>, actions: watch::Receiver<()> },
}

impl Trigger {
    /// Waits for the trigger after a read of `bytes`. Returns false if the replica has stopped.
    async fn wait(&mut self, bytes: usize) -> bool {
        match self {
            Self::Apply { applies, polls } => {
                let units = u32::try_from(Arc::strong_count(polls) + bytes / 1024).unwrap_or(u32::MAX);
                if PAUSE_UNIT * units >= PAUSE_MIN {
                    sleep(PAUSE_UNIT * units).await;
                }
                applies.changed().await.is_ok()
            }
            Self::Row { row, role, actions } => tokio::select! {
                biased;
                () = row.written() => true,
                changed = role.changed() => changed.is_ok(),
                changed = sleep(SERVING_CHECK_PAUSE).then(|()| actions.changed()) => changed.is_ok(),
            },
        }
    }
}

impl Watches {
    fn trigger(&self, group: &Group<ShardKv>, shard: ShardId, key: &[u8]) -> Trigger {
        let (mut applies, mut role, actions) = (group.watch(), group.watch_role(), group.watch_actions());
        applies.mark_unchanged();
        role.mark_unchanged();
        match is_keyspace(key).then(|| group.machine().row_key(shard, key)).flatten() {
            Some(row_key) => Trigger::Row { row: group.watch_row(row_key), role, actions },
            None => Trigger::Apply { applies, polls: self.0.key_polls.clone() },
        }
    }

    /// Sets [`Reply::polling_node`] in the replies to the gets by which a gateway loads keys.
    pub(in crate::kv) fn report_polls(&self, op: &Op, reply: &mut Reply) {
        let (ops, replies) = match &op.kind {
            Some(Kind::Txn(txn)) if txn.compares.is_empty() => (&txn.then_ops[..], &mut reply.results[..]),
            _ => (slice::from_ref(op), slice::from_mut(reply)),
        };
        // A load takes the lock once, and any other read never does.
        let mut locked = None;
        for (op, reply) in ops.iter().zip(replies) {
            if let Some(Kind::Get(get)) = &op.kind
                && get.any_type
            {
                let nodes = locked.get_or_insert_with(|| {
                    let mut nodes = self.0.polling_nodes.lock();
                    nodes.prune();
                    nodes
                });
                if nodes.until.is_empty() {
                    return;
                }
                reply.polling_node = nodes.get(&get.key);
            }
        }
    }

    /// Returns the state of a key once it differs from that in `request`, or after the requested wait.
    ///
    /// # Errors
    /// Returns the refusal if this replica does not lead the group that serves the key, or stops doing so.
    pub(in crate::kv) async fn poll_key(
        &self,
        handler: &CommandHandler,
        request: PollKeyRequest,
    ) -> Result<PollKeyResponse, Reply> {
        let gid = GroupId(request.gid);
        let group = handler.group(gid)?;
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(TIMEOUT_MAX);
        let shard = shard_of_key(&request.key, handler.context.topology.shard_count().max(1));
        let query = Query::Get { shard, key: request.key.clone(), now_ms: 0, locks: LockMode::Ignore };
        // This precedes the first read, so that no apply falls between the two.
        let mut trigger = self.trigger(&group, shard, &request.key);
        let (first, mut bytes) = read(&group, &query)?;
        let counters = &handler.context.loads.counters;
        counters.record_work(shard, Access::Read, bytes);
        if request.node != 0 {
            self.0.polling_nodes.lock().insert(&request.key, request.node, deadline + PRUNE_INTERVAL);
        }
        let respond = |reply: &Reply| PollKeyResponse {
            version: reply.version,
            value_type: reply.value_type,
            ..PollKeyResponse::default()
        };
        if request.version != Some(first.version) && !mutants::is_injected(Mutant::WakeUpLost) {
            return Ok(respond(&first));
        }
        let overloaded = || Reply { retry_after_ms: RETRY_AFTER_MS, ..too_many_polls(gid, "node") };
        let pool = handler.context.env.memory.pool(Share::Polls);
        let _admitted = pool.try_acquire(request.account, REQUEST_BYTES_MIN).map_err(|_| overloaded())?;
        loop {
            let is_woken = tokio::select! {
                biased;
                () = handler.context.replicas.shutdown_token().cancelled() => {
                    return Err(wrong_leader(gid, handler.context.replicas.last_leader(gid)));
                }
                result = timeout_at(deadline, trigger.wait(bytes)) => result == Ok(true),
            };
            let is_last = !is_woken || Instant::now() >= deadline;
            if is_last {
                // A deposed leader applies nothing, and must not report for ever that nothing has happened.
                group.read_barrier().await.map_err(|error| read_refusal(gid, error))?;
            }
            let (latest, read_bytes) = read(&group, &query)?;
            counters.record_work(shard, Access::Row, read_bytes);
            if is_last || latest.version != first.version {
                return Ok(respond(&latest));
            }
            bytes = read_bytes;
        }
    }
}

/// Returns the reply to the get `query` without its value, and the number of bytes read.
fn read(group: &Group<ShardKv>, query: &Query) -> Result<(Reply, usize), Reply> {
    let gid = group.id().gid;
    if !group.is_leader() {
        return Err(wrong_leader(gid, group.leader()));
    }
    let (result, bytes) =
        group.read_local_metered(query.clone()).map_err(|error| read_refusal(gid, error))?;
    let QueryResult::Reply(reply) = result else {
        return Err(Reply::refused(Code::NotReady, "the read result is not ready: retry"));
    };
    match reply.code() {
        Code::Ok => Ok((Reply { value: None, ..reply }, bytes)),
        Code::NoKey => Ok((Reply { version: 0, ..reply }, bytes)),
        _ => Err(reply),
    }
}
