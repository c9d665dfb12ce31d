//! Tests that the balancing of shards converges, moves few shards and does not oscillate.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_shardctrler::load_balance::{
    BalancePlan, Capacity, PlannedMove, Reason, ShardUsage, Space, Tolerance, plan,
};
use proptest::prelude::*;

const TOLERANCE: Tolerance = Tolerance { percent: 20, traffic_min: 200, bytes_min: 32 };

type Groups = BTreeMap<u64, Capacity>;

fn groups(count: u64) -> Groups {
    (1..=count).map(|gid| (gid, Capacity::default())).collect()
}

/// Returns the shards that each `(count, owner, traffic, bytes)` describes.
fn shards(runs: &[(usize, u64, u64, u64)]) -> Vec<ShardUsage> {
    let run =
        |&(count, owner, traffic, bytes)| vec![ShardUsage { owner, traffic, bytes, is_fixed: false }; count];
    runs.iter().flat_map(run).collect()
}

fn apply(shards: &mut [ShardUsage], moves: &[PlannedMove]) {
    for PlannedMove { shard, from, to, .. } in moves {
        let usage = &mut shards[*shard as usize];
        assert!(usage.owner == *from && from != to && !usage.is_fixed, "shard {shard}: {usage:?}");
        usage.owner = *to;
    }
}

fn execute(shards: &mut [ShardUsage], groups: &Groups) -> BalancePlan {
    let planned = plan(shards, groups, TOLERANCE);
    apply(shards, &planned.moves);
    planned
}

fn totals(shards: &[ShardUsage], groups: &Groups, quantity: fn(&ShardUsage) -> u64) -> Vec<u64> {
    groups.keys().map(|gid| shards.iter().filter(|it| it.owner == *gid).map(quantity).sum()).collect()
}

fn traffic(shards: &[ShardUsage], groups: &Groups) -> Vec<u64> {
    totals(shards, groups, |it| it.traffic)
}

fn busiest(shards: &[ShardUsage], groups: &Groups) -> u64 {
    traffic(shards, groups).into_iter().max().unwrap_or(0)
}

/// Generates realistic clusters: most shards are similar, and a few are hot, large, empty or pinned.
fn cluster() -> impl Strategy<Value = (Vec<ShardUsage>, Groups)> {
    (2u64..9).prop_flat_map(|count| {
        let owner = prop_oneof![3 => 1..=count, 1 => Just(1)];
        let traffic =
            prop_oneof![4 => 900u64..1100, 2 => 0u64..10_000, 1 => 10_000u64..200_000, 2 => 0u64..9];
        let bytes = prop_oneof![4 => 90u64..110, 2 => 0u64..1000, 1 => 1000u64..20_000, 1 => Just(0)];
        let shard = (owner, traffic, bytes, prop::bool::weighted(0.03))
            .prop_map(|(owner, traffic, bytes, is_fixed)| ShardUsage { owner, traffic, bytes, is_fixed });
        (prop::collection::vec(shard, 1..120), Just(groups(count)))
    })
}

