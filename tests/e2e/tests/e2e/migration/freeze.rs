//! The freeze: refused by all, survived by none of the bad days, and never longer than the job.

use std::time::{Duration, Instant};

use flotilla_client::{Batch, Client, ClientError, ClientOptions, Expected, Kind};
use flotilla_e2e::cluster::{Cluster, key_of};
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::freeze_v1::FreezeRequest;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest, Op, Put, WriteId, op};
use flotilla_shardkv::api::freeze::Thaw;
use flotilla_types::ShardId;
use serde_json::Value;

use super::fixture::{Fixture, SLOW, Store, TIMEOUT};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

/// Frozen for some seconds.
const LONG: &[&str] = &["--freeze-until=done", "--dump-bytes-per-second=1000000"];

fn frozen(status: &Value) -> bool {
    status["state"] == "dump" || status["state"] == "upload"
}

/// A client that knows one node only.
async fn at(cluster: &Cluster, node: u64) -> Client {
    let endpoint = cluster.node(node).plan().listen.clone();
    let options = ClientOptions::new(vec![endpoint]).timeout(Duration::from_secs(10));
    Client::connect_with(options, &Environment::real()).await.expect("connects")
}

fn read_only<T: std::fmt::Debug>(what: &str, node: u64, answer: Result<T, ClientError>) {
    let kind = answer.as_ref().map_err(ClientError::kind).map(drop);
    assert_eq!(kind, Err(Kind::Refused(Code::ReadOnly)), "{what} at node {node}: {answer:?}");
}

/// Scenario 19: every write is refused at every node while the groups are frozen, and what is allowed works.
#[tokio::test(flavor = "multi_thread")]
async fn every_write_is_refused_and_every_read_works() {
    let Some(fixture) = Fixture::new().await else { return };
    let before = fixture.cluster.client().await.get("key1").await.expect("reads").expect("it is there");
    fixture.start("frozen", LONG).await;
    fixture.until("frozen", frozen).await;
    for node in fixture.cluster.nodes() {
        let client = at(&fixture.cluster, node).await;
        read_only("put", node, client.put("key1", "x").await);
        read_only("a new key", node, client.put("new", "x").await);
        read_only(
            "put with a time to live",
            node,
            client.put_with_ttl("key1", "x", Duration::from_secs(9)).await,
        );
        read_only("append", node, client.append("key1", "x").await);
        read_only("delete", node, client.delete("key1").await);
        let swap = client.compare_and_set("key1", Expected::Version(before.version), Some("x".into())).await;
        read_only("compare-and-set", node, swap);
        read_only("batch", node, client.batch(Batch::new().get("key1").put("key1", "x")).await);
        let read = client.get("key1").await.expect("reads go on").expect("it is there");
        assert_eq!((&read.value, read.version), (&before.value, before.version), "at node {node}");
        client.get_stale("key1").await.expect("reads go on");
        client.batch(Batch::new().get("key1").get("key1")).await.expect("reads go on");
        let lock = client.admin().lock("mine", "me", Duration::from_secs(5), Duration::ZERO).await;
        client.admin().unlock("mine", lock.expect("locks work").token).await.expect("locks work");
    }
    assert!(frozen(&fixture.status().await), "it was over too early to have tested anything");
    assert_eq!(fixture.over().await["state"], "done");
    let client = fixture.cluster.client().await;
    let written = client.put("key1", "x").await.expect("writes go on");
    assert!(written.version > before.version);
}

