//! The order in which waiters get a lock, and how soon.

use std::cell::RefCell;
use std::time::Duration;

use flotilla_admin::users;
use flotilla_client::access::{Change, Grant, Permission};
use flotilla_client::{Client, ClientOptions, ErrorKind, GroupId, ScanRange, ShardId, WatchOptions};
use flotilla_env::Environment;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::kv_v1::{Freeze, SetFence};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{LockRequest, UnlockRequest};
use flotilla_sim::host::Crash;
use flotilla_sim::net::{self, FIRST_CLIENT_HOST, address};
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{KEY, NODES, TTL, connect, options, simulate};
use crate::scripted::{self, SECOND, freeze_step};

/// The time between two arrivals, and for which each waiter holds the lock.
const STEP: Duration = Duration::from_millis(130);
/// A few round trips and commits, which is far less than a poll takes.
const HAND_OVER: Duration = Duration::from_millis(40);
const HOUR: Duration = Duration::from_secs(3600);

/// The numbers of the waiters that have got the lock, and when.
#[derive(Default)]
struct Turns(RefCell<Vec<(u64, Instant)>>);

impl Turns {
    async fn hold(&self, number: u64) {
        self.0.borrow_mut().push((number, Instant::now()));
        sleep(STEP).await;
    }

    /// Runs waiter `number`, which arrives after as many steps. Those with odd numbers use the Rust client,
    /// and the others a gateway. Waiter 4 makes short calls, as the Python client does.
    async fn wait(&self, world: &World, number: u64) {
        sleep(STEP * u32::try_from(number).expect("a small number")).await;
        if number % 2 == 1 {
            let client = connect(world, number).await;
            let lock = client.lock(KEY, options(None)).await.expect("the wait has no limit");
            self.hold(number).await;
            assert!(lock.release().await.expect("a release"));
            return;
        }
        let env = world.client_env(number);
        let node = number / 2 % 3 + 1;
        let wait = if number == 4 { SECOND * 7 / 10 } else { HOUR };
        let token = loop {
            if let Ok(token) = lock_at_gateway(&env, node, &format!("waiter {number}"), wait).await {
                break token;
            }
        };
        self.hold(number).await;
        let mut kv = KvClient::new(net::connect(&env, &address(node)));
        kv.unlock(UnlockRequest { key: KEY.into(), token }).await.expect("a release");
    }

    /// Runs the waiters with the `numbers`, and `script`, which returns when the lock became free. Asserts
    /// that they get it in order, the first within `delay` and the others at once.
    async fn assert_order(
        &self,
        world: &World,
        numbers: &[u64],
        delay: Duration,
        script: impl Future<Output = Instant>,
    ) {
        let waiters = join_all(numbers.iter().map(|number| Box::pin(self.wait(world, *number))));
        let (free_at, _) = tokio::join!(biased; Box::pin(script), waiters);
        let turns = self.0.take();
        let order: Vec<u64> = turns.iter().map(|(number, _)| *number).collect();
        assert_eq!(order[..numbers.len()], *numbers);
        assert!(turns[0].1 < free_at + delay, "the first waited for {:?}", turns[0].1 - free_at);
        for pair in turns.windows(2) {
            assert!((STEP..STEP + HAND_OVER).contains(&(pair[1].1 - pair[0].1)), "{pair:?}");
        }
    }
}

async fn lock_at_gateway(env: &Environment, node: u64, holder: &str, wait: Duration) -> tonic::Result<u64> {
    let mut kv = KvClient::new(net::connect(env, &address(node)));
    let wait_ms = u64::try_from(wait.as_millis()).expect("a short wait");
    let request = LockRequest { key: KEY.into(), holder: holder.to_owned(), ttl_ms: 60_000, wait_ms };
    Ok(Box::pin(kv.lock(request)).await?.into_inner().token)
}

async fn release_after(client: &Client, token: u64, delay: Duration) -> Instant {
    sleep(delay).await;
    let released_at = Instant::now();
    assert!(client.unlock(KEY, token).await.expect("a release"));
    released_at
}

