//! Delivers a step to the leader of the group that serves its shard, through elections and shard moves.
//!
//! Every step may be repeated, so a step with an unknown outcome is simply sent again. A wrong route is safe,
//! because only the group that serves a shard answers for it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use flotilla_env::Backoff;
use flotilla_env::failpoints::failpoint;
use flotilla_env::net::ConnectionClass;
use flotilla_env::progress::{self, Deadline};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{Code, Compare, ReadRound, Reply, ShardPhase, Txn, TxnStep};
use flotilla_types::{GroupId, NodeId, ShardId};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::StepResult;
use crate::kv::command_handler::CommandHandler;
use crate::replica::HostedReplica;

/// How long a node may take to answer, beyond the time for which the step may wait for locks.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// That time when the `EARLY_PEER_TIMEOUT` failpoint fires.
const EARLY_TIMEOUT: Duration = Duration::from_millis(8);
/// The number of failures that are retried without a delay: enough for a new group and its leader.
const PROMPT_RETRIES: u32 = 3;
/// The delay between later retries.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// After this many failures in one group, another group is asked whether it still serves the shard.
const GROUP_FAILURES_MAX: u32 = 8;
/// A leader that has not answered for this long is searched for again. It may have fallen silent meanwhile.
const LEADER_AGE_MAX: Duration = Duration::from_secs(5);
/// How long that search waits for the replicas.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Where steps last succeeded.
#[derive(Default)]
pub(super) struct Routes {
    /// The shards that a group serves although the latest config assigns them to another.
    serving: BTreeMap<ShardId, GroupId>,
    /// The leader of each group, and when it last answered.
    leaders: BTreeMap<GroupId, (NodeId, Instant)>,
    /// The shards that a step has failed to reach, until a probe reaches them again.
    suspects: BTreeSet<ShardId>,
}

/// The time limits of a step.
#[derive(Clone, Copy)]
pub(super) struct StepLimits {
    /// The longest wait for locks at the shard's leader.
    pub lock_wait: Duration,
    /// When such a wait ends at the latest. It is early enough for the refusal to arrive before `deadline`.
    pub lock_deadline: Instant,
    pub deadline: Instant,
}

impl StepLimits {
    /// Returns the limits of a step that never waits for locks.
    pub fn within(timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        Self { lock_wait: Duration::ZERO, lock_deadline: deadline, deadline }
    }

    /// Returns how long the step may wait for locks if it is sent now, in milliseconds.
    pub fn lock_wait_ms(&self) -> u32 {
        let wait = self.lock_wait.min(self.lock_deadline.saturating_duration_since(Instant::now()));
        u32::try_from(wait.as_millis()).unwrap_or(u32::MAX)
    }
}

impl CommandHandler {
    /// Sends a step to `shard` until it succeeds or is refused for a reason other than its route.
    ///
    /// # Errors
    /// Returns that refusal, or `NotReady` at the deadline. The step may then have been applied.
    pub(super) async fn call_shard(&self, shard: ShardId, kind: Kind, limits: StepLimits) -> StepResult {
        let cached = self.txns.0.routes.lock().serving.get(&shard).copied();
        let mut gid = cached.unwrap_or_else(|| self.owner(shard));
        let mut node = self.known_leader(gid, None);
        let mut failures = 0;
        let mut group_failures = 0;
        loop {
            if node.is_none() {
                node = Box::pin(self.search_leader(gid, limits.deadline)).await;
            }
            let step =
                TxnStep { gid: gid.get(), lock_wait_ms: limits.lock_wait_ms(), kind: Some(kind.clone()) };
            let refusal = match self.call_node(node, step, limits.deadline).await {
                Err(refusal) if should_retry(&refusal, &kind) => refusal,
                result => {
                    self.remember_route(shard, gid, node);
                    return result;
                }
            };
            self.forget_route(shard, gid);
            failures += 1;
            group_failures += 1;
            let hint = refusal.hint.clone().unwrap_or_default();
            let next_gid = match refusal.code() {
                Code::WrongGroup | Code::NotReady if hint.gid != 0 => GroupId(hint.gid),
                Code::WrongGroup | Code::NotReady => self.owner(shard),
                _ if group_failures < GROUP_FAILURES_MAX => gid,
                _ => self.other_candidate(shard, gid),
            };
            if failures > PROMPT_RETRIES {
                let delay = BACKOFF.delay_after(failures - PROMPT_RETRIES, &*self.txns.0.env.random);
                sleep_until(limits.deadline.min(Instant::now() + delay)).await;
            }
            let is_late = Instant::now() >= limits.deadline;
            if is_late || failures == GROUP_FAILURES_MAX {
                self.txns.0.routes.lock().suspects.insert(shard);
            }
            if is_late {
                return Err(Reply {
                    slow_transfer: self.is_transferring(node),
                    ..unavailable(shard, gid, &refusal)
                });
            }
            node = match refusal.code() {
                _ if next_gid != gid => {
                    gid = next_gid;
                    group_failures = 0;
                    self.known_leader(gid, None)
                }
                Code::WrongLeader if hint.node != 0 => Some(NodeId(hint.node)),
                Code::WrongGroup | Code::NotReady | Code::Overloaded => node,
                _ => self.known_leader(gid, node),
            };
        }
    }

