//! Opening a data directory that is foreign, locked, corrupt or incomplete, and stopping replicas after
//! failures.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotilla_env::Environment;
use flotilla_raft_store::test_machine::{APPEND, FAIL, PUT, Query, QueryResponse, TestKv, command};
use flotilla_raft_store::{
    Disk, Group, GroupLimits, GroupOptions, ProposeError, ReadError, ReplicaId, RocksDisk, RocksOptions,
    Role, Store, StoreError, StoreOptions,
};
use flotilla_types::{ClusterId, GroupId, NodeId, WriteBatch};

use crate::common::disk::HookedDisk;
use crate::common::{
    CLUSTER, Node, TEST_TIMEOUT, crash_image, elect_sole_voter, eventually, found, open_store, replica,
    replica_dir, restart_single_node, start_single_node,
};

/// Returns the directory of a stopped node that has some commands in its log.
async fn populated_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    for _ in 0..100 {
        node.group.propose(command(APPEND, "a", vec![b'x'; 100])).await.expect("a write");
    }
    node.stop().await;
    dir
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_whose_live_database_is_missing_keeps_its_other_database() {
    let dir = populated_dir().await;
    let replica_path = replica_dir(dir.path(), 1);
    std::fs::rename(replica_path.join("db-1"), replica_path.join("db-2")).expect("rename");
    let store = open_store(dir.path()).expect("open");
    let options = GroupOptions::<TestKv>::new(replica(1), ());
    let error = Group::open(options, &store, &Environment::real()).await.expect_err("the replica is corrupt");
    assert!(error.to_string().contains("db-1 is missing"), "{error}");
    assert!(replica_path.join("db-2/CURRENT").exists(), "the only copy of the data was deleted");
}

/// Returns the newest non-empty WAL file of the log database.
fn newest_wal(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir.join("log")).expect("list").map(|entry| entry.expect("entry").path());
    let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let non_empty = logs.filter(|path| path.metadata().expect("metadata").len() > 0);
    non_empty.max().expect("a WAL")
}

/// Returns a file's length. For a WAL file that was not recycled, this is the end of its last record.
fn file_len(path: &Path) -> u64 {
    path.metadata().expect("metadata").len()
}

