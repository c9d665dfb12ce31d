//! Plans replica changes: which replica to move to which node.
//!
//! [`plan`] repairs placement. It removes a group's surplus replicas, replaces lost ones and those on drained
//! nodes, moves them off disks that are short of space, adds missing ones, and then spreads them over the
//! zones. The preferred target is a node with room in the zone with the fewest of the group's replicas, and
//! among those the least loaded one. When nothing needs repair, [`balance`] evens out the loads of the nodes:
//! their replica counts while the disks are mostly empty, and otherwise their fill (see `node_load`).
//!
//! The scheduler on the controller's leader calls both periodically and proposes the result. The state
//! machine validates each change again when it applies it. The planner keeps no state, so a new leader
//! continues from the registry alone.
//!
//! These rules prevent a storm of replica changes:
//!
//! - A group has one replica change in flight, and the cluster at most `changes_max`. Changes that cannot
//!   complete do not count toward that limit.
//! - Nothing is planned unless more than half of the nodes are reachable, because the controller's leader is
//!   then more likely to be the partitioned one.
//! - A group without a quorum is skipped, because it could not commit a membership change.
//! - A node counts as lost only after a long timeout, which the caller measures.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::api::command::ChangeReplicas;
use crate::api::{ChangeCause, GroupRecord, GroupState, NodeRecord, Registry, Replica};
pub use crate::node_load::DiskUsage;
use crate::node_load::{NodeLoad, NodeLoads};
use crate::redundancy::wanted_replicas;
use crate::registry::{has_quorum, is_drained, present_groups};

/// The health of a node or a replica, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// The node has sent a heartbeat recently.
    Alive,
    /// The node is unreachable or the replica has stopped, but not yet for long enough to be replaced.
    Suspect,
    /// The node has been unreachable, or the replica stopped, for longer than the timeout.
    Lost,
}

/// The health of replicas that have stopped on reachable nodes, keyed by (gid, node). Like an unreachable
/// node, a stopped replica is first suspect and then lost.
pub type StoppedReplicaHealth = BTreeMap<(u64, u64), Health>;

/// What the controller's leader has observed about the nodes.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The health of each node. A node that is missing counts as suspect.
    pub health: BTreeMap<u64, Health>,
    /// The health of the replicas that have stopped.
    pub stopped: StoppedReplicaHealth,
    /// The disk of each node. A node that is missing has unlimited space.
    pub disks: BTreeMap<u64, DiskUsage>,
    /// The (gid, node) of incoming replicas that cannot catch up, or recently could not.
    pub failed_targets: BTreeSet<(u64, u64)>,
}

/// Keeps [`plan`] and [`balance`] from putting new replicas on the nodes that `is_excluded`, by recording any
/// such replica as suspect in advance. The replicas that those nodes already host are unaffected.
pub fn exclude_targets(
    registry: &Registry,
    stopped: &mut StoppedReplicaHealth,
    is_excluded: impl Fn(u64) -> bool,
) {
    for node in registry.nodes.iter().map(|record| record.node).filter(|node| is_excluded(*node)) {
        let absent = present_groups(registry).filter(|group| !uses_node(group, node));
        stopped.extend(absent.map(|group| ((group.gid, node), Health::Suspect)));
    }
}

/// The result of [`plan`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlacementPlan {
    /// Replica changes to propose, the most urgent first.
    pub changes: Vec<ChangeReplicas>,
    /// Messages for the operator: why a needed replica change is not made, or which nodes share an address.
    pub blockers: Vec<String>,
    /// The number of additional groups that may start a replica change after those in `changes`.
    pub changes_available: usize,
}

