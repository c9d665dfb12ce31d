//! Scripted runs in which some pairs of nodes reach each other only through a third node.

use std::time::Duration;

use flotilla_admin::health::ProblemKind;
use flotilla_admin::users;
use flotilla_client::{Client, ClientOptions, NewGroup};
use flotilla_node::NodeSettings;
use flotilla_sim::availability::{
    FAILOVER_TIMEOUT, diagnose, shard_of_each_group, wait_until_healthy, wait_until_serving,
};
use flotilla_sim::host::Crash;
use flotilla_sim::migration_workload::MigrationWorkload;
use flotilla_sim::net::address;
use flotilla_sim::plan::SimPlan;
use flotilla_types::{GroupId, ShardId};
use tokio::time::{Instant, sleep};

use crate::scripted::{self, SECOND};

/// Each node reaches only its two neighbours, so no placement of the leaders would help.
#[test]
fn everything_works_in_a_ring_of_five_nodes_and_is_direct_again_afterwards() {
    let nodes = [1, 2, 3, 4, 5];
    let plan = scripted::plan(5, 4, vec![(1, vec![1, 2, 3]), (2, vec![3, 4, 5])]);
    scripted::with_cluster(plan, async |world, client| {
        sleep(5 * SECOND).await;
        for (gid, node) in [(0, 1), (1, 3), (2, 5)] {
            scripted::place_leader(&world, &client, gid, node).await;
        }
        wait_until_serving(&world, &nodes).await.expect("there is no fault yet");
        for (node, other) in [(1, 3), (2, 4), (3, 5), (4, 1), (5, 2)] {
            scripted::separate(&world, &[node], &[other]);
        }
        let admin = client.admin();
        let (serving, added, ()) = tokio::join!(
            wait_until_serving(&world, &nodes),
            users::add_role(&admin, "role", Vec::new()),
            sleep(FAILOVER_TIMEOUT)
        );
        serving.expect("every group has a quorum");
        added.expect("a change of the rules");
        let update = users::access_rules(&admin).await.expect("the rules").status;
        assert!(update.unconfirmed_nodes.is_empty(), "{update:?}");

        admin.move_shard(ShardId(shard_of_each_group(&world)[&1]), GroupId(2)).await.expect("a move");
        let started = Instant::now();
        Box::pin(MigrationWorkload::new(world.clone()).take_backup()).await.expect("a backup");
        assert!(started.elapsed() < 20 * SECOND, "the move and the backup took {:?}", started.elapsed());
        sleep(8 * SECOND).await;
        let health = diagnose(&world).await;
        assert_eq!(health.groups[2].shards, 3);
        assert!(health.problems.iter().any(|it| it.message.contains("node 1 and nodes 3, 4")), "{health:?}");
        let scheduler = admin.scheduler_status().await.expect("a status");
        assert!(scheduler.nodes.iter().all(|node| node.health == "alive"), "{scheduler:?}");
        assert_eq!([0, 1, 2].map(|gid| scripted::leader(&world, gid)), [1, 3, 5]);

        world.net.heal_all();
        wait_until_healthy(&world, 10 * SECOND).await.expect("the links work");
        let relayed_streams = || world.counts()["net_relayed_stream"];
        let before = relayed_streams();
        wait_until_serving(&world, &nodes).await.expect("the links work");
        assert_eq!(relayed_streams(), before);
    });
}

#[test]
fn new_and_restarted_nodes_serve_without_a_link_to_the_leaders() {
    scripted::with_world(scripted::plan(4, 1, vec![(1, vec![1, 2, 3])]), async |world| {
        (1..=3).for_each(|node| world.start(node));
        sleep(10 * SECOND).await;
        let client = Box::pin(world.workload_context().connect(1)).await.expect("a client");
        client.admin().join(vec![NewGroup { gid: 1, nodes: vec![1, 2, 3] }]).await.expect("a join");
        sleep(5 * SECOND).await;
        for gid in [0, 1] {
            scripted::place_leader(&world, &client, gid, 1).await;
        }
        assert!(world.crash(2, Crash::Kill));
        scripted::separate(&world, &[1], &[2, 4]);
        world.start(2);
        world.start(4);
        wait_until_serving(&world, &[2, 4]).await.expect("node 3 relays");
        sleep(10 * SECOND).await;
        let scheduler = client.admin().scheduler_status().await.expect("a status");
        assert_eq!(scheduler.nodes.iter().filter(|node| node.health == "alive").count(), 4, "{scheduler:?}");
    });
}

