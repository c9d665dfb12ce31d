//! Tests of whole connections to a node whose groups are silent, slow, frozen or fenced.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_server::quota::NodeQuota;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, duplex};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::store::Store;
use super::{connect, gateway_in, server_on, silent_gateway};
use crate::RedisServer;

fn server_of(store: &Store) -> RedisServer {
    server_on(&gateway_in(&Environment { network: Arc::new(store.clone()), ..Environment::real() }))
}

#[tokio::test(start_paused = true)]
async fn info_omits_only_the_key_counts_while_groups_are_down() {
    let mut client = connect(&server_on(&silent_gateway()), 4096);
    let commands = b"PING\r\nCONFIG RESETSTAT\r\nPING\r\nBOGUS\r\nINFO all\r\nINFO keyspace\r\n";
    client.write_all(commands).await.unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    for part in ["loading:0", "cmdstat_ping:calls=1,", "errorstat_ERR:count=1\r", "-CLUSTERDOWN"] {
        assert!(text.contains(part) && !text.contains("# Keyspace"), "{part}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_queues_large_values_without_waiting_for_its_own_memory() {
    let client = connect(&server_on(&silent_gateway()), 64 * 1024);
    let mut lines = BufReader::new(client).lines();
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n{}\r\n", "x".repeat(1 << 20));
    let started = Instant::now();
    for (command, reply) in [("MULTI\r\n", "+OK")].into_iter().chain([(set.as_str(), "+QUEUED"); 40]) {
        lines.get_mut().write_all(command.as_bytes()).await.unwrap();
        assert_eq!(lines.next_line().await.unwrap().as_deref(), Some(reply));
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn command_in_transit_does_not_run_behind_a_transient_error() {
    for (before, after) in [
        ("GET a\r\n", "PING\r\n"),
        ("WATCH a\r\n", "PING\r\n"),
        ("GET a\r\n*1\r\n", "$4\r\nPING\r\n"),
        ("GET a\r\nPI", "NG\r\n"),
        ("WATCH a\r\nPING\r\n", "PING\r\n"),
    ] {
        let client = connect(&server_on(&silent_gateway()), 4096);
        let mut lines = BufReader::new(client).lines();
        lines.get_mut().write_all(before.as_bytes()).await.unwrap();
        let error = lines.next_line().await.unwrap().unwrap();
        assert!(error.starts_with("-CLUSTERDOWN"), "{before:?}: {error}");
        lines.get_mut().write_all(after.as_bytes()).await.unwrap();
        assert_eq!(lines.next_line().await.unwrap(), None, "{before:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn fence_closes_all_connections_after_the_replies_of_started_commands() {
    let store = Store::default();
    store.0.lock().latency = Duration::from_millis(100);
    let server = server_of(&store);
    let quota = Arc::new(NodeQuota::default());
    // Returns all that a new connection receives until it is closed.
    let send = |command: &'static str| {
        let (mut client, stream) = duplex(4096);
        tokio::spawn(server.clone().serve_in_memory(stream, quota.connect(), CancellationToken::new()));
        tokio::spawn(async move {
            client.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
            let mut text = String::new();
            timeout(Duration::from_secs(60), client.read_to_string(&mut text)).await.expect(command).unwrap();
            text
        })
    };

    let waiting = ["BLPOP list 0", "XREAD BLOCK 0 STREAMS stream $", "SUBSCRIBE news", "PING"].map(send);
    sleep(Duration::from_secs(1)).await;
    let write = send("SET a 1");
    sleep(Duration::from_millis(10)).await;
    assert!(!write.is_finished() && store.0.lock().rows.is_empty());
    quota.fence.set(true);
    assert_eq!(write.await.unwrap(), "+OK\r\n");
    for (connection, lines) in waiting.into_iter().zip([0, 0, 6, 1]) {
        assert_eq!(connection.await.unwrap().lines().count(), lines);
    }

    // While a load balancer may still choose the node, a client's library retries, and does so slowly.
    let started = Instant::now();
    assert_eq!(send("PUBLISH news a").await.unwrap(), "");
    assert_eq!(started.elapsed().as_secs(), 2);
    sleep(Duration::from_secs(10)).await;
    assert!(send("PUBLISH news a").await.unwrap().starts_with("-CLUSTERDOWN this cluster is fenced"));

    // A connection that arrives just before a cancellation is served.
    quota.fence.set(false);
    quota.fence.set(true);
    let held = send("PING\r\nQUIT");
    sleep(Duration::from_secs(1)).await;
    quota.fence.set(false);
    assert_eq!(held.await.unwrap(), "+PONG\r\n+OK\r\n");
}

#[tokio::test(start_paused = true)]
async fn waiting_write_runs_only_if_its_client_has_not_timed_out() {
    let script = r#"EVAL "return redis.call('LPUSH', KEYS[1], 1)" 1 k"#;
    let watched = "WATCH l\r\nMULTI\r\nLPUSH k 1\r\nEXEC";
    for command in ["SET k 1", "MULTI\r\nSET k 1\r\nSET l 1\r\nEXEC", "HINCRBY k n 1", script, watched] {
        // The store either refuses writes, or is slow to answer the first load.
        let may_load = command.contains("HINCRBY") || command == script;
        for &is_frozen in if may_load { &[true, false][..] } else { &[true] } {
            for (wait_ms, takes_effect) in [(0, true), (1000, false)] {
                let store = Store::default();
                match is_frozen {
                    true => store.0.lock().freeze_retry_ms = Some(100),
                    false => store.0.lock().latency = Duration::from_millis(1500),
                }
                let mut client = connect(&server_of(&store), 4096);
                client.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
                sleep(Duration::from_millis(wait_ms)).await;
                drop(client);
                sleep(Duration::from_secs(1)).await;
                store.0.lock().freeze_retry_ms = None;
                sleep(Duration::from_secs(30)).await;
                let has_key = store.0.lock().value("k").is_some();
                assert_eq!(has_key, takes_effect, "{command} after {wait_ms} ms, frozen: {is_frozen}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_leaves_the_commit_that_it_shares() {
    for leaving in 0..3 {
        let store = Store::default();
        store.0.lock().latency = Duration::from_secs(1);
        let server = server_of(&store);
        let mut first = BufReader::new(connect(&server, 4096)).lines();
        first.get_mut().write_all(b"HINCRBY k n 1\r\n").await.unwrap();
        sleep(Duration::from_millis(10)).await;
        let mut clients = Vec::new();
        for _ in 0..3 {
            let mut client = BufReader::new(connect(&server, 4096)).lines();
            client.get_mut().write_all(b"HINCRBY k n 1\r\n").await.unwrap();
            sleep(Duration::from_millis(10)).await;
            clients.push(client);
        }
        assert_eq!(first.next_line().await.unwrap().as_deref(), Some(":1"));
        // The three share the next load.
        sleep(Duration::from_millis(100)).await;
        drop(clients.remove(leaving));
        for (client, reply) in clients.iter_mut().zip([":2", ":3"]) {
            assert_eq!(client.next_line().await.unwrap().as_deref(), Some(reply), "{leaving}");
        }
        first.get_mut().write_all(b"HINCRBY k n 0\r\n").await.unwrap();
        assert_eq!(first.next_line().await.unwrap().as_deref(), Some(":3"), "{leaving}");
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_leaves_a_shared_commit_that_is_being_retried() {
    // The first needs no load, and shares a commit because it spans both groups.
    for other in ["MSET a 1 b 1 c 1 d 1", "HSET h f 1"] {
        for leaving in 1..4 {
            let store = Store::default();
            store.0.lock().freeze_retry_ms = Some(100);
            let server = server_of(&store);
            let mut clients = Vec::new();
            for index in 0..4 {
                let mut client = BufReader::new(connect(&server, 4096)).lines();
                let text = format!("MULTI\r\n{other}\r\nSET k {index}\r\nEXEC\r\n");
                client.get_mut().write_all(text.as_bytes()).await.unwrap();
                sleep(Duration::from_millis(10)).await;
                clients.push(client);
            }
            sleep(Duration::from_millis(600)).await;
            // The others share the next commit.
            drop(clients.remove(0));
            sleep(Duration::from_secs(1)).await;
            drop(clients.remove(leaving - 1));
            sleep(Duration::from_secs(1)).await;
            store.0.lock().freeze_retry_ms = None;
            for client in &mut clients {
                for reply in ["+OK", "+QUEUED", "+QUEUED", "*2"] {
                    assert_eq!(client.next_line().await.unwrap().as_deref(), Some(reply), "{other}");
                }
            }
            sleep(Duration::from_secs(30)).await;
            assert_ne!(store.0.lock().value("k").unwrap(), leaving.to_string(), "{other}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_push_does_not_serve_a_blocked_client() {
    let store = Store::default();
    let server = server_of(&store);
    let mut consumer = BufReader::new(connect(&server, 4096)).lines();
    consumer.get_mut().write_all(b"BLPOP k 0\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    store.0.lock().freeze_retry_ms = Some(100);
    let mut producer = connect(&server, 4096);
    producer.write_all(b"LPUSH k first\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    drop(producer);
    let mut producer = BufReader::new(connect(&server, 4096)).lines();
    producer.get_mut().write_all(b"LPUSH k retry\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    store.0.lock().freeze_retry_ms = None;
    assert_eq!(producer.next_line().await.unwrap().as_deref(), Some(":1"));
    for line in ["*2", "$1", "k", "$5", "retry"] {
        assert_eq!(consumer.next_line().await.unwrap().as_deref(), Some(line));
    }
}

#[tokio::test(start_paused = true)]
async fn blocking_pop_leaves_the_element_if_its_client_times_out() {
    let store = Store::default();
    let server = server_of(&store);
    let mut producer = BufReader::new(connect(&server, 4096)).lines();
    producer.get_mut().write_all(b"LPUSH k job\r\n").await.unwrap();
    assert_eq!(producer.next_line().await.unwrap().as_deref(), Some(":1"));
    store.0.lock().freeze_retry_ms = Some(100);
    let mut consumer = connect(&server, 4096);
    consumer.write_all(b"BLPOP k 0\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    drop(consumer);
    sleep(Duration::from_secs(1)).await;
    store.0.lock().freeze_retry_ms = None;
    sleep(Duration::from_secs(30)).await;
    producer.get_mut().write_all(b"LLEN k\r\n").await.unwrap();
    assert_eq!(producer.next_line().await.unwrap().as_deref(), Some(":1"));
}

#[tokio::test(start_paused = true)]
async fn push_that_is_being_retried_serves_the_next_client_if_the_first_leaves() {
    // A node serves its clients in the commit of the push, or after another node's.
    for is_same_node in [true, false] {
        let store = Store::default();
        let server = server_of(&store);
        let mut consumers = Vec::new();
        for _ in 0..2 {
            let mut consumer = BufReader::new(connect(&server, 4096)).lines();
            consumer.get_mut().write_all(b"BLPOP k 20\r\n").await.unwrap();
            sleep(Duration::from_secs(1)).await;
            consumers.push(consumer);
        }
        let server = if is_same_node { server } else { server_of(&store) };
        let mut producer = BufReader::new(connect(&server, 4096)).lines();
        store.0.lock().freeze_retry_ms = is_same_node.then_some(100);
        store.0.lock().latency = Duration::from_millis(100);
        producer.get_mut().write_all(b"LPUSH k job\r\n").await.unwrap();
        if !is_same_node {
            assert_eq!(producer.next_line().await.unwrap().as_deref(), Some(":1"));
            store.0.lock().freeze_retry_ms = Some(100);
        }
        sleep(Duration::from_secs(3)).await;
        drop(consumers.remove(0));
        sleep(Duration::from_secs(1)).await;
        store.0.lock().freeze_retry_ms = None;
        if is_same_node {
            assert_eq!(producer.next_line().await.unwrap().as_deref(), Some(":1"));
        }
        for line in ["*2", "$1", "k", "$3", "job"] {
            assert_eq!(consumers[0].next_line().await.unwrap().as_deref(), Some(line), "{is_same_node}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_publisher_does_not_disconnect_subscribers() {
    let store = Store::default();
    store.0.lock().freeze_retry_ms = Some(100);
    let server = server_of(&store);
    let mut subscriber = BufReader::new(connect(&server, 4096)).lines();
    subscriber.get_mut().write_all(b"SUBSCRIBE news\r\n").await.unwrap();
    while subscriber.next_line().await.unwrap().unwrap() != ":1" {}
    let mut publisher = connect(&server, 4096);
    publisher.write_all(b"MULTI\r\nLPUSH k 1\r\nPUBLISH news 1\r\nEXEC\r\n").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    drop(publisher);
    sleep(Duration::from_secs(1)).await;
    store.0.lock().freeze_retry_ms = None;
    sleep(Duration::from_secs(5)).await;
    subscriber.get_mut().write_all(b"PING\r\n").await.unwrap();
    assert_eq!(subscriber.next_line().await.unwrap().as_deref(), Some("*2"));
}
