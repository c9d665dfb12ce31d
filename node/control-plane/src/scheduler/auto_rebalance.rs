//! Decides when the planned shard moves are made, and describes them for the operator.
//!
//! An imbalance must last for `rebalance-pause`, so that a burst of requests moves nothing and the averages
//! reflect the previous moves. Repairs and backups come first. A shard that has moved stays for a while, so
//! that load which alternates is not followed, and a cancelled move is not repeated at once.
//!
//! None of this state is replicated. A new leader of the controller starts the wait again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_node_data::code_probe;
use flotilla_node_data::replica::Replicas;
use flotilla_proto::ctrl_v1::{GroupLoad, HotShard, Move, MoveMany};
use flotilla_proto::format;
use flotilla_raft_store::{Group, blocking};
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::settings::REBALANCE_PAUSE_SECONDS_DEFAULT;
use flotilla_shardctrler::api::{Code, Command};
use flotilla_shardctrler::load_balance::{PlannedMove, Reason};
use flotilla_shardctrler::{ShardCtrler, growth};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::rebalance::{self, MeasuredPlan};
use super::{Scheduler, auto_join};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The size and the number of shards after which one step takes no more from a group. A backup or a repair
/// that becomes due then waits only for that step.
const STEP_BYTES_MAX: u64 = 1 << 30;
const STEP_SHARDS_MAX: usize = 128;
/// How long a shard stays after its move, as a multiple of `rebalance-pause`.
const SHARD_COOLDOWN_FACTOR: u32 = 4;
/// How long the status outlives its measurements, unless shards are moving.
const STATUS_MAX_AGE: Duration = Duration::from_secs(20);
/// The most hot shards that the status names.
const HOT_SHARDS_MAX: usize = 8;

/// What `GetSchedulerStatus` reports about shards. `ctrl.proto` documents the fields.
#[derive(Clone, Default)]
pub(super) struct Status {
    pub description: String,
    pub is_manual: bool,
    pub hot_shards: Vec<HotShard>,
}

/// Rebalances whenever this node leads the controller. Runs until the node stops.
pub async fn run(scheduler: Scheduler, replicas: Replicas) {
    let mut rebalancer = Rebalancer::default();
    loop {
        sleep(POLL_INTERVAL).await;
        match replicas.controller().filter(Group::is_leader) {
            Some(group) => rebalancer.poll(&scheduler, &group).await,
            None => rebalancer = Rebalancer::default(),
        }
        scheduler.shard_balancing.lock().clone_from(&rebalancer.status);
    }
}

#[derive(Default)]
struct Rebalancer {
    status: Status,
    /// When the latest plan was made.
    planned_at: Option<Instant>,
    imbalances: Imbalances,
    /// The latest config at the previous poll.
    config: u64,
    /// Since when no other work has been pending.
    quiet_since: Option<Instant>,
    /// The shards in their cooldown, each with the time at which its automatic move ended, once it has.
    moved: BTreeMap<u32, Option<Instant>>,
}

