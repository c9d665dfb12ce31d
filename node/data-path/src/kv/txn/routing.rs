//! Delivers a step to the leaders of the groups that serve its shards, through elections and shard moves.
//!
//! Each group gets one message for all of its shards. If some of them have moved, the message is split.
//!
//! Every step may be repeated, so a step with an unknown outcome is simply sent again. A wrong route is safe,
//! because only the group that serves a shard answers for it.
//!
//! A shard that steps keep failing to reach is a *suspect*. It gets no `Prepare`, so an attempt that needs it
//! aborts and releases its other keys. The next attempt waits for the shard before it takes any lock.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use flotilla_env::Backoff;
use flotilla_env::failpoints::failpoint;
use flotilla_env::net::ConnectionClass;
use flotilla_env::progress::{self, Deadline};
use flotilla_proto::kv_v1::txn::{AttemptId, Condition, Finish, Inquire, Prepare, Resolution};
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{Code, Compare, FindLeader, Reply, ShardPhase, Txn, TxnStep, TxnStepResult};
use flotilla_types::{GroupId, NodeId, ShardId};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{StepResult, refused_step};
use crate::kv::command_handler::{CommandHandler, RoutedCommand};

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
/// A `Prepare` that still fails after this long makes its shards suspects, however few its failures were.
const PREPARE_RETRY_TIME: Duration = Duration::from_millis(500);
/// A leader that has not answered for this long is searched for again. It may have fallen silent meanwhile.
const LEADER_AGE_MAX: Duration = Duration::from_secs(5);
/// How long that search waits for the replicas.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an attempt first waits for a lock while it holds others. It ends a deadlock caused by a move.
pub(super) const HOLDER_LOCK_WAIT: Duration = Duration::from_secs(1);

/// The comparisons and operations of a transaction, by shard.
pub(super) type Parts = BTreeMap<ShardId, Txn>;
/// Shards, by the group that probably serves them. No list is empty.
pub(super) type Groups = BTreeMap<GroupId, Vec<ShardId>>;

/// Where steps last succeeded.
#[derive(Default)]
pub(super) struct Routes {
    /// The shards that a group serves although the latest config assigns them to another.
    serving: BTreeMap<ShardId, GroupId>,
    /// The leader of each group, and when it last answered.
    leaders: BTreeMap<GroupId, (NodeId, Instant)>,
    /// The shards that a step has failed to reach, each with the cause, until a read reaches them.
    suspects: BTreeMap<ShardId, String>,
}

impl Routes {
    // Returns a read of one key for each suspect among `groups`.
    fn probes(&self, groups: &Groups, parts: &Parts) -> Parts {
        let exists =
            |key: &bytes::Bytes| Compare { key: key.clone(), condition: Some(Condition::Exists(true)) };
        let probe =
            |part: &Txn| Txn { compares: part.keys().take(1).map(exists).collect(), ..Txn::default() };
        let suspects = groups.values().flatten().filter(|shard| self.suspects.contains_key(*shard));
        suspects.map(|shard| (*shard, probe(&parts[shard]))).collect()
    }
}

/// The time limits of a step.
#[derive(Clone, Copy)]
pub(super) struct StepLimits {
    /// The longest wait for locks at the group's leader.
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

/// A step, from which the message for any subset of its shards can be built.
#[derive(Clone, Copy)]
pub(super) enum Step<'a> {
    Prepare { attempt: AttemptId, request: &'a RoutedCommand, parts: &'a Parts },
    Finish(&'a BTreeMap<ShardId, Resolution>),
    Inquire(Inquire),
    Read(&'a Parts, Option<&'a RoutedCommand>),
}

impl Step<'_> {
    fn message(self, gid: GroupId, shards: &[ShardId], limits: StepLimits) -> TxnStep {
        let mut contender = None;
        let kind = match self {
            Self::Prepare { attempt, request, parts } => {
                contender = Some(request.contender());
                let part = join_parts(parts, shards);
                Kind::Prepare(Prepare { attempt, part, now_ms: 0, account: request.account })
            }
            Self::Finish(resolutions) => {
                let resolutions = shards.iter().map(|shard| resolutions[shard]).collect();
                Kind::Finish(Finish { resolutions, forget: Vec::new() })
            }
            Self::Inquire(inquire) => Kind::Inquire(inquire),
            Self::Read(parts, request) => {
                contender = request.map(RoutedCommand::contender);
                Kind::Read(join_parts(parts, shards))
            }
        };
        TxnStep { tag: 0, gid: gid.get(), lock_wait_ms: limits.lock_wait_ms(), contender, kind: Some(kind) }
    }

