//! Tests the deltas between revisions of the registry.

use flotilla_proto::ctrl_v1::{
    ClusterSettings, GroupRecord, NodeRecord, Recovery, Registry, RegistryDelta, RemovedDisk, Replica,
};
use prost::Message;

fn group(gid: u64, incarnation: u64) -> GroupRecord {
    let replicas = (1..=3).map(|node| Replica { node, member: 3 * gid + node, disk: node }).collect();
    GroupRecord { gid, incarnation, replicas, ..GroupRecord::default() }
}

/// Returns a registry with `size` groups and `size` nodes, which have even ids.
fn registry(size: u64) -> Registry {
    let node = |index| NodeRecord { node: 2 * index, address: "a:1".to_owned(), ..NodeRecord::default() };
    Registry {
        revision: 7,
        bootstrap: 9,
        groups: (0..size).map(|gid| group(gid, 1)).collect(),
        nodes: (1..=size).map(node).collect(),
        recoveries: vec![Recovery::default()],
        removed_disks: vec![RemovedDisk::default()],
        ..Registry::default()
    }
}

fn changed(base: &Registry, change: impl Fn(&mut Registry)) -> Registry {
    let mut new = Registry { revision: base.revision + 1, ..base.clone() };
    change(&mut new);
    new
}

const CHANGES: [fn(&mut Registry); 9] = [
    |it| it.groups[3].settled = 5,
    |it| it.groups[4].settled = 6,
    |it| it.groups[3].replicas[0].node = 8,
    |it| it.groups.insert(2, group(1, 4)),
    |it| it.nodes[0].drained = true,
    |it| drop(it.nodes.remove(2)),
    |it| it.nodes.insert(1, NodeRecord { node: 3, ..NodeRecord::default() }),
    |it| it.removed_disks.push(RemovedDisk { node: 6, disk: 6, replaced: false }),
    |it| (it.settings, it.next_member) = (Some(ClusterSettings::default()), 99),
];

#[test]
fn delta_reproduces_every_combination_of_changes() {
    let base = registry(6);
    for subset in 0..1 << CHANGES.len() {
        let chosen = || CHANGES.iter().enumerate().filter(|(bit, _)| subset & (1 << bit) != 0);
        let new = changed(&base, |new| chosen().for_each(|(_, change)| change(new)));
        let delta = RegistryDelta::between(&base, &new).expect("a delta");
        assert_eq!(delta.apply_to(&base), Some(new), "changes {subset:b}");
    }
}

#[test]
fn size_of_delta_does_not_depend_on_size_of_cluster() {
    for change in CHANGES {
        let [small, large] = [6, 1000].map(registry).map(|base| {
            RegistryDelta::between(&base, &changed(&base, change)).expect("a delta").encoded_len()
        });
        assert_eq!(small, large);
    }
}

#[test]
fn recoveries_and_dropped_records_need_the_whole_registry() {
    let changes: [fn(&mut Registry); 4] = [
        |it| it.recoveries[0].id = 1,
        |it| drop(it.groups.remove(1)),
        |it| it.groups.truncate(5),
        |it| it.removed_disks[0].replaced = true,
    ];
    let base = registry(6);
    for change in changes {
        assert_eq!(RegistryDelta::between(&base, &changed(&base, change)), None);
    }
}

#[test]
fn delta_is_refused_by_any_other_base() {
    let base = registry(6);
    let delta = RegistryDelta::between(&base, &changed(&base, CHANGES[0])).expect("a delta");
    let others =
        [Registry { revision: 6, ..base.clone() }, Registry { bootstrap: 1, ..base.clone() }, registry(2)];
    for other in others {
        assert_eq!(delta.clone().apply_to(&other), None);
    }
}
