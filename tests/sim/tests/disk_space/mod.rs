//! Scripted runs in which another process fills a node's disk. A simulated disk has a ballast of 64 KiB and
//! watermarks of 128 and 192 KiB.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, Code, ErrorKind, Expected, GroupId, Ops, ScanRange, ShardId, WatchOptions};
use flotilla_node::NodeSettings;
use flotilla_sim::host::Crash;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::redis::keyspace::Connection;
use crate::scripted::{self, leader};

const KIB: u64 = 1024;
/// Simulated time in which every node notices a change.
const SETTLE: Duration = Duration::from_secs(10);

/// Runs `script` on four nodes with one shard. Group 1 on nodes 1 to 3 owns it, and node 4 is empty.
/// The scheduler moves no replica there.
fn simulate(settings: NodeSettings, script: impl AsyncFnOnce(Arc<World>, Client)) {
    let settings = NodeSettings { replica_changes_max: 0, ..settings };
    let plan = SimPlan { settings, ..scripted::plan(4, 1, vec![(1, vec![1, 2, 3])]) };
    scripted::with_cluster(plan, async |world, client| {
        client.put("kept", "value").await.expect("a write");
        script(world, client).await;
    });
}

async fn fill(world: &World, node: u64, free_bytes: u64) {
    world.host(node).disk.fill(free_bytes);
    sleep(SETTLE).await;
}

fn follower(world: &World) -> u64 {
    leader(world, 1) % 3 + 1
}

#[test]
fn full_disk_of_follower_refuses_only_new_data_until_the_high_watermark() {
    let settings = NodeSettings { balance_leaders_after_ms: 0, ..NodeSettings::default() };
    simulate(settings, async |world, client| {
        let node = follower(&world);
        fill(&world, node, 170 * KIB).await;
        client.put("doomed", "value").await.expect("a write between the watermarks");

        fill(&world, node, 100 * KIB).await;
        let errors = [
            client.put("new", "value").await.map(drop),
            client.append("kept", "more").await.map(drop),
            client.compare_and_set("new", Expected::Absent, Some("value".into())).await.map(drop),
            client.txn(Ops::new().delete("kept").put("new", "value")).await.map(drop),
        ];
        for error in errors.map(|result| result.expect_err("a write that adds data")) {
            assert_eq!(error.kind(), ErrorKind::Refused(Code::DiskFull), "{error}");
            assert!(
                error.is_retryable() && error.to_string().contains(&format!("disk of node {node}")),
                "{error}"
            );
        }
        assert_eq!(client.get("kept").await.expect("a read").expect("the key").value, "value");
        assert!(client.keep_alive("kept", SETTLE, None).await.expect("a keep-alive").is_some());
        assert!(client.expire("kept", 100 * SETTLE).await.expect("a new TTL").is_some());
        assert_eq!(client.delete_prefix("none").await.expect("a deletion by prefix"), 0);
        assert!(client.delete("doomed").await.expect("a delete").is_some());
        client.txn(Ops::new().get("kept").delete("doomed")).await.expect("a transaction that adds nothing");
        assert_ne!(leader(&world, 1), node);

        fill(&world, node, 170 * KIB).await;
        client.put("new", "value").await.expect_err("the disk is still below the high watermark");
        fill(&world, node, 250 * KIB).await;
        client.put("new", "value").await.expect("writes resume");

        fill(&world, node, 100 * KIB).await;
        world.crash(node, Crash::Kill);
        sleep(SETTLE).await;
        client.put("new", "value").await.expect("a node that is down holds nothing up");
    });
}

