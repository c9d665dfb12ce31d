//! Tests of replica placement on disks of limited size, and of changes whose target fails.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{ChangeReplicas, Kind};
use flotilla_shardctrler::api::{ChangeCause, Command, NodeRecord, Registry};
use flotilla_shardctrler::placement::{self, DiskUsage, Health, Observations};
use flotilla_types::{StateMachine, cluster_version};
use proptest::prelude::*;

use crate::placement::{apply_change, cluster, group, node, registry_of, zone_conflicts};

/// A cluster whose nodes are all alive.
#[derive(Clone, Debug)]
struct Disks {
    registry: Registry,
    /// The capacity of each node, from node 1. It is negative if another program has filled the disk.
    capacities: Vec<i64>,
    /// The size of each group's replicas, by gid.
    sizes: Vec<u64>,
}

impl Disks {
    /// Returns nodes with these capacities, and groups from gid 1 with these sizes and nodes.
    fn new(capacities: &[i64], groups: &[(u64, &[u64])]) -> Self {
        let records = (1..).zip(groups).map(|(gid, (_, nodes))| group(gid, nodes)).collect();
        let registry = Registry { next_member: 100, ..registry_of(capacities.len() as u64, records) };
        let sizes = [0].into_iter().chain(groups.iter().map(|(size, _)| *size)).collect();
        Self { registry, capacities: capacities.to_vec(), sizes }
    }

    /// Returns the reports of the nodes. `percent` scales each replica's size.
    fn observe_with(&self, mut percent: impl FnMut() -> u64) -> Observations {
        let mut observed = Observations::default();
        for (node, capacity) in (1..=self.registry.nodes.len() as u64).zip(&self.capacities) {
            let hosted = self.registry.groups.iter().filter(|group| group.has_replica_on(node));
            let replica_bytes: BTreeMap<u64, u64> =
                hosted.map(|group| (group.gid, self.sizes[group.gid as usize] * percent() / 100)).collect();
            let data_bytes: u64 = replica_bytes.values().sum();
            let spare_bytes = capacity - data_bytes.cast_signed();
            observed.disks.insert(node, DiskUsage { data_bytes, spare_bytes, replica_bytes });
            observed.health.insert(node, Health::Alive);
        }
        observed
    }

    fn observe(&self) -> Observations {
        self.observe_with(|| 100)
    }

    /// Returns the true fill of `node` with `more` bytes.
    fn fill(&self, node: u64, more: u64) -> u64 {
        let capacity = self.capacities[node as usize - 1].max(0).cast_unsigned();
        (100 * (self.observe().disks[&node].data_bytes + more)).checked_div(capacity).unwrap_or(100).min(100)
    }

    /// Starts the next changes, as the scheduler would.
    fn start(&mut self, observed: &Observations) -> Vec<ChangeReplicas> {
        let mut changes = placement::plan(&self.registry, observed, 8, |_| None).changes;
        if changes.is_empty() {
            changes.extend(placement::balance(&self.registry, observed, |_, _| false));
        }
        for change in &changes {
            apply_change(&mut self.registry, change);
        }
        changes
    }

    fn finish(&mut self) {
        self.registry.groups.iter_mut().for_each(|group| group.change = None);
    }

    fn placement(&self) -> Vec<BTreeSet<u64>> {
        self.registry.groups.iter().map(|group| group.nodes().into_iter().collect()).collect()
    }

    fn conflicts(&self) -> Vec<usize> {
        self.registry.groups.iter().map(|group| zone_conflicts(&self.registry, group)).collect()
    }
}

fn disks() -> impl Strategy<Value = Disks> {
    let capacities = prop::collection::vec(prop_oneof![1 => -1000i64..1000, 6 => 5000i64..60_000], 9);
    let sizes = prop::collection::vec(prop_oneof![1 => 0u64..100, 4 => 1000u64..8000], 7);
    (cluster(), capacities, sizes).prop_map(|(mut registry, capacities, sizes)| {
        registry.nodes.iter_mut().for_each(|node| node.drained = false);
        Disks { registry, capacities, sizes }
    })
}

