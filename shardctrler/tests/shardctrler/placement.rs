//! Placement and leadership: any cluster, any health. What is proposed is sensible, and doing it again and again comes to an end.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_shardctrler::api::command::ChangeReplicas;
use flotilla_shardctrler::api::{Cause, Change, Directory, GroupRecord, NodeRecord, Replica};
use flotilla_shardctrler::leadership::{self, Led};
use flotilla_shardctrler::placement::{self, Health, Plan, Stopped};
use proptest::prelude::*;

/// Nothing is held, and no replica has stopped.
fn plan(directory: &Directory, health: &BTreeMap<u64, Health>, changes_max: usize) -> Plan {
    placement::plan(directory, health, &Stopped::new(), changes_max, |_| None)
}

/// No replica has stopped.
fn balance(
    directory: &Directory,
    health: &BTreeMap<u64, Health>,
    leads: impl Fn(&GroupRecord, u64) -> bool,
) -> Option<ChangeReplicas> {
    placement::balance(directory, health, &Stopped::new(), leads)
}

/// A cluster: zones of its nodes (0: none), which are drained, and the nodes of each group.
fn cluster() -> impl Strategy<Value = Directory> {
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
        Directory { revision: 1, nodes, groups, member_next: 10_000, ..Directory::default() }
    })
}

fn health() -> impl Strategy<Value = BTreeMap<u64, Health>> {
    let one = prop_oneof![6 => Just(Health::Alive), 1 => Just(Health::Away), 1 => Just(Health::Lost)];
    prop::collection::vec(one, 9).prop_map(|all| (1..).zip(all).collect())
}

fn carry_out(directory: &mut Directory, change: &ChangeReplicas) {
    let member = directory.member_next;
    directory.member_next += 1;
    let group = directory.groups.iter_mut().find(|group| group.gid == change.gid).expect("it is there");
    let goes: Vec<Replica> = group.replicas.extract_if(.., |replica| replica.node == change.remove).collect();
    if change.add != 0 {
        group.replicas.push(Replica { node: change.add, member, disk: change.add });
    }
    group.change = Some(Change { joins: change.add, goes, first_new: member, ..Change::default() });
}

