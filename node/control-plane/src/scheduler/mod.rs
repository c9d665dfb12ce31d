//! The scheduler, which runs on the leader of the controller.
//!
//! It keeps the number of replicas that the cluster setting `replicas` asks for, moves them off lost,
//! drained and nearly full nodes, replaces those that have stopped, and balances replicas, leaders and (if
//! enabled) shards. If enabled, it also creates groups for new nodes and for the load (`auto_join`).
//!
//! ```text
//!   every node --heartbeat, 1 s--> liveness --+                  +--> ChangeReplicas (proposed)
//!   every node --load, 5 s-------> rebalance -+--> pure planners +--> leader_transfer (an RPC to the leader)
//!   registry (replicated) --------------------+                  +--> MoveMany (proposed by auto_rebalance)
//! ```
//!
//! Once a second it classifies each node as alive, suspect (no recent heartbeat) or lost (down for longer
//! than `node_lost_after`), runs the planners, and carries out their result. It only proposes a replica
//! change to the registry; the leader of the affected group then changes the Raft membership. Repairs come
//! before balancing, which starts only after an imbalance has persisted for a configured time. `admission`
//! applies the same liveness data to operators' commands. The role is similar to that of TiKV's Placement
//! Driver.
//!
//! The scheduler has no durable state. A new leader reaches the same decisions from the registry once it has
//! heard from the nodes, but its timers start from zero, so a controller failover delays repairs. The
//! planners are in `flotilla_shardctrler`.

pub mod admission;
pub mod auto_finalize;
pub mod auto_join;
pub mod auto_rebalance;
mod failed_targets;
pub mod heartbeat;
pub mod leader_transfer;
pub mod liveness;
pub mod node_admission;
mod reachability;
pub mod rebalance;
pub mod slow_nodes;
mod stopped_replicas;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobState, tasks};
use flotilla_node_base::options::NodeSettings;
use flotilla_node_data::{NodeContext, code_probe};
use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusResponse, GroupRecord, Registry, get_scheduler_status_response,
};
use flotilla_proto::format;
use flotilla_raft_store::{Group, Role};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{ChangeReplicas, Kind};
use flotilla_shardctrler::api::{ChangeCause, Code, Command, GroupState};
use flotilla_shardctrler::leader_balance::{self, LeaderTransfer};
use flotilla_shardctrler::placement::{self, Health, Observations};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use self::auto_join::AutoJoiner;
use self::failed_targets::FailedTargets;
use self::liveness::Liveness;
use self::rebalance::LoadReports;
use self::stopped_replicas::StoppedReplicas;

/// How often the scheduler runs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of leader transfers per poll.
const TRANSFERS_MAX: usize = 4;

/// The effective scheduler settings: the cluster settings where set, and otherwise their defaults.
struct SchedulerPolicy {
    /// How long a node may be down, or a replica stopped, before it counts as lost. Zero means never.
    pub node_lost_after: Duration,
    /// The maximum number of groups with a replica change in progress.
    pub replica_changes_max: usize,
    /// How long leaders must be unbalanced before they are transferred. Zero disables leader balancing.
    pub balance_leaders_after: Duration,
    /// How long replicas must be unbalanced before they are moved. Zero disables replica balancing.
    pub balance_replicas_after: Duration,
}

impl SchedulerPolicy {
    /// Combines the cluster settings in `registry` with the node's settings.
    pub fn resolve(registry: &Registry, node: &NodeSettings) -> Self {
        let cluster = registry.settings.unwrap_or_default();
        let changes = cluster.replica_changes_max.unwrap_or(node.replica_changes_max);
        let duration = |ms: Option<u64>, default_ms| Duration::from_millis(ms.unwrap_or(default_ms));
        Self {
            node_lost_after: duration(cluster.node_lost_after_ms, node.node_lost_after_ms),
            replica_changes_max: usize::try_from(changes).unwrap_or(usize::MAX),
            balance_leaders_after: duration(cluster.balance_leaders_after_ms, node.balance_leaders_after_ms),
            balance_replicas_after: duration(
                cluster.balance_replicas_after_ms,
                node.balance_replicas_after_ms,
            ),
        }
    }
}

/// Describes the next steps of balancing, as of the latest poll.
#[derive(Default)]
struct PendingBalancing {
    replica: Option<String>,
    leader: Option<String>,
}

impl PendingBalancing {
    /// Returns one line for the operator, which is empty if nothing is pending.
    fn describe(&self) -> String {
        let steps: Vec<&str> = self.replica.iter().chain(&self.leader).map(String::as_str).collect();
        if steps.is_empty() { String::new() } else { format!("balancing is pending: {}", steps.join("; ")) }
    }
}