    fn is_retried_after(self, code: Code) -> bool {
        match code {
            Code::WrongGroup | Code::WrongLeader | Code::NotReady | Code::Timeout | Code::Unspecified => true,
            // These two release locks. Any other step passes the backpressure on to its client.
            Code::Overloaded => matches!(self, Self::Finish(_) | Self::Inquire(_)),
            _ => false,
        }
    }
}

/// Returns the parts of `shards` as one transaction.
pub(super) fn join_parts(parts: &Parts, shards: &[ShardId]) -> Txn {
    Txn::join(shards.iter().map(|shard| parts[shard].clone()))
}

/// One message of a step, and the failures that preceded it.
struct Delivery {
    shards: Vec<ShardId>,
    gid: GroupId,
    node: Option<NodeId>,
    failures: u32,
    group_failures: u32,
    /// When the step began.
    started: Instant,
}

#[allow(clippy::large_enum_variant, reason = "it is returned and matched at once")]
enum Delivered {
    Answered(Vec<ShardId>, StepResult),
    Retry(Vec<Delivery>),
}

/// The messages of one step that are in flight. They advance only during [`Calls::next`].
pub(super) struct Calls<'a> {
    handler: &'a CommandHandler,
    step: Step<'a>,
    limits: StepLimits,
    running: FuturesUnordered<BoxFuture<'a, Delivered>>,
}

impl Calls<'_> {
    /// Returns the next final result and its shards, or `None` once every shard has had one. An error is a
    /// refusal for a reason other than the route, or `NotReady` at the deadline or for the `Prepare` of a
    /// suspect. An earlier message of the step may have been applied all the same.
    pub async fn next(&mut self) -> Option<(Vec<ShardId>, StepResult)> {
        loop {
            match self.running.next().await? {
                Delivered::Answered(shards, result) => return Some((shards, result)),
                Delivered::Retry(deliveries) => deliveries.into_iter().for_each(|it| self.start(it)),
            }
        }
    }

    fn start(&mut self, delivery: Delivery) {
        self.running.push(self.handler.deliver(delivery, self.step, self.limits).boxed());
    }
}

impl CommandHandler {
    /// Sorts `shards` into the groups that probably serve them.
    pub(super) fn locate(&self, shards: impl IntoIterator<Item = ShardId>) -> Groups {
        let config = self.context.topology.current().config;
        let routes = self.context.transactions.0.routes.lock();
        group_by(shards, |shard| routes.serving.get(&shard).copied().unwrap_or_else(|| config.owner(shard)))
    }

    /// Sends a step to all of `groups` at once.
    pub(super) fn call<'a>(&'a self, groups: Groups, step: Step<'a>, limits: StepLimits) -> Calls<'a> {
        let mut calls = Calls { handler: self, step, limits, running: FuturesUnordered::new() };
        for (gid, shards) in groups {
            let node = self.known_leader(gid, None);
            calls.start(Delivery {
                shards,
                gid,
                node,
                failures: 0,
                group_failures: 0,
                started: Instant::now(),
            });
        }
        calls
    }

