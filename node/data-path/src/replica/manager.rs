//! Opens and removes this node's replicas to match the registry.
//!
//! At startup the manager opens every replica on the disk. Afterwards it creates a replica when the registry
//! places one here, reopens one that stopped, and destroys one that left its group.
//!
//! A replica is only opened if the registry, or this node's own log, names this disk. A wiped node has a new
//! disk id, so it never starts an old replica under its old identity.
//!
//! This is the only place that destroys a replica, and it needs a decision that the controller has committed:
//! a registry of this node's bootstrap that has this node with this disk, and in which the group is torn down
//! or the member has left it. A node that was replaced or removed therefore keeps all its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_node_base::controller::bootstrap_id::initial_replicas;
use flotilla_node_base::controller::topology::TopologySnapshot;
use flotilla_node_base::error::error_chain;
use flotilla_node_base::limits;
use flotilla_node_base::options::NodeSettings;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, RecoveryPhase, Replica};
use flotilla_raft_store::{
    DiskPressure, ForcedMembership, Group, GroupLimits, GroupOptions, Peer, RaftTimings, ReplicaId,
    StoreError, is_out_of_space,
};
use flotilla_resources::memory::Share;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardkv::api::recovery::{Pause, RecoveryStep, StepKind};
use flotilla_shardkv::{ShardKv, api as kv};
use flotilla_types::{ConfigNum, DiskId, GroupId, MemberId, NodeId, StateMachine};
use futures::future::BoxFuture;
use tokio::time::timeout;
use tracing::{Instrument, error, info, info_span, warn};

use super::reconciler::{ActionError, ActionExecutor, WorkId, reconcile};
use super::{HostedReplica, ReplicaError, RunningReplica, membership};
use crate::NodeContext;
use crate::actions::ShardKvExecutor;
use crate::kv::command_handler::CommandHandler;

/// How often replicas that have stopped or failed to open are retried while the topology does not change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The same while the disk is short of space, which is the usual reason for a replica to stop.
const SHORT_OF_SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the task that runs beside a controller replica for as long as that replica is open.
pub type ControllerTask = Box<dyn Fn(Group<ShardCtrler>) -> BoxFuture<'static, ()> + Send + Sync>;

/// Opens replicas, starts their tasks, and enters them in [`super::Replicas`].
pub(crate) struct ReplicaManager {
    pub context: Arc<NodeContext>,
    pub commands: CommandHandler,
    pub controller_task: ControllerTask,
}

impl ReplicaManager {
    /// Opens every replica on this disk. A replica that fails to open is logged and retried later.
    ///
    /// # Errors
    /// Fails if the replicas cannot be listed.
    pub async fn open_existing(&self) -> Result<(), StoreError> {
        for replica in self.context.store.replicas()? {
            self.open(replica).await;
        }
        Ok(())
    }

    /// Opens this node's initial replica of the controller and initialises its Raft group, if the node has
    /// accepted a plan from `flotilla init`.
    async fn start_initial_controller(&self) {
        let plan = self.context.topology.bootstrap().plan();
        let members = initial_replicas(&plan).map(|(replica, address)| {
            (MemberId(replica.member), Peer { node: NodeId(replica.node), address: address.to_owned() })
        });
        let members: BTreeMap<MemberId, Peer> = members.collect();
        let Some((&member, _)) = members.iter().find(|(_, peer)| peer.node == self.context.identity.node)
        else {
            return;
        };
        let replica = ReplicaId { gid: GroupId::CONTROLLER, incarnation: ConfigNum(0), member };
        if self.context.replicas.controller().is_none() && !self.is_destroyed(replica) {
            self.open(replica).await;
        }
        if let Some(group) = self.context.replicas.controller().filter(|group| group.id() == replica) {
            initialise(&group, members).await;
        }
    }

