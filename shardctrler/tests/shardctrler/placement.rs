//! Tests of replica placement and leader balancing: for any cluster and node health, the proposed changes are
//! safe and justified, and applying them repeatedly converges.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_shardctrler::api::command::ChangeReplicas;
use flotilla_shardctrler::api::{ChangeCause, GroupRecord, NodeRecord, Registry, Replica, ReplicaChange};
use flotilla_shardctrler::leader_balance::{self, GroupLeader, LeaderTransfer, Speeds};
use flotilla_shardctrler::placement::{self, Health, Observations, PlacementPlan, StoppedReplicaHealth};
use proptest::prelude::*;

fn observed(health: &BTreeMap<u64, Health>, stopped: &StoppedReplicaHealth) -> Observations {
    Observations { health: health.clone(), stopped: stopped.clone(), ..Observations::default() }
}

/// Calls `placement::plan` with no deferred changes and no stopped replicas.
fn plan(registry: &Registry, health: &BTreeMap<u64, Health>, changes_max: usize) -> PlacementPlan {
    placement::plan(registry, &observed(health, &StoppedReplicaHealth::new()), changes_max, |_| None)
}

#[test]
fn excluded_node_gets_no_replica_and_keeps_its_own() {
    let mut registry = registry_of(3, vec![group(1, &[1]), group(2, &[1])]);
    let health = all_alive(3);
    let mut excluded = StoppedReplicaHealth::new();
    placement::exclude_targets(&registry, &mut excluded, |node| node <= 2);
    let balanced_to = |stopped| {
        placement::balance(&registry, &observed(&health, stopped), |_, _| false).map(|change| change.add)
    };
    let none = StoppedReplicaHealth::new();
    assert_eq!((balanced_to(&none), balanced_to(&excluded)), (Some(2), Some(3)));
    assert_eq!(placement::plan(&registry, &observed(&health, &excluded), 1, |_| None).changes, []);
    registry.nodes[0].drained = true;
    let drained_to =
        |stopped| placement::plan(&registry, &observed(&health, stopped), 1, |_| None).changes[0].add;
    assert_eq!((drained_to(&none), drained_to(&excluded)), (2, 3));
}

