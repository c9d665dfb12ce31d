//! Plans the shard moves that even out the groups' traffic and size, or that free a nearly full disk.
//!
//! Traffic and size are two quantities, and one rule balances each of them. For a group above the average,
//! the planner looks for the lowest *level* to which it can bring that group without lifting another one
//! above it. It moves the largest shards that fit first, as MULTIFIT does (Coffman, Garey and Johnson, 1978).
//!
//! - **No oscillation.** A group is relieved only if it exceeds that level by the tolerance, and no target
//!   ends more than half the tolerance above it. To undo a move, measurements must change by the other half.
//! - **Few moves.** Cold shards come last, and stay unless together they carry a quarter of the tolerance. A
//!   group whose excess is one hot shard is left alone.
//! - **The busiest group never gets busier,** except to free a disk. A move for traffic leaves its target
//!   below the source. A move for size must not make its target a busy group, so it may swap two shards.
//! - **Termination.** A step lowers one group and lifts others only below that group's former value. A step
//!   for size never creates an excess of traffic.
//!
//! Arithmetic is on integers, and ties are broken by gid and shard number. A plan is only a proposal: the
//! scheduler may execute its first moves, measure again and make another.

use std::collections::{BTreeMap, BTreeSet};

/// What the planner knows about a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardUsage {
    /// The gid of its owner.
    pub owner: u64,
    /// The cost of its requests per unit of time.
    pub traffic: u64,
    /// Its size.
    pub bytes: u64,
    /// Whether it must stay with its owner.
    pub is_fixed: bool,
}

/// What the nodes of a group can bear. The default has no limits.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Capacity {
    /// The group's part of each of its nodes' space, by node.
    pub nodes: BTreeMap<u64, Space>,
    /// Whether its leader has no CPU to spare. It then receives shards only to free a disk.
    pub is_overloaded: bool,
}

/// Limits on the total size of the shards that move to or from a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// What the node may receive from groups on other nodes.
    pub room_bytes: u64,
    /// What may move between two of its groups, which takes space only during the move.
    pub spare_bytes: u64,
    /// What must leave the node, because its disk is nearly full.
    pub excess_bytes: u64,
}

impl Capacity {
    /// Returns the greatest excess, and its node.
    fn fullest(&self) -> Option<(u64, u64)> {
        self.nodes.iter().map(|(node, space)| (space.excess_bytes, *node)).max()
    }
}

/// The imbalance that is not worth a move: a percentage, but at least an absolute amount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tolerance {
    /// The percentage, for both quantities.
    pub percent: u64,
    /// The amount of traffic, in the unit of [`ShardUsage::traffic`].
    pub traffic_min: u64,
    /// The size.
    pub bytes_min: u64,
}

/// Why a shard moves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// A disk of a group is nearly full.
    Space,
    /// A group has too much of the traffic.
    Traffic,
    /// A group has too much of the data.
    Size,
}

/// One move of a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    /// The shard to move.
    pub shard: u32,
    /// The gid of the shard's current owner.
    pub from: u64,
    /// The gid of the shard's new owner.
    pub to: u64,
    /// Why it moves.
    pub reason: Reason,
}

/// The range of the groups' traffic and size, in thousandths of the average. 1000 is exactly average. A
/// quantity of which every group has less than the tolerated amount does not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoadSpread {
    /// The highest value of either quantity.
    pub heaviest: u64,
    /// The lowest value of either quantity.
    pub lightest: u64,
}

/// A list of shard moves and their expected effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BalancePlan {
    /// The moves, the most urgent first. A shard appears at most once.
    pub moves: Vec<PlannedMove>,
    /// The spread before the moves.
    pub before: LoadSpread,
    /// The spread after all moves.
    pub after: LoadSpread,
    /// The shards that alone have more traffic than a group should, or most of that of an overloaded group,
    /// the busiest first.
    pub hot_shards: Vec<u32>,
}

/// The indexes of the two quantities.
const TRAFFIC: usize = 0;
const BYTES: usize = 1;
/// The most targets, and the most shards for each, that the search for one move tries. The first nearly
/// always fits, so this only bounds the time for a search that fails.
const CANDIDATES_MAX: usize = 16;

