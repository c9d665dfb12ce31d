//! Sorts the nodes' reports by group, once, so that no check has to search all replicas.

use std::collections::BTreeMap;

use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Replica};
use flotilla_proto::format;
use flotilla_proto::kv_v1::{GetStatusResponse, GroupStatus, MemberStatus, ReplicaStatus, ShardStatus};
use serde::Serialize;

use crate::health::transactions::oldest_intent;
use crate::health::view::leader_among;
use crate::health::{ClusterView, OldestIntent, STUCK_MS_MIN, quorum};

/// How long after its start a node may still be opening its replicas.
pub(super) const STARTUP_MS_MAX: u64 = 5000;
/// How much later than the others a node may begin to listen, if all were started together.
const LAUNCH_MS_MAX: u64 = 2000;

/// The state of one group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct GroupHealth {
    /// The group id. 0 is the controller.
    pub gid: u64,
    /// `live` or `leaving`.
    pub state: &'static str,
    /// Whether the group has a leader that a quorum answers, even if that leader is unreachable.
    pub has_quorum: bool,
    /// Whether the group lacks that leader only because it is starting or in a short election.
    pub electing: bool,
    /// The node of that leader, if it is reachable.
    pub leader: Option<u64>,
    /// The leader's term or, without a leader, the highest one.
    pub term: u64,
    /// The latest config that the group has applied. `None` for the controller and if no replica reports.
    pub config: Option<u64>,
    /// The latest config up to which the group has finished its moves.
    pub settled: Option<u64>,
    /// The number of shards that the group serves.
    pub shards: usize,
    /// The number of shards that it owns, also while it cannot serve them. 0 if the view has no config.
    pub owned_shards: usize,
    /// The number of keys in the shards that it holds.
    pub keys: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// Whether the group is read-only.
    pub frozen: bool,
    /// Whether a cutover to another cluster makes the group refuse all clients.
    pub fenced: bool,
    /// Whether the group has had no recent writes and has paused its Raft heartbeats. It serves as usual.
    pub hibernating: bool,
    /// Whether a replica change is in progress.
    pub changing: bool,
    /// The number of prepared transactions that hold locks, counted once per shard. 0 without a leader.
    pub intents: u64,
    /// The oldest of them.
    pub oldest_intent: Option<OldestIntent>,
    /// The number of shards that store events for watchers.
    pub watched_shards: usize,
    /// The replicas in the registry, followed by those that are being removed.
    pub replicas: Vec<ReplicaHealth>,
}

/// The state of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ReplicaHealth {
    /// The node that hosts the replica.
    pub node: u64,
    /// `ReplicaStatus.role`; `unreachable` if the node is; `stopped` if the node does not run the replica.
    pub role: String,
    /// The number of the leader's entries that the replica lacks, if the leader knows it.
    pub lag: Option<u64>,
}

/// The groups that are not torn down, by gid.
pub(super) type Groups<'a> = BTreeMap<u64, GroupView<'a>>;

/// The status of each reachable node, by node id.
pub(super) type Statuses<'a> = BTreeMap<u64, &'a GetStatusResponse>;

