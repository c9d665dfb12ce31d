//! Decides whether the node is ready. There are two checks, because their users need different things.
//!
//! * A **load balancer** asks whether the node can take client requests. One group's outage must not make it
//!   drop every node, so one usable group with shards is enough, unless the whole cluster refuses clients.
//! * A **rolling restart**, and so Kubernetes, asks whether the next node may be stopped. That requires every
//!   replica that belongs on this node to count towards its group's quorum again.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Replica};
use flotilla_raft_store::{Group, Role};
use flotilla_types::{GroupId, StateMachine};

use crate::NodeContext;
use crate::replica::HostedReplica;
use crate::replica::quorum::no_quorum_message;

/// For how long an answer of the controller's leader shows that the node is not cut off. A node sends it a
/// heartbeat every second, and needs a few more to find a new leader.
const CONTROLLER_SILENCE_MAX: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Returns why a load balancer should not send requests to this node, or `None` if it may.
    /// `reaches_shards` says whether the node can use any group that has shards, once that is known.
    pub fn not_serving_reason(&self, reaches_shards: Option<bool>) -> Option<String> {
        let unreachable = "the node is in contact with no quorum of any group that has shards";
        let shards_reason = || match reaches_shards {
            Some(reaches) => (!reaches).then(|| unreachable.to_owned()),
            None => self.cut_off_reason(),
        };
        self.not_member_reason().or_else(shards_reason).or_else(|| self.closed_reason())
    }

    /// Returns whether a replica on this node shows that the node can use a group that has shards. That a
    /// follower hears from its leader does not show that the node can call others, but its heartbeats do.
    pub fn has_serving_replica(&self) -> bool {
        let config = self.topology.current().config;
        let can_call = self.controller.has_leader_answered_within(CONTROLLER_SILENCE_MAX);
        self.replicas.all().iter().any(|(_, hosted)| {
            let HostedReplica::Shards(group) = hosted else { return false };
            config.shards.contains(&group.id().gid.get())
                && group.has_quorum()
                && (can_call || group.watch().borrow().role == Role::Leader)
        })
    }

    /// Returns why a rolling restart must wait for this node, or `None` if it need not.
    pub fn not_ready_reason(&self) -> Option<String> {
        let replicas_reason = || {
            if let Some(gid) = self.replicas.errors().keys().next() {
                return Some(format!("the replica of group {gid} has stopped; `flotilla status` says why"));
            }
            let registry = self.topology.current().registry;
            let mut groups = registry.groups.iter().filter(|record| record.state() != GroupState::TornDown);
            groups.find_map(|record| self.placed_replica_reason(record))
        };
        self.not_member_reason().or_else(replicas_reason).or_else(|| self.cut_off_reason())
    }

    fn not_member_reason(&self) -> Option<String> {
        let cached = self.topology.current();
        let reason = if self.replicas.is_shutting_down() {
            "the node is shutting down"
        } else if let Some(reason) = self.topology.waiting_reason() {
            return Some(reason);
        } else if !cached.is_registered(self.identity.node, self.identity.disk) {
            "the node has not received the cluster topology yet"
        } else if cached.config.shards.iter().all(|gid| *gid == GroupId::UNASSIGNED.get()) {
            "no group has joined the cluster yet: add one with flotilla ctl join"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    fn cut_off_reason(&self) -> Option<String> {
        let is_connected = self.controller.has_leader_answered_within(CONTROLLER_SILENCE_MAX)
            || self.replicas.all().iter().any(|(_, hosted)| hosted.has_quorum());
        (!is_connected).then(|| "the node is in contact with no quorum of any group".to_owned())
    }

    /// Returns why the cluster refuses all clients. A replica without a quorum may be outdated.
    fn closed_reason(&self) -> Option<String> {
        let is_closed = |hosted: &HostedReplica| match hosted {
            HostedReplica::Shards(group) => {
                let machine = group.machine();
                machine.is_fenced() || machine.is_restoring()
            }
            HostedReplica::Controller(group) => {
                let machine = group.machine();
                machine.backups().cutover_state().needs_fence()
                    || machine.latest_restore().is_some_and(|restore| restore.is_open())
            }
        };
        // A node without replicas has only its caches.
        let is_closed = self.topology.current().registry.fence.is_some()
            || self.jobs.current().latest_restore.is_some_and(|restore| restore.is_open())
            || self.replicas.all().iter().any(|(_, hosted)| is_closed(hosted) && hosted.has_quorum());
        is_closed.then(|| "the cluster is a standby, is being restored, or is fenced by a cutover".to_owned())
    }

    /// Checks the group's replica on this node, if the registry places one here.
    fn placed_replica_reason(&self, record: &GroupRecord) -> Option<String> {
        let gid = GroupId(record.gid);
        let is_here = |replica: &&Replica| replica.node == self.identity.node.get();
        let open_replica_reason = |member| match gid {
            GroupId::CONTROLLER => self.replicas.controller().map(|it| replica_reason(&it, member)),
            _ => self.replicas.shard_group(gid).map(|it| replica_reason(&it, member)),
        };
        let Some(placed) = record.replicas.iter().find(is_here) else {
            // A replica that is being removed votes until its replacement has caught up.
            return open_replica_reason(record.change.as_ref()?.removing.iter().find(is_here)?.member)?;
        };
        if placed.disk != self.identity.disk.get() {
            return Some(format!(
                "the replica of group {gid} was lost with its disk and is not replaced yet"
            ));
        }
        let reason = open_replica_reason(placed.member);
        reason.unwrap_or_else(|| Some(format!("the replica of group {gid} is not open yet")))
    }
}

fn replica_reason<M: StateMachine>(group: &Group<M>, member: u64) -> Option<String> {
    if let Some(stall) = group.stall() {
        let reason = stall.cause.description();
        return Some(format!("the replica of group {} has stalled: {reason}", group.id().gid));
    }
    let role = group.watch().borrow().role;
    let reason = match group.apply_lag() {
        _ if group.id().member.get() != member => "is not open yet".to_owned(),
        None => "is receiving a snapshot".to_owned(),
        Some(_) if !group.has_quorum() => match no_quorum_message(group) {
            Some(message) => return Some(message),
            None => "has no contact with a leader".to_owned(),
        },
        Some(lag) if lag > flotilla_proto::kv_v1::LAG_MAX => format!("is {lag} entries behind"),
        Some(_) if matches!(role, Role::Starting | Role::Learner) => "is not a voter yet".to_owned(),
        Some(_) => return None,
    };
    Some(format!("the replica of group {} {reason}", group.id().gid))
}
