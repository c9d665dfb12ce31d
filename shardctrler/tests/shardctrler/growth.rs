//! The policy `groups-per-node`: its target, what it waits for, and where it places new groups.

use std::collections::BTreeSet;

use flotilla_shardctrler::api::command::{
    AutoJoin, ChangeReplicas, Configure, Drain, Join, Kind, Leave, NewGroup,
};
use flotilla_shardctrler::api::recovery::{Begin, Recover, Step};
use flotilla_shardctrler::api::{ChangeCause, RecoveredGroup, Recovery, RecoveryAction};
use flotilla_shardctrler::demand::Measurements;
use flotilla_shardctrler::growth::{self, Availability, Growth};
use flotilla_shardctrler::placement::{self, Health, Observations};
use flotilla_shardctrler::{Code, Options};
use flotilla_shardctrler_testkit::{TestCtrler, create_job, join, migration};
use flotilla_types::limits::GROUPS_MAX;

/// A controller, and the nodes that its leader does not see as `Up`.
struct Cluster {
    ctrler: TestCtrler,
    unavailable: Vec<(u64, Availability)>,
}

impl Cluster {
    fn new(shards: u32, nodes: u64, groups_per_node: u64) -> Self {
        let ctrler = TestCtrler::bootstrapped(Options::default(), shards, nodes);
        let mut cluster = Self { ctrler, unavailable: Vec::new() };
        cluster.configure(groups_per_node);
        cluster
    }

    fn configure(&mut self, value: u64) {
        self.ctrler.apply_ok(Kind::Configure(Configure {
            name: "groups-per-node".into(),
            value: value.to_string(),
            force: false,
        }));
    }

    fn join(&mut self, gid: u64, nodes: &[u64]) {
        self.ctrler.apply_ok(join(gid, nodes));
        self.ctrler.settle_all();
    }

    fn availability(&self, node: u64) -> Availability {
        self.unavailable.iter().find(|it| it.0 == node).map_or(Availability::Up, |it| it.1)
    }

    fn assess(&self) -> Option<Growth> {
        growth::assess(
            &self.ctrler.state_machine,
            &Measurements::default(),
            |node| self.availability(node),
            |_, _| false,
        )
    }

    fn place(&self, count: usize) -> Result<Vec<NewGroup>, String> {
        growth::place(&self.ctrler.state_machine, count, |node| self.availability(node))
    }

    /// Returns the command that the scheduler would propose.
    fn proposal(&self) -> Option<Kind> {
        let growth = self.assess().filter(|growth| growth.missing() > 0 && growth.blocker.is_none())?;
        let join = Some(Join { groups: self.place(growth.missing()).expect("nothing blocks it") });
        Some(Kind::AutoJoin(AutoJoin { revision: self.ctrler.state_machine.registry().revision, join }))
    }

    fn propose(&mut self) {
        let proposal = self.proposal().expect("a proposal");
        self.ctrler.apply_ok(proposal);
    }

    /// Applies the scheduler's proposal, finishes the shard moves, and returns the gids of all groups.
    fn grow(&mut self) -> Vec<u64> {
        if let Some(proposal) = self.proposal() {
            self.ctrler.apply_ok(proposal);
            self.ctrler.settle_all();
        }
        assert!(self.proposal().is_none(), "one proposal reaches the target");
        self.ctrler.live_groups().into_iter().collect()
    }

    #[track_caller]
    fn assert_status(&self, expected: &str) {
        let status = self.assess().expect("the policy is on").to_string();
        assert!(status.contains(expected), "{status}");
    }

    #[track_caller]
    fn assert_waits(&self, expected: &str) {
        self.assert_status(expected);
        assert!(self.proposal().is_none());
    }
}

#[test]
fn groups_follow_the_nodes_only_while_the_policy_is_on() {
    let mut cluster = Cluster::new(64, 3, 0);
    assert_eq!((cluster.assess(), cluster.grow()), (None, vec![]));
    cluster.configure(2);
    assert_eq!(cluster.grow(), [1, 2, 3, 4, 5, 6]);
    cluster.ctrler.add_node(4, "");
    cluster.assert_status("asks for 8 groups on 4 nodes, and the cluster has 6; the controller is about to");
    assert_eq!(cluster.grow().len(), 8);
    let registry = cluster.ctrler.state_machine.registry();
    assert!([7, 8].iter().all(|gid| registry.group(*gid).is_some_and(|group| group.has_replica_on(4))));
    cluster.configure(0);
    cluster.ctrler.add_node(5, "");
    assert_eq!(cluster.grow().len(), 8);
}

