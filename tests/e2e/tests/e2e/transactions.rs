//! Transactions across groups on real processes: results, limits, contention and crashes.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ClientOptions, ErrorKind, Expected, OpResult, Ops, Txn};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, secure};
use flotilla_e2e::raw_requests::{command, get, put, write_id};
use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::access::{Grant, Permission};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, CommandStreamRequest, Consistency, Reply, ScanRequest, TaggedCommand,
};
use flotilla_resources::memory::LIMIT_BYTES_MIN;
use flotilla_types::limits::{TXN_OPS_MAX, VALUE_BYTES_MAX};
use futures::TryStreamExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

const SHARDS: u32 = 6;

/// Returns the first key of each shard, in the order of shards.
fn keys<const N: usize>() -> [String; N] {
    std::array::from_fn(|shard| key_in_shard(shard as u32, N as u32, 0))
}

fn text(value: &[u8]) -> String {
    String::from_utf8(value.to_vec()).unwrap()
}

/// Reads `keys` atomically. A missing key is empty.
async fn read(client: &Client, keys: &[String]) -> Vec<String> {
    let values = client.get_many(keys.to_vec()).await.unwrap();
    values.into_iter().map(|found| found.map(|found| text(&found.value)).unwrap_or_default()).collect()
}

fn put_each(keys: &[String], value: impl Into<Bytes>) -> Ops {
    let value = value.into();
    keys.iter().fold(Ops::new(), |ops, key| ops.put(key.clone(), value.clone()))
}

fn txn_request(client: u64, txn: impl Into<Txn>) -> CommandRequest {
    command(Some(write_id(client, 1)), Kind::Txn(txn.into().into()))
}

