//! Tests that rebalancing by count is balanced, minimal and independent of the order of groups in a request.

use std::collections::BTreeSet;

use flotilla_shardctrler::api::command::{Join, Kind, Leave, NewGroup};
use flotilla_shardctrler::{Code, Options, rebalance};
use flotilla_shardctrler_testkit::{TestCtrler, assert_balanced, shard_counts};
use proptest::prelude::*;

/// Returns the minimum number of moves by trying every way to distribute the larger quotas. The cost is
/// exponential in the number of groups.
fn min_moves_brute_force(shards: &[u64], live: &BTreeSet<u64>) -> usize {
    let counts: Vec<usize> = shard_counts(shards, live).into_values().collect();
    let floor = shards.len() / live.len();
    let larger = shards.len() % live.len();
    let choices = (0u32..1 << counts.len()).filter(|choice| choice.count_ones() as usize == larger);
    let kept = |choice: u32| -> usize {
        let quota = |group: usize| floor + usize::from(choice & (1 << group) != 0);
        counts.iter().enumerate().map(|(group, count)| quota(group).min(*count)).sum()
    };
    shards.len() - choices.map(kept).max().expect("at least one distribution of quotas exists")
}

/// Returns the minimum number of moves by the formula in the `rebalance` module's documentation.
fn min_moves_formula(shards: &[u64], live: &BTreeSet<u64>) -> usize {
    let counts = shard_counts(shards, live);
    let floor = shards.len() / live.len();
    let larger = shards.len() % live.len();
    let orphans = shards.len() - counts.values().sum::<usize>();
    let excess: usize = counts.values().map(|count| count.saturating_sub(floor)).sum();
    orphans + excess - larger.min(counts.values().filter(|count| **count > floor).count())
}

fn moved<'a>(old: &'a [u64], new: &'a [u64]) -> impl Iterator<Item = (u64, u64)> + 'a {
    old.iter().copied().zip(new.iter().copied()).filter(|(old, new)| old != new)
}

fn groups() -> impl Strategy<Value = BTreeSet<u64>> {
    prop::collection::btree_set(1u64..20, 1..9)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn rebalance_is_balanced_and_minimal(
        shards in prop::collection::vec(0u64..20, 1..60), live in groups(),
    ) {
        let next = rebalance(&shards, &live, |_| false);
        assert_balanced(&next, &live, |_| false);
        let moves = moved(&shards, &next).count();
        prop_assert_eq!(moves, min_moves_brute_force(&shards, &live));
        prop_assert_eq!(moves, min_moves_formula(&shards, &live));
        prop_assert_eq!(rebalance(&next, &live, |_| false), next.clone(), "balanced shards must stay");
        let before = shard_counts(&shards, &live);
        let after = shard_counts(&next, &live);
        for (from, to) in moved(&shards, &next) {
            prop_assert!(after[&to] > before[&to], "g{} received a shard, so its count must grow", to);
            prop_assert!(!live.contains(&from) || after[&from] < before[&from]);
        }
    }

    /// Compares with every assignment of up to six shards to up to four groups. Group 0 has left.
    #[test]
    fn rebalance_around_pins_is_balanced_and_minimal(
        placed in prop::collection::vec((0u64..4, any::<bool>()), 1..7), groups in 1u64..5,
    ) {
        let live: BTreeSet<u64> = (1..=groups).collect();
        let shards: Vec<u64> = placed.iter().map(|(gid, _)| *gid).collect();
        let mut candidates = vec![Vec::new()];
        for (gid, is_pinned) in &placed {
            let owners = if *is_pinned && live.contains(gid) { *gid..=*gid } else { 1..=groups };
            let extend = |prefix: &Vec<u64>| -> Vec<Vec<u64>> {
                owners.clone().map(|owner| [&prefix[..], &[owner]].concat()).collect()
            };
            candidates = candidates.iter().flat_map(extend).collect();
        }
        let cost = |next: &Vec<u64>| {
            let squares = live.iter().map(|gid| next.iter().filter(|owner| *owner == gid).count().pow(2));
            (squares.sum::<usize>(), moved(&shards, next).count())
        };
        let next = rebalance(&shards, &live, |shard| placed[shard as usize].1);
        prop_assert!(candidates.contains(&next), "a pinned shard has moved: {:?}", next);
        prop_assert_eq!(Some(cost(&next)), candidates.iter().map(cost).min());
    }

    #[test]
    fn join_and_leave_move_no_shards_between_remaining_groups(
        count in 1usize..80, old in groups(), new in groups(),
    ) {
        let shards = rebalance(&vec![0; count], &old, |_| false);
        let joined = rebalance(&shards, &(&old | &new), |_| false);
        for (from, to) in moved(&shards, &joined) {
            prop_assert!(old.contains(&from) && !old.contains(&to), "g{} to g{} on a join", from, to);
        }
        let remaining: BTreeSet<u64> = &old - &new;
        if !remaining.is_empty() {
            for (from, to) in moved(&shards, &rebalance(&shards, &remaining, |_| false)) {
                prop_assert!(
                    !remaining.contains(&from) && remaining.contains(&to),
                    "g{} to g{} on a leave",
                    from,
                    to,
                );
            }
        }
    }

    #[test]
    fn group_order_in_request_does_not_matter(
        order in Just((1u64..=6).collect::<Vec<_>>()).prop_shuffle(), shards in 1u32..40,
    ) {
        let run = |order: &[u64]| {
            let mut ctrler = TestCtrler::bootstrapped(Options::default(), shards, 3);
            let groups = order.iter().map(|gid| NewGroup { gid: *gid, nodes: vec![3, 1] }).collect();
            assert_eq!(ctrler.apply(Kind::Join(Join { groups })).code(), Code::Ok);
            let gids = order.iter().copied().filter(|gid| gid % 2 == 0).collect();
            assert_eq!(ctrler.apply(Kind::Leave(Leave { gids })).code(), Code::Ok);
            ctrler.digest()
        };
        prop_assert_eq!(run(&order), run(&[1, 2, 3, 4, 5, 6]));
    }
}

/// Negative test: a round-robin reassignment is balanced, but the move count must show that it is not
/// minimal.
#[test]
fn minimality_check_detects_round_robin_reassignment() {
    let shards = [1, 1, 1, 2, 2, 2, 3, 3, 3];
    let live = BTreeSet::from([1, 2, 3]);
    let round_robin: Vec<u64> = (0..shards.len() as u64).map(|shard| shard % 3 + 1).collect();
    assert_balanced(&round_robin, &live, |_| false);
    assert!(moved(&shards, &round_robin).count() > min_moves_brute_force(&shards, &live));
    assert_eq!(min_moves_brute_force(&shards, &live), 0);
}

#[test]
fn rebalance_without_live_groups_changes_nothing() {
    assert_eq!(rebalance(&[1, 2, 0], &BTreeSet::new(), |_| false), [1, 2, 0]);
}

#[test]
fn rebalance_is_balanced_and_minimal_for_10000_shards_and_200_groups() {
    let mut shards = vec![0; 10_000];
    let joins = [1, 2, 7, 150, 199, 200].map(|last| BTreeSet::from_iter(1..=last));
    let leave = BTreeSet::from_iter((2..=200).step_by(2));
    for live in joins.into_iter().chain([leave]) {
        let next = rebalance(&shards, &live, |_| false);
        assert_balanced(&next, &live, |_| false);
        assert_eq!(moved(&shards, &next).count(), min_moves_formula(&shards, &live), "{live:?}");
        shards = next;
    }
}
