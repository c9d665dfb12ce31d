//! The liveness table: the latest heartbeat of each node, in the memory of the controller's leader.
//!
//! The table is not replicated. A new leader starts with an empty one, and gives every node time to send a
//! heartbeat before it considers the node down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupRecord, NodeHeartbeat, NodeUsage, Registry, node_heartbeat};
use flotilla_raft_store::LEADER_LAG_MAX;
use flotilla_shardctrler::leader_balance::{GroupLeader, LeaderTransfer, Speeds};
use flotilla_shardctrler::placement::{DiskUsage, Health};
use flotilla_types::GroupId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::slow_nodes;

/// How long after its last heartbeat a node still counts as alive.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a replica is not chosen as a target after a transfer to it failed. Each attempt leaves the group
/// briefly without a leader.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(60);
/// How long after a transfer heartbeats may still name the old leader: one heartbeat interval, plus one for
/// heartbeats in flight.
const STALE_HEARTBEAT_WINDOW: Duration = Duration::from_secs(2);
/// How long leader balancing leaves a group alone after an operator has transferred its leadership.
const LEADER_PIN_DURATION: Duration = Duration::from_secs(600);

/// The liveness table. Cheap to clone.
#[derive(Clone, Default)]
pub struct Liveness(Arc<Mutex<LivenessState>>);

#[derive(Default)]
struct LivenessState {
    /// The Raft term in which the heartbeats were received.
    term: u64,
    /// The time at which this node became the controller's leader.
    leader_since: Option<Instant>,
    nodes: BTreeMap<u64, (Instant, NodeHeartbeat)>,
    /// An index of the leadership claims in `nodes`: (gid, incarnation, node, position in the heartbeat's
    /// groups). Each scheduler poll looks up every group's leader several times.
    leader_claims: BTreeSet<(u64, u64, u64, usize)>,
    /// Nodes that send heartbeats but fail the [`super::reachability`] check, with the time of the first
    /// failure. This counts as downtime.
    unreachable: BTreeMap<u64, Instant>,
    pinned_leaders: BTreeMap<u64, Instant>,
    /// The time and the target node of each group's latest leader transfer, by gid.
    recent_transfers: BTreeMap<u64, (Instant, u64)>,
    /// The time of the latest failed transfer, by gid and target node.
    failed_transfers: BTreeMap<(u64, u64), Instant>,
    /// The nodes with a slow replica, as of the scheduler's latest poll.
    slow_nodes: BTreeSet<u64>,
    /// When each node last reported that it was short of CPU time.
    busy_at: BTreeMap<u64, Instant>,
    blockers: Vec<String>,
}

impl LivenessState {
    fn downtime(&self, node: u64) -> Duration {
        let last_seen = self.nodes.get(&node).map(|(at, _)| *at).or(self.leader_since);
        let earliest = last_seen.iter().chain(self.unreachable.get(&node)).min();
        earliest.map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns the node's latest heartbeat unless it is older than `HEARTBEAT_TIMEOUT`.
    fn live_heartbeat(&self, node: u64) -> Option<&NodeHeartbeat> {
        self.nodes
            .get(&node)
            .filter(|(at, _)| at.elapsed() <= HEARTBEAT_TIMEOUT)
            .map(|(_, heartbeat)| heartbeat)
    }

    /// Returns the number of the group's replicas whose link to `node` either end reports as broken.
    fn broken_links(&self, group: &GroupRecord, node: u64) -> usize {
        let reports =
            |from: u64, to: u64| self.live_heartbeat(from).is_some_and(|it| it.broken_links.contains(&to));
        group.replicas.iter().filter(|it| reports(node, it.node) || reports(it.node, node)).count()
    }

    /// Returns the node that leads a group, and its report. If several claim to, the highest term wins.
    fn leader(&self, gid: u64, incarnation: u64) -> Option<(u64, &node_heartbeat::Group)> {
        let claims =
            self.leader_claims.range((gid, incarnation, 0, 0)..=(gid, incarnation, u64::MAX, usize::MAX));
        let leaders = claims
            .filter_map(|(.., node, index)| Some((*node, self.live_heartbeat(*node)?.groups.get(*index)?)));
        leaders.max_by_key(|(_, group)| group.term)
    }
}

fn leader_claims(heartbeat: &NodeHeartbeat) -> impl Iterator<Item = (u64, u64, u64, usize)> {
    let led = heartbeat.groups.iter().enumerate().filter(|(_, group)| group.is_leader);
    led.map(|(index, group)| (group.gid, group.incarnation, heartbeat.node, index))
}

impl Liveness {
    /// Clears the table if this node has become the controller's leader in a later `term`.
    pub fn enter_term(&self, term: u64) {
        let mut state = self.0.lock();
        if state.term < term {
            *state = LivenessState { term, leader_since: Some(Instant::now()), ..LivenessState::default() };
        }
    }

