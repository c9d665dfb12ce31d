//! Sends this node's heartbeat, with the state of its replicas, to the leader of the controller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::HostedReplica;
use flotilla_proto::ctrl_v1::{NodeHeartbeat, NodeUsage, node_heartbeat};
use flotilla_raft_store::{DiskPressure, Group, StallCause, TRANSIENT_PRESSURE, blocking};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::{NodeId, StateMachine};
use parking_lot::Mutex;
use tokio::time::{sleep_until, timeout_at};
use tracing::debug;

use super::liveness::Liveness;
use super::slow_nodes::{self, Backoff};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the sizes of the replicas are measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of measurements in a [`DiskHistory`].
const MEASUREMENTS_MAX: usize = 4;
/// The spare space that a node reports if its file system has no known size.
const UNKNOWN_SPARE_BYTES: i64 = 1 << 50;

/// Sends the heartbeats. Cheap to clone.
#[derive(Clone)]
pub struct HeartbeatSender {
    context: Arc<NodeContext>,
    /// Receives the heartbeat directly while this node leads the controller.
    liveness: Liveness,
    disk: Arc<Mutex<DiskHistory>>,
}

/// The latest results of [`measure_replicas`] and [`spare_bytes`], oldest first.
///
/// A compaction can double a replica for some seconds. The node reports its lowest recent use of space, or
/// replicas would leave a small disk during each compaction and return after it.
#[derive(Default)]
struct DiskHistory(VecDeque<(BTreeMap<u64, u64>, i64)>);

impl DiskHistory {
    fn record(&mut self, replica_bytes: BTreeMap<u64, u64>, spare_bytes: i64) {
        if self.0.len() == MEASUREMENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((replica_bytes, spare_bytes));
    }

    /// Returns the lowest size of each replica in the latest measurement.
    fn replica_bytes(&self) -> BTreeMap<u64, u64> {
        let lowest = |gid: &u64| Some((*gid, *self.0.iter().filter_map(|(sizes, _)| sizes.get(gid)).min()?));
        self.0.back().into_iter().flat_map(|(latest, _)| latest.keys()).filter_map(lowest).collect()
    }

    /// Returns the highest spare space, including the `current` one.
    fn spare_bytes(&self, current: i64) -> i64 {
        self.0.iter().map(|(_, spare_bytes)| *spare_bytes).fold(current, i64::max)
    }
}

impl HeartbeatSender {
    pub fn new(context: Arc<NodeContext>, liveness: Liveness) -> Self {
        Self { context, liveness, disk: Arc::default() }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let Self { context, disk, .. } = self.clone();
        // This has its own task, so that a slow disk cannot delay a heartbeat.
        let measure = async move {
            loop {
                // One blocking section covers all replicas, so that none costs a thread switch.
                let measured = blocking(|| measure_replicas(&context));
                // The space may not have been measured yet.
                let spare = context.store.space().report().map_or(i64::MIN, |_| spare_bytes(&context));
                disk.lock().record(measured, spare);
                sleep_until(context.store.aligned_deadline(MEASURE_INTERVAL)).await;
            }
        };
        self.context.spawn_essential("the measurement of the replicas", Box::pin(measure));
        let mut topology_rx = self.context.topology.watch();
        let mut backoff = Backoff::default();
        loop {
            let reported = self.context.topology.current().access_revision();
            self.send(&mut backoff).await;
            // New access rules are reported at once, because the admin who changed them is waiting.
            let changed = topology_rx.wait_for(|cached| cached.access_revision() != reported);
            drop(timeout_at(self.context.store.aligned_deadline(HEARTBEAT_INTERVAL), changed).await);
        }
    }

    /// Sends one heartbeat.
    pub async fn send(&self, backoff: &mut Backoff) {
        let mut heartbeat = self.message();
        backoff.observe_leaders(heartbeat.groups.iter().filter(|group| group.is_leader).count());
        heartbeat.delays = Some(slow_nodes::own_delays(&self.context, backoff));
        // A leader that is cut off from its followers keeps its role, and may reach its successor by a relay.
        let controller = self.context.replicas.controller();
        let slow = if controller.is_some_and(|group| group.is_leader() && group.has_quorum()) {
            self.liveness.record_heartbeat(heartbeat);
            self.liveness.slow_nodes()
        } else {
            match self.context.controller.node_heartbeat(&heartbeat).await {
                Ok(slow) => slow,
                Err(status) => {
                    return debug!(
                        message = status.message(),
                        "heartbeat not delivered to the controller's leader"
                    );
                }
            }
        };
        backoff.is_slow = slow.contains(&self.context.identity.node.get());
        self.context.store.set_slow_nodes(slow.into_iter().map(NodeId).collect());
    }