/// Calls `placement::balance` with no stopped replicas.
fn balance(
    registry: &Registry,
    health: &BTreeMap<u64, Health>,
    is_leader: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<ChangeReplicas> {
    placement::balance(registry, &observed(health, &StoppedReplicaHealth::new()), is_leader)
}

/// Calls `leader_balance::plan_transfers` with replicas that are all fast and able to lead.
fn plan_transfers(
    registry: &Registry,
    leaders: &BTreeMap<u64, GroupLeader>,
    pinned: &BTreeSet<u64>,
    transfers_max: usize,
) -> Vec<LeaderTransfer> {
    leader_balance::plan_transfers(registry, leaders, pinned, &Speeds::default(), |_, _| true, transfers_max)
}

/// Generates a registry with random zones (0 means no zone), drained nodes and replica sets.
pub fn cluster() -> impl Strategy<Value = Registry> {
    let node = (0u8..4, prop::bool::weighted(0.15));
    let group = (1usize..6, any::<prop::sample::Index>(), any::<u64>());
    (prop::collection::vec(node, 1..9), prop::collection::vec(group, 1..7)).prop_map(|(nodes, groups)| {
        let record = |(at, (zone, drained)): (usize, (u8, bool))| NodeRecord {
            node: at as u64 + 1,
            disk: at as u64 + 1,
            zone: if zone == 0 { String::new() } else { format!("z{zone}") },
            drained,
            ..NodeRecord::default()
        };
        let nodes: Vec<_> = nodes.into_iter().enumerate().map(record).collect();
        let count = nodes.len();
        let group = |(gid, (size, first, step)): (usize, (usize, prop::sample::Index, u64))| {
            let step = 1 + step as usize % count;
            let picked = (0..size).map(|at| ((first.index(count) + at * step) % count) as u64 + 1);
            let picked: BTreeSet<u64> = picked.collect();
            let replicas =
                picked.into_iter().map(|node| Replica { node, member: gid as u64 * 100 + node, disk: node });
            GroupRecord {
                gid: gid as u64,
                replicas: replicas.collect(),
                initialised: true,
                ..GroupRecord::default()
            }
        };
        let groups = groups.into_iter().enumerate().map(group).collect();
        Registry { revision: 1, nodes, groups, next_member: 10_000, ..Registry::default() }
    })
}

pub fn health() -> impl Strategy<Value = BTreeMap<u64, Health>> {
    let health = prop_oneof![6 => Just(Health::Alive), 1 => Just(Health::Suspect), 1 => Just(Health::Lost)];
    prop::collection::vec(health, 9).prop_map(|all| (1..).zip(all).collect())
}

pub fn apply_change(registry: &mut Registry, change: &ChangeReplicas) {
    let member = registry.next_member;
    registry.next_member += 1;
    let group = registry.groups.iter_mut().find(|group| group.gid == change.gid).expect("the group exists");
    let removals: Vec<Replica> =
        group.replicas.extract_if(.., |replica| replica.node == change.remove).collect();
    if change.add != 0 {
        group.replicas.push(Replica { node: change.add, member, disk: change.add });
    }
    group.change = Some(ReplicaChange {
        adding_node: change.add,
        removing: removals,
        first_new_member: member,
        ..ReplicaChange::default()
    });
}

/// Counts the pairs of replicas that share a zone.
pub fn zone_conflicts(registry: &Registry, group: &GroupRecord) -> usize {
    let zones: Vec<&str> = group
        .replicas
        .iter()
        .map(|r| registry.node(r.node).expect("in the registry").zone.as_str())
        .collect();
    let named: Vec<_> = zones.iter().filter(|zone| !zone.is_empty()).collect();
    named.iter().enumerate().map(|(at, zone)| named[..at].iter().filter(|other| *other == zone).count()).sum()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn proposed_changes_are_safe_and_justified(registry in cluster(), health in health(), max in 0usize..4) {
        let plan = plan(&registry, &health, max);
        prop_assert!(plan.changes.len() <= max);
        let groups: BTreeSet<u64> = plan.changes.iter().map(|change| change.gid).collect();
        prop_assert_eq!(groups.len(), plan.changes.len(), "at most one change per group");
        for change in &plan.changes {
            let group = registry.group(change.gid).expect("the group exists");
            prop_assert!(
                group.has_replica_on(change.remove) && !group.has_replica_on(change.add),
                "{:?}",
                change,
            );
            prop_assert_eq!(health[&change.add], Health::Alive);
            prop_assert!(!registry.node(change.add).expect("in the registry").drained);
            let alive = |node: u64| health[&node] == Health::Alive;
            let remaining =
                group.replicas.iter().filter(|replica| replica.node != change.remove && alive(replica.node));
            let voters = group.replicas.iter().filter(|replica| alive(replica.node)).count();
            prop_assert!(2 * voters > group.replicas.len(), "a group without a quorum must not be changed");
            prop_assert!(
                2 * (remaining.count() + 1) > group.replicas.len(),
                "the group would lose its quorum",
            );
            let reason = match change.cause() {
                ChangeCause::Lost => health[&change.remove] == Health::Lost,
                ChangeCause::Drain => registry.node(change.remove).expect("in the registry").drained,
                ChangeCause::Zone => {
                    let mut after = registry.clone();
                    apply_change(&mut after, change);
                    zone_conflicts(&after, after.group(change.gid).expect("in the registry"))
                        < zone_conflicts(&registry, group)
                }
                _ => false,
            };
            prop_assert!(reason, "{:?}", change);
        }
        let hosting: BTreeSet<u64> =
            registry.groups.iter().flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
        let alive = registry.nodes.iter().filter(|node| health[&node.node] == Health::Alive).count();
        let counted = registry.nodes.iter()
            .filter(|node| health[&node.node] == Health::Alive || hosting.contains(&node.node)).count();
        prop_assert!(
            2 * alive > counted || plan.changes.is_empty(),
            "changes were planned with at most half of the nodes reachable",
        );
    }

    #[test]
    fn repair_converges_and_replaces_every_bad_replica(mut registry in cluster(), health in health()) {
        let replicas: usize = registry.groups.iter().map(|group| group.replicas.len()).sum();
        let zones_before: usize = registry.groups.iter().map(|group| zone_conflicts(&registry, group)).sum();
        let mut done = 0;
        loop {
            let next = plan(&registry, &health, 2);
            if next.changes.is_empty() {
                break;
            }
            for change in &next.changes {
                apply_change(&mut registry, change);
                done += 1;
            }
            let running = next.changes.len();
            prop_assert!(
                running + plan(&registry, &health, 2).changes.len() <= 2,
                "more than two changes are in flight",
            );
            registry.groups.iter_mut().for_each(|group| group.change = None);
            prop_assert!(done <= 2 * replicas + zones_before, "the planner does not converge");
        }
        for group in &registry.groups {
            let alive = |node: u64| health[&node] == Health::Alive;
            let quorum = 2 * group.replicas.iter().filter(|r| alive(r.node)).count() > group.replicas.len();
            let is_target =
                |node: &&NodeRecord| alive(node.node) && !node.drained && !group.has_replica_on(node.node);
            let free: Vec<&NodeRecord> = registry.nodes.iter().filter(is_target).collect();
            let bad = |r: &&Replica| {
                health[&r.node] == Health::Lost || registry.node(r.node).expect("in the registry").drained
            };
            let too_few_reachable =
                plan(&registry, &health, 2).blockers.iter().any(|blocker| blocker.contains("are reachable"));
            if quorum && !free.is_empty() && !too_few_reachable {
                prop_assert_eq!(
                    group.replicas.iter().find(bad),
                    None,
                    "a lost or drained replica was not replaced",
                );
            }
        }
    }

    #[test]
    fn replica_balancing_converges_with_minimal_moves(mut registry in cluster(), zones in any::<bool>()) {
        for node in &mut registry.nodes {
            node.drained = false;
            if !zones {
                node.zone.clear();
            }
        }
        let health = registry.nodes.iter().map(|node| (node.node, Health::Alive)).collect();
        while let Some(change) = plan(&registry, &health, 1).changes.first() {
            apply_change(&mut registry, change);
            registry.groups.iter_mut().for_each(|group| group.change = None);
        }
        let before = replica_counts(&registry);
        let mut moves = 0;
        while let Some(change) = balance(&registry, &health, |_, _| false) {
            let shared = |registry: &Registry| {
                zone_conflicts(registry, registry.group(change.gid).expect("in the registry"))
            };
            let loads = replica_counts(&registry);
            let before = shared(&registry);
            let load = |node: u64| loads[node as usize - 1];
            prop_assert!(
                change.gid != 0 && load(change.remove) >= load(change.add) + 2,
                "{:?} in {:?}",
                change,
                loads,
            );
            apply_change(&mut registry, &change);
            registry.groups.iter_mut().for_each(|group| group.change = None);
            prop_assert!(shared(&registry) <= before, "more replicas share a zone");
            prop_assert!(
                plan(&registry, &health, 2).changes.is_empty(),
                "the repair planner would undo the move",
            );
            moves += 1;
            prop_assert!(moves <= 100, "the planner does not converge");
        }
        if !zones {
            let total: usize = before.iter().sum();
            let min = total / before.len();
            let max = total.div_ceil(before.len());
            let after = replica_counts(&registry);
            prop_assert!(after.iter().all(|count| (min..=max).contains(count)), "{:?}", after);
            let too_many: usize = before.iter().map(|count| count.saturating_sub(max)).sum();
            let too_few: usize = before.iter().map(|count| min.saturating_sub(*count)).sum();
            prop_assert_eq!(moves, too_many.max(too_few));
        }
    }

    #[test]
    fn leader_balancing_converges(
        registry in cluster(), picks in prop::collection::vec(any::<prop::sample::Index>(), 7),
        loads in prop::collection::vec(prop::option::weighted(0.95, 0u64..1000), 7),
    ) {
        let mut leaders: BTreeMap<u64, GroupLeader> =
            registry.groups.iter().zip(picks.iter().zip(&loads)).map(|(group, (pick, load))| {
                let node = group.replicas[pick.index(group.replicas.len())].node;
                (group.gid, GroupLeader { node, load: *load })
            }).collect();
        let pinned = BTreeSet::new();
        let concurrent = plan_transfers(&registry, &leaders, &pinned, 4);
        let groups: BTreeSet<u64> = concurrent.iter().map(|transfer| transfer.gid).collect();
        prop_assert_eq!(groups.len(), concurrent.len(), "two transfers for one group: {:?}", concurrent);
        let mut moves = 0;
        loop {
            let next = plan_transfers(&registry, &leaders, &pinned, 1);
            let Some(transfer) = next.first() else { break };
            let group = registry.group(transfer.gid).expect("in the registry");
            prop_assert!(group.has_replica_on(transfer.to) && leaders[&transfer.gid].node == transfer.from);
            let for_count = leader_count(&leaders, transfer.from)
                > leader_count(&leaders, transfer.to) + weight(transfer.gid);
            let heavier = |leaders: &BTreeMap<u64, GroupLeader>| {
                Some(leader_load(leaders, transfer.from)?.max(leader_load(leaders, transfer.to)?))
            };
            let before = heavier(&leaders);
            leaders.get_mut(&transfer.gid).expect("the group has a leader").node = transfer.to;
            if !for_count && !registry.node(transfer.from).expect("in the registry").drained {
                prop_assert!(
                    before.is_some() && heavier(&leaders) < before,
                    "the transfer gained nothing: {:?}",
                    transfer,
                );
            }
            moves += 1;
            prop_assert!(moves <= 200, "the planner does not converge");
        }
        loop {
            let next = plan_transfers(&registry, &leaders, &pinned, 2);
            let Some(first) = next.first() else { break };
            let heavier = |leaders: &BTreeMap<u64, GroupLeader>| {
                Some(leader_load(leaders, first.from)?.max(leader_load(leaders, first.to)?))
            };
            let before = heavier(&leaders);
            let is_swap = next.len() == 2 && (next[1].to, next[1].from) == (first.from, first.to)
                && next.iter().all(|transfer| transfer.gid != 0);
            for transfer in &next {
                leaders.get_mut(&transfer.gid).expect("the group has a leader").node = transfer.to;
            }
            prop_assert!(!is_swap || heavier(&leaders) < before, "the swap gained nothing: {:?}", next);
            moves += next.len();
            prop_assert!(moves <= 200, "the planner does not converge");
        }
        for (gid, GroupLeader { node, load: own }) in &leaders {
            let group = registry.group(*gid).expect("in the registry");
            let others = group.replicas.iter().map(|replica| replica.node);
            for other in others.filter(|node| !registry.node(*node).expect("in the registry").drained) {
                let from_count = leader_count(&leaders, *node);
                let to_count = leader_count(&leaders, other);
                prop_assert!(
                    from_count <= to_count + weight(*gid),
                    "the leader of group {} should have moved to node {}",
                    gid,
                    other,
                );
                let drained = registry.node(*node).expect("in the registry").drained;
                prop_assert!(!drained || other == *node, "a drained node leads");
                if from_count == to_count + weight(*gid)
                    && let (Some(own), Some(from), Some(to)) =
                        (*own, leader_load(&leaders, *node), leader_load(&leaders, other))
                {
                    let after = (from - own).max(to + own);
                    prop_assert!(
                        after + from / 8 >= from,
                        "moving the leader of group {} to node {} would lower the peak load",
                        gid,
                        other,
                    );
                }
            }
        }
    }
}

/// Returns the number of replicas on each node.
fn replica_counts(registry: &Registry) -> Vec<usize> {
    let count =
        |node: &NodeRecord| registry.groups.iter().filter(|group| group.has_replica_on(node.node)).count();
    registry.nodes.iter().map(count).collect()
}

#[test]
fn balancing_moves_followers_first_and_pauses_for_suspect_nodes() {
    let registry = registry_of(4, (0..=3).map(|gid| group(gid, &[1, 2, 3])).collect());
    let mut health = all_alive(4);
    let next = |health: &BTreeMap<u64, Health>, leader: u64| {
        let change = balance(&registry, health, |_, node| node == leader);
        change.map(|change| (change.gid, change.add, change.remove))
    };
    assert_eq!(next(&health, 1), Some((1, 4, 2)));
    assert_eq!(next(&health, 2), Some((1, 4, 1)));
    for suspect in [3, 4] {
        health.insert(suspect, Health::Suspect);
        assert_eq!(next(&health, 1), None, "node {suspect} is suspect");
        health.insert(suspect, Health::Alive);
    }
}

/// The controller's leader counts half.
fn weight(gid: u64) -> usize {
    if gid == 0 { 1 } else { 2 }
}

/// Returns the total weight of the groups that `node` leads.
fn leader_count(leaders: &BTreeMap<u64, GroupLeader>, node: u64) -> usize {
    leaders.iter().filter(|(_, leader)| leader.node == node).map(|(gid, _)| weight(*gid)).sum()
}

/// Returns the total load of the groups that `node` leads, or `None` if any of them is unmeasured.
fn leader_load(leaders: &BTreeMap<u64, GroupLeader>, node: u64) -> Option<u64> {
    leaders.values().filter(|leaders| leaders.node == node).map(|leaders| leaders.load).sum()
}

#[test]
fn busy_leader_is_isolated_once_all_loads_are_known() {
    let registry = registry_of(2, (1..=3).map(|gid| group(gid, &[1, 2])).collect());
    let next = |idle: Option<u64>| {
        let leaders = [(1, 1, Some(900)), (2, 1, Some(300)), (3, 2, idle)];
        let leaders = leaders.map(|(gid, node, load)| (gid, GroupLeader { node, load })).into();
        let transfers = plan_transfers(&registry, &leaders, &BTreeSet::new(), 4);
        transfers.iter().map(|item| (item.gid, item.from, item.to)).collect::<Vec<_>>()
    };
    assert_eq!(next(Some(100)), [(2, 1, 2)], "the node loads become 900 and 400");
    assert!(next(Some(800)).is_empty(), "lowering the peak load from 1200 to 1100 is too small a gain");
    assert!(next(None).is_empty(), "an unmeasured node may be equally busy");
}

#[test]
fn busy_leaders_are_separated_by_a_swap() {
    let registry = registry_of(2, (1..=4).map(|gid| group(gid, &[1, 2])).collect());
    let next = |second, pinned: &[u64], max| {
        let leaders = [(1, 1, 900), (2, 1, second), (3, 2, 30), (4, 2, 10)];
        let leaders = leaders.map(|(gid, node, load)| (gid, GroupLeader { node, load: Some(load) })).into();
        let pinned = pinned.iter().copied().collect();
        let transfers = plan_transfers(&registry, &leaders, &pinned, max);
        transfers.iter().map(|item| (item.gid, item.to)).collect::<Vec<_>>()
    };
    assert_eq!(next(800, &[], 4), [(2, 2), (4, 1)], "one swap gives loads of 910 and 830");
    assert_eq!(next(800, &[1, 4], 4), [(2, 2), (3, 1)], "pinned groups are not swapped");
    assert!(next(800, &[], 1).is_empty(), "a swap needs two transfers");
    assert!(next(100, &[], 4).is_empty(), "lowering the peak load from 1000 to 910 is too small a gain");
}

#[test]
fn leaders_move_along_a_chain_to_a_node_that_shares_no_group() {
    let groups = vec![group(0, &[3]), group(1, &[1]), group(2, &[1, 2]), group(3, &[2, 3])];
    let registry = registry_of(3, groups);
    let next = |controller: Option<GroupLeader>, pinned: &[u64]| {
        let leaders =
            [(1, 1), (2, 1), (3, 2)].map(|(gid, node)| (gid, GroupLeader { node, load: Some(100) }));
        let mut leaders: BTreeMap<u64, GroupLeader> = leaders.into();
        leaders.extend(controller.map(|leader| (0, leader)));
        let pinned = pinned.iter().copied().collect();
        let transfers = plan_transfers(&registry, &leaders, &pinned, 4);
        transfers.iter().map(|item| (item.gid, item.to)).collect::<Vec<_>>()
    };
    let on_node_3 = |load| Some(GroupLeader { node: 3, load });
    assert_eq!(next(None, &[]), [(2, 2), (3, 3)], "the nodes lead 2, 1 and 0 groups");
    assert!(next(None, &[3]).is_empty(), "a pinned group breaks the chain");
    assert_eq!(next(on_node_3(None), &[]), [(2, 2), (3, 3)], "node 3 leads only the controller");
}

/// Six nodes, and groups on three consecutive ones each. It tries every choice of leaders, with any two
/// groups busy and with all of them.
#[test]
fn busy_groups_end_up_on_different_nodes_wherever_their_leaders_start() {
    let hosts = |gid: u64| [0, 1, 2].map(|step| 1 + (gid + step) % 6);
    let groups = (0..=6).map(|gid| group(gid, &hosts(gid))).collect();
    let registry = registry_of(6, groups);
    for (choice, busy) in (0..3usize.pow(7)).zip([&[1, 2][..], &[1, 3], &[1, 2, 3, 4, 5, 6]].iter().cycle()) {
        let leader = |gid: u64| {
            let node = hosts(gid)[choice / 3usize.pow(gid as u32) % 3];
            (gid, GroupLeader { node, load: Some(if busy.contains(&gid) { 5000 } else { 200 }) })
        };
        let mut leaders: BTreeMap<_, _> = (0..=6).map(leader).collect();
        for _ in 0..4 {
            for transfer in plan_transfers(&registry, &leaders, &BTreeSet::new(), 4) {
                leaders.entry(transfer.gid).and_modify(|leader| leader.node = transfer.to);
            }
        }
        assert_eq!(plan_transfers(&registry, &leaders, &BTreeSet::new(), 4), [], "{leaders:?}");
        let nodes: BTreeSet<u64> = busy.iter().map(|gid| leaders[gid].node).collect();
        assert_eq!(nodes.len(), busy.len(), "{leaders:?}");
    }
}

#[test]
fn busy_leaders_are_separated_by_a_cycle_if_no_two_nodes_can_swap() {
    let groups = [(1, [1, 2]), (2, [1, 2]), (3, [2, 3]), (4, [2, 3]), (5, [3, 1]), (6, [3, 1])];
    let leader = |(gid, [node, _]): (u64, [u64; 2])| {
        (gid, GroupLeader { node, load: Some(if gid < 3 { 900 } else { 10 }) })
    };
    let leaders = groups.map(leader).into();
    let groups = groups.map(|(gid, nodes)| group(gid, &nodes)).into();
    let registry = registry_of(3, groups);
    let transfers = plan_transfers(&registry, &leaders, &BTreeSet::new(), 4);
    assert_eq!(transfers.iter().map(|it| (it.gid, it.to)).collect::<Vec<_>>(), [(1, 2), (3, 3), (5, 1)]);
}

#[test]
fn leaders_leave_a_slow_node_and_go_to_one_only_if_they_must() {
    let groups = (1..=3).map(|gid| group(gid, &[1, 2, 3])).collect();
    let mut registry = registry_of(3, groups);
    let next = |registry: &Registry, nodes: [u64; 3], pinned: &[u64], speeds: &Speeds| {
        let leaders = (1..).zip(nodes.map(|node| GroupLeader { node, load: Some(1) })).collect();
        let pinned = pinned.iter().copied().collect();
        let transfers = leader_balance::plan_transfers(registry, &leaders, &pinned, speeds, |_, _| true, 4);
        transfers.iter().map(|item| (item.gid, item.to)).collect::<Vec<_>>()
    };
    let slow = Speeds { slow: [(1, 3), (2, 3), (3, 3)].into(), ..Speeds::default() };
    assert_eq!(next(&registry, [1, 2, 3], &[], &slow), [(3, 1)]);
    assert_eq!(next(&registry, [1, 2, 3], &[3], &slow), [], "an operator chose node 3");
    assert_eq!(next(&registry, [1, 2, 1], &[], &slow), []);
    let backing_off = Speeds { backing_off: [3].into(), ..Speeds::default() };
    assert_eq!(next(&registry, [1, 2, 1], &[], &backing_off), []);
    assert_eq!(next(&registry, [1, 2, 3], &[], &backing_off), []);
    let all_tried = Speeds { backing_off: [1, 2].into(), ..slow.clone() };
    assert_eq!(next(&registry, [1, 2, 3], &[], &all_tried), [], "the others were as slow when they led");
    registry.nodes[0].drained = true;
    assert_eq!(next(&registry, [1, 2, 2], &[], &slow), [(1, 2)]);
    registry.nodes[1].drained = true;
    assert_eq!(next(&registry, [1, 3, 3], &[], &slow), [(1, 3)], "no other node is left");
}

pub fn node(node: u64) -> NodeRecord {
    let address = format!("h{node}:1");
    let peer_address = format!("h{node}:2");
    NodeRecord { node, disk: node, address, peer_address, ..NodeRecord::default() }
}

/// Returns a registry with nodes `1..=nodes`, none of which has a zone.
pub fn registry_of(nodes: u64, groups: Vec<GroupRecord>) -> Registry {
    Registry { nodes: (1..=nodes).map(node).collect(), groups, ..Registry::default() }
}

fn all_alive(nodes: u64) -> BTreeMap<u64, Health> {
    (1..=nodes).map(|node| (node, Health::Alive)).collect()
}

fn replica_on(node: u64) -> Replica {
    Replica { node, member: node, disk: node }
}

#[test]
fn change_to_lost_node_is_redirected_or_rolled_back() {
    let change = ReplicaChange { adding_node: 4, removing: vec![replica_on(3)], ..ReplicaChange::default() };
    let registry = registry_of(5, vec![GroupRecord { change: Some(change), ..group(1, &[1, 2, 4]) }]);
    let mut health = all_alive(5);
    health.insert(4, Health::Lost);
    let next = |health: &BTreeMap<u64, Health>| {
        let changes = plan(&registry, health, 0).changes;
        let [change] = changes.as_slice() else { panic!("one change: {changes:?}") };
        (change.add, change.remove)
    };
    assert_eq!(next(&health), (0, 4), "the change is rolled back to node 3");
    health.insert(3, Health::Lost);
    assert_eq!(next(&health), (5, 4));
}

/// Returns a group on nodes 1 to 3 with a replica change in flight that replaces the wiped replicas on
/// `nodes`.
fn group_with_wiped_disks(gid: u64, nodes: &[u64]) -> GroupRecord {
    let new = |node| {
        if nodes.contains(&node) {
            Replica { member: 10 + node, ..replica_on(node) }
        } else {
            replica_on(node)
        }
    };
    let removals = nodes.iter().map(|node| Replica { disk: 99, ..replica_on(*node) }).collect();
    let change = ReplicaChange {
        adding_node: nodes[0],
        removing: removals,
        first_new_member: 10,
        ..ReplicaChange::default()
    };
    let replicas = (1..=3).map(new).collect();
    GroupRecord { gid, replicas, initialised: true, change: Some(change), ..GroupRecord::default() }
}

#[test]
fn change_is_not_rolled_back_to_a_wiped_disk() {
    let registry = registry_of(3, vec![group_with_wiped_disks(1, &[3])]);
    let health = [(1, Health::Alive), (2, Health::Alive), (3, Health::Lost)].into();
    assert!(plan(&registry, &health, 2).changes.is_empty(), "the disk of the old replica is gone");
}

#[test]
fn change_blocked_by_lost_node_gets_replacement_or_reports_blocker() {
    // Node 3 is being removed, and node 1 alone is not a quorum of the new membership.
    let change = Some(ReplicaChange {
        removing: vec![replica_on(3)],
        first_new_member: 10,
        ..ReplicaChange::default()
    });
    let removal = GroupRecord {
        replicas: vec![replica_on(1), replica_on(2)],
        change,
        ..group_with_wiped_disks(1, &[2])
    };
    // Node 2 registered a new disk while node 3 was being added, and has not become a voter yet.
    let mut addition = group_with_wiped_disks(1, &[2]);
    addition.change.as_mut().expect("a change is in flight").adding_node = 3;
    let next = |group: &GroupRecord, nodes, node_health| {
        let health =
            (1..=4).map(|node| (node, if node == 2 { node_health } else { Health::Alive })).collect();
        plan(&registry_of(nodes, vec![group.clone()]), &health, 1)
    };
    for group in [&removal, &addition] {
        let replaced = next(group, 4, Health::Lost);
        let changes: Vec<_> =
            replaced.changes.iter().map(|item| (item.add, item.remove, item.cause())).collect();
        assert_eq!((changes, replaced.changes_available), (vec![(4, 2, ChangeCause::Lost)], 0));
        assert_eq!(next(group, 4, Health::Suspect).changes, [], "a suspect node is not replaced");
    }
    let stuck = next(&removal, 3, Health::Lost);
    assert_eq!(
        (stuck.changes.len(), stuck.changes_available),
        (0, 1),
        "a blocked change must not count toward the limit"
    );
    assert!(stuck.blockers[0].contains("group 1 cannot finish without node 2"), "{stuck:?}");
    let enough = GroupRecord { replicas: [1, 2, 4].map(replica_on).into(), ..removal };
    assert_eq!(next(&enough, 4, Health::Lost), PlacementPlan::default(), "nodes 1 and 4 are a quorum");
}

/// Returns an initialised group on `nodes` with no replica change in flight.
pub fn group(gid: u64, nodes: &[u64]) -> GroupRecord {
    let replicas = nodes.iter().copied().map(replica_on).collect();
    GroupRecord { gid, replicas, initialised: true, ..GroupRecord::default() }
}

#[test]
fn zone_conflict_is_fixed_when_a_free_zone_exists() {
    let zoned = |(at, zone): (u64, &str)| NodeRecord { zone: zone.to_owned(), ..node(at) };
    let nodes = (1..).zip(["a", "a", "b", "b", "c"]).map(zoned).collect();
    let mut registry = Registry { nodes, groups: vec![group(1, &[1, 2, 3])], ..Registry::default() };
    let mut health = all_alive(4);
    assert_eq!(plan(&registry, &health, 2).changes, [], "no node in the third zone is reachable");
    health.insert(5, Health::Alive);
    let changes = plan(&registry, &health, 2).changes;
    let proposed: Vec<_> = changes.iter().map(|item| (item.add, item.remove, item.cause())).collect();
    assert_eq!(proposed, [(5, 2, ChangeCause::Zone)]);
    apply_change(&mut registry, &changes[0]);
    registry.groups[0].change = None;
    assert_eq!(plan(&registry, &health, 2).changes, []);
}

/// The controller's leader runs these planners every second. The two layouts are worst cases, in which almost
/// every candidate is examined and rejected: one zone has capacity that no group may use, or there are too
/// few zones.
#[test]
fn planners_handle_1000_nodes_and_groups() {
    let health = all_alive(1000);
    let is_on = |group: &GroupRecord, node: u64| group.replicas.iter().any(|replica| replica.node == node);
    for zones in [["a", "b", "c"], ["a", "a", "b"]] {
        let zone = |at: u64| zones[(at as usize - 1).min(400) / 200].to_owned();
        let nodes = (1..=1000).map(|at| NodeRecord { zone: zone(at), ..node(at) }).collect();
        let spread = |gid| group(gid, &[1 + gid % 200, 201 + gid % 200, 401 + gid % 600]);
        let registry = Registry { nodes, groups: (1..=1000).map(spread).collect(), ..Registry::default() };
        let first =
            |group: &GroupRecord| (group.gid, GroupLeader { node: group.replicas[0].node, load: Some(1) });
        let leaders: BTreeMap<_, _> = registry.groups.iter().map(first).collect();
        assert_eq!(plan(&registry, &health, 2).changes, []);

        // Nodes 1 to 400 have five replicas each, and the others one or two.
        let replicas_on = |node| registry.groups.iter().filter(|it| is_on(it, node)).count();
        let change = balance(&registry, &health, |_, _| false);
        let counts = change.map(|change| (replicas_on(change.remove), replicas_on(change.add)));
        assert_eq!(counts, (zones[1] == "a").then_some((5, 1)), "{zones:?}");

        // Nodes 1 to 200 lead five groups each, and the others none.
        let transfers = plan_transfers(&registry, &leaders, &BTreeSet::new(), 4);
        for LeaderTransfer { gid, from, to } in &transfers {
            assert_eq!(*from, leaders[gid].node);
            assert!(*to > 200 && is_on(&registry.groups[*gid as usize - 1], *to), "{transfers:?}");
        }
        let nodes: BTreeSet<u64> = transfers.iter().flat_map(|it| [it.from, it.to]).collect();
        assert_eq!(nodes.len(), 8, "{transfers:?}");
    }
}

#[test]
fn lost_replica_is_replaced_before_drained_one() {
    let mut registry = registry_of(7, vec![group(1, &[1, 2, 3]), group(2, &[2, 3, 4, 5, 6])]);
    registry.nodes[0].drained = true;
    let health = (1..=7).map(|node| (node, if node == 6 { Health::Lost } else { Health::Alive })).collect();
    let changes = plan(&registry, &health, 1).changes;
    assert_eq!(changes.iter().map(|change| (change.gid, change.remove)).collect::<Vec<_>>(), [(2, 6)]);
}

#[test]
fn deferred_change_is_not_counted_and_lost_node_is_never_deferred() {
    let mut registry = registry_of(4, vec![group(1, &[1, 2, 3]), group(2, &[1, 2, 3])]);
    registry.nodes[0].drained = true;
    let mut health = all_alive(4);
    let defer_reason = |change: &ChangeReplicas| (change.gid == 1).then(|| "deferred".to_owned());
    let gids = |plan: &PlacementPlan| plan.changes.iter().map(|change| change.gid).collect::<Vec<_>>();
    let next = |health: &BTreeMap<u64, Health>| {
        placement::plan(&registry, &observed(health, &StoppedReplicaHealth::new()), 1, defer_reason)
    };
    let drained = next(&health);
    assert_eq!((gids(&drained), drained.blockers), (vec![2], vec!["deferred".to_owned()]));
    health.insert(1, Health::Lost);
    assert_eq!(gids(&next(&health)), [1]);
}

#[test]
fn stopped_replica_affects_only_its_group() {
    let groups = vec![group(1, &[1, 2, 3]), group(2, &[1, 2, 3])];
    let mut registry = Registry { next_member: 10, ..registry_of(4, groups) };
    let health = all_alive(4);
    let next = |registry: &Registry, stopped: &[(u64, Health)]| {
        let stopped = stopped.iter().map(|(node, health)| ((2, *node), *health)).collect();
        placement::plan(registry, &observed(&health, &stopped), 2, |_| None)
    };
    let changes = |plan: &PlacementPlan| -> Vec<_> {
        plan.changes.iter().map(|item| (item.gid, item.add, item.remove, item.cause())).collect()
    };
    assert_eq!(changes(&next(&registry, &[(3, Health::Suspect)])), [], "a suspect replica may restart");
    let two = next(&registry, &[(3, Health::Lost), (1, Health::Suspect)]);
    assert!(two.changes.is_empty() && two.blockers[0].contains("group 2 has no quorum"), "{two:?}");
    let lost = next(&registry, &[(3, Health::Lost)]);
    assert_eq!(changes(&lost), [(2, 4, 3, ChangeCause::Lost)]);
    let stopped = StoppedReplicaHealth::from([((2, 3), Health::Lost)]);
    let deferred =
        placement::plan(&registry, &observed(&health, &stopped), 2, |_| Some("deferred".to_owned()));
    assert_eq!(
        (changes(&deferred), deferred.blockers),
        (vec![], vec!["deferred".to_owned()]),
        "the node is still reachable, so the change can be deferred"
    );
    for (stopped, moved) in [(1, 2), (2, 1)] {
        let stopped = StoppedReplicaHealth::from([((stopped, 3), Health::Suspect)]);
        let balancing_change = placement::balance(&registry, &observed(&health, &stopped), |_, _| false);
        assert_eq!(balancing_change.map(|change| change.gid), Some(moved));
    }

    apply_change(&mut registry, &lost.changes[0]);
    let both = next(&registry, &[(3, Health::Lost), (4, Health::Lost)]);
    assert_eq!(
        (changes(&both), both.changes_available),
        (vec![], 2),
        "a rollback would only restart the change"
    );
    assert!(both.blockers[0].contains("group 2 cannot finish without node 4"), "{both:?}");
    let stuck = next(&registry, &[(3, Health::Lost), (1, Health::Suspect)]);
    assert_eq!(stuck.changes_available, 2, "a stuck change must not count toward the limit: {stuck:?}");
    let successor = next(&registry, &[(4, Health::Lost)]);
    assert_eq!(
        changes(&successor),
        [(2, 0, 4, ChangeCause::Rollback)],
        "the incoming replica has stopped and the outgoing one is running"
    );
}

#[test]
fn groups_without_quorum_do_not_block_other_repairs() {
    let healthy = group(3, &[1, 2, 4]);
    let groups = vec![group_with_wiped_disks(1, &[1, 2]), group_with_wiped_disks(2, &[1, 2]), healthy];
    let mut registry = registry_of(5, groups);
    let mut health = all_alive(5);
    health.insert(4, Health::Lost);
    let now = plan(&registry, &health, 1);
    let changes: Vec<_> = now.changes.iter().map(|change| (change.gid, change.add, change.remove)).collect();
    assert_eq!(changes, [(3, 5, 4)]);
    assert!(now.blockers.len() == 2 && now.blockers[0].contains("group 1 has no quorum"), "{now:?}");
    let disabled = plan(&registry, &health, 0);
    assert!(
        disabled.changes.is_empty() && disabled.blockers[2].contains("replica-changes-max is 0"),
        "{disabled:?}"
    );
    registry.groups[0] = group_with_wiped_disks(1, &[1]);
    let later = plan(&registry, &health, 1);
    assert!(later.changes.is_empty(), "the change of group 1 already reaches the limit");
    let queued = "group 3 on node 4 will be replaced when the change of group 1 has finished";
    assert!(later.blockers.iter().any(|blocker| blocker.contains(queued)), "{later:?}");
}

#[test]
fn duplicate_node_addresses_are_reported() {
    for (address, peer_address) in [("h1:1", "h2:2"), ("h2:1", "h1:2"), ("h2:1", "h1:1"), ("h1:1", "h1:2")] {
        let duplicate = NodeRecord { address: address.into(), peer_address: peer_address.into(), ..node(2) };
        let registry = Registry { nodes: vec![node(1), duplicate, node(3)], ..Registry::default() };
        let mut health = all_alive(3);
        let blockers = plan(&registry, &health, 1).blockers;
        assert!(
            blockers.len() == 1 && blockers[0].contains("nodes 1 and 2 both advertise h1:"),
            "{blockers:?}"
        );
        health.insert(1, Health::Lost);
        assert!(plan(&registry, &health, 1).blockers.is_empty(), "a lost node's address may be reused");
    }
}
