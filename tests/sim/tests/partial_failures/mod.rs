//! Scripted partial failures: a disk or a link is useless, although every node runs and answers. The cluster
//! must keep serving without an operator, and its diagnosis must name the cause.

use std::sync::Arc;

use flotilla_admin::health::ProblemKind;
use flotilla_client::Client;
use flotilla_node::NodeSettings;
use flotilla_proto::kv_v1::ReplicaStatus;
use flotilla_sim::availability::{
    check_healthy_implies_writable, check_keeps_serving, diagnose, shard_of_each_group, wait_until_healthy,
    wait_until_serving,
};
use flotilla_sim::disk::Stall;
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::run::heal;
use flotilla_sim::world::World;
use flotilla_types::GroupId;
use tokio::time::sleep;

use crate::scripted::{self, SECOND, converge};

const NODES: [u64; 3] = [1, 2, 3];

/// Runs `script` on three nodes with the default settings, so that the scheduler balances leaders. Node 1
/// leads group 1, node 2 leads group 2, and node 3 leads the controller.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(3, 2, vec![(1, NODES.to_vec()), (2, NODES.to_vec())]);
    scripted::with_cluster(SimPlan { settings: NodeSettings::default(), ..plan }, async |world, client| {
        converge(&world, &client).await;
        // A transfer exempts its group from balancing until the controller's leader changes.
        for (gid, node) in [(0, 2), (1, 1), (2, 2), (0, 3)] {
            scripted::place_leader(&world, &client, gid, node).await;
        }
        wait_until_serving(&world, &NODES).await.expect("there is no fault yet");
        wait_until_healthy(&world, 5 * SECOND).await.expect("there is no fault yet");
        Box::pin(script(world, client)).await;
    });
}

fn key_in_group_1(world: &World) -> String {
    key_in_shard("key-", shard_of_each_group(world)[&1], world.shards())
}

fn replica_of_group_1(world: &World, node: u64) -> ReplicaStatus {
    let replicas = world.host(node).with_node(|node| node.status().replicas).expect("the node is up");
    replicas.into_iter().find(|replica| replica.gid == 1).expect("a replica")
}

/// Asserts that the cluster is not healthy because of `nodes`, and that nothing suggests a forced recovery.
async fn assert_diagnosis_names(world: &World, nodes: &[u64]) {
    let problems = diagnose(world).await.problems;
    let mut serious = problems.iter().filter(|problem| !problem.kind.is_advisory());
    let is_named = serious.any(|problem| nodes.iter().all(|node| problem.nodes.contains(node)));
    assert!(is_named, "no problem names the nodes {nodes:?}: {problems:?}");
    assert!(problems.iter().all(|problem| !problem.to_string().contains("flotilla recover")), "{problems:?}");
}

/// Asserts that the cluster serves despite `fault`, reports `nodes`, and is healthy again after healing.
fn assert_tolerates(nodes: &[u64], fault: impl FnOnce(&World)) {
    simulate(async |world, client| {
        fault(&world);
        check_keeps_serving(&world, &NODES, 30 * SECOND).await.expect("a quorum works");
        assert_diagnosis_names(&world, nodes).await;
        heal(&world);
        wait_until_healthy(&world, 30 * SECOND).await.expect("the fault has ended");
        converge(&world, &client).await;
    });
}

#[test]
fn leader_with_stalled_data_is_replaced_and_reported() {
    assert_tolerates(&[1], |world| world.host(1).disk.stall(Stall::Data(1)));
}

#[test]
fn leader_with_a_stalled_log_is_replaced_and_reported() {
    simulate(async |world, _| {
        world.host(1).disk.stall(Stall::Log);
        check_keeps_serving(&world, &NODES, 30 * SECOND).await.expect("a quorum works");
        // For a while, the followers can commit small writes without the leader's log.
        assert_ne!(scripted::leader(&world, 1), 1, "the stalled replica still leads");
        assert_diagnosis_names(&world, &[1]).await;
    });
}

#[test]
fn controller_leader_with_stalled_data_is_replaced_and_reported() {
    assert_tolerates(&[3], |world| world.host(3).disk.stall(Stall::Data(0)));
}

#[test]
fn controller_leader_with_a_stalled_disk_is_replaced_and_reported() {
    assert_tolerates(&[3], |world| world.host(3).disk.stall(Stall::Everything));
}

#[test]
fn follower_with_stalled_data_is_reported() {
    assert_tolerates(&[3], |world| world.host(3).disk.stall(Stall::Data(1)));
}

#[test]
fn group_whose_replicas_are_all_stalled_is_reported_and_keeps_its_leader() {
    simulate(async |world, client| {
        let term = replica_of_group_1(&world, 1).term;
        world.hosts().for_each(|(_, host)| host.disk.stall(Stall::Data(1)));
        check_healthy_implies_writable(&world, &client).await.expect("the diagnosis is true");
        sleep(20 * SECOND).await;
        assert_diagnosis_names(&world, &[1]).await;
        assert_eq!(replica_of_group_1(&world, 1).term, term);
    });
}

#[test]
fn broken_link_between_two_leaders_is_tolerated_and_reported() {
    assert_tolerates(&[1, 2], |world| scripted::separate(world, &[1], &[2]));
}

#[test]
fn one_way_link_to_the_controller_leader_is_tolerated_and_reported() {
    assert_tolerates(&[1, 3], |world| world.net.block(1, 3));
}

