//! Key reservations: Redis scripts and the writers of other APIs share a hot key, and neither starves.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Bytes, Client, ClientOptions, Ops, ShardId, TopologyView};
use flotilla_env::failpoints::failpoint;
use flotilla_node::code_probe;
use flotilla_proto::kv_v1::ReserveRequest;
use flotilla_reserver::{ClientLeaders, Reserver};
use flotilla_sim::equal_deadlines;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::net::{HostId, address};
use flotilla_sim::world::{CLUSTER, World};
use flotilla_types::shares::{Account, UNMETERED};
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::redis::keyspace::Connection;
use crate::scripted;

const INCREMENT: &str = "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return 1";
/// The calls of the script through each gateway.
const CALLS: usize = 10;
const WRITERS: usize = 4;

/// Runs `script` on two groups, each with one shard and a node of its own.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1]), (2, vec![2])]), async |world, client| {
        scripted::converge(&world, &client).await;
        assert_ne!(client.config().owner(ShardId(0)), client.config().owner(ShardId(1)));
        Box::pin(script(world, client)).await;
    });
}

async fn run_scripts(world: &Arc<World>, gateway: HostId, key: &str) {
    let mut connection = Connection::open(world, gateway).await;
    let arguments = ["EVAL", INCREMENT, "1", key].map(|it| format!("${}\r\n{it}", it.len()));
    let command = format!("*4\r\n{}", arguments.join("\r\n"));
    for _ in 0..CALLS {
        assert_eq!(connection.run(&command).await, ":1");
    }
}

/// Increments the first of `keys` with scripts, while the writers increment all of them in a loop. Checks
/// that no increment is lost, and returns the number of those of the writers.
async fn contend(world: &Arc<World>, client: &Client, gateways: &[HostId], keys: &[String]) -> usize {
    let is_done = Cell::new(false);
    let writes = Cell::new(0);
    let write = async || {
        while !is_done.get() {
            let result = match keys {
                [key] => client.increment(key.clone(), 1).await.map(drop),
                _ => client
                    .txn(keys.iter().fold(Ops::new(), |ops, key| ops.increment(key.clone(), 1)))
                    .await
                    .map(drop),
            };
            result.expect("an increment");
            writes.set(writes.get() + 1);
        }
    };
    let scripts = async {
        join_all(gateways.iter().map(|gateway| run_scripts(world, *gateway, &keys[0]))).await;
        is_done.set(true);
    };
    join(join_all((0..WRITERS).map(|_| write())), scripts).await;
    let row = client.get(keys[0].clone()).await.expect("a read").expect("the counter");
    assert_eq!(row.value, (writes.get() + gateways.len() * CALLS).to_string());
    writes.get()
}

#[test]
fn script_gets_a_fifth_of_the_rate_of_each_writer() {
    simulate(async |world, client| {
        // The hot key is written alone, in a participant, and in the primary.
        for (name, shards) in [("alone", vec![0]), ("participant", vec![0, 1]), ("primary", vec![1, 0])] {
            let keys: Vec<_> = shards.into_iter().map(|shard| key_in_shard(name, shard, 2)).collect();
            let writes = contend(&world, &client, &[3], &keys).await;
            assert!((CALLS..=5 * CALLS * WRITERS).contains(&writes), "{name}: {writes} writes");
        }
    });
}

#[test]
fn lost_reservations_lose_no_update() {
    simulate(async |world, client| {
        world.failpoints.force(failpoint::LOST_RESERVATION);
        contend(&world, &client, &[1, 2, 3], &[0, 1].map(|shard| key_in_shard("lost", shard, 2))).await;
        assert!(world.failpoints.fired().contains_key(failpoint::LOST_RESERVATION));
    });
}

/// Returns a client that calls the peer ports, where it counts as a node.
fn peer_client(world: &World, client: &Client) -> Client {
    let mut registry = client.registry();
    for node in &mut Arc::make_mut(&mut registry).nodes {
        node.address.clone_from(&node.peer_address);
    }
    let peer = Client::embedded(&ClientOptions::new([address(1)]).cluster(CLUSTER), &world.client_env(1));
    peer.set_topology(&TopologyView { config: client.config(), registry });
    peer
}

fn new_reserver(node: &Client, account: Account) -> Reserver {
    let leaders = Box::new(ClientLeaders::new(node.clone()));
    Reserver::new(leaders, node.admin().environment(), account, Arc::default())
}

