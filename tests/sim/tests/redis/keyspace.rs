//! `KEYS`, `DBSIZE` and `FLUSHDB` take effect at one instant, while keys are renamed or expire.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ErrorKind, Ops, ScanRange, WatchOptions};
use flotilla_env::Clock;
use flotilla_proto::freeze_v1::cut_request;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::kv_v1::{Code, Freeze, SetFence, Thaw};
use flotilla_sim::host::Crash;
use flotilla_sim::net::{HostId, address};
use flotilla_sim::world::World;
use flotilla_types::{GroupId, ShardId};
use futures::future::{join_all, join3};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::time::{Instant, sleep};

use crate::scripted::{self, cut_step, freeze_step};

/// The keys that are renamed again and again. Their names start with `a` and `z` in turn.
const CHAINS: usize = 3;
/// The keys between those names, which put them on different pages of a scan.
const FILLERS: usize = 1500;
/// The node that fails. No client is connected to it, so every command must succeed.
const VICTIM: HostId = 3;
const OUTAGE: Duration = Duration::from_millis(1500);

pub struct Connection(BufReader<DuplexStream>);

impl Connection {
    pub async fn open(world: &Arc<World>, node: HostId) -> Self {
        Self(BufReader::new(world.clone().connect_redis(node, address(node)).await.expect("a connection")))
    }

    pub async fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.expect("a reply");
        line.trim_end().to_owned()
    }

    pub async fn send(&mut self, command: &str) {
        self.0.write_all(format!("{command}\r\n").as_bytes()).await.expect("a write");
    }

    /// Returns the first line of the reply.
    pub async fn run(&mut self, command: &str) -> String {
        self.send(command).await;
        self.read_line().await
    }

    async fn size(&mut self) -> usize {
        let reply = self.run("DBSIZE").await;
        let size = reply.strip_prefix(':').unwrap_or_else(|| panic!("DBSIZE has failed: {reply}"));
        size.parse().expect("a number")
    }

    async fn keys(&mut self, pattern: &str) -> Vec<String> {
        self.send(&format!("KEYS {pattern}")).await;
        self.read_keys().await
    }

    async fn read_keys(&mut self) -> Vec<String> {
        let header = self.read_line().await;
        let count = header.strip_prefix('*').unwrap_or_else(|| panic!("KEYS has failed: {header}"));
        let mut keys = Vec::new();
        for _ in 0..count.parse::<usize>().expect("a length") {
            self.read_line().await;
            keys.push(self.read_line().await);
        }
        keys
    }
}

fn name(chain: usize, step: usize) -> String {
    format!("{}{step}:{chain}", ["a", "z"][step % 2])
}

async fn rename_until_flushed(world: &Arc<World>, chain: usize, is_flushed: &Cell<bool>) {
    let mut connection = Connection::open(world, 2).await;
    for step in 0.. {
        let was_flushed = is_flushed.get();
        let reply = connection.run(&format!("RENAME {} {}", name(chain, step), name(chain, step + 1))).await;
        if reply != "+OK" {
            assert_eq!(reply, "-ERR no such key");
            assert!(step > 0, "chain {chain} has starved");
            return;
        }
        assert!(!was_flushed, "chain {chain} has survived the flush");
    }
}

pub async fn disturb(world: &Arc<World>, client: &Client, round: u32) {
    match round % 3 {
        0 => {
            let target = GroupId(3 - client.config().owner(ShardId(round)).get());
            Box::pin(client.admin().move_shard(ShardId(round), target)).await.expect("a move");
        }
        1 => {
            assert!(world.crash(VICTIM, Crash::PowerCut));
            sleep(OUTAGE).await;
            world.start(VICTIM);
        }
        _ => {
            scripted::separate(world, &[VICTIM], &[1, 2]);
            sleep(OUTAGE).await;
            world.net.heal_all();
        }
    }
}