    /// Keeps the open replicas in sync with the registry until the node stops.
    pub async fn run(self) {
        let mut topology_rx = self.context.topology.watch();
        let mut plan_rx = self.context.topology.bootstrap().watch();
        loop {
            let current = topology_rx.borrow_and_update().clone();
            if current.registry.revision == 0 {
                self.start_initial_controller().await;
            }
            self.sync(&current).await;
            let changed = async {
                tokio::select! {
                    changed = topology_rx.changed() => changed,
                    changed = plan_rx.changed() => changed,
                }
            };
            let interval = match self.context.store.space().pressure() {
                DiskPressure::None => RETRY_INTERVAL,
                DiskPressure::Low | DiskPressure::Full => SHORT_OF_SPACE_RETRY_INTERVAL,
            };
            if matches!(timeout(interval, changed).await, Ok(Err(_))) {
                return;
            }
        }
    }

    async fn sync(&self, cached: &TopologySnapshot) {
        let node = self.context.identity.node;
        let disk = self.context.identity.disk;
        let configured = cached.registry.settings.unwrap_or_default().snapshot_bytes_per_second;
        let default = self.context.options.settings.snapshot_bytes_per_second;
        self.context.store.set_snapshot_rate_limit(configured.unwrap_or(default));
        let nodes = cached.registry.nodes.iter();
        self.context
            .store
            .update_addresses(nodes.map(|record| (NodeId(record.node), record.peer_address.clone())));
        // Two followers first call each other when their leader has failed, and DNS may have failed with it.
        cached.registry.nodes.iter().for_each(|record| flotilla_env::dns::prefetch(&record.peer_address));
        let lacks_space =
            self.context.replicas.errors.borrow().values().any(|it| is_out_of_space(&it.reason));
        if lacks_space {
            self.context.store.space().release_ballast_for_recovery();
        }
        for (replica, hosted) in self.context.replicas.all() {
            if hosted.has_stopped() && !hosted.is_beyond_reopening() {
                self.reopen(replica).await;
            } else if let (HostedReplica::Shards(group), Some(forced)) =
                (&hosted, self.forced_membership(replica))
                && group.forced_recovery() < forced.recovery
            {
                self.reopen(replica).await;
            }
        }
        let on_disk = self.context.store.replicas_on_disk().unwrap_or_else(|error| {
            warn!(
                error = %error_chain(&error),
                "cannot list the replicas on disk: obsolete ones will be removed later"
            );
            BTreeSet::new()
        });
        for record in &cached.registry.groups {
            if cached.is_registered(node, disk) {
                for replica in obsolete_replicas(&on_disk, record, cached.registry.next_member) {
                    self.remove(replica).await;
                }
            }
            if record.state() == GroupState::TornDown {
                continue;
            }
            for replica in filter_local(record.removing_replicas(), record, node, disk) {
                if self.should_reopen(replica, record) {
                    self.open(replica).await;
                }
            }
            for replica in filter_local(&record.replicas, record, node, disk) {
                if !self.is_destroyed(replica) {
                    self.ensure_running(replica, record, cached).await;
                }
            }
        }
    }

    // Whether to open a replica that is being removed. It votes until the membership change commits, so it is
    // reopened if it is on disk. If it was never created, it is created only if it is an initial member:
    // those are voters from the start, and the others may need its vote to commit the membership change.
    fn should_reopen(&self, replica: ReplicaId, record: &GroupRecord) -> bool {
        let closed = !self.context.replicas.running.read().contains_key(&replica.gid);
        let on_disk = || self.context.store.replicas().is_ok_and(|on_disk| on_disk.contains(&replica));
        closed && (on_disk() || (is_initial_member(replica, record) && !self.is_destroyed(replica)))
    }

    // Whether this node has already deleted the replica, which must then never be created again. The cached
    // registry may still list it, for example after a power failure.
    fn is_destroyed(&self, replica: ReplicaId) -> bool {
        // Skip the disk read for a running replica. A read error would mark it as failed permanently.
        let replicas = &self.context.replicas;
        if replicas.running.read().get(&replica.gid).is_some_and(|running| running.replica == replica) {
            return false;
        }
        let destroyed = self.context.store.is_destroyed(replica);
        destroyed.unwrap_or_else(|error| {
            self.context.replicas.set_error(replica.gid, ReplicaError::from(&error));
            true
        })
    }

