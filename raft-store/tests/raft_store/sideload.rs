//! Sideloaded SSTs: on each replica, the log and the data database share one file, even with a lagging
//! follower, a slow log or a crash.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_raft_store::test_machine::{
    APPEND, Command, FILL, FILL_SIDELOADED, FILL_VALUE_BYTES, PUT, Query, QueryResponse, TestKv, command,
    incompressible_bytes,
};
use flotilla_raft_store::{Group, GroupLimits, GroupOptions, ProposeError, ReadError, Store, StoreOptions};
use flotilla_types::NodeId;
use flotilla_types::limits::COMMAND_BYTES_MAX;

use crate::common::disk::HookedDisk;
use crate::common::{
    CLUSTER, Cluster, Node, TEST_TIMEOUT, crash_image, eventually, replica, start_single_node,
};

/// The number of key-value pairs in a command that is large enough to be sideloaded.
const PAIRS: usize = 300;

fn limits() -> GroupLimits {
    GroupLimits { sideload_bytes_min: 10 * FILL_VALUE_BYTES, keep_entries: 0, ..GroupLimits::default() }
}

fn fill(key: &str, pairs: usize) -> Command {
    command(FILL, key, vec![0; pairs])
}

/// Returns the sideloaded SSTs of a node's log, each with its hard link count.
fn log_ssts(dir: &Path) -> Vec<(PathBuf, u64)> {
    let files =
        std::fs::read_dir(dir.join("log/tables")).expect("list").map(|file| file.expect("file").path());
    files.map(|path| (path.clone(), path.metadata().map_or(0, |file| file.nlink()))).collect()
}

fn assert_one_shared_sst(dir: &Path) {
    let ssts = log_ssts(dir);
    assert!(matches!(ssts[..], [(_, 2..)]), "the log and the data database must share one file: {ssts:?}");
}

