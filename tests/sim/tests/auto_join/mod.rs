//! The controller creates groups as nodes arrive: once, whatever happens to its leader.

mod load;

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, Registry};
use flotilla_sim::host::Crash;
use flotilla_sim::net::address;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::scripted;

const NODES: u64 = 6;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `script` on three nodes with one automatic group each. Nodes 4 to 6 have not started yet.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = SimPlan { sync_ms: (10, 10), ..scripted::plan(NODES, 12, Vec::new()) };
    scripted::with_world(plan, async |world| {
        (1..=3).for_each(|node| world.start(node));
        sleep(Duration::from_secs(3)).await;
        let options = ClientOptions::new([1, 2, 3].map(address)).timeout(TIMEOUT);
        let client = Client::connect_with(options, &world.client_env(1)).await.expect("a client");
        client.admin().configure("groups-per-node", "1").await.expect("the setting exists");
        wait_for_groups(&client, 3).await;
        for key in 0..24 {
            client.put(key.to_string(), "value").await.expect("a write");
        }
        script(world.clone(), client.clone()).await;
        for key in 0..24 {
            assert!(client.get(key.to_string()).await.expect("a read").is_some(), "key {key} is lost");
        }
    });
}

/// Waits until at least `count` groups have settled, and returns the config in which each group joined.
async fn wait_for_groups(client: &Client, count: usize) -> Vec<u64> {
    let has_settled = |registry: &Registry| {
        let groups = &registry.groups[1..];
        let latest = groups.iter().map(|group| group.incarnation).max();
        groups.len() >= count && groups.iter().all(|group| Some(group.settled) == latest)
    };
    let registry = scripted::wait_for_registry(client, TIMEOUT, has_settled).await;
    registry.groups[1..].iter().map(|group| group.incarnation).collect()
}

/// Waits until the controller's leader has an entry in its log that it has not applied, and returns its node.
async fn wait_for_proposal(world: &World) -> u64 {
    let leader = scripted::leader(world, 0);
    let controller = world.host(leader).with_node(|node| node.replicas().controller());
    let controller = controller.flatten().expect("a controller replica");
    let proposal = || {
        let status = controller.status();
        (status.last_log > status.raft_state.applied).then_some(leader)
    };
    scripted::poll_every(Duration::from_millis(2), "the controller proposes", proposal).await
}

#[test]
fn groups_are_created_once_if_the_controller_fails_over_while_it_creates_them() {
    simulate(async |world, client| {
        for node in 4..=NODES {
            world.start(node);
            sleep(Duration::from_secs(3)).await;
            let leader = wait_for_proposal(&world).await;
            let before = world.host(leader).with_node(|node| node.status().config);
            assert_eq!(before, Some(node - 3), "the unapplied entry is the one that creates group {node}");
            match node {
                4 => assert!(world.crash(leader, Crash::PowerCut)),
                5 => world.pause(leader),
                // The followers get the entry, but the leader never learns that.
                _ => (1..=NODES).filter(|it| *it != leader).for_each(|it| world.net.block(it, leader)),
            }
            sleep(Duration::from_secs(8)).await;
            world.net.heal_all();
            world.resume(leader);
            world.start(leader);
            wait_for_groups(&client, usize::try_from(node).expect("it is small")).await;
            // A second creation would be due by now.
            sleep(Duration::from_secs(7)).await;
        }
        assert_eq!(wait_for_groups(&client, 6).await, [1, 1, 1, 2, 3, 4]);
    });
}

#[test]
fn nodes_that_arrive_together_get_their_groups_in_one_config_and_restarts_add_none() {
    simulate(async |world, client| {
        for node in 4..=NODES {
            world.start(node);
            sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(wait_for_groups(&client, 6).await, [1, 1, 1, 2, 2, 2]);
        let registry = client.admin().registry().await.expect("the registry");
        assert!(registry.groups[4..].iter().flat_map(|group| &group.replicas).all(|it| it.node >= 4));

        assert!(world.crash(NODES, Crash::Kill));
        sleep(Duration::from_secs(12)).await;
        let status = client.admin().scheduler_status().await.expect("a status").auto_join;
        assert!(status.contains("asks for 5 groups on 5 nodes, and the cluster has 6"), "{status}");
        world.start(NODES);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(client.admin().query(None).await.expect("a config").latest, 2);
    });
}

mod full {
    /// The checks are in `growth.rs`.
    #[test]
    fn groups_are_created_under_faults_without_exceeding_the_target() {
        let mut created = 0;
        // These seeds have more shards than groups. New groups wait while a node is down, so most of those in
        // a run with crashes are created after the faults.
        for (seed, faults) in [(1, "network,failpoints"), (5, "network,failpoints"), (8, "crash,partition")] {
            let flags = "--auto-join --migrates false --clients 2 --admins 0 --faults-ms 12000";
            let options = format!("--seed {seed} --classes {faults} --with {faults} {flags}");
            let summary = crate::assert_seed_passes(&options);
            created += summary.count("auto_joins_under_faults");
        }
        assert!(created > 0, "no group was created before the faults ended");
    }
}
