//! With `auto-groups`, the controller adds groups for a leader that is short of CPU, and only then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::NodeSettings;
use flotilla_sim::host::Crash;
use flotilla_sim::observe;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::wait_for_groups;
use crate::scripted::{self, SECOND};

const KEYS: i64 = 24;

/// Returns the nodes that lead a shard group.
fn leaders(world: &World) -> BTreeSet<u64> {
    (1..=3).filter_map(|gid| observe::leader(world, gid)).collect()
}

/// For `seconds`, nodes that lead a shard group use all their CPU, and the others `follower_percent`.
async fn strain_leaders(world: &World, seconds: u32, follower_percent: u32) {
    for _ in 0..seconds {
        let leaders = leaders(world);
        for node in 1..=3 {
            let percent = if leaders.contains(&node) { 100 } else { follower_percent };
            world.host(node).with_node(|node| node.cpu().simulate(percent));
        }
        sleep(SECOND).await;
    }
}

async fn count_groups(client: &Client) -> usize {
    client.admin().registry().await.expect("the registry").groups.len() - 1
}

/// Runs `script` on three nodes with one group, while a client increments counters in all shards. Afterwards
/// each increment must have applied once.
fn simulate(script: impl AsyncFnOnce(&Arc<World>, &Client)) {
    let settings = NodeSettings { balance_traffic_min: 1, ..NodeSettings::default() };
    let plan = SimPlan { settings, ..scripted::plan(3, 6, vec![(1, vec![1, 2, 3])]) };
    scripted::with_cluster(plan, async |world, client| {
        for (name, value) in [("auto-groups", "1"), ("auto-rebalance", "0")] {
            client.admin().configure(name, value).await.expect("the setting exists");
        }
        let client = client.with_timeout(super::TIMEOUT);
        let stop = CancellationToken::new();
        let increments = AtomicI64::new(0);
        let write = async {
            while !stop.is_cancelled() {
                let number = increments.fetch_add(1, Ordering::Relaxed);
                let count = client.increment((number % KEYS).to_string(), 1).await.expect("a write");
                assert_eq!(count.value, number / KEYS + 1);
                sleep(Duration::from_millis(250)).await;
            }
        };
        let run = async {
            script(&world, &client).await;
            stop.cancel();
        };
        tokio::join!(Box::pin(write), Box::pin(run));
        assert!(increments.into_inner() > KEYS);
    });
}

#[test]
fn busy_host_and_bursts_add_no_group() {
    simulate(async |world, client| {
        strain_leaders(world, 30, 100).await;
        for _ in 0..2 {
            strain_leaders(world, 10, 20).await;
            let status = client.admin().scheduler_status().await.expect("a status").auto_join;
            assert!(status.contains("asks for 2 groups on 3 nodes, because node"), "{status}");
            strain_leaders(world, 4, 100).await;
        }
        assert_eq!(count_groups(client).await, 1);
    });
}

mod full {
    use super::*;

    #[test]
    fn leaders_that_are_short_of_cpu_spread_over_all_nodes_despite_crashes_and_then_stay() {
        simulate(async |world, client| {
            strain_leaders(world, 10, 20).await;
            for gid in [0, 1] {
                let node = scripted::leader(world, gid);
                assert!(world.crash(node, Crash::PowerCut));
                strain_leaders(world, 25, 20).await;
                assert_eq!(count_groups(client).await, 1, "a node is down");
                world.start(node);
                strain_leaders(world, 5, 20).await;
            }
            strain_leaders(world, 90, 20).await;
            assert_eq!(wait_for_groups(client, 3).await, [1, 2, 3], "one group is added at a time");
            assert_eq!(leaders(world).len(), 3);
            let transfers = scripted::messages(world, "TransferLocalLeader");
            strain_leaders(world, 40, 20).await;
            assert_eq!(scripted::messages(world, "TransferLocalLeader"), transfers);
            assert_eq!(client.admin().query(None).await.expect("a config").latest, 3);
        });
    }
}
