//! Time without a leader does not count against a client that keeps renewing a TTL.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, GroupId};
use flotilla_sim::disk::Stall;
use flotilla_sim::host::Crash;
use flotilla_sim::world::World;
use futures::future::{join_all, select};
use tokio::time::{Instant, sleep};

use crate::scripted::{self, SECOND};

const NODES: [u64; 3] = [1, 2, 3];
const TTL: Duration = Duration::from_secs(2);

/// Runs `script` on four shards of one group, which node 1 leads.
fn simulate(replicas: &[u64], script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(3, 4, vec![(1, replicas.to_vec())]), async |world, client| {
        scripted::place_leader(&world, &client, 1, 1).await;
        sleep(6 * SECOND).await;
        Box::pin(script(world, client)).await;
    });
}

async fn exists(client: &Client, key: &str) -> bool {
    client.get(key.to_owned()).await.expect("the group serves").is_some()
}

fn term(world: &World) -> u64 {
    scripted::leader_replica(world, 1).watch().borrow().term
}

/// Renews ten keys once a second and keeps reading them, and starts `outage` just before a renewal. None may
/// expire, unlike a key that no client renews.
async fn assert_renewed_keys_survive(client: &Client, ttl: Duration, outage: impl Future<Output = ()>) {
    let client = &client.with_timeout(SECOND);
    let use_key = async |number: usize| {
        let key = format!("service-{number}");
        client.put_with_ttl(key.clone(), "", ttl).await.expect("the group serves");
        let renew = async {
            loop {
                sleep(SECOND).await;
                let renewed = client.keep_alive(key.clone(), ttl, None).await;
                assert!(!matches!(renewed, Ok(None)), "a renewal found {key} expired");
            }
        };
        let read = async {
            loop {
                sleep(SECOND / 10).await;
                assert!(!matches!(client.get(key.clone()).await, Ok(None)), "a read found {key} expired");
            }
        };
        select(Box::pin(renew), Box::pin(read)).await;
    };
    let script = async {
        sleep(SECOND * 9 / 10).await;
        client.put_with_ttl("abandoned", "", ttl).await.expect("the group serves");
        outage.await;
        sleep(12 * SECOND).await;
        assert!(!exists(client, "abandoned").await && exists(client, "service-0").await);
    };
    select(Box::pin(script), join_all((0..10).map(|number| Box::pin(use_key(number))))).await;
}

async fn kill_for(world: &Arc<World>, nodes: &[u64], time: Duration) {
    nodes.iter().for_each(|node| assert!(world.crash(*node, Crash::Kill)));
    sleep(time).await;
    nodes.iter().for_each(|node| world.start(*node));
}

#[test]
fn renewed_keys_survive_the_loss_of_a_quorum_and_a_restart_of_the_cluster() {
    for nodes in [&[1, 2][..], &[2, 3], &NODES] {
        simulate(&NODES, async |world, client| {
            assert_renewed_keys_survive(&client, TTL, kill_for(&world, nodes, 6 * SECOND)).await;
        });
    }
}

#[test]
fn renewed_keys_survive_a_failover() {
    simulate(&NODES, async |world, client| {
        assert_renewed_keys_survive(&client, SECOND * 5 / 4, async { world.pause(1) }).await;
    });
}

#[test]
fn renewed_keys_survive_a_leader_that_stalls_and_steps_down() {
    simulate(&NODES, async |world, client| {
        assert_renewed_keys_survive(&client, TTL, async { world.host(1).disk.stall(Stall::Data(1)) }).await;
    });
}

#[test]
fn renewed_keys_survive_an_outage_within_one_term() {
    // A leader of two is cut off from its follower, and a sole voter is paused.
    for (replicas, paused) in [(&[1, 2][..], 2), (&[1], 1)] {
        simulate(replicas, async |world, client| {
            let before = term(&world);
            let outage = async {
                world.pause(paused);
                sleep(4 * SECOND).await;
                world.resume(paused);
            };
            assert_renewed_keys_survive(&client, TTL, outage).await;
            assert_eq!(term(&world), before);
        });
    }
}

#[test]
fn hibernation_and_leader_transfers_delay_no_expiry() {
    for replicas in [&NODES[..], &[1]] {
        simulate(replicas, async |world, client| {
            client.put_with_ttl("idle", "", 10 * SECOND).await.unwrap();
            sleep(9 * SECOND).await;
            assert!(scripted::leader_replica(&world, 1).is_hibernating());
            sleep(SECOND * 11 / 10).await;
            assert!(!exists(&client, "idle").await);
            for node in &replicas[1..] {
                client.put_with_ttl("moved", "", SECOND).await.unwrap();
                client.admin().transfer_leader(GroupId(1), *node).await.unwrap();
                // The two leaders' clocks differ by up to 40 ms.
                sleep(SECOND * 11 / 10).await;
                assert!(!exists(&client, "moved").await);
            }
        });
    }
}

#[test]
fn abandoned_key_expires_for_good_although_leaders_keep_failing() {
    simulate(&NODES, async |world, client| {
        client.put_with_ttl("abandoned", "", TTL).await.unwrap();
        let started = Instant::now();
        let mut expired_after = None;
        while started.elapsed() < 80 * SECOND {
            kill_for(&world, &[scripted::leader(&world, 1)], SECOND / 2).await;
            sleep(SECOND).await;
            match exists(&client, "abandoned").await {
                true => assert_eq!(expired_after, None, "the key has come back"),
                false => expired_after = expired_after.or(Some(started.elapsed())),
            }
        }
        let expected = 30 * SECOND..TTL + 65 * SECOND;
        assert!(expired_after.is_some_and(|time| expected.contains(&time)), "{expired_after:?}");
    });
}

#[test]
fn outage_keeps_no_key_that_is_overdue_by_more_than_a_minute() {
    simulate(&NODES, async |world, client| {
        client.put_with_ttl("{a}old", "", TTL).await.unwrap();
        client.put_with_ttl("{a}recent", "", 30 * SECOND).await.unwrap();
        kill_for(&world, &NODES, 70 * SECOND).await;
        let client = client.with_timeout(30 * SECOND);
        assert!(!exists(&client, "{a}old").await && exists(&client, "{a}recent").await);
    });
}