#[test]
fn redis_data_can_be_consumed_and_removed_on_a_full_disk() {
    simulate(NodeSettings::default(), async |world, _| {
        // `OOM` closes a connection.
        let run = async |command: &str| Connection::open(&world, 4).await.run(command).await;
        // Each collection has several pages.
        for number in 1..=12 {
            let value = format!("{number:01000}");
            for start in ["RPUSH l", "SADD s", "ZADD z #", "HSET h #", "XADD x # f"] {
                let reply = run(&format!("{} {value}", start.replace('#', &number.to_string()))).await;
                assert!(!reply.starts_with('-'), "{reply}");
            }
        }
        assert_eq!(run("XGROUP CREATE x g 0").await, "+OK");
        assert_eq!(run("XREADGROUP GROUP g c COUNT 6 STREAMS x >").await, "*1");
        assert_eq!(run("EXPIRE l 86400").await, ":1");
        let node = follower(&world);
        fill(&world, node, 100 * KIB).await;
        for (command, expected) in [
            ("RPUSH l more", "-OOM"),
            ("SET new value", "-OOM"),
            ("COPY l copy", "-OOM"),
            ("EVAL \"redis.call('del','none');redis.call('set','new','v')\" 0", "-OOM"),
            ("LMOVE l other LEFT LEFT", "$1000"),
            ("EVAL \"redis.call('lpop','l');redis.call('set','owner','me');return(1)\" 0", ":1"),
            ("RENAME owner renamed", "+OK"),
            ("GETEX renamed EX 1000", "$2"),
            ("GETDEL renamed", "$2"),
            ("EXPIRE kept 1000", ":1"),
            ("PERSIST kept", ":1"),
            ("PEXPIRE h 1000000", ":1"),
            ("XREADGROUP GROUP g second COUNT 2 STREAMS x >", "*1"),
            ("XAUTOCLAIM x g third 0 0 COUNT 1", "*3"),
            ("LPOP l", "$1000"),
            ("BRPOP l 0", "*2"),
            ("LTRIM l 0 1", "+OK"),
            ("LPOP l 2", "*2"),
            ("SPOP s", "$1000"),
            ("ZPOPMIN z", "*2"),
            ("ZREMRANGEBYSCORE z 2 6", ":5"),
            ("HDEL h 1", ":1"),
            ("XACK x g 1 2", ":2"),
            ("XDEL x 3", ":1"),
            ("XREADGROUP GROUP g c NOACK STREAMS x >", "*1"),
            ("XTRIM x MAXLEN 1", ":10"),
            ("XGROUP DESTROY x g", ":1"),
            ("DEL s z", ":2"),
            ("UNLINK h", ":1"),
            ("XADD x * f v", "-OOM"),
            ("FLUSHDB", "+OK"),
        ] {
            world.host(node).disk.fill(100 * KIB);
            let reply = run(command).await;
            assert!(reply.starts_with(expected), "{command}: {reply}");
        }
    });
}

#[test]
fn consumers_cannot_fill_a_full_disk() {
    simulate(NodeSettings::default(), async |world, _| {
        let run = async |command: &str| Connection::open(&world, 4).await.run(command).await;
        let read_as =
            async |number: u64| run(&format!("XREADGROUP GROUP g {number:01000} STREAMS x >")).await;
        assert_eq!(run("XGROUP CREATE x g 0 MKSTREAM").await, "+OK");
        assert_eq!(run("RPUSH l a b").await, ":2");
        fill(&world, follower(&world), 100 * KIB).await;
        // Each new consumer takes 1 kB, and all replicas of a node may grow by a quarter of the watermark.
        let mut consumers = 0;
        while !read_as(consumers).await.starts_with("-OOM") {
            consumers += 1;
            assert!(consumers <= 32, "the stream grows without bound");
        }
        assert!(consumers > 0);
        assert_eq!(run("LPOP l").await, "$1");
        assert_eq!(run("XGROUP DESTROY x g").await, ":1");
        // The pages of the stream are deleted in the background.
        sleep(SETTLE / 2).await;
        assert_eq!(run("EXPIRE l 1000").await, ":1", "what is deleted may be used again");
    });
}