async fn wait_unlocked(cluster: &Cluster, gids: &[u64]) {
    eventually("no intents or decisions are left", WAIT_TIMEOUT, async || {
        let view = cluster.view().await;
        let is_clean = |gid: &u64| {
            view.group(*gid).is_some_and(|group| group.shards.iter().all(|it| it.intents + it.decisions == 0))
        };
        if gids.iter().all(is_clean) { Ok(()) } else { Err(view.describe()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_across_nodes_is_atomic_exactly_once_limited_and_authorised() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(SHARDS).secure().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[2])]).await;
    check_branches(&cluster, &client).await;
    check_limits(&cluster, &client).await;
    check_permissions(&cluster, &client).await;
    wait_unlocked(&cluster, &[1, 2]).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn smallest_nodes_commit_and_return_ten_thousand_keys_and_the_largest_value() {
    let builder = Cluster::builder().nodes(2).controllers(1).shards(256);
    let cluster = builder.setting("memory_limit_bytes", LIMIT_BYTES_MIN).start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    cluster.join(&client, &[(1, &[1]), (2, &[2])]).await;
    let keys: Vec<String> = (0..10_000).map(|number| format!("key-{number}")).collect();
    let value = "v".repeat(840);
    let create = keys.iter().fold(Txn::new(), |txn, key| txn.when(key.clone(), Expected::Version(0)));
    assert!(client.txn(create.then(put_each(&keys, value.clone()))).await.unwrap().succeeded);
    assert!(read(&client, &keys).await == vec![value; keys.len()]);

    let largest = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    let key = key_in_shard(0, 256, 100);
    client.put(key.clone(), largest.clone()).await.unwrap();
    let result = client.txn(put_each(&keys[..100], "").get(key.clone()).delete(key)).await.unwrap();
    assert!(matches!(&result.results[100], OpResult::Read(Some(found)) if found.value == largest));
    wait_unlocked(&cluster, &[1, 2]).await;
    cluster.finish().await;
}

async fn check_branches(cluster: &Cluster, client: &Client) {
    let keys = keys::<6>();
    let create = |value| {
        let txn = keys.iter().fold(Txn::new(), |txn, key| txn.when(key.clone(), Expected::Absent));
        let otherwise = Ops::new().increment(keys[0].clone(), 5).get(keys[0].clone()).get(keys[5].clone());
        txn.then(put_each(&keys, value)).otherwise(otherwise)
    };
    assert!(client.txn(create("1")).await.unwrap().succeeded);
    let second = client.txn(create("2")).await.unwrap();
    let [OpResult::Incremented(_), OpResult::Read(Some(own)), OpResult::Read(Some(other))] =
        &second.results[..]
    else {
        panic!("{second:?}");
    };
    assert_eq!((second.succeeded, &own.value[..], &other.value[..]), (false, &b"6"[..], &b"1"[..]));
    assert_eq!(read(client, &keys).await, ["6", "1", "1", "1", "1", "1"]);

    // An operation that one participant refuses leaves every shard unchanged.
    let overflow = put_each(&keys[1..], "lost").increment(keys[0].clone(), i64::MAX);
    assert_eq!(client.txn(overflow).await.unwrap_err().kind(), ErrorKind::Refused(Code::Overflow));

    // Repeats get the first outcome, although the comparison no longer holds.
    let append = keys.iter().fold(Ops::new(), |ops, key| ops.append(key.clone(), "x"));
    let request = txn_request(7, Txn::new().when(keys[0].clone(), Expected::Value("6".into())).then(append));
    let replies = join_all([(); 4].map(|()| cluster.command(&[1, 2], &request))).await;
    assert!(replies.iter().all(|reply| reply.code() == Code::Ok), "{replies:?}");
    assert_eq!(read(client, &keys).await, ["6x", "1x", "1x", "1x", "1x", "1x"]);

    // Reads of unlocked keys do not go through the log.
    wait_unlocked(cluster, &[1, 2]).await;
    let last_entries = async || {
        let view = cluster.view().await;
        [1, 2].map(|gid| view.leader(gid).unwrap().replica.last_log)
    };
    eventually("reads add no log entries", WAIT_TIMEOUT, async || {
        let before = last_entries().await;
        assert_eq!((read(client, &keys).await.len(), read(client, &keys[..1]).await.len()), (6, 1));
        let after = last_entries().await;
        if before == after { Ok(()) } else { Err(format!("{before:?} became {after:?}")) }
    })
    .await;
}

// The requests bypass the client library, which checks some of these limits itself.
async fn check_limits(cluster: &Cluster, client: &Client) {
    let keys = keys::<6>();
    let send = async |id, txn: Ops| cluster.command(&[1, 2], &txn_request(id, txn)).await;
    let gets = || keys.iter().cloned().fold(Ops::new(), Ops::get);
    assert_eq!(send(10, put_each(&keys, vec![b'a'; 170_000])).await.code(), Code::Ok);
    assert_eq!(send(11, gets()).await.results.len(), 6);
    assert_eq!(send(16, gets().delete("missing")).await.results.len(), 7);
    let too_many = (0..=TXN_OPS_MAX).fold(Ops::new(), |ops, _| ops.delete("key"));
    let large_gets = || keys.iter().cloned().cycle().take(60).fold(Ops::new(), Ops::get);
    for (id, txn, limit) in [
        (12, put_each(&keys, vec![b'b'; 1_600_000]), "9437184"),
        (13, too_many, "32768"),
        (14, large_gets().delete(keys[0].clone()), "9437184"),
        (15, large_gets(), "9437184"),
    ] {
        let reply = send(id, txn).await;
        assert!(reply.code() == Code::TooLarge && reply.message.contains(limit), "{id}: {}", reply.message);
    }
    assert!(read(client, &keys).await.iter().all(|value| *value == "a".repeat(170_000)));
}

async fn check_permissions(cluster: &Cluster, root: &Client) {
    let grants = [(Permission::Read, "own/"), (Permission::Write, "own/"), (Permission::Write, "inbox/")];
    let grants = grants.map(|(permission, prefix)| Grant::new(permission, prefix)).into();
    let token = secure::add_user(root, "ada", grants).await;
    let options = ClientOptions::new(cluster.endpoints()).timeout(WAIT_TIMEOUT).tls(cluster.anonymous_tls());
    let options = options.token(token.parse().unwrap());
    let ada = Client::connect_with(options, &Environment::real()).await.unwrap();
    let own: Vec<String> = (0..20).map(|number| format!("own/{number}")).collect();
    let allowed = |value| Txn::new().then(put_each(&own, value).put("inbox/1", value));
    ada.txn(allowed("yes")).await.unwrap();
    for txn in [
        allowed("no").when("inbox/1", Expected::Exists),
        allowed("no").then(Ops::new().get("inbox/1")),
        allowed("no").otherwise(Ops::new().delete("other")),
    ] {
        assert_eq!(ada.txn(txn.clone()).await.unwrap_err().kind(), ErrorKind::Denied, "{txn:?}");
    }
    assert_eq!(read(root, &own).await, ["yes"; 20]);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_on_hot_keys_completes_and_all_keys_agree_on_the_order() {
    const WRITERS: usize = 12;
    const ROUNDS: usize = 10;
    let cluster = Cluster::builder().controllers(1).shards(3).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[2]), (3, &[3])]).await;
    let keys = &keys::<3>();
    let client = &client;
    // The writers name the keys in different orders. A plain append adds a dot.
    let write = async |writer: usize| {
        for round in 0..ROUNDS {
            let keys = keys.iter().cycle().skip(writer).take(3);
            let token = format!("{writer}-{round},");
            client
                .txn(keys.fold(Ops::new(), |ops, key| ops.append(key.clone(), token.clone())))
                .await
                .unwrap();
        }
    };
    let other = async |key: &String| {
        for _ in 0..ROUNDS {
            client.append(key.clone(), ".").await.unwrap();
            let before = text(&client.get(key.clone()).await.unwrap().unwrap().value).replace('.', "");
            let lists: Vec<String> = read(client, keys).await.iter().map(|it| it.replace('.', "")).collect();
            assert!(
                lists.iter().all(|list| *list == lists[0]),
                "a read saw part of a transaction: {lists:?}"
            );
            assert!(lists[0].starts_with(&before), "{before} was read before {lists:?}");
        }
    };
    tokio::join!(join_all((0..WRITERS).map(&write)), join_all(keys.iter().map(&other)));
    let lists = read(client, keys).await;
    for list in &lists {
        assert_eq!((list.matches(',').count(), list.matches('.').count()), (WRITERS * ROUNDS, ROUNDS));
        assert_eq!(list.replace('.', ""), lists[0].replace('.', ""));
    }
    wait_unlocked(&cluster, &[1, 2, 3]).await;
    cluster.finish().await;
}

