//! Scripted runs in which one replica of a group does not hold what the others do.

use std::time::Duration;

use flotilla_client::{Client, GroupId, ShardId};
use flotilla_sim::host::Crash;
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::scripted::{self, leader, messages};

/// Keeps three writes in flight for `duration`.
async fn write_for(client: &Client, duration: Duration) {
    let end = Instant::now() + duration;
    let writers = ["a", "b", "c"].map(|key| async move {
        while Instant::now() < end {
            client.put(key, "value").await.expect("a write");
        }
    });
    join_all(writers).await;
}

/// Returns the two nodes of each mismatch that a node reports.
fn mismatches(world: &World) -> Vec<[u64; 2]> {
    let mut pairs = Vec::new();
    for (id, host) in world.hosts() {
        let replicas = host.with_node(|node| node.status().replicas).expect("the node runs");
        pairs.extend(replicas.iter().filter_map(|replica| Some([id, replica.mismatch?.node])));
    }
    pairs
}

#[test]
fn comparison_skips_idle_groups_and_finds_a_differing_replica_under_load() {
    let mut plan = scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]);
    plan.settings.scrub_interval_ms = 1000;
    scripted::with_cluster(plan, async |world, client| {
        write_for(&client, Duration::from_secs(2)).await;
        sleep(Duration::from_secs(10)).await;
        let calls = messages(&world, "GetDigest");
        assert!(calls > 0 && mismatches(&world).is_empty());
        sleep(Duration::from_secs(5)).await;
        assert_eq!(messages(&world, "GetDigest"), calls, "idle groups were compared again");

        // With other limits, this replica forgets sessions that the others keep.
        let odd = leader(&world, 1) % 3 + 1;
        world.crash(odd, Crash::Kill);
        sleep(Duration::from_secs(1)).await;
        let mut options = world.node_options(odd);
        options.settings.kv_limits.session_rows_max = 1;
        options.settings.kv_limits.session_window_ms = 100;
        world.start_with(odd, options);
        write_for(&client, Duration::from_secs(5)).await;
        let pairs = mismatches(&world);
        assert!(pairs.len() == 2 && pairs.iter().all(|pair| pair.contains(&odd)), "{pairs:?}");
    });
}

#[test]
fn source_keeps_a_moved_shard_until_a_lagging_voter_of_the_target_counts_as_down() {
    let plan = scripted::plan(5, 1, vec![(1, vec![1]), (2, vec![3, 4, 5])]);
    scripted::with_cluster(plan, async |world, client| {
        client.put("key", "value").await.expect("a write");
        sleep(Duration::from_secs(5)).await;
        world.pause(if leader(&world, 2) == 5 { 4 } else { 5 });
        client.admin().move_shard(ShardId(0), GroupId(2)).await.expect("a move");
        sleep(Duration::from_secs(1)).await;
        assert!(messages(&world, "GetShardsData") > 0);
        assert_eq!(messages(&world, "DeleteShardsData"), 0);
        sleep(Duration::from_secs(5)).await;
        assert!(messages(&world, "DeleteShardsData") > 0);
    });
}