fn clashes(directory: &Directory, group: &GroupRecord) -> usize {
    let zones: Vec<&str> =
        group.replicas.iter().map(|r| directory.node(r.node).expect("known").zone.as_str()).collect();
    let named: Vec<_> = zones.iter().filter(|zone| !zone.is_empty()).collect();
    named.len() - named.iter().collect::<BTreeSet<_>>().len()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn what_is_proposed_is_sensible(directory in cluster(), health in health(), most in 0usize..4) {
        let plan = plan(&directory, &health, most);
        prop_assert!(plan.changes.len() <= most);
        let groups: BTreeSet<u64> = plan.changes.iter().map(|change| change.gid).collect();
        prop_assert_eq!(groups.len(), plan.changes.len(), "one change of a group at a time");
        for change in &plan.changes {
            let group = directory.group(change.gid).expect("a group of the directory");
            prop_assert!(group.is_on(change.remove) && !group.is_on(change.add), "{:?}", change);
            prop_assert_eq!(health[&change.add], Health::Alive);
            prop_assert!(!directory.node(change.add).expect("known").drained);
            let alive = |node: u64| health[&node] == Health::Alive;
            let stay = group.replicas.iter().filter(|replica| replica.node != change.remove && alive(replica.node));
            let voters = group.replicas.iter().filter(|replica| alive(replica.node)).count();
            prop_assert!(2 * voters > group.replicas.len(), "a group without a majority is left alone");
            prop_assert!(2 * (stay.count() + 1) > group.replicas.len(), "it would lose its majority");
            let reason = match change.cause() {
                Cause::Lost => health[&change.remove] == Health::Lost,
                Cause::Drain => directory.node(change.remove).expect("known").drained,
                Cause::Zone => {
                    let mut after = directory.clone();
                    carry_out(&mut after, change);
                    clashes(&after, after.group(change.gid).expect("known")) < clashes(&directory, group)
                }
                _ => false,
            };
            prop_assert!(reason, "{:?}", change);
        }
        let hosting: BTreeSet<u64> =
            directory.groups.iter().flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
        let alive = directory.nodes.iter().filter(|node| health[&node.node] == Health::Alive).count();
        let counted = directory.nodes.iter()
            .filter(|node| health[&node.node] == Health::Alive || hosting.contains(&node.node)).count();
        prop_assert!(2 * alive > counted || plan.changes.is_empty(), "whoever sees no majority does nothing");
    }

    #[test]
    fn it_comes_to_an_end_and_leaves_nothing_to_do(mut directory in cluster(), health in health()) {
        let replicas: usize = directory.groups.iter().map(|group| group.replicas.len()).sum();
        let zones_before: usize = directory.groups.iter().map(|group| clashes(&directory, group)).sum();
        let mut done = 0;
        loop {
            let next = plan(&directory, &health, 2);
            if next.changes.is_empty() {
                break;
            }
            for change in &next.changes {
                carry_out(&mut directory, change);
                done += 1;
            }
            let running = next.changes.len();
            prop_assert!(running + plan(&directory, &health, 2).changes.len() <= 2, "no more than two at a time");
            directory.groups.iter_mut().for_each(|group| group.change = None);
            prop_assert!(done <= 2 * replicas + zones_before, "it goes on and on");
        }
        for group in &directory.groups {
            let alive = |node: u64| health[&node] == Health::Alive;
            let quorum = 2 * group.replicas.iter().filter(|r| alive(r.node)).count() > group.replicas.len();
            let room = |node: &&NodeRecord| alive(node.node) && !node.drained && !group.is_on(node.node);
            let free: Vec<&NodeRecord> = directory.nodes.iter().filter(room).collect();
            let bad = |r: &&Replica| health[&r.node] == Health::Lost || directory.node(r.node).expect("known").drained;
            let seen = plan(&directory, &health, 2).obstacles.iter().any(|obstacle| obstacle.contains("are seen"));
            if quorum && !free.is_empty() && !seen {
                prop_assert_eq!(group.replicas.iter().find(bad), None, "something was left behind");
            }
        }
    }

    #[test]
    fn replicas_become_even_by_the_fewest_moves_and_then_stay(mut directory in cluster(), zones in any::<bool>()) {
        for node in &mut directory.nodes {
            node.drained = false;
            if !zones {
                node.zone.clear();
            }
        }
        let health = directory.nodes.iter().map(|node| (node.node, Health::Alive)).collect();
        while let Some(change) = plan(&directory, &health, 1).changes.first() {
            carry_out(&mut directory, change);
            directory.groups.iter_mut().for_each(|group| group.change = None);
        }
        let before = hosted(&directory);
        let mut moves = 0;
        while let Some(change) = balance(&directory, &health, |_, _| false) {
            let shared = |directory: &Directory| clashes(directory, directory.group(change.gid).expect("known"));
            let (loads, before) = (hosted(&directory), shared(&directory));
            let load = |node: u64| loads[node as usize - 1];
            prop_assert!(change.gid != 0 && load(change.remove) >= load(change.add) + 2, "{:?} in {:?}", change, loads);
            carry_out(&mut directory, &change);
            directory.groups.iter_mut().for_each(|group| group.change = None);
            prop_assert!(shared(&directory) <= before, "more replicas share a zone");
            prop_assert!(plan(&directory, &health, 2).changes.is_empty(), "it is called back");
            moves += 1;
            prop_assert!(moves <= 100, "it goes on and on");
        }
        if !zones {
            let total: usize = before.iter().sum();
            let (least, most) = (total / before.len(), total.div_ceil(before.len()));
            let after = hosted(&directory);
            prop_assert!(after.iter().all(|count| (least..=most).contains(count)), "{:?}", after);
            let too_many: usize = before.iter().map(|count| count.saturating_sub(most)).sum();
            let too_few: usize = before.iter().map(|count| least.saturating_sub(*count)).sum();
            prop_assert_eq!(moves, too_many.max(too_few));
        }
    }

    #[test]
    fn leaders_become_even_and_then_stay(
        directory in cluster(), picks in prop::collection::vec(any::<prop::sample::Index>(), 7),
        loads in prop::collection::vec(prop::option::weighted(0.95, 0u64..1000), 7),
    ) {
        let mut led: BTreeMap<u64, Led> = directory.groups.iter().zip(picks.iter().zip(&loads)).map(|(group, (pick, load))| {
            (group.gid, Led { node: group.replicas[pick.index(group.replicas.len())].node, load: *load })
        }).collect();
        let held = BTreeSet::new();
        let fit = |_: &GroupRecord, _: u64| true;
        let at_once = leadership::spread(&directory, &led, &held, fit, 4);
        let groups: BTreeSet<u64> = at_once.iter().map(|transfer| transfer.gid).collect();
        prop_assert_eq!(groups.len(), at_once.len(), "a leader is sent two ways: {:?}", at_once);
        let mut moves = 0;
        loop {
            let next = leadership::spread(&directory, &led, &held, fit, 1);
            let Some(transfer) = next.first() else { break };
            let group = directory.group(transfer.gid).expect("known");
            prop_assert!(group.is_on(transfer.to) && led[&transfer.gid].node == transfer.from);
            let for_count = count(&led, transfer.from) >= count(&led, transfer.to) + 2;
            let heavier = |led: &BTreeMap<u64, Led>| Some(load(led, transfer.from)?.max(load(led, transfer.to)?));
            let before = heavier(&led);
            led.get_mut(&transfer.gid).expect("led").node = transfer.to;
            if !for_count && !directory.node(transfer.from).expect("known").drained {
                prop_assert!(before.is_some() && heavier(&led) < before, "moved for nothing: {:?}", transfer);
            }
            moves += 1;
            prop_assert!(moves <= 200, "it goes on and on");
        }
        loop {
            let next = leadership::spread(&directory, &led, &held, fit, 2);
            let Some(first) = next.first() else { break };
            let heavier = |led: &BTreeMap<u64, Led>| Some(load(led, first.from)?.max(load(led, first.to)?));
            let (before, is_exchange) = (heavier(&led), next.len() == 2 && (next[1].to, next[1].from) == (first.from, first.to));
            next.iter().for_each(|transfer| led.get_mut(&transfer.gid).expect("led").node = transfer.to);
            prop_assert!(!is_exchange || heavier(&led) < before, "exchanged for nothing: {:?}", next);
            moves += next.len();
            prop_assert!(moves <= 200, "it goes on and on");
        }
        for (gid, Led { node, load: own }) in &led {
            let group = directory.group(*gid).expect("known");
            let others = group.replicas.iter().map(|replica| replica.node);
            for other in others.filter(|node| !directory.node(*node).expect("known").drained) {
                let (here, there) = (count(&led, *node), count(&led, other));
                prop_assert!(here <= there + 1, "group {} could go to node {}", gid, other);
                let drained = directory.node(*node).expect("known").drained;
                prop_assert!(!drained || other == *node, "a drained node leads");
                if here == there + 1
                    && let (Some(own), Some(from), Some(to)) = (*own, load(&led, *node), load(&led, other))
                {
                    let after = (from - own).max(to + own);
                    prop_assert!(after + from / 8 >= from, "group {} would do better on node {}", gid, other);
                }
            }
        }
    }
}