impl Rebalancer {
    async fn poll(&mut self, scheduler: &Scheduler, controller: &Group<ShardCtrler>) {
        let machine = controller.machine();
        let config = machine.latest_config();
        let settings = machine.registry().settings.unwrap_or_default();
        let pause = settings.rebalance_pause_seconds.unwrap_or(REBALANCE_PAUSE_SECONDS_DEFAULT);
        let pause = Duration::from_secs(pause);
        if self.config != config.num {
            *self = Self { config: config.num, moved: std::mem::take(&mut self.moved), ..Self::default() };
        }
        let is_settled = rebalance::find_unsettled_group(&machine).is_none();
        if is_settled {
            let cooldown = pause * SHARD_COOLDOWN_FACTOR;
            self.moved.retain(|_, ended| ended.get_or_insert_with(Instant::now).elapsed() < cooldown);
        }
        let blocker = pending_work(scheduler, &machine);
        self.quiet_since = blocker.is_none().then(|| self.quiet_since.unwrap_or_else(Instant::now));
        let tolerance = rebalance::tolerance(scheduler, &machine);
        let is_cooling_down = |shard| self.moved.contains_key(&shard);
        // While shards or a leader move, the previous status stays.
        let Ok(measured) =
            blocking(|| rebalance::measure_and_plan(scheduler, &machine, tolerance, is_cooling_down))
        else {
            let is_outdated = self.planned_at.is_some_and(|at| at.elapsed() >= STATUS_MAX_AGE);
            if is_outdated && is_settled {
                self.status = Status::default();
            }
            return;
        };
        self.planned_at = Some(Instant::now());
        self.status = Status { hot_shards: hot_shards(&measured, &config.shards), ..Status::default() };
        let lasted = self.imbalances.observe(&measured.plan.moves, &measured.groups);
        if let Some((wanted, obstacle)) = &measured.prevented {
            self.status.description = format!("{}, but {obstacle}", describe_cause(wanted, &measured.groups));
        }
        let Some(first) = measured.plan.moves.first() else { return };
        let cause = describe_cause(first, &measured.groups);
        let lasted = match first.reason {
            // Replicas must also have had their turn to leave.
            Reason::Space => self.quiet_since.map_or(Duration::ZERO, |since| since.elapsed().min(lasted)),
            Reason::Traffic | Reason::Size => lasted,
        };
        let remaining = pause.saturating_sub(lasted);
        let shards = count_shards(measured.plan.moves.len());
        self.status.description = if !settings.rebalances(config.cluster_version) {
            if !remaining.is_zero() {
                return;
            }
            self.status.is_manual = true;
            format!(
                "{cause}; moving {shards} would help: run flotilla ctl rebalance, or let the cluster do that \
                 with flotilla ctl settings auto-rebalance=1"
            )
        } else if let Some(blocker) = blocker {
            format!("{cause}; the move of {shards} waits because {blocker}")
        } else if !remaining.is_zero() {
            format!("{cause}; {shards} will move in {} (rebalance-pause)", format::duration(remaining))
        } else {
            let moves = first_step(&measured.plan.moves, |shard| measured.loads[shard as usize].bytes);
            let description = format!("{cause}; moving {}", count_shards(moves.len()));
            if !self.propose(controller, MoveMany { base: config.num, moves }).await {
                return;
            }
            scheduler.context.env.failpoints.hit(code_probe::AUTO_REBALANCED);
            info!(event = "auto_rebalance", config = self.config, "{description}");
            description
        };
    }

    /// Returns whether the moves were accepted. After a failure, the next poll makes a new plan.
    async fn propose(&mut self, controller: &Group<ShardCtrler>, request: MoveMany) -> bool {
        let moved: Vec<_> = request.moves.iter().map(|it| (it.shard, None)).collect();
        let now_ms = controller.command_timestamp().await;
        match controller.propose(Command { request_id: 0, now_ms, kind: Some(Kind::MoveMany(request)) }).await
        {
            Ok(response) if response.code() == Code::Ok => {
                self.moved.extend(moved);
                self.config = response.config;
                self.imbalances = Imbalances::default();
                self.quiet_since = None;
                return true;
            }
            Ok(response) => debug!(reason = response.message, "automatic shard moves were refused"),
            Err(error) => debug!(%error, "failed to propose automatic shard moves"),
        }
        false
    }
}

/// For each reason and source group in the latest plan, since when it has been there, and the group's highest
/// traffic since.
#[derive(Default)]
struct Imbalances(BTreeMap<(Reason, u64), (Instant, u64)>);

impl Imbalances {
    /// Records the latest plan, and returns how long the oldest imbalance with the reason of its first move
    /// has lasted. Moves for other reasons may only make up for the first ones.
    fn observe(&mut self, moves: &[PlannedMove], groups: &BTreeMap<u64, GroupLoad>) -> Duration {
        let observe = |planned: &PlannedMove| {
            let traffic = groups[&planned.from].milli_cost;
            // After a burst, the average decays slowly and stays just as uneven.
            let has_ended = |peak: u64| planned.reason == Reason::Traffic && traffic < peak / 4 * 3;
            let key = (planned.reason, planned.from);
            let earlier = self.0.get(&key).copied().filter(|(_, peak)| !has_ended(*peak));
            let (since, peak) = earlier.unwrap_or((Instant::now(), 0));
            (key, (since, peak.max(traffic)))
        };
        self.0 = moves.iter().map(observe).collect();
        let first_reason = moves.first().map(|planned| planned.reason);
        let urgent = self.0.iter().filter(|((reason, _), _)| Some(*reason) == first_reason);
        urgent.map(|(_, (since, _))| since.elapsed()).max().unwrap_or_default()
    }
}