#[test]
fn slow_readers_succeed_and_leave_another_user_most_of_its_writes() {
    const READ_TIME: Duration = Duration::from_millis(300);
    simulate(async |world, client| {
        let node = peer_client(&world, &client);
        let write_until = async |end: Instant| {
            let mut writes = 0;
            while Instant::now() < end {
                client.increment("hot", 1).await.expect("an increment");
                sleep(Duration::from_millis(50)).await;
                writes += 1;
            }
            writes
        };
        let value = async || client.get("hot").await.expect("a read").expect("the counter").value;
        let read_until = async |end: Instant| {
            while Instant::now() < end {
                let deadline = Instant::now() + Duration::from_secs(10);
                let mut reserver = new_reserver(&node, 7);
                for attempt in 1..=5 {
                    assert!(attempt < 5, "the reader starves");
                    let terms = ReserveRequest { lease_ms: 1000, ..ReserveRequest::default() };
                    reserver.reserve(vec!["hot".into()], terms, deadline).await;
                    let before = value().await;
                    sleep(READ_TIME).await;
                    if value().await == before {
                        break;
                    }
                    reserver.back_off(deadline).await;
                }
            }
        };
        let alone: usize = Box::pin(write_until(Instant::now() + Duration::from_secs(2))).await;
        let end = Instant::now() + Duration::from_secs(10);
        let (writes, _) = Box::pin(join(write_until(end), join(read_until(end), read_until(end)))).await;
        assert!(writes >= 4 * alone, "{writes} writes in 10 s, but {alone} in 2 s without readers");
    });
}

#[test]
fn held_key_delays_only_its_own_readers() {
    const TTL: Duration = Duration::from_millis(500);
    simulate(async |world, client| {
        for key in ["{t}held", "{t}free"] {
            client.put_with_ttl(key, "", TTL).await.expect("a put");
        }
        let node = peer_client(&world, &client);
        let reserver = new_reserver(&node, UNMETERED);
        let terms = ReserveRequest { lease_ms: 6000, pauses_clock: true, ..ReserveRequest::default() };
        reserver.reserve(vec!["{t}held".into()], terms, Instant::now() + TTL).await;
        sleep(2 * TTL).await;
        let others = async {
            assert!(client.get("{t}free").await.expect("a read").is_none());
            client.increment("{t}free", 1).await.expect("an increment");
        };
        timeout(TTL, Box::pin(others)).await.expect("requests for other keys do not wait");
        let mut read = Box::pin(client.get("{t}held"));
        assert!(timeout(TTL, &mut read).await.is_err(), "the read has not waited");
        let holder = node.with_holder(reserver.holder());
        assert!(holder.get("{t}held").await.expect("a read").is_some());
        drop(reserver);
        assert!(read.await.expect("a read").is_none());
    });
}

#[test]
fn holder_that_is_kept_alive_sees_its_keys_at_one_time_for_a_minute() {
    const TTL: Duration = Duration::from_millis(500);
    simulate(async |world, client| {
        let keys = [0, 1].map(|shard| Bytes::from(key_in_shard("held", shard, 2)));
        for key in &keys {
            client.put_with_ttl(key.clone(), "", TTL).await.expect("a put");
        }
        let node = peer_client(&world, &client);
        let mut reserver = new_reserver(&node, UNMETERED);
        reserver.keep_alive();
        let pauses_clock = true;
        reserver.acquire(&keys, &[], Instant::now(), pauses_clock, Instant::now() + TTL).await;
        sleep(Duration::from_secs(60)).await;
        let holder = node.with_holder(reserver.holder());
        for key in &keys {
            assert!(holder.get(key.clone()).await.expect("a read").is_some());
        }
        drop(reserver);
        for key in keys {
            assert!(
                timeout(TTL, Box::pin(client.get(key))).await.expect("no wait").expect("a read").is_none()
            );
        }
    });
}

