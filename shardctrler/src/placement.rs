//! Where replicas go: away from drained and lost nodes and from where they have stopped, out of shared zones, onto the nodes that host
//! least; and, when all is well, from nodes that host many to those that host few.
//!
//! The controller's leader asks this now and then and proposes what it says; the state decides again when that is applied. So what
//! is decided here needs no memory: a new leader of the controller, with nothing but the directory, goes on where the last one was.
//!
//! Against storms: a group has one change at a time and the cluster a few, those that cannot end left out; while no majority of the
//! nodes is seen, the one who cannot see is the more likely one to be cut off, and nothing is done; a group without a majority is left
//! alone, since it could not change its members anyway. That a node is *lost* takes a long silence, which whoever asks has to measure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::api::command::ChangeReplicas;
use crate::api::{ChangeCause, GroupRecord, GroupState, NodeRecord, Registry, Replica};

/// How a node is, or one of its replicas; the worse, the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// It was heard lately.
    Alive,
    /// It is silent, but not for long enough to give it up.
    Suspect,
    /// It has been silent for too long.
    Lost,
}

/// Replicas that have stopped on nodes that are heard, by gid and node. They count as silent: away at first, then lost.
pub type StoppedReplicaHealth = BTreeMap<(u64, u64), Health>;

/// What should change now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PlacementPlan {
    /// Changes to propose, the most urgent first.
    pub changes: Vec<ChangeReplicas>,
    /// Why something that should change cannot, or a node not be reached, for people.
    pub blockers: Vec<String>,
    /// How many groups more may be changing.
    pub free_slots: usize,
}

/// What to change, if at most `changes_max` groups may be changing at a time.
///
/// `defer_reason` says why a replica that could leave its node stays for now. Such a change takes no room. It is not asked about lost nodes, nor
/// about changes that have begun.
pub fn plan(
    registry: &Registry,
    health: &BTreeMap<u64, Health>,
    stopped: &StoppedReplicaHealth,
    changes_max: usize,
    defer_reason: impl Fn(&ChangeReplicas) -> Option<String>,
) -> PlacementPlan {
    let view = PlacementView { registry, health, stopped };
    let mut plan = PlacementPlan::default();
    if let Some(blocker) = view.visibility_blocker() {
        plan.blockers.extend(view.has_replica_to_replace().then_some(blocker));
        return plan;
    }
    let mut counts = view.replica_counts();
    plan.changes.extend(view.groups().filter_map(|group| view.redirect_change(group, &counts)));
    let changing = view.groups().filter(|group| group.change.is_some());
    let (mut in_flight, stuck): (Vec<_>, Vec<_>) = changing.partition(|group| {
        can_complete(registry, group, |node| view.replica_health(group, node) == Health::Alive)
    });
    if changes_max > 0 {
        let waiting = view.unblock_changes(&in_flight, &counts, &mut plan);
        in_flight.retain(|group| !waiting.contains(&group.gid));
    }
    plan.blockers.extend(view.duplicate_addresses());
    plan.blockers.extend(stuck.iter().map(|GroupRecord { gid, .. }| {
        format!("group {gid} has no majority: its members cannot change; bring back what flotilla status misses of it")
    }));
    if changes_max == 0 && view.has_replica_to_replace() {
        let disabled = "replica-changes-max is 0: no replica that is lost, or on a drained node, is replaced; raise it with flotilla ctl settings";
        plan.blockers.push(disabled.to_owned());
    }
    let mut free_slots = changes_max.saturating_sub(in_flight.len());
    let mut groups: Vec<_> = view.groups().filter(|group| group.change.is_none()).collect();
    // Lost replicas first: one that is drained still counts for its group.
    groups.sort_by_key(|group| {
        (view.lost_replicas(group).next().is_none(), view.fault_tolerance(group), group.gid)
    });
    let mut waiting = None;
    for group in groups {
        let change = view.next_change(group, &counts).and_then(|change| {
            let deferred = change
                .as_ref()
                .filter(|change| view.health(change.remove) != Health::Lost)
                .and_then(&defer_reason);
            deferred.map_or(Ok(change), Err)
        });
        match change {
            Ok(Some(change)) if free_slots > 0 => {
                *counts.entry(change.add).or_default() += 1;
                plan.changes.push(change);
                free_slots -= 1;
            }
            Ok(change) => waiting = waiting.or(change.filter(|change| change.cause() == ChangeCause::Lost)),
            Err(blocker) => plan.blockers.push(blocker),
        }
    }
    plan.blockers.extend(
        waiting.filter(|_| !in_flight.is_empty()).map(|change| describe_queued_repair(&change, &in_flight)),
    );
    plan.free_slots = free_slots;
    plan
}

