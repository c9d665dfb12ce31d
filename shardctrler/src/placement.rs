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
use crate::api::{Cause, Directory, GroupRecord, GroupState, NodeRecord, Replica};

/// How a node is, or one of its replicas; the worse, the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// It was heard lately.
    Alive,
    /// It is silent, but not for long enough to give it up.
    Away,
    /// It has been silent for too long.
    Lost,
}

/// Replicas that have stopped on nodes that are heard, by gid and node. They count as silent: away at first, then lost.
pub type Stopped = BTreeMap<(u64, u64), Health>;

/// What should change now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Plan {
    /// Changes to propose, the most urgent first.
    pub changes: Vec<ChangeReplicas>,
    /// Why something that should change cannot, or a node not be reached, for people.
    pub obstacles: Vec<String>,
    /// How many groups more may be changing.
    pub room: usize,
}

/// What to change, if at most `changes_max` groups may be changing at a time.
///
/// `hold` says why a replica that could leave its node stays for now. Such a change takes no room. It is not asked about lost nodes, nor
/// about changes that have begun.
pub fn plan(
    directory: &Directory,
    health: &BTreeMap<u64, Health>,
    stopped: &Stopped,
    changes_max: usize,
    hold: impl Fn(&ChangeReplicas) -> Option<String>,
) -> Plan {
    let view = View { directory, health, stopped };
    let mut plan = Plan::default();
    if let Some(obstacle) = view.blindness() {
        plan.obstacles.extend(view.is_anything_to_do().then_some(obstacle));
        return plan;
    }
    let mut hosted = view.hosted();
    plan.changes.extend(view.groups().filter_map(|group| view.redirect(group, &hosted)));
    let changing = view.groups().filter(|group| group.change.is_some());
    let (mut running, stuck): (Vec<_>, Vec<_>) = changing
        .partition(|group| can_end(directory, group, |node| view.health_in(group, node) == Health::Alive));
    if changes_max > 0 {
        let waiting = view.unblock(&running, &hosted, &mut plan);
        running.retain(|group| !waiting.contains(&group.gid));
    }
    plan.obstacles.extend(view.same_addresses());
    plan.obstacles.extend(stuck.iter().map(|GroupRecord { gid, .. }| {
        format!("group {gid} has no majority: its members cannot change; bring back what flotilla status misses of it")
    }));
    if changes_max == 0 && view.is_anything_to_do() {
        let off = "replica-changes-max is 0: no replica that is lost, or on a drained node, is replaced; raise it with flotilla ctl settings";
        plan.obstacles.push(off.to_owned());
    }
    let mut room = changes_max.saturating_sub(running.len());
    let mut groups: Vec<_> = view.groups().filter(|group| group.change.is_none()).collect();
    // Lost replicas first: one that is drained still counts for its group.
    groups.sort_by_key(|group| (view.lost(group).next().is_none(), view.slack(group), group.gid));
    let mut waiting = None;
    for group in groups {
        let change = view.change(group, &hosted).and_then(|change| {
            let held =
                change.as_ref().filter(|change| view.health(change.remove) != Health::Lost).and_then(&hold);
            held.map_or(Ok(change), Err)
        });
        match change {
            Ok(Some(change)) if room > 0 => {
                *hosted.entry(change.add).or_default() += 1;
                plan.changes.push(change);
                room -= 1;
            }
            Ok(change) => waiting = waiting.or(change.filter(|change| change.cause() == Cause::Lost)),
            Err(obstacle) => plan.obstacles.push(obstacle),
        }
    }
    plan.obstacles.extend(waiting.filter(|_| !running.is_empty()).map(|change| waits(&change, &running)));
    plan.room = room;
    plan
}

