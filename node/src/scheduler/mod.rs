//! The scheduler, which runs on the leader of the controller.
//!
//! It moves replicas off lost and drained nodes, replaces replicas that have stopped, and balances replicas,
//! leaders and (if enabled) shards.
//!
//! ```text
//!   every node --heartbeat, 1 s--> liveness --+                  +--> ChangeReplicas (proposed)
//!   every node --load, 5 s-------> rebalance -+--> pure planners +--> leader_transfer (an RPC to the leader)
//!   directory (replicated) -------------------+                  +--> MoveMany (proposed by auto_rebalance)
//! ```
//!
//! The scheduler has no durable state. A new leader reaches the same decisions from the directory once it has
//! heard from the nodes. The planners are in `flotilla_shardctrler`.

pub mod admission;
pub mod auto_rebalance;
pub mod heartbeat;
pub mod leader_transfer;
pub mod liveness;
pub mod load;
mod reachability;
pub mod rebalance;
mod stopped_replicas;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Record, State, work};
use flotilla_proto::ctrl_v1::{Directory, GetCareResponse, GroupRecord, get_care_response};
use flotilla_raft_store::{Group, Role};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{ChangeReplicas, Kind};
use flotilla_shardctrler::api::{Code, Command, GroupState};
use flotilla_shardctrler::leadership::{self, Transfer};
use flotilla_shardctrler::placement::{self, Health, Stopped};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use self::liveness::Liveness;
use self::rebalance::LoadReports;
use self::stopped_replicas::StoppedReplicas;
use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::options::Settings;

/// How often the scheduler runs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most transfers of one poll.
const TRANSFERS_MAX: usize = 4;

/// What the cluster's settings say, or else this node's.
struct Policy {
    /// After so long a silence a node is given up, and so is a replica that has stopped; 0: never.
    pub node_lost_after: Duration,
    /// So many groups may be changing at a time.
    pub replica_changes_max: usize,
    /// Leaders uneven for so long are spread; 0: never.
    pub balance_leaders_after: Duration,
    /// Replicas likewise.
    pub balance_replicas_after: Duration,
}

impl Policy {
    /// As they are now.
    pub fn of(directory: &Directory, own: &Settings) -> Self {
        let set = directory.settings.unwrap_or_default();
        let changes = set.replica_changes_max.unwrap_or(own.replica_changes_max);
        let lost_after = Duration::from_millis(set.node_lost_after_ms.unwrap_or(own.node_lost_after_ms));
        Self {
            node_lost_after: lost_after,
            replica_changes_max: usize::try_from(changes).unwrap_or(usize::MAX),
            balance_leaders_after: Duration::from_millis(
                set.balance_leaders_after_ms.unwrap_or(own.balance_leaders_after_ms),
            ),
            balance_replicas_after: Duration::from_millis(
                set.balance_replicas_after_ms.unwrap_or(own.balance_replicas_after_ms),
            ),
        }
    }
}

/// The scheduler of one node. Cheap to clone.
#[derive(Clone)]
pub struct Scheduler {
    pub liveness: Liveness,
    pub reports: LoadReports,
    topology: Topology,
    controller: ControllerClient,
    /// The defaults for whatever the cluster's settings leave unset.
    settings: Arc<Settings>,
}

impl Scheduler {
    pub fn new(topology: Topology, controller: ControllerClient, settings: &Settings) -> Self {
        let (liveness, reports) = (Liveness::default(), LoadReports::default());
        Self { liveness, reports, topology, controller, settings: Arc::new(settings.clone()) }
    }

    /// Schedules whenever the local controller replica `group` leads. Runs until that replica stops.
    pub async fn run(self, group: Group<ShardCtrler>) {
        let mut progress = group.watch();
        let mut state = SchedulerLoop {
            group,
            scheduler: self,
            term: 0,
            uneven_since: None,
            crowded_since: None,
            stops: StoppedReplicas::default(),
        };
        while progress.wait_for(|progress| progress.role == Role::Leader).await.is_ok() {
            state.poll().await;
            sleep_until(state.group.store().moment_in(POLL_INTERVAL)).await;
        }
    }

