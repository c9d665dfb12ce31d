//! Rolling upgrades, rollbacks and Finalize.

mod skipped_release;

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, NewGroup};
use flotilla_sim::host::Crash;
use flotilla_sim::net::address;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::upgrade::{PREVIOUS, finalize_unchecked, replica_versions, restart_as};
use flotilla_sim::world::World;
use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use tokio::time::sleep;

use crate::scripted;

const NEXT: SupportedVersions = SupportedVersions { max: SUPPORTED.max + 1, ..SUPPORTED };

async fn assert_refuses_to_start(world: &Arc<World>, node: u64, versions: SupportedVersions) {
    world.crash(node, Crash::Kill);
    let before = world.host(node).disk.stats().hash;
    restart_as(world, node, versions).await;
    assert!(!world.host(node).is_running(), "node {node} has started with {versions:?}");
    assert_eq!(world.host(node).disk.stats().hash, before, "node {node} has written to its disk");
}

#[test]
fn node_can_roll_back_until_finalize_and_keeps_its_data_if_it_tries_later() {
    let plan = SimPlan { upgrade: true, ..scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]) };
    scripted::with_cluster(plan, async |world, client| {
        let admin = client.admin();
        client.put("key", "value").await.expect("a write");
        restart_as(&world, 1, NEXT).await;
        assert!(!world.host(1).is_running(), "node 1 runs beside nodes that are two releases older");
        for (node, versions) in [(1, SUPPORTED), (2, SUPPORTED), (3, SUPPORTED), (2, PREVIOUS)] {
            restart_as(&world, node, versions).await;
        }
        let refusal = admin.finalize(SUPPORTED.max).await.expect_err("node 2 is old").to_string();
        assert!(refusal.contains(": 2; upgrade them"), "{refusal}");
        // The leader refuses this one before it is in the log.
        let refusal = admin.finalize(SUPPORTED.max + 1).await.expect_err("it skips a version").to_string();
        assert!(refusal.contains("cannot be replicated: it needs cluster version"), "{refusal}");
        restart_as(&world, 2, SUPPORTED).await;
        assert_eq!(replica_versions(&world), [PREVIOUS.max; 3]);

        world.crash(3, Crash::Kill);
        let refusal = admin.finalize(SUPPORTED.max).await.expect_err("node 3 is down").to_string();
        assert!(refusal.contains("not finalized, because node 3"), "{refusal}");
        assert!(refusal.contains("failed a call from the controller's leader ("), "{refusal}");

        // If it stops just after that check, it misses the Finalize, and its disk admits the old release.
        Box::pin(finalize_unchecked(&world)).await;
        admin.finalize(SUPPORTED.max).await.expect("a repeated call needs no check");
        restart_as(&world, 3, PREVIOUS).await;
        let error = world.host(3).exit_result().expect("node 3 exits").expect_err("it fails").to_string();
        assert!(error.contains("upgrade this node") && !error.contains("corrupt"), "{error}");
        restart_as(&world, 3, SUPPORTED).await;
        assert_refuses_to_start(&world, 1, PREVIOUS).await;
        restart_as(&world, 1, NEXT).await;

        admin.join(vec![NewGroup { gid: 2, nodes: vec![1, 2, 3] }]).await.expect("a join");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(replica_versions(&world), [SUPPORTED.max; 6]);
        assert!(client.get("key").await.expect("a read").is_some());
    });
}

/// A chart that has scaled down leaves such nodes.
#[test]
fn stopped_node_is_no_obstacle_to_finalize_once_it_is_drained() {
    let plan = SimPlan { upgrade: true, ..scripted::plan(4, 2, vec![(1, vec![1, 2, 3])]) };
    scripted::with_cluster(plan, async |world, client| {
        let admin = client.admin();
        for node in 1..=4 {
            restart_as(&world, node, SUPPORTED).await;
        }
        world.crash(4, Crash::Kill);
        let refusal = admin.finalize(SUPPORTED.max).await.expect_err("node 4 is down").to_string();
        assert!(refusal.contains("not finalized, because node 4"), "{refusal}");
        admin.drain(4).await.expect("a drain");
        admin.finalize(SUPPORTED.max).await.expect("node 4 is drained");
    });
}

#[test]
fn new_cluster_starts_at_the_highest_version_that_all_its_nodes_support() {
    for third in [PREVIOUS, SUPPORTED] {
        scripted::with_world(scripted::plan(3, 2, Vec::new()), async |world| {
            for (node, versions) in [(1, SUPPORTED), (2, SUPPORTED), (3, third)] {
                restart_as(&world, node, versions).await;
            }
            world.clone().init_cluster(1).await;
            sleep(Duration::from_secs(5)).await;
            let options = ClientOptions::new([1, 2, 3].map(address));
            let client = Client::connect_with(options, &world.client_env(1)).await.expect("a client");
            let config = client.admin().query(None).await.expect("a query").config.expect("a config");
            assert_eq!(config.cluster_version, third.max);
        });
    }
}

/// The checks are in `upgrade.rs`.
#[test]
fn cluster_is_finalized_under_faults_and_rollbacks() {
    let mut finalized = 0;
    for (seed, faults, admins) in [(1, "network,failpoints", 0), (5, "crash", 0), (8, "crash,partition", 1)] {
        let flags = "--upgrade --migrates false --clients 2 --faults-ms 20000";
        let options = format!("--seed {seed} --classes {faults} --with {faults} --admins {admins} {flags}");
        let summary = crate::assert_seed_passes(&options);
        finalized += summary.count("finalized_under_faults");
    }
    assert!(finalized > 0, "no cluster was finalized before the faults ended");
}
