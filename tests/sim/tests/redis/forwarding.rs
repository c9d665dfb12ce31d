//! Clients of all nodes write one key, whose leader is on node 3.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_sim::host::Crash;
use flotilla_sim::run;
use flotilla_sim::world::World;
use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::keyspace::Connection;
use crate::scripted;

const CLIENTS: u64 = 12;
const SCRIPT: &str = "\"return redis.call('hincrby', KEYS[1], 'n', 1)\"";

fn with_cluster(script: impl AsyncFnOnce(&Arc<World>, &Client)) {
    scripted::with_cluster(scripted::plan(4, 4, vec![(1, vec![1, 2, 3])]), async |world, client| {
        scripted::converge(&world, &client).await;
        Box::pin(scripted::place_leader(&world, &client, 1, 3)).await;
        Box::pin(script(&world, &client)).await;
    });
}

/// Increments a field of one hash through all other nodes than 3, with a script that only those have loaded,
/// while `goes_on`. Returns the sorted replies, and the number of connections that were closed instead.
async fn increment(world: &Arc<World>, goes_on: impl Fn(usize) -> bool) -> (Vec<u64>, u64) {
    let clients = (0..CLIENTS).map(async |client| {
        let mut connection = Connection::open(world, [1, 2, 4][client as usize % 3]).await;
        connection.run(&format!("SCRIPT LOAD {SCRIPT}")).await;
        let sha = connection.read_line().await;
        assert_eq!(connection.run("SELECT 5").await, "+OK");
        let mut replies = Vec::new();
        while goes_on(replies.len()) {
            match &*connection.run(&format!("EVALSHA {sha} 1 h")).await {
                "" => return (replies, 1),
                reply if reply.starts_with("-CLUSTERDOWN this node is shutting down") => return (replies, 1),
                reply => replies.push(reply[1..].parse::<u64>().expect(reply)),
            }
        }
        (replies, 0)
    });
    let (replies, closed): (Vec<_>, Vec<u64>) = join_all(clients).await.into_iter().unzip();
    let mut replies = replies.concat();
    replies.sort_unstable();
    (replies, closed.into_iter().sum())
}

/// Runs [`increment`] from a second before `fault` until five seconds after it.
async fn increment_around(world: &Arc<World>, fault: impl AsyncFnOnce()) -> (Vec<u64>, u64) {
    let goes_on = Cell::new(true);
    let nemesis = async {
        sleep(Duration::from_secs(1)).await;
        fault().await;
        sleep(Duration::from_secs(5)).await;
        goes_on.set(false);
    };
    join(increment(world, |_| goes_on.get()), nemesis).await.0
}

#[test]
fn all_nodes_share_the_commits_of_a_contended_key_also_under_a_new_leader() {
    with_cluster(async |world, client| {
        let mut expected = 1..;
        for leader in [3, 1] {
            Box::pin(scripted::place_leader(world, client, 1, leader)).await;
            let warm_up = increment(world, |count| count < 20).await.0;
            assert_eq!(warm_up, Vec::from_iter(expected.by_ref().take(warm_up.len())));
            sleep(Duration::from_secs(3)).await;
            let counts = || ["Reserve", "CommandStream"].map(|method| scripted::messages(world, method));
            let before = counts();
            assert_eq!(
                increment(world, |count| count < 50).await,
                (expected.by_ref().take(600).collect(), 0)
            );
            assert_eq!(counts(), before, "no load, commit or reservation leaves the leader's node");
        }
    });
}

#[test]
fn graceful_shutdown_of_the_home_closes_no_connection() {
    with_cluster(async |world, _| {
        let (replies, closed) = increment_around(world, async || assert!(world.stop(3))).await;
        assert_eq!((replies.last().copied(), closed), (Some(replies.len() as u64), 0));
    });
}

#[test]
fn graceful_shutdown_of_a_sender_answers_its_forwarded_writes() {
    with_cluster(async |world, _| {
        let (replies, closed) = increment_around(world, async || assert!(world.stop(4))).await;
        assert_eq!((replies.last().copied(), closed), (Some(replies.len() as u64), CLIENTS / 3));
    });
}

#[test]
fn forwarded_wait_does_not_delay_the_shutdown_of_its_node() {
    with_cluster(async |world, _| {
        let mut worker = Connection::open(world, 4).await;
        worker.send("BLPOP q 0").await;
        sleep(Duration::from_secs(3)).await;
        assert!(world.stop(4));
        assert_eq!(timeout(Duration::from_secs(1), worker.read_line()).await.as_deref(), Ok(""));
    });
}

#[test]
fn forwarded_reply_may_exceed_the_size_of_a_request() {
    with_cluster(async |world, _| {
        let large = async {
            sleep(Duration::from_secs(1)).await;
            let mut connection = Connection::open(world, 4).await;
            connection.run("SELECT 5").await;
            connection.run("EVAL \"return ('x'):rep(2^24 + 1)\" 1 h").await
        };
        let ((_, closed), header) = join(increment_around(world, async || ()), large).await;
        assert_eq!((closed, header), (0, format!("${}", (1 << 24) + 1)));
    });
}

#[test]
fn failure_of_the_home_repeats_no_write_and_closes_no_connection() {
    for pauses in [false, true] {
        with_cluster(async |world, _| {
            let fail = async || {
                if pauses {
                    world.pause(3)
                } else {
                    assert!(world.crash(3, Crash::PowerCut))
                }
                sleep(Duration::from_secs(3)).await;
                run::heal(world);
            };
            let (replies, closed) = increment_around(world, fail).await;
            assert_eq!((&replies, closed), (&Vec::from_iter(1..=replies.len() as u64), 0));
        });
    }
}