/// How many replicas each node has.
fn hosted(directory: &Directory) -> Vec<usize> {
    let count = |node: &NodeRecord| directory.groups.iter().filter(|group| group.is_on(node.node)).count();
    directory.nodes.iter().map(count).collect()
}

#[test]
fn an_empty_node_gets_followers_first_and_nothing_while_a_node_is_silent() {
    let group = |gid| GroupRecord {
        gid,
        replicas: (1..=3).map(on).collect(),
        initialised: true,
        ..GroupRecord::default()
    };
    let directory = Directory {
        nodes: (1..=4).map(node).collect(),
        groups: (0..=3).map(group).collect(),
        ..Directory::default()
    };
    let mut health: BTreeMap<u64, Health> = (1..=4).map(|node| (node, Health::Alive)).collect();
    let next = |health: &BTreeMap<u64, Health>, leader: u64| {
        let change = balance(&directory, health, |_, node| node == leader);
        change.map(|change| (change.gid, change.add, change.remove))
    };
    assert_eq!(next(&health, 1), Some((1, 4, 2)));
    assert_eq!(next(&health, 2), Some((1, 4, 1)));
    for silent in [3, 4] {
        health.insert(silent, Health::Away);
        assert_eq!(next(&health, 1), None, "node {silent} is silent");
        health.insert(silent, Health::Alive);
    }
}

