//! The setting `replicas`: what the planner converges to, and which commands need `force`.

use std::collections::BTreeMap;

use flotilla_shardctrler::api::command::{ChangeReplicas, Configure, Drain, FinishReplicaChange, Kind};
use flotilla_shardctrler::api::{GroupRecord, Registry, Weakness};
use flotilla_shardctrler::growth::{self, Availability};
use flotilla_shardctrler::placement::{self, Health, Observations};
use flotilla_shardctrler::{Options, redundancy};
use flotilla_shardctrler_testkit::TestCtrler;

struct Cluster {
    ctrler: TestCtrler,
    health: BTreeMap<u64, Health>,
}

impl Cluster {
    /// Returns a cluster with `replicas=3`, a node for each of `zones`, and group 1 on `nodes`.
    fn new(zones: &[&str], nodes: &[u64]) -> Self {
        let mut cluster =
            Self { ctrler: TestCtrler::bootstrapped(Options::default(), 4, 0), health: BTreeMap::new() };
        zones.iter().for_each(|zone| cluster.add_node(zone));
        cluster.ctrler.apply_ok(set_replicas(3));
        cluster.ctrler.join_first_group(nodes);
        cluster.converge();
        cluster
    }

    fn registry(&self) -> &Registry {
        self.ctrler.state_machine.registry()
    }

    fn group(&self, gid: u64) -> &GroupRecord {
        self.registry().group(gid).expect("the group exists")
    }

    fn weakness(&self, gid: u64) -> Option<Weakness<'_>> {
        self.registry().weakness(self.group(gid))
    }

    fn add_node(&mut self, zone: &str) {
        let node = self.health.len() as u64 + 1;
        self.ctrler.add_node(node, zone);
        self.health.insert(node, Health::Alive);
    }

    /// Checks that `kind` is refused for `reason`, and then applies it with `force`.
    #[track_caller]
    fn apply_needing_force(&mut self, kind: Kind, reason: &str) {
        let before = self.registry().clone();
        let message = self.ctrler.apply(kind.clone()).message;
        assert!(message.contains(reason) && message.contains("--force"), "{message}");
        assert_eq!(*self.registry(), before);
        self.ctrler.apply_ok(forced(kind));
    }

    fn finish_changes(&mut self) {
        let Registry { groups, revision, .. } = self.registry().clone();
        for GroupRecord { gid, incarnation, replicas, .. } in groups {
            let members = replicas.iter().map(|replica| replica.member).collect();
            self.ctrler.apply_ok(Kind::FinishReplicaChange(FinishReplicaChange {
                gid,
                incarnation,
                revision,
                members,
            }));
        }
    }

    fn observed(&self) -> Observations {
        Observations { health: self.health.clone(), ..Observations::default() }
    }

    /// Applies the planner's changes until it has none. Returns the sizes of the controller and of group 1.
    fn converge(&mut self) -> [usize; 2] {
        for _ in 0..10 {
            self.finish_changes();
            let plan = placement::plan(self.registry(), &self.observed(), 2, |_| None);
            if plan.changes.is_empty() {
                return [0, 1].map(|gid| self.group(gid).replicas.len());
            }
            plan.changes.into_iter().for_each(|change| self.ctrler.apply_ok(Kind::ChangeReplicas(change)));
        }
        panic!("the planner does not converge: {:?}", self.registry());
    }
}

fn set_replicas(replicas: u64) -> Kind {
    Kind::Configure(Configure { name: "replicas".into(), value: replicas.to_string(), force: false })
}

fn change(add: u64, remove: u64) -> Kind {
    Kind::ChangeReplicas(ChangeReplicas { gid: 1, add, remove, ..ChangeReplicas::default() })
}

fn drain(node: u64) -> Kind {
    Kind::Drain(Drain { node, ..Drain::default() })
}

fn forced(kind: Kind) -> Kind {
    match kind {
        Kind::Configure(request) => Kind::Configure(Configure { force: true, ..request }),
        Kind::ChangeReplicas(request) => Kind::ChangeReplicas(ChangeReplicas { force: true, ..request }),
        Kind::Drain(request) => Kind::Drain(Drain { force: true, ..request }),
        other => other,
    }
}