    async fn deliver(&self, mut delivery: Delivery, step: Step<'_>, mut limits: StepLimits) -> Delivered {
        let is_prepare = matches!(step, Step::Prepare { .. });
        if is_prepare && let Some((shard, cause)) = self.find_suspect(&delivery.shards) {
            let refusal = unavailable(shard, delivery.gid, &cause);
            return Delivered::Answered(delivery.shards, Err(refusal));
        }
        if delivery.node.is_none() {
            delivery.node = Box::pin(self.search_leader(delivery.gid, limits.deadline)).await;
        }
        let Delivery { gid, node, .. } = delivery;
        if delivery.failures == 0 {
            self.context.transactions.inject_delay().await;
        } else if is_prepare {
            // The step may have been split, and its other messages may have taken their locks.
            limits.lock_wait = limits.lock_wait.min(HOLDER_LOCK_WAIT);
        }
        let message = step.message(gid, &delivery.shards, limits);
        let mut result = self.call_node(node, message, limits.deadline).await;
        let reply = result.reply.take().unwrap_or_default();
        if !step.is_retried_after(reply.code()) {
            self.remember_route(&delivery, step);
            // The client would take the routing fields of a refusal to be about the primary.
            let result = match reply.code() {
                Code::Ok => Ok(result),
                _ => Err(Reply { hint: None, config: 0, time_ms: 0, ..reply }),
            };
            return Delivered::Answered(delivery.shards, result);
        }
        self.forget_route(&delivery);
        delivery.failures += 1;
        delivery.group_failures += 1;
        if delivery.failures > PROMPT_RETRIES {
            let delay = BACKOFF.delay_after(delivery.failures - PROMPT_RETRIES, &*self.context.env.random);
            sleep_until(limits.deadline.min(Instant::now() + delay)).await;
        }
        let is_late = Instant::now() >= limits.deadline;
        // A single redirect may follow a long wait for locks.
        let is_failing = delivery.failures > 1 || reply.code() == Code::Timeout;
        let is_stalled = is_prepare && is_failing && delivery.started.elapsed() >= PREPARE_RETRY_TIME;
        if is_late || is_stalled || delivery.failures == GROUP_FAILURES_MAX {
            let suspects = delivery.shards.iter().map(|shard| (*shard, reply.message.clone()));
            self.context.transactions.0.routes.lock().suspects.extend(suspects);
        }
        if is_late {
            let refusal = unavailable(delivery.shards[0], gid, &reply.message);
            let refusal = Reply { slow_transfer: self.is_transferring(node), ..refusal };
            return Delivered::Answered(delivery.shards, Err(refusal));
        }
        Delivered::Retry(self.reroute(delivery, &reply, &result.redirects))
    }

    fn reroute(&self, failed: Delivery, refusal: &Reply, redirects: &BTreeMap<u32, u64>) -> Vec<Delivery> {
        let Delivery { shards, gid, node, failures, group_failures, started } = failed;
        let config = self.context.topology.current().config;
        let groups = match refusal.code() {
            Code::WrongGroup | Code::NotReady => {
                group_by(shards, |shard| match redirects.get(&shard.get()) {
                    None if !redirects.is_empty() => gid,
                    None | Some(0) => config.owner(shard),
                    Some(hint) => GroupId(*hint),
                })
            }
            _ if group_failures < GROUP_FAILURES_MAX => Groups::from([(gid, shards)]),
            _ => self.other_candidates(shards, gid),
        };
        let hinted_node = refusal.hint.as_ref().map_or(0, |hint| hint.node);
        let to_delivery = |(next_gid, shards): (GroupId, Vec<ShardId>)| {
            let node = match refusal.code() {
                _ if next_gid != gid => self.known_leader(next_gid, None),
                Code::WrongLeader if hinted_node != 0 => Some(NodeId(hinted_node)),
                Code::WrongGroup | Code::NotReady | Code::Overloaded => node,
                _ => self.known_leader(gid, node),
            };
            let group_failures = if next_gid == gid { group_failures } else { 0 };
            Delivery { shards, gid: next_gid, node, failures, group_failures, started }
        };
        groups.into_iter().map(to_delivery).collect()
    }

    /// Returns the first of `shards` that is a suspect, and the cause.
    pub(super) fn find_suspect(&self, shards: &[ShardId]) -> Option<(ShardId, String)> {
        let routes = self.context.transactions.0.routes.lock();
        shards.iter().find_map(|shard| Some((*shard, routes.suspects.get(shard)?.clone())))
    }