/// Scenario 5: a group without a quorum. Nothing stays frozen, not even the group that froze late.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_without_a_quorum_ends_it_and_all_are_thawed() {
    let Some(store) = Store::start() else { return };
    let cluster = Cluster::builder().nodes(5).shards(4).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[3, 4, 5])]).await;
    let config = cluster.config(&client).await;
    let key = |gid| {
        let shard = (0..4).find(|shard| config.owner(ShardId(*shard)).get() == gid).expect("each has shards");
        key_of(shard, 4, 0)
    };
    let (one, two) = (key(1), key(2));
    client.put(two.clone(), "before").await.expect("writes");
    let fixture = Fixture { store, cluster };
    fixture.cluster.kill9(&[4, 5]);
    fixture.start("silent", &["--skip-preflight", "--freeze-timeout-ms=2000"]).await;
    let over = fixture.until("over", |status| status["state"] == "error").await;
    assert_eq!(over["error"]["code"], "freeze_timeout", "{over}");
    assert!(over["error"]["message"].as_str().unwrap_or_default().contains("groups 2 "), "{over}");
    let began = Instant::now();
    while let Err(error) = client.put(one.clone(), "x").await {
        assert_eq!(error.kind(), Kind::Refused(Code::ReadOnly), "{error}");
        assert!(began.elapsed() < Duration::from_secs(5), "group 1 is still frozen");
    }
    // What is left waits for nodes that are away, and can be left behind.
    let id = over["id"].to_string();
    fixture
        .cluster
        .flotilla(&["migration", "forget", &id])
        .await
        .expect(1, &["thaw group 2", "node 4", "by force"]);
    fixture.cluster.restart(&[4, 5]);
    let over = fixture.over().await;
    assert_eq!((&over["state"], &over["paused"]), (&"error".into(), &false.into()), "{over}");
    client.put(two, "after").await.expect("the freeze that came late does not stick");
    fixture.cluster.flotilla(&["migration", "forget", &id]).await.expect(0, &["forgotten"]);
    fixture.assert_tidy("silent").await;
}

/// What is left behind by force: the record goes at once, and the node that comes back removes its files by itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_does_not_hold_up_the_list() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.start("forgotten", SLOW).await;
    let status = fixture.until("dump", |status| status["bytes_dumped"].as_u64() > Some(0)).await;
    let node = status["groups"][0]["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[node]);
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &["cancelled 1"]);
    let id = status["id"].to_string();
    let only = format!("node {node} removes its local files");
    fixture
        .until("tidied up but for one", |status| status["cleanup_pending"] == serde_json::json!([only]))
        .await;
    fixture.cluster.flotilla(&["migration", "forget", &id]).await.expect(1, &[&only]);
    fixture.cluster.flotilla(&["migration", "forget", &id, "--force"]).await.expect(0, &["forgotten"]);
    fixture.cluster.restart(&[node]);
    let local = fixture.cluster.node(node).data().join("migration").join(format!("m{id}"));
    let began = Instant::now();
    while local.exists() {
        assert!(began.elapsed() < TIMEOUT, "{} is still there", local.display());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Scenario 12: somebody thaws a group in the middle. There is no cut any more, and it says so.
#[tokio::test(flavor = "multi_thread")]
async fn a_thaw_by_hand_breaks_it() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.start("thawed", &["--dump-bytes-per-second=1000000"]).await;
    let status = fixture.until("dump", |status| status["state"] == "dump").await;
    let freeze = status["freeze"]["id"].as_u64().expect("a freeze");
    let leader = fixture.cluster.wait_leader(1).await;
    let address = fixture.cluster.node(leader).plan().listen.clone();
    let service =
        fixture.cluster.env().network.connect(&address, ConnectionClass::Client).expect("an address");
    let request = FreezeRequest { gid: 1, step: Some(Step::Thaw(Thaw { freeze })) };
    let answer = FreezeServiceClient::new(service).step(request).await.expect("answers").into_inner();
    assert_eq!(answer.code(), Code::Ok, "{answer:?}");
    let over = fixture.over().await;
    assert_eq!(
        (&over["state"], &over["error"]["code"]),
        (&"error".into(), &"freeze_broken".into()),
        "{over}"
    );
    fixture.writable_again().await;
    fixture.assert_tidy("thawed").await;
    let url = fixture.store.url("thawed");
    let words = ["migration", "verify", &url, "--credentials-file", &fixture.store.keys()];
    fixture.cluster.flotilla(&words).await.expect(1, &["MANIFEST"]);
}

