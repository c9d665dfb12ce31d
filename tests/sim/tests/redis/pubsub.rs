//! A subscriber receives every message once and in order, or is disconnected.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sim::host::Crash;
use flotilla_sim::net::HostId;
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::keyspace::Connection;
use crate::scripted;

async fn subscribe(world: &Arc<World>, node: HostId) -> Connection {
    let mut connection = Connection::open(world, node).await;
    assert_eq!(connection.run("SUBSCRIBE news").await, "*3");
    for expected in ["$9", "subscribe", "$4", "news", ":1"] {
        assert_eq!(connection.read_line().await, expected);
    }
    connection
}

/// Returns the next message, or `None` if the connection is closed.
async fn receive(connection: &mut Connection) -> Option<u32> {
    let mut line = String::new();
    for _ in 0..7 {
        line = timeout(Duration::from_secs(60), connection.read_line()).await.expect("a message or the end");
    }
    line.parse().ok()
}

#[test]
fn subscriber_misses_nothing_in_a_short_partition_and_is_disconnected_after_a_long_one() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, _| {
        let mut publisher = Connection::open(&world, 1).await;
        let mut near = subscribe(&world, 2).await;
        let mut far = subscribe(&world, 3).await;
        assert_eq!(publisher.run("PUBLISH news 0").await, ":2");
        assert_eq!(publisher.run("PUBSUB NUMSUB news").await, "*2");
        for expected in ["$4", "news", ":2"] {
            assert_eq!(publisher.read_line().await, expected);
        }

        scripted::separate(&world, &[3], &[1, 2]);
        for number in 1..50 {
            assert_eq!(publisher.run(&format!("PUBLISH news {number}")).await, ":1");
        }
        world.net.heal_all();
        for number in 0..50 {
            assert_eq!([receive(&mut near).await, receive(&mut far).await], [Some(number); 2]);
        }

        // No further message is needed to tell the node, and a later subscriber has missed nothing.
        scripted::separate(&world, &[3], &[1, 2]);
        assert_eq!(publisher.run("PUBLISH news 50").await, ":1");
        sleep(Duration::from_secs(15)).await;
        let mut late = subscribe(&world, 3).await;
        world.net.heal_all();
        assert_eq!([receive(&mut near).await, receive(&mut far).await], [Some(50), None]);
        publisher.run("PUBLISH news 51").await;
        assert_eq!([receive(&mut near).await, receive(&mut late).await], [Some(51); 2]);

        // A restarted publisher counts its messages from the start.
        assert!(world.crash(1, Crash::Kill));
        world.start(1);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(Connection::open(&world, 1).await.run("PUBLISH news 52").await, ":2");
        assert_eq!([receive(&mut near).await, receive(&mut late).await], [Some(52); 2]);
    });
}

#[test]
fn script_that_conflicts_publishes_once_and_after_its_commit() {
    const SCRIPT: &str = "EVAL \"redis.call('publish', 'news', redis.call('incr', KEYS[1]))\" 1 count";
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, _| {
        let mut subscriber = subscribe(&world, 3).await;
        let mut reader = Connection::open(&world, 2).await;
        let publish = async |node| {
            let mut connection = Connection::open(&world, node).await;
            for _ in 0..10 {
                assert_eq!(connection.run(SCRIPT).await, "$-1");
            }
        };
        let mut numbers = Vec::new();
        let listen = async {
            for _ in 0..30 {
                let number = receive(&mut subscriber).await;
                assert_ne!(reader.run("GET count").await, "$-1");
                assert!(reader.read_line().await.parse().ok() >= number);
                numbers.extend(number);
            }
        };
        tokio::join!(join_all([publish(1), publish(2), publish(3)]), listen);
        numbers.sort_unstable();
        assert_eq!(numbers, (1..=30).collect::<Vec<u32>>());
        assert_eq!(subscriber.run("PING").await, "*2");
    });
}

#[test]
fn replies_about_clients_omit_only_a_node_that_is_down() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, _| {
        let mut admin = Connection::open(&world, 1).await;
        let mut worker = Connection::open(&world, 3).await;
        let unblock = format!("CLIENT UNBLOCK {}", &worker.run("CLIENT ID").await[1..]);
        worker.send("BLPOP q 0").await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(admin.run(&unblock).await, ":1");
        assert_eq!(worker.read_line().await, "*-1");
        assert_eq!(worker.run("PSUBSCRIBE a*").await, "*3");

        scripted::separate(&world, &[3], &[1, 2]);
        admin.send("PUBSUB NUMPAT").await;
        sleep(Duration::from_secs(2)).await;
        world.net.heal_all();
        assert_eq!(admin.read_line().await, ":1");

        scripted::separate(&world, &[3], &[1, 2]);
        assert_eq!(admin.run("PUBSUB NUMPAT").await, ":0");
        assert!(
            Connection::open(&world, 3).await.run("CLIENT LIST").await.starts_with("-ERR cannot ask node")
        );
    });
}
