//! Rows that come beside their command: one file for the log and the rows of each replica, whatever happens in between.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_raft_store::test_machine::{
    APPEND, Answer, Command, FILL, FILL_ROW_BYTES, FILLED, Kv, PUT, Query, command,
};
use flotilla_raft_store::{Group, GroupLimits, GroupOptions, ProposeError, ReadError, Store, StoreOptions};
use flotilla_types::NodeId;

use crate::common::disk::HookedDisk;
use crate::common::{CLUSTER, Cluster, Node, PATIENCE, crash_image, eventually, replica, single};

/// Rows of one command.
const ROWS: usize = 300;

fn limits() -> GroupLimits {
    GroupLimits { bulk_bytes_min: 10 * FILL_ROW_BYTES, keep_entries: 0, ..GroupLimits::default() }
}

fn fill(key: &str, rows: usize) -> Command {
    command(FILL, key, vec![0; rows])
}

/// The tables of a node's log, each with how many names its file has.
fn tables(dir: &Path) -> Vec<(PathBuf, u64)> {
    let files =
        std::fs::read_dir(dir.join("log/tables")).expect("list").map(|file| file.expect("file").path());
    files.map(|path| (path.clone(), path.metadata().map_or(0, |file| file.nlink()))).collect()
}

fn assert_one_shared_table(dir: &Path) {
    let tables = tables(dir);
    assert!(matches!(tables[..], [(_, 2..)]), "the log and the rows are to share one file: {tables:?}");
}

fn count(node: &Node, prefix: &'static str) -> Result<Answer, ReadError> {
    node.group.read_local(Query::Count(prefix))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_has_the_rows_and_wrote_them_once() {
    let mut cluster = Cluster::start(3, limits()).await;
    cluster.propose(command(PUT, "before", "1")).await;
    let leader = cluster.leader().await.n;
    let propose =
        async |key| cluster.nodes[&leader].group.propose_rows(fill(key, ROWS)).await.expect("applied");
    let (big, response) = (ROWS as u64, propose("a").await);
    assert_eq!((response.applied, response.bytes), (2, big));
    // The next command sees them.
    let grown = cluster.propose(command(APPEND, "a/000007", "more")).await;
    assert_eq!(grown.bytes, FILL_ROW_BYTES as u64 + 4);
    for n in 1..=3 {
        cluster.caught_up(n, leader).await;
        assert_eq!(count(&cluster.nodes[&n], "a/").expect("reads"), Answer::Count(ROWS));
        assert_one_shared_table(&cluster.dir(n));
    }
    // One that was away gets them from another's log.
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    let propose =
        async |key| cluster.nodes[&leader].group.propose_rows(fill(key, ROWS)).await.expect("applied");
    propose("b").await;
    // Few rows travel in the command.
    cluster.nodes[&leader].group.propose_rows(fill("few", 9)).await.expect("applied");
    assert_eq!(tables(&cluster.dir(leader)).len(), 2);
    cluster.start_node(away).await;
    cluster.caught_up(away, leader).await;
    for (prefix, rows) in [("a/", ROWS), ("b/", ROWS), ("few/", 9)] {
        assert_eq!(count(&cluster.nodes[&away], prefix).expect("reads"), Answer::Count(rows));
    }
    // They leave the log with their entries, and stay.
    cluster.nodes[&away].group.snapshot_now().await.expect("a snapshot");
    eventually("the tables leave the log", || tables(&cluster.dir(away)).is_empty()).await;
    assert_eq!(count(&cluster.nodes[&away], "a/").expect("reads"), Answer::Count(ROWS));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_log_lags_behind_the_commit_writes_them_once_too() {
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
    cluster.caught_up(slow, leader).await;

    let closed = gate.lock().await;
    let (leading, lagging) = (&cluster.nodes[&leader].group, &cluster.nodes[&slow].group);
    leading.propose_rows(fill("a", ROWS)).await.expect("the others are a majority");
    let table = leading.status().last_log;
    cluster.propose(command(PUT, "after", "1")).await;
    eventually("it hears of the commit", || lagging.watch().borrow().committed >= table).await;
    drop(closed);
    cluster.caught_up(slow, leader).await;
    assert_eq!(count(&cluster.nodes[&slow], "a/").expect("reads"), Answer::Count(ROWS));
    assert_one_shared_table(&cluster.dir(slow));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_its_rows_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = single(dir.path(), &limits()).await;
    let error = node.group.propose(command(FILLED, "a", "")).await.expect_err("nothing came with it");
    assert!(matches!(error, ProposeError::Invalid(_)), "{error}");
    node.group.propose(command(PUT, "a", "1")).await.expect("it goes on");
    node.stop().await;
}

/// A crash leaves the tables, and of the rows what was flushed: here nothing.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_the_same_tables_come_again() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = single(dir.path(), &limits()).await;
    for key in ["a", "b"] {
        node.group.propose_rows(fill(key, ROWS)).await.expect("applied");
        node.group.propose(command(APPEND, &format!("{key}/000003"), "more")).await.expect("applied");
    }
    // Nobody has needed the rows of this one: it is not with the others yet.
    node.group.propose_rows(fill("c", ROWS)).await.expect("applied");
    let image = crash_image(dir.path());
    let rotten = crash_image(dir.path());
    node.stop().await;

    let again = Node::start(1, image.path(), None, &limits()).await;
    again.group.wait_for_leader(PATIENCE).await.expect("a leader");
    eventually("all is applied", || again.group.machine().applied() == 5).await;
    for prefix in ["a/", "b/", "c/"] {
        assert_eq!(count(&again, prefix).expect("reads"), Answer::Count(ROWS));
    }
    let Ok(Answer::Value(Some(row))) = again.group.read_local(Query::Get("a/000003")) else {
        panic!("a row")
    };
    assert_eq!(row.len(), FILL_ROW_BYTES + 4, "what was appended came once");
    again.stop().await;

    // A table that has rotted is no table.
    let (path, _) = tables(rotten.path()).pop().expect("a table");
    let file = std::fs::File::options().read(true).write(true).open(path).expect("open");
    file.write_all_at(b"?", 5000).expect("write");
    drop(file);
    let env = Environment::real();
    let store =
        Store::open(StoreOptions::new(rotten.path(), CLUSTER, NodeId(1)), &env).expect("the rest is sound");
    let options = GroupOptions::<Kv> { limits: limits(), ..GroupOptions::new(replica(1), ()) };
    let error = Group::open(options, &store, &env).await.expect_err("an entry cannot be applied");
    assert!(error.to_string().contains("is damaged"), "{error}");
}