#[test]
fn nodes_that_are_down_or_drained_add_no_group_and_remove_none() {
    let mut cluster = Cluster::new(64, 3, 1);
    cluster.grow();
    cluster.ctrler.add_node(4, "");
    cluster.ctrler.add_node(5, "");
    cluster.unavailable = vec![(4, Availability::Down)];
    cluster.ctrler.apply_ok(Kind::Drain(Drain { node: 5, undo: false, force: false }));
    assert_eq!(cluster.grow(), [1, 2, 3]);
    for _ in 0..3 {
        cluster.unavailable.clear();
        assert_eq!(cluster.grow(), [1, 2, 3, 4]);
        cluster.unavailable = vec![(4, Availability::Down)];
        assert_eq!(cluster.grow(), [1, 2, 3, 4]);
    }
    cluster.assert_status("removed only by flotilla ctl leave");
    assert_eq!(cluster.ctrler.state_machine.latest_config().num, 2);
}

#[test]
fn target_stops_at_one_group_per_shard_and_at_the_limit() {
    let mut cluster = Cluster::new(4, 3, 2);
    assert_eq!(cluster.grow().len(), 4);
    cluster.assert_status("4 groups on 3 nodes (one per shard, so more nodes get no more groups)");

    let mut cluster = Cluster::new(2048, 17, 64);
    cluster.propose();
    assert_eq!(cluster.ctrler.live_groups().len(), GROUPS_MAX);
    cluster.assert_waits("(the limit, so more nodes get no more groups), and the cluster has 1024");
}

#[test]
fn stale_or_repeated_proposal_creates_nothing() {
    let events: [fn(&mut Cluster); 4] = [
        Cluster::propose,
        |cluster| cluster.configure(0),
        // Its gid differs from the planned ones, so a plain Join would be accepted.
        |cluster| cluster.join(9, &[1, 2, 3]),
        |cluster| cluster.ctrler.add_node(4, ""),
    ];
    for event in events {
        let mut cluster = Cluster::new(64, 3, 1);
        let stale = cluster.proposal().expect("a proposal");
        event(&mut cluster);
        let before = cluster.ctrler.live_groups();
        assert_eq!(cluster.ctrler.apply(stale).code(), Code::Refused);
        assert_eq!(cluster.ctrler.live_groups(), before);
    }
}

#[test]
fn leave_is_not_undone_but_new_nodes_still_get_groups() {
    let mut cluster = Cluster::new(64, 3, 1);
    cluster.grow();
    cluster.ctrler.apply_ok(Kind::Leave(Leave { gids: vec![1] }));
    cluster.ctrler.settle_all();
    cluster.assert_waits("asks for 2 groups on 3 nodes (1 fewer after flotilla ctl leave");
    cluster.ctrler.add_node(4, "");
    assert_eq!(cluster.grow(), [2, 3, 4]);
    cluster.join(1, &[1, 2, 3]);
    cluster.ctrler.add_node(5, "");
    assert_eq!(cluster.grow(), [1, 2, 3, 4, 5]);
}

#[test]
fn setting_the_policy_again_replaces_a_group_that_left_once_its_shards_have_moved() {
    let mut cluster = Cluster::new(64, 3, 1);
    cluster.join(u64::MAX, &[1, 2, 3]);
    assert_eq!(cluster.grow(), [1, 2, u64::MAX]);
    cluster.ctrler.apply_ok(Kind::Leave(Leave { gids: vec![1] }));
    cluster.configure(1);
    cluster.assert_waits("the shard moves of config 3 have not finished");
    cluster.ctrler.settle_all();
    assert_eq!(cluster.grow(), [2, 3, u64::MAX]);
}

/// Returns a cluster with four nodes whose only group is on the first three.
fn ready_to_grow() -> Cluster {
    let mut cluster = Cluster::new(64, 4, 1);
    cluster.join(1, &[1, 2, 3]);
    assert!(cluster.proposal().is_some());
    cluster
}