/// How many groups a node leads.
fn count(led: &BTreeMap<u64, Led>, node: u64) -> usize {
    led.values().filter(|led| led.node == node).count()
}

/// What that costs it, if it is known of all of them.
fn load(led: &BTreeMap<u64, Led>, node: u64) -> Option<u64> {
    led.values().filter(|led| led.node == node).map(|led| led.load).sum()
}

#[test]
fn a_busy_leader_gets_a_node_for_itself_once_all_loads_are_known() {
    let group =
        |gid| GroupRecord { gid, replicas: vec![on(1), on(2)], initialised: true, ..GroupRecord::default() };
    let directory = Directory {
        nodes: vec![node(1), node(2)],
        groups: (1..=3).map(group).collect(),
        ..Directory::default()
    };
    let next = |idle: Option<u64>| {
        let led = [(1, 1, Some(900)), (2, 1, Some(300)), (3, 2, idle)];
        let led = led.map(|(gid, node, load)| (gid, Led { node, load })).into();
        let transfers = leadership::spread(&directory, &led, &BTreeSet::new(), |_, _| true, 4);
        transfers.iter().map(|one| (one.gid, one.from, one.to)).collect::<Vec<_>>()
    };
    assert_eq!(next(Some(100)), [(2, 1, 2)], "one node has 900 then, and the other 400");
    assert!(next(Some(800)).is_empty(), "1100 on the other node are hardly better than 1200 on this one");
    assert!(next(None).is_empty(), "it may be as busy");
}

#[test]
fn two_busy_leaders_part_although_every_node_leads_as_many() {
    let group =
        |gid| GroupRecord { gid, replicas: vec![on(1), on(2)], initialised: true, ..GroupRecord::default() };
    let (nodes, groups) = (vec![node(1), node(2)], (1..=4).map(group).collect());
    let directory = Directory { nodes, groups, ..Directory::default() };
    let next = |second, held: &[u64], most| {
        let led = [(1, 1, 900), (2, 1, second), (3, 2, 30), (4, 2, 10)];
        let led = led.map(|(gid, node, load)| (gid, Led { node, load: Some(load) })).into();
        let held = held.iter().copied().collect();
        let transfers = leadership::spread(&directory, &led, &held, |_, _| true, most);
        transfers.iter().map(|one| (one.gid, one.to)).collect::<Vec<_>>()
    };
    assert_eq!(next(800, &[], 4), [(1, 2), (3, 1)], "910 and 830, and there it ends");
    assert_eq!(next(800, &[1, 4], 4), [(2, 2), (3, 1)], "of those that may move");
    assert!(next(800, &[], 1).is_empty(), "half of an exchange would be taken back");
    assert!(next(100, &[], 4).is_empty(), "910 are hardly better than 1000");
}

fn node(node: u64) -> NodeRecord {
    NodeRecord { node, disk: node, address: format!("h{node}:1"), ..NodeRecord::default() }
}

fn on(node: u64) -> Replica {
    Replica { node, member: node, disk: node }
}

#[test]
fn a_new_replica_whose_node_is_lost_goes_elsewhere_or_back() {
    let change = Change { joins: 4, goes: vec![on(3)], ..Change::default() };
    let group = GroupRecord {
        gid: 1,
        replicas: vec![on(1), on(2), on(4)],
        initialised: true,
        change: Some(change),
        ..GroupRecord::default()
    };
    let directory =
        Directory { nodes: (1..=5).map(node).collect(), groups: vec![group], ..Directory::default() };
    let mut health: BTreeMap<u64, Health> = (1..=5).map(|node| (node, Health::Alive)).collect();
    health.insert(4, Health::Lost);
    let next = |health: &BTreeMap<u64, Health>| {
        let changes = plan(&directory, health, 0).changes;
        let [change] = changes.as_slice() else { panic!("one change: {changes:?}") };
        (change.add, change.remove)
    };
    assert_eq!(next(&health), (0, 4), "the one that was to go stays");
    health.insert(3, Health::Lost);
    assert_eq!(next(&health), (5, 4));
}

