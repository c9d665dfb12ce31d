//! Leaders avoid a node whose disk or links are slower than those of the other replicas.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::NodeSettings;
use flotilla_sim::availability::shard_of_each_group;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::observe::{self, Digests};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::run::heal;
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::scripted::{self, SECOND};

const NODES: [u64; 3] = [1, 2, 3];
const GIDS: [u64; 4] = [0, 1, 2, 3];

/// Runs `script` on three nodes with the default settings and balanced leaders. A client writes to each of
/// the three groups in turn.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(3, 3, (1..=3).map(|gid| (gid, NODES.to_vec())).collect());
    scripted::with_cluster(SimPlan { settings: NodeSettings::default(), ..plan }, async |world, client| {
        sleep(15 * SECOND).await;
        assert!(is_balanced(&world));
        let keys = shard_of_each_group(&world).into_values().map(|shard| key_in_shard("key-", shard, 3));
        let keys: Vec<String> = keys.collect();
        let writer = client.clone();
        tokio::spawn(async move {
            for key in keys.iter().cycle() {
                drop(writer.put(key.clone(), "value").await);
                sleep(SECOND / 2).await;
            }
        });
        Box::pin(script(world, client)).await;
    });
}

/// Returns the node and the term of each group's leader.
fn leaders(world: &World) -> [Option<(u64, u64)>; 4] {
    let views = observe::poll_nodes(world, Digests::Skip);
    GIDS.map(|gid| observe::find_leader(&views, gid).map(|(node, replica)| (node, replica.term)))
}

fn leads(world: &World, node: u64) -> bool {
    leaders(world).iter().flatten().any(|(leader, _)| *leader == node)
}

fn is_balanced(world: &World) -> bool {
    NODES.iter().all(|node| leaders(world)[1..].iter().flatten().any(|(leader, _)| leader == node))
}

async fn assert_leaders_stay(world: &World, time: Duration) {
    let before = leaders(world);
    sleep(time).await;
    assert_eq!(leaders(world), before);
}

fn slow_disk(world: &World, node: u64) {
    world.host(node).disk.slow_down(100);
}

/// Limits only the links to `node`, so that its own probes show nothing.
fn slow_links(world: &World, node: u64) {
    for other in NODES.into_iter().filter(|other| *other != node) {
        world.net.limit_bandwidth(other, node, Some(100_000));
    }
}

fn assert_avoided_until_it_recovers(fault: fn(&World, u64)) {
    simulate(async |world, _| {
        let slow = scripted::leader(&world, 0);
        fault(&world, slow);
        assert_leaders_stay(&world, 9 * SECOND).await;
        sleep(30 * SECOND).await;
        assert!(!leads(&world, slow), "{:?}", leaders(&world));
        assert_leaders_stay(&world, 60 * SECOND).await;
        heal(&world);
        sleep(30 * SECOND).await;
        assert!(is_balanced(&world), "{:?}", leaders(&world));
    });
}

#[test]
fn node_with_a_slow_disk_leads_nothing_until_it_recovers() {
    assert_avoided_until_it_recovers(slow_disk);
}

#[test]
fn node_behind_slow_links_leads_nothing_until_it_recovers() {
    assert_avoided_until_it_recovers(slow_links);
}

#[test]
fn leaders_stay_balanced_if_all_nodes_are_slow() {
    simulate(async |world, _| {
        for node in NODES {
            slow_disk(&world, node);
            slow_links(&world, node);
        }
        assert_leaders_stay(&world, 45 * SECOND).await;
    });
}

#[test]
fn node_that_is_slow_only_while_it_leads_gets_leaders_ever_more_rarely() {
    simulate(async |world, _| {
        let node = scripted::leader(&world, 0);
        let mut pauses = Vec::new();
        for _ in 0..2 {
            slow_disk(&world, node);
            scripted::poll_every(SECOND, "it leads nothing", || (!leads(&world, node)).then_some(())).await;
            heal(&world);
            let mut seconds = 0;
            while !leads(&world, node) && seconds < 120 {
                sleep(SECOND).await;
                seconds += 1;
            }
            pauses.push(seconds);
        }
        assert!((30..60).contains(&pauses[0]) && (60..120).contains(&pauses[1]), "{pauses:?}");
    });
}

#[test]
fn graceful_shutdown_passes_no_leadership_to_a_slow_node() {
    simulate(async |world, client| {
        // Followers that are up to date get the groups of a node in turn.
        slow_links(&world, 3);
        for gid in GIDS {
            scripted::place_leader(&world, &client, gid, 1).await;
        }
        sleep(15 * SECOND).await;
        world.stop(1);
        sleep(2 * SECOND).await;
        assert_eq!(GIDS.map(|gid| scripted::leader(&world, gid)), [2; 4]);
    });
}