/// The first three rounds disturb the reads, and the others the flush.
async fn run_round(world: &Arc<World>, client: &Client, round: u32) {
    let keys = (0..FILLERS).map(|number| format!("m{number}")).chain((0..CHAINS).map(|chain| name(chain, 0)));
    client.txn(keys.fold(Ops::new(), |ops, key| ops.put(key, "v"))).await.expect("the writes");
    let reads = Cell::new(0);
    let is_flushed = Cell::new(false);
    let check = async {
        let mut connection = Connection::open(world, 1).await;
        while reads.get() < 4 {
            let keys = connection.keys("*:?").await;
            for chain in 0..CHAINS {
                let names = keys.iter().filter(|key| key.ends_with(&format!(":{chain}")));
                assert_eq!(names.count(), 1, "round {round}: {keys:?}");
            }
            assert_eq!(connection.size().await, FILLERS + CHAINS, "round {round}");
            reads.set(reads.get() + 1);
        }
        assert_eq!(connection.run("FLUSHDB").await, "+OK", "round {round}");
        is_flushed.set(true);
        assert_eq!(connection.run("DBSIZE").await, ":0", "round {round}");
    };
    let fault = async {
        let reads_before = if round < 3 { 1 } else { 4 };
        while reads.get() < reads_before {
            sleep(Duration::from_millis(20)).await;
        }
        disturb(world, client, round).await;
    };
    join3(join_all((0..CHAINS).map(|chain| rename_until_flushed(world, chain, &is_flushed))), check, fault)
        .await;
}

#[test]
fn renamed_keys_are_listed_and_flushed_once_under_faults_and_moves() {
    let plan = scripted::plan(3, 6, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        for round in 0..6_u32 {
            scripted::converge(&world, &client).await;
            Box::pin(scripted::place_leader(&world, &client, u64::from(1 + round % 2), VICTIM)).await;
            Box::pin(run_round(&world, &client, round)).await;
        }
    });
}

#[test]
fn keys_that_expire_together_are_listed_together() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, client| {
        Box::pin(scripted::place_leader(&world, &client, 1, 1)).await;
        let mut connection = Connection::open(&world, 1).await;
        // Some of these end between the two pages of a scan.
        for ttl in (10..20).map(Duration::from_millis) {
            let puts = (0..FILLERS).fold(Ops::new(), |ops, n| ops.put_with_ttl(format!("m{n:04}"), "v", ttl));
            client.txn(puts).await.expect("the writes");
            loop {
                let keys = connection.keys("m?499").await;
                if keys.is_empty() {
                    break;
                }
                assert_eq!(keys, ["m0499", "m1499"]);
            }
        }
    });
}

#[test]
fn listing_waits_while_a_freeze_keeps_some_keys_of_one_deadline_alive() {
    const KEYS: usize = 20;
    const TTL_MS: u64 = 2000;
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let mut lister = Connection::open(&world, 1).await;
        let deadline_ms = world.host(1).clock.now_ms() + TTL_MS;
        let puts = (0..KEYS).fold(Ops::new(), |ops, n| ops.put_until(format!("m{n}"), "v", deadline_ms));
        client.txn(puts).await.expect("the writes");
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 60_000, ..Freeze::default() };
        freeze_step(&world, 1, Step::Freeze(freeze)).await;
        assert_eq!(lister.keys("*").await.len(), KEYS);

        sleep(Duration::from_millis(2 * TTL_MS)).await;
        let reply = lister.run("KEYS *").await;
        assert!(reply.starts_with("-TRYAGAIN a backup's freeze"), "{reply}");

        // That error closes a connection.
        let mut lister = Connection::open(&world, 1).await;
        let thaw = async {
            sleep(Duration::from_secs(1)).await;
            freeze_step(&world, 1, Step::Thaw(Thaw { freeze: 1, now_ms: 0 })).await;
        };
        assert_eq!(tokio::join!(lister.run("KEYS *"), thaw).0, "*0");
    });
}

#[test]
fn listing_stops_waiting_for_a_due_key_that_is_kept_alive() {
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let deadline_ms = world.host(1).clock.now_ms() + 2000;
        let gid = client.put_until("a", "v", deadline_ms).await.expect("a write").gid;
        assert_ne!(client.put_until("b", "v", deadline_ms).await.expect("a write").gid, gid);
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 60_000, ..Freeze::default() };
        freeze_step(&world, gid, Step::Freeze(freeze)).await;
        sleep(Duration::from_secs(4)).await;
        let renew = async {
            sleep(Duration::from_secs(1)).await;
            freeze_step(&world, gid, Step::Thaw(Thaw { freeze: 1, now_ms: 0 })).await;
            client.keep_alive("a", Duration::from_secs(60), None).await.expect("a keep-alive");
        };
        let mut lister = Connection::open(&world, 1).await;
        assert_eq!(tokio::join!(lister.keys("*"), renew).0, ["a"]);
    });
}

