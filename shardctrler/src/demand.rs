//! Decides whether a cluster with the setting `auto-groups` needs more groups for its load.
//!
//! Another group halves the batches of some shards and turns some transactions into two-phase commits, so it
//! is added only where it puts something idle to work:
//!
//! | What is short | What is idle | Most groups |
//! |---|---|---|
//! | The CPU of a leader, or of a node with more replicas than others | Another node's CPU | one per node |
//! | A disk, while some nodes have more replicas than others | The disks of those others | one per node |
//! | The one thread that applies a group's log | Other cores of its node | about one per core |
//!
//! The next number of groups is always one whose replicas divide evenly among the nodes. Groups are never
//! removed automatically, so their number cannot oscillate.

use std::collections::BTreeMap;
use std::fmt;

use crate::api::GroupRecord;
use crate::state_machine::ShardCtrler;

/// The use of a node's CPUs from which it is short of them, and up to which it has some to spare.
const SHORT_PERCENT: u32 = 80;
const SPARE_PERCENT: u32 = 75;
/// The use up to which a node is worth a new group. Above it, the smaller batches cost about as much as the
/// node can add. Nodes on one host report the same use, so none of them counts as relief for another.
const IDLE_PERCENT: u32 = 50;
/// The part of its CPUs that a node must use itself. Below it, other programs are the cause of a shortage.
const OWN_PERCENT_MIN: u32 = 25;
/// The part of the time from which a group's apply thread limits its throughput.
const APPLY_BOUND_PERCENT: u32 = 80;

/// A node's recent use of the CPUs that it may use, which are those of its cgroup's quota or of its host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CpuUse {
    /// The percentage that the node's process has used.
    pub own_percent: u32,
    /// The percentage that all processes together have used.
    pub shared_percent: u32,
    /// The percentage of one core that applying the log of one group has taken, on average over the groups.
    pub apply_percent: u32,
}

impl CpuUse {
    /// Returns whether the node could be a reason for more groups.
    pub fn is_strained(&self) -> bool {
        self.is_short() || self.is_apply_bound()
    }

    fn is_short(&self) -> bool {
        self.shared_percent >= SHORT_PERCENT && self.own_percent >= OWN_PERCENT_MIN
    }

    fn has_spare(&self) -> bool {
        self.shared_percent <= SPARE_PERCENT
    }

    fn is_apply_bound(&self) -> bool {
        self.apply_percent >= APPLY_BOUND_PERCENT && self.has_spare()
    }
}

/// What the controller's leader has measured. The default gives no reason for more groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Measurements {
    /// The CPU use of each node that reports it and can take replicas.
    pub cpu: BTreeMap<u64, CpuUse>,
    /// A node whose disk is more than half full, if there is one.
    pub filling_node: Option<u64>,
    /// The node that leads each group, by gid.
    pub leaders: BTreeMap<u64, u64>,
    /// The cost of each shard's requests per unit of time, indexed by shard. Empty if any is unknown.
    pub traffic: Vec<u64>,
    /// The least traffic that is worth another group.
    pub traffic_min: u64,
}

/// Why a cluster needs more groups. It displays as a clause for the operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    /// A node is short of CPU time, and another one is not.
    Cpu {
        /// The node that is short, and the use of its CPUs in percent.
        short: (u64, u32),
        /// The same for the node with the most to spare.
        spare: (u64, u32),
    },
    /// A leader applies its log as fast as one thread can, and has idle cores.
    Apply {
        /// The leader's node.
        node: u64,
    },
    /// A disk is filling up, and the data is not spread evenly.
    Disk {
        /// The disk's node.
        node: u64,
    },
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Cpu { short: (node, percent), spare: (other, other_percent) } => {
                write!(f, "node {node} uses {percent}% of its CPU and node {other} only {other_percent}%")
            }
            Self::Apply { node } => write!(f, "node {node} applies writes as fast as one core per group can"),
            Self::Disk { node } => {
                write!(f, "the disk of node {node} is over half full and the nodes hold unequal shares")
            }
        }
    }
}