    /// Stores a node's heartbeat in place of its previous one.
    pub fn record_heartbeat(&self, heartbeat: NodeHeartbeat) {
        let mut state = self.0.lock();
        if let Some((_, before)) = state.nodes.remove(&heartbeat.node) {
            for claim in leader_claims(&before) {
                state.leader_claims.remove(&claim);
            }
        }
        state.leader_claims.extend(leader_claims(&heartbeat));
        if slow_nodes::is_busy(&heartbeat) {
            state.busy_at.insert(heartbeat.node, Instant::now());
        }
        state.nodes.insert(heartbeat.node, (Instant::now(), heartbeat));
    }

    /// Forgets the heartbeats of the nodes that are not in `registry`.
    pub fn retain_registered(&self, registry: &Registry) {
        let mut state = self.0.lock();
        state.nodes.retain(|node, _| registry.node(*node).is_some());
        state.leader_claims.retain(|(_, _, node, _)| registry.node(*node).is_some());
    }

    /// Returns whether the node has sent a heartbeat within `HEARTBEAT_TIMEOUT`.
    pub fn has_recent_heartbeat(&self, node: u64) -> bool {
        self.0.lock().live_heartbeat(node).is_some()
    }

    /// Replaces the set of unreachable nodes. A node that stays in the set keeps its original start time.
    pub fn set_unreachable(&self, nodes: impl Iterator<Item = u64>) {
        let mut state = self.0.lock();
        let since = |node| (node, state.unreachable.get(&node).copied().unwrap_or_else(Instant::now));
        state.unreachable = nodes.map(since).collect();
    }

    /// Returns the time since the node's last heartbeat, or since it became unreachable if that is longer.
    pub fn downtime(&self, node: u64) -> Duration {
        self.0.lock().downtime(node)
    }

    /// Returns whether the node's downtime exceeds `HEARTBEAT_TIMEOUT`.
    pub fn is_down(&self, node: u64) -> bool {
        self.downtime(node) > HEARTBEAT_TIMEOUT
    }

    /// Returns whether any of `nodes` has neither sent a heartbeat to this leader nor timed out yet.
    pub fn is_warming_up(&self, mut nodes: impl Iterator<Item = u64>) -> bool {
        let state = self.0.lock();
        nodes.any(|node| !state.nodes.contains_key(&node) && state.downtime(node) <= HEARTBEAT_TIMEOUT)
    }

    /// Returns the node's health. It is lost after a downtime of `lost_after`; zero means never.
    pub fn health(&self, node: u64, lost_after: Duration) -> Health {
        let state = self.0.lock();
        match state.downtime(node) {
            _ if state.live_heartbeat(node).is_some() && !state.unreachable.contains_key(&node) => {
                Health::Alive
            }
            downtime if !lost_after.is_zero() && downtime >= lost_after => Health::Lost,
            _ => Health::Suspect,
        }
    }

    /// Returns whether the node reports that its disk is low on space.
    pub fn is_disk_low(&self, node: u64) -> bool {
        self.0.lock().live_heartbeat(node).is_some_and(|heartbeat| heartbeat.disk_low)
    }

    /// Returns the node's use of its resources, if it is alive and reports that.
    pub fn usage(&self, node: u64) -> Option<NodeUsage> {
        self.0.lock().live_heartbeat(node)?.usage
    }

    /// Returns the node's use of its disk, if it is alive and reports that. The size of a diverged replica is
    /// left out so that the replica stays, because it may have the only copy of acknowledged writes.
    pub fn disk(&self, node: u64) -> Option<DiskUsage> {
        let state = self.0.lock();
        let heartbeat = state.live_heartbeat(node)?;
        let NodeUsage { data_bytes, spare_bytes, .. } = heartbeat.usage?;
        let mut replica_bytes = heartbeat.replica_bytes.clone();
        replica_bytes.retain(|gid, _| !heartbeat.diverged_gids.contains(gid));
        Some(DiskUsage { data_bytes, spare_bytes, replica_bytes })
    }

    /// Like [`Liveness::disk`], without copying the size of each replica.
    pub fn disk_totals(&self, node: u64) -> Option<DiskUsage> {
        let NodeUsage { data_bytes, spare_bytes, .. } = self.usage(node)?;
        Some(DiskUsage { data_bytes, spare_bytes, ..DiskUsage::default() })
    }