/// Plans moves between `groups`, which are keyed by gid. `shards` is indexed by shard. Shards of other groups
/// are ignored, because Leave has reassigned those.
pub fn plan(shards: &[ShardUsage], groups: &BTreeMap<u64, Capacity>, tolerance: Tolerance) -> BalancePlan {
    let mut planner = Planner::new(shards, groups, tolerance);
    let before = planner.spread();
    for (gid, capacity) in groups {
        let excess = capacity.fullest().map_or(0, |(excess, _)| excess);
        let level = planner.groups[gid].totals[BYTES].saturating_sub(excess);
        // Every shard that leaves helps, even if the group does not reach the level.
        while planner.groups[gid].totals[BYTES] > level && planner.move_one(Reason::Space, *gid, level) {}
    }
    while planner.relieve_all(Reason::Traffic) || planner.relieve_all(Reason::Size) {}
    BalancePlan {
        moves: planner.net_moves(),
        before,
        after: planner.spread(),
        hot_shards: planner.hot_shards(),
    }
}

impl Reason {
    fn quantity(self) -> usize {
        if self == Self::Traffic { TRAFFIC } else { BYTES }
    }
}

impl Tolerance {
    fn minimum(self, quantity: usize) -> u64 {
        [self.traffic_min, self.bytes_min][quantity]
    }

    /// Returns the amount by which a group may exceed `level`.
    fn above(self, quantity: usize, level: u64) -> u64 {
        (level.saturating_mul(self.percent) / 100).max(self.minimum(quantity))
    }
}

struct Group {
    capacity: Capacity,
    /// The size of the shards that the plan has moved to the group.
    received_bytes: u64,
    totals: [u64; 2],
    /// For each quantity, the shards that may move, as (value, shard).
    movable: [BTreeSet<(u64, u32)>; 2],
}

struct Planner<'a> {
    shards: &'a [ShardUsage],
    tolerance: Tolerance,
    groups: BTreeMap<u64, Group>,
    /// For each quantity, the groups as (total, gid).
    order: [BTreeSet<(u64, u64)>; 2],
    averages: [u64; 2],
    /// The moves so far. A shard may appear more than once.
    moves: Vec<PlannedMove>,
}

impl<'a> Planner<'a> {
    fn new(shards: &'a [ShardUsage], capacities: &BTreeMap<u64, Capacity>, tolerance: Tolerance) -> Self {
        let empty =
            |capacity| Group { capacity, received_bytes: 0, totals: [0; 2], movable: Default::default() };
        let groups = capacities.iter().map(|(gid, capacity)| (*gid, empty(capacity.clone()))).collect();
        let mut planner = Self {
            shards,
            tolerance,
            groups,
            order: Default::default(),
            averages: [0; 2],
            moves: Vec::new(),
        };
        for (usage, shard) in shards.iter().zip(0..) {
            let values = planner.values(shard);
            let Some(group) = planner.groups.get_mut(&usage.owner) else { continue };
            for (quantity, value) in values.into_iter().enumerate() {
                group.totals[quantity] += value;
                group.movable[quantity].extend((!usage.is_fixed).then_some((value, shard)));
            }
        }
        for quantity in [TRAFFIC, BYTES] {
            let totals = planner.groups.iter().map(|(gid, group)| (group.totals[quantity], *gid));
            planner.order[quantity] = totals.collect();
            let sum: u64 = planner.order[quantity].iter().map(|(total, _)| total).sum();
            planner.averages[quantity] = sum.div_ceil(capacities.len().max(1) as u64);
        }
        planner
    }

    /// Returns the shard's two quantities, limited so that no sum of them overflows.
    fn values(&self, shard: u32) -> [u64; 2] {
        let ShardUsage { traffic, bytes, .. } = self.shards[shard as usize];
        [traffic, bytes].map(|value| value.min(u64::MAX / 4 / self.shards.len() as u64))
    }

    /// Relieves every group that needs it, the heaviest first. Returns whether a shard has moved.
    fn relieve_all(&mut self, reason: Reason) -> bool {
        let planned = self.moves.len();
        let sources: Vec<u64> = self.order[reason.quantity()].iter().rev().map(|(_, gid)| *gid).collect();
        sources.into_iter().for_each(|source| self.relieve(reason, source));
        self.moves.len() > planned
    }

    /// Applies the module's rule to one group.
    fn relieve(&mut self, reason: Reason, source: u64) {
        let quantity = reason.quantity();
        let tolerance = self.tolerance;
        let start = |level: u64| level.saturating_add(tolerance.above(quantity, level));
        let stop = |level: u64| level.saturating_add(tolerance.above(quantity, level) / 2);
        let Group { totals, movable, .. } = &self.groups[&source];
        let total = totals[quantity];
        let largest = movable[quantity].last().map_or(0, |(value, _)| *value);
        let fixed = total - movable[quantity].iter().map(|(value, _)| value).sum::<u64>();
        let ideal = self.averages[quantity].max(largest).max(fixed);
        let slack = tolerance.above(quantity, ideal) / 4;
        if total <= start(ideal) || self.lower_to(reason, source, stop(ideal), slack) {
            return;
        }
        // The shards do not fit that well. Search for the lowest level that they allow.
        let planned = self.moves.len();
        let mut too_low = stop(ideal);
        let mut level = total;
        while level - too_low > (level / 128).max(1) {
            let middle = too_low.midpoint(level);
            if self.lower_to(reason, source, middle, 0) {
                self.undo_from(planned);
                level = middle;
            } else {
                too_low = middle;
            }
        }
        if total > start(level) && !self.lower_to(reason, source, stop(level), slack) {
            self.lower_to(reason, source, level, slack);
        }
    }