#[test]
fn waiters_of_all_apis_get_the_lock_in_order_and_at_once_and_no_caller_passes_them() {
    simulate(async |world, client| {
        let turns = Turns::default();
        let numbers = [1, 2, 3, 4, 5, 6];
        let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
        let release_and_ask_again = async {
            let released_at = release_after(&client, token, 10 * SECOND).await;
            let lock = client.lock(KEY, options(None)).await.unwrap();
            turns.hold(0).await;
            lock.release().await.unwrap();
            released_at
        };
        turns.assert_order(&world, &numbers, HAND_OVER, release_and_ask_again).await;

        let started = Instant::now();
        client.try_lock(KEY, "me", TTL + STEP / 2).await.unwrap();
        turns.assert_order(&world, &numbers, HAND_OVER, async { started + TTL + STEP / 2 }).await;

        // A key without a TTL counts as held, and a delete is not a release that the leader could foresee.
        client.put(KEY, "no TTL").await.unwrap();
        let delete = async {
            sleep(TTL + STEP / 2).await;
            client.delete(KEY).await.unwrap();
            Instant::now()
        };
        turns.assert_order(&world, &numbers, HAND_OVER, delete).await;
    });
}

#[test]
fn next_acquisition_does_not_wait_for_the_commit_of_the_release() {
    const ROUND_TRIP: Duration = Duration::from_millis(80);
    simulate(async |world, client| {
        for (from, to) in NODES.into_iter().flat_map(|from| NODES.map(|to| (from, to))) {
            world.net.degrade(from, to, ROUND_TRIP / 2, 0);
        }
        let turns = Turns::default();
        let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
        let release = async {
            release_after(&client, token, TTL + 4 * STEP).await;
            Instant::now()
        };
        turns.assert_order(&world, &[1], ROUND_TRIP / 2, release).await;
    });
}

#[test]
fn waiter_that_leaves_does_not_delay_the_others_and_one_that_hangs_only_briefly() {
    simulate(async |world, client| {
        let turns = Turns::default();
        let first = connect(&world, 9).await;
        let env = world.client_env(9);
        let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
        let leave = async {
            let wait = 2 * SECOND + STEP;
            let (timed_out, dropped, timed_out_at_gateway, disconnected) = tokio::join!(
                biased;
                Box::pin(first.lock(KEY, options(Some(wait)))),
                timeout(wait, Box::pin(first.lock(KEY, options(None)))),
                lock_at_gateway(&env, 1, "times out", wait),
                timeout(wait, lock_at_gateway(&env, 2, "disconnects", HOUR)),
            );
            assert_eq!(timed_out.unwrap_err().kind(), ErrorKind::LockHeld);
            assert!(dropped.is_err() && timed_out_at_gateway.is_err() && disconnected.is_err());
            release_after(&client, token, HAND_OVER).await
        };
        turns.assert_order(&world, &[1, 2], HAND_OVER, leave).await;

        let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
        let hang = async {
            sleep(4 * STEP).await;
            scripted::separate(&world, &[FIRST_CLIENT_HOST + 9], &NODES);
            let released_at = release_after(&client, token, Duration::ZERO).await;
            assert_eq!(client.get(KEY).await.unwrap(), None);
            assert_eq!(client.try_lock(KEY, "me", TTL).await.unwrap_err().kind(), ErrorKind::LockHeld);
            released_at
        };
        tokio::select! {
            biased;
            _ = join_all((0..10).map(|_| Box::pin(first.lock(KEY, options(None))))) => panic!("they are cut off"),
            () = turns.assert_order(&world, &[1, 2], 2 * SECOND, hang) => {}
        }
    });
}

#[test]
fn waiters_follow_the_lock_through_a_move_and_a_failover() {
    simulate(async |world, client| {
        for fault in [None, Some(Crash::Kill), Some(Crash::PowerCut)] {
            let turns = Turns::default();
            let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
            let gid = client.config().shards[0];
            // The gateways are on the other nodes.
            scripted::place_leader(&world, &client, gid, 1).await;
            let script = async {
                sleep(2 * SECOND).await;
                match fault {
                    None => drop(client.admin().move_shard(ShardId(0), GroupId(3 - gid)).await.unwrap()),
                    Some(crash) => assert!(world.crash(1, crash)),
                }
                release_after(&client, token, 5 * SECOND).await
            };
            let waiters = join_all([1, 2, 3, 4].map(|number| Box::pin(turns.wait(&world, number))));
            let (released_at, _) = tokio::join!(biased; Box::pin(script), waiters);
            let last_at = turns.0.take()[3].1;
            assert!(last_at < released_at + 4 * STEP + SECOND, "{:?}", last_at - released_at);
            if fault.is_some() {
                world.start(1);
                sleep(5 * SECOND).await;
            }
        }
    });
}

