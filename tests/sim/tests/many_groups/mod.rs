//! Scripted runs with many groups per node: what they send while idle, what wakes them, and what they share.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_env::failpoints::failpoint;
use flotilla_node::NodeSettings;
use flotilla_proto::kv_v1::ReplicaStatus;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, ShardId};
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::scripted::{self, messages};

/// The number of groups, and of shards.
const GROUPS: u32 = 16;
/// The nodes that host the groups. None of them hosts the controller.
const HOSTS: [u64; 3] = [2, 3, 4];

/// Runs `script` once all groups have been idle for a while.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(4, GROUPS, (1..=GROUPS).map(|gid| (gid.into(), HOSTS.to_vec())).collect());
    let settings = NodeSettings { balance_replicas_after_ms: 0, ..plan.settings.clone() };
    scripted::with_cluster(SimPlan { controllers: 1, settings, ..plan }, async |world, client| {
        let client = client.with_timeout(Duration::from_secs(30));
        try_join_all((0..GROUPS).map(|shard| client.get(key(shard, "a")))).await.expect("the groups serve");
        sleep(Duration::from_secs(10)).await;
        script(world, client).await;
    });
}

/// Returns a key of `shard` that starts with `prefix`.
fn key(shard: u32, prefix: &str) -> String {
    key_in_shard(prefix, shard, GROUPS)
}

fn replicas(world: &World) -> Vec<ReplicaStatus> {
    let of = |node| world.host(node).with_node(|node| node.status().replicas).expect("the node is up");
    HOSTS.into_iter().flat_map(of).collect()
}

/// Returns the number of stored rows in all groups, including those of expired keys.
fn rows(world: &World) -> u64 {
    let leaders = replicas(world).into_iter().filter(|replica| replica.role == "leader");
    leaders.flat_map(|leader| leader.group.expect("a shard group").shards).map(|shard| shard.keys).sum()
}

#[test]
fn idle_groups_call_the_controller_per_node_and_still_follow_a_new_config() {
    simulate(async |world, client| {
        let counts = || ["ReportLoads", "Query"].map(|method| messages(&world, method));
        let before = counts();
        sleep(Duration::from_secs(30)).await;
        let [reports, queries] = [0, 1].map(|index| (counts()[index] - before[index]) / 2);
        // A node reports every 5 s and polls every 10 s. One call per group would make 96 and 48.
        assert!((1..=21).contains(&reports) && (1..=15).contains(&queries), "{reports} and {queries} calls");
        let planned = client.admin().plan_rebalance(0).await.expect("every group's load has arrived");
        assert_eq!(planned.groups.len(), GROUPS as usize, "{planned:?}");

        let config = client.admin().query(None).await.expect("a reply").config.expect("the config");
        let other = GroupId(config.shards[1]);
        client.admin().move_shard(ShardId(0), other).await.expect("a move");
        sleep(Duration::from_secs(2)).await;
        for replica in replicas(&world) {
            assert_eq!(replica.group.as_ref().map(|it| it.settled), Some(config.num + 1), "{replica:?}");
        }
    });
}

#[test]
fn status_shows_that_a_write_wakes_only_its_group_and_a_read_none() {
    simulate(async |world, client| {
        let awake = || replicas(&world).iter().filter(|replica| !replica.hibernating).count();
        assert_eq!(awake(), 0);
        client.get(key(0, "a")).await.expect("a read");
        assert_eq!(awake(), 0);
        client.put(key(0, "a"), "value").await.expect("a write");
        sleep(Duration::from_millis(500)).await;
        assert_eq!(awake(), HOSTS.len());
    });
}

#[test]
fn idle_group_removes_a_key_that_expires_before_the_one_it_sleeps_for() {
    simulate(async |world, client| {
        for (prefix, seconds) in [("late", 20), ("early", 3)] {
            client
                .put_with_ttl(key(0, prefix), "value", Duration::from_secs(seconds))
                .await
                .expect("a write");
            sleep(Duration::from_secs(2)).await;
        }
        assert_eq!(rows(&world), 2);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(rows(&world), 1);
        sleep(Duration::from_secs(15)).await;
        assert_eq!(rows(&world), 0);
    });
}

#[test]
fn node_timer_makes_up_for_lost_wake_ups() {
    simulate(async |world, client| {
        world.failpoints.force(failpoint::LOST_WAKE_UP);
        // A group's first key with a TTL is the only event that tells its reconciler about expiry.
        let put = |shard| client.put_with_ttl(key(shard, "a"), "value", Duration::from_secs(1));
        try_join_all((0..GROUPS).map(put)).await.expect("the writes");
        assert_eq!(rows(&world), u64::from(GROUPS));
        sleep(Duration::from_secs(8)).await;
        assert!(world.failpoints.fired()[failpoint::LOST_WAKE_UP] >= u64::from(GROUPS));
        assert_eq!(rows(&world), 0);
    });
}

#[test]
fn ordinary_writes_wake_no_reconciler_and_their_replies_share_messages() {
    simulate(async |world, client| {
        // This failpoint counts wake-ups: it fires on half of them.
        world.failpoints.force(failpoint::LOST_WAKE_UP);
        let rounds = 10;
        let before = messages(&world, "CommandStream");
        for _ in 0..rounds {
            let keys = (0..GROUPS).flat_map(|shard| ["a", "b"].map(|prefix| key(shard, prefix)));
            try_join_all(keys.map(|key| client.put(key, "value"))).await.expect("the writes");
        }
        assert_eq!(world.failpoints.fired().get(failpoint::LOST_WAKE_UP), None);
        // This counts the requests too. A reply for each group alone would exceed the limit.
        let per_round = (messages(&world, "CommandStream") - before) / rounds;
        assert!((2..u64::from(GROUPS)).contains(&per_round), "{per_round} messages per round");
    });
}