    /// What is known of the nodes' lives.
    pub fn status(&self, controller: &Group<ShardCtrler>) -> GetCareResponse {
        let machine = controller.machine();
        let directory = machine.directory();
        let policy = Policy::of(directory, &self.settings);
        let health = self.health(directory);
        let there = || directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let led = self.liveness.led(there(), |_| None);
        let node = |(node, health): (&u64, &Health)| {
            let name = match health {
                Health::Alive => "alive",
                Health::Away => "away",
                Health::Lost => "lost",
            };
            get_care_response::Node {
                node: *node,
                silent_ms: u64::try_from(self.liveness.silence(*node).as_millis()).unwrap_or(u64::MAX),
                health: name.to_owned(),
                leads: count(led.values().filter(|led| led.node == *node)),
                replicas: count(there().filter(|group| group.is_on(*node))),
                stopping: self.liveness.is_stopping(*node),
            }
        };
        GetCareResponse {
            leader: None,
            nodes: health.iter().map(node).collect(),
            obstacles: self.liveness.obstacles(),
            node_lost_after_ms: u64::try_from(policy.node_lost_after.as_millis()).unwrap_or(u64::MAX),
            replica_changes_max: u32::try_from(policy.replica_changes_max).unwrap_or(u32::MAX),
        }
    }

    /// Returns the health of every node in the directory.
    fn health(&self, directory: &Directory) -> BTreeMap<u64, Health> {
        let lost_after = Policy::of(directory, &self.settings).node_lost_after;
        let nodes = directory.nodes.iter().map(|record| record.node);
        nodes.map(|node| (node, self.liveness.health(node, lost_after))).collect()
    }
}

fn count<T>(things: impl Iterator<Item = T>) -> u32 {
    u32::try_from(things.count()).unwrap_or(u32::MAX)
}

/// The state that the scheduling loop keeps between polls.
struct SchedulerLoop {
    group: Group<ShardCtrler>,
    scheduler: Scheduler,
    /// The term in which this replica leads; 0: it does not.
    term: u64,
    /// Since when leaders have been uneven.
    uneven_since: Option<Instant>,
    /// Since when some nodes have hosted too many replicas, and others too few.
    crowded_since: Option<Instant>,
    stops: StoppedReplicas,
}

impl SchedulerLoop {
    async fn poll(&mut self) {
        if !self.group.is_leader() {
            self.term = 0;
            return;
        }
        let term = self.group.watch().borrow().term;
        if self.term != term {
            // What was heard in an earlier term says nothing of who was silent since.
            (self.term, self.uneven_since, self.crowded_since) = (term, None, None);
            self.stops = StoppedReplicas::default();
            self.scheduler.liveness.begin();
        }
        let machine = self.group.machine();
        let nodes = machine.directory().nodes.iter().map(|record| record.node);
        if !self.scheduler.liveness.is_early(nodes) {
            self.place(&machine).await;
        }
        self.spread(&self.group.machine()).await;
    }

    async fn place(&mut self, before: &ShardCtrler) {
        let unreached =
            reachability::check(&self.scheduler.liveness, &self.scheduler.controller, before.directory())
                .await;
        // That may have taken a while.
        let machine = &*self.group.machine();
        let directory = machine.directory();
        let policy = Policy::of(directory, &self.scheduler.settings);
        let health = self.scheduler.health(directory);
        let stopped = self.stops.look(directory, &self.scheduler.liveness, policy.node_lost_after);
        let hold = |change: &ChangeReplicas| carried_by(machine, change);
        let mut plan = placement::plan(directory, &health, &stopped, policy.replica_changes_max, hold);
        plan.obstacles.extend(unreached);
        if self.scheduler.liveness.set_obstacles(&plan.obstacles) {
            plan.obstacles.iter().for_each(|obstacle| warn!("{obstacle}"));
        }
        let balance = self.balance(machine, &health, &stopped, policy.balance_replicas_after);
        let balance = balance.filter(|_| plan.changes.is_empty() && plan.room > 0);
        for change in plan.changes.into_iter().chain(balance) {
            self.propose(change).await;
        }
    }

