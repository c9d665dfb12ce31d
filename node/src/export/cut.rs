//! [`Cutter`]: takes a checkpoint of every group, such that together they are a state of the cluster.
//!
//! The argument is that of a continuous backup's cut. One round takes the checkpoints, and a second one then
//! reads the write counters linearizably. If each shard still has the counter of its checkpoint, and no
//! intent, the checkpoints were the state of the cluster between the rounds.
//!
//! | Rounds                     | Purpose                                                                  |
//! |----------------------------|--------------------------------------------------------------------------|
//! | `Read`                     | Finds the groups that serve shards, before any write waits for them.     |
//! | `Checkpoint`, `Read`       | Enough in an idle or frozen cluster. In a busy one it flushes memtables. |
//! | `Drain`, `Pause`, `Resume` | The same within a write pause.                                           |
//!
//! Safety does not depend on the write pause, so a fault or the cut of a backup can only fail an attempt. The
//! client then asks again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::export::needs_upgrade;
use flotilla_client::rpc::{RpcClient, RpcFuture, with_timeout};
use flotilla_env::Spawner;
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::group_client::{GroupClient, PeerResponse};
use flotilla_node_data::replica::write_pause::PAUSE_LIMIT_MAX;
use flotilla_proto::export_v1::{Checkpoint, RenewRequest, Step, StepRequest, StepResponse};
use flotilla_proto::kv_v1::{Code, Hint, Reply};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::{Account, UNMETERED};
use flotilla_types::{ConfigNum, GroupId, NodeId};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout};

use super::step::refused;

/// The limit of each step of a write pause is this multiple of the time that the attempt without one took,
/// and at least `PAUSE_LIMIT_MIN`. Writes wait that long only if a node fails meanwhile.
const PAUSE_LIMIT_FACTOR: u32 = 4;
const PAUSE_LIMIT_MIN: Duration = Duration::from_millis(500);
/// How long a round outside a write pause may take.
const ROUND_TIMEOUT: Duration = Duration::from_secs(4);
/// After a write pause, writes flow for this multiple of its duration before an admin's next attempt.
const ADMIN_REST_FACTOR: u32 = 2;
/// The same for any other user, who also waits for `USER_REST_MIN`, because each attempt flushes memtables.
const USER_REST_FACTOR: u32 = 9;
const USER_REST_MIN: Duration = Duration::from_millis(500);
/// The retry delay suggested while another attempt is running.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The answers of the groups that have executed a step.
type Round = BTreeMap<GroupId, StepResponse>;

/// Takes the cuts of exports, one at a time. Cheap to clone.
#[derive(Clone)]
pub struct Cutter {
    peers: GroupClient,
    topology: Topology,
    spawner: Spawner,
    /// When the last attempt ended, and how long it paused writes. It is locked during an attempt.
    last_attempt: Arc<Mutex<Option<(Instant, Duration)>>>,
}

/// One attempt at a cut.
struct Attempt {
    cutter: Cutter,
    account: Account,
    groups: BTreeSet<GroupId>,
    /// The nodes and ids of the checkpoints that it has taken and not released.
    taken: Vec<(u64, u64)>,
    paused_for: Duration,
}

struct Answer(StepResponse);

impl PeerResponse for Answer {
    const IS_NOT_READY_RETRIED: bool = false;

    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        match &self.0.refusal {
            Some(refusal) => (refusal.code(), refusal.hint.as_ref(), &refusal.message),
            None => (Code::Ok, None, ""),
        }
    }
}

impl Cutter {
    pub fn new(context: &NodeContext) -> Self {
        Self {
            peers: context.peers.clone().for_small_calls(),
            topology: context.topology.clone(),
            spawner: context.env.spawner.clone(),
            last_attempt: Arc::default(),
        }
    }

    /// Makes one attempt for the user with `account`, if it is that user's turn.
    pub async fn take_cut(&self, account: Account) -> Result<Vec<Checkpoint>, Reply> {
        let busy = |wait: Duration| {
            let message = "exports take turns, and leave time for writes in between";
            Reply { retry_after_ms: wait.as_millis() as u64 + 1, ..retry_later(message) }
        };
        let mut last_attempt =
            self.last_attempt.clone().try_lock_owned().map_err(|_| busy(BUSY_RETRY_DELAY))?;
        if let Some((ended, paused_for)) = *last_attempt {
            let wait = rest(account, paused_for).saturating_sub(ended.elapsed());
            if !wait.is_zero() {
                return Err(busy(wait));
            }
        }
        let mut attempt = Attempt {
            cutter: self.clone(),
            account,
            groups: BTreeSet::new(),
            taken: Vec::new(),
            paused_for: Duration::ZERO,
        };
        let (sender, receiver) = oneshot::channel();
        // A client that goes away must neither leave the write pause on nor skip the rest after it.
        self.spawner.spawn(async move {
            let result = attempt.run().await;
            *last_attempt = Some((Instant::now(), attempt.paused_for));
            let is_cut = result.is_ok();
            if sender.send(result).is_err() || !is_cut {
                attempt.release().await;
            }
            drop(last_attempt);
        });
        receiver.await.unwrap_or_else(|_| Err(retry_later("the node is stopping")))
    }