#[test]
fn renewals_that_waited_for_a_freeze_find_their_keys() {
    const SCRIPT: &str = "return redis.call('GET', KEYS[1]) and redis.call('EXPIRE', KEYS[1], 60)";
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        scripted::converge(&world, &client).await;
        let run = async |command: &str| Connection::open(&world, 1).await.run(command).await;
        for key in ["plain", "script", "native", "abandoned", "early", "late"] {
            client.put_with_ttl(key, "v", Duration::from_secs(2)).await.expect("a write");
        }
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 6000, now_ms: 0, writes_wait: true };
        freeze_step(&world, 1, Step::Freeze(freeze)).await;
        let thaw = async {
            sleep(Duration::from_secs(5)).await;
            freeze_step(&world, 1, Step::Thaw(Thaw { freeze: 1, now_ms: 0 })).await;
        };
        let eval = format!("EVAL \"{SCRIPT}\" 1 script");
        let redis = join_all([run("EXPIRE plain 60"), run(&eval)]);
        let native = client.expire("native", Duration::from_secs(60));
        // One starts before its key is due, with a TTL that is shorter than the freeze, and one afterwards.
        let timed = join_all([("early", 0), ("late", 3)].map(async |(key, delay)| {
            sleep(Duration::from_secs(delay)).await;
            let script = format!("redis.call('TIME') return redis.call('EXPIRE', '{key}', 4)");
            run(&format!("EVAL \"{script}\" 1 {key}")).await
        }));
        let (replies, timed, native, ()) = tokio::join!(redis, timed, native, thaw);
        assert_eq!([replies, timed].concat(), [":1"; 4]);
        native.expect("a renewal");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(run("EXISTS plain script native early late").await, ":5");
        assert_eq!(run("EXISTS abandoned").await, ":0");
    });
}

#[test]
fn renewal_across_groups_and_that_of_a_lock_outlast_a_freeze() {
    const SCRIPT: &str = "return redis.call('EXPIRE', KEYS[1], 60) + redis.call('EXPIRE', KEYS[2], 60)";
    const TTL: Duration = Duration::from_secs(2);
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let run = async |command: &str| Connection::open(&world, 1).await.run(command).await;
        let lock = async || Box::pin(client.try_lock("job", "me", TTL)).await.expect("a lock");
        let token = lock().await;
        for key in ["a", "b"] {
            client.put_with_ttl(key, "v", TTL).await.expect("a write");
        }
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 6000, now_ms: 0, writes_wait: true };
        join_all([1, 2].map(|gid| freeze_step(&world, gid, Step::Freeze(freeze)))).await;
        let thaw_late = async {
            sleep(TTL * 3 / 2).await;
            let thaw = Thaw { freeze: 1, now_ms: 0 };
            join_all([1, 2].map(|gid| freeze_step(&world, gid, Step::Thaw(thaw)))).await;
        };
        let eval = format!("EVAL \"{SCRIPT}\" 2 a b");
        let (renewed, renewed_token, ()) = tokio::join!(run(&eval), lock(), thaw_late);
        assert_eq!(renewed, ":2");
        assert_eq!(renewed_token, token);
        sleep(TTL).await;
        assert_eq!(run("EXISTS a b").await, ":2");
    });
}

#[test]
fn renewal_across_groups_outlasts_the_write_pause_of_a_cut() {
    const TTL: Duration = Duration::from_millis(500);
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let run = async |command: &str| Connection::open(&world, 1).await.run(command).await;
        let send = async |step: cut_request::Step| {
            for gid in [1, 2] {
                assert!(cut_step(&world, gid, step.clone()).await, "group {gid} refused {step:?}");
            }
        };
        for key in ["a", "b", "abandoned"] {
            client.put_with_ttl(key, "v", TTL).await.expect("a write");
        }
        send(cut_request::Step::DrainMs(3000)).await;
        let hold = async {
            sleep(2 * TTL).await;
            send(cut_request::Step::PauseMs(3000)).await;
            sleep(2 * TTL).await;
            send(cut_request::Step::Confirm(true)).await;
        };
        let eval = "EVAL \"return redis.call('EXPIRE', 'a', 60) + redis.call('EXPIRE', 'b', 60)\" 2 a b";
        assert_eq!(tokio::join!(run(eval), hold).0, ":2");
        sleep(TTL).await;
        assert_eq!([run("EXISTS a b").await, run("EXISTS abandoned").await], [":2", ":0"]);
    });
}