    async fn ensure_running(&self, replica: ReplicaId, record: &GroupRecord, cached: &TopologySnapshot) {
        let current = self.context.replicas.running.read().get(&replica.gid).map(|running| running.replica);
        match current {
            Some(current) if current == replica => {}
            // An earlier incarnation or member is still open. It has to be removed first.
            Some(_) => return,
            None => self.open(replica).await,
        }
        // Only initial members initialise the Raft group. A replacement is added by the leader.
        if record.initialised || !is_initial_member(replica, record) {
            return;
        }
        let initial_members = to_members(&record.initial_members, cached);
        if let Some(group) = self.context.replicas.shard_group(replica.gid)
            && initial_members.len() == record.initial_members.len()
        {
            initialise(&group, initial_members).await;
        }
    }

    // An I/O error in a replica's own files stops only that replica, and reopening recovers it from its
    // durable state. An error in the shared Raft log stops all replicas and requires a restart of the node.
    async fn reopen(&self, replica: ReplicaId) {
        if self.context.store.is_poisoned() {
            return;
        }
        let Some(running) = self.context.replicas.running.write().remove(&replica.gid) else { return };
        warn!(%replica, "reopening the replica");
        running.stop().await;
        self.open(replica).await;
    }

    async fn open(&self, replica: ReplicaId) {
        if self.context.replicas.stopping.is_cancelled() {
            return;
        }
        if let Err(error) = self.try_open(replica).await {
            let gid = replica.gid.get();
            let reason = error_chain(&error);
            // The manager retries for as long as the error lasts, so only a new error is logged.
            let replicas = &self.context.replicas;
            if replicas.errors.borrow().get(&replica.gid).is_none_or(|known| known.reason != reason) {
                let group = flotilla_proto::format::group(gid);
                error!(
                    event = "replica_open_failed",
                    gid, "this node cannot open its replica of {group}, and will retry: {reason}"
                );
            }
            self.context.replicas.set_error(replica.gid, ReplicaError::from(&error));
        }
    }

    /// Checks that the limit on open files allows one more replica, and gives it a share of the entry caches.
    fn admit_replica(&self, replica: ReplicaId) -> Result<(), StoreError> {
        let replicas = self.context.replicas.running.read().len() + 1;
        limits::check_open_files(self.context.options.settings.open_files_limit, replicas).map_err(
            |error| StoreError::Io {
                what: format!("open replica {replica}"),
                source: std::io::Error::other(error),
            },
        )?;
        let memory = self.context.store.memory();
        limits::warn_if_outgrown(memory, replicas);
        self.context
            .store
            .set_log_memory_limits(memory.bytes(Share::LogQueue), memory.bytes(Share::EntryCache) / replicas);
        Ok(())
    }

    async fn try_open(&self, replica: ReplicaId) -> Result<(), StoreError> {
        self.admit_replica(replica)?;
        let cluster_versions = self.context.identity.cluster_versions;
        let hosted = if replica.gid == GroupId::CONTROLLER {
            let options = flotilla_shardctrler::Options { cluster_versions, ..Default::default() };
            let group = self.open_group::<ShardCtrler>(replica, options, None).await?;
            let running = self.start_tasks(&group, Arc::new(NoopExecutor), HostedReplica::Controller);
            running.tasks.spawn((self.controller_task)(group));
            running
        } else {
            // A power failure can empty the topology cache, and the controller may never have a leader again.
            if self.context.topology.shard_count() == 0
                && let Some(machine) = self.context.replicas.controller().map(|group| group.machine())
                && machine.is_bootstrapped()
            {
                let config = (**machine.latest_config()).clone();
                let registry = (**machine.registry()).clone();
                self.context.topology.update(Some(config), Some(registry));
            }
            let ReplicaId { gid, incarnation, .. } = replica;
            let shards = self.context.topology.shard_count();
            if shards == 0 {
                warn!(
                    %replica,
                    "cannot open replica until the controller reports the number of shards; will retry"
                );
                return Ok(());
            }
            let options = flotilla_shardkv::Options {
                gid,
                incarnation,
                shards,
                limits: self.context.options.settings.kv_limits,
                cluster_versions,
            };
            let group = self.open_group::<ShardKv>(replica, options, self.forced_membership(replica)).await?;
            self.start_tasks(
                &group,
                Arc::new(ShardKvExecutor::new(group.clone(), self.commands.clone())),
                HostedReplica::Shards,
            )
        };
        info!(%replica, "replica opened");
        self.context.replicas.running.write().insert(replica.gid, hosted);
        Ok(())
    }