/// Plans the replica changes to propose now, with at most `changes_max` groups changing at a time.
///
/// `defer_reason` can postpone a replica change by returning a reason, which is reported as a blocker. A
/// deferred change does not count toward `changes_max`. Changes that are already in flight, plain additions,
/// moves for space and removals from lost nodes are never deferred.
pub fn plan(
    registry: &Registry,
    observed: &Observations,
    changes_max: usize,
    defer_reason: impl Fn(&ChangeReplicas) -> Option<String>,
) -> PlacementPlan {
    let view = PlacementView { registry, observed };
    let mut plan = PlacementPlan::default();
    let mut loads = NodeLoads::new(registry, &observed.disks);
    if let Some(blocker) = view.visibility_blocker(&loads) {
        plan.blockers.extend(view.has_replica_to_replace().then_some(blocker));
        return plan;
    }
    for group in view.groups() {
        let change = view.redirect_change(group, &loads).or_else(|| view.abandon_target(group, &loads));
        change.iter().for_each(|change| loads.record(change));
        plan.changes.extend(change);
    }
    let changing = view.groups().filter(|group| group.change.is_some());
    let (mut in_flight, stuck): (Vec<_>, Vec<_>) = changing.partition(|group| {
        can_complete(registry, group, |node| view.replica_health(group, node) == Health::Alive)
    });
    if changes_max > 0 {
        let waiting = view.unblock_changes(&in_flight, &loads, &mut plan);
        in_flight.retain(|group| !waiting.contains(&group.gid));
    }
    plan.blockers.extend(view.duplicate_addresses());
    plan.blockers.extend(stuck.iter().map(|GroupRecord { gid, .. }| {
        format!(
            "group {gid} has no quorum, so its membership cannot change; restart the replicas that \
             flotilla status reports as missing"
        )
    }));
    if changes_max == 0 && view.has_replica_to_replace() {
        let disabled = "replica-changes-max is 0, so replicas that are lost or on drained nodes are not \
                        replaced; raise it with flotilla ctl settings";
        plan.blockers.push(disabled.to_owned());
    }
    let mut changes_available = changes_max.saturating_sub(in_flight.len());
    let mut groups: Vec<_> = view.groups().filter(|group| group.change.is_none()).collect();
    // Repair lost replicas first, because a replica on a drained node still counts toward its quorum.
    // Then relieve the fullest disk, by its largest replica.
    groups.sort_by_cached_key(|group| {
        let is_intact = view.lost_replicas(group).next().is_none();
        let shortage = view.replicas_short_of_space(group, &loads).map(|(_, rank)| rank).max();
        (is_intact, Reverse(shortage.filter(|_| is_intact)), view.fault_tolerance(group), group.gid)
    });
    let zones = view.usable_zones();
    let mut sources = BTreeSet::new();
    let mut waiting = None;
    for group in groups {
        let change = view.next_change(group, &loads, &zones).and_then(|change| {
            let deferred = change
                .as_ref()
                .filter(|change| change.remove != 0 && view.health(change.remove) != Health::Lost)
                .filter(|change| change.cause() != ChangeCause::Space)
                .and_then(&defer_reason);
            deferred.map_or(Ok(change), Err)
        });
        sources.extend(change.iter().flatten().map(|change| change.remove));
        let is_urgent =
            |change: &ChangeReplicas| matches!(change.cause(), ChangeCause::Lost | ChangeCause::Space);
        match change {
            Ok(Some(change)) if changes_available > 0 => {
                loads.record(&change);
                plan.changes.push(change);
                changes_available -= 1;
            }
            Ok(change) => waiting = waiting.or(change.filter(is_urgent)),
            Err(blocker) => plan.blockers.push(blocker),
        }
    }
    plan.blockers.extend(
        waiting.filter(|_| !in_flight.is_empty()).map(|change| describe_queued_repair(&change, &in_flight)),
    );
    plan.blockers.extend(view.space_blockers(&loads, &sources, changes_max));
    plan.changes_available = changes_available;
    plan
}