/// Three shards, each in a group of its own with one replica. Group `gid` is on node `gid + 1`.
struct Crashes {
    cluster: Cluster,
    client: Client,
    keys: [String; 3],
    /// The groups of the participant that is locked, of the one that is late, and of the primary.
    gids: [u64; 3],
}

impl Crashes {
    async fn send(&self, shard: usize, timeout_ms: u32, request: CommandRequest) -> Option<Reply> {
        let request = CommandRequest { gid: self.gids[shard], timeout_ms, ..request };
        self.cluster.kv_client(self.gids[shard] + 1).command(request).await.ok()?.into_inner().reply
    }

    async fn is_locked(&self) -> bool {
        let gid = self.gids[0];
        self.cluster.metric(gid + 1, &format!("replica_intents{{gid=\"{gid}\"}}")).await == 1.0
    }

    /// Writes "old" to all shards, and then `value` while shard 1 is paused. Runs `then` once shard 0 is
    /// locked. The coordinator soon releases that lock, so on a slow host the caller may have to try again.
    async fn interrupt(&self, id: u64, value: &'static str, then: impl Future<Output = ()>) -> Option<Reply> {
        self.client.txn(put_each(&self.keys, "old")).await.unwrap();
        wait_unlocked(&self.cluster, &self.gids).await;
        self.cluster.node(self.gids[1] + 1).pause();
        let interrupt = async {
            let started = Instant::now();
            while !self.is_locked().await && started.elapsed() < Duration::from_secs(3) {
                sleep(Duration::from_millis(10)).await;
            }
            then.await;
        };
        tokio::join!(self.send(2, 10_000, txn_request(id, put_each(&self.keys, value))), interrupt).0
    }

    /// Kills the coordinator and shard 1 while shard 0 is locked.
    async fn kill_before_commit(&self) {
        let [_, late, primary] = self.gids.map(|gid| gid + 1);
        for id in 100..105 {
            let kill = async { self.cluster.kill9(&[primary, late]) };
            let reply = Box::pin(self.interrupt(id, "aborted", kill)).await;
            assert!(reply.is_none(), "the coordinator answered without the vote of shard 1: {reply:?}");
            if self.is_locked().await {
                return;
            }
            self.cluster.restart(&[late, primary]);
        }
        panic!("no lock outlived its coordinator");
    }

    /// Commits "new" after shard 0 has sent its vote and was killed.
    async fn commit_without_finish(&self) {
        let [locked, late, _] = self.gids.map(|gid| gid + 1);
        for id in 200..205 {
            let kill = async {
                self.cluster.kill9(&[locked]);
                self.cluster.node(late).resume();
            };
            let reply = Box::pin(self.interrupt(id, "new", kill)).await.expect("the coordinator is running");
            if reply.code() == Code::Ok {
                return;
            }
            // The coordinator had already begun another attempt, which needs a new vote.
            assert!(matches!(reply.code(), Code::NotReady | Code::Timeout), "{reply:?}");
            self.cluster.restart(&[locked]);
        }
        panic!("no transaction committed with the vote of a dead participant");
    }

    /// Asserts that `request` is refused because of the lock. It is repeated, because a slow host may reach
    /// the deadline first.
    async fn assert_waits(&self, name: &str, request: impl AsyncFn() -> Vec<Reply>) {
        eventually(name, WAIT_TIMEOUT, async || {
            let replies = request().await;
            let is_hidden = |reply: &Reply| !reply.is_outcome() && reply.code() != Code::KeyLocked;
            assert!(replies.iter().all(is_hidden), "{name}: {replies:?}");
            let names_primary = |reply: &Reply| {
                reply.code() == Code::Overloaded && reply.message.contains("primary is shard 2")
            };
            if replies.iter().any(names_primary) { Ok(()) } else { Err(format!("{replies:?}")) }
        })
        .await;
    }