    /// If a step has failed to reach `shard`, waits until it answers a read of a key of `part`. Transactions
    /// do this before they take locks, so that an unavailable shard does not keep the keys of others locked.
    ///
    /// # Errors
    /// Returns `NotReady` at the deadline.
    pub(super) async fn probe_if_suspect(
        &self,
        shard: ShardId,
        part: &Txn,
        limits: StepLimits,
    ) -> Result<(), Reply> {
        if !self.txns.0.routes.lock().suspects.contains(&shard) {
            return Ok(());
        }
        let exists =
            |key: &bytes::Bytes| Compare { key: key.clone(), condition: Some(Condition::Exists(true)) };
        let part = Some(Txn { compares: part.keys().take(1).map(exists).collect(), ..Txn::default() });
        let probe = Kind::Read(ReadRound { shard: shard.get(), part });
        match self.call_shard(shard, probe, StepLimits { lock_wait: Duration::ZERO, ..limits }).await {
            Err(refusal) if refusal.code() == Code::NotReady => Err(refusal),
            _ => {
                self.txns.0.routes.lock().suspects.remove(&shard);
                Ok(())
            }
        }
    }

    /// Returns whether a slow transfer to or from `node` is making progress.
    fn is_transferring(&self, node: Option<NodeId>) -> bool {
        let cached = self.topology.current();
        let Some(address) = node.and_then(|node| cached.peer_address(node)) else { return false };
        let last_progress = self.txns.0.env.network.last_progress(address, ConnectionClass::Client);
        last_progress.is_some_and(|at| at.elapsed() < ANSWER_TIMEOUT)
    }

    async fn call_node(&self, node: Option<NodeId>, step: TxnStep, deadline: Instant) -> StepResult {
        let unanswered = || Err(Reply::refused(Code::Timeout, "its leader did not answer in time"));
        if node == Some(self.node) {
            return timeout_at(deadline, Box::pin(self.execute_step(step)))
                .await
                .unwrap_or_else(|_| unanswered());
        }
        let Some(address) =
            node.and_then(|node| self.topology.current().peer_address(node).map(str::to_owned))
        else {
            return Err(Reply::refused(Code::WrongGroup, "no replica of it is known"));
        };
        let replication_time = progress::allowance(prost::Message::encoded_len(&step) as u64);
        let timeout = ANSWER_TIMEOUT + replication_time + Duration::from_millis(step.lock_wait_ms.into());
        let timeout =
            self.txns.0.env.failpoints.choose(failpoint::EARLY_PEER_TIMEOUT, timeout, EARLY_TIMEOUT);
        let start = Instant::now();
        let last_progress = || self.txns.0.env.network.last_progress(&address, ConnectionClass::Client);
        let result = pin!(self.txns.0.outbox.send(&address, step, deadline));
        Deadline { start, at: start + timeout, limit: deadline }
            .run(last_progress, result)
            .await
            .unwrap_or_else(unanswered)
    }

    fn owner(&self, shard: ShardId) -> GroupId {
        GroupId(self.topology.current().config.shards.get(shard.get() as usize).copied().unwrap_or_default())
    }

