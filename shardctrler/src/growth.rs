//! Plans new groups: how many the cluster's settings ask for, and on which nodes they run.
//!
//! `auto-groups` asks for the fewest groups that give every node a replica, and for more if the load needs
//! them ([`crate::demand`]). `groups-per-node` asks for a fixed number for each node.
//!
//! [`assess`] compares the number of groups with the target, and [`place`] chooses gids and nodes. The
//! scheduler proposes the result as an `AutoJoin`, which is a Join that is refused if the registry has
//! changed since it was planned. A stale or repeated proposal therefore creates nothing.
//!
//! The target is a minimum. No group is ever removed automatically, so a node that fails and returns, or that
//! replaces another one, cannot make shards move back and forth. A Leave lowers the target, so that the
//! scheduler does not undo it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flotilla_cloud_migration::JobState;
use flotilla_types::limits::GROUPS_MAX;

use crate::api::command::NewGroup;
use crate::api::{
    ChangeCause, ClusterSettings, FAULT_TOLERANT_REPLICAS_MIN, GroupRecord, NodeRecord, Registry,
};
use crate::apply::check_not_paused;
use crate::demand::{self, Measurements, Shortage};
use crate::redundancy::attainable_replicas;
use crate::registry::present_groups;
use crate::state_machine::ShardCtrler;

/// What the controller's leader has observed about a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// The node can take new replicas.
    Up,
    /// The node runs, but its disk is too full for new replicas.
    DiskLow,
    /// The node is unreachable or shutting down.
    Down,
}

/// The result of [`assess`]. It displays as one line for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Growth {
    /// The value of `groups-per-node`, or 0 with `auto-groups`.
    pub groups_per_node: usize,
    /// The number of nodes that are up and not drained.
    pub nodes: usize,
    /// The number of `Live` groups.
    pub groups: usize,
    /// The target: what the setting asks for on `nodes`, less `declined`, or what `shortage` needs. It is at
    /// most one per shard and `GROUPS_MAX`.
    pub wanted: usize,
    /// Why the load needs more groups than there are, if it does and the nodes alone do not.
    pub shortage: Option<Shortage>,
    /// The number of groups by which Leave has lowered the target.
    pub declined: usize,
    /// Why the missing groups cannot be created now. `None` if they can, or if none is missing.
    pub blocker: Option<String>,
}

impl Growth {
    /// Returns the number of groups to create.
    pub fn missing(&self) -> usize {
        self.wanted.saturating_sub(self.groups)
    }

    /// Returns why the missing groups are wanted, as a clause for the operator.
    pub fn reason(&self) -> String {
        match (self.shortage, self.groups_per_node) {
            (Some(shortage), _) => shortage.to_string(),
            (None, 0) => format!("auto-groups is on and {} nodes are up", self.nodes),
            (None, setting) => format!("groups-per-node is {setting} and {} nodes are up", self.nodes),
        }
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { groups_per_node, nodes, groups, wanted, declined, .. } = *self;
        let noun = |count| if count == 1 { "" } else { "s" };
        match groups_per_node {
            0 => write!(f, "auto-groups")?,
            _ => write!(f, "groups-per-node={groups_per_node}")?,
        }
        let at_least = if groups_per_node == 0 && groups > wanted { " at least" } else { "" };
        write!(f, " asks for{at_least} {wanted} group{} on {nodes} node{}", noun(wanted), noun(nodes))?;
        if let Some(shortage) = self.shortage {
            write!(f, ", because {shortage}")?;
        } else if declined > 0 {
            write!(f, " ({declined} fewer after flotilla ctl leave; set it again to undo that)")?;
        } else if wanted < groups_per_node * nodes {
            let limit = if wanted == GROUPS_MAX { "the limit" } else { "one per shard" };
            write!(f, " ({limit}, so more nodes get no more groups)")?;
        }
        write!(f, ", and the cluster has {groups}")?;
        match &self.blocker {
            Some(blocker) => write!(f, "; {blocker}"),
            None if self.shortage.is_some() => write!(f, "; the controller creates the rest if that lasts"),
            None if groups < wanted => write!(f, "; the controller is about to create the rest"),
            None if groups > wanted && groups_per_node == 0 => {
                write!(f, "; those added for load or by hand stay until flotilla ctl leave")
            }
            None if groups > wanted => write!(f, "; groups are removed only by flotilla ctl leave"),
            None => Ok(()),
        }
    }
}