    /// Returns the revision of the access rules in the node's latest heartbeat, however old that is.
    pub fn access_revision(&self, node: u64) -> Option<u64> {
        self.0.lock().nodes.get(&node)?.1.access_revision
    }

    /// Returns whether the node has announced a graceful shutdown.
    pub fn is_stopping(&self, node: u64) -> bool {
        self.0.lock().live_heartbeat(node).is_some_and(|heartbeat| heartbeat.stopping)
    }

    /// Returns whether the node reports that its replica of `gid` has stopped or failed to open.
    pub fn has_stopped(&self, node: u64, gid: u64) -> bool {
        self.0.lock().live_heartbeat(node).is_some_and(|heartbeat| heartbeat.stopped_gids.contains(&gid))
    }

    /// Returns whether the node reports that it has opened `member` of group `gid`.
    pub fn has_opened(&self, node: u64, gid: u64, member: u64) -> bool {
        let state = self.0.lock();
        let mut groups = state.live_heartbeat(node).into_iter().flat_map(|heartbeat| &heartbeat.groups);
        groups.any(|group| group.gid == gid && group.member == member)
    }

    /// Returns whether the node reports that its replica of `gid` has committed entries that a leader lacks.
    pub fn has_diverged(&self, node: u64, gid: u64) -> bool {
        self.0.lock().live_heartbeat(node).is_some_and(|heartbeat| heartbeat.diverged_gids.contains(&gid))
    }

    /// Returns the groups whose replica the node reports as making no progress.
    pub fn stalled_gids(&self, node: u64) -> Vec<u64> {
        let state = self.0.lock();
        let groups = state.live_heartbeat(node).into_iter().flat_map(|heartbeat| &heartbeat.groups);
        groups.filter(|group| group.stalled).map(|group| group.gid).collect()
    }

    /// Returns the node that leads the group, according to the heartbeats.
    pub fn leader(&self, group: &GroupRecord) -> Option<u64> {
        self.0.lock().leader(group.gid, group.incarnation).map(|(node, _)| node)
    }

    /// Returns the leader and the load (`cost`) of each group that has a leader, by gid.
    ///
    /// A recent transfer overrides the heartbeats. If only the old leader had sent a new heartbeat, the group
    /// would appear leaderless, and a balanced cluster would look unbalanced.
    pub fn leaders<'g>(
        &self,
        groups: impl Iterator<Item = &'g GroupRecord>,
        cost: impl Fn(&GroupRecord) -> Option<u64>,
    ) -> BTreeMap<u64, GroupLeader> {
        let state = self.0.lock();
        let leader_of = |group: &GroupRecord| {
            let node = match state.recent_transfers.get(&group.gid) {
                Some((at, node)) if at.elapsed() <= STALE_HEARTBEAT_WINDOW => *node,
                _ => state.leader(group.gid, group.incarnation)?.0,
            };
            Some((group.gid, GroupLeader { node, load: cost(group) }))
        };
        groups.filter_map(leader_of).collect()
    }

    /// Returns whether the group's replica on `node` is a good target for a leader transfer: the leader
    /// reports it as active and nearly caught up, no transfer to it failed recently, and its node is not
    /// shutting down. It must reach all replicas, or more of them than the leader does.
    ///
    /// No replica qualifies while the leader is catching up a member, because a new leader would have to
    /// start that again.
    pub fn can_lead(&self, group: &GroupRecord, node: u64) -> bool {
        let state = self.0.lock();
        let member = group.replicas.iter().find(|replica| replica.node == node).map(|replica| replica.member);
        let Some((member, (leader_node, leader))) = member.zip(state.leader(group.gid, group.incarnation))
        else {
            return false;
        };
        let is_caught_up = leader.lags.get(&member).is_some_and(|lag| *lag <= LEADER_LAG_MAX);
        let in_cooldown = state
            .failed_transfers
            .get(&(group.gid, node))
            .is_some_and(|at| at.elapsed() <= TRANSFER_COOLDOWN);
        is_caught_up
            && state.broken_links(group, node) < state.broken_links(group, leader_node).max(1)
            && !in_cooldown
            && !leader.catching_up_member
            && state.live_heartbeat(node).is_some_and(|heartbeat| {
                !heartbeat.stopping && !heartbeat.groups.iter().any(|it| it.gid == group.gid && it.stalled)
            })
    }