/// The scheduler of one node. Cheap to clone.
#[derive(Clone)]
pub struct Scheduler {
    pub liveness: Liveness,
    pub reports: LoadReports,
    context: Arc<NodeContext>,
    balancing: Arc<Mutex<PendingBalancing>>,
    shard_balancing: Arc<Mutex<auto_rebalance::Status>>,
}

impl Scheduler {
    pub fn new(context: Arc<NodeContext>) -> Self {
        let liveness = Liveness::default();
        let reports = LoadReports::default();
        Self { liveness, reports, context, balancing: Arc::default(), shard_balancing: Arc::default() }
    }

    /// Schedules whenever the local controller replica `group` leads. Runs until that replica stops.
    pub async fn run(self, group: Group<ShardCtrler>) {
        let mut raft_state = group.watch();
        let mut state = SchedulerLoop {
            group,
            scheduler: self,
            term: 0,
            leaders_unbalanced_since: None,
            replicas_unbalanced_since: None,
            stopped_replicas: StoppedReplicas::default(),
            failed_targets: FailedTargets::default(),
            auto_joiner: AutoJoiner::default(),
        };
        while raft_state.wait_for(|raft_state| raft_state.role == Role::Leader).await.is_ok() {
            state.poll().await;
            sleep_until(state.group.store().aligned_deadline(POLL_INTERVAL)).await;
        }
    }

    /// Builds the `GetSchedulerStatus` response: each node's health and counts, and the current blockers.
    pub fn status(&self, controller: &Group<ShardCtrler>) -> GetSchedulerStatusResponse {
        let machine = controller.machine();
        let registry = machine.registry();
        let policy = SchedulerPolicy::resolve(registry, &self.context.options.settings);
        let health = self.health(registry);
        let active_groups = || registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let leaders = self.liveness.leaders(active_groups(), |_| None);
        let node = |(node, health): (&u64, &Health)| {
            let name = match health {
                Health::Alive => "alive",
                Health::Suspect => "suspect",
                Health::Lost => "lost",
            };
            get_scheduler_status_response::Node {
                node: *node,
                silent_ms: u64::try_from(self.liveness.downtime(*node).as_millis()).unwrap_or(u64::MAX),
                health: name.to_owned(),
                leaders: count(leaders.values().filter(|led| led.node == *node)),
                replicas: count(active_groups().filter(|group| group.has_replica_on(*node))),
                stopping: self.liveness.is_stopping(*node),
            }
        };
        let shards = self.shard_balancing.lock().clone();
        GetSchedulerStatusResponse {
            leader: None,
            nodes: health.iter().map(node).collect(),
            blockers: self.liveness.blockers(),
            auto_join: auto_join::assess(self, &machine).map_or_else(String::new, |it| it.to_string()),
            balancing: self.balancing.lock().describe(),
            shard_balancing: shards.description,
            shard_balancing_is_manual: shards.is_manual,
            hot_shards: shards.hot_shards,
            node_lost_after_ms: u64::try_from(policy.node_lost_after.as_millis()).unwrap_or(u64::MAX),
            replica_changes_max: u32::try_from(policy.replica_changes_max).unwrap_or(u32::MAX),
        }
    }

    /// Returns the health of every node in the registry.
    fn health(&self, registry: &Registry) -> BTreeMap<u64, Health> {
        let lost_after = SchedulerPolicy::resolve(registry, &self.context.options.settings).node_lost_after;
        let nodes = registry.nodes.iter().map(|record| record.node);
        nodes.map(|node| (node, self.liveness.health(node, lost_after))).collect()
    }
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// The state that the scheduling loop keeps between polls.
struct SchedulerLoop {
    group: Group<ShardCtrler>,
    scheduler: Scheduler,
    /// The term in which this replica is the leader, or 0 if it is not.
    term: u64,
    leaders_unbalanced_since: Option<Instant>,
    replicas_unbalanced_since: Option<Instant>,
    stopped_replicas: StoppedReplicas,
    failed_targets: FailedTargets,
    auto_joiner: AutoJoiner,
}

impl SchedulerLoop {
    async fn poll(&mut self) {
        if !self.group.is_leader() {
            self.term = 0;
            return;
        }
        let term = self.group.watch().borrow().term;
        if self.term != term {
            // Liveness data from an earlier term is stale: heartbeats went to another leader in between.
            self.term = term;
            self.leaders_unbalanced_since = None;
            self.replicas_unbalanced_since = None;
            *self.scheduler.balancing.lock() = PendingBalancing::default();
            (self.stopped_replicas, self.failed_targets, self.auto_joiner) = Default::default();
            self.scheduler.liveness.enter_term(term);
        }
        let machine = self.group.machine();
        self.scheduler.liveness.retain_registered(machine.registry());
        let nodes = machine.registry().nodes.iter().map(|record| record.node);
        if !self.scheduler.liveness.is_warming_up(nodes) {
            self.schedule_replicas(&machine).await;
            self.auto_joiner.poll(&self.scheduler, &self.group).await;
        }
        self.balance_leaders(&self.group.machine()).await;
    }