#[test]
fn large_value_crosses_a_slow_link_once() {
    simulate(async |world, client| {
        let key = key_in_group_1(&world);
        world.net.limit_bandwidth(1, 3, Some(1_000_000));
        client.put(key.clone(), vec![0; 4_000_000]).await.expect("nodes 1 and 2 are a quorum");
        let written = replica_of_group_1(&world, 1).applied;
        sleep(3 * SECOND).await;
        assert!(replica_of_group_1(&world, 3).applied < written, "the link is not slow");
        sleep(3 * SECOND).await;
        assert!(replica_of_group_1(&world, 3).applied >= written, "the value has not arrived");
        world.crash(2, Crash::Kill);
        client.put(key, "small").await.expect("nodes 1 and 3 are a quorum");
    });
}

#[test]
fn leader_whose_links_are_all_slow_does_not_hold_up_its_group() {
    simulate(async |world, client| {
        for follower in [2, 3] {
            world.net.limit_bandwidth(1, follower, Some(50_000));
        }
        let large_write = client.put(key_in_group_1(&world), vec![0; 2_000_000]);
        let (written, serving) = tokio::join!(large_write, check_keeps_serving(&world, &NODES, 20 * SECOND));
        serving.expect("nodes 2 and 3 are a quorum");
        written.expect("the client repeats the write at the new leader");
    });
}

#[test]
fn snapshot_crosses_a_slow_link() {
    let mut plan = scripted::plan(3, 1, vec![(1, NODES.to_vec())]);
    plan.settings.snapshot_log_entries = 10;
    scripted::with_cluster(plan, async |world, client| {
        converge(&world, &client).await;
        world.crash(3, Crash::Kill);
        client.put("large", vec![0; 1_000_000]).await.expect("a write");
        for _ in 0..60 {
            client.put("small", "value").await.expect("a write");
            sleep(SECOND / 5).await;
        }
        for node in [1, 2] {
            world.net.limit_bandwidth(node, 3, Some(30_000));
        }
        world.start(3);
        sleep(30 * SECOND).await;
        converge(&world, &client).await;
        assert!(world.counts()["snapshots_installed"] > 0);
    });
}

#[test]
fn follower_whose_link_is_too_slow_to_advance_is_reported() {
    simulate(async |world, client| {
        world.net.limit_bandwidth(1, 3, Some(20_000));
        client.put(key_in_group_1(&world), vec![0; 2_000_000]).await.expect("nodes 1 and 2 are a quorum");
        sleep(20 * SECOND).await;
        assert_diagnosis_names(&world, &[3]).await;
    });
}

/// Only nodes 1 and 2 have the write. Node 2 forgets it, and then forms a quorum with node 3.
#[test]
fn replica_whose_committed_write_was_lost_by_a_reverted_disk_stops_and_is_reported() {
    simulate(async |world, client| {
        let key = key_in_group_1(&world);
        client.put(key.clone(), "old").await.expect("a write");
        converge(&world, &client).await;
        let image = world.host(2).disk.image();
        world.crash(3, Crash::Kill);
        client.put(key.clone(), "new").await.expect("nodes 1 and 2 are a quorum");
        sleep(2 * SECOND).await;
        world.crash(1, Crash::Kill);
        world.crash(2, Crash::Kill);
        world.revert_disk(2, image);
        world.start(2);
        world.start(3);
        sleep(8 * SECOND).await;
        world.start(1);
        sleep(20 * SECOND).await;

        let replica = replica_of_group_1(&world, 1);
        assert!(replica.diverged && replica.role == "stopped", "{replica:?}");
        assert_diagnosis_names(&world, &[1]).await;
        let directory = format!("/g1-i{}-", replica_of_group_1(&world, 2).incarnation);
        assert!(world.host(1).disk.paths().iter().any(|path| path.contains(&directory)), "its data is gone");
        let read = client.get(key).await.expect("nodes 2 and 3 are a quorum").expect("the key exists");
        assert_eq!(read.value, "old");

        world.crash(1, Crash::PowerCut);
        world.start(1);
        sleep(10 * SECOND).await;
        assert!(replica_of_group_1(&world, 1).diverged, "a restart hides the divergence");
        let admin = client.admin().forced();
        for (add, remove) in [(0, 1), (1, 0)] {
            admin.change_replicas(GroupId(1), add, remove).await.expect("the operator rebuilds the replica");
            sleep(10 * SECOND).await;
        }
        assert!(replica_of_group_1(&world, 1).has_quorum, "{:?}", replica_of_group_1(&world, 1));
    });
}

#[test]
fn reverted_voter_that_the_quorum_needs_is_reported() {
    simulate(async |world, client| {
        let image = world.host(2).disk.image();
        client.put(key_in_group_1(&world), "new").await.expect("a write");
        converge(&world, &client).await;
        world.crash(3, Crash::Kill);
        world.crash(2, Crash::Kill);
        world.revert_disk(2, image);
        world.start(2);
        sleep(15 * SECOND).await;
        let problems = diagnose(&world).await.problems;
        let reverted = problems.iter().find(|problem| problem.kind == ProblemKind::ReplicaReverted);
        assert!(reverted.is_some_and(|problem| problem.nodes.contains(&2)), "{problems:?}");
    });
}