/// Returns the number of groups that would relieve a shortage, and that shortage. The cluster has `nodes`
/// nodes, and `replicas` replicas of each group.
pub(crate) fn assess(
    state: &ShardCtrler,
    nodes: usize,
    replicas: usize,
    measured: &Measurements,
) -> Option<(usize, Shortage)> {
    let groups = state.live_groups().count();
    let step = (1..=nodes).find(|count| (count * replicas.min(nodes)).is_multiple_of(nodes))?;
    let demand = Demand::new(state, measured);
    // Replicas that are uneven only while a node is down must not get groups for good.
    let are_all_up = state.registry().nodes.iter().filter(|record| !record.drained).count() == nodes;
    let is_uneven = !groups.is_multiple_of(step);
    let disk = measured.filling_node.filter(|_| is_uneven).map(|node| Shortage::Disk { node });
    let between_nodes = disk.or_else(|| demand.cpu_shortage()).filter(|_| are_all_up && groups < nodes);
    let shortage = between_nodes.or_else(|| demand.apply_shortage())?;
    Some(((groups + 1).next_multiple_of(step), shortage))
}

/// The traffic of a group.
#[derive(Clone, Copy, Default)]
struct Traffic {
    total: u64,
    /// That of its busiest shard.
    busiest: u64,
    /// That of its pinned shards.
    pinned: u64,
}

struct Demand<'a> {
    state: &'a ShardCtrler,
    measured: &'a Measurements,
    traffic: BTreeMap<u64, Traffic>,
}

impl<'a> Demand<'a> {
    fn new(state: &'a ShardCtrler, measured: &'a Measurements) -> Self {
        let mut traffic = BTreeMap::<u64, Traffic>::new();
        for ((cost, gid), shard) in measured.traffic.iter().zip(&state.latest_config().shards).zip(0..) {
            let group = traffic.entry(*gid).or_default();
            group.total = group.total.saturating_add(*cost);
            group.busiest = group.busiest.max(*cost);
            if state.is_pinned(shard) {
                group.pinned = group.pinned.saturating_add(*cost);
            }
        }
        Self { state, measured, traffic }
    }

    fn cpu_shortage(&self) -> Option<Shortage> {
        let cpu = &self.measured.cpu;
        let (spare, spare_cpu) = cpu
            .iter()
            .min_by_key(|(_, cpu)| cpu.shared_percent)
            .filter(|(_, cpu)| cpu.shared_percent <= IDLE_PERCENT)?;
        let hosted = |node: u64| self.state.live_groups().filter(move |group| group.has_replica_on(node));
        let can_be_relieved = |node: u64| {
            // More groups lighten a follower only by evening out the replicas.
            let is_crowded = hosted(node).count() > hosted(*spare).count();
            hosted(node).any(|group| (is_crowded || self.leads(node, group)) && self.is_worth_dividing(group))
        };
        let (short, short_cpu) = cpu.iter().find(|(node, cpu)| cpu.is_short() && can_be_relieved(**node))?;
        Some(Shortage::Cpu {
            short: (*short, short_cpu.shared_percent),
            spare: (*spare, spare_cpu.shared_percent),
        })
    }

    fn apply_shortage(&self) -> Option<Shortage> {
        let can_be_relieved = |node: u64| {
            self.state.live_groups().any(|group| self.leads(node, group) && self.is_worth_dividing(group))
        };
        let mut cpu = self.measured.cpu.iter();
        let (node, _) = cpu.find(|(node, cpu)| cpu.is_apply_bound() && can_be_relieved(**node))?;
        Some(Shortage::Apply { node: *node })
    }

    fn leads(&self, node: u64, group: &GroupRecord) -> bool {
        self.measured.leaders.get(&group.gid) == Some(&node)
    }

    /// Returns whether a new group could take a quarter of the traffic of `group`, and no existing one will.
    fn is_worth_dividing(&self, group: &GroupRecord) -> bool {
        let traffic = |gid: &u64| self.traffic.get(gid).copied().unwrap_or_default();
        let Traffic { total, busiest, pinned } = traffic(&group.gid);
        let movable = total - busiest.max(pinned);
        let settings = self.state.registry().settings.unwrap_or_default();
        let can_take_shards = |other: &GroupRecord| {
            let leader = self.measured.leaders.get(&other.gid).and_then(|node| self.measured.cpu.get(node));
            traffic(&other.gid).total < total / 2 && leader.is_some_and(CpuUse::has_spare)
        };
        let will_be_rebalanced = settings.rebalances(self.state.latest_config().cluster_version)
            && self.state.live_groups().any(can_take_shards);
        total > self.measured.traffic_min && movable >= total / 4 && !will_be_rebalanced
    }
}