    /// What makes nodes host equally many replicas, once they have not done so for long enough.
    fn balance(
        &mut self,
        machine: &ShardCtrler,
        health: &BTreeMap<u64, Health>,
        stopped: &Stopped,
        after: Duration,
    ) -> Option<ChangeReplicas> {
        let leads = |group: &GroupRecord, node| self.scheduler.liveness.leader(group) == Some(node);
        // A migration or a restore has use for the replicas where they are.
        let is_carried = machine.migrations().values().any(|record| !record.state().is_terminal())
            || machine.restoring().is_some_and(|restoring| restoring.is_open());
        let wanted = !after.is_zero() && !is_carried;
        let Some(change) =
            wanted.then(|| placement::balance(machine.directory(), health, stopped, leads)).flatten()
        else {
            self.crowded_since = None;
            return None;
        };
        let since = *self.crowded_since.get_or_insert_with(Instant::now);
        (since.elapsed() >= after).then_some(change)
    }

    async fn propose(&self, change: ChangeReplicas) {
        let ChangeReplicas { gid, add, remove, .. } = change;
        info!(gid, add, remove, cause = ?change.cause(), "replicas change");
        let command = Command { request_id: 0, now_ms: 0, kind: Some(Kind::ChangeReplicas(change)) };
        match self.group.propose(command).await {
            Ok(response) if response.code() == Code::Ok => {}
            Ok(response) => warn!(gid, message = response.message, "the change is refused"),
            Err(error) => warn!(gid, %error, "the change is not made"),
        }
    }

    async fn spread(&mut self, machine: &ShardCtrler) {
        let directory = machine.directory();
        let (policy, liveness) = (Policy::of(directory, &self.scheduler.settings), &self.scheduler.liveness);
        let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let cost = |group: &GroupRecord| self.scheduler.reports.cost(group, &machine.latest().shards);
        let held = liveness.held(there.clone().flat_map(|group| &group.replicas).map(|replica| replica.node));
        let led = liveness.led(there, cost);
        let fit = |group: &_, node| liveness.is_fit(group, node);
        let transfers = leadership::spread(directory, &led, &held, fit, TRANSFERS_MAX);
        let drained = |node| directory.node(node).is_some_and(|record| record.drained);
        let (away, even): (Vec<Transfer>, Vec<Transfer>) =
            transfers.into_iter().partition(|transfer| drained(transfer.from));
        if even.is_empty() {
            self.uneven_since = None;
        }
        let mut due = away;
        if !even.is_empty() && !policy.balance_leaders_after.is_zero() {
            let since = *self.uneven_since.get_or_insert_with(Instant::now);
            due.extend(even.into_iter().filter(|_| since.elapsed() >= policy.balance_leaders_after));
        }
        let carried_out = due.iter().map(|transfer| self.transfer(directory, transfer));
        futures::future::join_all(carried_out).await;
    }

    async fn transfer(&self, directory: &Directory, transfer: &Transfer) {
        let Transfer { gid, from, to } = *transfer;
        info!(gid, from, to, "leader moves");
        let Some(record) = directory.group(gid) else { return };
        if let Err(why) = leader_transfer::carry_out(&self.scheduler, record, to).await {
            info!(gid, from, to, %why, "leader stays");
            self.scheduler.liveness.failed(gid, to);
        }
    }
}

/// Why a replica that could leave its node stays for now: a migration may read it, or the node has files that nobody else has. A drain
/// would call that node safe to stop.
fn carried_by(machine: &ShardCtrler, change: &ChangeReplicas) -> Option<String> {
    let ChangeReplicas { gid, remove, .. } = *change;
    let needs =
        |record: &&Record| record.state() < State::Upload || work::of_node(record, remove).next().is_some();
    let id = machine.migrations().values().find(needs)?.id;
    Some(format!(
        "the replica of group {gid} stays on node {remove} while migration {id} needs it: wait, or flotilla migration cancel"
    ))
}
