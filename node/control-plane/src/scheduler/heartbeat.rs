//! Sends this node's heartbeat, with the state of its replicas, to the leader of the controller.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::HostedReplica;
use flotilla_proto::ctrl_v1::{NodeHeartbeat, NodeUsage, node_heartbeat};
use flotilla_raft_store::{DiskPressure, Group, ReplicaId, StallCause};
use flotilla_types::{StateMachine, cluster_version};
use tokio::time::timeout_at;
use tracing::debug;

use super::liveness::Liveness;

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
        loop {
            let reported = self.context.topology.current().access_revision();
            self.send().await;
            // New access rules are reported at once, because the admin who changed them is waiting.
            let changed = topology_rx.wait_for(|cached| cached.access_revision() != reported);
            drop(timeout_at(self.context.store.aligned_deadline(HEARTBEAT_INTERVAL), changed).await);
        }
    }

    /// Sends one heartbeat.
    pub async fn send(&self) {
        let heartbeat = self.message();
        // A leader that is cut off from its followers keeps its role, and may reach its successor by a relay.
        if self.context.replicas.controller().is_some_and(|group| group.is_leader() && group.has_quorum()) {
            self.liveness.record_heartbeat(heartbeat);
        } else if let Err(status) = self.context.controller.node_heartbeat(&heartbeat).await {
            debug!(message = status.message(), "heartbeat not delivered to the controller's leader");
        }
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