#[test]
fn full_disk_ends_the_retention_of_events_only_if_they_take_much_space() {
    simulate(NodeSettings::default(), async |world, client| {
        let node = follower(&world);
        for (values, is_retained) in [(1, true), (12, false)] {
            let watch = Box::pin(client.watch(ScanRange::All, WatchOptions::default())).await;
            let from = watch.expect("a watch").cursor();
            for _ in 0..values {
                client.put("key", vec![7; 100_000]).await.expect("a write");
            }
            fill(&world, node, 100 * KIB).await;
            let resumed = crate::watch::resume(&client, ScanRange::All, from).await;
            assert_eq!(resumed.err().map(|it| it.kind()), (!is_retained).then_some(ErrorKind::Compacted));
            world.host(node).disk.heal();
            sleep(SETTLE).await;
        }
    });
}

#[test]
fn brief_shortage_of_space_only_delays_a_write() {
    simulate(NodeSettings::default(), async |world, client| {
        let node = follower(&world);
        world.host(node).disk.fill(100 * KIB);
        sleep(Duration::from_millis(1500)).await;
        let mut put = Box::pin(client.put("key", "value"));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut put).await.is_err(), "the write waits");
        world.host(node).disk.heal();
        put.await.expect("a write");
    });
}

#[test]
fn ballast_lets_nodes_restart_on_disks_filled_to_the_last_byte() {
    for (disk_reserve_bytes, restarts) in [(0, true), (1, false)] {
        simulate(NodeSettings { disk_reserve_bytes, ..NodeSettings::default() }, async |world, client| {
            for node in 1..=3 {
                world.crash(node, Crash::Kill);
                world.host(node).disk.fill(0);
                world.start(node);
            }
            sleep(SETTLE).await;
            assert_eq!(client.delete("kept").await.is_ok_and(|deleted| deleted.is_some()), restarts);
        });
    }
}

#[test]
fn snapshot_that_does_not_fit_waits_for_space_without_holding_up_writes() {
    simulate(NodeSettings { snapshot_log_entries: 10, ..NodeSettings::default() }, async |world, client| {
        for key in 0..40 {
            client.put(format!("key-{key}"), vec![7; 10_000]).await.expect("a write");
        }
        let is_changing = async || {
            let registry = client.admin().registry().await.expect("the registry");
            registry.group(1).expect("group 1").change.is_some()
        };
        fill(&world, 4, 450 * KIB).await;
        client.admin().change_replicas(GroupId(1), 4, 0).await.expect("a replica on node 4");
        sleep(SETTLE).await;
        let disk = world.host(4).with_node(|node| node.status().disk_status).flatten().expect("a status");
        assert!(disk.state == "ok" && disk.refused_snapshot_bytes > 300 * KIB, "{disk:?}");
        assert!(is_changing().await);
        client.put("new", "value").await.expect("a write");

        world.host(4).disk.heal();
        sleep(SETTLE).await;
        assert!(!is_changing().await);
    });
}

#[test]
fn disk_that_is_low_on_space_takes_no_shard_and_no_replica() {
    simulate(NodeSettings::default(), async |world, client| {
        let serving_group = async || client.put("kept", "value").await.expect("a write").gid;
        fill(&world, 4, 170 * KIB).await;
        let refusal = client.admin().change_replicas(GroupId(1), 4, 0).await;
        let refusal = refusal.expect_err("a replica on node 4").to_string();
        assert!(refusal.contains("disk of node 4 is low on space"), "{refusal}");

        let group = flotilla_proto::ctrl_v1::NewGroup { gid: 2, nodes: vec![4] };
        client.admin().join(vec![group]).await.expect("a second group");
        client.admin().move_shard(ShardId(0), GroupId(2)).await.expect("a move");
        sleep(SETTLE).await;
        assert_eq!(serving_group().await, 1);
        client.admin().cancel_move(ShardId(0)).await.expect("a rollback");
        sleep(SETTLE).await;
        let config = client.admin().query(None).await;
        let registry = client.admin().registry().await;
        let settled = registry.expect("the registry").group(2).expect("group 2").settled;
        assert_eq!(settled, config.expect("the config").latest, "the rollback needs no space");

        client.admin().move_shard(ShardId(0), GroupId(2)).await.expect("a move");
        world.host(4).disk.heal();
        sleep(SETTLE).await;
        assert_eq!(serving_group().await, 2);
    });
}