/// The best replica to take from a node to one that hosts at least two fewer: for when [`plan`] has nothing to do. `leads` says whether a
/// node leads a group: followers go first, as nobody notices.
///
/// Each such move lowers the sum of the squares of what the nodes host, and none puts a replica where it shares its zone with more than
/// before, so that nothing calls it back: it ends. While a node that hosts something is silent or drained, nothing moves for this, and
/// nothing of a group with a stopped replica. The controller stays on the nodes that people know it by.
pub fn balance(
    directory: &Directory,
    health: &BTreeMap<u64, Health>,
    stopped: &Stopped,
    leads: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<ChangeReplicas> {
    let view = View { directory, health, stopped };
    let hosted = view.hosted();
    let load = |node: u64| hosted.get(&node).copied().unwrap_or(0);
    let is_well = |node: u64| view.health(node) == Health::Alive && !view.is_drained(node);
    let most = hosted.values().max().copied().filter(|_| hosted.keys().all(|node| is_well(*node)))?;
    let has_room = |record: &&NodeRecord| is_well(record.node) && load(record.node) + 2 <= most;
    let mut takers: Vec<&NodeRecord> = directory.nodes.iter().filter(has_room).collect();
    takers.sort_by_key(|record| (load(record.node), record.node));
    let free = |group: &&GroupRecord| {
        group.gid != 0
            && group.state() == GroupState::Live
            && group.change.is_none()
            && group.replicas.iter().all(|one| view.health_in(group, one.node) == Health::Alive)
    };
    let replicas =
        || view.groups().filter(free).flat_map(|group| group.replicas.iter().map(move |one| (group, one)));
    // Where zones differ in size, many nodes have room for ever. The first of a zone has most: only what it could take is looked at again.
    let mut for_zone: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    takers.into_iter().find_map(|to| {
        let is_fuller = |replica: &Replica| load(replica.node) >= load(to.node) + 2;
        let fit = for_zone.entry(&to.zone).or_insert_with(|| {
            replicas().filter(|(group, one)| is_fuller(one) && view.is_as_apart(group, one, to)).collect()
        });
        let worth = fit.iter().copied().filter(|(group, one)| is_fuller(one) && !group.is_on(to.node));
        let best = |(group, replica): &(&GroupRecord, &Replica)| {
            (load(replica.node), !leads(group, replica.node), Reverse((group.gid, replica.node)))
        };
        let (group, replica) = worth.max_by_key(best)?;
        Some(wish(group, to.node, replica.node, Cause::Balance))
    })
}

/// Whether most of the members from before a group's change are there, each with its disk. Without them it never ends.
pub fn can_end(directory: &Directory, group: &GroupRecord, is_alive: impl Fn(u64) -> bool) -> bool {
    let first_new = group.change.as_ref().map_or(0, |change| change.first_new);
    let old = group.replicas.iter().chain(group.going()).filter(|replica| replica.member < first_new);
    let there = |replica: &&Replica| is_alive(replica.node) && has_disk(directory, replica);
    let (there, gone): (Vec<&Replica>, Vec<&Replica>) = old.partition(there);
    there.len() > gone.len()
}

/// Whether the disk of a replica is still its node's.
pub fn has_disk(directory: &Directory, replica: &Replica) -> bool {
    directory.node(replica.node).is_some_and(|record| record.disk == replica.disk)
}

/// A lost replica is not replaced while these changes last, and one of them may never end by itself.
fn waits(change: &ChangeReplicas, running: &[&GroupRecord]) -> String {
    let running: Vec<String> = running.iter().map(|group| group.gid.to_string()).collect();
    format!(
        "the replica of group {} on node {} is replaced when the change of group {} has ended; if none does, see flotilla ctl groups, or \
         raise replica-changes-max",
        change.gid,
        change.remove,
        running.join(" or ")
    )
}

struct View<'a> {
    directory: &'a Directory,
    health: &'a BTreeMap<u64, Health>,
    stopped: &'a Stopped,
}