    async fn schedule_replicas(&mut self, before: &ShardCtrler) {
        let Scheduler { liveness, context, .. } = &self.scheduler;
        let unreachable = reachability::check(liveness, &context.controller, before.registry()).await;
        // The reachability check may have taken seconds, so read the state again.
        let machine = &*self.group.machine();
        let registry = machine.registry();
        let policy = SchedulerPolicy::resolve(registry, &context.options.settings);
        let mut observed = Observations {
            health: self.scheduler.health(registry),
            stopped: self.stopped_replicas.update(registry, liveness, policy.node_lost_after),
            disks: registry.nodes.iter().filter_map(|it| Some((it.node, liveness.disk(it.node)?))).collect(),
            ..Observations::default()
        };
        observed.failed_targets = self.failed_targets.update(registry, &observed, |gid, replica| {
            liveness.has_opened(replica.node, gid, replica.member) && !liveness.is_disk_low(replica.node)
        });
        placement::exclude_targets(registry, &mut observed.stopped, |node| {
            liveness.is_disk_low(node) || !liveness.stalled_gids(node).is_empty()
        });
        let blocker = |change: &ChangeReplicas| migration_blocker(machine, change);
        let mut plan = placement::plan(registry, &observed, policy.replica_changes_max, blocker);
        plan.blockers.extend(unreachable);
        if self.scheduler.liveness.set_blockers(&plan.blockers) {
            plan.blockers.iter().for_each(|blocker| warn!(event = "scheduler_blocked", "{blocker}"));
        }
        let mut available = if plan.changes.is_empty() { plan.changes_available } else { 0 };
        for change in plan.changes {
            if self.propose(change).await && change.cause() == ChangeCause::Space {
                self.scheduler.context.direct.failpoints.hit(code_probe::SPACE_MOVE);
            }
        }
        // Each move is planned from the registry that contains the previous one.
        while let Some(change) =
            self.balance_replicas(&self.group.machine(), &observed, policy.balance_replicas_after)
            && available > 0
            && self.propose(change).await
        {
            available -= 1;
        }
    }

    /// Returns a replica change that evens out the loads of the nodes, once they have been
    /// unbalanced for `after`.
    fn balance_replicas(
        &mut self,
        machine: &ShardCtrler,
        observed: &Observations,
        after: Duration,
    ) -> Option<ChangeReplicas> {
        let is_leader = |group: &GroupRecord, node| self.scheduler.liveness.leader(group) == Some(node);
        // Do not balance while a dump is written or loaded, which depends on the current placement.
        let is_migrating = machine.migrations().values().any(|record| !record.state().is_terminal())
            || machine.latest_restore().is_some_and(|restore| restore.is_loading_dump());
        let enabled = !after.is_zero();
        let Some(change) =
            enabled.then(|| placement::balance(machine.registry(), observed, is_leader)).flatten()
        else {
            self.replicas_unbalanced_since = None;
            self.scheduler.balancing.lock().replica = None;
            return None;
        };
        if is_migrating {
            self.replicas_unbalanced_since = None;
        }
        let since = *self.replicas_unbalanced_since.get_or_insert_with(Instant::now);
        let remaining = after.saturating_sub(since.elapsed());
        let when = if is_migrating {
            "after the backup or restore".to_owned()
        } else if remaining.is_zero() {
            "as soon as replica-changes-max allows".to_owned()
        } else {
            format!("in {} (balance-replicas-after)", format::duration(remaining))
        };
        let ChangeReplicas { gid, add, remove, .. } = change;
        self.scheduler.balancing.lock().replica =
            Some(format!("group {gid} moves from node {remove} to node {add} {when}"));
        (!is_migrating && remaining.is_zero()).then_some(change)
    }