/// A group on nodes 1 to 3, some of which have come with other disks than those that it was on.
fn wiped(gid: u64, nodes: &[u64]) -> GroupRecord {
    let new = |node| if nodes.contains(&node) { Replica { member: 10 + node, ..on(node) } } else { on(node) };
    let goes = nodes.iter().map(|node| Replica { disk: 99, ..on(*node) }).collect();
    let change = Change { joins: nodes[0], goes, first_new: 10, ..Change::default() };
    let replicas = (1..=3).map(new).collect();
    GroupRecord { gid, replicas, initialised: true, change: Some(change), ..GroupRecord::default() }
}

#[test]
fn a_node_that_was_away_for_long_and_lost_its_disk_stays_in_its_groups() {
    let (nodes, groups) = ((1..=3).map(node).collect(), vec![wiped(1, &[3])]);
    let directory = Directory { nodes, groups, ..Directory::default() };
    let health = [(1, Health::Alive), (2, Health::Alive), (3, Health::Lost)].into();
    assert!(plan(&directory, &health, 2).changes.is_empty(), "the disk of the old replica is gone");
}

#[test]
fn a_change_that_waits_for_a_lost_node_gets_another_or_says_so() {
    // Node 3 is being removed: node 1 alone would be no majority.
    let change = Some(Change { goes: vec![on(3)], first_new: 10, ..Change::default() });
    let removal = GroupRecord { replicas: vec![on(1), on(2)], change, ..wiped(1, &[2]) };
    // Node 2 came with a new disk while node 3 was joining, and never got its vote.
    let mut addition = wiped(1, &[2]);
    addition.change.as_mut().expect("it changes").joins = 3;
    let next = |group: &GroupRecord, nodes, silent| {
        let (nodes, groups) = ((1..=nodes).map(node).collect(), vec![group.clone()]);
        let health = (1..=4).map(|node| (node, if node == 2 { silent } else { Health::Alive })).collect();
        plan(&Directory { nodes, groups, ..Directory::default() }, &health, 1)
    };
    for group in [&removal, &addition] {
        let replaced = next(group, 4, Health::Lost);
        let changes: Vec<_> = replaced.changes.iter().map(|one| (one.add, one.remove, one.cause())).collect();
        assert_eq!((changes, replaced.room), (vec![(4, 2, Cause::Lost)], 0));
        assert_eq!(next(group, 4, Health::Away).changes, [], "it may come back");
    }
    let stuck = next(&removal, 3, Health::Lost);
    assert_eq!((stuck.changes.len(), stuck.room), (0, 1), "it holds up no other group");
    assert!(stuck.obstacles[0].contains("group 1 cannot end without node 2"), "{stuck:?}");
    let enough = GroupRecord { replicas: [1, 2, 4].map(on).into(), ..removal };
    assert_eq!(next(&enough, 4, Health::Lost), Plan::default(), "nodes 1 and 4 end it");
}

/// A group on these nodes that has started and is not changing.
fn group(gid: u64, nodes: &[u64]) -> GroupRecord {
    let replicas = nodes.iter().copied().map(on).collect();
    GroupRecord { gid, replicas, initialised: true, ..GroupRecord::default() }
}

#[test]
fn replicas_that_share_a_zone_part_when_there_is_another_one() {
    let zoned = |(at, zone): (u64, &str)| NodeRecord { zone: zone.to_owned(), ..node(at) };
    let nodes = (1..).zip(["a", "a", "b", "b", "c"]).map(zoned).collect();
    let mut directory = Directory { nodes, groups: vec![group(1, &[1, 2, 3])], ..Directory::default() };
    let mut health: BTreeMap<u64, Health> = (1..=4).map(|node| (node, Health::Alive)).collect();
    assert_eq!(plan(&directory, &health, 2).changes, [], "nobody of the third zone is heard");
    health.insert(5, Health::Alive);
    let changes = plan(&directory, &health, 2).changes;
    let said: Vec<_> = changes.iter().map(|one| (one.add, one.remove, one.cause())).collect();
    assert_eq!(said, [(5, 2, Cause::Zone)]);
    carry_out(&mut directory, &changes[0]);
    directory.groups[0].change = None;
    assert_eq!(plan(&directory, &health, 2).changes, []);
}

