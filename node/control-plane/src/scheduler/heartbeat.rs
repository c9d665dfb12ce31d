//! Sends this node's heartbeat, with the state of its replicas, to the leader of the controller.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::HostedReplica;
use flotilla_proto::ctrl_v1::{NodeHeartbeat, NodeUsage, node_heartbeat};
use flotilla_raft_store::{DiskPressure, Group, ReplicaId, StallCause};
use flotilla_types::{NodeId, StateMachine, cluster_version};
use tokio::time::timeout_at;
use tracing::debug;

use super::liveness::Liveness;
use super::slow_nodes::{self, Backoff};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the heartbeats. Cheap to clone.
#[derive(Clone)]
pub struct HeartbeatSender {
    pub context: Arc<NodeContext>,
    /// Receives the heartbeat directly while this node leads the controller.
    pub liveness: Liveness,
}

impl HeartbeatSender {
    /// Runs until the node stops.
    pub async fn run(self) {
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
        heartbeat.delays = slow_nodes::own_delays(&self.context, backoff);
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
        let groups = replicas.all().into_iter().map(|(id, hosted)| match hosted {
            HostedReplica::Controller(group) => group_heartbeat(id, &group),
            HostedReplica::Shards(group) => group_heartbeat(id, &group),
        });
        NodeHeartbeat {
            node: self.context.identity.node.get(),
            disk: self.context.identity.disk.get(),
            groups: groups.collect(),
            broken_links: self.context.links.broken_ms().into_keys().collect(),
            access_revision: self.context.topology.confirmed_access_revision(),
            delays: None,
            stopping: replicas.is_shutting_down(),
            disk_low: self.context.store.space().pressure() != DiskPressure::None,
            stopped_gids: replicas.errors().keys().map(|gid| gid.get()).collect(),
            diverged_gids: replicas.diverged_gids(),
            usage: self.usage(),
        }
    }

    /// Returns `None` while the controller's leader may run a release that would refuse the field.
    fn usage(&self) -> Option<NodeUsage> {
        let is_known = self.context.topology.current().config.cluster_version >= cluster_version::SECOND;
        let cpu_percent = self.context.cpu.percent().unwrap_or(0);
        is_known.then(|| NodeUsage { cpu_percent, ..NodeUsage::default() })
    }
}

fn group_heartbeat<M: StateMachine>(id: ReplicaId, group: &Group<M>) -> node_heartbeat::Group {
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