    /// If steps have failed to reach some of these shards, waits until each answers a read of one key.
    /// Transactions do this before they take locks, so that an unavailable shard does not keep the keys of
    /// others locked. Returns `groups` with the routes that the reads have found.
    ///
    /// # Errors
    /// Returns `NotReady` at the deadline.
    pub(super) async fn probe_suspects(
        &self,
        groups: Groups,
        parts: &Parts,
        limits: StepLimits,
    ) -> Result<Groups, Reply> {
        let probes = self.context.transactions.0.routes.lock().probes(&groups, parts);
        if probes.is_empty() {
            return Ok(groups);
        }
        let suspects = self.locate(probes.keys().copied());
        let mut calls = self.call(
            suspects,
            Step::Read(&probes, None),
            StepLimits { lock_wait: Duration::ZERO, ..limits },
        );
        while let Some((_, result)) = calls.next().await {
            if let Err(refusal) = result
                && refusal.code() == Code::NotReady
            {
                return Err(refusal);
            }
        }
        let shards: BTreeSet<ShardId> = groups.into_values().flatten().collect();
        Ok(self.locate(shards))
    }

    /// Returns whether a slow transfer to or from `node` is making progress.
    fn is_transferring(&self, node: Option<NodeId>) -> bool {
        let cached = self.context.topology.current();
        let Some(address) = node.and_then(|node| cached.peer_address(node)) else { return false };
        let last_progress = self.context.env.network.last_progress(address, ConnectionClass::Client);
        last_progress.is_some_and(|at| at.elapsed() < ANSWER_TIMEOUT)
    }

    async fn call_node(&self, node: Option<NodeId>, step: TxnStep, deadline: Instant) -> TxnStepResult {
        let unanswered = || refused_step(Reply::refused(Code::Timeout, "its leader did not answer"));
        if node == Some(self.context.identity.node) {
            return timeout_at(deadline, Box::pin(self.execute_step(&step)))
                .await
                .unwrap_or_else(|_| unanswered());
        }
        let Some(address) =
            node.and_then(|node| self.context.topology.current().peer_address(node).map(str::to_owned))
        else {
            return refused_step(Reply::refused(Code::WrongGroup, "no replica of it is known"));
        };
        let replication_time = progress::allowance(prost::Message::encoded_len(&step) as u64);
        let timeout = ANSWER_TIMEOUT + replication_time + Duration::from_millis(step.lock_wait_ms.into());
        let timeout =
            self.context.env.failpoints.choose(failpoint::EARLY_PEER_TIMEOUT, timeout, EARLY_TIMEOUT);
        let start = Instant::now();
        let last_progress = || self.context.env.network.last_progress(&address, ConnectionClass::Client);
        let gid = GroupId(step.gid);
        let is_finish = matches!(step.kind, Some(Kind::Finish(_)));
        let sending = pin!(self.context.transactions.0.outbox.send(&address, step));
        let answer =
            Deadline { start, at: start + timeout, limit: deadline }.run(last_progress, sending).await;
        let Some(result) = answer.flatten() else { return unanswered() };
        if is_finish {
            self.context.transactions.0.latencies.record(gid, start.elapsed());
        }
        result
    }

    // A local replica hears of a new leader first.
    pub(super) fn known_leader(&self, gid: GroupId, failed: Option<NodeId>) -> Option<NodeId> {
        let is_untried = |node: &NodeId| Some(*node) != failed;
        let local = self
            .context
            .replicas
            .shard_group(gid)
            .and_then(|group| group.leader())
            .map(|(_, peer)| peer.node);
        local.filter(is_untried).or_else(|| {
            let (node, answered_at) = *self.context.transactions.0.routes.lock().leaders.get(&gid)?;
            (answered_at.elapsed() < LEADER_AGE_MAX && is_untried(&node)).then_some(node)
        })
    }

