//! The clients of a node that is itself paused for longer than a request may take.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::keyspace::Connection;
use crate::scripted;

#[test]
fn requests_in_flight_get_no_error_after_a_long_pause_of_their_node() {
    let commands =
        ["EVAL \"return redis.call('incr', KEYS[1])\" 1 a", "HINCRBY h f 1", "INCR b", "EXISTS a h"];
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        let mut replies = 0;
        // For each command, how often it was sent and how often it was acknowledged.
        let mut counts = BTreeMap::<&str, (u64, u64)>::new();
        let mut count = |command, is_acknowledged| {
            let (sent, acknowledged) = counts.entry(command).or_default();
            *sent += 1;
            *acknowledged += u64::from(is_acknowledged);
        };
        for node in [2, 3] {
            world.net.degrade(1, node, Duration::from_millis(5), 0);
        }
        for (leader, delay_ms) in [1, 2].into_iter().flat_map(|leader| [1, 4, 8, 14].map(|ms| (leader, ms))) {
            Box::pin(scripted::place_leader(&world, &client, 1, leader)).await;
            let mut connections = Vec::new();
            for _ in 0..3 * commands.len() {
                let mut connection = Connection::open(&world, 1).await;
                assert_eq!(connection.run("SET first v").await, "+OK");
                connections.push(connection);
            }
            for (connection, command) in connections.iter_mut().zip(commands.iter().cycle()) {
                connection.send(command).await;
            }
            sleep(Duration::from_millis(delay_ms)).await;
            // `World::pause` would reset most connections, as if Redis clients had HTTP/2 keepalive.
            world.host(1).process.set_paused(true);
            sleep(Duration::from_secs(12)).await;
            // The requests in flight thus conflict, and need another attempt.
            let mut other = Connection::open(&world, 2).await;
            for command in commands {
                assert!(other.run(command).await.starts_with(':'), "{command}");
                count(command, true);
            }
            world.host(1).process.set_paused(false);
            for (connection, command) in connections.iter_mut().zip(commands.iter().cycle()) {
                // A node that cannot tell whether a write was applied closes the connection.
                let reply = connection.read_line().await;
                assert!(!reply.starts_with('-'), "{command}, {delay_ms} ms, leader {leader}: {reply}");
                replies += usize::from(reply.starts_with(':'));
                count(command, reply.starts_with(':'));
            }
            scripted::converge(&world, &client).await;
        }
        assert!(replies >= 48, "only {replies} requests have succeeded");
        let mut connection = Connection::open(&world, 2).await;
        for (increment, read) in commands.into_iter().zip(["INCRBY a 0", "HINCRBY h f 0", "INCRBY b 0"]) {
            let value: u64 = connection.run(read).await[1..].parse().expect("a number");
            let (sent, acknowledged) = counts[increment];
            assert!(
                (acknowledged..=sent).contains(&value),
                "{increment}: {value}, after {acknowledged} of {sent}"
            );
        }
    });
}

#[test]
fn writes_of_clients_that_left_during_the_pause_get_no_further_attempt() {
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        for node in [2, 3] {
            world.net.degrade(1, node, Duration::from_millis(5), 0);
        }
        Box::pin(scripted::place_leader(&world, &client, 1, 1)).await;
        let mut connections = Vec::new();
        for _ in 0..3 {
            let mut connection = Connection::open(&world, 1).await;
            assert_eq!(connection.run("SET first v").await, "+OK");
            connections.push(connection);
        }
        for connection in &mut connections {
            connection.send("EVAL \"return redis.call('incr', KEYS[1])\" 1 a").await;
        }
        sleep(Duration::from_millis(4)).await;
        world.host(1).process.set_paused(true);
        sleep(Duration::from_secs(12)).await;
        drop(connections);
        let mut other = Connection::open(&world, 2).await;
        assert_eq!(other.run("SET a 100").await, "+OK");
        sleep(Duration::from_secs(1)).await;
        world.host(1).process.set_paused(false);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(other.run("INCRBY a 0").await, ":100");
    });
}
