//! Plans shard moves that balance the groups by data size and traffic, not only by shard count.
//!
//! A shard's weight is made of its share of the cluster's bytes (45%), its share of the operations (45%) and
//! a constant per shard (10%). Operations count for less when the cluster is nearly idle. The planner
//! greedily moves shards from the heaviest group to the lightest, until no group is too far above the average
//! or no move would help.
//!
//! - **Termination.** After a move, the target is lighter than the source was by at least
//!   `1 / MARGIN_DIVISOR` of the source's weight. Each move therefore lowers the sum of squares of the group
//!   weights.
//! - **No oscillation.** Planning starts when a group exceeds the average by more than the tolerance, and
//!   stops at half the tolerance. With unchanged weights, an executed plan leaves nothing to plan. When
//!   weights fluctuate by a few percent, no shard moves back and forth, and moves soon stop.
//! - **Few moves.** The planner picks the heaviest shard that takes neither the source below the average nor
//!   the target above it. If there is none, it picks the lightest shard beyond that bound, provided that
//!   moving it helps.
//! - **Determinism.** Arithmetic is on integers, and ties are broken by gid and shard number.
//!
//! A plan is only a proposal. The scheduler executes a few moves at a time and then plans again.

use std::collections::{BTreeMap, BTreeSet};

/// The measured size and traffic of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardUsage {
    /// The total size of the keys and values.
    pub bytes: u64,
    /// Operations per 1000 seconds, as a decaying average.
    pub milli_ops: u64,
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
    /// The size of the shard, which is how much data the move copies.
    pub bytes: u64,
}

/// The range of the group weights, in thousandths of the average weight. 1000 is exactly average.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LoadSpread {
    /// The weight of the heaviest group.
    pub heaviest: u64,
    /// The weight of the lightest group.
    pub lightest: u64,
}

/// A list of shard moves and their expected effect.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BalancePlan {
    /// The moves in the order in which they were planned, which relieves the heaviest groups first.
    pub moves: Vec<PlannedMove>,
    /// The spread before the moves.
    pub before: LoadSpread,
    /// The spread after all moves.
    pub after: LoadSpread,
}

/// The weight of the whole cluster. It is large so that integer division loses little precision.
const TOTAL_WEIGHT: u128 = 1_000_000_000_000;
/// The parts of the total weight for bytes, for operations and for the shard count.
const BYTES_WEIGHT: u128 = TOTAL_WEIGHT * 45 / 100;
const OPS_WEIGHT: u128 = TOTAL_WEIGHT * 45 / 100;
const COUNT_WEIGHT: u128 = TOTAL_WEIGHT / 10;
/// The average traffic per group (200 operations per second) below which the weight of operations is scaled
/// down. Light traffic is not worth moving shards for.
const IDLE_MILLI_OPS: u128 = 200_000;
/// A move must leave the target lighter than the source was by `1 / MARGIN_DIVISOR`, so that the gain exceeds
/// the measurement noise.
const MARGIN_DIVISOR: u64 = 16;

/// Plans moves between the `live` groups if one exceeds the average weight by more than `tolerance_percent`.
///
/// `shards` holds each shard's owner and `loads` its usage, both indexed by shard. A missing usage counts as
/// zero. Shards of groups that are not `Live` are ignored, because Leave reassigns those.
pub fn plan(
    shards: &[u64],
    loads: &[ShardUsage],
    live: &BTreeSet<u64>,
    tolerance_percent: u64,
) -> BalancePlan {
    let weights = weights(shards.len(), live.len(), loads);
    let mut balancer = Balancer::new(shards, &weights, live);
    let before = balancer.spread();
    let limit =
        |percent: u64| balancer.average.saturating_add(balancer.average.saturating_mul(percent) / 100);
    let start = limit(tolerance_percent);
    let stop = limit(tolerance_percent / 2);
    // Continue down to `stop` only if a move from a group above `start` is possible. An overloaded group that
    // no move can relieve must not trigger moves between other groups.
    let mut order: Vec<u32> = balancer.step(start).into_iter().collect();
    while !order.is_empty()
        && let Some(shard) = balancer.step(stop)
    {
        order.push(shard);
    }
    let moves = collect_moves(shards, loads, &balancer.owners, order);
    BalancePlan { moves, before, after: balancer.spread() }
}

fn weights(shards: usize, groups: usize, loads: &[ShardUsage]) -> Vec<u64> {
    let bytes: u128 = loads.iter().map(|load| u128::from(load.bytes)).sum();
    let ops: u128 = loads.iter().map(|load| u128::from(load.milli_ops)).sum();
    let ops = ops.max(IDLE_MILLI_OPS * groups as u128);
    let share =
        |scale: u128, part: u64, total: u128| (scale * u128::from(part)).checked_div(total).unwrap_or(0);
    let weight = |index: usize| {
        let load = loads.get(index).copied().unwrap_or_default();
        let parts = share(BYTES_WEIGHT, load.bytes, bytes) + share(OPS_WEIGHT, load.milli_ops, ops);
        u64::try_from(parts + COUNT_WEIGHT / shards as u128).unwrap_or(u64::MAX)
    };
    (0..shards).map(weight).collect()
}

