//! The setting `auto-groups`: the fewest groups that use the nodes, and more only where they relieve a node.

use flotilla_shardctrler::api::command::{Configure, Join, Kind, Leave, Move};
use flotilla_shardctrler::demand::{CpuUse, Measurements, Shortage};
use flotilla_shardctrler::growth::{self, Availability, Growth};
use flotilla_shardctrler::{Code, Options};
use flotilla_shardctrler_testkit::TestCtrler;
use flotilla_types::cluster_version::{SECOND, THIRD};

const SHARDS: u32 = 16;

fn configure(name: &str, value: &str) -> Kind {
    Kind::Configure(Configure { name: name.into(), value: value.into(), force: false })
}

/// A controller with `auto-groups`, and what its leader has measured.
struct Cluster {
    ctrler: TestCtrler,
    measured: Measurements,
}

impl Cluster {
    /// Returns a cluster with its first groups, and the same traffic in every shard.
    fn new(nodes: u64) -> Self {
        let mut ctrler = TestCtrler::bootstrapped_at(THIRD, Options::default(), SHARDS, nodes);
        ctrler.apply_ok(configure("auto-groups", "1"));
        let traffic = vec![100; SHARDS as usize];
        let mut cluster = Self { ctrler, measured: Measurements { traffic, ..Measurements::default() } };
        cluster.grow();
        cluster
    }

    fn assess(&self) -> Option<Growth> {
        growth::assess(&self.ctrler.state_machine, &self.measured, |_| Availability::Up, |_, _| false)
    }

    fn shortage(&self) -> Option<Shortage> {
        self.assess().expect("the setting is on").shortage
    }

    /// Creates the missing groups, each with its leader on a node that has none, and returns their total.
    fn grow(&mut self) -> usize {
        let missing = self.assess().expect("the setting is on").missing();
        if missing > 0 {
            let groups = growth::place(&self.ctrler.state_machine, missing, |_| Availability::Up)
                .expect("enough nodes");
            for group in &groups {
                let leaders = &self.measured.leaders;
                let leader = group.nodes.iter().min_by_key(|node| leaders.values().any(|it| it == *node));
                self.measured.leaders.insert(group.gid, *leader.expect("a replica"));
            }
            self.ctrler.apply_ok(Kind::Join(Join { groups }));
            self.ctrler.settle_all();
        }
        self.ctrler.live_groups().len()
    }

    /// Sets the own, shared and apply percentages of the nodes that lead, and of the others.
    fn set_cpu(&mut self, leader: [u32; 3], other: [u32; 3]) {
        for record in &self.ctrler.state_machine.registry().nodes {
            let leads = self.measured.leaders.values().any(|node| *node == record.node);
            let [own_percent, shared_percent, apply_percent] = if leads { leader } else { other };
            self.measured.cpu.insert(record.node, CpuUse { own_percent, shared_percent, apply_percent });
        }
    }

    /// Returns the number of groups after each of four rounds of the same load.
    fn grow_under(&mut self, leader: [u32; 3], other: [u32; 3]) -> [usize; 4] {
        [(); 4].map(|()| {
            self.set_cpu(leader, other);
            self.grow()
        })
    }
}

const SHORT: [u32; 3] = [98, 98, 20];
const IDLE: [u32; 3] = [20, 20, 5];

#[test]
fn idle_cluster_has_the_fewest_groups_that_use_all_nodes() {
    for (nodes, groups) in [(3, 1), (4, 2), (5, 2), (6, 2), (7, 3), (9, 3)] {
        let mut cluster = Cluster::new(nodes);
        assert_eq!(cluster.grow_under(IDLE, IDLE), [groups; 4]);
        let state = &cluster.ctrler.state_machine;
        assert!((1..=nodes).all(|node| state.live_groups().any(|group| group.has_replica_on(node))));
    }
    let mut cluster = Cluster::new(3);
    cluster.ctrler.add_node(4, "");
    assert_eq!(cluster.grow(), 2);
    cluster.ctrler.apply_ok(Kind::Leave(Leave { gids: vec![2] }));
    cluster.ctrler.settle_all();
    assert_eq!(cluster.grow(), 1, "the operator has removed it");
    cluster.ctrler.apply_ok(configure("groups-per-node", "1"));
    assert_eq!(cluster.grow(), 4);
    cluster.ctrler.apply_ok(Kind::Leave(Leave { gids: vec![1] }));
    cluster.ctrler.settle_all();
    cluster.ctrler.apply_ok(configure("auto-groups", "0"));
    assert_eq!(cluster.grow(), 3, "that setting was off already");
}

#[test]
fn no_group_is_added_for_cpu_while_a_node_is_down() {
    let mut cluster = Cluster::new(6);
    cluster.set_cpu(SHORT, IDLE);
    assert!(cluster.shortage().is_some());
    let availability = |node| if node == 6 { Availability::Down } else { Availability::Up };
    let growth = growth::assess(&cluster.ctrler.state_machine, &cluster.measured, availability, |_, _| false);
    assert_eq!(growth.expect("the setting is on").shortage, None);
}