/// What the registry and the reachable nodes say about one group.
#[derive(Default)]
pub(super) struct GroupView<'a> {
    pub gid: u64,
    /// `None` if there is no registry.
    pub record: Option<&'a GroupRecord>,
    /// The reachable replicas with their nodes.
    pub replicas: Vec<(u64, &'a ReplicaStatus)>,
    /// The leader, if it is reachable and has a quorum.
    pub leader: Option<(u64, &'a ReplicaStatus)>,
    /// Otherwise, the unreachable node that a follower reports as a leader with a quorum.
    pub unreachable_leader: Option<u64>,
    /// The leader or, without one, the replica that has applied the most.
    pub newest: Option<&'a ReplicaStatus>,
    /// For how long the group has had no quorum. `None` if it has one or no replica reports.
    pub no_quorum_ms: Option<u64>,
    /// Whether the lack of a leader is [no outage](quorum::is_electing).
    pub is_electing: bool,
}

/// Returns whether every reachable node has started within the last `time_ms`.
pub(super) fn has_started_within(view: &ClusterView, time_ms: u64) -> bool {
    view.statuses().map(|status| status.uptime_ms).max().is_some_and(|uptime_ms| uptime_ms < time_ms)
}

/// Returns whether `node` may be missing from `view` only because the whole cluster is starting. A node is
/// not asked until it has registered.
pub(super) fn may_be_starting(view: &ClusterView, node: u64) -> bool {
    has_started_within(view, if view.registry.node(node).is_some() { LAUNCH_MS_MAX } else { STARTUP_MS_MAX })
}

pub(super) fn index<'a>(view: &'a ClusterView, statuses: &Statuses<'a>) -> Groups<'a> {
    // A node with a newer registry may have removed its replica of a leaving group already. The group then
    // seems to have lost its quorum, although it has been torn down.
    let is_registry_stale = statuses.values().any(|status| status.revision > view.registry.revision);
    let registered = view.active_groups().map(|record| {
        (record.gid, GroupView { gid: record.gid, record: Some(record), ..GroupView::default() })
    });
    let mut groups: Groups = registered.collect();
    for status in statuses.values() {
        for replica in &status.replicas {
            let gid = replica.gid;
            if view.registry.groups.is_empty() {
                groups.entry(gid).or_insert_with(|| GroupView { gid, ..GroupView::default() });
            }
            let Some(group) = groups.get_mut(&gid) else { continue };
            // A replica that could not be opened reports its error without a member id or an incarnation.
            if replica.member == 0 || group.record.is_none_or(|it| replica.incarnation >= it.incarnation) {
                group.replicas.push((status.node, replica));
            }
        }
    }
    for group in groups.values_mut() {
        group.find_leader(view, statuses);
        group.is_electing = !group.has_quorum() && quorum::is_electing(view, group, statuses);
    }
    groups.retain(|_, group| !is_registry_stale || group.has_quorum() || !group.may_be_torn_down(statuses));
    groups
}

impl<'a> GroupView<'a> {
    fn find_leader(&mut self, view: &ClusterView, statuses: &Statuses) {
        self.leader = leader_among(self.replicas.iter().copied());
        let newest = self.replicas.iter().max_by_key(|(_, replica)| (replica.incarnation, replica.applied));
        self.newest = self.leader.or(newest.copied()).map(|(_, replica)| replica);
        if self.leader.is_some() {
            return;
        }
        let mut leaders = self.replicas.iter().filter(|(_, it)| it.has_quorum).map(|(_, it)| it.leader_node);
        let unreachable = leaders.find(|node| *node != 0 && !statuses.contains_key(node));
        self.unreachable_leader = unreachable.filter(|node| !may_be_starting(view, *node));
        if self.unreachable_leader.is_some() {
            return;
        }
        // The voter that had a quorum last knows best. One that has been restarted since knows too little.
        let voters =
            self.replicas.iter().filter(|(_, it)| !matches!(it.role.as_str(), "learner" | "stopped"));
        let (witnesses, restarted): (Vec<_>, Vec<_>) = voters.copied().partition(|(node, replica)| {
            replica.quorum_missing_ms.saturating_add(STARTUP_MS_MAX) < statuses[node].uptime_ms
        });
        let missing_ms = |(_, replica): (u64, &ReplicaStatus)| replica.quorum_missing_ms;
        self.no_quorum_ms =
            witnesses.into_iter().map(missing_ms).min().or(restarted.into_iter().map(missing_ms).max());
    }

    /// Returns whether the group is leaving, holds no shard, and has lost a replica on a reachable node.
    fn may_be_torn_down(&self, statuses: &Statuses) -> bool {
        let is_removed =
            |it: &Replica| statuses.contains_key(&it.node) && self.reported(it.node, it.member).is_none();
        self.record.is_some_and(|record| record.state() == GroupState::Leaving)
            && self.shards().is_empty()
            && self.registered().any(is_removed)
    }

    pub fn has_quorum(&self) -> bool {
        self.leader.is_some() || self.unreachable_leader.is_some()
    }

    /// Returns whether the group lacks a quorum for longer than an election or its first start would explain.
    pub fn has_lasting_outage(&self) -> bool {
        let is_initialised = self.record.is_some_and(|record| record.initialised);
        !self.has_quorum() && self.no_quorum_ms.map_or(is_initialised, |age_ms| age_ms >= STUCK_MS_MIN)
    }

    /// Returns the status of the state machine, which is stale if the group has no leader.
    pub fn state(&self) -> Option<&'a GroupStatus> {
        self.newest?.group.as_ref()
    }

    pub fn shards(&self) -> &'a [ShardStatus] {
        self.state().map_or(&[], |state| &state.shards)
    }

    pub fn is_frozen(&self) -> bool {
        self.state().is_some_and(|state| !state.freezes.is_empty())
    }

    pub fn is_fenced(&self) -> bool {
        self.state().is_some_and(|state| state.fenced)
    }

    /// Returns the replicas in the registry, followed by those that are being removed.
    pub fn registered(&self) -> impl Iterator<Item = &'a Replica> + use<'a> {
        self.record.into_iter().flat_map(|record| record.replicas.iter().chain(record.removing_replicas()))
    }

    /// Returns what `node` reports about `member`, or about a replica that it could not open.
    pub fn reported(&self, node: u64, member: u64) -> Option<&'a ReplicaStatus> {
        let mut on_node = self.replicas.iter().filter(|(other, _)| *other == node).map(|(_, it)| *it);
        on_node.find(|replica| replica.member == member || replica.member == 0)
    }

    /// Returns what the leader knows about `member`.
    pub fn seen_by_leader(&self, member: u64) -> Option<&'a MemberStatus> {
        self.leader?.1.members.iter().find(|status| status.member == member)
    }

    /// Returns the state of the group, without its shards' figures.
    pub fn health(&self, statuses: &Statuses) -> GroupHealth {
        let replica = |&Replica { node, member, .. }: &Replica| {
            let role = match self.reported(node, member) {
                Some(replica) => &replica.role,
                None if statuses.contains_key(&node) => "stopped",
                None => "unreachable",
            };
            let lag = self.seen_by_leader(member).and_then(|status| status.lag);
            ReplicaHealth { node, role: role.to_owned(), lag }
        };
        let highest_term = self.replicas.iter().map(|(_, replica)| replica.term).max();
        let led_shards = self.shards().iter().filter(|_| self.leader.is_some());
        GroupHealth {
            gid: self.gid,
            state: format::group_state(self.record.map_or(GroupState::Live, GroupRecord::state)),
            has_quorum: self.has_quorum(),
            electing: self.is_electing,
            leader: self.leader.map(|(node, _)| node),
            term: self.leader.map(|(_, leader)| leader.term).or(highest_term).unwrap_or(0),
            config: self.state().map(|state| state.config),
            settled: self.state().map(|state| state.settled),
            frozen: self.is_frozen(),
            fenced: self.is_fenced(),
            hibernating: self.leader.is_some_and(|(_, leader)| leader.hibernating),
            changing: self.record.is_some_and(|record| record.change.is_some()),
            intents: led_shards.map(|shard| shard.intents).fold(0, u64::saturating_add),
            oldest_intent: oldest_intent(self, statuses),
            watched_shards: self.shards().iter().filter(|shard| shard.feed_events.is_some()).count(),
            replicas: self.registered().map(replica).collect(),
            ..GroupHealth::default()
        }
    }
}