    /// Returns the membership to force on a shard group's replica, if a recovery has made it the survivor.
    fn forced_membership(&self, replica: ReplicaId) -> Option<ForcedMembership<kv::Command>> {
        let registry = self.context.topology.current().registry;
        let recovery = registry.active_recovery().filter(|it| it.phase() == RecoveryPhase::Pausing)?;
        let survivor = recovery.group(replica.gid.get(), replica.incarnation.get())?.survivor?;
        let kind = Some(StepKind::Pause(Pause { lost_quorum: true }));
        let step = RecoveryStep { recovery: recovery.id, now_ms: 0, kind };
        (survivor.member == replica.member.get()).then(|| ForcedMembership {
            recovery: recovery.id,
            first_new_member: MemberId(recovery.first_new_member),
            peer: Peer {
                node: self.context.identity.node,
                address: self.context.identity.peer_address.clone(),
            },
            command: kv::Command { kind: Some(kv::command::Kind::Recovery(step)) },
        })
    }

    async fn open_group<M: StateMachine>(
        &self,
        replica: ReplicaId,
        machine: M::Options,
        forced: Option<ForcedMembership<M::Command>>,
    ) -> Result<Group<M>, StoreError> {
        let options: GroupOptions<M> = group_options(&self.context.options.settings, replica, machine);
        let group =
            Group::open(GroupOptions { forced, ..options }, &self.context.store, &self.context.direct)
                .await?;
        // Clear the error before `start_tasks` watches the replica, which may stop again at once.
        self.context.replicas.clear_error(replica.gid);
        self.context.raft.register(&group);
        Ok(group)
    }

    fn start_tasks<M: StateMachine>(
        &self,
        group: &Group<M>,
        executor: Arc<dyn ActionExecutor<M>>,
        wrap: fn(Group<M>) -> HostedReplica,
    ) -> RunningReplica {
        let replica = group.id();
        let tasks = self.context.direct.spawner.child();
        let recheck = self.context.replicas.recheck.subscribe();
        let span = info_span!("group", gid = replica.gid.get());
        let reconcile_actions =
            reconcile(group.clone(), executor, recheck.clone(), self.context.direct.clone());
        tasks.spawn(reconcile_actions.instrument(span.clone()));
        let reconcile_members = membership::reconcile(self.context.clone(), group.clone(), recheck);
        tasks.spawn(reconcile_members.instrument(span));
        let replicas = self.context.replicas.clone();
        let watched = group.clone();
        tasks.spawn(async move {
            let reason = watched.stopped().await;
            let gid = replica.gid.get();
            let group = flotilla_proto::format::group(replica.gid.get());
            error!(event = "replica_stopped", gid, "this node's replica of {group} has stopped: {reason}");
            replicas.set_error(
                replica.gid,
                ReplicaError { reason, diverged: watched.has_diverged(), corrupt: watched.is_corrupt() },
            );
        });
        let open_seq = self.context.replicas.open_count.fetch_add(1, Ordering::Relaxed) + 1;
        RunningReplica {
            replica,
            hosted: wrap(group.clone()),
            open_seq,
            tasks,
            raft: self.context.raft.clone(),
        }
    }

    // Stops the replica if it is running, and deletes its log and data.
    async fn remove(&self, replica: ReplicaId) {
        let running = {
            let mut all = self.context.replicas.running.write();
            match all.get(&replica.gid) {
                Some(running) if running.replica == replica => all.remove(&replica.gid),
                _ => None,
            }
        };
        if let Some(running) = running {
            running.stop_without_transfer().await;
        }
        if !self.context.store.replicas_on_disk().is_ok_and(|all| all.contains(&replica)) {
            return;
        }
        match self.context.store.destroy_replica(replica).await {
            Ok(()) => {
                info!(%replica, "replica removed");
                self.context.replicas.clear_error(replica.gid);
            }
            Err(error) => warn!(
                %replica,
                error = %error_chain(&error),
                "failed to remove replica; will retry"
            ),
        }
    }
}