#[test]
fn short_leaders_get_groups_in_even_steps_up_to_one_per_node_and_keep_them() {
    for (nodes, steps) in [(3, [2, 3, 3, 3]), (4, [4; 4]), (6, [4, 6, 6, 6]), (9, [6, 9, 9, 9])] {
        let mut cluster = Cluster::new(nodes);
        assert_eq!(cluster.grow_under(SHORT, IDLE), steps);
        assert_eq!(cluster.grow_under(IDLE, IDLE), [steps[3]; 4]);
    }
    let mut cluster = Cluster::new(3);
    cluster.set_cpu(SHORT, IDLE);
    let status = cluster.assess().unwrap().to_string();
    assert!(
        status.contains("2 groups on 3 nodes, because node 2 uses 98% of its CPU and node 1"),
        "{status}"
    );
}

#[test]
fn no_group_is_added_without_spare_cpu_or_for_the_load_of_other_programs() {
    for (leader, other) in [
        ([90, 99, 20], [4, 99, 2]),
        (SHORT, [60, 60, 20]),
        ([5, 99, 1], IDLE),
        ([70, 70, 20], IDLE),
        ([30, 99, 90], [30, 99, 90]),
    ] {
        assert_eq!(Cluster::new(3).grow_under(leader, other), [1; 4], "{leader:?} {other:?}");
    }
}

#[test]
fn no_group_is_added_for_traffic_that_cannot_move_to_it() {
    let mut cluster = Cluster::new(3);
    cluster.set_cpu(SHORT, IDLE);
    let even = cluster.measured.traffic.clone();
    let one_hot_shard = [&[10_000], &even[1..]].concat();
    for traffic in [Vec::new(), vec![0; even.len()], one_hot_shard] {
        cluster.measured.traffic = traffic;
        assert_eq!(cluster.shortage(), None, "{:?}", cluster.measured.traffic);
    }
    cluster.measured.traffic = even;
    assert!(cluster.shortage().is_some());
    (0..SHARDS - 1)
        .for_each(|shard| cluster.ctrler.apply_ok(Kind::Move(Move { shard, gid: 1, release: false })));
    assert_eq!(cluster.shortage(), None, "the shards are pinned");
}

#[test]
fn shards_move_to_a_quiet_group_before_another_is_added() {
    let mut cluster = Cluster::new(6);
    cluster.set_cpu(SHORT, IDLE);
    cluster.measured.traffic[SHARDS as usize / 2..].fill(0);
    cluster.measured.cpu.insert(cluster.measured.leaders[&2], CpuUse::default());
    assert_eq!(cluster.shortage(), None);
    cluster.ctrler.apply_ok(configure("auto-rebalance", "0"));
    assert!(cluster.shortage().is_some());
}

#[test]
fn short_follower_gets_groups_only_if_it_hosts_more_replicas_than_others() {
    assert_eq!(Cluster::new(6).grow_under(IDLE, SHORT), [2; 4]);
    let mut cluster = Cluster::new(4);
    let state = &cluster.ctrler.state_machine;
    let crowded = (1..=4).find(|node| state.live_groups().all(|group| group.has_replica_on(*node))).unwrap();
    let others = state.live_groups().map(|it| (it.gid, it.replicas.iter().find(|it| it.node != crowded)));
    cluster.measured.leaders = others.map(|(gid, replica)| (gid, replica.unwrap().node)).collect();
    cluster.set_cpu([40, 40, 0], IDLE);
    cluster.measured.cpu.insert(crowded, CpuUse { own_percent: 98, shared_percent: 98, apply_percent: 0 });
    assert_eq!(cluster.grow(), 4);
}

#[test]
fn saturated_apply_thread_gets_groups_while_cores_are_idle() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.grow_under([10, 30, 95], [5, 30, 95]), [2, 3, 4, 5]);
    assert_eq!(cluster.grow_under([30, 60, 60], [30, 60, 60]), [5; 4]);
}

#[test]
fn filling_disk_evens_out_the_replicas() {
    for (nodes, groups) in [(3, 1), (4, 4), (6, 2), (7, 7)] {
        let mut cluster = Cluster::new(nodes);
        cluster.measured.filling_node = Some(1);
        let availability = |node| if node == 6 { Availability::Down } else { Availability::Up };
        let state = &cluster.ctrler.state_machine;
        let growth = growth::assess(state, &cluster.measured, availability, |_, _| false).unwrap();
        assert!(nodes < 6 || growth.shortage.is_none(), "node 6 may return: {growth}");
        assert_eq!(cluster.grow_under(IDLE, IDLE), [groups; 4]);
    }
}

#[test]
fn setting_needs_the_third_version_and_excludes_groups_per_node() {
    let mut old = TestCtrler::bootstrapped_at(SECOND, Options::default(), SHARDS, 3);
    assert_ne!(old.apply(configure("auto-groups", "1")).code(), Code::Ok);
    let mut cluster = Cluster::new(3);
    cluster.set_cpu(SHORT, IDLE);
    cluster.ctrler.apply_ok(configure("groups-per-node", "0"));
    assert_eq!(cluster.assess(), None);
    cluster.ctrler.apply_ok(configure("groups-per-node", "2"));
    assert_eq!(cluster.assess().map(|it| (it.wanted, it.shortage)), Some((6, None)));
    cluster.ctrler.apply_ok(configure("auto-groups", "1"));
    cluster.ctrler.reopen();
    assert_eq!(cluster.assess().map(|it| it.wanted), Some(2));
}

#[test]
fn move_to_a_missing_group_names_the_command_that_adds_one() {
    let refusal = Cluster::new(3).ctrler.apply(Kind::Move(Move { shard: 0, gid: 2, release: false }));
    assert_eq!(refusal.code(), Code::NotFound);
    assert!(refusal.message.contains("flotilla ctl join 2="), "{}", refusal.message);
}