#[test]
fn fence_ends_waiting_requests_and_refuses_every_kind_of_command() {
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        scripted::converge(&world, &client).await;
        let run = async |command: &str| Connection::open(&world, 1).await.run(command).await;
        assert_eq!(run("INCR a").await, ":1");
        // The client of an `Admin` does not wait for a cutover.
        let client = client.admin().client().clone();
        let mut watch = client.watch(ScanRange::All, WatchOptions::default()).await.expect("a watch");
        let config = client.config().num;
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 6000, now_ms: 0, writes_wait: true };
        freeze_step(&world, 1, Step::Freeze(freeze)).await;
        let fence = SetFence { cutover: 2, lift: false, config, now_ms: 0 };
        let set_fence = async {
            sleep(Duration::from_millis(300)).await;
            freeze_step(&world, 1, Step::Fence(fence)).await;
        };
        let watch_error = async {
            loop {
                if let Err(error) = watch.next().await {
                    break error;
                }
            }
        };
        let all = Box::pin(join3(client.put("a", "7"), watch_error, set_fence));
        let (put, watched, ()) =
            tokio::time::timeout(Duration::from_secs(1), all).await.expect("no one waits");
        assert_eq!(
            [put.expect_err("a refusal").kind(), watched.kind()],
            [ErrorKind::Refused(Code::Fenced); 2]
        );
        // The fence outlasts the freeze's lease.
        sleep(Duration::from_secs(7)).await;
        let script = "EVAL \"return redis.call('GET', KEYS[1])\" 1 a";
        for command in ["GET a", "INCR a", "MGET a b", "MSET a 1 b 2", "KEYS *", "SCAN 0", "DBSIZE", script] {
            let reply = run(command).await;
            assert!(reply.starts_with("-CLUSTERDOWN") && reply.contains("fenced"), "{command}: {reply}");
        }
        freeze_step(&world, 1, Step::Fence(SetFence { lift: true, ..fence })).await;
        assert_eq!(run("INCR a").await, ":2");
    });
}

/// Runs `command` for one step after another until `is_done`, and returns the longest time that one took.
async fn slowest_write(
    world: &Arc<World>,
    is_done: &Cell<bool>,
    database: u8,
    command: fn(usize) -> String,
) -> Duration {
    let mut connection = Connection::open(world, 2).await;
    assert_eq!(connection.run(&format!("SELECT {database}")).await, "+OK");
    let mut slowest = Duration::ZERO;
    for step in (0_usize..).take_while(|_| !is_done.get()) {
        let started = Instant::now();
        assert_eq!(connection.run(&command(step)).await, "+OK");
        slowest = slowest.max(started.elapsed());
        sleep(Duration::from_millis(20)).await;
    }
    slowest
}

#[test]
fn slow_listing_of_a_prefix_neither_delays_other_keys_nor_starves() {
    const DELAY: Duration = Duration::from_millis(100);
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        Box::pin(scripted::place_leader(&world, &client, 1, 2)).await;
        let keys = (0..FILLERS).map(|number| format!("m{number}")).chain([name(0, 0)]);
        let puts = keys.fold(Ops::new(), |ops, key| ops.put(format!("own/{key}"), "v"));
        client.txn(puts).await.expect("the writes");
        assert_eq!(Connection::open(&world, 2).await.run("SET other/first v").await, "+OK");
        world.net.degrade(1, 2, DELAY, 0);
        let is_done = Cell::new(false);
        let list = async {
            let mut connection = Connection::open(&world, 1).await;
            for _ in 0..3 {
                assert_eq!(connection.keys("own/*:0").await.len(), 1);
            }
            is_done.set(true);
        };
        let rename = |step: usize| format!("RENAME own/{} own/{}", name(0, step), name(0, step + 1));
        let own = slowest_write(&world, &is_done, 0, rename);
        let other = slowest_write(&world, &is_done, 0, |step| format!("SET other/{step} v"));
        let (own, other, ()) = join3(own, other, list).await;
        assert!(other < 2 * DELAY && 2 * DELAY < own, "other keys waited {other:?}, and its own {own:?}");
    });
}

