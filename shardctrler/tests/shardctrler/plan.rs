//! Planning by weight: it converges, moves little, never swings, and gives the same plan everywhere.

use std::collections::BTreeSet;

use flotilla_shardctrler::plan::{Load, Plan, PlannedMove, plan};
use proptest::prelude::*;

const TOLERANCE: u64 = 20;

fn carry_out(shards: &mut [u64], plan: &Plan) {
    for PlannedMove { shard, from, to, .. } in &plan.moves {
        assert_eq!(shards[*shard as usize], *from, "a shard moves from its owner");
        assert_ne!(from, to);
        shards[*shard as usize] = *to;
    }
}

/// Bytes and operations as they are in life: most shards are alike, some are hot, some are large, some are empty.
fn load() -> impl Strategy<Value = Load> {
    let bytes = prop_oneof![4 => 90u64..110, 2 => 0u64..1000, 1 => 1000u64..20_000, 1 => Just(0)];
    let ops = prop_oneof![4 => 900u64..1100, 2 => 0u64..10_000, 1 => 10_000u64..200_000, 1 => Just(0)];
    (bytes, ops).prop_map(|(bytes, milli_ops)| Load { bytes: bytes << 20, milli_ops })
}

fn cluster() -> impl Strategy<Value = (Vec<u64>, Vec<Load>, BTreeSet<u64>)> {
    (2u64..9, 1usize..120).prop_flat_map(|(groups, shards)| {
        let owners = prop::collection::vec(1..=groups, shards);
        (owners, prop::collection::vec(load(), shards), Just((1..=groups).collect()))
    })
}

/// What each group would weigh, by the same rule written down in another way.
fn weight_of(gid: u64, groups: usize, shards: &[u64], loads: &[Load]) -> f64 {
    let total = |part: fn(&Load) -> u64| loads.iter().map(part).sum::<u64>() as f64;
    let (bytes, ops, count) = (total(|load| load.bytes), total(|load| load.milli_ops), shards.len() as f64);
    let ops = ops.max(200_000.0 * groups as f64);
    let share = |part: u64, whole: f64| if whole > 0.0 { part as f64 / whole } else { 0.0 };
    let one = |load: &Load| 0.45 * share(load.bytes, bytes) + 0.45 * share(load.milli_ops, ops) + 0.1 / count;
    shards.iter().zip(loads).filter(|(owner, _)| **owner == gid).map(|(_, load)| one(load)).sum()
}

fn heaviest(shards: &[u64], loads: &[Load], live: &BTreeSet<u64>) -> f64 {
    live.iter().map(|gid| weight_of(*gid, live.len(), shards, loads)).fold(0.0, f64::max)
}

fn squares(shards: &[u64], loads: &[Load], live: &BTreeSet<u64>) -> f64 {
    live.iter().map(|gid| weight_of(*gid, live.len(), shards, loads).powi(2)).sum()
}

