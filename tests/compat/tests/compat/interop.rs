//! Starts this build on the data directories of a release, and restores that release's backup.
//!
//! The nodes were killed during a shard move, with a prepared transaction and a change feed. The backup is a
//! dump with increments. Each archive also holds Redis commands that read all data, and their replies. From
//! release 0.3.0 on, it has an etcd keyspace too, and its keys.
//! Change feeds expire, so datefudge sets the nodes' clocks back to the time of the recording.

use std::fs;
use std::path::Path;
use std::process::Command;

use flotilla_client::{Client, ScanRange, WatchCursor, WatchItem, WatchOptions};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, eventually, key_in_shard, shards_of};
use flotilla_e2e::move_fixture::MoveFixture;
use flotilla_e2e::raw_requests::{now_ms, put, write_id};
use flotilla_proto::kv_v1::txn_service_client::TxnServiceClient;
use flotilla_proto::kv_v1::{self as kv, txn_step};
use flotilla_test_support::tools;
use flotilla_types::cluster_version::SUPPORTED;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::{path_to_record, recorded};

const DATA: &str = "data.tar.gz";
const BACKUP: &str = "backup.tar.gz";
/// The files with the keys of the etcd keyspace, at its last revision and at [`PAST_REVISION`].
const ETCD_KEYS: &str = "etcd-keys";
const PAST_ETCD_KEYS: &str = "etcd-past-keys";
const PAST_REVISION: i64 = 3;
const NODES: &[u64] = &[1, 2];
const SHARDS: u32 = 3;
/// The key that was written after the watch cursor was saved.
const WATCHED: &str = "watched";

fn builder() -> ClusterBuilder {
    Cluster::builder().id(1).nodes(2).controllers(1).shards(SHARDS).redis().etcd()
}

/// Sends Redis commands, one per line, and returns the replies. None may be an error.
async fn redis(cluster: &Cluster, commands: &str) -> String {
    let address = cluster.node(1).spec().redis.as_ref().expect("a Redis port");
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("the node listens");
    stream.write_all(format!("{commands}QUIT\n").as_bytes()).await.expect("the node reads");
    let mut replies = String::new();
    timeout(WAIT_TIMEOUT, stream.read_to_string(&mut replies)).await.expect("replies").expect("text");
    assert_eq!(replies.lines().find(|line| line.starts_with('-')), None);
    replies
}

