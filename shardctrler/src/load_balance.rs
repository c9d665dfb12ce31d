//! Which shards to move when groups differ in weight, not only in number.
//!
//! A shard weighs what it takes of the cluster: its share of all bytes, its share of all operations, and a little for being
//! there at all. Where hardly anything is asked, operations weigh little. The plan takes shards from the heaviest group to the lightest until no group is heavier than the average by
//! more than the tolerance, or no move would help.
//!
//! * **It ends.** After a move the taker is lighter than the giver was, by at least one part in `MARGIN_DIVISOR` of that: so the sum of squares
//!   falls with each move.
//! * **It never swings.** Planning begins beyond the tolerance and stops at half of it. Under the same weights a plan that was carried out
//!   leaves nothing to plan; under weights that waver by a few parts in a hundred no shard goes to and fro, and there is rest soon.
//! * **It moves little.** The shard chosen is the largest that takes the giver not below the average and the taker not above it; only if
//!   there is none, the smallest that helps at all.
//! * **Same input, same plan**, everywhere: whole numbers, ties go to the lower number, no hash order.
//!
//! What is planned is not yet ordered: moves are ordered a few at a time, and the next ones are planned anew.

use std::collections::{BTreeMap, BTreeSet};

/// What a shard holds and does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardUsage {
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Operations in a thousand seconds, a decayed average.
    pub milli_ops: u64,
}

/// One move of a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    /// The shard.
    pub shard: u32,
    /// Its owner.
    pub from: u64,
    /// Its new owner.
    pub to: u64,
    /// How many bytes it takes with it.
    pub bytes: u64,
}

/// How evenly the groups are loaded, in thousandths of the average weight.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LoadSpread {
    /// The heaviest group.
    pub heaviest: u64,
    /// The lightest.
    pub lightest: u64,
}

/// What to move, and what it is good for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BalancePlan {
    /// The moves, those that help most first.
    pub moves: Vec<PlannedMove>,
    /// As it is.
    pub before: LoadSpread,
    /// As it will be.
    pub after: LoadSpread,
}

/// Weights are millionths of a millionth of the whole cluster.
const TOTAL_WEIGHT: u128 = 1_000_000_000_000;
/// How much of it is for bytes, for operations and for being there.
const BYTES_WEIGHT: u128 = TOTAL_WEIGHT * 45 / 100;
const OPS_WEIGHT: u128 = TOTAL_WEIGHT * 45 / 100;
const COUNT_WEIGHT: u128 = TOTAL_WEIGHT / 10;
/// Where groups get fewer operations than these on average, in a thousand seconds, it matters little to which of them they go.
const IDLE_MILLI_OPS: u128 = 200_000;
/// The taker must stay lighter than the giver was by one part in so many: what is gained must be more than what weights waver by.
const MARGIN_DIVISOR: u64 = 16;

/// Plans for `shards` (the owner of each) and their loads; shards of groups that are not live are left to Leave.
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
    let (start, stop) = (limit(tolerance_percent), limit(tolerance_percent / 2));
    // A group that is too heavy and cannot be helped is no reason to move anything elsewhere.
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

/// The groups on their scales while a plan is made.
struct Balancer {
    owners: Vec<u64>,
    average: u64,
    /// By weight, then gid.
    by_weight: BTreeSet<(u64, u64)>,
    /// Groups from which nothing can be taken that would help.
    exhausted: BTreeSet<(u64, u64)>,
    /// Of each group: its shards by weight.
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

    /// Moves one shard from the heaviest group from which something can be taken to the lightest; none: there is no such group
    /// above `stop`.
    fn step(&mut self, stop: u64) -> Option<u32> {
        loop {
            let (&heavy, &light) = (self.by_weight.last()?, self.by_weight.first()?);
            if heavy.0 <= stop || heavy.1 == light.1 {
                return None;
            }
            match self.choose_shard(heavy, light) {
                Some((weight, shard)) => {
                    self.move_shard(weight, shard, heavy, light);
                    return Some(shard);
                }
                None => {
                    // As long as no group gets lighter than the lightest, what does not help now will not help later.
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
            // A lighter taker than there was: those that were stuck may find room.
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

// A shard that was carried twice moves once, and one that came back does not move.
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