/// Returns the replicas on this disk that have been removed from this incarnation of the group.
///
/// A replica is obsolete if the group is torn down, or if the registry has allocated its member id but no
/// longer lists it on any disk. A member id from `next_member` up only means that the cached registry is
/// stale.
fn obsolete_replicas(
    on_disk: &BTreeSet<ReplicaId>,
    record: &GroupRecord,
    next_member: u64,
) -> Vec<ReplicaId> {
    let is_obsolete = |replica: &ReplicaId| {
        let member = replica.member.get();
        let is_listed =
            || record.replicas.iter().chain(record.removing_replicas()).any(|it| it.member == member);
        member < next_member && (record.state() == GroupState::TornDown || !is_listed())
    };
    let gid = GroupId(record.gid);
    let incarnation = ConfigNum(record.incarnation);
    let id = |member| ReplicaId { gid, incarnation, member: MemberId(member) };
    on_disk.range(id(0)..=id(u64::MAX)).copied().filter(is_obsolete).collect()
}

async fn initialise<M: StateMachine>(group: &Group<M>, members: BTreeMap<MemberId, Peer>) {
    if let Err(error) = group.initialize(members).await {
        warn!(replica = %group.id(), %error, "failed to initialise the Raft group");
    }
}

/// Builds a group's options from the node settings.
fn group_options<M: StateMachine>(
    settings: &NodeSettings,
    replica: ReplicaId,
    machine: M::Options,
) -> GroupOptions<M> {
    let mut options = GroupOptions::new(replica, machine);
    options.timings = RaftTimings {
        heartbeat_ms: settings.heartbeat_ms,
        election_ms_min: settings.election_min_ms,
        election_ms_max: settings.election_max_ms,
        linger_ms_max: settings.linger_ms,
        ..RaftTimings::default()
    };
    // Keep at most a tenth of the snapshot interval in the log, so that the small intervals in tests do purge
    // it.
    options.limits = GroupLimits {
        snapshot_entries: settings.snapshot_log_entries,
        snapshot_log_bytes: settings.snapshot_log_bytes,
        sideload_bytes_min: settings.bulk_bytes_min,
        queue_bytes_max: limits::proposal_queue_bytes(settings),
        keep_entries: GroupLimits::default().keep_entries.min(settings.snapshot_log_entries / 10),
        ..GroupLimits::default()
    };
    options
}

/// The executor for the controller, whose state machine has no actions.
struct NoopExecutor;

impl ActionExecutor<ShardCtrler> for NoopExecutor {
    fn execute(
        &self,
        action: <ShardCtrler as StateMachine>::Action,
    ) -> BoxFuture<'static, Result<<ShardCtrler as StateMachine>::Outcome, ActionError>> {
        match action {}
    }

    fn work_id(&self, action: &<ShardCtrler as StateMachine>::Action) -> WorkId {
        match *action {}
    }
}

/// Returns the ids of those `replicas` that are on this node and disk.
fn filter_local(replicas: &[Replica], record: &GroupRecord, node: NodeId, disk: DiskId) -> Vec<ReplicaId> {
    let local = replicas.iter().filter(|replica| replica.node == node.get() && replica.disk == disk.get());
    local
        .map(|replica| ReplicaId {
            gid: GroupId(record.gid),
            incarnation: ConfigNum(record.incarnation),
            member: MemberId(replica.member),
        })
        .collect()
}

fn is_initial_member(replica: ReplicaId, record: &GroupRecord) -> bool {
    record.initial_members.iter().any(|initial_member| initial_member.member == replica.member.get())
}

/// Returns `replicas` as Raft members, omitting nodes without a known address.
pub(super) fn to_members(replicas: &[Replica], cached: &TopologySnapshot) -> BTreeMap<MemberId, Peer> {
    let peer = |node: u64| {
        let address = cached.peer_address(NodeId(node))?.to_owned();
        Some(Peer { node: NodeId(node), address })
    };
    let members = replicas.iter();
    members.filter_map(|replica| Some((MemberId(replica.member), peer(replica.node)?))).collect()
}