    /// Asserts that once shard 1 is known to be down, a transaction no longer prepares shard 0.
    async fn assert_retries_lock_nothing(&self) {
        self.cluster.kill9(&[self.gids[1] + 1]);
        let last_entry = async || self.cluster.view().await.leader(self.gids[0]).unwrap().replica.last_log;
        eventually("a refused transaction leaves shard 0 alone", WAIT_TIMEOUT, async || {
            let before = last_entry().await;
            let reply = self.send(2, 300, txn_request(3, put_each(&self.keys, "refused"))).await.unwrap();
            let is_refused = reply.code() == Code::NotReady && reply.message.contains("needs shard 1");
            if is_refused && last_entry().await == before { Ok(()) } else { Err(format!("{reply:?}")) }
        })
        .await;
        self.cluster.restart(&[self.gids[1] + 1]);
        assert_eq!(read(&self.client, &self.keys).await, ["new"; 3]);
        self.client.txn(put_each(&self.keys, "last")).await.unwrap();
    }

    async fn assert_locked(&self) {
        let key = &self.keys[0];
        let gid = self.gids[0];
        let node = self.gids[0] + 1;
        let unary = async |request| Vec::from_iter(self.send(0, 300, request).await);
        let write =
            |id| CommandRequest { gid, timeout_ms: 300, ..put(write_id(id, 1), key.clone(), "plain") };
        self.assert_waits("a get waits", async || unary(get(key)).await).await;
        self.assert_waits("a put waits", async || unary(write(20)).await).await;
        let read_only = || txn_request(21, Ops::new().get(key.clone()));
        self.assert_waits("a read-only transaction waits", async || unary(read_only()).await).await;
        self.assert_waits("a scan waits", async || {
            let scan = ScanRequest { gid, shards: vec![0], timeout_ms: 300, ..ScanRequest::default() };
            let scan = ScanRequest { start: key.clone().into(), ..scan };
            let page = self.cluster.kv_client(node).scan(scan).await.unwrap().into_inner();
            vec![page.refusal.unwrap_or_else(Reply::ok)]
        })
        .await;
        self.assert_waits("a batch of puts waits", async || {
            let commands = [22, 23].map(|tag| TaggedCommand { tag, command: Some(write(tag)) }).into();
            let requests = futures::stream::iter([CommandStreamRequest { commands }]);
            let stream = self.cluster.kv_client(node).command_stream(requests).await.unwrap().into_inner();
            let messages: Vec<_> = stream.try_collect().await.unwrap();
            messages.into_iter().flat_map(|message| message.replies).filter_map(|it| it.reply).collect()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_of_a_killed_coordinator_block_only_their_keys_and_resolve_by_themselves() {
    let cluster = Cluster::builder().nodes(4).controllers(1).shards(3).http().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[2]), (2, &[3]), (3, &[4])]).await;
    let gids: [u64; 3] = cluster.config(&client).await.shards.try_into().unwrap();
    let fixture = Crashes { cluster, client, keys: keys(), gids };
    let Crashes { cluster, client, keys, .. } = &fixture;
    let [locked, late, primary] = gids.map(|gid| gid + 1);

    fixture.kill_before_commit().await;
    fixture.assert_locked().await;
    let stale = CommandRequest { consistency: Consistency::Stale.into(), ..get(&keys[0]) };
    assert_eq!(fixture.send(0, 60_000, stale).await.unwrap().value.unwrap(), "old");
    client.put(key_in_shard(0, 3, 1), "another key of the locked shard").await.unwrap();
    let status = cluster.flotilla(&["status"]).await.stdout;
    assert!(status.contains("transactions: 1 prepared") && status.contains("(primary shard 2)"), "{status}");
    cluster.restart(&[late, primary]);
    assert_eq!(read(client, keys).await, ["old"; 3]);

    // The coordinator dies after the commit, before it reaches a participant.
    fixture.commit_without_finish().await;
    cluster.kill9(&[primary]);
    cluster.restart(&[locked]);
    eventually("the participant has restarted", WAIT_TIMEOUT, async || {
        fixture.send(0, 300, get(&keys[0])).await.ok_or_else(|| "no reply".to_owned())
    })
    .await;
    fixture.assert_locked().await;
    cluster.restart(&[primary]);
    assert_eq!(read(client, keys).await, ["new"; 3]);
    wait_unlocked(cluster, &gids).await;
    eventually("the recovery is counted", WAIT_TIMEOUT, async || {
        let intents = cluster.metric(locked, "txn_recovered_total{kind=\"intent\"}").await;
        let decisions = cluster.metric(primary, "txn_recovered_total{kind=\"decision\"}").await;
        if intents + decisions >= 1.0 { Ok(()) } else { Err("both counters are 0".to_owned()) }
    })
    .await;
    Box::pin(fixture.assert_retries_lock_nothing()).await;
    fixture.cluster.finish().await;
}