fn summary(changes: &[ChangeReplicas]) -> Vec<(u64, u64, u64, ChangeCause)> {
    changes.iter().map(|change| (change.gid, change.remove, change.add, change.cause())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Every report is up to 4% wrong, and a round's second plan sees the sizes from before its first.
    #[test]
    fn noisy_and_stale_sizes_cause_no_unsafe_move_and_no_oscillation(
        mut disks in disks(),
        noise in prop::collection::vec(96u64..=104, 101),
    ) {
        let mut noise = noise.into_iter().cycle();
        let mut seen = vec![disks.placement()];
        let mut quiet_rounds = 0;
        while quiet_rounds < 10 {
            let observed = disks.observe_with(|| noise.next().expect("a cycle"));
            let before = disks.clone();
            let changes = [disks.start(&observed), disks.start(&observed)].concat();
            disks.finish();
            quiet_rounds = if changes.is_empty() { quiet_rounds + 1 } else { 0 };
            for change in &changes {
                let gid = change.gid as usize;
                prop_assert_eq!(disks.placement()[gid].len(), before.placement()[gid].len());
                prop_assert!(disks.conflicts()[gid] <= before.conflicts()[gid], "{:?}", change);
                let is_repair = |other: &ChangeReplicas| other.cause() == ChangeCause::Zone;
                prop_assert!(is_repair(change) || gid != 0);
                let is_repaired = changes.iter().any(|other| other.add == change.add && is_repair(other));
                prop_assert!(is_repaired || disks.fill(change.add, 0) <= 95, "{:?}", change);
            }
            prop_assert!(changes.is_empty() || !seen.contains(&disks.placement()), "{:?}", changes);
            seen.push(disks.placement());
            prop_assert!(seen.len() < 200, "the planner does not converge");
        }
    }

    #[test]
    fn balancing_ends_only_when_no_full_disk_can_be_relieved(mut disks in disks()) {
        disks.registry.nodes.iter_mut().for_each(|node| node.zone.clear());
        disks.sizes.iter_mut().for_each(|size| *size = 2000 + *size / 2);
        for round in 0.. {
            prop_assert!(round < 100, "the planner does not converge");
            if disks.start(&disks.observe()).is_empty() {
                break;
            }
            disks.finish();
        }
        let blockers = placement::plan(&disks.registry, &disks.observe(), 8, |_| None).blockers;
        for group in &disks.registry.groups[1..] {
            for from in group.nodes().into_iter().filter(|node| disks.fill(*node, 0) > 50) {
                let fill = disks.fill(from, 0);
                for to in disks.registry.candidate_nodes(group) {
                    prop_assert!(disks.fill(to.node, disks.sizes[group.gid as usize]) + 10 > fill);
                }
                let is_reported = blockers.iter().any(|it| it.starts_with(&format!("node {from} is short")));
                prop_assert_eq!(is_reported, fill > 85);
            }
        }
    }
}

#[test]
fn short_disk_sheds_only_what_it_must_despite_a_backup_and_a_dead_node() {
    let groups: [(u64, &[u64]); 4] = [(20, &[1, 2, 3]), (40, &[1, 2, 3]), (30, &[1, 2, 3]), (5, &[2, 3, 6])];
    let mut disks = Disks::new(&[100, 900, 900, 70, 900, 900], &groups);
    let mut observed = disks.observe();
    observed.health.insert(6, Health::Suspect);
    let plan =
        |disks: &Disks, max| placement::plan(&disks.registry, &observed, max, |_| Some("backup".into()));
    assert!(plan(&disks, 0).blockers[0].contains("node 1 is short of disk space, but replica-changes-max"));
    let changes = plan(&disks, 8).changes;
    assert_eq!(summary(&changes), [(2, 1, 5, ChangeCause::Space)]);
    apply_change(&mut disks.registry, &changes[0]);
    assert_eq!(
        (plan(&disks, 8).changes, plan(&disks, 8).blockers),
        (vec![], vec![]),
        "the copy is in flight"
    );
    disks.finish();
    assert_eq!(plan(&disks, 8).changes, [], "the old replica has not been deleted yet");

    let command = Command { request_id: 0, now_ms: 0, kind: Some(Kind::ChangeReplicas(changes[0])) };
    assert_eq!(ShardCtrler::required_version(&command), cluster_version::SECOND);
}

#[test]
fn node_between_the_two_marks_neither_receives_nor_sheds_shards() {
    let at = |data_bytes, spare_bytes| {
        let space = DiskUsage { data_bytes, spare_bytes, ..DiskUsage::default() }.shard_space(1);
        (space.room_bytes, space.excess_bytes)
    };
    assert_eq!([at(300, 700), at(800, 200), at(900, 100), at(950, 50)], [(500, 0), (0, 0), (0, 0), (0, 100)]);
    assert_eq!(at(300, -1000), (0, 300), "another program has filled the disk");
}

#[test]
fn repair_needs_room_and_prefers_the_emptier_disk() {
    let drain_to = |capacities: &[i64]| {
        let mut disks = Disks::new(capacities, &[(60, &[1, 2, 3]), (1, &[2, 3, 5])]);
        disks.registry.nodes[0].drained = true;
        let plan = placement::plan(&disks.registry, &disks.observe(), 8, |_| None);
        plan.changes.first().map(|change| change.add).ok_or(plan.blockers.concat())
    };
    assert_eq!(
        drain_to(&[900, 900, 900, 200, 900]),
        Ok(4),
        "both are mostly empty, and node 4 has no replica"
    );
    assert_eq!(drain_to(&[900, 900, 900, 100, 900]), Ok(5));
    assert!(drain_to(&[900, 900, 900, 50, 50]).is_err_and(|it| it.contains("free disk space on node 4")));
}

#[test]
fn failed_target_is_abandoned_unless_the_change_needs_it() {
    let next = |cause: ChangeCause, zone_of_other: &str, source: Health| {
        let mut disks = Disks::new(&[900; 5], &[(1, &[1, 2, 3])]);
        let zoned = |(at, zone): (u64, &str)| NodeRecord { zone: zone.to_owned(), ..node(at) };
        disks.registry.nodes = (1..).zip(["a", "b", "c", "a", zone_of_other]).map(zoned).collect();
        apply_change(
            &mut disks.registry,
            &ChangeReplicas { gid: 1, add: 4, remove: 1, ..Default::default() },
        );
        disks.registry.groups[0].change.as_mut().expect("a change").set_cause(cause);
        let mut observed = disks.observe();
        observed.health.insert(1, source);
        assert_eq!(placement::plan(&disks.registry, &observed, 8, |_| None).changes, []);
        observed.failed_targets.insert((1, 4));
        summary(&placement::plan(&disks.registry, &observed, 8, |_| None).changes)
    };
    let rollback = [(1, 4, 0, ChangeCause::Rollback)];
    assert_eq!(next(ChangeCause::Drain, "a", Health::Alive), rollback);
    assert_eq!(next(ChangeCause::Drain, "b", Health::Alive), [], "the other node's zone has a replica");
    assert_eq!(next(ChangeCause::Space, "b", Health::Alive), rollback);
    assert_eq!(next(ChangeCause::Drain, "a", Health::Suspect), [(1, 4, 5, ChangeCause::Drain)]);
    assert_eq!(next(ChangeCause::Lost, "b", Health::Lost), [(1, 4, 5, ChangeCause::Lost)]);
}