/// What the controller's leader asks every second, where most must be looked at to find nothing: one zone has room that nobody may use, or
/// there is a zone too few. The bound is far above what it takes, so that a busy machine does not fail it.
#[test]
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a test may look at the clock")]
fn a_thousand_nodes_and_groups_take_no_time() {
    let health = (1..=1000).map(|node| (node, Health::Alive)).collect();
    for zones in [["a", "b", "c"], ["a", "a", "b"]] {
        let zone = |at: u64| zones[(at as usize - 1).min(400) / 200].to_owned();
        let nodes = (1..=1000).map(|at| NodeRecord { zone: zone(at), ..node(at) }).collect();
        let spread = |gid| group(gid, &[1 + gid % 200, 201 + gid % 200, 401 + gid % 600]);
        let directory = Directory { nodes, groups: (1..=1000).map(spread).collect(), ..Directory::default() };
        let first = |group: &GroupRecord| (group.gid, Led { node: group.replicas[0].node, load: Some(1) });
        let led = directory.groups.iter().map(first).collect();
        let start = std::time::Instant::now();
        let changes = plan(&directory, &health, 2).changes;
        let even = balance(&directory, &health, |_, _| false);
        let transfers = leadership::spread(&directory, &led, &BTreeSet::new(), |_, _| true, 4);
        let took = start.elapsed();
        println!("zones {zones:?}: {took:?}");
        assert_eq!((changes.len(), even.is_some(), transfers.len()), (0, zones[1] == "a", 4));
        assert!(took.as_millis() < 1000, "with zones {zones:?} a look took {took:?}");
    }
}

#[test]
fn a_lost_replica_goes_before_a_drained_one() {
    let nodes = (1..=7).map(|at| NodeRecord { drained: at == 1, ..node(at) }).collect();
    let directory = Directory {
        nodes,
        groups: vec![group(1, &[1, 2, 3]), group(2, &[2, 3, 4, 5, 6])],
        ..Directory::default()
    };
    let health = (1..=7).map(|node| (node, if node == 6 { Health::Lost } else { Health::Alive })).collect();
    let changes = plan(&directory, &health, 1).changes;
    assert_eq!(changes.iter().map(|change| (change.gid, change.remove)).collect::<Vec<_>>(), [(2, 6)]);
}

#[test]
fn a_replica_that_is_held_takes_no_room_and_a_lost_one_is_not_held() {
    let nodes = (1..=4).map(|at| NodeRecord { drained: at == 1, ..node(at) }).collect();
    let directory =
        Directory { nodes, groups: vec![group(1, &[1, 2, 3]), group(2, &[1, 2, 3])], ..Directory::default() };
    let mut health: BTreeMap<u64, Health> = (1..=4).map(|node| (node, Health::Alive)).collect();
    let hold = |change: &ChangeReplicas| (change.gid == 1).then(|| "held".to_owned());
    let gids = |plan: &Plan| plan.changes.iter().map(|change| change.gid).collect::<Vec<_>>();
    let drained = placement::plan(&directory, &health, &Stopped::new(), 1, hold);
    assert_eq!((gids(&drained), drained.obstacles), (vec![2], vec!["held".to_owned()]));
    health.insert(1, Health::Lost);
    assert_eq!(gids(&placement::plan(&directory, &health, &Stopped::new(), 1, hold)), [1]);
}

