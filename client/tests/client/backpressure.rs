//! Tests of concurrency limits, batching and cancellation.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::fake::{Behavior, FakeCluster, SHARDS, connect, ok, options, try_connect};
use flotilla_client::ErrorKind;
use flotilla_types::shard_of_key;
use futures::future::join_all;

#[tokio::test]
async fn concurrent_writes_are_limited_by_lanes() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, command| Behavior::ReplyAfter(Duration::from_millis(20), ok(command)));
    let client = try_connect(options(&[&node]).lanes(3)).await.unwrap();
    let writes = (0..30).map(|_| client.put("k", "v"));
    assert!(join_all(writes).await.iter().all(Result::is_ok));
    assert_eq!(node.state.in_flight_max.load(Ordering::SeqCst), 3);
    let lanes: std::collections::BTreeSet<u32> =
        node.received().iter().map(|it| it.id.unwrap().lane).collect();
    assert_eq!(lanes.len(), 3);
}

#[tokio::test]
async fn timeout_waiting_for_lane_is_a_definite_failure() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Hang);
    let client = try_connect(options(&[&node]).lanes(1)).await.unwrap();
    let stuck = tokio::spawn({
        let client = client.with_timeout(Duration::from_secs(1));
        async move { client.put("a", "v").await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let error = client.with_timeout(Duration::from_millis(100)).put("b", "v").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(error.to_string().contains("lanes"), "{error}");
    assert!(stuck.await.unwrap().unwrap_err().is_indeterminate());
}

#[tokio::test]
async fn unresponsive_group_does_not_block_other_groups() {
    let (cluster, dead, alive) = FakeCluster::pair().await;
    let owner = |shard: u32| u64::from(1 + shard % 2);
    cluster.assign_shards(owner);
    let key = |gid| {
        let mut keys = (0..).map(|n| format!("k{n}"));
        keys.find(|key| owner(shard_of_key(key.as_bytes(), SHARDS).get()) == gid).unwrap()
    };
    dead.on_command(|_, _| Behavior::Hang);
    let client = try_connect(options(&[&alive]).lanes(2).max_in_flight(2)).await.unwrap();
    let stuck = join_all((0..4).map(|_| client.put(key(1), "v")));
    let others = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let client = client.with_timeout(Duration::from_secs(2));
        client.put(key(2), "v").await.unwrap();
        client.get(key(2)).await.unwrap();
    };
    tokio::select! {
        _ = stuck => panic!("writes to the hung group must not complete"),
        () = others => {}
    }
    let lane = alive.received()[0].id.unwrap().lane;
    let others = dead.received().iter().all(|write| write.id.unwrap().lane != lane);
    assert!(others, "groups must not share lane ids, because shards move between them");
}

#[tokio::test]
async fn concurrent_reads_are_limited_by_max_in_flight() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, command| Behavior::ReplyAfter(Duration::from_millis(10), ok(command)));
    let client = try_connect(options(&[&node]).max_in_flight(5)).await.unwrap();
    assert!(join_all((0..50).map(|_| client.get("k"))).await.iter().all(Result::is_ok));
    assert_eq!(node.state.in_flight_max.load(Ordering::SeqCst), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_are_batched() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = try_connect(options(&[&node]).lanes(1000).max_in_flight(1000)).await.unwrap();
    client.put("warm", "up").await.unwrap();
    let before = node.state.messages.load(Ordering::SeqCst);
    let writes = (0..1000).map(|n| client.put(format!("k{n}"), "v"));
    assert!(join_all(writes).await.iter().all(Result::is_ok));
    let messages = node.state.messages.load(Ordering::SeqCst) - before;
    assert!(messages <= 250, "1000 writes in {messages} messages");
}

#[tokio::test]
async fn slow_call_does_not_block_others() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| if nth == 0 { Behavior::Hang } else { Behavior::Reply(ok(command)) });
    let client = connect(&[&node]).await;
    let slow = tokio::spawn({
        let client = client.clone();
        async move { client.get("slow").await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let fast = client.with_timeout(Duration::from_secs(1));
    for _ in 0..50 {
        fast.get("fast").await.unwrap();
    }
    slow.await.unwrap().expect("the second attempt succeeds");
}

#[tokio::test]
async fn cancelled_call_releases_its_permits() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Hang);
    let client = try_connect(options(&[&node]).lanes(1).max_in_flight(1)).await.unwrap();
    for _ in 0..5 {
        let cancelled = tokio::time::timeout(Duration::from_millis(20), client.put("k", "v")).await;
        assert!(cancelled.is_err());
    }
    node.on_command(|_, command| Behavior::Reply(ok(command)));
    client.put("k", "v").await.unwrap();
    assert_eq!(node.received().last().unwrap().id.unwrap().seq, 6, "each write has its own sequence number");
}

#[tokio::test]
async fn background_tasks_stop_when_last_clone_drops() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let clone = client.clone();
    client.put("k", "v").await.unwrap();
    wait_for_watchers(&node, 1).await;
    drop(client);
    clone.put("k", "v").await.unwrap();
    assert_eq!(node.state.watchers.load(Ordering::SeqCst), 1);
    drop(clone);
    wait_for_watchers(&node, 0).await;
}

async fn wait_for_watchers(node: &crate::fake::FakeNode, count: usize) {
    for _ in 0..200 {
        if node.state.watchers.load(Ordering::SeqCst) == count {
            return;
        }
        // The server notices a closed stream only when it next writes to it.
        node.state.cluster.topology.send_modify(|_| {});
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for {count} open watch streams");
}

#[tokio::test]
async fn call_futures_are_send() {
    fn is_send<T: Send>(value: T) -> T {
        value
    }
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    is_send(client.get("k")).await.unwrap();
    is_send(client.put("k", "v")).await.unwrap();
    is_send(client.status()).await;
    is_send(client.digests(1)).await;
    is_send(client.admin().query(None)).await.unwrap();
    let mut scan = client.scan(flotilla_client::ScanRange::All, Default::default());
    is_send(scan.next_page()).await.unwrap();
}