#[test]
fn script_commits_although_its_keys_expire_faster_than_it_runs() {
    const KEYS: u64 = 1000;
    simulate(async |world, client| {
        // Hashtags put the even keys into one group and the odd ones into the other.
        let tags = [0, 1].map(|shard| key_in_shard("tag", shard, 2));
        let key = |index: u64| format!("{{{}}}{index}", tags[index as usize % 2]);
        let put = |ops: Ops, index: u64| ops.put_with_ttl(key(index), "", Duration::from_millis(index));
        client.txn((1..=KEYS).fold(Ops::new(), put)).await.expect("the puts");
        let is_done = Cell::new(false);
        let write = async |key: String| {
            while !is_done.get() {
                client.increment(key.clone(), 1).await.expect("an increment");
            }
        };
        let read = async {
            while !is_done.get() {
                let gets = (1..=KEYS).step_by(7).fold(Ops::new(), |ops, index| ops.get(key(index)));
                client.txn(gets).await.expect("the gets");
                sleep(Duration::from_millis(5)).await;
            }
        };
        let mut reply = String::new();
        let script = async {
            let keys: Vec<_> = (1..=KEYS).map(&key).collect();
            let count = "return redis.call('incrby', 'n', redis.call('exists', unpack(KEYS)))";
            let command = format!("EVAL \"{count}\" {KEYS} {}", keys.join(" "));
            reply = Connection::open(&world, 3).await.run(&command).await;
            is_done.set(true);
        };
        Box::pin(join(join_all(tags.iter().map(|tag| write(tag.clone()))), join(read, script))).await;
        let count: u64 = reply.trim_start_matches(':').parse().unwrap_or_else(|_| panic!("{reply}"));
        assert!((KEYS / 4..KEYS).contains(&count), "{count} keys were left when the script committed");
    });
}

#[test]
fn large_delete_of_keys_that_keep_expiring_takes_one_attempt() {
    const KEYS: u64 = 1000;
    simulate(async |world, client| {
        let keys: Vec<_> = (1..=KEYS).map(|index| format!("k{index}")).collect();
        let attempts = || world.failpoints.probes()[code_probe::TXN_BEGAN];
        // The failpoint makes about every second transaction large.
        world.failpoints.force(failpoint::LARGE_TXN);
        for _ in 0..20 {
            let ttls = (1..=KEYS).map(Duration::from_millis);
            let puts = keys
                .iter()
                .zip(ttls)
                .fold(Ops::new(), |ops, (key, ttl)| ops.put_with_ttl(key.clone(), "", ttl));
            client.txn(puts).await.expect("the puts");
            sleep(Duration::from_millis(100)).await;
            let before = attempts();
            let reply = Connection::open(&world, 3).await.run(&format!("DEL {}", keys.join(" "))).await;
            let count: u64 = reply.trim_start_matches(':').parse().unwrap_or_else(|_| panic!("{reply}"));
            assert!((KEYS / 2..KEYS).contains(&count), "{count} keys were deleted");
            if world.failpoints.fired().contains_key(failpoint::LARGE_TXN) {
                return assert_eq!(attempts() - before, 1);
            }
        }
        panic!("no transaction was large");
    });
}

#[test]
fn requests_see_constantly_expiring_keys_of_two_groups_at_one_time() {
    simulate(async |world, client| {
        let counts = Box::pin(equal_deadlines::check(&world, &client, 150)).await;
        let counts = counts.unwrap_or_else(|error| panic!("{}", error.message));
        assert!(counts.iter().all(|count| *count > Some(0)), "a request starved: {counts:?}");
    });
}

#[test]
fn script_commits_although_each_attempt_reads_another_absent_key() {
    const KEYS: u64 = 500;
    const COUNT: &str = "local count = redis.call('exists', unpack(KEYS)) \
        redis.call('get', 'absent' .. count) return redis.call('incrby', 'n', count)";
    simulate(async |world, client| {
        let keys: Vec<_> = (1..=KEYS).map(|index| format!("{{t}}{index}")).collect();
        let ttls = (1..=KEYS).map(Duration::from_millis);
        let puts =
            keys.iter().zip(ttls).fold(Ops::new(), |ops, (key, ttl)| ops.put_with_ttl(key.clone(), "", ttl));
        client.txn(puts).await.expect("the puts");
        let command = format!("EVAL \"{COUNT}\" {KEYS} {}", keys.join(" "));
        let reply = Connection::open(&world, 3).await.run(&command).await;
        assert!(reply.starts_with(':') && reply != ":0", "{reply}");
    });
}

#[test]
fn script_does_not_see_a_held_key_outlive_one_with_the_same_deadline() {
    const KEYS: u64 = 2000;
    const FIND_TWIN: &str = "for _, key in ipairs(KEYS) do if redis.call('exists', key) == 1 then \
        return redis.call('incrby', '{t}n', redis.call('exists', key .. 'twin')) end end \
        return redis.error_reply('starved until all keys had expired')";
    simulate(async |world, client| {
        let keys: Vec<_> = (1..=KEYS).map(|index| format!("{{t}}{index}")).collect();
        let puts =
            keys.iter().zip((1..=KEYS).map(Duration::from_millis)).fold(Ops::new(), |ops, (key, ttl)| {
                ops.put_with_ttl(key.clone(), "", ttl).put_with_ttl(format!("{key}twin"), "", ttl)
            });
        client.txn(puts).await.expect("the puts");
        let command = format!("EVAL \"{FIND_TWIN}\" {KEYS} {}", keys.join(" "));
        let reply = Connection::open(&world, 3).await.run(&command).await;
        assert_eq!(reply, ":1");
    });
}