/// Returns the best move of a replica to a node with a lower fill or at least two fewer replicas. Call it
/// when [`plan`] proposes nothing.
///
/// `is_leader` returns whether a node leads a group. Followers are preferred, because moving one does not
/// disturb clients.
///
/// Balancing terminates: each move lowers the higher fill of its two nodes, or keeps both below the fill that
/// matters and lowers the sum of squares of the replica counts. No move adds a zone conflict that [`plan`]
/// would undo. Nothing moves while a node that hosts replicas is unreachable or drained. Groups with a
/// stopped replica are skipped. The controller's replicas never move, because clients are configured with the
/// addresses of their nodes.
pub fn balance(
    registry: &Registry,
    observed: &Observations,
    is_leader: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<ChangeReplicas> {
    let view = PlacementView { registry, observed };
    let loads = NodeLoads::new(registry, &observed.disks);
    let is_healthy = |node: u64| view.health(node) == Health::Alive && !is_drained(registry, node);
    if !view.groups().flat_map(|group| &group.replicas).all(|replica| is_healthy(replica.node)) {
        return None;
    }
    let mut targets: Vec<&NodeRecord> =
        registry.nodes.iter().filter(|record| is_healthy(record.node)).collect();
    targets.sort_by_cached_key(|record| (loads.of(record.node).target_rank(0), record.node));
    let replicas_min = targets.iter().map(|record| loads.of(record.node).replicas).min()?;
    let is_movable = |group: &&GroupRecord| {
        group.gid != 0
            && group.state() == GroupState::Live
            && group.change.is_none()
            && group.replicas.len() == wanted_replicas(registry, group)
            && group.replicas.iter().all(|member| view.replica_health(group, member.node) == Health::Alive)
    };
    let replicas: Vec<MovableReplica> = view
        .groups()
        .filter(is_movable)
        .flat_map(|group| group.replicas.iter().map(|replica| MovableReplica::new(group, replica, &loads)))
        .filter(|it| it.freed_bytes.is_some() || it.source.replicas >= replicas_min + 2)
        .collect();
    // When zones differ in size, many nodes stay underloaded permanently, and checking the zones of all
    // replicas for each would be slow. Do that once per zone.
    let mut for_zone: BTreeMap<&str, Vec<&MovableReplica>> = BTreeMap::new();
    targets.into_iter().find_map(|to| {
        let target = loads.of(to.node);
        let eligible = for_zone.entry(&to.zone).or_insert_with(|| {
            replicas.iter().filter(|it| view.keeps_zone_spread(it.group, it.replica, to)).collect()
        });
        let worthwhile = eligible
            .iter()
            .filter(|it| it.freed_bytes.is_some() || it.source.replicas >= target.replicas + 2)
            .filter(|it| it.source.may_move(it.copy_bytes, &target) && view.is_candidate(it.group, to));
        let best = worthwhile.max_by_key(|it| {
            let node = it.replica.node;
            (
                it.source.source_rank(),
                it.freed_bytes,
                !is_leader(it.group, node),
                Reverse((it.group.gid, node)),
            )
        })?;
        Some(change_request(best.group, to.node, best.replica.node, ChangeCause::Balance))
    })
}

/// A replica that [`balance`] may move.
struct MovableReplica<'a> {
    group: &'a GroupRecord,
    replica: &'a Replica,
    source: NodeLoad,
    /// The expected size on the target.
    copy_bytes: u64,
    /// The size on the source, if the source's fill is a reason to move it.
    freed_bytes: Option<u64>,
}

impl<'a> MovableReplica<'a> {
    fn new(group: &'a GroupRecord, replica: &'a Replica, loads: &NodeLoads) -> Self {
        let source = loads.of(replica.node);
        let freed_bytes =
            loads.replica_bytes(group.gid, replica.node).filter(|bytes| source.gains_space_from(*bytes));
        Self { group, replica, source, copy_bytes: loads.group_bytes(group.gid), freed_bytes }
    }
}

/// Returns whether a quorum of the members from before the group's change is alive and still has its disks.
/// The replica change cannot complete without that quorum.
pub fn can_complete(registry: &Registry, group: &GroupRecord, is_alive: impl Fn(u64) -> bool) -> bool {
    group.change.is_some()
        && has_quorum(group, |replica| is_alive(replica.node) && has_disk(registry, replica))
}