/// Scenario 6: a leader that was away comes back in the freeze, still believing, and has nothing it is told accepted.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_away_accepts_nothing_in_the_freeze() {
    let Some(fixture) = Fixture::new().await else { return };
    let old = fixture.cluster.wait_leader(1).await;
    let config = fixture.cluster.config(&fixture.cluster.client().await).await;
    let shard = (0..8).find(|shard| config.owner(ShardId(*shard)).get() == 1).expect("it has shards");
    let key = key_of(shard, 8, 0);
    fixture.cluster.node(old).pause();
    fixture.cluster.wait_leader_other_than(1, old).await;
    fixture.start("away", LONG).await;
    fixture.until("frozen", frozen).await;
    fixture.cluster.node(old).resume();
    let mut answers = Vec::new();
    for seq in 1..40 {
        let kind = op::Kind::Put(Put { key: key.clone().into(), value: "late".into(), ttl_ms: 0 });
        let now_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
        let issued_at_ms = u64::try_from(now_ms.as_millis()).expect("fits");
        let id = Some(WriteId { client: 77, lane: 0, seq, issued_at_ms });
        let request =
            CommandRequest { gid: 1, id, op: Some(Op { kind: Some(kind) }), consistency: 0, timeout_ms: 200 };
        let answer = fixture.cluster.kv(old).command(request).await;
        answers.extend(answer.ok().and_then(|answer| answer.into_inner().reply).map(|reply| reply.code()));
    }
    assert!(frozen(&fixture.status().await), "it was over too early to have tested anything");
    assert!(!answers.is_empty() && !answers.contains(&Code::Ok), "{answers:?}");
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("away").await;
    let found = fixture.cluster.client().await.get(key).await.expect("reads");
    assert!(found.is_none_or(|found| found.value != "late"), "what was not accepted was done");
}

/// Scenario 15: time to live stands still from the freeze on, and goes on after it.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_expires_in_the_freeze() {
    let Some(fixture) = Fixture::new().await else { return };
    let client = fixture.cluster.client().await;
    client.put_with_ttl("dead", "x", Duration::from_millis(1)).await.expect("puts");
    client.put_with_ttl("mortal", "x", Duration::from_secs(4)).await.expect("puts");
    let put = Instant::now();
    // Two nodes may share the work: also then it takes longer than the key would live.
    fixture.start("ttl", &["--freeze-until=done", "--dump-bytes-per-second=500000"]).await;
    fixture.until("frozen", frozen).await;
    assert!(put.elapsed() < Duration::from_secs(4), "frozen too late to have tested anything");
    let mut seen_late = false;
    loop {
        let found = client.get("mortal").await.expect("reads");
        // Before and after the read: it was frozen in between.
        if !frozen(&fixture.status().await) {
            break;
        }
        assert!(found.is_some(), "it expired {:?} after it was put, in the freeze", put.elapsed());
        seen_late |= put.elapsed() > Duration::from_millis(4500);
    }
    assert!(seen_late, "the freeze was too short to have tested anything");
    assert_eq!(fixture.over().await["state"], "done");
    let thawed = Instant::now();
    while client.get("mortal").await.expect("reads").is_some() {
        assert!(thawed.elapsed() < Duration::from_secs(10), "time stands still after the freeze");
    }
    // 8000 keys and the one that was alive; the dead one was gone before the cut.
    let manifest = fixture.store.manifest("ttl");
    assert_eq!(manifest["sums"]["data"]["rows"], 8001, "{}", manifest["sums"]);
}