#[test]
fn unused_link_between_nodes_without_a_common_group_is_found_broken() {
    let plan = scripted::plan(5, 1, vec![(1, vec![1, 2, 3])]);
    let settings = NodeSettings { balance_replicas_after_ms: 0, ..plan.settings.clone() };
    scripted::with_cluster(SimPlan { settings, ..plan }, async |world, _| {
        sleep(5 * SECOND).await;
        // Neither hosts a replica, so only probes use their link.
        scripted::separate(&world, &[4], &[5]);
        sleep(2 * FAILOVER_TIMEOUT).await;
        for (node, other) in [(4, 5), (5, 4)] {
            let broken = world.host(node).with_node(|it| it.status().broken_links_ms).expect("it runs");
            let age = Duration::from_millis(broken.get(&other).copied().unwrap_or(0));
            assert!(age >= FAILOVER_TIMEOUT, "node {node} has relayed its calls for only {age:?}");
        }
    });
}

#[test]
fn calls_with_short_deadlines_get_past_a_silent_first_replica() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, _| {
        sleep(5 * SECOND).await;
        scripted::separate(&world, &[1], &[2, 3]);
        wait_until_serving(&world, &[2, 3]).await.expect("nodes 2 and 3 are a quorum");
    });
}

#[test]
fn calls_end_at_their_timeout_if_all_nodes_are_silent_or_down() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, client| {
        let client = client.with_timeout(SECOND);
        for is_down in [false, true] {
            for node in 1..=3 {
                if is_down { assert!(world.crash(node, Crash::Kill)) } else { world.pause(node) }
            }
            let started = Instant::now();
            let options = ClientOptions::new([1, 2, 3].map(address)).timeout(SECOND);
            Box::pin(Client::connect_with(options, &world.client_env(2))).await.expect_err("no node answers");
            client.get("key").await.expect_err("no node answers");
            client.put("key", "value").await.expect_err("no node answers");
            client.admin().query(None).await.expect_err("no node answers");
            assert!(started.elapsed() < 5 * SECOND, "four calls took {:?}", started.elapsed());
        }
    });
}

#[test]
fn isolated_controller_leader_does_not_refuse_commands_for_lack_of_heartbeats() {
    let plan = scripted::plan(3, 4, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        sleep(5 * SECOND).await;
        scripted::place_leader(&world, &client, 0, 3).await;
        let shard = ShardId(shard_of_each_group(&world)[&1]);
        // The client remembers node 3 as the leader.
        client.admin().query(None).await.expect("a config");
        scripted::separate(&world, &[3], &[1, 2]);
        sleep(15 * SECOND).await;
        client.admin().move_shard(shard, GroupId(2)).await.expect("nodes 1 and 2 are a quorum");
    });
}

#[test]
fn leaders_settle_on_the_node_that_reaches_all_and_an_unused_link_is_reported() {
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(SimPlan { settings: NodeSettings::default(), ..plan }, async |world, client| {
        sleep(5 * SECOND).await;
        for (gid, node) in [(0, 1), (1, 1), (2, 2)] {
            scripted::place_leader(&world, &client, gid, node).await;
        }
        // The second time, the link breaks between two followers.
        for _ in 0..2 {
            scripted::separate(&world, &[1], &[2]);
            sleep(20 * SECOND).await;
            for _ in 0..15 {
                assert_eq!([0, 1, 2].map(|gid| scripted::leader(&world, gid)), [3; 3]);
                sleep(SECOND).await;
            }
            let problems = diagnose(&world).await.problems;
            let reported: Vec<_> = problems.into_iter().map(|it| (it.kind, it.nodes)).collect();
            assert_eq!(reported, [(ProblemKind::PeerUnreachable, vec![1, 2])]);
            // This pins the leaders.
            for gid in [1, 2] {
                client.admin().transfer_leader(GroupId(gid), 3).await.expect("node 3 leads");
            }
            world.net.heal_all();
            wait_until_healthy(&world, 10 * SECOND).await.expect("the link works");
        }
    });
}

#[test]
fn transaction_reads_large_values_over_slow_links_between_its_groups() {
    let plan = scripted::plan(6, 2, vec![(1, vec![1, 2, 3]), (2, vec![4, 5, 6])]);
    scripted::with_cluster(plan, async |world, client| {
        sleep(5 * SECOND).await;
        let keys = [0, 1].map(|shard| flotilla_sim::liveness::key_in_shard("large", shard, 2));
        for key in &keys {
            client.put(key.clone(), vec![7; 250_000]).await.expect("a write");
        }
        for (one, other) in (1..=3).flat_map(|one| (4..=6).map(move |other| (one, other))) {
            world.net.limit_bandwidth(one, other, Some(20_000));
            world.net.limit_bandwidth(other, one, Some(20_000));
        }
        let started = Instant::now();
        client.with_idle_timeout(10 * SECOND).get_many(keys).await.expect("the transfer makes progress");
        assert!(started.elapsed() > 10 * SECOND, "no value has crossed a slow link");
    });
}