/// Returns whether one move would lower the busiest group by a third, and keep its target below that too.
fn has_obvious_move(shards: &[ShardUsage], groups: &Groups) -> bool {
    let traffic = traffic(shards, groups);
    let lightest = traffic.iter().copied().min().unwrap_or(0);
    let busiest = busiest(shards, groups);
    let is_source = |it: &&ShardUsage| {
        !it.is_fixed && groups.keys().zip(&traffic).any(|group| group == (&it.owner, &busiest))
    };
    let average = traffic.iter().sum::<u64>() / traffic.len() as u64;
    let mut peaks =
        shards.iter().filter(is_source).map(|it| (busiest - it.traffic).max(lightest + it.traffic));
    peaks.any(|peak| peak.max(average) * 3 / 2 + TOLERANCE.traffic_min < busiest)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn one_plan_converges_and_never_makes_the_busiest_group_busier((mut shards, groups) in cluster()) {
        let before = busiest(&shards, &groups);
        let first = execute(&mut shards, &groups);
        prop_assert!(busiest(&shards, &groups) <= before.max(TOLERANCE.traffic_min / 2), "{:?}", first);
        prop_assert!(!has_obvious_move(&shards, &groups), "{:?}", first);
        let second = plan(&shards, &groups, TOLERANCE);
        prop_assert_eq!(second.moves, [], "unchanged measurements must cause no further moves");
        prop_assert_eq!(second.before, first.after);
    }

    // The scheduler executes a part of a large plan, and then plans again.
    #[test]
    fn partial_execution_converges((mut shards, groups) in cluster(), batch_size in 2usize..9) {
        let at_once = plan(&shards, &groups, TOLERANCE).moves.len();
        let mut moved = 0;
        while let moves = plan(&shards, &groups, TOLERANCE).moves && !moves.is_empty() {
            let batch = &moves[..batch_size.min(moves.len())];
            apply(&mut shards, batch);
            // The scheduler leaves a shard alone after its move.
            batch.iter().for_each(|it| shards[it.shard as usize].is_fixed = true);
            moved += batch.len();
        }
        prop_assert!(moved <= 2 * at_once + 16, "{moved} moves in batches, {at_once} at once");
    }

    #[test]
    fn no_group_receives_more_than_it_can_bear(
        (shards, mut groups) in cluster(),
        limits in prop::collection::vec((0u64..3000, 0u64..3000, any::<bool>()), 8),
    ) {
        // Each group has a node of its own.
        for ((gid, capacity), (room, excess, is_overloaded)) in groups.iter_mut().zip(limits) {
            let excess_bytes = excess.saturating_sub(2500);
            let room_bytes = if excess_bytes > 0 { 0 } else { room };
            let space = Space { room_bytes, spare_bytes: u64::MAX, excess_bytes };
            *capacity = Capacity { nodes: [(*gid, space)].into(), is_overloaded };
        }
        let moves = plan(&shards, &groups, TOLERANCE).moves;
        for (gid, capacity) in &groups {
            let received = || moves.iter().filter(|it| it.to == *gid);
            let bytes: u64 = received().map(|it| shards[it.shard as usize].bytes).sum();
            prop_assert!(bytes <= capacity.nodes[gid].room_bytes);
            prop_assert!(!capacity.is_overloaded || received().all(|it| it.reason == Reason::Space));
        }
    }

    #[test]
    fn equally_hot_shards_are_spread_with_the_fewest_moves(
        count in 2u64..9,
        hot in 2u64..40,
        cold in 0u64..3,
    ) {
        let groups = groups(count);
        let mut shards = shards(&[(usize::try_from(hot).unwrap(), 1, 1000, 0)]);
        (1..=count).for_each(|gid| shards.extend(self::shards(&[(20, gid, cold, 0)])));
        let moves = execute(&mut shards, &groups).moves;
        let best = hot.div_ceil(count);
        prop_assert!(moves.iter().all(|it| u64::from(it.shard) < hot), "a cold shard moves: {:?}", moves);
        prop_assert!(moves.len() as u64 <= hot - best);
        prop_assert!(busiest(&shards, &groups) <= (best * 1000 + 20 * cold) * 6 / 5);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(400)
    })]

    // Every measurement of traffic is off by up to 5%. The extremes of that differ by more than half the
    // tolerance, which may move a shard back. Fewer than one in 100,000 clusters does, so the seed is fixed.
    #[test]
    fn noise_moves_no_shard_back_and_soon_none_at_all(
        (mut shards, groups) in cluster(),
        seeds in prop::collection::vec(any::<u64>(), 40),
    ) {
        execute(&mut shards, &groups);
        let mut placements = BTreeSet::new();
        for seed in seeds {
            let measure = |(usage, at): (&ShardUsage, u64)| {
                let noise = (seed.wrapping_mul(2 * at + 1) >> 32) % 101;
                ShardUsage { traffic: usage.traffic * (950 + noise) / 1000, ..*usage }
            };
            let measured: Vec<ShardUsage> = shards.iter().zip(0..).map(measure).collect();
            let moves = plan(&measured, &groups, TOLERANCE).moves;
            apply(&mut shards, &moves);
            let placement: Vec<u64> = shards.iter().map(|it| it.owner).collect();
            prop_assert!(moves.is_empty() || placements.insert(placement), "{:?} goes back", moves);
        }
        // Noise can push a group just over the tolerance, which may then enable a move for another one.
        prop_assert!(placements.len() <= groups.len() + 1, "{} plans from noise alone", placements.len());
    }
}

#[test]
fn even_idle_or_empty_cluster_needs_no_moves() {
    for (shards, count) in [
        (shards(&[(21, 1, 700, 700), (21, 2, 700, 700), (22, 3, 700, 700)]), 3),
        (shards(&[(4, 1, 50, 8), (4, 2, 0, 0)]), 2),
        (shards(&[]), 3),
        (shards(&[(2, 1, 1000, 1000)]), 0),
        (shards(&[(2, 1, u64::MAX, u64::MAX), (2, 2, u64::MAX, u64::MAX)]), 2),
    ] {
        let planned = plan(&shards, &groups(count), TOLERANCE);
        assert_eq!((planned.moves, planned.hot_shards), (vec![], vec![]), "{shards:?}");
    }
}