    /// Compares the replicas of each group, and updates [`Self::slow_nodes`].
    pub fn assess_speeds(&self, registry: &Registry) -> Speeds {
        let mut state = self.0.lock();
        state.busy_at.retain(|_, at| at.elapsed() < slow_nodes::BUSY_GRACE);
        let was_busy = |node: u64| state.busy_at.contains_key(&node);
        let speeds = slow_nodes::assess(registry, |node| state.live_heartbeat(node), was_busy);
        state.slow_nodes = speeds.slow.iter().map(|(_, node)| *node).collect();
        speeds
    }

    /// Returns the nodes that are much slower than another replica of one of their groups.
    pub fn slow_nodes(&self) -> Vec<u64> {
        self.0.lock().slow_nodes.iter().copied().collect()
    }

    /// If the group's leader has broken links to its replicas, returns the transfer to the node in `nodes`
    /// that has the fewest. Each such transfer lowers their number, so leaders do not flap.
    pub fn transfer_to_better_connected(
        &self,
        group: &GroupRecord,
        from: u64,
        nodes: impl Iterator<Item = u64>,
    ) -> Option<LeaderTransfer> {
        let broken = |node: u64| self.0.lock().broken_links(group, node);
        let current = Some(broken(from)).filter(|count| *count > 0)?;
        let better = nodes.filter(|node| broken(*node) < current && self.can_lead(group, *node));
        let slow = self.slow_nodes();
        let to = better.min_by_key(|node| (broken(*node), slow.contains(node)))?;
        Some(LeaderTransfer { gid: group.gid, from, to })
    }

    /// Records a successful leader transfer of group `gid` to `node`.
    pub fn record_transfer(&self, gid: u64, node: u64) {
        let mut state = self.0.lock();
        state.recent_transfers.retain(|_, (at, _)| at.elapsed() <= STALE_HEARTBEAT_WINDOW);
        state.recent_transfers.insert(gid, (Instant::now(), node));
    }

    /// Records a failed leader transfer of group `gid` to `node`, which starts its `TRANSFER_COOLDOWN`.
    pub fn record_failed_transfer(&self, gid: u64, node: u64) {
        let mut state = self.0.lock();
        state.failed_transfers.retain(|_, at| at.elapsed() <= TRANSFER_COOLDOWN);
        state.failed_transfers.insert((gid, node), Instant::now());
    }

    /// Exempts the group from leader balancing for `LEADER_PIN_DURATION`, after a manual transfer.
    pub fn pin_leader(&self, gid: u64) {
        self.0.lock().pinned_leaders.insert(gid, Instant::now());
    }

    /// Returns the groups that are exempt from leader balancing.
    ///
    /// The controller itself is included while any other group is exempt or any of `nodes` is down, because a
    /// new controller leader would forget the exemptions and restart the downtime clocks.
    pub fn groups_with_pinned_leader(&self, mut nodes: impl Iterator<Item = u64>) -> BTreeSet<u64> {
        let mut state = self.0.lock();
        state.pinned_leaders.retain(|_, at| at.elapsed() <= LEADER_PIN_DURATION);
        let pin_controller =
            !state.pinned_leaders.is_empty() || nodes.any(|node| state.downtime(node) > HEARTBEAT_TIMEOUT);
        state
            .pinned_leaders
            .keys()
            .copied()
            .chain(pin_controller.then_some(GroupId::CONTROLLER.get()))
            .collect()
    }

    /// Returns the messages that explain why needed replica changes cannot be made.
    pub fn blockers(&self) -> Vec<String> {
        self.0.lock().blockers.clone()
    }