    async fn ask(&self, request: StepRequest, limit: Duration) -> Result<StepResponse, Reply> {
        let gid = GroupId(request.gid);
        let send = |peer: RpcClient| -> RpcFuture<Answer> {
            let call = peer.call(request);
            Box::pin(
                async move { call.await.or_else(|status| needs_upgrade(status).map(refused)).map(Answer) },
            )
        };
        let late = |_| retry_later(format!("group {gid} did not answer within {} ms", limit.as_millis()));
        let answer =
            timeout(limit, Box::pin(self.peers.call(gid, ConfigNum(u64::MAX), send))).await.map_err(late)?;
        let Answer(mut response) = answer.map_err(|error| retry_later(error.0))?;
        match response.refusal.take() {
            None => Ok(response),
            Some(refusal) if matches!(refusal.code(), Code::Invalid | Code::Fenced) => Err(refusal),
            Some(_) if request.step() == Step::Drain => {
                Err(retry_later(format!("a transaction is still open in group {gid}; see `flotilla status`")))
            }
            Some(refusal) => Err(retry_later(format!("group {gid}: {}", refusal.message))),
        }
    }
}

impl Attempt {
    async fn run(&mut self) -> Result<Vec<Checkpoint>, Reply> {
        self.find_groups().await?;
        let started = Instant::now();
        let taken = self.round(Step::Checkpoint, ROUND_TIMEOUT).await?;
        // The checkpoint of a group that has all shards is of one instant by itself.
        let is_single = self.groups.len() == 1;
        let confirmed = if is_single { taken.clone() } else { self.round(Step::Read, ROUND_TIMEOUT).await? };
        if let Ok(checkpoints) = self.validate(&taken, &confirmed) {
            return Ok(checkpoints);
        }
        let limit = (started.elapsed() * PAUSE_LIMIT_FACTOR).clamp(PAUSE_LIMIT_MIN, PAUSE_LIMIT_MAX);
        self.release().await;

        let started = Instant::now();
        let taken = match self.round(Step::Drain, limit).await {
            Ok(_) => self.round(Step::Pause, limit).await,
            failed => failed,
        };
        // This ends the write pause, so it is also sent after a failure.
        let confirmed = self.round(Step::Resume, ROUND_TIMEOUT).await;
        self.paused_for = started.elapsed().min(2 * limit);
        self.validate(&taken?, &confirmed?)
    }

    /// Asks every group, but does not wait for those that turn out to serve no shard.
    async fn find_groups(&mut self) -> Result<(), Reply> {
        let cutter = &self.cutter;
        let registry = cutter.topology.current().registry;
        let running = registry.groups.iter().filter(|group| group.teardown_revision == 0);
        let ask = |gid: u64| async move {
            let request = StepRequest { gid, step: Step::Read.into(), ..StepRequest::default() };
            (GroupId(gid), cutter.ask(request, ROUND_TIMEOUT).await)
        };
        let mut answers: FuturesUnordered<_> = running
            .map(|group| group.gid)
            .filter(|gid| GroupId(*gid) != GroupId::CONTROLLER)
            .map(ask)
            .collect();
        let mut owners = BTreeMap::new();
        let mut failure = retry_later("a shard is moving or has no group; see `flotilla status`");
        while let Some((gid, answer)) = answers.next().await {
            match answer {
                Ok(answer) => owners.extend(answer.shards.iter().map(|found| (found.shard, gid))),
                Err(refusal) => failure = refusal,
            }
            if !owners.is_empty() && owners.len() == cutter.topology.shard_count() as usize {
                self.groups = owners.into_values().collect();
                return Ok(());
            }
        }
        Err(failure)
    }

    /// Sends `step` to all groups, each of which must answer within `limit`.
    async fn round(&mut self, step: Step, limit: Duration) -> Result<Round, Reply> {
        let limit_ms = limit.as_millis() as u64;
        let request = StepRequest { gid: 0, step: step.into(), account: self.account, limit_ms };
        let calls: Vec<_> = self
            .groups
            .iter()
            .map(|gid| self.cutter.ask(StepRequest { gid: gid.get(), ..request }, limit))
            .collect();
        let answers = join_all(calls).await;
        let with_checkpoints = answers.iter().flatten().filter(|answer| answer.checkpoint != 0);
        self.taken.extend(with_checkpoints.map(|answer| (answer.node, answer.checkpoint)));
        self.groups.iter().zip(answers).map(|(gid, answer)| Ok((*gid, answer?))).collect()
    }