#[test]
fn shard_that_alone_overloads_its_group_is_named_and_moves_nothing() {
    let shards = shards(&[(20, 1, 10, 100), (1, 1, 5000, 100), (21, 2, 10, 100), (21, 3, 10, 100)]);
    let planned = plan(&shards, &groups(3), TOLERANCE);
    assert_eq!((planned.moves, planned.hot_shards), (vec![], vec![20]));
}

#[test]
fn shard_that_saturates_its_leader_is_named_although_the_groups_are_even() {
    let shards = shards(&[(1, 1, 4000, 100), (1, 1, 1000, 100), (2, 2, 2500, 100)]);
    let mut groups = groups(2);
    assert!(plan(&shards, &groups, TOLERANCE).hot_shards.is_empty());
    groups.values_mut().for_each(|capacity| capacity.is_overloaded = true);
    assert_eq!(plan(&shards, &groups, TOLERANCE).hot_shards, [0]);
}

#[test]
fn warm_shards_leave_a_hot_one_that_fits_nowhere_else() {
    let mut shards = shards(&[(1, 1, 10_000, 0), (6, 1, 1000, 0), (5, 2, 1000, 0)]);
    assert_eq!(execute(&mut shards, &groups(2)).moves.len(), 5);
    assert_eq!(traffic(&shards, &groups(2)), [11_000, 10_000]);
}

#[test]
fn smallest_of_equally_busy_shards_moves() {
    let shards = shards(&[(1, 1, 1010, 20), (1, 1, 1000, 0), (1, 1, 1020, 20), (1, 2, 1000, 40)]);
    let moves = plan(&shards, &groups(2), TOLERANCE).moves;
    assert_eq!(moves, [PlannedMove { shard: 1, from: 1, to: 2, reason: Reason::Traffic }]);
}

#[test]
fn large_shards_are_swapped_for_small_ones_if_traffic_is_even() {
    let mut shards = shards(&[(8, 1, 1000, 1000), (8, 2, 1000, 10)]);
    let planned = execute(&mut shards, &groups(2));
    assert!(planned.moves.iter().all(|it| it.reason == Reason::Size), "{planned:?}");
    assert_eq!(traffic(&shards, &groups(2)), [8000, 8000]);
    assert_eq!(totals(&shards, &groups(2), |it| it.bytes), [4040, 4040]);
}

#[test]
fn overload_everywhere_moves_nothing() {
    let shards = shards(&[(8, 1, 1000, 1000), (8, 2, 300, 10)]);
    let overloaded = Capacity { is_overloaded: true, ..Capacity::default() };
    assert_eq!(
        plan(&shards, &[(1, overloaded.clone()), (2, overloaded.clone())].into(), TOLERANCE).moves,
        []
    );
    assert_ne!(plan(&shards, &[(1, overloaded), (2, Capacity::default())].into(), TOLERANCE).moves, []);
}

#[test]
fn shards_leave_a_full_disk_and_do_not_return() {
    let space = |room_bytes, excess_bytes| Space { room_bytes, spare_bytes: 1000, excess_bytes };
    // Both groups are also on node 9. It has no room, but a move between them does not change its data.
    let on = |node, own| Capacity { nodes: [(node, own), (9, space(0, 50))].into(), is_overloaded: false };
    let with = |first, second| Groups::from([(1, on(1, first)), (2, on(2, second))]);
    let mut shards = shards(&[(8, 1, 1000, 100), (8, 2, 1000, 100)]);
    let moves = execute(&mut shards, &with(space(0, 450), space(1000, 0))).moves;
    assert!(moves.len() == 5 && moves.iter().all(|it| it.reason == Reason::Space), "{moves:?}");
    assert_eq!(plan(&shards, &with(space(0, 0), space(1000, 0)), TOLERANCE).moves, []);
    assert_eq!(plan(&shards, &with(space(0, 100), space(0, 100)), TOLERANCE).moves, []);
}

#[test]
fn plan_balances_1000_groups_and_10000_shards() {
    let groups = groups(1000);
    let shard = |at: u64| ShardUsage {
        owner: at * at % 97 + 1,
        traffic: at * 104_729 % 5003,
        bytes: at * 7919 % 1009,
        is_fixed: false,
    };
    let mut shards: Vec<ShardUsage> = (0..10_000).map(shard).collect();
    execute(&mut shards, &groups);
    for totals in [traffic(&shards, &groups), totals(&shards, &groups, |it| it.bytes)] {
        let limit = totals.iter().sum::<u64>().div_ceil(1000) * (100 + TOLERANCE.percent) / 100;
        assert_eq!(totals.iter().find(|total| !(1..=limit).contains(total)), None, "the limit is {limit}");
    }
    assert_eq!(plan(&shards, &groups, TOLERANCE).moves, []);
}