    /// Moves shards until `source` is at or below `level`, but omits the last moves if together they gain no
    /// more than `slack`. If the level cannot be reached, it moves none and returns `false`.
    fn lower_to(&mut self, reason: Reason, source: u64, level: u64, slack: u64) -> bool {
        let planned = self.moves.len();
        // Before each step, the number of moves and the source's total.
        let mut steps = Vec::new();
        loop {
            let total = self.groups[&source].totals[reason.quantity()];
            steps.push((self.moves.len(), total));
            if total <= level {
                let enough = steps.partition_point(|(_, earlier)| earlier - total > slack);
                self.undo_from(steps[enough].0);
                return true;
            }
            if !self.move_one(reason, source, level) {
                self.undo_from(planned);
                return false;
            }
        }
    }

    /// Moves one shard from `source` to the lightest group that can take one, and returns whether there was
    /// one. It is the smallest shard that brings the source down to `level`, or else the largest that fits.
    fn move_one(&mut self, reason: Reason, source: u64, level: u64) -> bool {
        let quantity = reason.quantity();
        let movable = &self.groups[&source].movable[quantity];
        let excess = self.groups[&source].totals[quantity] - level;
        let room = |target| self.room(reason, source, target);
        let is_open = |(_, gid): &&(u64, u64)| {
            *gid != source && room(*gid) > 0 && (reason == Reason::Space || !self.is_overloaded(*gid))
        };
        let mut targets = self.order[quantity].iter().filter(is_open).take(CANDIDATES_MAX);
        let found = targets.find_map(|&(total, target)| {
            let room = room(target);
            let fit = if reason == Reason::Space { room } else { level.checked_sub(total)? };
            let sufficient = movable.range((excess, 0)..).take_while(|(value, _)| *value <= fit);
            let others = movable.range(..=((excess - 1).min(fit), u32::MAX)).rev();
            let shards = sufficient.take(CANDIDATES_MAX).chain(others.take(CANDIDATES_MAX));
            let mut shards =
                shards.filter(|(value, shard)| *value > 0 && self.values(*shard)[BYTES] <= room).peekable();
            if reason == Reason::Traffic {
                // Of the shards with about the same traffic, the smallest is the cheapest to move.
                let (best, _) = **shards.peek()?;
                let similar = shards.filter(|(value, _)| value.abs_diff(best) <= best / 16);
                let (_, shard) = similar.min_by_key(|(_, shard)| self.values(*shard)[BYTES])?;
                return Some((*shard, target, None));
            }
            shards.find_map(|&(_, shard)| {
                let needs_swap =
                    reason == Reason::Size && self.traffic_room(target) < self.values(shard)[TRAFFIC];
                let back = if needs_swap { Some(self.shard_to_swap(shard, source, target)?) } else { None };
                Some((shard, target, back))
            })
        });
        let Some((shard, target, back)) = found else { return false };
        self.record(PlannedMove { shard, from: source, to: target, reason });
        if let Some(shard) = back {
            self.record(PlannedMove { shard, from: target, to: source, reason });
        }
        true
    }

    /// Returns a shard of `target` with about the traffic of `shard` but at most half its size.
    fn shard_to_swap(&self, shard: u32, source: u64, target: u64) -> Option<u32> {
        let [traffic, bytes] = self.values(shard);
        let least = traffic - self.traffic_room(target);
        let most = traffic.saturating_add(self.traffic_room(source));
        let similar = self.groups[&target].movable[TRAFFIC].range((least, 0)..=(most, u32::MAX));
        let by_size = similar.take(CANDIDATES_MAX).map(|(_, other)| (self.values(*other)[BYTES], *other));
        let (other_bytes, other) = by_size.min()?;
        (other_bytes <= self.room(Reason::Size, target, source).min(bytes / 2) && !self.is_overloaded(source))
            .then_some(other)
    }