    fn validate(&self, taken: &Round, confirmed: &Round) -> Result<Vec<Checkpoint>, Reply> {
        let topology = &self.cutter.topology;
        validate(topology.shard_count(), taken, confirmed, |node| topology.hint_address(node))
    }

    /// Deletes the checkpoints that it has taken. One that it cannot reach goes with its lease.
    async fn release(&mut self) {
        let topology = self.cutter.topology.current();
        let mut calls = Vec::new();
        for (node, checkpoint) in self.taken.drain(..) {
            let peer = topology.peer_address(NodeId(node)).and_then(|it| self.cutter.peers.connect(it).ok());
            let request = RenewRequest { checkpoint, release: true };
            calls.extend(peer.map(|peer| with_timeout(PAUSE_LIMIT_MIN, peer.call(request))));
        }
        join_all(calls).await;
    }
}

/// Returns how long the user with `account` waits after an attempt that has paused writes for `paused_for`.
fn rest(account: Account, paused_for: Duration) -> Duration {
    match account {
        UNMETERED => paused_for * ADMIN_REST_FACTOR,
        _ => (paused_for * USER_REST_FACTOR).max(USER_REST_MIN),
    }
}

/// Returns the checkpoints of the round `taken` if the later round `confirmed` shows that they are a cut.
fn validate(
    shards: u32,
    taken: &Round,
    confirmed: &Round,
    address: impl Fn(u64) -> String,
) -> Result<Vec<Checkpoint>, Reply> {
    // All groups judge expiry at one time, so that keys with the same deadline expire together.
    let time_ms = taken.values().map(|answer| answer.time_ms.max(answer.clock_ms)).max().unwrap_or(0);
    let mut missing: BTreeSet<u32> = (0..shards).collect();
    let mut checkpoints = Vec::new();
    for (before, after) in taken.values().zip(confirmed.values()) {
        let later: BTreeMap<_, _> = after.shards.iter().map(|found| (found.shard, found)).collect();
        let mut shards = Vec::new();
        for found in &before.shards {
            let Some(later) = later.get(&found.shard) else { continue };
            let is_unchanged = later.counter == found.counter && !later.has_intent;
            if (is_unchanged || mutants::is_injected(Mutant::LooseExport)) && missing.remove(&found.shard) {
                shards.push(*found);
            }
        }
        // Another group's clock may be far ahead, and must not expire what this group's leader would not.
        let time_ms = time_ms.min(after.clock_ms);
        checkpoints.push(Checkpoint {
            address: address(before.node),
            id: before.checkpoint,
            shards,
            time_ms,
        });
    }
    match missing.first() {
        None => Ok(checkpoints),
        Some(shard) => {
            Err(retry_later(format!("shard {shard} was written to or moved during the write pause")))
        }
    }
}

/// Returns a refusal after which the client asks this node again.
fn retry_later(message: impl Into<String>) -> Reply {
    Reply::refused(Code::Overloaded, message.into())
}

#[cfg(test)]
mod tests {
    use flotilla_proto::export_v1::ShardCounter;

    use super::*;

    /// Returns a round in which group N has the Nth of `shards`, with its counter and its leader's clock.
    fn round(shards: [(u32, u64, u64); 2], has_intent: bool) -> Round {
        let answer = |(shard, counter, clock_ms)| StepResponse {
            shards: vec![ShardCounter { shard, counter, has_intent }],
            clock_ms,
            ..StepResponse::default()
        };
        (1..).map(GroupId).zip(shards.map(answer)).collect()
    }

    fn times(taken: &Round, confirmed: &Round) -> Option<Vec<u64>> {
        let checkpoints = validate(2, taken, confirmed, |_| String::new()).ok()?;
        Some(checkpoints.iter().map(|checkpoint| checkpoint.time_ms).collect())
    }

    #[test]
    fn cut_needs_every_shard_in_its_group_unchanged_and_without_intents() {
        let taken = round([(0, 5, 10), (1, 5, 12)], false);
        assert_eq!(times(&taken, &round([(0, 5, 20), (1, 5, 21)], false)), Some(vec![12, 12]));
        assert_eq!(times(&taken, &round([(0, 5, 20), (1, 6, 21)], false)), None);
        assert_eq!(times(&taken, &round([(0, 5, 20), (1, 5, 21)], true)), None);
        assert_eq!(times(&taken, &round([(1, 5, 20), (0, 5, 21)], false)), None);
    }

    #[test]
    fn fast_clock_expires_only_the_keys_of_its_own_group() {
        let taken = round([(0, 5, 10), (1, 5, 9000)], false);
        assert_eq!(times(&taken, &round([(0, 5, 20), (1, 5, 9010)], false)), Some(vec![20, 9000]));
    }
}