    /// Stores the blocker messages, and returns whether they have changed.
    pub fn set_blockers(&self, blockers: &[String]) -> bool {
        let mut state = self.0.lock();
        let changed = state.blockers != blockers;
        state.blockers = blockers.to_vec();
        changed
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::Replica;

    use super::*;

    /// Records a heartbeat in which `node` reports one replica.
    fn report(liveness: &Liveness, node: u64, group: node_heartbeat::Group) {
        liveness.record_heartbeat(NodeHeartbeat { node, groups: vec![group], ..NodeHeartbeat::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn leader_is_live_claimant_with_highest_term() {
        let liveness = Liveness::default();
        let send_heartbeat = |node, gid, term, is_leader| {
            report(&liveness, node, node_heartbeat::Group { gid, term, is_leader, ..Default::default() });
        };
        let leader = || liveness.leader(&GroupRecord { gid: 7, ..GroupRecord::default() });
        send_heartbeat(1, 7, 5, true);
        send_heartbeat(2, 7, 4, true);
        assert_eq!(leader(), Some(1), "the higher term wins");
        send_heartbeat(1, 8, 9, true);
        assert_eq!(leader(), Some(2), "node 1 leads another group now");
        tokio::time::advance(2 * HEARTBEAT_TIMEOUT).await;
        assert_eq!(leader(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn recent_transfer_overrides_stale_heartbeats() {
        let liveness = Liveness::default();
        let send_heartbeat = |node, term, is_leader| {
            report(&liveness, node, node_heartbeat::Group { gid: 7, term, is_leader, ..Default::default() });
        };
        let group = GroupRecord { gid: 7, ..GroupRecord::default() };
        let leader = || liveness.leaders([&group].into_iter(), |_| None).get(&7).map(|led| led.node);
        send_heartbeat(1, 5, true);
        send_heartbeat(2, 5, false);
        liveness.record_transfer(7, 2);
        assert_eq!(leader(), Some(2), "both heartbeats are stale");
        send_heartbeat(1, 6, false);
        assert_eq!(leader(), Some(2), "one heartbeat is stale");
        tokio::time::advance(STALE_HEARTBEAT_WINDOW + Duration::from_millis(1)).await;
        send_heartbeat(3, 7, true);
        assert_eq!(leader(), Some(3), "heartbeats apply again after the window");
    }

    #[tokio::test(start_paused = true)]
    async fn warm_up_ends_when_all_nodes_report_or_time_out() {
        let liveness = Liveness::default();
        liveness.enter_term(1);
        liveness.record_heartbeat(NodeHeartbeat { node: 1, ..NodeHeartbeat::default() });
        assert!(!liveness.is_warming_up(1..=1) && liveness.is_warming_up(1..=2));
        tokio::time::advance(2 * HEARTBEAT_TIMEOUT).await;
        assert!(!liveness.is_warming_up(1..=2), "node 2 has timed out");
    }

    #[tokio::test(start_paused = true)]
    async fn controller_leader_is_pinned_while_it_tracks_pins_or_down_nodes() {
        let liveness = Liveness::default();
        liveness.enter_term(1);
        assert_eq!(liveness.groups_with_pinned_leader(1..=2), BTreeSet::new());
        liveness.pin_leader(7);
        assert_eq!(liveness.groups_with_pinned_leader(1..=2), [0, 7].into());
        tokio::time::advance(2 * LEADER_PIN_DURATION).await;
        liveness.record_heartbeat(NodeHeartbeat { node: 1, ..NodeHeartbeat::default() });
        assert_eq!(liveness.groups_with_pinned_leader(1..=1), BTreeSet::new());
        assert_eq!(liveness.groups_with_pinned_leader(1..=2), [0].into(), "node 2 is down");
    }

    #[tokio::test(start_paused = true)]
    async fn no_transfer_while_leader_catches_up_a_member() {
        let liveness = Liveness::default();
        let replicas = vec![Replica { node: 2, member: 12, ..Replica::default() }];
        let group = GroupRecord { gid: 7, replicas, ..GroupRecord::default() };
        liveness.record_heartbeat(NodeHeartbeat { node: 2, ..NodeHeartbeat::default() });
        for is_catching_up_member in [false, true] {
            let own = node_heartbeat::Group {
                gid: 7,
                is_leader: true,
                lags: [(12, 0)].into(),
                catching_up_member: is_catching_up_member,
                ..node_heartbeat::Group::default()
            };
            report(&liveness, 1, own);
            assert_eq!(liveness.can_lead(&group, 2), !is_catching_up_member);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_transfer_target_gets_cooldown() {
        let liveness = Liveness::default();
        let replicas = [1, 2, 3].map(|node| Replica { node, member: 10 + node, ..Replica::default() });
        let group = GroupRecord { gid: 7, replicas: replicas.into(), ..GroupRecord::default() };
        let send_heartbeats = || {
            for node in 1..=3 {
                let lags = [(12, 0), (13, 5)].into();
                let own = node_heartbeat::Group {
                    gid: 7,
                    member: 10 + node,
                    is_leader: node == 1,
                    lags,
                    ..node_heartbeat::Group::default()
                };
                report(&liveness, node, own);
            }
        };
        send_heartbeats();
        assert!(liveness.can_lead(&group, 2) && liveness.can_lead(&group, 3));
        liveness.record_failed_transfer(7, 2);
        assert!(!liveness.can_lead(&group, 2));
        assert!(liveness.can_lead(&group, 3), "the cooldown applies only to node 2");
        tokio::time::advance(TRANSFER_COOLDOWN + Duration::from_secs(1)).await;
        send_heartbeats();
        assert!(liveness.can_lead(&group, 2), "the cooldown has expired");
    }
}
