//! The load of each node for [`crate::placement`]: its number of replicas, and the fill of its disk.
//!
//! A node's *capacity* is its data plus the free space above the watermark at which its disk is low. Its
//! *fill* is the data in percent of that capacity. Other programs' files and other nodes on the same file
//! system therefore lower the capacity, and a disk that is low on space has a fill of 100.
//!
//! One rule limits every move that is not a repair: afterwards the target's fill must be at least
//! [`MARGIN_PERCENT`] below the source's former fill, where a source counts as at least [`BALANCED_PERCENT`]
//! full. The move back would break that rule, also if the sizes are wrong by less than half of the margin.
//!
//! Reported sizes lag behind replica changes. A source is therefore judged without the replicas that are
//! leaving it, and a target with those and with the full size of the replicas that it is still receiving.

use std::collections::BTreeMap;

use crate::api::Registry;
use crate::api::command::ChangeReplicas;
use crate::load_balance::Space;
use crate::registry::{members_before_change, present_groups};

/// The fill up to which replicas are balanced by number. Above it, they are balanced by fill.
const BALANCED_PERCENT: u64 = 50;
/// The fill above which a node is short of space, so that replicas leave it without delay.
const SHORT_PERCENT: u64 = 85;
/// How far a move must leave its target below the former fill of its source.
const MARGIN_PERCENT: u64 = 10;
/// The fill up to which a node receives shards, and the fill above which shards leave it. The gap keeps them
/// from moving back. Replicas leave earlier, which is usually enough.
const SHARD_TARGET_PERCENT: u64 = 80;
const SHARD_SOURCE_PERCENT: u64 = 90;
const FULL_PERCENT: u64 = 100;

/// What a node reports about its disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskUsage {
    /// The size of the node's replicas and Raft log.
    pub data_bytes: u64,
    /// The free space above the watermark at which the disk is low on space. Negative below that watermark.
    pub spare_bytes: i64,
    /// Each replica's share of `data_bytes`, by gid. A replica that is missing here does not move for space.
    pub replica_bytes: BTreeMap<u64, u64>,
}

impl DiskUsage {
    /// Returns whether the disk is so full that replicas leave it.
    pub fn is_short(&self) -> bool {
        fill_percent(self.data_bytes, self.capacity_bytes()) > SHORT_PERCENT
    }

    /// Returns whether the disk is so full that replicas are balanced by fill instead of by number.
    pub fn is_filling(&self) -> bool {
        fill_percent(self.data_bytes, self.capacity_bytes()) > BALANCED_PERCENT
    }

    /// Returns the limits on shard moves for one of the node's `groups`, which share its space equally.
    pub fn shard_space(&self, groups: u64) -> Space {
        let at_fill = |percent: u64| self.capacity_bytes() / 100 * percent;
        let must_shed = self.data_bytes > at_fill(SHARD_SOURCE_PERCENT);
        Space {
            room_bytes: at_fill(SHARD_TARGET_PERCENT).saturating_sub(self.data_bytes) / groups,
            spare_bytes: u64::try_from(self.spare_bytes).unwrap_or(0) / groups,
            excess_bytes: if must_shed { (self.data_bytes - at_fill(SHORT_PERCENT)) / groups } else { 0 },
        }
    }

    fn capacity_bytes(&self) -> u64 {
        self.data_bytes.saturating_add_signed(self.spare_bytes)
    }
}

fn fill_percent(bytes: u64, capacity_bytes: u64) -> u64 {
    let percent = (100 * u128::from(bytes)).checked_div(capacity_bytes.into());
    percent.and_then(|percent| u64::try_from(percent).ok()).unwrap_or(FULL_PERCENT).min(FULL_PERCENT)
}

/// The load of one node. A node that reports nothing about its disk has unlimited space.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeLoad {
    /// The number of replicas, once the changes in flight have finished.
    pub replicas: usize,
    capacity_bytes: Option<u64>,
    /// The data without the outgoing replicas.
    remaining_bytes: u64,
    /// The data with the outgoing replicas and with complete incoming ones.
    expected_bytes: u64,
}

impl NodeLoad {
    /// Returns the node's fill as the source of a move.
    pub fn fill(&self) -> u64 {
        self.capacity_bytes.map_or(0, |capacity| fill_percent(self.remaining_bytes, capacity))
    }

    /// Returns the node's fill as the target of a replica of `bytes`.
    fn fill_with(&self, bytes: u64) -> u64 {
        let bytes = self.expected_bytes.saturating_add(bytes);
        self.capacity_bytes.map_or(0, |capacity| fill_percent(bytes, capacity))
    }