#[test]
fn one_node_grows_once_there_are_three() {
    let mut cluster = Cluster::new(&[""], &[1]);
    assert_eq!(cluster.weakness(1), Some(Weakness::FewReplicas));
    cluster.add_node("");
    assert_eq!(cluster.converge(), [1, 1]);
    assert_eq!(cluster.weakness(0), Some(Weakness::UnderReplicated(1)));
    assert_eq!(placement::balance(cluster.registry(), &cluster.observed(), |_, _| false), None);
    assert!(growth::place(&cluster.ctrler.state_machine, 1, |_| Availability::Up).is_err());
    cluster.add_node("");
    assert_eq!(cluster.converge(), [3, 3]);
}

#[test]
fn groups_grow_and_shrink_with_the_setting_and_stay_spread() {
    let mut cluster = Cluster::new(&["a", "a", "a", "b", "c"], &[1, 2, 3]);
    assert_eq!(cluster.weakness(1), None);
    cluster.apply_needing_force(set_replicas(5), "lose its quorum");
    assert_eq!(cluster.converge(), [5, 5]);
    assert_eq!(cluster.weakness(1), Some(Weakness::DependsOnZone("a")));
    cluster.add_node("b");
    cluster.converge();
    assert_eq!([0, 1].map(|gid| cluster.weakness(gid)), [None, None]);
    cluster.apply_needing_force(set_replicas(3), "no longer keep 5 replicas");
    assert_eq!(cluster.converge(), [3, 3]);
    assert_eq!([0, 1].map(|gid| cluster.weakness(gid)), [None, None]);
}

#[test]
fn shrinking_waits_for_a_suspect_replica_and_removes_a_lost_one() {
    let mut cluster = Cluster::new(&[""; 3], &[1, 2, 3]);
    cluster.health.insert(1, Health::Suspect);
    cluster.ctrler.apply_ok(forced(set_replicas(2)));
    assert_eq!(cluster.converge(), [3, 3]);
    cluster.health.insert(1, Health::Lost);
    assert_eq!(cluster.converge(), [2, 2]);
    assert_eq!(cluster.group(1).nodes(), [2, 3]);
}

#[test]
fn removals_need_force_and_are_repaired() {
    let mut cluster = Cluster::new(&[""; 3], &[1, 2, 3]);
    cluster.apply_needing_force(change(0, 3), "would have 2 replicas");
    cluster.finish_changes();
    cluster.apply_needing_force(change(0, 2), "a single copy");
    assert_eq!(cluster.weakness(1), Some(Weakness::UnderReplicated(1)));
    assert_eq!(cluster.converge(), [3, 3]);
}

#[test]
fn size_chosen_by_hand_stays_until_the_setting_is_applied_again() {
    let mut cluster = Cluster::new(&[""; 5], &[4]);
    assert_eq!(cluster.weakness(1), Some(Weakness::UnderReplicated(1)));
    cluster.ctrler.apply_ok(change(5, 0));
    assert_eq!(cluster.converge(), [3, 2]);
    cluster.ctrler.apply_ok(set_replicas(3));
    assert_eq!(cluster.converge(), [3, 3]);

    cluster.ctrler.apply_ok(change(3, 0));
    assert_eq!(cluster.converge(), [3, 4]);
    cluster.ctrler.apply_ok(change(0, 4));
    assert_eq!(cluster.converge(), [3, 3]);

    let mut cluster = Cluster::new(&[""; 5], &[1, 2, 3, 4, 5]);
    cluster.ctrler.apply_ok(set_replicas(3));
    assert_eq!(cluster.converge(), [3, 5]);
    cluster.apply_needing_force(set_replicas(0), "no longer keep 3");
    assert_eq!(cluster.converge(), [3, 5]);
    cluster.apply_needing_force(set_replicas(3), "no longer keep 5");
    assert_eq!(cluster.converge(), [3, 3]);
}

#[test]
fn giving_up_a_zone_needs_force_and_is_undone_when_it_returns() {
    for command in [change(4, 3), change(4, 0), drain(3)] {
        Cluster::new(&["a", "b", "c", "a", "b"], &[1, 2, 3]).apply_needing_force(command, "lose its quorum");
    }
    let mut cluster = Cluster::new(&["a", "b", "c", "a", "c"], &[1, 2, 3]);
    assert!(redundancy::drain_loss(cluster.registry(), 3, |node| node != 5).is_some());
    cluster.ctrler.apply_ok(drain(3));
    // Node 3 still has its replica, but only node 5 will remain in that zone.
    cluster.apply_needing_force(drain(5), "zone \"a\"");
    cluster.converge();
    assert_eq!(cluster.weakness(0), Some(Weakness::DependsOnZone("a")));
    cluster.add_node("c");
    cluster.converge();
    assert_eq!([0, 1].map(|gid| cluster.weakness(gid)), [None, None]);
}
