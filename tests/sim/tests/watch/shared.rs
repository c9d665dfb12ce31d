//! What the watchers of one gateway share, and what they must not.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, GroupId, ScanRange, ShardId, WatchItem, WatchOptions};
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_sim::host::Crash;
use flotilla_sim::net::{address, connect};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use super::{NODES, TIMEOUT, simulate};
use crate::scripted::{self, leader, messages};

type Stream = Streaming<v1::WatchResponse>;

/// Starts a watch on node 1, which hosts no group, so that its polls cross the network.
async fn watch(world: &World, prefix: &str) -> Stream {
    let mut kv = KvClient::new(connect(&world.client_env(1), &address(1)));
    let request = v1::WatchRequest { prefix: prefix.to_owned().into(), ..Default::default() };
    let mut stream = Box::pin(kv.watch(request)).await.expect("a watch").into_inner();
    assert_eq!(stream.message().await.expect("a response").expect("the first response").events, []);
    stream
}

/// Returns the versions of the next events, once there are at least `count`.
async fn versions(stream: &mut Stream, count: usize) -> Vec<u64> {
    let mut versions = Vec::new();
    let reading = async {
        while versions.len() < count {
            let response = stream.message().await.expect("the watch goes on").expect("a response");
            versions.extend(response.events.iter().map(|event| event.version));
        }
    };
    timeout(TIMEOUT, reading).await.expect("the events arrive");
    versions
}

async fn put(client: &Client, key: &'static str, bytes: usize) -> u64 {
    Box::pin(client.put(key, vec![7; bytes])).await.expect("a write").version
}

/// Writes a key that all `streams` watch, and returns the number of messages that polls took for it.
async fn broadcast(world: &World, client: &Client, streams: &mut [Stream]) -> u64 {
    let before = messages(world, "Changes");
    let version = put(client, "a/key", 10).await;
    for received in join_all(streams.iter_mut().map(|stream| versions(stream, 1))).await {
        assert_eq!(received, [version]);
    }
    messages(world, "Changes") - before
}

#[test]
fn watchers_share_one_poll_without_a_pause_also_after_a_move_and_a_crash() {
    simulate(async |world, client| {
        let gid = client.put("a/key", "before").await.expect("a write").gid;
        let mut streams =
            join_all(["a", "a/", "a/key", ""].repeat(25).iter().map(|it| watch(&world, it))).await;
        broadcast(&world, &client, &mut streams).await;
        client.admin().move_shard(ShardId(0), GroupId(3 - gid)).await.expect("a move");
        broadcast(&world, &client, &mut streams).await;
        scripted::converge(&world, &client).await;
        let node = leader(&world, 3 - gid);
        world.crash(node, Crash::Kill);
        world.start(node);
        broadcast(&world, &client, &mut streams).await;
        sleep(Duration::from_secs(7)).await;

        let started = Instant::now();
        for _ in 0..10 {
            let messages = broadcast(&world, &client, &mut streams).await;
            assert!(messages < 10, "{messages} messages");
        }
        assert!(started.elapsed() < Duration::from_millis(400), "{:?}", started.elapsed());
        drop(streams);
        sleep(Duration::from_secs(2)).await;
        let before = messages(&world, "Changes");
        sleep(Duration::from_secs(12)).await;
        assert_eq!(messages(&world, "Changes"), before, "a node without watchers does not poll");
    });
}

#[test]
fn node_receives_only_the_changes_that_its_watchers_need() {
    simulate(async |world, client| {
        let mut first = watch(&world, "a/").await;
        let mut last = watch(&world, "z/").await;
        let mut middle = watch(&world, "m/").await;
        let version = put(&client, "m/key", 10).await;
        assert_eq!(versions(&mut middle, 1).await, [version]);
        drop(middle);
        sleep(Duration::from_secs(2)).await;
        let before = messages(&world, "Changes");
        for _ in 0..40 {
            put(&client, "m/key", 10).await;
        }
        assert!(messages(&world, "Changes") - before < 10);
        for (key, stream) in [("a/key", &mut first), ("z/key", &mut last)] {
            let version = put(&client, key, 10).await;
            assert_eq!(versions(stream, 1).await, [version]);
        }
    });
}

#[test]
fn stalled_watcher_delays_no_other_misses_nothing_and_shares_the_poll_again() {
    simulate(async |world, client| {
        let mut stalled: Vec<_> = join_all([(); 6].map(|()| watch(&world, "a/"))).await;
        let mut reading = watch(&world, "a/").await;
        let mut written = Vec::new();
        for _ in 0..20 {
            written.push(put(&client, "a/key", 1 << 20).await);
            assert_eq!(versions(&mut reading, 1).await, written[written.len() - 1..]);
        }
        for stream in &mut stalled {
            assert_eq!(versions(stream, written.len()).await, written);
        }
        sleep(Duration::from_secs(12)).await;
        broadcast(&world, &client, &mut stalled).await;
        let messages = broadcast(&world, &client, &mut stalled).await;
        assert!(messages < 6, "{messages} messages");
    });
}

#[test]
fn list_reads_many_shards_in_one_request() {
    let plan = scripted::plan(4, 64, vec![(1, NODES.to_vec()), (2, NODES.to_vec())]);
    scripted::with_cluster(SimPlan { controllers: 1, ..plan }, async |world: Arc<World>, client| {
        for index in 0..10 {
            client.put(format!("l/{index}"), "value").await.expect("a write");
        }
        scripted::converge(&world, &client).await;
        let before = messages(&world, "Scan");
        let watch = client.list_and_watch(ScanRange::Prefix("l/".into()), WatchOptions::default());
        let mut watch = Box::pin(watch).await.expect("a watch");
        let mut listed = 0;
        while watch.is_listing() {
            listed += usize::from(matches!(watch.next().await.expect("an item"), WatchItem::Listed(_)));
        }
        assert_eq!(listed, 10);
        let messages = messages(&world, "Scan") - before;
        assert!((1..16).contains(&messages), "{messages} messages");
    });
}