#[test]
fn slow_flush_and_listing_script_do_not_delay_other_databases() {
    const DELAY: Duration = Duration::from_millis(100);
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        Box::pin(scripted::place_leader(&world, &client, 1, 2)).await;
        assert_eq!(Connection::open(&world, 2).await.run("SET first v").await, "+OK");
        world.net.degrade(1, 2, DELAY, 0);
        for databases in [[0, 1], [2, 0]] {
            let is_done = Cell::new(false);
            let flush = async {
                let mut connection = Connection::open(&world, 1).await;
                assert_eq!(connection.run(&format!("SELECT {}", databases[0])).await, "+OK");
                assert_eq!(connection.run("EVAL \"return #redis.call('keys', 'none*')\" 0").await, ":0");
                assert_eq!(connection.run("FLUSHDB").await, "+OK");
                is_done.set(true);
            };
            let create = |step: usize| format!("SET {step} v");
            let [own, other] = databases.map(|database| slowest_write(&world, &is_done, database, create));
            let (own, other, ()) = join3(own, other, flush).await;
            assert!(other < 2 * DELAY && 2 * DELAY < own, "another waited {other:?}, and its own {own:?}");
        }
    });
}

#[test]
fn info_and_dbsize_count_an_acknowledged_transaction_that_a_participant_has_yet_to_finish() {
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        Box::pin(scripted::place_leader(&world, &client, 1, 1)).await;
        Box::pin(scripted::place_leader(&world, &client, 2, 2)).await;
        let mut connection = Connection::open(&world, 3).await;
        assert_eq!(connection.run("DBSIZE").await, ":0");
        for (from, to) in [(1, 2), (2, 1)] {
            world.net.degrade(from, to, Duration::from_millis(50), 0);
        }
        assert_eq!(connection.run("MSET a v b v").await, "+OK");
        connection.run("INFO keyspace").await;
        assert_eq!(connection.read_line().await, "# Keyspace");
        assert_eq!(connection.read_line().await, "db0:keys=2,expires=0,avg_ttl=0");
        let mut connection = Connection::open(&world, 3).await;
        assert_eq!(connection.run("DEL a b").await, ":2");
        assert_eq!(connection.size().await, 0);
    });
}

#[test]
fn dbsize_counts_a_collection_once_and_omits_expired_keys() {
    // More than `DBSIZE` would scan if they were alive.
    const KEYS: usize = 15_000;
    scripted::with_cluster(scripted::plan(3, 6, vec![(1, vec![1, 2, 3])]), async |world, client| {
        let mut connection = Connection::open(&world, 1).await;
        let elements = format!(" {}", "v".repeat(100)).repeat(500);
        assert_eq!(connection.run(&format!("RPUSH list{elements}")).await, ":500");
        assert_eq!(connection.size().await, 1);
        let deadline_ms = world.host(1).clock.now_ms() + 5000;
        let puts = (0..KEYS).fold(Ops::new(), |ops, n| ops.put_until(format!("m{n}"), "v", deadline_ms));
        client.txn(puts).await.expect("the writes");
        assert_eq!(connection.size().await, 1 + KEYS);
        // The shards need longer to remove that many keys.
        while connection.run("EXISTS m0").await == ":1" {
            sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(connection.size().await, 1);
        assert_eq!(connection.run("FLUSHDB").await, "+OK");
        assert_eq!(connection.size().await, 0);
    });
}

/// Runs `command` on node 1 five times, beside a writer on node 2. Returns the duration of the slowest write.
async fn slowest_beside(world: &Arc<World>, command: &str, create: fn(usize) -> String) -> Duration {
    let is_done = Cell::new(false);
    let read = async {
        let mut connection = Connection::open(world, 1).await;
        for _ in 0..5 {
            let reply = connection.run(command).await;
            assert!(!reply.starts_with('-'), "{command}: {reply}");
        }
        is_done.set(true);
    };
    tokio::join!(slowest_write(world, &is_done, 0, create), read).0
}

#[test]
fn loop_of_dbsize_makes_no_writer_wait() {
    const DELAY: Duration = Duration::from_millis(50);
    scripted::with_cluster(scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]), async |world, client| {
        Box::pin(scripted::place_leader(&world, &client, 1, 2)).await;
        // The writer's node finds the leader before the link is slow.
        assert_eq!(Connection::open(&world, 2).await.run("SET first v").await, "+OK");
        // A writer creates a key during each of the reader's requests.
        world.net.degrade(1, 2, DELAY, 0);
        assert!(slowest_beside(&world, "DBSIZE", |step| format!("SET a{step} v")).await < DELAY);
        assert!(slowest_beside(&world, "DBSIZE", |step| format!("SET b{step} v EX 60")).await < DELAY);
        // The control: a listing does make them wait.
        let puts = (0..FILLERS).fold(Ops::new(), |ops, n| ops.put(format!("m{n}"), "v"));
        client.txn(puts).await.expect("the writes");
        assert!(slowest_beside(&world, "KEYS *x", |step| format!("SET d{step} v")).await > DELAY);
    });
}