/// With `pinned` every replica keeps the cut: the node that dumps a group dies after the thaw, and another one makes the files.
#[tokio::test(flavor = "multi_thread")]
async fn a_pin_outlives_the_node_that_dumps() {
    let Some(fixture) = Fixture::new().await else { return };
    let more = ["--freeze-until=pinned", "--node-timeout-ms=1500", "--dump-bytes-per-second=500000"];
    fixture.start("pinned", &more).await;
    let thawed = fixture.until("dump, thawed", |status| status["freeze"]["read_only_ms"].is_u64()).await;
    assert_eq!(thawed["state"], "dump", "thawed too late to have tested anything");
    let node = thawed["groups"][0]["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[node]);
    fixture.writable_again().await;
    let over = fixture.until("over", |status| status["state"] == "done" || status["state"] == "error").await;
    assert_eq!(over["state"], "done", "{over}");
    assert_ne!(over["groups"][0]["node"], node, "{over}");
    fixture.cluster.restart(&[node]);
    fixture.over().await;
    fixture.verify("pinned").await;
    assert_eq!(
        fixture.store.manifest("pinned")["sums"]["data"]["rows"],
        8000,
        "what came after the freeze is not in it"
    );
    fixture.assert_tidy("pinned").await;
}

/// Whoever holds the job's lock keeps it from beginning; while the job goes on, it holds the lock itself.
#[tokio::test(flavor = "multi_thread")]
async fn the_job_takes_the_lock() {
    let Some(fixture) = Fixture::new().await else { return };
    let admin = fixture.cluster.client().await.admin();
    let ttl = Duration::from_secs(60);
    let held =
        admin.lock("cloud-migration", "an operator", ttl, Duration::ZERO).await.expect("nobody has it");
    fixture.start("locked", &[]).await;
    let over = fixture.over().await;
    assert_eq!((&over["state"], &over["error"]["code"]), (&"error".into(), &"locked".into()), "{over}");
    assert!(over["error"]["message"].as_str().unwrap_or_default().contains("an operator"), "{over}");
    fixture.writable_again().await;
    admin.unlock("cloud-migration", held.token).await.expect("its own");
    fixture.start("locks", SLOW).await;
    fixture.until("frozen", frozen).await;
    let refused = admin.lock("cloud-migration", "an operator", ttl, Duration::ZERO).await;
    assert!(refused.expect_err("the job has it").to_string().contains("migration 2"));
    assert_eq!(fixture.over().await["state"], "done");
    // Long before it would run out, which takes 15 s.
    let given = admin.lock("cloud-migration", "an operator", ttl, Duration::from_secs(5)).await;
    given.expect("the job gives it back");
}

/// Scenario 20: no key, secret or presigned URL anywhere.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_secret_gets_out() {
    use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
    use flotilla_proto::migration_v1::{FilesRequest, GetRequest, ListRequest, PartsRequest};

    let Some(fixture) = Fixture::new().await else { return };
    let store = super::store::MigrationStore::start(&fixture.store);
    let words = ["migration", "start", &store.url, "--credentials-file", &fixture.store.keys()];
    let words: Vec<&str> = words.into_iter().chain(SLOW.iter().copied()).collect();
    fixture.cluster.flotilla(&words).await.expect(0, &["started"]);
    let mut said = fixture.cluster.flotilla(&["--json", "migration", "watch"]).await.out;
    let over = fixture.over().await;
    assert_eq!(over["state"], "done", "{over}");
    for node in fixture.cluster.nodes() {
        let address = fixture.cluster.node(node).plan().listen.clone();
        let service =
            fixture.cluster.env().network.connect(&address, ConnectionClass::Client).expect("an address");
        let mut grpc = MigrationServiceClient::new(service);
        let get = GetRequest { id: 0, stale: true };
        said += &format!("{:?}", grpc.get(get).await.expect("answers"));
        let list = ListRequest { stale: true, ..ListRequest::default() };
        said += &format!("{:?}", grpc.list(list).await.expect("answers"));
        let files = FilesRequest { id: 1, from: 0, limit: 0, stale: true };
        let files = grpc.files(files).await.expect("answers").into_inner();
        for file in &files.files {
            let parts = PartsRequest { id: 1, file: file.index };
            said += &format!("{:?}", grpc.parts(parts).await.expect("answers"));
        }
        said += &format!("{files:?}");
    }
    for command in [&["migration", "status"][..], &["--json", "migration", "list"], &["--json", "status"]] {
        said += &fixture.cluster.flotilla(command).await.out;
    }
    // Something that must be found, or nothing was looked through.
    assert!(said.contains(&store.url) && said.contains("timeline"), "{said}");
    for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-Signature", "X-Amz-Credential", super::store::TOKEN] {
        assert!(!said.contains(secret), "{secret} is in what was answered");
        assert!(!fixture.logs().contains(secret), "{secret} is in a log");
        assert!(!store.log().contains(secret), "{secret} is in the store's log");
    }
}