fn flip_bit(path: &Path, at: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path).expect("open");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("read");
    file.write_all_at(&[byte[0] ^ 0x10], at).expect("write");
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_or_foreign_directory_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open_store(dir.path()).expect("a new directory");
    let identity = *store.identity();
    let error = open_store(dir.path()).expect_err("in use");
    assert!(matches!(error, StoreError::Locked { .. }) && error.to_string().contains("LOCK"), "{error}");
    drop(store);
    let other = StoreOptions::new(dir.path(), CLUSTER, NodeId(2));
    let error = Store::open(other, &Environment::real()).expect_err("another node");
    assert!(error.to_string().contains("node 1") && error.to_string().contains("node 2"), "{error}");
    let other = StoreOptions::new(dir.path(), ClusterId(1), NodeId(1));
    assert!(matches!(Store::open(other, &Environment::real()), Err(StoreError::IdentityMismatch { .. })));
    assert_eq!(open_store(dir.path()).expect("the owning node opens it").identity(), &identity);
    std::fs::remove_file(dir.path().join("identity")).expect("remove");
    let error = open_store(dir.path()).expect_err("the identity file is missing");
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("empty data directory"), "{error}");
    let file = dir.path().join("file");
    std::fs::write(&file, "x").expect("write");
    assert!(matches!(open_store(&file), Err(StoreError::Io { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_wal_is_detected() {
    let dir = populated_dir().await;
    let wal = newest_wal(dir.path());
    let size = file_len(&wal);
    for eighth in 1..8 {
        let image = crash_image(dir.path());
        let copy = image.path().join("log").join(wal.file_name().expect("a name"));
        flip_bit(&copy, size * eighth / 8);
        let error = open_store(image.path()).expect_err("the WAL is corrupt");
        assert!(matches!(error, StoreError::LogCorrupted { .. } | StoreError::Corrupt { .. }), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_corruption_is_detected_when_sync_marker_lags() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    let marker = std::fs::read(dir.path().join("mark")).expect("read the sync marker");
    for _ in 0..100 {
        node.group.propose(command(PUT, "a", vec![b'x'; 3000])).await.expect("a write");
    }
    node.stop().await;
    std::fs::write(dir.path().join("mark"), &marker).expect("write");
    open_store(crash_image(dir.path()).path()).expect("nothing is lost");
    let wal = newest_wal(dir.path());
    for eighth in 1..7 {
        let image = crash_image(dir.path());
        let copy = image.path().join("log").join(wal.file_name().expect("a name"));
        flip_bit(&copy, file_len(&wal) * eighth / 8);
        let error = open_store(image.path()).expect_err("the WAL is corrupt");
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("empty data directory"), "{error}");
    }
}

#[test]
fn bad_wal_record_is_corruption_unless_last() {
    for is_last in [true, false] {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = RocksDisk::new(&RocksOptions::default());
        let open = || disk.open_log(&dir.path().join("log"));
        let log = open().expect("a new log");
        let write = |key: &'static str, bytes| {
            let mut batch = WriteBatch::default();
            batch.put(key, vec![b'x'; bytes]);
            log.write(batch).expect("a write");
        };
        write("small", 10);
        let end = file_len(&newest_wal(dir.path()));
        // This record spans several WAL blocks. Only its first fragment is corrupted below.
        write("large", 100_000);
        if !is_last {
            write("later", 10);
        }
        drop(log);
        flip_bit(&newest_wal(dir.path()), end + 100);
        match open() {
            Ok(log) if is_last => {
                let present = [b"small", b"large"].map(|key| log.get(key).expect("reads").is_some());
                assert_eq!(present, [true, false]);
            }
            Err(error) if !is_last => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}"),
            Ok(_) => panic!("the log opened although an fsynced write was lost"),
            Err(error) => panic!("a torn tail was reported as corruption: {error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_tail_opens_but_lost_synced_write_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.append_times(20).await;
    // After a power loss the sync marker may lag, and the WAL may end in the middle of a record.
    let marker = std::fs::read(dir.path().join("mark")).expect("read the sync marker");
    node.append_times(20).await;
    let image = crash_image(dir.path());
    node.stop().await;
    let log = std::fs::File::options().write(true).open(newest_wal(image.path())).expect("open");
    let size = file_len(&newest_wal(image.path()));
    log.set_len(size - 7).expect("truncate");
    assert!(
        matches!(open_store(image.path()), Err(StoreError::LogCorrupted { .. })),
        "the sync marker covers the truncated batch"
    );
    std::fs::write(image.path().join("mark"), &marker).expect("write");
    let restarted = restart_single_node(image.path(), &GroupLimits::default()).await;
    let Ok(QueryResponse::Value(Some(value))) = restarted.group.read(Query::Get("a")).await else {
        panic!("no value")
    };
    assert!((20..=40).contains(&value.len()), "{}", value.len());
    restarted.stop().await;
}

/// The data can be ahead of the local log, because a quorum of other members can commit entries that this
/// disk failed to write. On open, the log restarts after the applied index. That is past the last snapshot,
/// so a new snapshot is needed: a follower could not continue from the old one.
#[tokio::test(flavor = "multi_thread")]
async fn data_ahead_of_log_triggers_snapshot_on_open() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let limits = GroupLimits { snapshot_entries: 30, ..GroupLimits::default() };
    let node = start_single_node(dir.path(), &limits).await;
    node.append_times(35).await;
    eventually("there is a snapshot", || node.group.status().snapshot.is_some()).await;
    let short_log_image = crash_image(dir.path());
    // Too few writes to trigger another snapshot on their own.
    node.append_times(5).await;
    let applied = node.group.status().raft_state.applied;
    node.stop().await;
    std::fs::remove_dir_all(dir.path().join("log")).expect("remove");
    for part in ["log", "mark"] {
        std::fs::rename(short_log_image.path().join(part), dir.path().join(part)).expect("rename");
    }
    let restarted = Node::start(dir.path(), &limits).await;
    eventually("the log is purged up to the applied index", || restarted.group.status().purged >= applied)
        .await;
    eventually("a snapshot covers the applied index", || restarted.group.status().snapshot >= applied).await;
    eventually("the replica is the leader", || restarted.group.is_leader()).await;
    assert_eq!(restarted.group.read(Query::Get("a")).await, Ok(found(vec![b'x'; 40])));
    restarted.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_crash() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.append_times(100).await;
    let image = crash_image(dir.path());
    let restarted = restart_single_node(image.path(), &GroupLimits::default()).await;
    let result = restarted.group.read(Query::Get("a")).await;
    assert_eq!(result, Ok(found(vec![b'x'; 100])));
    restarted.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_missing_data_or_log_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let limits = GroupLimits { snapshot_entries: 10, keep_entries: 1, ..GroupLimits::default() };
    let node = start_single_node(dir.path(), &limits).await;
    node.append_times(50).await;
    eventually("the log is purged", || node.group.status().purged > Some(10)).await;
    node.stop().await;
    let image = crash_image(dir.path());
    std::fs::remove_dir_all(replica_dir(image.path(), 1)).expect("remove");
    let store = open_store(image.path()).expect("the store");
    let options = || GroupOptions::<TestKv>::new(replica(1), ());
    let env = Environment::real();
    let error = Group::open(options(), &store, &env).await.expect_err("no data");
    assert!(matches!(error, StoreError::Corrupt { .. }) && error.to_string().contains("g1-i1-m1"), "{error}");
    store.destroy_replica(replica(1)).await.expect("destroy");
    drop(store);
    let store = open_store(image.path()).expect("the store");
    assert_eq!(store.replicas().expect("list"), []);
    let error =
        Group::open(options(), &store, &env).await.expect_err("a destroyed replica cannot be recreated");
    assert!(matches!(error, StoreError::Destroyed(id) if id == replica(1)), "{error}");
    let data = replica_dir(image.path(), 2);
    std::fs::create_dir_all(&data).expect("create");
    let current = replica_dir(dir.path(), 1).join("CURRENT");
    std::fs::copy(current, data.join("CURRENT")).expect("copy");
    let options = GroupOptions::<TestKv>::new(replica(2), ());
    let error = Group::open(options, &store, &env).await.expect_err("no log");
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("remove the affected replica"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_sharing_a_log_are_isolated() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    let env = Environment::real();
    let other = ReplicaId { gid: GroupId(2), ..replica(7) };
    let options = || GroupOptions::<TestKv>::new(other, ());
    let group = Group::open(options(), &node.store, &env).await.expect("another group");
    let opened_twice = Group::open(options(), &node.store, &env).await;
    assert!(matches!(opened_twice, Err(StoreError::AlreadyOpen(id)) if id == other));
    elect_sole_voter(&group).await;
    for _ in 0..30 {
        let (one, two) = tokio::join!(
            node.group.propose(command(APPEND, "a", "1")),
            group.propose(command(APPEND, "a", "2"))
        );
        one.and(two).expect("both writes");
    }
    assert_eq!(node.store.replicas().expect("list"), [replica(1), other]);
    group.shutdown().await;
    drop(group);
    node.store.destroy_replica(other).await.expect("destroy");
    assert_eq!(node.store.replicas().expect("list"), [replica(1)]);
    let result = node.group.read(Query::Get("a")).await;
    assert_eq!(result, Ok(found(vec![b'1'; 30])));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_error_stops_replica_with_reason() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.group.propose(command(APPEND, "a", "1")).await.expect("a write");
    let result = node.group.propose(command(FAIL, "a", "")).await;
    assert!(matches!(result, Err(ProposeError::Unknown(_))), "{result:?}");
    let reason = node.group.stopped().await;
    assert!(reason.contains("told to fail"), "{reason}");
    assert_eq!(node.group.watch().borrow().role, Role::Stopped);
    assert_eq!(node.group.propose(command(APPEND, "a", "2")).await, Err(ProposeError::Stopped));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_during_read_stops_replica() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.group.propose(command(PUT, "a", "x")).await.expect("a write");
    assert!(!node.group.is_corrupt());
    let failed = node.group.read(Query::Fail).await.expect_err("the query reports corruption");
    assert!(failed.to_string().contains("told to fail"), "{failed}");
    let reason = tokio::time::timeout(TEST_TIMEOUT, node.group.stopped()).await.expect("the replica stops");
    assert!(reason.contains("told to fail"), "{reason}");
    assert!(node.group.is_corrupt());
    assert_eq!(node.group.read(Query::Get("a")).await, Err(ReadError::Stopped));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_write_failure_stops_replicas_permanently() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let fails = Arc::new(AtomicBool::new(false));
    let failing = {
        let fails = fails.clone();
        move || match fails.load(Ordering::Relaxed) {
            true => Err(io::Error::other("I/O error (injected)")),
            false => Ok(()),
        }
    };
    let mut options = StoreOptions::new(dir.path(), CLUSTER, NodeId(1));
    options.disk = Arc::new(HookedDisk::new(failing));
    let env = Environment::real();
    let store = Store::open(options, &env).expect("store");
    let group = Group::<TestKv>::open(GroupOptions::new(replica(1), ()), &store, &env).await.expect("group");
    elect_sole_voter(&group).await;
    group.propose(command(APPEND, "a", "1")).await.expect("a write");
    fails.store(true, Ordering::Relaxed);
    let result = group.propose(command(APPEND, "a", "2")).await;
    assert!(matches!(result, Err(ProposeError::Unknown(_))), "{result:?}");
    fails.store(false, Ordering::Relaxed);
    // The node watches the store for this failure, because an idle replica would never notice it.
    let reason =
        tokio::time::timeout(TEST_TIMEOUT, store.poisoned()).await.expect("the store reports the failure");
    assert!(reason.contains("I/O error (injected)"), "{reason}");
    let reason = group.stopped().await;
    assert!(reason.contains("I/O error (injected)"), "{reason}");
    assert_eq!(group.propose(command(APPEND, "a", "3")).await, Err(ProposeError::Stopped));
    group.shutdown().await;
    drop(group);
    let error =
        Group::<TestKv>::open(GroupOptions::new(replica(2), ()), &store, &env).await.expect_err("poisoned");
    assert!(error.to_string().contains("open replica"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn log_write_without_space_is_repeated_until_it_is_durable() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let failures = Arc::new(AtomicU64::new(0));
    let full = {
        let failures = failures.clone();
        move || match failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
        {
            Ok(_) => Err(io::ErrorKind::StorageFull.into()),
            Err(_) => Ok(()),
        }
    };
    let disk = Arc::new(HookedDisk::new(full));
    let options = StoreOptions { disk, ..StoreOptions::new(dir.path(), CLUSTER, NodeId(1)) };
    let limits = GroupLimits::default();
    start_single_node(dir.path(), &limits).await.stop().await;
    for expected in ["1", "11"] {
        let node = Node::start_on(options.clone(), None, &limits).await;
        eventually("the replica is the leader", || node.group.is_leader()).await;
        failures.store(2, Ordering::Relaxed);
        node.group.propose(command(APPEND, "a", "1")).await.expect("a write");
        assert_eq!(failures.load(Ordering::Relaxed), 0);
        assert_eq!(node.group.read(Query::Get("a")).await, Ok(found(expected)));
        node.stop().await;
    }

    let node = Node::start_on(options, None, &limits).await;
    eventually("the replica is the leader", || node.group.is_leader()).await;
    failures.store(u64::MAX, Ordering::Relaxed);
    node.store.stop_waiting_for_space();
    let write = tokio::time::timeout(TEST_TIMEOUT, node.group.propose(command(APPEND, "a", "1"))).await;
    assert!(write.expect("a node that shuts down does not wait for space").is_err());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_reopens_in_same_process() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    node.group.propose(command(APPEND, "a", "1")).await.expect("a write");
    let old = node.group.clone();
    old.shutdown().await;
    assert!(matches!(old.read_local(Query::Get("a")), Err(ReadError::Failed(_))));
    let options = GroupOptions::<TestKv>::new(replica(1), ());
    let restarted = Group::open(options, &node.store, &Environment::real()).await.expect("open again");
    eventually("the replica is the leader", || restarted.is_leader()).await;
    assert_eq!(restarted.read(Query::Get("a")).await, Ok(found("1")));
    restarted.shutdown().await;
    drop((restarted, old));
    node.stop().await;
}