/// The working state of the planner.
struct Balancer {
    owners: Vec<u64>,
    average: u64,
    /// The groups as (weight, gid), except for the exhausted ones.
    by_weight: BTreeSet<(u64, u64)>,
    /// The groups, as (weight, gid), that have no shard whose move would help.
    exhausted: BTreeSet<(u64, u64)>,
    /// Each group's shards as (weight, shard).
    shards_by_group: BTreeMap<u64, BTreeSet<(u64, u32)>>,
}

impl Balancer {
    fn new(shards: &[u64], weights: &[u64], live: &BTreeSet<u64>) -> Self {
        let mut owned: BTreeMap<u64, BTreeSet<(u64, u32)>> =
            live.iter().map(|gid| (*gid, BTreeSet::new())).collect();
        for ((gid, weight), shard) in shards.iter().zip(weights).zip(0..) {
            if let Some(owned) = owned.get_mut(gid) {
                owned.insert((*weight, shard));
            }
        }
        let sum = |owned: &BTreeSet<(u64, u32)>| owned.iter().map(|(weight, _)| weight).sum::<u64>();
        let by_weight: BTreeSet<(u64, u64)> = owned.iter().map(|(gid, owned)| (sum(owned), *gid)).collect();
        let total: u64 = by_weight.iter().map(|(weight, _)| weight).sum();
        let average = total.checked_div(by_weight.len() as u64).unwrap_or(0);
        Self {
            owners: shards.to_vec(),
            average,
            by_weight,
            exhausted: BTreeSet::new(),
            shards_by_group: owned,
        }
    }

    fn heaviest(&self) -> u64 {
        self.by_weight
            .last()
            .into_iter()
            .chain(self.exhausted.last())
            .map(|(weight, _)| *weight)
            .max()
            .unwrap_or(0)
    }

    fn spread(&self) -> LoadSpread {
        let lightest =
            self.by_weight.first().into_iter().chain(self.exhausted.first()).map(|(weight, _)| *weight).min();
        let thousandths = |weight: u64| {
            let of_average = u128::from(weight) * 1000 / u128::from(self.average.max(1));
            u64::try_from(of_average).unwrap_or(u64::MAX)
        };
        LoadSpread { heaviest: thousandths(self.heaviest()), lightest: thousandths(lightest.unwrap_or(0)) }
    }

    /// Moves one shard from the heaviest group that has a useful move to the lightest group, and returns the
    /// shard. Returns `None` if no such group weighs more than `stop`.
    fn step(&mut self, stop: u64) -> Option<u32> {
        loop {
            let &heavy = self.by_weight.last()?;
            let &light = self.by_weight.first()?;
            if heavy.0 <= stop || heavy.1 == light.1 {
                return None;
            }
            match self.choose_shard(heavy, light) {
                Some((weight, shard)) => {
                    self.move_shard(weight, shard, heavy, light);
                    return Some(shard);
                }
                None => {
                    // This group has no useful move until some group becomes lighter than the current
                    // lightest.
                    self.by_weight.remove(&heavy);
                    self.exhausted.insert(heavy);
                }
            }
        }
    }

    fn choose_shard(&self, (heavy, source): (u64, u64), (light, _): (u64, u64)) -> Option<(u64, u32)> {
        let owned = &self.shards_by_group[&source];
        let headroom = (heavy - self.average.min(heavy)).min(self.average.saturating_sub(light));
        let helps = |weight: u64| weight > 0 && light + weight + (heavy / MARGIN_DIVISOR).max(1) <= heavy;
        let largest = owned.range(..=(headroom, u32::MAX)).next_back().map(|(weight, _)| *weight);
        let fitting = largest.and_then(|weight| owned.range((weight, 0)..).next());
        let beyond = || owned.range((headroom.saturating_add(1), 0)..).next();
        fitting
            .filter(|(weight, _)| helps(*weight))
            .or_else(|| beyond().filter(|(weight, _)| helps(*weight)))
            .copied()
    }

    fn move_shard(&mut self, weight: u64, shard: u32, source: (u64, u64), target: (u64, u64)) {
        for (group, new_weight) in [(source, source.0 - weight), (target, target.0 + weight)] {
            self.by_weight.remove(&group);
            self.by_weight.insert((new_weight, group.1));
        }
        if source.0 - weight < target.0 {
            // The source is now lighter than the lightest group was, so exhausted groups may have a useful
            // move again.
            self.by_weight.append(&mut self.exhausted);
        }
        if let Some(owned) = self.shards_by_group.get_mut(&source.1) {
            owned.remove(&(weight, shard));
        }
        self.shards_by_group.entry(target.1).or_default().insert((weight, shard));
        if let Some(owner) = self.owners.get_mut(shard as usize) {
            *owner = target.1;
        }
    }
}

/// Returns the net moves: a shard that the planner moved twice appears once, and a shard that returned to its
/// owner is omitted.
fn collect_moves(before: &[u64], loads: &[ShardUsage], after: &[u64], order: Vec<u32>) -> Vec<PlannedMove> {
    let mut seen = BTreeSet::new();
    let moved = order.into_iter().filter(|shard| seen.insert(*shard));
    moved
        .map(|shard| {
            let index = shard as usize;
            let bytes = loads.get(index).map_or(0, |load| load.bytes);
            PlannedMove { shard, from: before[index], to: after[index], bytes }
        })
        .filter(|planned| planned.from != planned.to)
        .collect()
}