/// Returns whether `node` has a replica of `group`, including one that is being removed.
fn uses_node(group: &GroupRecord, node: u64) -> bool {
    group.replicas.iter().chain(group.removing_replicas()).any(|replica| replica.node == node)
}

/// Returns whether the replica's node is still registered with the replica's disk.
pub fn has_disk(registry: &Registry, replica: &Replica) -> bool {
    registry.node(replica.node).is_some_and(|record| record.disk == replica.disk)
}

/// Returns the blocker for a repair that waits because `changes_max` changes are in flight. It names those
/// changes, because one of them may be stuck.
fn describe_queued_repair(change: &ChangeReplicas, in_flight: &[&GroupRecord]) -> String {
    let in_flight: Vec<String> = in_flight.iter().map(|group| group.gid.to_string()).collect();
    format!(
        "the replica of group {} on node {} will be replaced when the change of group {} has finished; if \
         that is stuck, see flotilla status, or raise replica-changes-max",
        change.gid,
        change.remove,
        in_flight.join(" or ")
    )
}

struct PlacementView<'a> {
    registry: &'a Registry,
    observed: &'a Observations,
}

impl PlacementView<'_> {
    fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        present_groups(self.registry).filter(|group| group.initialised)
    }

    fn health(&self, node: u64) -> Health {
        self.observed.health.get(&node).copied().unwrap_or(Health::Suspect)
    }

    /// Returns the health of the group's replica on `node`: the worse of the node's and the replica's own.
    fn replica_health(&self, group: &GroupRecord, node: u64) -> Health {
        let own = self.observed.stopped.get(&(group.gid, node)).copied();
        self.health(node).max(own.unwrap_or(Health::Alive))
    }

    fn lost_replicas<'g>(&self, group: &'g GroupRecord) -> impl Iterator<Item = &'g Replica> {
        group.replicas.iter().filter(move |replica| self.replica_health(group, replica.node) == Health::Lost)
    }

    /// Returns a blocker if at most half of the nodes are reachable, in which case the health data cannot be
    /// trusted. Unreachable nodes without replicas are not counted.
    fn visibility_blocker(&self, loads: &NodeLoads) -> Option<String> {
        let alive = |node: &u64| self.health(*node) == Health::Alive;
        let is_counted = |node: &u64| alive(node) || loads.of(*node).replicas > 0;
        let nodes: Vec<u64> =
            self.registry.nodes.iter().map(|record| record.node).filter(is_counted).collect();
        let seen = nodes.iter().filter(|node| alive(node)).count();
        let count = nodes.len();
        (2 * seen <= count).then(|| {
            format!(
                "only {seen} of {count} nodes are reachable: no replica is replaced until more than half are"
            )
        })
    }

    fn removal_cause(&self, group: &GroupRecord, node: u64) -> Option<ChangeCause> {
        match self.replica_health(group, node) {
            Health::Lost => Some(ChangeCause::Lost),
            _ if is_drained(self.registry, node) => Some(ChangeCause::Drain),
            _ => None,
        }
    }

    fn has_replica_to_replace(&self) -> bool {
        self.groups().any(|group| {
            group.replicas.iter().any(|replica| self.removal_cause(group, replica.node).is_some())
        })
    }

    /// Returns how many more replicas can fail before the group loses its quorum. A negative value means that
    /// it already has.
    fn fault_tolerance(&self, group: &GroupRecord) -> isize {
        let alive =
            group.replicas.iter().filter(|replica| self.replica_health(group, replica.node) == Health::Alive);
        alive.count().cast_signed() - (group.replicas.len() / 2 + 1).cast_signed()
    }

    /// Returns a blocker for each reachable node that shares an address with another. Callers can reach
    /// at most one of the two.
    fn duplicate_addresses(&self) -> Vec<String> {
        let mut first = BTreeMap::new();
        let alive = self.registry.nodes.iter().filter(|record| self.health(record.node) == Health::Alive);
        let conflicts = alive.filter_map(|record: &NodeRecord| {
            let node = record.node;
            let shared = record.addresses().map(|address| Some((first.insert(address, node)?, address)));
            let (other, address) = shared.into_iter().flatten().find(|(other, _)| *other != node)?;
            Some(format!("nodes {other} and {node} both advertise {address}; give each a unique address"))
        });
        conflicts.collect()
    }

    /// Redirects or rolls back an in-flight change whose incoming replica is lost or on a drained node. A
    /// change is not rolled back if the disks of all its outgoing replicas are gone.
    fn redirect_change(&self, group: &GroupRecord, loads: &NodeLoads) -> Option<ChangeReplicas> {
        let joining_node = group.change.as_ref()?.adding_node;
        let cause = if joining_node == 0 { None } else { self.removal_cause(group, joining_node) }?;
        let rollback = change_request(group, 0, joining_node, ChangeCause::Rollback);
        let removals = group.removing_replicas();
        let is_usable = |replica: &Replica| {
            has_disk(self.registry, replica) && self.removal_cause(group, replica.node).is_none()
        };
        if !removals.is_empty() && removals.iter().all(is_usable) {
            return Some(rollback);
        }
        let replacement = self.replace_replica(group, joining_node, cause, loads);
        // Roll back a replacement only if the incoming node itself is lost. If only its new replica has
        // stopped, the next plan would choose the same node again.
        let is_lost = self.health(joining_node) == Health::Lost;
        let can_roll_back =
            removals.is_empty() || is_lost && removals.iter().any(|replica| has_disk(self.registry, replica));
        replacement.or_else(|| (cause == ChangeCause::Lost && can_roll_back).then_some(rollback))
    }

    /// Abandons an incoming replica that has failed. A rollback deletes its partial copy at once, and the
    /// next plan chooses another target. If the outgoing replica could not return, the change is redirected.
    fn abandon_target(&self, group: &GroupRecord, loads: &NodeLoads) -> Option<ChangeReplicas> {
        let change = group.change.as_ref()?;
        let (node, cause) = (change.adding_node, change.cause());
        let is_alive = |node| self.replica_health(group, node) == Health::Alive;
        if !self.observed.failed_targets.contains(&(group.gid, node))
            || !can_complete(self.registry, group, is_alive)
        {
            return None;
        }
        let mut remaining = group.replicas.clone();
        remaining.retain(|replica| replica.node != node);
        let in_zone = |node| self.registry.node(node).map_or(0, |it| self.replicas_in_zone(&remaining, it));
        let in_zone_max = change.removing.iter().map(|it| in_zone(it.node)).fold(in_zone(node), usize::max);
        let adds_tolerance = matches!(cause, ChangeCause::Lost | ChangeCause::Resize);
        let other = self
            .best_target(group, &remaining, loads)
            .filter(|to| adds_tolerance || in_zone(*to) <= in_zone_max);
        let can_roll_back = change.removing.len() <= 1
            && change.removing.iter().all(|it| has_disk(self.registry, it) && is_alive(it.node));
        if !can_roll_back {
            return other.map(|to| change_request(group, to, node, cause));
        }
        // Without another target, these wait for this one, which keeps what it has received.
        let is_required = matches!(cause, ChangeCause::Drain | ChangeCause::Resize);
        (other.is_some() || !is_required).then(|| change_request(group, 0, node, ChangeCause::Rollback))
    }

    /// Plans replacements for lost nodes that block in-flight changes. Returns the gids of the groups for
    /// which no replacement node exists.
    fn unblock_changes(
        &self,
        in_flight: &[&GroupRecord],
        loads: &NodeLoads,
        plan: &mut PlacementPlan,
    ) -> Vec<u64> {
        let mut waiting = Vec::new();
        for group in in_flight {
            let gid = group.gid;
            let is_redirected = plan.changes.iter().any(|change| change.gid == gid);
            let Some(lost) = self.blocking_lost_node(group).filter(|_| !is_redirected) else { continue };
            if let Some(change) = self.replace_replica(group, lost, ChangeCause::Lost, loads) {
                plan.changes.push(change);
            } else {
                plan.blockers.push(format!(
                    "the replica change of group {gid} cannot finish without node {lost}: restart that node \
                     and its replica, or start another node"
                ));
                waiting.push(gid);
            }
        }
        waiting
    }

    /// Returns the node of a lost replica that blocks the group's change: either the replica has yet to
    /// become a voter, or the other replicas are not a quorum.
    fn blocking_lost_node(&self, group: &GroupRecord) -> Option<u64> {
        let first_new = group.change.as_ref()?.first_new_member;
        self.lost_replicas(group)
            .find(|replica| replica.member >= first_new || self.fault_tolerance(group) < 0)
            .map(|replica| replica.node)
    }

    /// Returns a replica change that moves the group's replica from `node` to the best target, if there is
    /// one.
    fn replace_replica(
        &self,
        group: &GroupRecord,
        node: u64,
        cause: ChangeCause,
        loads: &NodeLoads,
    ) -> Option<ChangeReplicas> {
        let remaining: Vec<_> =
            group.replicas.iter().filter(|replica| replica.node != node).copied().collect();
        self.best_target(group, &remaining, loads).map(|to| change_request(group, to, node, cause))
    }

    /// Returns the group's most urgent replica change, or a blocker if it needs a replica change that is
    /// impossible now.
    fn next_change(
        &self,
        group: &GroupRecord,
        loads: &NodeLoads,
        zones: &[&NodeRecord],
    ) -> Result<Option<ChangeReplicas>, String> {
        if let Some(change) = self.remove_surplus_replica(group, loads) {
            return Ok(Some(change));
        }
        let urgent = |cause: ChangeCause| {
            let mut replicas = group.replicas.iter();
            replicas
                .find(|replica| self.removal_cause(group, replica.node) == Some(cause))
                .map(|replica| (replica.node, cause))
        };
        let Some((node, cause)) = urgent(ChangeCause::Lost).or_else(|| urgent(ChangeCause::Drain)) else {
            return Ok(self
                .move_for_space(group, loads)
                .or_else(|| self.add_missing_replica(group, loads))
                .or_else(|| self.fix_zone_conflict(group, loads, zones)));
        };
        let gid = group.gid;
        if self.fault_tolerance(group) < 0 {
            return Err(format!(
                "group {gid} has no quorum, so its replica on node {node} cannot be replaced; restart the \
                 replicas that flotilla status reports as missing"
            ));
        }
        let no_target = || {
            let advice = match self.registry.nodes.iter().find(|record| self.is_candidate(group, record)) {
                Some(record) => format!("free disk space on node {}, start another node", record.node),
                None => "start another node".to_owned(),
            };
            format!(
                "no node can take the replica of group {gid} on node {node}: {advice}, or remove the replica"
            )
        };
        self.replace_replica(group, node, cause, loads).map(Some).ok_or_else(no_target)
    }

    /// Returns the group's replicas that should leave a disk that is short of space, each with the fill of
    /// that disk and its own size. As in [`balance`], the controller's replicas stay.
    fn replicas_short_of_space<'g>(
        &self,
        group: &'g GroupRecord,
        loads: &'g NodeLoads,
    ) -> impl Iterator<Item = (&'g Replica, (u64, u64))> {
        let may_move =
            group.gid != 0 && self.registry.active_recovery().is_none() && self.fault_tolerance(group) >= 0;
        group.replicas.iter().filter(move |_| may_move).filter_map(|replica| {
            let MovableReplica { source, freed_bytes, .. } = MovableReplica::new(group, replica, loads);
            Some((replica, (source.fill(), freed_bytes.filter(|_| source.is_short())?)))
        })
    }

    /// Returns a replica change that moves one of the group's replicas off a disk that is short of space.
    fn move_for_space(&self, group: &GroupRecord, loads: &NodeLoads) -> Option<ChangeReplicas> {
        let bytes = loads.group_bytes(group.gid);
        let moves = self.replicas_short_of_space(group, loads).filter_map(|(replica, rank)| {
            let source = loads.of(replica.node);
            let targets = self.candidates(group, loads).filter(|to| {
                source.may_move(bytes, &loads.of(to.node)) && self.keeps_zone_spread(group, replica, to)
            });
            let to = targets.min_by_key(|to| (loads.of(to.node).target_rank(bytes), to.node))?;
            Some((rank, to.node, replica.node))
        });
        moves.max().map(|(_, to, from)| change_request(group, to, from, ChangeCause::Space))
    }

    /// Returns a blocker for each node that is short of space and will stay so. `sources` are the nodes that
    /// a replica could leave.
    fn space_blockers(&self, loads: &NodeLoads, sources: &BTreeSet<u64>, changes_max: usize) -> Vec<String> {
        let short = self.observed.disks.keys().filter(|node| loads.of(**node).is_short());
        let blockers = short.filter_map(|&node| {
            let hosted = || self.groups().filter(move |group| group.gid != 0 && group.has_replica_on(node));
            let is_changing = self.groups().any(|group| {
                let is_outgoing = group.removing_replicas().iter().any(|replica| replica.node == node);
                is_outgoing || (group.change.is_some() && group.has_replica_on(node))
            });
            let reason = match sources.contains(&node) {
                true if changes_max == 0 => "replica-changes-max is 0: raise it with flotilla ctl settings",
                false if !is_changing && hosted().next().is_some() => {
                    "no other node has room for one of its replicas without lowering fault tolerance: add a \
                     node, or free space"
                }
                _ => return None,
            };
            Some(format!("node {node} is short of disk space, but {reason}"))
        });
        blockers.collect()
    }

    /// Returns a replica change that removes the least useful replica of a group that has too many.
    fn remove_surplus_replica(&self, group: &GroupRecord, loads: &NodeLoads) -> Option<ChangeReplicas> {
        if group.replicas.len() <= wanted_replicas(self.registry, group) || self.fault_tolerance(group) < 0 {
            return None;
        }
        let nodes = group.nodes();
        let outgoing = group.replicas.iter().max_by_key(|replica| {
            let node = replica.node;
            let in_zone = self.registry.count_in_zone_of(node, &nodes).max(1);
            // The controller keeps its oldest replicas, because nodes are configured with their addresses.
            let load = (group.gid != 0).then(|| loads.of(node).source_rank());
            (self.replica_health(group, node), is_drained(self.registry, node), in_zone, load, replica.member)
        })?;
        // A suspect replica may hold data that an operator needs, and removing another one risks the quorum.
        let is_suspect = self.replica_health(group, outgoing.node) == Health::Suspect;
        (!is_suspect).then(|| change_request(group, 0, outgoing.node, ChangeCause::Resize))
    }

    /// Returns a replica change that adds a replica to a group that has too few.
    fn add_missing_replica(&self, group: &GroupRecord, loads: &NodeLoads) -> Option<ChangeReplicas> {
        let wanted = wanted_replicas(self.registry, group);
        if group.replicas.len() >= wanted || self.fault_tolerance(group) < 0 {
            return None;
        }
        // Two replicas stop if either fails, so a single one waits until the group can go on to three.
        if group.replicas.len() == 1 && wanted > 2 && self.candidates(group, loads).count() < 2 {
            return None;
        }
        let to = self.best_target(group, &group.replicas, loads)?;
        Some(change_request(group, to, 0, ChangeCause::Resize))
    }

    /// Returns the candidate whose zone has the fewest of the `remaining` replicas. Ties go to the least
    /// loaded node.
    fn best_target(&self, group: &GroupRecord, remaining: &[Replica], loads: &NodeLoads) -> Option<u64> {
        let rank = |node: u64| loads.of(node).target_rank(loads.group_bytes(group.gid));
        let order =
            |record: &&NodeRecord| (self.replicas_in_zone(remaining, record), rank(record.node), record.node);
        self.candidates(group, loads).min_by_key(order).map(|record| record.node)
    }

    /// Returns one node of each zone that has a node which is alive and not drained.
    fn usable_zones(&self) -> Vec<&NodeRecord> {
        let usable =
            self.registry.nodes.iter().filter(|it| !it.drained && self.health(it.node) == Health::Alive);
        usable.map(|record| (&record.zone, record)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Returns a replica change that moves a replica from the zone with the most of the group's replicas to
    /// one of the [usable](Self::usable_zones) `zones` with at least two fewer.
    fn fix_zone_conflict(
        &self,
        group: &GroupRecord,
        loads: &NodeLoads,
        zones: &[&NodeRecord],
    ) -> Option<ChangeReplicas> {
        let nodes = group.nodes();
        let in_zone = |node: u64| self.registry.count_in_zone_of(node, &nodes);
        let conflicts = nodes.iter().copied().filter(|node| in_zone(*node) > 1);
        let from = conflicts.max_by_key(|node| (in_zone(*node), loads.of(*node).source_rank(), *node))?;
        // With too few zones, every group has a conflict for good, and must not examine every node.
        if zones.iter().all(|zone| self.replicas_in_zone(&group.replicas, zone) + 2 > in_zone(from)) {
            return None;
        }
        let to = self.best_target(group, &group.replicas, loads)?;
        let is_healthy =
            self.fault_tolerance(group) >= 0 && self.replica_health(group, from) == Health::Alive;
        (is_healthy && in_zone(to) + 2 <= in_zone(from))
            .then(|| change_request(group, to, from, ChangeCause::Zone))
    }

    /// Returns whether `replica` would share a zone with no more of the group's replicas on `to` than it does
    /// now.
    fn keeps_zone_spread(&self, group: &GroupRecord, replica: &Replica, to: &NodeRecord) -> bool {
        let remaining: Vec<_> = group.replicas.iter().filter(|other| *other != replica).copied().collect();
        let now =
            self.registry.node(replica.node).map_or(0, |record| self.replicas_in_zone(&remaining, record));
        self.replicas_in_zone(&remaining, to) <= now
    }

    /// Returns the nodes that can take a new replica of the group, and have room for it.
    fn candidates(&self, group: &GroupRecord, loads: &NodeLoads) -> impl Iterator<Item = &NodeRecord> {
        let bytes = loads.group_bytes(group.gid);
        let nodes = self.registry.nodes.iter();
        nodes.filter(move |record| loads.of(record.node).has_room(bytes) && self.is_candidate(group, record))
    }

    /// Returns whether the node can take a new replica of the group, if it has room.
    fn is_candidate(&self, group: &GroupRecord, record: &NodeRecord) -> bool {
        let node = record.node;
        !record.drained
            && !uses_node(group, node)
            && self.replica_health(group, node) == Health::Alive
            && !self.observed.failed_targets.contains(&(group.gid, node))
    }

    /// Counts the `replicas` in the zone of node `record`. Returns 0 if the node has no zone.
    fn replicas_in_zone(&self, replicas: &[Replica], record: &NodeRecord) -> usize {
        let zone = |replica: &&Replica| {
            let other = self.registry.node(replica.node);
            !record.zone.is_empty() && other.is_some_and(|other| other.zone == record.zone)
        };
        replicas.iter().filter(zone).count()
    }
}

/// Returns a forced change: a replica in a shared zone is better than a lost one, and the operator has
/// already accepted what a drain or a lower `replicas` costs.
fn change_request(group: &GroupRecord, add: u64, remove: u64, cause: ChangeCause) -> ChangeReplicas {
    ChangeReplicas {
        gid: group.gid,
        incarnation: group.incarnation,
        add,
        remove,
        cause: cause.into(),
        force: true,
    }
}