#[test]
fn a_stopped_replica_is_missed_by_its_own_group_only() {
    let (nodes, groups) = ((1..=4).map(node).collect(), vec![group(1, &[1, 2, 3]), group(2, &[1, 2, 3])]);
    let mut directory = Directory { nodes, groups, member_next: 10, ..Directory::default() };
    let health = (1..=4).map(|node| (node, Health::Alive)).collect();
    let next = |directory: &Directory, stopped: &[(u64, Health)]| {
        let stopped = stopped.iter().map(|(node, health)| ((2, *node), *health)).collect();
        placement::plan(directory, &health, &stopped, 2, |_| None)
    };
    let changes = |plan: &Plan| -> Vec<_> {
        plan.changes.iter().map(|one| (one.gid, one.add, one.remove, one.cause())).collect()
    };
    assert_eq!(changes(&next(&directory, &[(3, Health::Away)])), [], "it may run again");
    let two = next(&directory, &[(3, Health::Lost), (1, Health::Away)]);
    assert!(two.changes.is_empty() && two.obstacles[0].contains("group 2 has no majority"), "{two:?}");
    let lost = next(&directory, &[(3, Health::Lost)]);
    assert_eq!(changes(&lost), [(2, 4, 3, Cause::Lost)]);
    let stopped = Stopped::from([((2, 3), Health::Lost)]);
    let held = placement::plan(&directory, &health, &stopped, 2, |_| Some("held".to_owned()));
    assert_eq!((changes(&held), held.obstacles), (vec![], vec!["held".to_owned()]), "its files can be read");
    for (stopped, moved) in [(1, 2), (2, 1)] {
        let stopped = Stopped::from([((stopped, 3), Health::Away)]);
        let even = placement::balance(&directory, &health, &stopped, |_, _| false);
        assert_eq!(even.map(|change| change.gid), Some(moved));
    }

    carry_out(&mut directory, &lost.changes[0]);
    let both = next(&directory, &[(3, Health::Lost), (4, Health::Lost)]);
    assert_eq!((changes(&both), both.room), (vec![], 2), "taken back, it would begin again");
    assert!(both.obstacles[0].contains("group 2 cannot end without node 4"), "{both:?}");
    let stuck = next(&directory, &[(3, Health::Lost), (1, Health::Away)]);
    assert_eq!(stuck.room, 2, "a change that cannot end takes no room: {stuck:?}");
    let successor = next(&directory, &[(4, Health::Lost)]);
    assert_eq!(changes(&successor), [(2, 0, 4, Cause::Undo)], "the new one stopped, the old one runs");
}

#[test]
fn groups_that_lost_their_majority_hold_up_nobody() {
    let replicas = [1, 2, 4].map(on).into();
    let healthy = GroupRecord { gid: 3, replicas, initialised: true, ..GroupRecord::default() };
    let (nodes, groups) = ((1..=5).map(node).collect(), vec![wiped(1, &[1, 2]), wiped(2, &[1, 2]), healthy]);
    let mut directory = Directory { nodes, groups, ..Directory::default() };
    let mut health: BTreeMap<u64, Health> = (1..=5).map(|node| (node, Health::Alive)).collect();
    health.insert(4, Health::Lost);
    let now = plan(&directory, &health, 1);
    let changes: Vec<_> = now.changes.iter().map(|change| (change.gid, change.add, change.remove)).collect();
    assert_eq!(changes, [(3, 5, 4)]);
    assert!(now.obstacles.len() == 2 && now.obstacles[0].contains("group 1 has no majority"), "{now:?}");
    let off = plan(&directory, &health, 0);
    assert!(off.changes.is_empty() && off.obstacles[2].contains("replica-changes-max is 0"), "{off:?}");
    directory.groups[0] = wiped(1, &[1]);
    let later = plan(&directory, &health, 1);
    assert!(later.changes.is_empty(), "this one is changing");
    let waits = "group 3 on node 4 is replaced when the change of group 1 has ended";
    assert!(later.obstacles.iter().any(|obstacle| obstacle.contains(waits)), "{later:?}");
}

#[test]
fn nodes_that_claim_the_same_address_are_named() {
    let twin = NodeRecord { address: "h1:1".to_owned(), ..node(2) };
    let directory = Directory { nodes: vec![node(1), twin, node(3)], ..Directory::default() };
    let mut health: BTreeMap<u64, Health> = (1..=3).map(|node| (node, Health::Alive)).collect();
    let obstacles = plan(&directory, &health, 1).obstacles;
    assert!(obstacles.len() == 1 && obstacles[0].contains("nodes 1 and 2 both"), "{obstacles:?}");
    health.insert(1, Health::Lost);
    assert!(plan(&directory, &health, 1).obstacles.is_empty(), "its successor has its address");
}