#[test]
fn repairs_and_drains_come_first_but_balancing_does_not() {
    let mut cluster = ready_to_grow();
    let stopped = growth::assess(
        &cluster.ctrler.state_machine,
        &Measurements::default(),
        |_| Availability::Up,
        |_, node| node == 2,
    );
    assert!(stopped.is_some_and(|growth| growth.to_string().contains("node 2, which has stopped")));
    cluster.unavailable = vec![(2, Availability::Down)];
    cluster.assert_waits("group 1 has a replica on node 2, which is down");
    cluster.unavailable.clear();
    cluster.ctrler.apply_ok(Kind::Drain(Drain { node: 3, undo: false, force: false }));
    cluster.assert_waits("node 3, which is being drained");

    for (cause, waits) in [(ChangeCause::Lost, true), (ChangeCause::Balance, false)] {
        let mut cluster = ready_to_grow();
        let change =
            ChangeReplicas { gid: 1, incarnation: 0, add: 4, remove: 3, cause: cause.into(), force: false };
        cluster.ctrler.apply_ok(Kind::ChangeReplicas(change));
        assert_eq!(cluster.proposal().is_none(), waits, "{cause:?}");
    }
}

#[test]
fn new_groups_wait_for_a_backup_that_is_starting() {
    let mut cluster = ready_to_grow();
    let response = cluster.ctrler.apply_at(1_000_000, migration(0, 1, create_job("s3://b/p/")));
    assert_eq!(response.code(), Code::Ok, "{}", response.message);
    cluster.assert_waits("migration 1 is starting");
}

#[test]
fn new_groups_wait_for_a_recovery() {
    let mut cluster = ready_to_grow();
    let registry = cluster.ctrler.state_machine.registry().clone();
    let survivor = Some(registry.groups[1].replicas[0]);
    let action = RecoveryAction::Force.into();
    let groups = vec![RecoveredGroup { gid: 1, incarnation: 1, action, survivor, replicas_wanted: 3 }];
    let recovery = Some(Recovery { id: 2, plan: 1, groups, ..Recovery::default() });
    let begin = Box::new(Begin { recovery, revision: registry.revision, ..Begin::default() });
    cluster.ctrler.apply_ok(Kind::Recover(Recover { step: Some(Step::Begin(begin)) }));
    cluster.assert_waits("recovery 2 is in progress");
}

#[test]
fn new_groups_have_three_replicas_or_as_many_as_the_existing_ones() {
    Cluster::new(64, 2, 1).assert_waits("needs 3 nodes that are up");
    for (existing, expected) in [(1, 3), (3, 3), (4, 3), (5, 5), (7, 7)] {
        let mut cluster = Cluster::new(64, 7, 1);
        cluster.join(1, &(1..=existing).collect::<Vec<_>>());
        assert_eq!(cluster.place(1).expect("a group")[0].nodes.len(), expected);
    }
}

#[test]
fn node_with_a_full_disk_gets_no_replica_and_no_group_loses_a_zone_for_it() {
    let mut cluster = Cluster::new(64, 0, 1);
    (1..).zip(["a", "b", "c", "a", "b"]).for_each(|(node, zone)| cluster.ctrler.add_node(node, zone));
    cluster.join(1, &[1, 2, 3]);
    cluster.unavailable = vec![(4, Availability::DiskLow)];
    assert!(cluster.place(4).expect("groups").iter().all(|group| !group.nodes.contains(&4)));
    cluster.unavailable = vec![(3, Availability::DiskLow)];
    cluster.assert_waits("needs 3 zones with a node that is up");
}

/// The scheduler would otherwise copy the new replicas to other nodes at once.
#[test]
fn first_groups_need_neither_repair_nor_balancing() {
    for zones in [&[""][..], &["a", "b"], &["a", "b", "c"], &["a", "b", "c", "d"]] {
        for nodes in [3, 4, 6, 7, 12] {
            let mut cluster = Cluster::new(64, 0, 2);
            (1..=nodes)
                .zip(zones.iter().cycle())
                .for_each(|(node, zone)| cluster.ctrler.add_node(node, zone));
            assert_eq!(cluster.grow().len() as u64, 2 * nodes);
            let registry = cluster.ctrler.state_machine.registry();
            let health = (1..=nodes).map(|node| (node, Health::Alive)).collect();
            let observed = Observations { health, ..Observations::default() };
            let repairs = placement::plan(registry, &observed, 8, |_| None).changes;
            let balancing = placement::balance(registry, &observed, |_, _| false);
            assert_eq!((repairs, balancing), (vec![], None), "{nodes} nodes in {zones:?}");
            for group in cluster.ctrler.state_machine.live_groups() {
                let used = group.replicas.iter().map(|it| &registry.node(it.node).expect("a node").zone);
                assert_eq!(used.collect::<BTreeSet<_>>().len(), zones.len().min(3), "{group:?}");
            }
        }
    }
}