    /// Returns the traffic that a move for size may add to a group: it must neither pass the busiest group
    /// nor come close to needing relief.
    fn traffic_room(&self, gid: u64) -> u64 {
        let average = self.averages[TRAFFIC];
        let busiest = self.order[TRAFFIC].last().map_or(0, |(total, _)| *total);
        let limit = average.saturating_add(self.tolerance.above(TRAFFIC, average) / 2).min(busiest);
        // Below the tolerated amount, no group is busy.
        limit.max(self.tolerance.traffic_min / 2).saturating_sub(self.groups[&gid].totals[TRAFFIC])
    }

    fn is_overloaded(&self, gid: u64) -> bool {
        self.groups[&gid].capacity.is_overloaded
    }

    /// Returns the bytes that may still move from `source` to `target`. Shards that leave the target free
    /// their space only later.
    fn room(&self, reason: Reason, source: u64, target: u64) -> u64 {
        let source = &self.groups[&source].capacity;
        let target = &self.groups[&target];
        let to_free = source.fullest().filter(|_| reason == Reason::Space).map(|(_, node)| node);
        let rooms = target.capacity.nodes.iter().map(|(node, space)| match source.nodes.contains_key(node) {
            true if to_free == Some(*node) => 0,
            true => space.spare_bytes,
            false => space.room_bytes,
        });
        rooms.min().unwrap_or(u64::MAX).saturating_sub(target.received_bytes)
    }

    fn record(&mut self, planned: PlannedMove) {
        self.reassign(planned.shard, planned.from, planned.to);
        self.moves.push(planned);
    }

    /// Takes back all moves after the first `count`.
    fn undo_from(&mut self, count: usize) {
        for PlannedMove { shard, from, to, .. } in self.moves.split_off(count).into_iter().rev() {
            self.reassign(shard, to, from);
        }
    }

    fn reassign(&mut self, shard: u32, from: u64, to: u64) {
        let values = self.values(shard);
        for gid in [from, to] {
            let group = self.groups.get_mut(&gid).expect("shards move only between the planner's groups");
            let change = |sum: u64, value: u64| if gid == to { sum + value } else { sum - value };
            if gid != self.shards[shard as usize].owner {
                group.received_bytes = change(group.received_bytes, values[BYTES]);
            }
            for (quantity, value) in values.into_iter().enumerate() {
                self.order[quantity].remove(&(group.totals[quantity], gid));
                group.totals[quantity] = change(group.totals[quantity], value);
                self.order[quantity].insert((group.totals[quantity], gid));
                if gid == to {
                    group.movable[quantity].insert((value, shard));
                } else {
                    group.movable[quantity].remove(&(value, shard));
                }
            }
        }
    }

    /// Returns one move for each shard that ends in another group, with the reason of its first move.
    fn net_moves(&self) -> Vec<PlannedMove> {
        let mut targets: BTreeMap<u32, u64> = self.moves.iter().map(|it| (it.shard, it.to)).collect();
        let net =
            self.moves.iter().filter_map(|it| Some(PlannedMove { to: targets.remove(&it.shard)?, ..*it }));
        net.filter(|planned| planned.from != planned.to).collect()
    }

    fn spread(&self) -> LoadSpread {
        let mut spread = LoadSpread { heaviest: 1000, lightest: 1000 };
        for (quantity, order) in self.order.iter().enumerate() {
            let thousandths = |total: u64| {
                let of_average = u128::from(total) * 1000 / u128::from(self.averages[quantity]);
                u64::try_from(of_average).unwrap_or(u64::MAX)
            };
            if let Some(((lightest, _), (heaviest, _))) = order.first().zip(order.last())
                && *heaviest > self.tolerance.minimum(quantity)
            {
                spread.heaviest = spread.heaviest.max(thousandths(*heaviest));
                spread.lightest = spread.lightest.min(thousandths(*lightest));
            }
        }
        spread
    }

    fn hot_shards(&self) -> Vec<u32> {
        let average = self.averages[TRAFFIC];
        let limit = |gid: u64| {
            let above_average = average.saturating_add(self.tolerance.above(TRAFFIC, average));
            // A quiet group is not the cause, even if its leader's node has no CPU to spare.
            let most = (self.groups[&gid].totals[TRAFFIC].max(average) / 2).max(self.tolerance.traffic_min);
            if self.is_overloaded(gid) { above_average.min(most) } else { above_average }
        };
        let traffic = |shard: &u32| self.values(*shard)[TRAFFIC];
        let owned = self.shards.iter().zip(0..).filter(|(usage, _)| self.groups.contains_key(&usage.owner));
        let hot = owned.filter(|(usage, shard)| traffic(shard) > limit(usage.owner));
        let mut hot: Vec<u32> = hot.map(|(_, shard)| shard).collect();
        hot.sort_by_key(|shard| std::cmp::Reverse(traffic(shard)));
        hot
    }
}