    /// Returns whether the change was accepted.
    async fn propose(&self, change: ChangeReplicas) -> bool {
        let ChangeReplicas { gid, add, remove, .. } = change;
        tracing::debug!(gid, add, remove, cause = ?change.cause(), "proposing a replica change");
        let command = Command { request_id: 0, now_ms: 0, kind: Some(Kind::ChangeReplicas(change)) };
        match self.group.propose(command).await {
            Ok(response) if response.code() == Code::Ok => return true,
            Ok(response) => warn!(gid, message = response.message, "replica change refused"),
            Err(error) => warn!(gid, %error, "failed to propose the replica change"),
        }
        false
    }

    async fn balance_leaders(&mut self, machine: &ShardCtrler) {
        let registry = machine.registry();
        let policy = SchedulerPolicy::resolve(registry, &self.scheduler.context.options.settings);
        let liveness = &self.scheduler.liveness;
        let active_groups = registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let cost = self.scheduler.reports.leader_costs(&machine.latest_config().shards);
        let pinned = liveness.groups_with_pinned_leader(
            active_groups.clone().flat_map(|group| &group.replicas).map(|replica| replica.node),
        );
        let leaders = liveness.leaders(active_groups.clone(), cost);
        let can_lead = |group: &_, node| liveness.can_lead(group, node);
        let speeds = liveness.assess_speeds(registry);
        let transfers =
            leader_balance::plan_transfers(registry, &leaders, &pinned, &speeds, can_lead, TRANSFERS_MAX);
        let drained = |node| registry.node(node).is_some_and(|record| record.drained);
        let (evictions, balancing): (Vec<LeaderTransfer>, Vec<LeaderTransfer>) =
            transfers.into_iter().partition(|transfer| drained(transfer.from));
        if balancing.is_empty() {
            self.leaders_unbalanced_since = None;
        }
        let mut due = evictions;
        let mut pending = None;
        if let Some(&LeaderTransfer { gid, from, to }) = balancing.first()
            && !policy.balance_leaders_after.is_zero()
        {
            let since = *self.leaders_unbalanced_since.get_or_insert_with(Instant::now);
            let remaining = policy.balance_leaders_after.saturating_sub(since.elapsed());
            let group = format::group(gid);
            let delay = format::duration(remaining);
            let reason = match speeds.slow.contains(&(gid, from)) {
                true => format!(", because the disk or the links of node {from} are slow"),
                false => String::new(),
            };
            pending = Some(format!("node {to} will lead {group} in {delay} (balance-leaders-after){reason}"));
            due.extend(balancing.into_iter().filter(|_| remaining.is_zero()));
        }
        self.scheduler.balancing.lock().leader = pending;
        if due.is_empty() && !policy.balance_leaders_after.is_zero() {
            // A replica that its leader cannot reach gets no writes. That outweighs the balance and a pin.
            let reconnections = active_groups.filter_map(|group| {
                let nodes = group.replicas.iter().map(|replica| replica.node).filter(|node| !drained(*node));
                liveness.transfer_to_better_connected(group, leaders.get(&group.gid)?.node, nodes)
            });
            due.extend(reconnections.take(TRANSFERS_MAX));
        }
        let results = due.iter().map(|transfer| self.transfer(registry, transfer));
        futures::future::join_all(results).await;
    }

    async fn transfer(&self, registry: &Registry, transfer: &LeaderTransfer) {
        let LeaderTransfer { gid, from, to } = *transfer;
        info!(gid, from, to, "transferring leadership");
        let Some(record) = registry.group(gid) else { return };
        if let Err(reason) = leader_transfer::transfer_to_node(&self.scheduler, record, to).await {
            info!(gid, from, to, %reason, "leader transfer failed");
            self.scheduler.liveness.record_failed_transfer(gid, to);
        }
    }
}

/// Returns why a cloud migration blocks the removal of a replica, if one does.
///
/// The migration may still read the replica, or the node may hold the only copy of files that are not
/// uploaded yet. If the replica were removed, a drain would report the node as safe to stop.
fn migration_blocker(machine: &ShardCtrler, change: &ChangeReplicas) -> Option<String> {
    let ChangeReplicas { gid, remove, .. } = *change;
    let needs_replica = |record: &&Job| {
        record.state() < JobState::Upload || tasks::assigned_groups(record, remove).next().is_some()
    };
    let id = machine.migrations().values().find(needs_replica)?.id;
    Some(format!(
        "the replica of group {gid} stays on node {remove} while migration {id} needs it: wait, or run \
         flotilla backup cancel"
    ))
}
