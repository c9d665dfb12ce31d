//! Locks under faults. All holders share the simulated clock, so their terms can be compared exactly.

mod fairness;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, ErrorKind, GroupId, LockLost, LockOptions, ShardId};
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::kv_v1::Freeze;
use flotilla_sim::host::Crash;
use flotilla_sim::net::{FIRST_CLIENT_HOST, address};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::scripted::{self, SECOND, freeze_step};

const KEY: &str = "lock";
const NODES: [u64; 3] = [1, 2, 3];
const TTL: Duration = Duration::from_secs(4);

/// Runs `script` on two groups and one shard.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(3, 1, vec![(1, NODES.to_vec()), (2, NODES.to_vec())]);
    scripted::with_cluster(plan, async |world, client| {
        sleep(3 * SECOND).await;
        timeout(600 * SECOND, Box::pin(script(world, client))).await.expect("the script ends");
    });
}

async fn connect(world: &World, number: u64) -> Client {
    let options = ClientOptions::new(NODES.map(address)).timeout(SECOND);
    Client::connect_with(options, &world.client_env(number)).await.expect("a client")
}

fn options(wait: Option<Duration>) -> LockOptions {
    LockOptions { ttl: TTL, wait, ..LockOptions::default() }
}

#[test]
fn holders_exclude_each_other_and_tokens_grow_through_faults_and_moves() {
    simulate(async |world, admin| {
        let holder = Cell::new(None);
        let token = Cell::new(0);
        let terms = Cell::new(0);
        let losses = Cell::new(0);
        let contend = async |number: u64| {
            let client = connect(&world, number).await;
            loop {
                let lock = client.lock(KEY, options(None)).await.expect("the wait has no limit");
                assert_eq!(holder.replace(Some(number)), None, "client {number} is a second holder");
                assert!(token.replace(lock.token()) < lock.token());
                terms.set(terms.get() + 1);
                if timeout(2 * TTL, lock.lost()).await.is_ok() {
                    losses.set(losses.get() + 1);
                    // `flotilla lock` gives its command this long to stop.
                    sleep(TTL / 8).await;
                }
                holder.set(None);
                drop(lock);
                sleep(SECOND).await;
            }
        };
        let faults = async {
            for round in 0..6 {
                sleep(3 * SECOND).await;
                let owner = admin.config().shards[0];
                let leader = scripted::leader(&world, owner);
                admin.admin().move_shard(ShardId(0), GroupId(3 - owner)).await.expect("a move");
                sleep(Duration::from_millis(20 * round)).await;
                world.crash(leader, if round % 2 == 0 { Crash::Kill } else { Crash::PowerCut });
                sleep(3 * SECOND).await;
                world.start(leader);
                let term = terms.get();
                while terms.get() == term {
                    sleep(SECOND / 10).await;
                }
                scripted::separate(&world, &[FIRST_CLIENT_HOST + holder.get().expect("a holder")], &NODES);
                sleep(TTL + 2 * SECOND).await;
                world.net.heal_all();
            }
        };
        let contenders = join_all((1..=3).map(|number| Box::pin(contend(number))));
        futures::future::select(Box::pin(faults), contenders).await;
        assert!(losses.get() >= 6 && terms.get() >= 12, "{losses:?} of {terms:?}");
    });
}

#[test]
fn lock_outlives_its_ttl_and_a_move_until_it_is_broken_or_dropped() {
    simulate(async |_, client| {
        // Each write of a lock is a different request.
        let keyed = client.with_idempotency_key("ignored");
        let first = keyed.lock(KEY, options(None)).await.unwrap();
        client.admin().move_shard(ShardId(0), GroupId(3 - client.config().shards[0])).await.unwrap();
        let refused = keyed.lock(KEY, options(Some(3 * TTL))).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::LockHeld, "{refused}");
        assert!(first.lost().now_or_never().is_none());
        assert_eq!(client.get(KEY).await.unwrap().unwrap().version, first.token());

        client.delete(KEY).await.unwrap();
        let second = keyed.lock(KEY, options(Some(Duration::ZERO))).await.unwrap();
        assert!(matches!(timeout(TTL / 2, first.lost()).await, Ok(LockLost::Broken)));
        assert!(!first.release().await.unwrap());
        assert_eq!(client.get(KEY).await.unwrap().unwrap().version, second.token());
        drop(second);
        sleep(SECOND).await;
        assert_eq!(client.get(KEY).await.unwrap(), None);

        client.put(KEY, "me").await.unwrap();
        assert_eq!(client.try_lock(KEY, "me", TTL).await.unwrap_err().kind(), ErrorKind::LockHeld);
    });
}