#[test]
fn loop_of_dbsize_across_groups_leaves_writers_most_of_their_throughput() {
    let plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        for gid in [1, 2] {
            Box::pin(scripted::place_leader(&world, &client, gid, 2)).await;
        }
        world.net.degrade(1, 2, Duration::from_millis(5), 0);
        let mut writer = Connection::open(&world, 2).await;
        let mut reader = Connection::open(&world, 1).await;
        let mut writes_beside = async |command: &str| {
            let end = Instant::now() + Duration::from_secs(4);
            let write = async {
                let mut writes = 0;
                while Instant::now() < end {
                    assert_eq!(writer.run(&format!("SET k{writes} v")).await, "+OK");
                    assert_eq!(writer.run(&format!("DEL k{writes}")).await, ":1");
                    sleep(Duration::from_millis(2)).await;
                    writes += 1;
                }
                writes
            };
            let read = async {
                while Instant::now() < end {
                    let reply = reader.run(command).await;
                    assert!(!reply.starts_with('-'), "{command}: {reply}");
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::join!(write, read).0
        };
        let alone = writes_beside("EXISTS x").await;
        let counted = writes_beside("DBSIZE").await;
        let listed = writes_beside("KEYS *x").await;
        assert!(counted * 100 > alone * 90, "{counted} writes beside DBSIZE, and {alone} without");
        assert!(listed * 100 < alone * 75, "the control: {listed} writes beside KEYS, and {alone} without");
    });
}

#[test]
fn scan_of_many_shards_takes_few_calls_and_returns_each_key_once() {
    let plan = scripted::plan(3, 600, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        scripted::converge(&world, &client).await;
        let mut keys: Vec<String> = (0..400).map(|n| format!("k{n}")).collect();
        client
            .txn(keys.iter().fold(Ops::new(), |ops, key| ops.put(key.clone(), "v")))
            .await
            .expect("the writes");
        keys.sort();
        let mut connection = Connection::open(&world, 1).await;
        for (options, calls_max) in [("", 3), ("COUNT 7", 59), ("MATCH k* TYPE string COUNT 150", 4)] {
            let mut cursor = "0".to_owned();
            let mut found = Vec::new();
            for call in 1.. {
                assert!(call <= calls_max, "SCAN {options} has {} keys after {calls_max} calls", found.len());
                assert_eq!(connection.run(&format!("SCAN {cursor} {options}")).await, "*2");
                connection.read_line().await;
                cursor = connection.read_line().await;
                found.extend(connection.read_keys().await);
                if cursor == "0" {
                    break;
                }
            }
            found.sort();
            assert_eq!(found, keys, "SCAN {options}");
        }
        assert_eq!(client.count("k").await.expect("a count"), 400);
        assert_eq!(Box::pin(client.delete_prefix("k")).await.expect("a deletion"), 400);
        assert_eq!(connection.size().await, 0);
    });
}