/// Describes the repair, backup or other work that automatic moves must wait for.
fn pending_work(scheduler: &Scheduler, machine: &ShardCtrler) -> Option<String> {
    let liveness = &scheduler.liveness;
    let availability = |node| auto_join::availability(liveness, node);
    growth::pending_work(machine, availability, |group, node| liveness.has_stopped(node, group.gid)).or_else(
        || {
            let running = machine.migrations().values().find(|job| !job.state().is_terminal());
            running.map(|job| format!("migration {} is running", job.id))
        },
    )
}

/// Returns the first moves from each group. Once a move from a group is postponed, so are the later moves to
/// it, which rely on that one: otherwise only one half of a swap would be made.
fn first_step(moves: &[PlannedMove], shard_bytes: impl Fn(u32) -> u64) -> Vec<Move> {
    let mut taken = BTreeMap::<u64, (usize, u64)>::new();
    let mut postponed = BTreeSet::new();
    let moves = moves.iter().filter(|planned| {
        let (count, bytes) = taken.entry(planned.from).or_default();
        if *count >= STEP_SHARDS_MAX || *bytes >= STEP_BYTES_MAX || postponed.contains(&planned.to) {
            postponed.insert(planned.from);
            return false;
        }
        *count += 1;
        *bytes = bytes.saturating_add(shard_bytes(planned.shard));
        true
    });
    moves.map(|planned| Move { shard: planned.shard, gid: planned.to, release: false }).collect()
}

fn describe_cause(planned: &PlannedMove, groups: &BTreeMap<u64, GroupLoad>) -> String {
    let gid = planned.from;
    let (quantity, name): (fn(&GroupLoad) -> u64, _) = match planned.reason {
        Reason::Space => return format!("a disk of group {gid} is nearly full"),
        Reason::Traffic => (|group| group.milli_cost, "traffic"),
        Reason::Size => (|group| group.bytes, "data"),
    };
    let percent = percent_of(quantity(&groups[&gid]), groups.values().map(quantity));
    format!("group {gid}, one of {}, has {percent}% of the {name}", groups.len())
}

fn hot_shards(measured: &MeasuredPlan, owners: &[u64]) -> Vec<HotShard> {
    let describe = |&shard: &u32| {
        let load = &measured.loads[shard as usize];
        let all = measured.groups.values().map(|group| group.milli_cost);
        let traffic_percent = percent_of(rebalance::traffic(load), all);
        HotShard { shard, gid: owners[shard as usize], milli_ops: load.milli_ops, traffic_percent }
    };
    // While moves can still relieve a shard's group, there is nothing for the operator to do.
    let relieved: BTreeSet<u64> =
        measured.plan.moves.iter().filter(|it| it.reason == Reason::Traffic).map(|it| it.from).collect();
    let hot = measured.plan.hot_shards.iter().map(describe).filter(|hot| !relieved.contains(&hot.gid));
    hot.take(HOT_SHARDS_MAX).collect()
}

fn percent_of(part: u64, all: impl Iterator<Item = u64>) -> u32 {
    let total: u128 = all.map(u128::from).sum();
    u32::try_from(u128::from(part) * 100 / total.max(1)).unwrap_or(100)
}

fn count_shards(count: usize) -> String {
    if count == 1 { "1 shard".to_owned() } else { format!("{count} shards") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn imbalance_must_last_in_one_group_and_not_fade() {
        let mut imbalances = Imbalances::default();
        let mut lasted = Vec::new();
        for (from, milli_cost) in [(1, 800), (1, 1000), (1, 800), (1, 700), (1, 600), (2, 400), (1, 400)] {
            let planned = PlannedMove { shard: 0, from, to: 3, reason: Reason::Traffic };
            let in_return = PlannedMove { shard: 1, from: 3, to: from, reason: Reason::Size };
            let load = GroupLoad { milli_cost, ..GroupLoad::default() };
            let groups = [(from, load), (3, GroupLoad::default())].into();
            lasted.push(imbalances.observe(&[planned, in_return], &groups).as_secs());
            tokio::time::advance(POLL_INTERVAL).await;
        }
        assert_eq!(lasted, [0, 5, 10, 0, 5, 0, 0]);
    }

    #[test]
    fn step_takes_both_halves_of_a_swap_or_neither() {
        let moves = [(0, 1, 2), (1, 2, 1), (2, 1, 2), (3, 2, 1), (4, 3, 4)]
            .map(|(shard, from, to)| PlannedMove { shard, from, to, reason: Reason::Size });
        let step = first_step(&moves, |shard| if shard == 0 { STEP_BYTES_MAX } else { 1 });
        assert_eq!(step.iter().map(|it| it.shard).collect::<Vec<_>>(), [0, 1, 4]);
    }
}
