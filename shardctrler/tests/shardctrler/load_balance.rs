//! Tests that load-based shard balancing converges, moves few shards and does not oscillate.

use std::collections::BTreeSet;

use flotilla_shardctrler::load_balance::{BalancePlan, PlannedMove, ShardUsage, plan};
use flotilla_test_support::cpu_time::thread_cpu_time;
use proptest::prelude::*;

const TOLERANCE: u64 = 20;

fn apply_plan(shards: &mut [u64], plan: &BalancePlan) {
    for PlannedMove { shard, from, to, .. } in &plan.moves {
        assert_eq!(shards[*shard as usize], *from, "a move must start at the shard's owner");
        assert_ne!(from, to);
        shards[*shard as usize] = *to;
    }
}

/// Generates realistic usage: most shards are similar, and a few are hot, large or empty.
fn load() -> impl Strategy<Value = ShardUsage> {
    let bytes = prop_oneof![4 => 90u64..110, 2 => 0u64..1000, 1 => 1000u64..20_000, 1 => Just(0)];
    let ops = prop_oneof![4 => 900u64..1100, 2 => 0u64..10_000, 1 => 10_000u64..200_000, 1 => Just(0)];
    (bytes, ops).prop_map(|(bytes, milli_ops)| ShardUsage { bytes: bytes << 20, milli_ops })
}

fn cluster() -> impl Strategy<Value = (Vec<u64>, Vec<ShardUsage>, BTreeSet<u64>)> {
    (2u64..9, 1usize..120).prop_flat_map(|(groups, shards)| {
        let owners = prop::collection::vec(1..=groups, shards);
        (owners, prop::collection::vec(load(), shards), Just((1..=groups).collect()))
    })
}

/// Computes a group's weight in floating point, independently of the planner's implementation.
fn weight_of(gid: u64, groups: usize, shards: &[u64], loads: &[ShardUsage]) -> f64 {
    let total = |part: fn(&ShardUsage) -> u64| loads.iter().map(part).sum::<u64>() as f64;
    let bytes = total(|load| load.bytes);
    let ops = total(|load| load.milli_ops);
    let count = shards.len() as f64;
    let ops = ops.max(200_000.0 * groups as f64);
    let share = |part: u64, total: f64| if total > 0.0 { part as f64 / total } else { 0.0 };
    let shard_weight =
        |load: &ShardUsage| 0.45 * share(load.bytes, bytes) + 0.45 * share(load.milli_ops, ops) + 0.1 / count;
    shards.iter().zip(loads).filter(|(owner, _)| **owner == gid).map(|(_, load)| shard_weight(load)).sum()
}

fn heaviest(shards: &[u64], loads: &[ShardUsage], live: &BTreeSet<u64>) -> f64 {
    live.iter().map(|gid| weight_of(*gid, live.len(), shards, loads)).fold(0.0, f64::max)
}

fn sum_of_squares(shards: &[u64], loads: &[ShardUsage], live: &BTreeSet<u64>) -> f64 {
    live.iter().map(|gid| weight_of(*gid, live.len(), shards, loads).powi(2)).sum()
}