fn count(node: &Node, prefix: &'static str) -> Result<QueryResponse, ReadError> {
    node.group.read_local(Query::Count(prefix))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_writes_sideloaded_sst_once() {
    let mut cluster = Cluster::start(3, limits()).await;
    cluster.propose(command(PUT, "before", "1")).await;
    let leader = cluster.leader().await.n;
    let propose =
        async |key| cluster.nodes[&leader].group.propose_bulk(fill(key, PAIRS)).await.expect("applied");
    let big = PAIRS as u64;
    let response = propose("a").await;
    assert_eq!((response.applied, response.bytes), (2, big));
    // The next command sees the ingested keys.
    let grown = cluster.propose(command(APPEND, "a/000007", "more")).await;
    assert_eq!(grown.bytes, FILL_VALUE_BYTES as u64 + 4);
    for n in 1..=3 {
        cluster.wait_caught_up(n, leader).await;
        assert_eq!(count(&cluster.nodes[&n], "a/").expect("reads"), QueryResponse::Count(PAIRS));
        assert_one_shared_sst(&cluster.dir(n));
    }
    // A follower that was offline receives the SST from the leader's log.
    let offline = leader % 3 + 1;
    cluster.kill(offline).await;
    let propose =
        async |key| cluster.nodes[&leader].group.propose_bulk(fill(key, PAIRS)).await.expect("applied");
    propose("b").await;
    // A command with few pairs is not sideloaded.
    cluster.nodes[&leader].group.propose_bulk(fill("few", 9)).await.expect("applied");
    assert_eq!(log_ssts(&cluster.dir(leader)).len(), 2);
    cluster.start_node(offline).await;
    cluster.wait_caught_up(offline, leader).await;
    for (prefix, pairs) in [("a/", PAIRS), ("b/", PAIRS), ("few/", 9)] {
        assert_eq!(count(&cluster.nodes[&offline], prefix).expect("reads"), QueryResponse::Count(pairs));
    }
    // Purging the entries deletes the log's links to the SSTs, but the data remains.
    cluster.nodes[&offline].group.snapshot_now().await.expect("a snapshot");
    eventually("the log's SSTs are deleted", || log_ssts(&cluster.dir(offline)).is_empty()).await;
    assert_eq!(count(&cluster.nodes[&offline], "a/").expect("reads"), QueryResponse::Count(PAIRS));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_with_slow_log_writes_sst_once() {
    let mut cluster = Cluster::start(3, limits()).await;
    let leader = cluster.leader().await.n;
    let slow = leader % 3 + 1;
    let gate = Arc::new(tokio::sync::Mutex::new(()));
    let passed = gate.clone();
    cluster.kill(slow).await;
    cluster.disk = Some(Arc::new(HookedDisk::new(move || {
        drop(futures::executor::block_on(passed.lock()));
        Ok(())
    })));
    cluster.start_node(slow).await;
    cluster.propose(command(PUT, "before", "1")).await;
    cluster.wait_caught_up(slow, leader).await;

    let closed = gate.lock().await;
    let leading = &cluster.nodes[&leader].group;
    let lagging = &cluster.nodes[&slow].group;
    leading.propose_bulk(fill("a", PAIRS)).await.expect("the other two replicas form a quorum");
    let sst_index = leading.status().last_log;
    cluster.propose(command(PUT, "after", "1")).await;
    eventually("the slow replica learns the commit index", || {
        lagging.status().raft_state.committed >= sst_index
    })
    .await;
    drop(closed);
    cluster.wait_caught_up(slow, leader).await;
    assert_eq!(count(&cluster.nodes[&slow], "a/").expect("reads"), QueryResponse::Count(PAIRS));
    assert_one_shared_sst(&cluster.dir(slow));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entry_is_a_file_that_is_replicated_and_purged() {
    let limits = GroupLimits { command_bytes_max: 32 << 20, snapshot_log_bytes: 1 << 30, ..limits() };
    let mut cluster = Cluster::start(3, limits).await;
    let leader = cluster.leader().await.n;
    let offline = leader % 3 + 1;
    // Release 0.1.0 can read an entry of this size, so it must stay in the database.
    cluster.propose(command(PUT, "ordinary", vec![1; COMMAND_BYTES_MAX - 64])).await;
    assert_eq!(log_ssts(&cluster.dir(leader)), []);
    cluster.kill(offline).await;
    let value = Bytes::from(incompressible_bytes(1, (24 << 20) + 1));
    cluster.propose(command(PUT, "large", value.clone())).await;
    // The entry exceeds the entry cache, so the leader reads it from its file.
    cluster.start_node(offline).await;
    let has_value = |node: &Node| matches!(node.group.read_local(Query::Get("large")), Ok(QueryResponse::Value(Some(it))) if it == value);
    eventually("the follower catches up", || has_value(&cluster.nodes[&offline])).await;
    for n in [leader, offline] {
        let files = log_ssts(&cluster.dir(n));
        assert!(matches!(&files[..], [(path, 1)] if path.extension().is_some()), "{files:?}");
    }
    cluster.nodes[&offline].group.snapshot_now().await.expect("a snapshot");
    eventually("the file is deleted", || log_ssts(&cluster.dir(offline)).is_empty()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sideloaded_command_without_sst_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &limits()).await;
    let error =
        node.group.propose(command(FILL_SIDELOADED, "a", "")).await.expect_err("the command has no SST");
    assert!(matches!(error, ProposeError::Invalid(_)), "{error}");
    node.group.propose(command(PUT, "a", "1")).await.expect("the group still accepts writes");
    node.stop().await;
}

/// A crash keeps the log's SSTs but loses the data database's unflushed writes, which here are all of them.
#[tokio::test(flavor = "multi_thread")]
async fn crash_recovery_reingests_ssts_and_detects_corruption() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &limits()).await;
    for key in ["a", "b"] {
        node.group.propose_bulk(fill(key, PAIRS)).await.expect("applied");
        node.group.propose(command(APPEND, &format!("{key}/000003"), "more")).await.expect("applied");
    }
    // No read touches this SST's keys, so it is still in the ingest queue at the crash.
    node.group.propose_bulk(fill("c", PAIRS)).await.expect("applied");
    let image = crash_image(dir.path());
    let corrupt = crash_image(dir.path());
    node.stop().await;

    let restarted = Node::start(image.path(), &limits()).await;
    restarted.group.wait_for_leader(TEST_TIMEOUT).await.expect("a leader");
    eventually("all commands are applied", || restarted.group.machine().applied() == 5).await;
    for prefix in ["a/", "b/", "c/"] {
        assert_eq!(count(&restarted, prefix).expect("reads"), QueryResponse::Count(PAIRS));
    }
    let Ok(QueryResponse::Value(Some(value))) = restarted.group.read_local(Query::Get("a/000003")) else {
        panic!("the key is missing")
    };
    assert_eq!(value.len(), FILL_VALUE_BYTES + 4, "the append is applied exactly once");
    restarted.stop().await;

    // A corrupt SST must keep the replica from opening.
    let (path, _) = log_ssts(corrupt.path()).pop().expect("an SST");
    let file = std::fs::File::options().read(true).write(true).open(path).expect("open");
    file.write_all_at(b"?", 5000).expect("write");
    drop(file);
    let env = Environment::real();
    let store = Store::open(StoreOptions::new(corrupt.path(), CLUSTER, NodeId(1)), &env)
        .expect("the log database is intact");
    let options = GroupOptions::<TestKv> { limits: limits(), ..GroupOptions::new(replica(1), ()) };
    let error = Group::open(options, &store, &env).await.expect_err("an entry cannot be applied");
    assert!(error.to_string().contains("fails its checksum"), "{error}");
}