/// The best replica to take from a node to one that hosts at least two fewer: for when [`plan`] has nothing to do. `is_leader` says whether a
/// node leads a group: followers go first, as nobody notices.
///
/// Each such move lowers the sum of the squares of what the nodes host, and none puts a replica where it shares its zone with more than
/// before, so that nothing calls it back: it ends. While a node that hosts something is silent or drained, nothing moves for this, and
/// nothing of a group with a stopped replica. The controller stays on the nodes that people know it by.
pub fn balance(
    registry: &Registry,
    health: &BTreeMap<u64, Health>,
    stopped: &StoppedReplicaHealth,
    is_leader: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<ChangeReplicas> {
    let view = PlacementView { registry, health, stopped };
    let counts = view.replica_counts();
    let load = |node: u64| counts.get(&node).copied().unwrap_or(0);
    let is_healthy = |node: u64| view.health(node) == Health::Alive && !view.is_drained(node);
    let max = counts.values().max().copied().filter(|_| counts.keys().all(|node| is_healthy(*node)))?;
    let has_capacity = |record: &&NodeRecord| is_healthy(record.node) && load(record.node) + 2 <= max;
    let mut targets: Vec<&NodeRecord> = registry.nodes.iter().filter(has_capacity).collect();
    targets.sort_by_key(|record| (load(record.node), record.node));
    let is_movable = |group: &&GroupRecord| {
        group.gid != 0
            && group.state() == GroupState::Live
            && group.change.is_none()
            && group.replicas.iter().all(|member| view.replica_health(group, member.node) == Health::Alive)
    };
    let replicas = || {
        view.groups()
            .filter(is_movable)
            .flat_map(|group| group.replicas.iter().map(move |member| (group, member)))
    };
    // Where zones differ in size, many nodes have room for ever. The first of a zone has most: only what it could take is looked at again.
    let mut for_zone: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    targets.into_iter().find_map(|to| {
        let is_fuller = |replica: &Replica| load(replica.node) >= load(to.node) + 2;
        let eligible = for_zone.entry(&to.zone).or_insert_with(|| {
            replicas()
                .filter(|(group, member)| is_fuller(member) && view.keeps_zone_spread(group, member, to))
                .collect()
        });
        let worthwhile = eligible
            .iter()
            .copied()
            .filter(|(group, member)| is_fuller(member) && !group.has_replica_on(to.node));
        let rank = |(group, replica): &(&GroupRecord, &Replica)| {
            (load(replica.node), !is_leader(group, replica.node), Reverse((group.gid, replica.node)))
        };
        let (group, replica) = worthwhile.max_by_key(rank)?;
        Some(change_request(group, to.node, replica.node, ChangeCause::Balance))
    })
}

/// Whether most of the members from before a group's change are there, each with its disk. Without them it never ends.
pub fn can_complete(registry: &Registry, group: &GroupRecord, is_alive: impl Fn(u64) -> bool) -> bool {
    let first_new = group.change.as_ref().map_or(0, |change| change.first_new_member);
    let old =
        group.replicas.iter().chain(group.removing_replicas()).filter(|replica| replica.member < first_new);
    let is_present = |replica: &&Replica| is_alive(replica.node) && has_disk(registry, replica);
    let (present, missing): (Vec<&Replica>, Vec<&Replica>) = old.partition(is_present);
    present.len() > missing.len()
}

/// Whether the disk of a replica is still its node's.
pub fn has_disk(registry: &Registry, replica: &Replica) -> bool {
    registry.node(replica.node).is_some_and(|record| record.disk == replica.disk)
}

/// A lost replica is not replaced while these changes last, and one of them may never end by itself.
fn describe_queued_repair(change: &ChangeReplicas, in_flight: &[&GroupRecord]) -> String {
    let in_flight: Vec<String> = in_flight.iter().map(|group| group.gid.to_string()).collect();
    format!(
        "the replica of group {} on node {} is replaced when the change of group {} has ended; if none does, see flotilla ctl groups, or \
         raise replica-changes-max",
        change.gid,
        change.remove,
        in_flight.join(" or ")
    )
}

struct PlacementView<'a> {
    registry: &'a Registry,
    health: &'a BTreeMap<u64, Health>,
    stopped: &'a StoppedReplicaHealth,
}