/// Returns whether a group above the tolerance has a shard whose move would clearly help. No such move may
/// remain after a plan.
fn has_helpful_move(shards: &[u64], loads: &[ShardUsage], live: &BTreeSet<u64>) -> bool {
    let weights: Vec<(f64, u64)> =
        live.iter().map(|gid| (weight_of(*gid, live.len(), shards, loads), *gid)).collect();
    let average = weights.iter().map(|(weight, _)| weight).sum::<f64>() / weights.len() as f64;
    let lightest = weights.iter().map(|(weight, _)| *weight).fold(f64::MAX, f64::min);
    let heavy =
        weights.iter().filter(|(weight, _)| *weight > average * (1.0 + TOLERANCE as f64 / 100.0) + 1e-9);
    heavy.into_iter().any(|(heavy, gid)| {
        let weight_alone = |shard: usize| {
            let only: Vec<u64> = (0..shards.len()).map(|at| if at == shard { *gid } else { 0 }).collect();
            weight_of(*gid, live.len(), &only, loads)
        };
        let own = (0..shards.len()).filter(|shard| shards[*shard] == *gid);
        own.map(weight_alone).any(|weight| weight > 0.0 && lightest + weight < heavy * 0.93)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn plan_improves_balance_and_is_stable((mut shards, loads, live) in cluster()) {
        let initial = shards.clone();
        let first = plan(&shards, &loads, &live, TOLERANCE);
        apply_plan(&mut shards, &first);
        let moved: BTreeSet<u32> = first.moves.iter().map(|planned| planned.shard).collect();
        prop_assert_eq!(moved.len(), first.moves.len(), "a shard must move at most once");
        let before = sum_of_squares(&initial, &loads, &live);
        let after = sum_of_squares(&shards, &loads, &live);
        prop_assert!(first.moves.is_empty() || after < before, "{before} -> {after}");
        prop_assert!(heaviest(&shards, &loads, &live) <= heaviest(&initial, &loads, &live) + 1e-9);
        prop_assert!(!has_helpful_move(&shards, &loads, &live), "{:?}", first);
        let second = plan(&shards, &loads, &live, TOLERANCE);
        prop_assert_eq!(&second.moves, &vec![], "unchanged weights must cause no further moves");
        prop_assert_eq!(second.before, first.after);
    }

    // Executing a few moves at a time and replanning must not take many more moves than a single plan.
    #[test]
    fn incremental_execution_converges((mut shards, loads, live) in cluster(), batch_size in 1usize..5) {
        let planned_at_once = plan(&shards, &loads, &live, TOLERANCE).moves.len();
        let mut moves = 0;
        loop {
            let mut next = plan(&shards, &loads, &live, TOLERANCE);
            next.moves.truncate(batch_size);
            if next.moves.is_empty() {
                break;
            }
            moves += next.moves.len();
            apply_plan(&mut shards, &next);
            prop_assert!(
                moves <= 2 * planned_at_once + 8,
                "{moves} moves step by step, {planned_at_once} planned at once",
            );
        }
        prop_assert!(!has_helpful_move(&shards, &loads, &live));
    }

    // Traffic fluctuates by 3% in every round, like real measurements.
    #[test]
    fn noisy_loads_cause_no_oscillation(
        (mut shards, loads, live) in cluster(),
        seeds in prop::collection::vec(any::<u64>(), 40),
    ) {
        let first = plan(&shards, &loads, &live, TOLERANCE);
        apply_plan(&mut shards, &first);
        let balanced = shards.clone();
        let mut rounds = 0;
        let mut moved = BTreeSet::new();
        for seed in seeds {
            let jitter = |value: u64, at: usize| {
                let noise = seed.wrapping_mul(2 * at as u64 + 1).wrapping_add(seed >> 7) % 61;
                value - value * 3 / 100 + value * noise / 1000
            };
            let jittered: Vec<ShardUsage> = loads.iter().enumerate().map(|(at, load)| ShardUsage {
                bytes: load.bytes, milli_ops: jitter(load.milli_ops, at),
            }).collect();
            let next = plan(&shards, &jittered, &live, TOLERANCE);
            rounds += usize::from(!next.moves.is_empty());
            for planned in &next.moves {
                prop_assert!(
                    moved.insert(planned.shard),
                    "shard {} moved twice, starting from {balanced:?}",
                    planned.shard,
                );
            }
            apply_plan(&mut shards, &next);
        }
        // Noise can push a group just over the tolerance, or enable a move that did not help before. That may
        // cause a few more rounds of moves, but then they must stop.
        prop_assert!(
            rounds <= live.len() + 1,
            "{rounds} rounds of moves caused by noise alone, starting from {balanced:?}",
        );
    }
}

#[test]
fn balanced_or_empty_cluster_needs_no_moves() {
    let live = BTreeSet::from([1, 2, 3]);
    let shards: Vec<u64> = (0..64).map(|shard| shard % 3 + 1).collect();
    assert_eq!(plan(&shards, &[], &live, TOLERANCE).moves, []);
    assert_eq!(plan(&shards, &[ShardUsage { bytes: 7, milli_ops: 7 }; 64], &live, TOLERANCE).moves, []);
    assert_eq!(plan(&[], &[], &live, TOLERANCE), BalancePlan::default());
    assert_eq!(plan(&[1, 1], &[ShardUsage::default(); 2], &BTreeSet::new(), TOLERANCE).moves, []);
}

#[test]
fn light_traffic_causes_no_moves() {
    let live = BTreeSet::from([1, 2]);
    let idle = |shard: u64| ShardUsage { bytes: 1 << 20, milli_ops: if shard < 4 { 10_000 } else { 0 } };
    let mut loads: Vec<ShardUsage> = (0..8).map(idle).collect();
    let shards = [1, 1, 1, 1, 2, 2, 2, 2];
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
    loads.iter_mut().for_each(|load| load.milli_ops *= 100);
    assert!(!plan(&shards, &loads, &live, TOLERANCE).moves.is_empty());
}

#[test]
fn hot_shard_stays_and_other_shards_move_away() {
    let mut loads = vec![ShardUsage { bytes: 1 << 20, milli_ops: 100_000 }; 8];
    loads[0].milli_ops = 10_000_000;
    let mut shards = vec![1, 1, 1, 1, 2, 2, 2, 2];
    let live = BTreeSet::from([1, 2]);
    let result = plan(&shards, &loads, &live, TOLERANCE);
    assert!(result.moves.iter().all(|planned| planned.shard != 0 && planned.to == 2), "{result:?}");
    assert!(!result.moves.is_empty());
    apply_plan(&mut shards, &result);
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
}

#[test]
fn new_group_is_filled_from_heaviest_groups() {
    let loads: Vec<ShardUsage> =
        (0..40).map(|at| ShardUsage { bytes: (1 + at % 4) << 20, milli_ops: 1000 }).collect();
    let mut shards: Vec<u64> = (0..40).map(|at| at % 3 + 1).collect();
    let result = plan(&shards, &loads, &BTreeSet::from([1, 2, 3, 4]), TOLERANCE);
    assert!(result.moves.iter().all(|planned| planned.to == 4), "{result:?}");
    assert!((6..=11).contains(&result.moves.len()), "about a quarter of 40: {}", result.moves.len());
    apply_plan(&mut shards, &result);
    assert!(result.after.heaviest <= 1150 && result.after.lightest >= 800, "{:?}", result.after);
}

/// The limit is on CPU time, and catches a change of complexity.
#[test]
fn planning_is_fast_for_1000_groups_and_10000_shards() {
    let live: BTreeSet<u64> = (1..=1000).collect();
    let mut shards: Vec<u64> = (0..10_000).map(|at| at * at % 97 % 1000 + 1).collect();
    let loads: Vec<ShardUsage> = (0..10_000u64)
        .map(|at| ShardUsage { bytes: (at * 7919 % 1009) << 20, milli_ops: at * 104_729 % 5003 })
        .collect();
    let start = thread_cpu_time();
    let result = plan(&shards, &loads, &live, TOLERANCE);
    let elapsed = thread_cpu_time() - start;
    assert!(elapsed.as_millis() < 1000, "a plan took {elapsed:?}");
    apply_plan(&mut shards, &result);
    println!("{} moves in {elapsed:?}: {:?} -> {:?}", result.moves.len(), result.before, result.after);
    assert!(result.after.heaviest <= 1200 && result.after.lightest > 0, "{:?}", result.after);
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
}