async fn etcd(cluster: &Cluster, path: &str, request: Value) -> Value {
    let (status, response) = cluster.etcd_json(1, None, None, path, &request).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

/// Returns all keys of the keyspace `default` at `revision`, or at its last one if that is 0, as JSON.
async fn etcd_keys(cluster: &Cluster, revision: i64) -> String {
    let all = json!({"key": "AA==", "range_end": "AA==", "revision": revision});
    etcd(cluster, "kv/range", all).await["kvs"].as_array().map(|kvs| json!(kvs).to_string()).expect("keys")
}

/// Writes the keys `a`, `b` and `c` with a lease, an overwrite, a deletion and a compaction.
async fn write_keyspace(cluster: &Cluster) {
    etcd(cluster, "lease/grant", json!({"ID": 7, "TTL": 86400})).await;
    for (key, value, lease) in
        [("YQ==", "MQ==", 0), ("Yg==", "Mg==", 0), ("Yw==", "Mw==", 7), ("YQ==", "NA==", 0)]
    {
        etcd(cluster, "kv/put", json!({"key": key, "value": value, "lease": lease})).await;
    }
    etcd(cluster, "kv/deleterange", json!({"key": "Yg=="})).await;
    etcd(cluster, "kv/compaction", json!({"revision": PAST_REVISION})).await;
}

fn tar(mode: &str, archive: &Path, dir: &Path, members: &[&str]) {
    let mut command = Command::new("tar");
    // RocksDB's diagnostic logs describe the host.
    command.args(["--exclude=LOG*", "--no-same-owner", mode]).arg(archive).arg("-C").arg(dir).args(members);
    assert!(command.status().expect("tar runs").success(), "{command:?}");
}

/// Writes a value of every type under `prefix`, with collections of several pages. Returns the reads.
async fn write_every_type(cluster: &Cluster, prefix: &str) -> String {
    let mut writes = "SET @ttl v EX 86400\nINCRBY @count 7\nSELECT 1\nSET @other v\nSELECT 0\n".to_owned();
    let mut reads = "MGET @ttl @count\nSELECT 1\nGET @other\nSELECT 0\n".to_owned();
    for number in 1..=100 {
        let text = format!("{number:0300}");
        writes += &format!("SET @{number} {text}\nRPUSH @list {text}\nHSET @hash {number} {text}\n");
        writes +=
            &format!("SADD @set {text}\nZADD @sorted {number} {text}\nXADD @stream {number} f {text}\n");
        reads += &format!("GET @{number}\nHGET @hash {number}\nSISMEMBER @set {text}\n");
    }
    writes += "XGROUP CREATE @stream group 0\nXREADGROUP GROUP group consumer COUNT 2 STREAMS @stream >\n";
    reads +=
        "LRANGE @list 0 -1\nZRANGE @sorted 0 -1 WITHSCORES\nXRANGE @stream - +\nXPENDING @stream group\n";
    redis(cluster, &writes.replace('@', prefix)).await;
    reads.replace('@', prefix)
}

/// Waits until the continuous backup can restore point `min`, and returns its latest point.
async fn wait_for_point(cluster: &Cluster, min: u64) -> u64 {
    eventually("the backup has the point", WAIT_TIMEOUT, async || {
        let status = cluster.flotilla(&["--json", "status"]).await.json()["backups"]["continuous"].take();
        let point = status["point"].as_u64().filter(|point| status["restorable"] == true && *point >= min);
        point.ok_or(status.to_string())
    })
    .await
}

/// Kills the nodes during a move from group 1 to group 2, while group 2 holds an intent on `locked`.
async fn interrupt(cluster: &Cluster, client: &Client, locked: String) {
    let config = cluster.config(client).await;
    let moving = shards_of(&config, 1)[0];
    cluster.move_no_wait(client, moving, 2).await;
    let is_copying = cluster.wait_view("the target has a part of the shard", |view| {
        let progress = MoveFixture::progress(view, moving).filter(|progress| progress.bytes_done > 0);
        progress.map(drop).ok_or("nothing was copied".to_owned())
    });
    is_copying.await;
    // Without its primary shard, the intent stays undecided.
    cluster.kill9(&[2]);
    let attempt = kv::AttemptId { primary: shards_of(&config, 3)[0], epoch: 0, nonce: 1 };
    let then_ops = Vec::from_iter(put(write_id(1, 1), locked, "aborted").op);
    let prepare =
        kv::Prepare { attempt, part: kv::Txn { then_ops, ..Default::default() }, ..Default::default() };
    let step = kv::TxnStep { gid: 2, kind: Some(txn_step::Kind::Prepare(prepare)), ..Default::default() };
    let requests = futures::stream::iter([kv::TxnStepsRequest { steps: vec![step] }]);
    let responses = TxnServiceClient::new(cluster.peer_service(1)).steps(requests).await;
    let response =
        responses.expect("a stream").into_inner().message().await.expect("no error").expect("a result");
    assert_eq!(response.results[0].votes.len(), 1, "{response:?}");
    cluster.kill9(&[1]);
}

async fn record(data: &Path, backup: &Path) {
    let cluster = builder().slow_moves(2000).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[1]), (3, &[2])]).await;
    let dir = cluster.dir();
    let save = |name: &str, bytes: &[u8]| fs::write(dir.join(name), bytes).expect("the file is writable");
    let locked = key_in_shard(shards_of(&cluster.config(&client).await, 2)[0], SHARDS, 0);

    let mut reads = format!("GET {locked}\nDBSIZE\n") + &write_every_type(&cluster, "dump:").await;
    write_keyspace(&cluster).await;
    let target = dir.join("backup").display().to_string();
    cluster
        .flotilla(&["backup", "schedule", &target, "--every", "1h", "--continuous=1s"])
        .await
        .expect(0, &[]);
    wait_for_point(&cluster, 0).await;
    let watch = client.watch(ScanRange::Key(WATCHED.into()), WatchOptions::default()).await.expect("a watch");
    save("cursor", &watch.cursor().expect("a cursor").to_bytes());
    redis(&cluster, &format!("SET {WATCHED} v\nDEL dump:1\nLPOP dump:list\n")).await;
    reads += &write_every_type(&cluster, "increment:").await;
    etcd(&cluster, "kv/put", json!({"key": "ZA==", "value": "NQ==", "lease": 7})).await;
    wait_for_point(&cluster, wait_for_point(&cluster, 0).await + 2).await;
    cluster.flotilla(&["backup", "schedule", "--remove"]).await.expect(0, &[]);
    save("reads", reads.as_bytes());
    save("replies", redis(&cluster, &reads).await.as_bytes());
    save(ETCD_KEYS, etcd_keys(&cluster, 0).await.as_bytes());
    save(PAST_ETCD_KEYS, etcd_keys(&cluster, PAST_REVISION).await.as_bytes());

    interrupt(&cluster, &client, locked).await;
    save("time", (now_ms() / 1000 + 2).to_string().as_bytes());
    let expected = ["time", "reads", "replies", ETCD_KEYS];
    tar("-czf", data, dir, &[expected, [PAST_ETCD_KEYS, "cursor", "node-1/data", "node-2/data"]].concat());
    // A restore compacts the history of a keyspace.
    tar("-czf", backup, dir, &[&expected[..], &["backup"]].concat());
}