#[test]
fn transaction_that_checked_the_token_does_not_commit_after_the_lock_is_broken() {
    simulate(async |_, client| {
        let client = &client;
        let token = client.try_lock(KEY, "me", TTL).await.unwrap();
        let last_version = client.transact(|tx| async move {
            let version = tx.version(KEY).await?;
            if version == token {
                tx.put("guarded", "");
                client.delete(KEY).await?;
            }
            Ok::<_, flotilla_client::ClientError>(version)
        });
        assert_eq!(Box::pin(last_version).await.unwrap(), 0);
        assert_eq!(client.count("").await.unwrap(), 0);
    });
}

#[test]
fn acquisition_whose_reply_was_lost_is_recognised() {
    let plan = scripted::plan(3, 1, vec![(1, NODES.to_vec())]);
    // The slow fsync leaves time to cut the link between the write and its reply.
    scripted::with_cluster(SimPlan { sync_ms: (100, 100), ..plan }, async |world, admin| {
        sleep(5 * SECOND).await;
        let client = connect(&world, 1).await;
        client.put("route", "").await.unwrap();
        let started = Instant::now();
        let acquire = async { (client.lock(KEY, LockOptions::default()).await.unwrap(), started.elapsed()) };
        let lose_reply = async {
            sleep(Duration::from_millis(80)).await;
            scripted::separate(&world, &[FIRST_CLIENT_HOST + 1], &NODES);
            sleep(3 * SECOND).await;
            let written = admin.get(KEY).await.unwrap().expect("the write has arrived");
            world.net.heal_all();
            written.version
        };
        let ((lock, elapsed), version) = tokio::join!(biased; acquire, lose_reply);
        assert!(elapsed > 3 * SECOND, "the reply was not lost");
        assert_eq!(lock.token(), version);
    });
}

#[test]
fn lock_outlasts_a_long_freeze_with_waiting_writes_and_a_power_cut() {
    simulate(async |world, admin| {
        let ttl = 2 * TTL;
        let one_lane = ClientOptions::new(NODES.map(address)).timeout(10 * ttl).lanes(1);
        let client = Client::connect_with(one_lane, &world.client_env(1)).await.unwrap();
        let lock = client.lock(KEY, LockOptions { ttl, ..LockOptions::default() }).await.unwrap();
        let gid = client.config().shards[0];
        let config = client.config().num;
        let freeze =
            Freeze { freeze: 1, migration: 1, config, lease_ms: 20_000, now_ms: 0, writes_wait: true };
        freeze_step(&world, gid, Step::Freeze(freeze)).await;
        let started = Instant::now();
        let fail_leader = async {
            sleep(ttl).await;
            let leader = scripted::leader(&world, gid);
            world.crash(leader, Crash::PowerCut);
            sleep(3 * SECOND).await;
            world.start(leader);
        };
        let (written, ()) = tokio::join!(biased; client.put("waits", ""), fail_leader);
        written.unwrap();
        assert!(started.elapsed() > 2 * ttl, "the write did not wait for the freeze's lease");
        assert!(lock.lost().now_or_never().is_none());

        // The last renewal during the freeze must protect the holder for as long as it relies on the lock.
        scripted::separate(&world, &[FIRST_CLIENT_HOST + 1], &NODES);
        admin.admin().move_shard(ShardId(0), GroupId(3 - gid)).await.unwrap();
        let next = admin.lock(KEY, options(None)).await.unwrap();
        assert!(lock.lost().now_or_never().is_some(), "there are two holders");
        assert!(next.token() > lock.token());
    });
}