    fn message(&self) -> NodeHeartbeat {
        let replicas = &self.context.replicas;
        let groups = replicas.all().into_iter().map(|(_, hosted)| match hosted {
            HostedReplica::Controller(group) => group_heartbeat(&group),
            HostedReplica::Shards(group) => group_heartbeat(&group),
        });
        let space = self.context.store.space();
        let replica_bytes = self.disk.lock().replica_bytes();
        let usage = self.usage(replica_bytes.values().sum());
        NodeHeartbeat {
            node: self.context.identity.node.get(),
            disk: self.context.identity.disk.get(),
            groups: groups.collect(),
            broken_links: self.context.links.broken_ms().into_keys().collect(),
            access_revision: self.context.topology.confirmed_access_revision(),
            delays: None,
            stopping: replicas.is_shutting_down(),
            disk_low: space.pressure() != DiskPressure::None || space.refused_snapshot_bytes().is_some(),
            stopped_gids: replicas.errors().keys().map(|gid| gid.get()).collect(),
            diverged_gids: replicas.diverged_gids(),
            usage: Some(usage),
            replica_bytes,
        }
    }

    fn usage(&self, data_bytes: u64) -> NodeUsage {
        let cpu = self.context.cpu.recent();
        let detailed = cpu.filter(|_| self.context.topology.current().config.cluster_version >= THIRD);
        let space = self.context.store.space();
        let current = spare_bytes(&self.context);
        let is_short = space.pressure() != DiskPressure::None && space.pressure_age() >= TRANSIENT_PRESSURE;
        let spare_bytes = if is_short { current } else { self.disk.lock().spare_bytes(current) };
        NodeUsage {
            cpu_percent: cpu.map_or(0, |cpu| cpu.own_percent),
            shared_cpu_percent: detailed.map(|cpu| cpu.shared_percent),
            apply_percent: detailed.map_or(0, |cpu| cpu.apply_percent),
            data_bytes,
            spare_bytes,
        }
    }
}

/// Returns the free space above the watermark at which the disk is low, which is negative below it.
fn spare_bytes(context: &NodeContext) -> i64 {
    context.store.space().report().map_or(UNKNOWN_SPARE_BYTES, |report| {
        0_i64
            .saturating_add_unsigned(report.headroom_bytes())
            .saturating_sub_unsigned(report.shortfall_bytes())
    })
}

/// Returns the disk space of each replica, by gid: its files, and a share of the Raft log by its size. Other
/// files in the data directory are left out, because no move would take them along.
fn measure_replicas(context: &NodeContext) -> BTreeMap<u64, u64> {
    let (log_bytes, files) = context.store.log_and_replica_bytes();
    let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
    for (id, bytes) in files {
        *sizes.entry(id.gid.get()).or_default() += bytes;
    }
    // A database's size includes its memtables, which only the log holds on the disk.
    let mut weights = sizes.clone();
    for group in context.replicas.shard_groups() {
        if let Some(weight) = weights.get_mut(&group.id().gid.get()) {
            *weight = group.status().data_bytes.max(*weight);
        }
    }
    let total = u128::from(weights.values().sum::<u64>().max(1));
    for (bytes, weight) in sizes.values_mut().zip(weights.into_values()) {
        *bytes += u64::try_from(u128::from(log_bytes) * u128::from(weight) / total).unwrap_or(log_bytes);
    }
    sizes
}

fn group_heartbeat<M: StateMachine>(group: &Group<M>) -> node_heartbeat::Group {
    let id = group.id();
    let follower = node_heartbeat::Group {
        gid: id.gid.get(),
        incarnation: id.incarnation.get(),
        member: id.member.get(),
        term: group.watch().borrow().term,
        // Slow links are no reason to replace a replica: they may be another node's fault, and a copy would
        // load them further. The group's leader still refuses a transfer to it.
        stalled: group.stall().is_some_and(|it| !matches!(it.cause, StallCause::Links | StallCause::Commit)),
        ..node_heartbeat::Group::default()
    };
    if !group.is_leader() {
        return follower;
    }
    let active = group.active_members(group.member_timeout());
    let voters = group.members().voters;
    let lags = group.lag().into_iter();
    let lags = lags.filter(|(member, _)| active.contains(member) && voters.contains_key(member));
    let lags = lags.filter_map(|(member, lag)| Some((member.get(), lag?)));
    node_heartbeat::Group {
        is_leader: true,
        term: group.watch().borrow().term,
        lags: lags.collect(),
        catching_up_member: group.is_catching_up_member(),
        ..follower
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_files_are_not_reported_but_growth_is() {
        let mut history = DiskHistory::default();
        let mut reported = Vec::new();
        for bytes in [50_u8, 100, 52, 60, 70, 80, 90] {
            history.record([(1, bytes.into())].into(), 100 - i64::from(bytes));
            reported.push((history.replica_bytes()[&1], history.spare_bytes(0)));
        }
        assert_eq!(reported, [(50, 50), (50, 50), (50, 50), (50, 50), (52, 48), (52, 48), (60, 40)]);
        history.record([(2, 7)].into(), 93);
        assert_eq!(history.replica_bytes(), [(2, 7)].into(), "replica 1 has left");
    }
}