    /// Returns whether replicas must leave the node without delay.
    pub fn is_short(&self) -> bool {
        self.fill() > SHORT_PERCENT
    }

    /// Returns whether the node stays above the watermark with another replica of `bytes`.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.fill_with(bytes) < FULL_PERCENT
    }

    /// Returns whether a replica of `bytes` may move to `target` although nothing needs repair.
    pub fn may_move(&self, bytes: u64, target: &Self) -> bool {
        target.fill_with(bytes) + MARGIN_PERCENT <= self.fill().max(BALANCED_PERCENT)
    }

    /// Returns whether the node's fill is a reason to move its replica of `bytes`. A replica of less than a
    /// quarter of the average size moves only off a disk that is low on space, where it cannot grow.
    pub fn gains_space_from(&self, bytes: u64) -> bool {
        let is_large = bytes.saturating_mul(4 * self.replicas as u64) >= self.remaining_bytes;
        self.fill() == FULL_PERCENT || (self.fill() > BALANCED_PERCENT && is_large)
    }

    /// Returns a key that is greatest for the node that should give up a replica first.
    pub fn source_rank(&self) -> (u64, usize) {
        (self.fill().max(BALANCED_PERCENT), self.replicas)
    }

    /// Returns a key that is least for the best target of a replica of `bytes`.
    pub fn target_rank(&self, bytes: u64) -> (u64, usize, u64) {
        let fill = self.fill_with(bytes);
        (fill.max(BALANCED_PERCENT), self.replicas, fill)
    }
}

/// The loads of all nodes, and the sizes of the replicas.
pub(crate) struct NodeLoads<'a> {
    disks: &'a BTreeMap<u64, DiskUsage>,
    nodes: BTreeMap<u64, NodeLoad>,
    group_bytes: BTreeMap<u64, u64>,
}

impl<'a> NodeLoads<'a> {
    pub fn new(registry: &Registry, disks: &'a BTreeMap<u64, DiskUsage>) -> Self {
        let without_replicas = |(node, disk): (&u64, &DiskUsage)| {
            let load = NodeLoad {
                replicas: 0,
                capacity_bytes: Some(disk.capacity_bytes()),
                remaining_bytes: disk
                    .replica_bytes
                    .values()
                    .fold(disk.data_bytes, |a, b| a.saturating_sub(*b)),
                expected_bytes: disk.data_bytes,
            };
            (*node, load)
        };
        let nodes = disks.iter().map(without_replicas).collect();
        let mut loads = Self { disks, nodes, group_bytes: BTreeMap::new() };
        for group in present_groups(registry) {
            let complete = members_before_change(group);
            let mut sizes: Vec<u64> =
                complete.filter_map(|replica| loads.replica_bytes(group.gid, replica.node)).collect();
            sizes.sort_unstable();
            let median = sizes.get(sizes.len() / 2).copied().unwrap_or(0);
            loads.group_bytes.insert(group.gid, median);
            for replica in &group.replicas {
                let bytes = loads.replica_bytes(group.gid, replica.node).unwrap_or(0);
                let load = loads.nodes.entry(replica.node).or_default();
                load.replicas += usize::from(group.initialised);
                load.remaining_bytes = load.remaining_bytes.saturating_add(bytes);
                load.expected_bytes = load.expected_bytes.saturating_add(median.saturating_sub(bytes));
            }
        }
        loads
    }

    pub fn of(&self, node: u64) -> NodeLoad {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Returns the size that `node` reports for its replica of group `gid`.
    pub fn replica_bytes(&self, gid: u64, node: u64) -> Option<u64> {
        self.disks.get(&node)?.replica_bytes.get(&gid).copied()
    }

    /// Returns the expected size of a new replica of group `gid`: the median of the existing ones.
    pub fn group_bytes(&self, gid: u64) -> u64 {
        self.group_bytes.get(&gid).copied().unwrap_or(0)
    }

    /// Accounts for a change that is not in the registry yet.
    pub fn record(&mut self, change: &ChangeReplicas) {
        let added = self.group_bytes(change.gid);
        let removed = self.replica_bytes(change.gid, change.remove).unwrap_or(0);
        let target = self.nodes.entry(change.add).or_default();
        target.replicas += 1;
        target.expected_bytes = target.expected_bytes.saturating_add(added);
        let source = self.nodes.entry(change.remove).or_default();
        source.replicas = source.replicas.saturating_sub(1);
        source.remaining_bytes = source.remaining_bytes.saturating_sub(removed);
    }
}