#[test]
fn script_commits_although_it_chooses_expiring_keys_by_the_time() {
    const NOW: &str =
        "local time = redis.call('time') local now = time[1] * 1000 + math.floor(time[2] / 1000)";
    const FILL: &str =
        "for at = now + 1, now + 2000 do redis.call('set', 'k' .. at, '', 'pxat', at) end return 1";
    const READ_ABSENT: &str = "return redis.call('incr', 'absent' .. now)";
    const READ: &str = "local last = 0 for at = now - 50, now + 50 do \
        local exists = redis.call('exists', 'k' .. at) \
        if exists == 1 and redis.call('pttl', 'k' .. at) ~= at - now then \
        return redis.error_reply('the TTL disagrees with the time') end \
        if exists < last then return redis.error_reply('torn or starved') end last = exists end \
        return redis.call('incrby', 'n', last)";
    simulate(async |world, _| {
        let mut connection = Connection::open(&world, 3).await;
        for script in [FILL, READ, READ_ABSENT] {
            let command = format!("EVAL \"{NOW} {script}\" 0");
            let reply = connection.run(&command).await;
            assert_eq!(reply, ":1", "{script}");
        }
    });
}

/// Sends `command` and expects a reply that starts with `expected`. Its key `FAST` keeps expiring in a group
/// whose clock is `skew_ms` ahead. Its key `SLOW` is in the other group, and must always be renewed in time.
/// So must `LOCK` in the faster group. Puts renew them in turn with scripts on the node of `command`.
fn check_with_skew(skew_ms: i64, command: &str, expected: &str) {
    const TTL: Duration = Duration::from_secs(1);
    let [fast, slow] = [0, 1].map(|shard| key_in_shard("skew", shard, 2));
    let lock = key_in_shard("lock", 0, 2);
    let command = command.replace("LOCK", &lock).replace("FAST", &fast).replace("SLOW", &slow);
    simulate(async |world, client| {
        world.host(client.config().owner(ShardId(0)).get()).clock.jump(skew_ms);
        let is_done = Cell::new(false);
        let expire = async {
            while !is_done.get() {
                // This may time out while the key is held.
                drop(client.put_with_ttl(fast.clone(), "", TTL / 100).await);
                sleep(TTL / 10).await;
            }
        };
        let renew = async |key: &str| {
            let mut connection = Connection::open(&world, 3).await;
            let script = format!("EVAL \"return redis.call('PEXPIRE', KEYS[1], 1000)\" 1 {key}");
            while !is_done.get() {
                let renewal = Box::pin(client.put_with_ttl(key.to_owned(), "", TTL));
                timeout(TTL * 8 / 10, renewal).await.expect("a renewal in time").expect("a put");
                let reply = timeout(TTL * 8 / 10, connection.run(&script)).await.expect("a script in time");
                assert_eq!(reply, ":1");
                sleep(TTL / 10).await;
            }
        };
        let mut reply = String::new();
        let request = async {
            sleep(TTL).await;
            reply = Connection::open(&world, 3).await.run(&command).await;
            is_done.set(true);
        };
        let renewals = join_all([renew(&slow), renew(&lock)]);
        Box::pin(join(join(expire, renewals), request)).await;
        assert!(reply.starts_with(expected), "{reply}");
    });
}

#[test]
fn overwrite_of_expiring_keys_succeeds_with_more_skew_than_a_leader_waits_for() {
    check_with_skew(9000, "MSET FAST 1 SLOW 1", "+OK");
}

#[test]
fn read_waits_for_the_slower_clock_and_lets_its_key_be_renewed() {
    check_with_skew(3000, "MGET FAST SLOW", "*2");
}

#[test]
fn read_that_waits_for_the_slower_clock_lets_a_key_of_the_faster_group_be_renewed() {
    // The renewals do not starve the read, because no key with the hash bound of `LOCK` expires.
    check_with_skew(2500, "MGET FAST SLOW LOCK", "*3");
}

#[test]
fn script_that_waits_for_the_slower_clock_does_not_delay_a_renewal_in_its_queue() {
    let script = "redis.call('EXISTS', KEYS[1], KEYS[2]) return redis.call('SET', KEYS[1], 1)";
    check_with_skew(2500, &format!("EVAL \"{script}\" 2 FAST SLOW"), "+OK");
}
