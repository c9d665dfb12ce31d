//! The scheduler converges to the cluster setting `replicas`, and the cluster then survives what it should.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, GroupId, Registry};
use flotilla_node::NodeOptions;
use flotilla_sim::host::Crash;
use flotilla_sim::net::address;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::scripted;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: u32 = 24;

fn start(world: &Arc<World>, node: u64, zone: &str) {
    world.start_with(node, NodeOptions { zone: zone.to_owned(), ..world.node_options(node) });
}

/// Runs `script` on a cluster of node 1 in `zone`, as after `flotilla init --groups-per-node 1`.
/// Afterwards the earlier keys must exist and be writable.
fn simulate(zone: &str, script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = SimPlan { controllers: 1, ..scripted::plan(5, 6, Vec::new()) };
    scripted::with_world(plan, async |world| {
        start(&world, 1, zone);
        world.clone().init_cluster(1).await;
        sleep(Duration::from_secs(3)).await;
        let options = ClientOptions::new([address(1)]).timeout(TIMEOUT);
        let client = Client::connect_with(options, &world.client_env(1)).await.expect("a client");
        for (name, value) in
            [("replicas", "3"), ("balance-replicas-after", "10000ms"), ("groups-per-node", "1")]
        {
            client.admin().configure(name, value).await.expect("the setting exists");
        }
        wait_for(&client, |registry| sizes(registry) == [1, 1]).await;
        for key in 0..KEYS {
            client.put(key.to_string(), "old").await.expect("a write");
        }
        Box::pin(script(world.clone(), client.clone())).await;
        for key in 0..KEYS {
            assert!(client.get(key.to_string()).await.expect("a read").is_some(), "key {key} is lost");
            client.put(key.to_string(), "new").await.expect("a write");
        }
        client.admin().configure("moves-max", "2").await.expect("the controller has a quorum");
    });
}

/// Returns the number of replicas of the controller and of each group.
fn sizes(registry: &Registry) -> Vec<usize> {
    registry.groups.iter().map(|group| group.replicas.len()).collect()
}

/// Waits until all groups have started, none changes its replicas, and the registry `is_done`.
async fn wait_for(client: &Client, is_done: impl Fn(&Registry) -> bool) {
    let is_settled = |registry: &Registry| {
        is_done(registry) && registry.groups.iter().all(|it| it.initialised && it.change.is_none())
    };
    scripted::wait_for_registry(client, TIMEOUT, is_settled).await;
}

#[test]
fn one_node_grows_to_three_and_then_evenly_to_five() {
    simulate("", async |world, client| {
        (2..=3).for_each(|node| start(&world, node, ""));
        wait_for(&client, |registry| sizes(registry) == [3; 4]).await;
        client.admin().change_replicas(GroupId(1), 0, 3).await.expect_err("it lowers fault tolerance");
        client.admin().forced().change_replicas(GroupId(1), 0, 3).await.expect("it is forced");
        wait_for(&client, |registry| sizes(registry) == [3; 4]).await;

        (4..=5).for_each(|node| start(&world, node, ""));
        sleep(Duration::from_secs(4)).await;
        let balancing = client.admin().scheduler_status().await.expect("a status").balancing;
        assert!(balancing.contains("to node 4 in "), "{balancing}");
        wait_for(&client, |registry| {
            let hosted = |node| registry.groups.iter().filter(|group| group.has_replica_on(node)).count();
            sizes(registry) == [3; 6] && (1..=5).all(|node| (3..=4).contains(&hosted(node)))
        })
        .await;
        assert!(world.crash(1, Crash::PowerCut));
        // Node 2 is configured with only node 1 as a controller, and the quorum now needs it.
        assert!(world.crash(2, Crash::Kill));
        start(&world, 2, "");
    });
}

#[test]
fn leader_balancing_is_reported_until_it_is_done() {
    simulate("", async |world, client| {
        client.admin().configure("groups-per-node", "0").await.expect("the setting exists");
        (2..=3).for_each(|node| start(&world, node, ""));
        wait_for(&client, |registry| sizes(registry) == [3, 3]).await;
        client.admin().configure("balance-leaders-after", "10000ms").await.expect("the setting exists");
        sleep(Duration::from_secs(5)).await;
        let balancing = client.admin().scheduler_status().await.expect("a status").balancing;
        assert!(balancing.contains("will lead"), "{balancing}");
        sleep(Duration::from_secs(15)).await;
        assert_eq!(client.admin().scheduler_status().await.expect("a status").balancing, "");
    });
}

#[test]
fn cluster_survives_a_zone_after_growing_and_shrinking() {
    simulate("a", async |world, client| {
        client.admin().configure("groups-per-node", "0").await.expect("the setting exists");
        start(&world, 2, "a");
        start(&world, 3, "b");
        wait_for(&client, |registry| sizes(registry) == [3, 3]).await;
        start(&world, 4, "b");
        start(&world, 5, "c");
        wait_for(&client, |registry| registry.groups.iter().all(|it| registry.weakness(it).is_none())).await;
        client.admin().drain(5).await.expect_err("it is the only node in its zone");

        client.admin().configure("replicas", "5").await.expect("it raises fault tolerance");
        wait_for(&client, |registry| sizes(registry) == [5, 5]).await;
        client.admin().forced().configure("replicas", "3").await.expect("it is forced");
        wait_for(&client, |registry| sizes(registry) == [3, 3]).await;
        (1..=2).for_each(|node| assert!(world.crash(node, Crash::PowerCut)));
    });
}

/// The check is in `resize.rs`. The seed has five nodes.
#[test]
fn groups_follow_the_setting_under_faults() {
    let faults = "crash,partition";
    let flags = "--resize --migrates false --clients 2 --faults-ms 16000";
    crate::assert_seed_passes(&format!("--seed 1058 --classes {faults} --with {faults} {flags}"));
}