/// The least that can be asked of a plan: one that ends heavy may not have left out a single move that helps a lot.
fn could_do_better(shards: &[u64], loads: &[Load], live: &BTreeSet<u64>) -> bool {
    let weights: Vec<(f64, u64)> =
        live.iter().map(|gid| (weight_of(*gid, live.len(), shards, loads), *gid)).collect();
    let average = weights.iter().map(|(weight, _)| weight).sum::<f64>() / weights.len() as f64;
    let lightest = weights.iter().map(|(weight, _)| *weight).fold(f64::MAX, f64::min);
    let heavy =
        weights.iter().filter(|(weight, _)| *weight > average * (1.0 + TOLERANCE as f64 / 100.0) + 1e-9);
    heavy.into_iter().any(|(heavy, gid)| {
        let alone = |shard: usize| {
            let only: Vec<u64> = (0..shards.len()).map(|at| if at == shard { *gid } else { 0 }).collect();
            weight_of(*gid, live.len(), &only, loads)
        };
        let own = (0..shards.len()).filter(|shard| shards[*shard] == *gid);
        own.map(alone).any(|weight| weight > 0.0 && lightest + weight < heavy * 0.93)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn a_plan_helps_and_leaves_nothing_to_plan((mut shards, loads, live) in cluster()) {
        let began = shards.clone();
        let first = plan(&shards, &loads, &live, TOLERANCE);
        carry_out(&mut shards, &first);
        let moved: BTreeSet<u32> = first.moves.iter().map(|one| one.shard).collect();
        prop_assert_eq!(moved.len(), first.moves.len(), "a shard moves once at most");
        let (before, after) = (squares(&began, &loads, &live), squares(&shards, &loads, &live));
        prop_assert!(first.moves.is_empty() || after < before, "{before} -> {after}");
        prop_assert!(heaviest(&shards, &loads, &live) <= heaviest(&began, &loads, &live) + 1e-9);
        prop_assert!(!could_do_better(&shards, &loads, &live), "{:?}", first);
        let second = plan(&shards, &loads, &live, TOLERANCE);
        prop_assert_eq!(&second.moves, &vec![], "the same weights start nothing new");
        prop_assert_eq!(second.before, first.after);
    }

    // Carried out a few moves at a time, planned anew each time: no shard is sent here and there.
    #[test]
    fn step_by_step_it_arrives_too((mut shards, loads, live) in cluster(), at_a_time in 1usize..5) {
        let whole = plan(&shards, &loads, &live, TOLERANCE).moves.len();
        let mut moves = 0;
        loop {
            let mut next = plan(&shards, &loads, &live, TOLERANCE);
            next.moves.truncate(at_a_time);
            if next.moves.is_empty() {
                break;
            }
            moves += next.moves.len();
            carry_out(&mut shards, &next);
            prop_assert!(moves <= 2 * whole + 8, "{moves} moves step by step, {whole} planned at once");
        }
        prop_assert!(!could_do_better(&shards, &loads, &live));
    }

    // Weights that waver by three parts in a hundred, round after round, as measured ones do.
    #[test]
    fn wavering_weights_come_to_rest((mut shards, loads, live) in cluster(), seeds in prop::collection::vec(any::<u64>(), 40)) {
        let first = plan(&shards, &loads, &live, TOLERANCE);
        carry_out(&mut shards, &first);
        let settled = shards.clone();
        let (mut rounds, mut moved) = (0, BTreeSet::new());
        for seed in seeds {
            let waver = |value: u64, at: usize| {
                let dice = seed.wrapping_mul(2 * at as u64 + 1).wrapping_add(seed >> 7) % 61;
                value - value * 3 / 100 + value * dice / 1000
            };
            let now: Vec<Load> = loads.iter().enumerate().map(|(at, load)| Load {
                bytes: load.bytes, milli_ops: waver(load.milli_ops, at),
            }).collect();
            let next = plan(&shards, &now, &live, TOLERANCE);
            rounds += usize::from(!next.moves.is_empty());
            for one in &next.moves {
                prop_assert!(moved.insert(one.shard), "shard {} goes to and fro, from {settled:?}", one.shard);
            }
            carry_out(&mut shards, &next);
        }
        // A group that ended just below the tolerance, or that nothing could be taken from, may be helped later; then there is rest.
        prop_assert!(rounds <= live.len() + 1, "{rounds} rounds under weights that only waver, from {settled:?}");
    }
}

#[test]
fn equal_shards_and_idle_clusters_are_left_alone() {
    let live = BTreeSet::from([1, 2, 3]);
    let shards: Vec<u64> = (0..64).map(|shard| shard % 3 + 1).collect();
    assert_eq!(plan(&shards, &[], &live, TOLERANCE).moves, []);
    assert_eq!(plan(&shards, &[Load { bytes: 7, milli_ops: 7 }; 64], &live, TOLERANCE).moves, []);
    assert_eq!(plan(&[], &[], &live, TOLERANCE), Plan::default());
    assert_eq!(plan(&[1, 1], &[Load::default(); 2], &BTreeSet::new(), TOLERANCE).moves, []);
}

#[test]
fn what_little_is_asked_of_an_idle_cluster_does_not_move_anything() {
    let live = BTreeSet::from([1, 2]);
    let idle = |shard: u64| Load { bytes: 1 << 20, milli_ops: if shard < 4 { 10_000 } else { 0 } };
    let mut loads: Vec<Load> = (0..8).map(idle).collect();
    let shards = [1, 1, 1, 1, 2, 2, 2, 2];
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
    loads.iter_mut().for_each(|load| load.milli_ops *= 100);
    assert!(!plan(&shards, &loads, &live, TOLERANCE).moves.is_empty());
}

#[test]
fn one_hot_shard_keeps_its_group_and_the_others_leave_it() {
    let mut loads = vec![Load { bytes: 1 << 20, milli_ops: 100_000 }; 8];
    loads[0].milli_ops = 10_000_000;
    let mut shards = vec![1, 1, 1, 1, 2, 2, 2, 2];
    let live = BTreeSet::from([1, 2]);
    let found = plan(&shards, &loads, &live, TOLERANCE);
    assert!(found.moves.iter().all(|one| one.shard != 0 && one.to == 2), "{found:?}");
    assert!(!found.moves.is_empty());
    carry_out(&mut shards, &found);
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
}

#[test]
fn a_new_group_is_filled_from_the_heaviest() {
    let loads: Vec<Load> = (0..40).map(|at| Load { bytes: (1 + at % 4) << 20, milli_ops: 1000 }).collect();
    let mut shards: Vec<u64> = (0..40).map(|at| at % 3 + 1).collect();
    let found = plan(&shards, &loads, &BTreeSet::from([1, 2, 3, 4]), TOLERANCE);
    assert!(found.moves.iter().all(|one| one.to == 4), "{found:?}");
    assert!((6..=11).contains(&found.moves.len()), "about a quarter of 40: {}", found.moves.len());
    carry_out(&mut shards, &found);
    assert!(found.after.heaviest <= 1150 && found.after.lightest >= 800, "{:?}", found.after);
}

/// Far above what it takes, far below what is allowed, so that a busy machine does not fail it.
#[test]
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a test may look at the clock")]
fn a_thousand_groups_and_ten_thousand_shards_take_no_time() {
    let live: BTreeSet<u64> = (1..=1000).collect();
    let mut shards: Vec<u64> = (0..10_000).map(|at| at * at % 97 % 1000 + 1).collect();
    let loads: Vec<Load> = (0..10_000u64)
        .map(|at| Load { bytes: (at * 7919 % 1009) << 20, milli_ops: at * 104_729 % 5003 })
        .collect();
    let start = std::time::Instant::now();
    let found = plan(&shards, &loads, &live, TOLERANCE);
    let took = start.elapsed();
    assert!(took.as_millis() < 1000, "a plan took {took:?}");
    carry_out(&mut shards, &found);
    println!("{} moves in {took:?}: {:?} -> {:?}", found.moves.len(), found.before, found.after);
    assert!(found.after.heaviest <= 1200 && found.after.lightest > 0, "{:?}", found.after);
    assert_eq!(plan(&shards, &loads, &live, TOLERANCE).moves, []);
}