impl PlacementView<'_> {
    fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        let is_present = |group: &&GroupRecord| group.state() != GroupState::TornDown && group.initialised;
        self.registry.groups.iter().filter(is_present)
    }

    fn health(&self, node: u64) -> Health {
        self.health.get(&node).copied().unwrap_or(Health::Suspect)
    }

    /// How the group's replica on a node is.
    fn replica_health(&self, group: &GroupRecord, node: u64) -> Health {
        let own = self.stopped.get(&(group.gid, node)).copied();
        self.health(node).max(own.unwrap_or(Health::Alive))
    }

    fn lost_replicas<'g>(&self, group: &'g GroupRecord) -> impl Iterator<Item = &'g Replica> {
        group.replicas.iter().filter(move |replica| self.replica_health(group, replica.node) == Health::Lost)
    }

    fn is_drained(&self, node: u64) -> bool {
        self.registry.node(node).is_some_and(|record| record.drained)
    }

    /// How many replicas each node has.
    fn replica_counts(&self) -> BTreeMap<u64, usize> {
        let mut counts = BTreeMap::new();
        for replica in self.groups().flat_map(|group| &group.replicas) {
            *counts.entry(replica.node).or_default() += 1;
        }
        counts
    }

    /// Why nothing can be believed. A node that hosts nothing and is gone does not count.
    fn visibility_blocker(&self) -> Option<String> {
        let counts = self.replica_counts();
        let alive = |node: &u64| self.health(*node) == Health::Alive;
        let is_counted = |node: &u64| alive(node) || counts.contains_key(node);
        let nodes: Vec<u64> =
            self.registry.nodes.iter().map(|record| record.node).filter(is_counted).collect();
        let seen = nodes.iter().filter(|node| alive(node)).count();
        let count = nodes.len();
        (2 * seen <= count).then(|| {
            format!(
                "only {seen} of {count} nodes are seen: no replica is placed elsewhere until most of them are"
            )
        })
    }

    fn removal_cause(&self, group: &GroupRecord, node: u64) -> Option<ChangeCause> {
        match self.replica_health(group, node) {
            Health::Lost => Some(ChangeCause::Lost),
            _ if self.is_drained(node) => Some(ChangeCause::Drain),
            _ => None,
        }
    }

    fn has_replica_to_replace(&self) -> bool {
        self.groups().any(|group| {
            group.replicas.iter().any(|replica| self.removal_cause(group, replica.node).is_some())
        })
    }

    /// How many replicas more may fail.
    fn fault_tolerance(&self, group: &GroupRecord) -> isize {
        let alive =
            group.replicas.iter().filter(|replica| self.replica_health(group, replica.node) == Health::Alive);
        alive.count().cast_signed() - (group.replicas.len() / 2 + 1).cast_signed()
    }

    /// Nodes that are alive and say that they are at the same address: others reach one of them at most.
    fn duplicate_addresses(&self) -> Vec<String> {
        let mut first = BTreeMap::new();
        let alive = self.registry.nodes.iter().filter(|record| self.health(record.node) == Health::Alive);
        let conflicts = alive.filter_map(|NodeRecord { node, address, .. }| {
            let other = first.insert(address, node)?;
            Some(format!("nodes {other} and {node} both say that they are at {address}; give each its own"))
        });
        conflicts.collect()
    }

    /// A change whose new replica will not come any more goes elsewhere, or back if there is something to go back to: not to a
    /// replica whose disk is gone.
    fn redirect_change(&self, group: &GroupRecord, counts: &BTreeMap<u64, usize>) -> Option<ChangeReplicas> {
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
        let replacement = self.replace_replica(group, joining_node, cause, counts);
        // A node that lives would be chosen again at once, though its new replica has stopped.
        let is_lost = self.health(joining_node) == Health::Lost;
        let can_roll_back =
            removals.is_empty() || is_lost && removals.iter().any(|replica| has_disk(self.registry, replica));
        replacement.or_else(|| (cause == ChangeCause::Lost && can_roll_back).then_some(rollback))
    }

    /// Replaces the lost nodes that running changes wait for. Gives the groups for which there is no other node.
    fn unblock_changes(
        &self,
        in_flight: &[&GroupRecord],
        counts: &BTreeMap<u64, usize>,
        plan: &mut PlacementPlan,
    ) -> Vec<u64> {
        let mut waiting = Vec::new();
        for group in in_flight {
            let gid = group.gid;
            let is_redirected = plan.changes.iter().any(|change| change.gid == gid);
            let Some(lost) = self.blocking_lost_node(group).filter(|_| !is_redirected) else { continue };
            if let Some(change) = self.replace_replica(group, lost, ChangeCause::Lost, counts) {
                plan.changes.push(change);
            } else {
                plan.blockers.push(format!(
                    "the change of group {gid} cannot end without node {lost}: bring it and its replica back, or start another node"
                ));
                waiting.push(gid);
            }
        }
        waiting
    }

    /// A lost node without which the group's change never ends: its replica has yet to get a vote, or the others would be no majority.
    fn blocking_lost_node(&self, group: &GroupRecord) -> Option<u64> {
        let first_new = group.change.as_ref()?.first_new_member;
        self.lost_replicas(group)
            .find(|replica| replica.member >= first_new || self.fault_tolerance(group) < 0)
            .map(|replica| replica.node)
    }

    /// The group's replica on a node goes to the best other one, if there is any.
    fn replace_replica(
        &self,
        group: &GroupRecord,
        node: u64,
        cause: ChangeCause,
        counts: &BTreeMap<u64, usize>,
    ) -> Option<ChangeReplicas> {
        let remaining: Vec<_> =
            group.replicas.iter().filter(|replica| replica.node != node).copied().collect();
        self.best_target(group, &remaining, counts).map(|to| change_request(group, to, node, cause))
    }

    /// What the group needs most. `Err`: it cannot have it.
    fn next_change(
        &self,
        group: &GroupRecord,
        counts: &BTreeMap<u64, usize>,
    ) -> Result<Option<ChangeReplicas>, String> {
        let urgent = |cause: ChangeCause| {
            let mut replicas = group.replicas.iter();
            replicas
                .find(|replica| self.removal_cause(group, replica.node) == Some(cause))
                .map(|replica| (replica.node, cause))
        };
        let Some((node, cause)) = urgent(ChangeCause::Lost).or_else(|| urgent(ChangeCause::Drain)) else {
            return Ok(self.fix_zone_conflict(group, counts));
        };
        let gid = group.gid;
        if self.fault_tolerance(group) < 0 {
            return Err(format!(
                "group {gid} has no majority: its replica on node {node} cannot be replaced; bring back what flotilla status misses of it"
            ));
        }
        let no_target = || {
            format!(
                "no node can take the replica of group {gid} on node {node}: start another node, or remove the replica"
            )
        };
        self.replace_replica(group, node, cause, counts).map(Some).ok_or_else(no_target)
    }

    /// The best node for one more replica beside these: in a zone of its own, and with the least to do.
    fn best_target(
        &self,
        group: &GroupRecord,
        remaining: &[Replica],
        counts: &BTreeMap<u64, usize>,
    ) -> Option<u64> {
        let load = |node: u64| counts.get(&node).copied().unwrap_or(0);
        let order =
            |record: &&NodeRecord| (self.replicas_in_zone(remaining, record), load(record.node), record.node);
        self.candidates(group).min_by_key(order).map(|record| record.node)
    }

    /// A replica that shares its zone goes to a zone without one.
    fn fix_zone_conflict(
        &self,
        group: &GroupRecord,
        counts: &BTreeMap<u64, usize>,
    ) -> Option<ChangeReplicas> {
        let load = |node: u64| counts.get(&node).copied().unwrap_or(0);
        let conflicts = group.replicas.iter().filter(|replica| {
            let others: Vec<_> = group.replicas.iter().filter(|other| other != replica).copied().collect();
            self.registry.node(replica.node).is_some_and(|record| self.replicas_in_zone(&others, record) > 0)
        });
        let outgoing = conflicts.max_by_key(|replica| (load(replica.node), replica.node))?;
        let healthy =
            self.fault_tolerance(group) >= 0 && self.replica_health(group, outgoing.node) == Health::Alive;
        let conflict_free =
            self.candidates(group).filter(|record| self.replicas_in_zone(&group.replicas, record) == 0);
        let found =
            conflict_free.min_by_key(|record| (load(record.node), record.node)).filter(|_| healthy)?;
        Some(change_request(group, found.node, outgoing.node, ChangeCause::Zone))
    }

    /// Whether a replica would share its zone with no more of its group on another node than it does now.
    fn keeps_zone_spread(&self, group: &GroupRecord, replica: &Replica, to: &NodeRecord) -> bool {
        let remaining: Vec<_> = group.replicas.iter().filter(|other| *other != replica).copied().collect();
        let now =
            self.registry.node(replica.node).map_or(0, |record| self.replicas_in_zone(&remaining, record));
        self.replicas_in_zone(&remaining, to) <= now
    }

    /// Nodes that can take a replica of the group.
    fn candidates(&self, group: &GroupRecord) -> impl Iterator<Item = &NodeRecord> {
        let is_eligible = |record: &&NodeRecord| {
            let alive = self.health(record.node) == Health::Alive;
            let is_being_removed =
                group.removing_replicas().iter().any(|replica| replica.node == record.node);
            alive && !record.drained && !is_being_removed && !group.has_replica_on(record.node)
        };
        self.registry.nodes.iter().filter(is_eligible)
    }

    /// How many of these replicas are in a node's zone. A node without a zone shares it with nobody.
    fn replicas_in_zone(&self, replicas: &[Replica], record: &NodeRecord) -> usize {
        let zone = |replica: &&Replica| {
            let other = self.registry.node(replica.node);
            !record.zone.is_empty() && other.is_some_and(|other| other.zone == record.zone)
        };
        replicas.iter().filter(zone).count()
    }
}

fn change_request(group: &GroupRecord, add: u64, remove: u64, cause: ChangeCause) -> ChangeReplicas {
    ChangeReplicas { gid: group.gid, incarnation: group.incarnation, add, remove, cause: cause.into() }
}