/// Compares the groups with the target of `auto-groups` or `groups-per-node`. Returns `None` if both are off.
///
/// `has_stopped` returns whether a group's replica on a node has stopped with an error.
pub fn assess(
    state: &ShardCtrler,
    measured: &Measurements,
    availability: impl Fn(u64) -> Availability,
    has_stopped: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<Growth> {
    let registry = state.registry();
    let settings = registry.settings.filter(ClusterSettings::creates_groups)?;
    let counts = |record: &&NodeRecord| !record.drained && availability(record.node) != Availability::Down;
    let nodes = registry.nodes.iter().filter(counts).count();
    let declined = usize::try_from(settings.groups_declined).unwrap_or(GROUPS_MAX);
    let wanted = full_target(registry, nodes).saturating_sub(declined);
    let mut growth = Growth {
        groups_per_node: groups_per_node(registry),
        nodes,
        groups: state.live_groups().count(),
        wanted,
        shortage: None,
        declined,
        blocker: None,
    };
    if settings.has_auto_groups()
        && growth.missing() == 0
        && let Some((needed, shortage)) = demand::assess(state, nodes, group_size(registry), measured)
        && growth.groups < groups_max(registry)
    {
        growth.wanted = needed.min(groups_max(registry));
        growth.shortage = Some(shortage);
    }
    if growth.missing() > 0 {
        growth.blocker = match pending_work(state, &availability, has_stopped) {
            Some(work) => Some(format!("new groups wait because {work}")),
            // If one group can be placed, so can any number.
            None => place(state, 1, &availability).err(),
        };
    }
    Some(growth)
}

/// Returns the cluster setting `groups-per-node`, or 0 if it is off.
pub(crate) fn groups_per_node(registry: &Registry) -> usize {
    let setting = registry.settings.and_then(|settings| settings.groups_per_node).unwrap_or(0);
    usize::try_from(setting).unwrap_or(GROUPS_MAX).min(GROUPS_MAX)
}

/// Returns the number of groups that the settings ask for on `nodes` idle nodes, if none has left.
pub(crate) fn full_target(registry: &Registry, nodes: usize) -> usize {
    let target = match registry.settings.is_some_and(|settings| settings.has_auto_groups()) {
        true => nodes.div_ceil(group_size(registry)),
        false => groups_per_node(registry) * nodes,
    };
    target.min(groups_max(registry))
}

fn groups_max(registry: &Registry) -> usize {
    GROUPS_MAX.min(registry.shards as usize)
}

/// Returns the number of nodes that one group uses, once there are enough.
fn group_size(registry: &Registry) -> usize {
    match registry.replicas_setting() {
        0 => FAULT_TOLERANT_REPLICAS_MIN,
        setting => setting,
    }
}

/// Describes the work that comes before any shard move that the scheduler wants, if there is some.
///
/// `has_stopped` returns whether a group's replica on a node has stopped with an error.
pub fn pending_work(
    state: &ShardCtrler,
    availability: impl Fn(u64) -> Availability,
    has_stopped: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<String> {
    let registry = state.registry();
    pending_operation(state)
        .or_else(|| {
            present_groups(registry).find_map(|it| pending_repair(registry, it, &availability, &has_stopped))
        })
        .or_else(|| pending_moves(state))
}

/// Describes a recovery, restore or backup that must not be disturbed by shard moves.
fn pending_operation(state: &ShardCtrler) -> Option<String> {
    if let Some(recovery) = state.registry().active_recovery() {
        return Some(format!("recovery {} is in progress", recovery.id));
    }
    // A backup that has not paused config changes yet is waiting for shard moves to end, with a timeout.
    let starting =
        state.migrations().values().find(|job| matches!(job.state(), JobState::Init | JobState::Setup));
    let starting = starting.map(|job| format!("migration {} is starting", job.id));
    check_not_paused(state).err().map(|refusal| refusal.message).or(starting)
}

/// Describes a repair or drain that `group` needs. These come first: shard moves would compete with them for
/// bandwidth, and would stall if the group lost its quorum.
fn pending_repair(
    registry: &Registry,
    group: &GroupRecord,
    availability: impl Fn(u64) -> Availability,
    has_stopped: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<String> {
    let gid = group.gid;
    let unhealthy = group.replicas.iter().map(|replica| replica.node).find_map(|node| {
        let state = match registry.node(node) {
            _ if availability(node) == Availability::Down => "is down",
            Some(record) if record.drained => "is being drained",
            _ if has_stopped(group, node) => "has stopped that replica",
            _ => return None,
        };
        Some(format!("group {gid} has a replica on node {node}, which {state} (see flotilla status)"))
    });
    // Balancing may go on for hours after many nodes have arrived, and leaves every group healthy.
    let change = group.change.as_ref().filter(|change| change.cause() != ChangeCause::Balance);
    unhealthy.or_else(|| change.map(|_| format!("group {gid} is changing its replicas")))
}

fn pending_moves(state: &ShardCtrler) -> Option<String> {
    let config = state.latest_config().num;
    let is_moving = state.active_groups().any(|group| group.settled < config);
    is_moving.then(|| format!("the shard moves of config {config} have not finished"))
}

/// Chooses the gids and nodes of `count` new groups.
///
/// Each replica goes to the zone with the fewest of its group's replicas, and there to the node with the
/// fewest replicas, as in [`crate::placement`]. A new group spans as many zones as the weakest `Live` group.
///
/// # Errors
/// Returns a message for the operator if too few nodes or zones can take replicas.
pub fn place(
    state: &ShardCtrler,
    count: usize,
    availability: impl Fn(u64) -> Availability,
) -> Result<Vec<NewGroup>, String> {
    let registry = state.registry();
    let replicas = new_group_replicas(state);
    let is_usable = |record: &&NodeRecord| !record.drained && availability(record.node) == Availability::Up;
    let usable: Vec<&NodeRecord> = registry.nodes.iter().filter(is_usable).collect();
    let spread = |group: &GroupRecord| zones(group.replicas.iter().filter_map(|it| registry.node(it.node)));
    let zones_min = state.live_groups().map(spread).min().unwrap_or(0).min(replicas);
    let needs = [
        ("nodes that are", replicas, usable.len()),
        ("zones with a node that is", zones_min, zones(usable.iter().copied())),
    ];
    if let Some((what, needed, found)) = needs.into_iter().find(|(_, needed, found)| found < needed) {
        return Err(format!(
            "a new group needs {needed} {what} up, not drained and not low on disk space, but the cluster \
             has {found}; add a node, or see flotilla status"
        ));
    }
    let mut loads: BTreeMap<u64, usize> = BTreeMap::new();
    for replica in present_groups(registry).flat_map(|group| &group.replicas) {
        *loads.entry(replica.node).or_default() += 1;
    }
    let groups = registry.unused_gids().take(count).enumerate().map(|(index, gid)| {
        let mut nodes = choose_nodes(&usable, replicas, &mut loads);
        // The first replica usually wins the first election.
        nodes.rotate_left(index % replicas);
        NewGroup { gid, nodes }
    });
    Ok(groups.collect())
}

/// Returns the size of a new group: the cluster setting `replicas` or, if that is off, a size that tolerates
/// as many failures as the weakest `Live` group, and at least one.
fn new_group_replicas(state: &ShardCtrler) -> usize {
    let fewest = state.live_groups().map(|group| group.replicas.len()).min();
    match state.registry().replicas_setting() {
        // An even number of replicas tolerates no more failures than the odd number below it.
        0 => (fewest.unwrap_or(0).saturating_sub(1) | 1).max(FAULT_TOLERANT_REPLICAS_MIN),
        // The first groups start on the nodes that there are, so that a small cluster can serve.
        _ if fewest.is_none() => attainable_replicas(state.registry()).max(1),
        setting => setting,
    }
}

/// Chooses `replicas` of the `usable` nodes for one group, and adds them to `loads`.
fn choose_nodes(usable: &[&NodeRecord], replicas: usize, loads: &mut BTreeMap<u64, usize>) -> Vec<u64> {
    let mut chosen: Vec<&NodeRecord> = Vec::new();
    for _ in 0..replicas {
        let order = |record: &&NodeRecord| {
            let in_zone = chosen.iter().filter(|other| !record.zone.is_empty() && other.zone == record.zone);
            (in_zone.count(), loads.get(&record.node).copied(), record.node)
        };
        let free = usable.iter().copied().filter(|record| chosen.iter().all(|it| it.node != record.node));
        let best = free.min_by_key(order);
        chosen.extend(best);
    }
    chosen.iter().for_each(|record| *loads.entry(record.node).or_default() += 1);
    chosen.iter().map(|record| record.node).collect()
}

/// Counts the distinct zones of `nodes`. A node without a zone is a zone of its own.
fn zones<'a>(nodes: impl Iterator<Item = &'a NodeRecord>) -> usize {
    let zones = nodes.map(|record| (&record.zone, record.zone.is_empty().then_some(record.node)));
    zones.collect::<BTreeSet<_>>().len()
}