impl View<'_> {
    fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        let there = |group: &&GroupRecord| group.state() != GroupState::TornDown && group.initialised;
        self.directory.groups.iter().filter(there)
    }

    fn health(&self, node: u64) -> Health {
        self.health.get(&node).copied().unwrap_or(Health::Away)
    }

    /// How the group's replica on a node is.
    fn health_in(&self, group: &GroupRecord, node: u64) -> Health {
        let own = self.stopped.get(&(group.gid, node)).copied();
        self.health(node).max(own.unwrap_or(Health::Alive))
    }

    fn lost<'g>(&self, group: &'g GroupRecord) -> impl Iterator<Item = &'g Replica> {
        group.replicas.iter().filter(move |replica| self.health_in(group, replica.node) == Health::Lost)
    }

    fn is_drained(&self, node: u64) -> bool {
        self.directory.node(node).is_some_and(|record| record.drained)
    }

    /// How many replicas each node has.
    fn hosted(&self) -> BTreeMap<u64, usize> {
        let mut hosted = BTreeMap::new();
        for replica in self.groups().flat_map(|group| &group.replicas) {
            *hosted.entry(replica.node).or_default() += 1;
        }
        hosted
    }

    /// Why nothing can be believed. A node that hosts nothing and is gone does not count.
    fn blindness(&self) -> Option<String> {
        let hosted = self.hosted();
        let alive = |node: &u64| self.health(*node) == Health::Alive;
        let counts = |node: &u64| alive(node) || hosted.contains_key(node);
        let nodes: Vec<u64> = self.directory.nodes.iter().map(|record| record.node).filter(counts).collect();
        let seen = nodes.iter().filter(|node| alive(node)).count();
        let count = nodes.len();
        (2 * seen <= count).then(|| {
            format!(
                "only {seen} of {count} nodes are seen: no replica is placed elsewhere until most of them are"
            )
        })
    }

    fn must_go(&self, group: &GroupRecord, node: u64) -> Option<Cause> {
        match self.health_in(group, node) {
            Health::Lost => Some(Cause::Lost),
            _ if self.is_drained(node) => Some(Cause::Drain),
            _ => None,
        }
    }

    fn is_anything_to_do(&self) -> bool {
        self.groups()
            .any(|group| group.replicas.iter().any(|replica| self.must_go(group, replica.node).is_some()))
    }

    /// How many replicas more may fail.
    fn slack(&self, group: &GroupRecord) -> isize {
        let alive =
            group.replicas.iter().filter(|replica| self.health_in(group, replica.node) == Health::Alive);
        alive.count().cast_signed() - (group.replicas.len() / 2 + 1).cast_signed()
    }

    /// Nodes that are alive and say that they are at the same address: others reach one of them at most.
    fn same_addresses(&self) -> Vec<String> {
        let mut first = BTreeMap::new();
        let alive = self.directory.nodes.iter().filter(|record| self.health(record.node) == Health::Alive);
        let clashes = alive.filter_map(|NodeRecord { node, address, .. }| {
            let other = first.insert(address, node)?;
            Some(format!("nodes {other} and {node} both say that they are at {address}; give each its own"))
        });
        clashes.collect()
    }

    /// A change whose new replica will not come any more goes elsewhere, or back if there is something to go back to: not to a
    /// replica whose disk is gone.
    fn redirect(&self, group: &GroupRecord, hosted: &BTreeMap<u64, usize>) -> Option<ChangeReplicas> {
        let joins = group.change.as_ref()?.joins;
        let cause = if joins == 0 { None } else { self.must_go(group, joins) }?;
        let back = wish(group, 0, joins, Cause::Undo);
        let going = group.going();
        let fine = |replica: &Replica| {
            has_disk(self.directory, replica) && self.must_go(group, replica.node).is_none()
        };
        if !going.is_empty() && going.iter().all(fine) {
            return Some(back);
        }
        let elsewhere = self.replace(group, joins, cause, hosted);
        // A node that lives would be chosen again at once, though its new replica has stopped.
        let is_gone = self.health(joins) == Health::Lost;
        let may_go_back =
            going.is_empty() || is_gone && going.iter().any(|replica| has_disk(self.directory, replica));
        elsewhere.or_else(|| (cause == Cause::Lost && may_go_back).then_some(back))
    }

    /// Replaces the lost nodes that running changes wait for. Gives the groups for which there is no other node.
    fn unblock(&self, running: &[&GroupRecord], hosted: &BTreeMap<u64, usize>, plan: &mut Plan) -> Vec<u64> {
        let mut waiting = Vec::new();
        for group in running {
            let gid = group.gid;
            let is_redirected = plan.changes.iter().any(|change| change.gid == gid);
            let Some(lost) = self.awaited(group).filter(|_| !is_redirected) else { continue };
            if let Some(change) = self.replace(group, lost, Cause::Lost, hosted) {
                plan.changes.push(change);
            } else {
                plan.obstacles.push(format!(
                    "the change of group {gid} cannot end without node {lost}: bring it and its replica back, or start another node"
                ));
                waiting.push(gid);
            }
        }
        waiting
    }

    /// A lost node without which the group's change never ends: its replica has yet to get a vote, or the others would be no majority.
    fn awaited(&self, group: &GroupRecord) -> Option<u64> {
        let first_new = group.change.as_ref()?.first_new;
        self.lost(group)
            .find(|replica| replica.member >= first_new || self.slack(group) < 0)
            .map(|replica| replica.node)
    }

    /// The group's replica on a node goes to the best other one, if there is any.
    fn replace(
        &self,
        group: &GroupRecord,
        node: u64,
        cause: Cause,
        hosted: &BTreeMap<u64, usize>,
    ) -> Option<ChangeReplicas> {
        let stay: Vec<_> = group.replicas.iter().filter(|replica| replica.node != node).copied().collect();
        self.best(group, &stay, hosted).map(|to| wish(group, to, node, cause))
    }

    /// What the group needs most. `Err`: it cannot have it.
    fn change(
        &self,
        group: &GroupRecord,
        hosted: &BTreeMap<u64, usize>,
    ) -> Result<Option<ChangeReplicas>, String> {
        let urgent = |cause: Cause| {
            let mut replicas = group.replicas.iter();
            replicas
                .find(|replica| self.must_go(group, replica.node) == Some(cause))
                .map(|replica| (replica.node, cause))
        };
        let Some((node, cause)) = urgent(Cause::Lost).or_else(|| urgent(Cause::Drain)) else {
            return Ok(self.out_of_zone(group, hosted));
        };
        let gid = group.gid;
        if self.slack(group) < 0 {
            return Err(format!(
                "group {gid} has no majority: its replica on node {node} cannot be replaced; bring back what flotilla status misses of it"
            ));
        }
        let nobody = || {
            format!(
                "no node can take the replica of group {gid} on node {node}: start another node, or remove the replica"
            )
        };
        self.replace(group, node, cause, hosted).map(Some).ok_or_else(nobody)
    }

    /// The best node for one more replica beside these: in a zone of its own, and with the least to do.
    fn best(&self, group: &GroupRecord, stay: &[Replica], hosted: &BTreeMap<u64, usize>) -> Option<u64> {
        let load = |node: u64| hosted.get(&node).copied().unwrap_or(0);
        let order = |record: &&NodeRecord| (self.sharing(stay, record), load(record.node), record.node);
        self.candidates(group).min_by_key(order).map(|record| record.node)
    }

    /// A replica that shares its zone goes to a zone without one.
    fn out_of_zone(&self, group: &GroupRecord, hosted: &BTreeMap<u64, usize>) -> Option<ChangeReplicas> {
        let load = |node: u64| hosted.get(&node).copied().unwrap_or(0);
        let clashes = group.replicas.iter().filter(|replica| {
            let others: Vec<_> = group.replicas.iter().filter(|other| other != replica).copied().collect();
            self.directory.node(replica.node).is_some_and(|record| self.sharing(&others, record) > 0)
        });
        let leaves = clashes.max_by_key(|replica| (load(replica.node), replica.node))?;
        let healthy = self.slack(group) >= 0 && self.health_in(group, leaves.node) == Health::Alive;
        let free = self.candidates(group).filter(|record| self.sharing(&group.replicas, record) == 0);
        let found = free.min_by_key(|record| (load(record.node), record.node)).filter(|_| healthy)?;
        Some(wish(group, found.node, leaves.node, Cause::Zone))
    }

    /// Whether a replica would share its zone with no more of its group on another node than it does now.
    fn is_as_apart(&self, group: &GroupRecord, replica: &Replica, to: &NodeRecord) -> bool {
        let stay: Vec<_> = group.replicas.iter().filter(|other| *other != replica).copied().collect();
        let now = self.directory.node(replica.node).map_or(0, |record| self.sharing(&stay, record));
        self.sharing(&stay, to) <= now
    }

    /// Nodes that can take a replica of the group.
    fn candidates(&self, group: &GroupRecord) -> impl Iterator<Item = &NodeRecord> {
        let fit = |record: &&NodeRecord| {
            let alive = self.health(record.node) == Health::Alive;
            let goes = group.going().iter().any(|replica| replica.node == record.node);
            alive && !record.drained && !goes && !group.is_on(record.node)
        };
        self.directory.nodes.iter().filter(fit)
    }

    /// How many of these replicas are in a node's zone. A node without a zone shares it with nobody.
    fn sharing(&self, replicas: &[Replica], record: &NodeRecord) -> usize {
        let zone = |replica: &&Replica| {
            let other = self.directory.node(replica.node);
            !record.zone.is_empty() && other.is_some_and(|other| other.zone == record.zone)
        };
        replicas.iter().filter(zone).count()
    }
}

fn wish(group: &GroupRecord, add: u64, remove: u64, cause: Cause) -> ChangeReplicas {
    ChangeReplicas { gid: group.gid, incarnation: group.incarnation, add, remove, cause: cause.into() }
}