fn read(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.dir().join(name)).expect("the archive has the file")
}

/// Starts nodes in a directory with the contents of `archive`, at the time at which it was recorded.
async fn start_from(archive: &Path) -> Cluster {
    let cluster = builder().start_uninitialised().await;
    cluster.kill9(NODES);
    NODES.iter().for_each(|node| cluster.node(*node).wipe());
    tar("-xzf", archive, cluster.dir(), &[]);
    let recorded_at: i64 = read(&cluster, "time").parse().expect("Unix seconds");
    let age = (now_ms() as i64 / 1000 - recorded_at).to_string();
    let library = tools::datefudge();
    let clock = [("LD_PRELOAD", library.to_str().expect("UTF-8")), ("DATEFUDGE", &age)];
    NODES.iter().for_each(|node| cluster.node(*node).start_with_env(&clock));
    cluster
}

async fn assert_data_and_finish(cluster: Cluster) {
    assert_eq!(redis(&cluster, &read(&cluster, "reads")).await, read(&cluster, "replies"));
    redis(&cluster, "RPUSH dump:list more\nHSET dump:hash more v\nINCR dump:count\n").await;
    for (name, revision) in [(PAST_ETCD_KEYS, PAST_REVISION), (ETCD_KEYS, 0)] {
        if cluster.dir().join(name).exists() {
            assert_eq!(etcd_keys(&cluster, revision).await, read(&cluster, name));
        }
    }
    if cluster.dir().join(ETCD_KEYS).exists() {
        etcd(&cluster, "lease/revoke", json!({"ID": 7})).await;
        assert_eq!(etcd_keys(&cluster, 0).await.matches("\"key\"").count(), 1, "only `a` has no lease");
    }
    cluster.finish().await;
}

async fn assert_resumes(archive: &Path) {
    let cluster = start_from(archive).await;
    cluster.wait_leader(0).await;
    let client = cluster.client().await;
    client.admin().configure("move-bytes-per-second", "0").await.expect("a cluster setting");
    cluster.wait_settled(&client).await;
    let cursor = fs::read(cluster.dir().join("cursor")).expect("the archive has the file");
    let from = Some(WatchCursor::from_bytes(&cursor).expect("a valid cursor"));
    let options = WatchOptions { from, ..WatchOptions::default() };
    let mut watch = client.watch(ScanRange::Key(WATCHED.into()), options).await.expect("a watch");
    let event = async { while !matches!(watch.next().await.expect("an item"), WatchItem::Event(_)) {} };
    timeout(WAIT_TIMEOUT, event).await.expect("the watch reports the write after its cursor");
    drop(watch);
    // The controller's leader makes up for skipped releases, and leaves the last step to the operator.
    let version = eventually("the cluster has the previous release's version", WAIT_TIMEOUT, async || {
        let version = cluster.config(&client).await.cluster_version;
        (version >= SUPPORTED.previous()).then_some(version).ok_or(format!("it has {version}"))
    })
    .await;
    let is_own_release = archive.parent().is_some_and(|dir| dir.ends_with(env!("CARGO_PKG_VERSION")));
    assert!(version == SUPPORTED.previous() || is_own_release, "{archive:?} has version {version}");
    cluster.flotilla(&["ctl", "finalize"]).await.expect(0, &[]);
    assert_eq!(cluster.config(&client).await.cluster_version, SUPPORTED.max);
    assert_data_and_finish(cluster).await;
}

async fn assert_restores(archive: &Path) {
    let cluster = start_from(archive).await;
    cluster.flotilla(&["init", "--shards=5", "--groups-per-node=0", "--replicas=0"]).await.expect(0, &[]);
    cluster.join(&cluster.client().await, &[(1, &[1])]).await;
    cluster.flotilla(&["restore", &cluster.dir().join("backup").display().to_string()]).await.expect(0, &[]);
    assert_data_and_finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_nodes_resume_and_their_backup_restores() {
    if let Some((data, backup)) = path_to_record(DATA).zip(path_to_record(BACKUP)) {
        Box::pin(record(&data, &backup)).await;
    }
    for archive in recorded(DATA) {
        Box::pin(assert_resumes(&archive)).await;
    }
    for archive in recorded(BACKUP) {
        Box::pin(assert_restores(&archive)).await;
    }
}