    // Asks all replicas at once, because a step that is sent to a silent one loses all its time. If none says
    // that it leads, any of them may name the leader.
    pub(super) async fn search_leader(&self, gid: GroupId, deadline: Instant) -> Option<NodeId> {
        let registry = self.context.topology.current().registry;
        let record = registry.group(gid.get()).filter(|_| gid != GroupId::UNASSIGNED)?;
        let mut nodes: Vec<NodeId> = record.replicas.iter().map(|replica| NodeId(replica.node)).collect();
        if nodes.len() > 1 {
            let deadline = deadline.min(Instant::now() + SEARCH_TIMEOUT);
            let mut answers: FuturesUnordered<_> =
                nodes.iter().map(|node| self.ask_replica(*node, gid, deadline)).collect();
            while let Some((node, code)) = answers.next().await {
                match code {
                    Code::Ok => return Some(node),
                    Code::Timeout if nodes.len() > 1 => nodes.retain(|other| *other != node),
                    _ => {}
                }
            }
        }
        self.pick(&nodes)
    }

    async fn ask_replica(&self, node: NodeId, gid: GroupId, deadline: Instant) -> (NodeId, Code) {
        let step =
            TxnStep { gid: gid.get(), kind: Some(Kind::FindLeader(FindLeader {})), ..TxnStep::default() };
        (node, self.call_node(Some(node), step, deadline).await.reply.unwrap_or_default().code())
    }

    // While the target of a move is unavailable, its source goes on serving the shard. The latest config does
    // not name the source, but a group that does not serve the shard only redirects to the owner again.
    fn other_candidates(&self, shards: Vec<ShardId>, failed: GroupId) -> Groups {
        let topology = self.context.topology.current();
        let gids = topology.registry.groups.iter().map(|group| GroupId(group.gid));
        let gids: Vec<GroupId> = gids.filter(|gid| *gid != GroupId::CONTROLLER).collect();
        let any_group = self.pick(&gids).unwrap_or(failed);
        let local = self.context.replicas.shard_groups().into_iter();
        let local: Vec<_> = local.map(|group| (group.id().gid, group.machine())).collect();
        group_by(shards, |shard| match topology.config.owner(shard) {
            gid if gid != failed => gid,
            _ => {
                let source = local.iter().find(|(_, machine)| machine.phase(shard) == ShardPhase::BePulling);
                source.map_or(any_group, |(gid, _)| *gid)
            }
        })
    }

    fn pick<T: Copy>(&self, items: &[T]) -> Option<T> {
        items.get(self.context.env.random.below(items.len().max(1) as u64) as usize).copied()
    }

    fn remember_route(&self, delivery: &Delivery, step: Step<'_>) {
        let gid = delivery.gid;
        let config = self.context.topology.current().config;
        let mut routes = self.context.transactions.0.routes.lock();
        for shard in &delivery.shards {
            // A group can answer other steps without serving the shard, for example if another key is locked.
            if matches!(step, Step::Read(..)) {
                routes.suspects.remove(shard);
            }
            match gid == config.owner(*shard) {
                true => routes.serving.remove(shard),
                false => routes.serving.insert(*shard, gid),
            };
        }
        routes.leaders.extend(delivery.node.map(|node| (gid, (node, Instant::now()))));
    }

    fn forget_route(&self, delivery: &Delivery) {
        let mut routes = self.context.transactions.0.routes.lock();
        for shard in &delivery.shards {
            // Another step may have found the right group meanwhile.
            if routes.serving.get(shard) == Some(&delivery.gid) {
                routes.serving.remove(shard);
            }
        }
        routes.leaders.remove(&delivery.gid);
    }
}

fn group_by(shards: impl IntoIterator<Item = ShardId>, group_of: impl Fn(ShardId) -> GroupId) -> Groups {
    let mut groups = Groups::new();
    for shard in shards {
        groups.entry(group_of(shard)).or_default().push(shard);
    }
    groups
}

fn unavailable(shard: ShardId, gid: GroupId, cause: &str) -> Reply {
    let message = format!(
        "the transaction needs shard {shard}, which is unavailable (group {gid}: {cause}): retry, and see \
         `flotilla status` if it lasts"
    );
    Reply::refused(Code::NotReady, message)
}