    // A local replica hears of a new leader first.
    fn known_leader(&self, gid: GroupId, failed: Option<NodeId>) -> Option<NodeId> {
        let is_untried = |node: &NodeId| Some(*node) != failed;
        let local =
            self.replicas.shard_group(gid).and_then(|group| group.leader()).map(|(_, peer)| peer.node);
        local.filter(is_untried).or_else(|| {
            let (node, answered_at) = *self.txns.0.routes.lock().leaders.get(&gid)?;
            (answered_at.elapsed() < LEADER_AGE_MAX && is_untried(&node)).then_some(node)
        })
    }

    // Asks all replicas at once, because a step that is sent to a silent one loses all its time. If none says
    // that it leads, any of them may name the leader.
    async fn search_leader(&self, gid: GroupId, deadline: Instant) -> Option<NodeId> {
        let registry = self.topology.current().registry;
        let record = registry.group(gid.get()).filter(|_| gid != GroupId::UNASSIGNED)?;
        let mut nodes: Vec<NodeId> = record.replicas.iter().map(|replica| NodeId(replica.node)).collect();
        if nodes.len() > 1 {
            let deadline = deadline.min(Instant::now() + SEARCH_TIMEOUT);
            let mut answers: FuturesUnordered<_> =
                nodes.iter().map(|node| self.ask_replica(*node, gid, deadline)).collect();
            while let Some((node, code)) = answers.next().await {
                match code {
                    Code::Invalid => return Some(node),
                    Code::Timeout if nodes.len() > 1 => nodes.retain(|other| *other != node),
                    _ => {}
                }
            }
        }
        self.pick(&nodes)
    }

    // Only the leader refuses a step without a kind as `Invalid`. Any other replica redirects it.
    async fn ask_replica(&self, node: NodeId, gid: GroupId, deadline: Instant) -> (NodeId, Code) {
        let step = TxnStep { gid: gid.get(), ..TxnStep::default() };
        (node, self.call_node(Some(node), step, deadline).await.err().unwrap_or_default().code())
    }

    // While the target of a move is unavailable, its source goes on serving the shard. The latest config does
    // not name the source, but a group that does not serve the shard only redirects to the owner again.
    fn other_candidate(&self, shard: ShardId, failed: GroupId) -> GroupId {
        let owner = self.owner(shard);
        if failed != owner {
            return owner;
        }
        let local_source = self.replicas.all().into_iter().find_map(|(replica, hosted)| match hosted {
            HostedReplica::Shards(group) if group.machine().phase(shard) == ShardPhase::BePulling => {
                Some(replica.gid)
            }
            _ => None,
        });
        let registry = self.topology.current().registry;
        let groups = registry.groups.iter().map(|group| GroupId(group.gid));
        let groups: Vec<GroupId> = groups.filter(|gid| *gid != GroupId::CONTROLLER).collect();
        local_source.or_else(|| self.pick(&groups)).unwrap_or(owner)
    }

    fn pick<T: Copy>(&self, items: &[T]) -> Option<T> {
        items.get(self.txns.0.env.random.below(items.len().max(1) as u64) as usize).copied()
    }

    fn remember_route(&self, shard: ShardId, gid: GroupId, node: Option<NodeId>) {
        let is_owner = gid == self.owner(shard);
        let mut routes = self.txns.0.routes.lock();
        match is_owner {
            true => routes.serving.remove(&shard),
            false => routes.serving.insert(shard, gid),
        };
        routes.leaders.extend(node.map(|node| (gid, (node, Instant::now()))));
    }

    fn forget_route(&self, shard: ShardId, gid: GroupId) {
        let mut routes = self.txns.0.routes.lock();
        routes.serving.remove(&shard);
        routes.leaders.remove(&gid);
    }
}

fn should_retry(refusal: &Reply, kind: &Kind) -> bool {
    match refusal.code() {
        Code::WrongGroup | Code::WrongLeader | Code::NotReady | Code::Timeout | Code::Unspecified => true,
        // These two release locks. Any other step passes the backpressure on to its client.
        Code::Overloaded => matches!(kind, Kind::Finish(_) | Kind::Inquire(_)),
        _ => false,
    }
}

fn unavailable(shard: ShardId, gid: GroupId, last: &Reply) -> Reply {
    let message = format!(
        "the transaction needs shard {shard}, which is unavailable (group {gid}: {}): retry, and see \
         `flotilla status` if it lasts",
        last.message
    );
    Reply::refused(Code::NotReady, message)
}