#[test]
fn order_outlasts_a_freeze_and_a_fence_ends_the_wait() {
    simulate(async |world, client| {
        let turns = Turns::default();
        let gid = client.config().shards[0];
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 5000, now_ms: 0, writes_wait: true };
        freeze_step(&world, gid, Step::Freeze(freeze)).await;
        let thaw_at = Instant::now() + 5 * SECOND;
        turns.assert_order(&world, &[2, 3, 4, 5, 6], 2 * SECOND, async { thaw_at }).await;

        client.try_lock(KEY, "me", HOUR).await.unwrap();
        let fence = async {
            sleep(SECOND + STEP).await;
            let fence = SetFence { cutover: 2, lift: false, config, now_ms: 0 };
            freeze_step(&world, gid, Step::Fence(fence)).await;
            Instant::now()
        };
        let env = world.client_env(1);
        let (waited, fenced_at) = tokio::join!(biased; lock_at_gateway(&env, 1, "waiter", HOUR), fence);
        assert_eq!(waited.unwrap_err().metadata().get("flotilla-reason").unwrap(), "FENCED");
        assert!(fenced_at.elapsed() < HAND_OVER);
    });
}

#[test]
fn waiting_needs_write_permission_counts_against_the_user_and_ends_with_a_revocation() {
    let plan = SimPlan::from_seed(1, &Overrides { no_faults: true, users: true, ..Overrides::default() });
    let plan = SimPlan { nodes: 3, controllers: 3, shards: 1, groups: vec![(1, NODES.to_vec())], ..plan };
    scripted::with_cluster(plan, async |world, root| {
        let admin = root.admin();
        let add_user = async |name: &str, permissions: &[Permission]| {
            let grants = permissions.iter().map(|permission| Grant::new(*permission, KEY)).collect();
            users::add_role(&admin, name, grants).await.unwrap();
            let token = users::add_user(&admin, name, &[name]).await.unwrap().0;
            let env = world.anonymous_env(1).with_credentials(None, Some(&token.parse().unwrap()));
            (Client::connect_with(ClientOptions::new(NODES.map(address)), &env).await.unwrap(), env)
        };
        let charged = || {
            let leader = world.host(scripted::leader(&world, 1));
            let shares = leader.with_node(flotilla_node::Node::share_usages).unwrap();
            shares.iter().any(|usage| usage.resource == "poll_bytes" && usage.user == "writer")
        };
        root.try_lock(KEY, "me", HOUR).await.unwrap();
        let (reader, _) = add_user("reader", &[Permission::Read]).await;
        assert_eq!(reader.lock(KEY, options(Some(TTL))).await.unwrap_err().kind(), ErrorKind::Denied);

        let (writer, env) = add_user("writer", &[Permission::Read, Permission::Write]).await;
        let revoke = async {
            sleep(SECOND / 2).await;
            assert!(charged());
            users::change_access(&admin, Change::DeleteRole("writer".to_owned())).await.unwrap();
            Instant::now()
        };
        let (direct, at_gateway, revoked_at) = tokio::join!(
            biased;
            Box::pin(writer.lock(KEY, options(Some(TTL)))),
            lock_at_gateway(&env, 1, "writer", TTL),
            Box::pin(revoke),
        );
        assert_eq!(direct.unwrap_err().kind(), ErrorKind::Denied);
        assert_eq!(at_gateway.unwrap_err().code(), tonic::Code::PermissionDenied);
        assert!(revoked_at.elapsed() < SECOND + HAND_OVER);
        sleep(3 * SECOND).await;
        assert!(!charged());
    });
}

mod full {
    use super::*;

    #[test]
    fn more_waiters_than_fit_in_memory_delay_neither_the_first_nor_a_watch() {
        simulate(async |world, client| {
            let token = client.try_lock(KEY, "me", HOUR).await.unwrap();
            let crowd = connect(&world, 2).await;
            let others = async {
                sleep(SECOND).await;
                join_all((0..8000).map(|_| Box::pin(crowd.lock(KEY, options(None))))).await
            };
            let watch_and_release = async {
                sleep(4 * SECOND).await;
                let mut watch = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap();
                let put = async {
                    sleep(STEP).await;
                    client.put("watched", "").await.unwrap();
                };
                let (event, ()) = tokio::join!(biased; timeout(STEP + HAND_OVER, watch.next()), put);
                event.expect("the watch is served at once").unwrap();
                release_after(&client, token, Duration::ZERO).await
            };
            let turns = Turns::default();
            let first = turns.assert_order(&world, &[1], HAND_OVER, watch_and_release);
            futures::future::select(Box::pin(first), Box::pin(others)).await;
        });
    }
}
