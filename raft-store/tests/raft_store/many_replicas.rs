//! The memory and the disk space of a node do not grow with its replicas, or with data beyond its cache.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_raft_store::test_machine::{PUT, TestKv, command, incompressible_bytes};
use flotilla_raft_store::{
    DataEngine, Disk, Group, GroupLimits, GroupOptions, ProposeError, ReplicaId, RocksDisk, RocksOptions,
    Store, StoreOptions,
};
use flotilla_resources::memory::MemoryBudget;
use flotilla_types::{GroupId, NodeId, WriteBatch};
use futures::FutureExt;

use crate::common::{CLUSTER, TEST_TIMEOUT, elect_sole_voter, eventually, replica};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

fn open_databases(disk: &RocksDisk, dir: &Path, count: usize) -> Vec<Arc<dyn DataEngine>> {
    (0..count).map(|n| disk.open_data(&dir.join(n.to_string())).expect("a database")).collect()
}

fn disk_with_write_buffers(write_buffer_bytes: usize) -> RocksDisk {
    RocksDisk::new(&RocksOptions { write_buffer_bytes, ..RocksOptions::default() })
}

/// Writes one pair like apply does.
async fn put(db: &dyn DataEngine, key: u64, len: usize) {
    if let Some(wait) = db.wait_for_memory() {
        tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the write buffers get space");
    }
    let mut batch = WriteBatch::default();
    batch.put(key.to_be_bytes().to_vec(), vec![key as u8; len]);
    db.write(batch).expect("a write");
}

fn files(dir: &Path) -> impl Iterator<Item = std::fs::DirEntry> + use<> {
    std::fs::read_dir(dir).expect("a directory").flatten()
}

#[test]
fn empty_databases_take_little_memory_and_disk_space() {
    const DATABASES: usize = 32;
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(&RocksOptions::default());
    let _databases = open_databases(&disk, dir.path(), DATABASES);
    let memory = disk.stats().write_buffer_bytes as usize;
    assert!((1..DATABASES * 256 * KIB).contains(&memory), "{memory} bytes of memtables");
    // Preallocated space does not show in a file's length.
    let blocks: u64 = files(&dir.path().join("0")).map(|file| file.metadata().unwrap().blocks()).sum();
    assert!(blocks * 512 < 256 * KIB as u64, "{blocks} blocks");
}

#[tokio::test]
async fn large_values_in_many_databases_stay_within_the_write_buffer_budget() {
    const BUDGET: usize = 4 * MIB;
    let dir = tempfile::tempdir().unwrap();
    let disk = disk_with_write_buffers(BUDGET);
    let databases = open_databases(&disk, dir.path(), 24);
    for (key, db) in (0..).zip(&databases) {
        put(&**db, key, MIB).await;
        // A write may overshoot, and a generation is counted twice while it is written back.
        let used = disk.stats().write_buffer_bytes as usize;
        assert!(used <= 3 * BUDGET, "{used} bytes after {key} writes");
    }
    eventually("the idle databases release their writes", || {
        disk.stats().write_buffer_bytes <= BUDGET as u64
    })
    .await;
    for (key, db) in (0u64..).zip(&databases) {
        assert!(db.latest_reader().get(&key.to_be_bytes()).unwrap() == Some(vec![key as u8; MIB].into()));
    }
    drop(databases);
    assert_eq!(disk.stats().write_buffer_bytes, 0);
}

#[tokio::test]
async fn idle_databases_do_not_make_a_busy_one_flush_small_ssts() {
    let dir = tempfile::tempdir().unwrap();
    let disk = disk_with_write_buffers(16 * MIB);
    let databases = open_databases(&disk, dir.path(), 5);
    // These fill the memtables' half of the budget, and then get no more writes.
    for db in &databases[1..] {
        put(&**db, 0, 2 * MIB).await;
        drop(db.snapshot());
    }
    for key in 0..12 * MIB / (16 * KIB) {
        put(&*databases[0], key as u64, 16 * KIB).await;
    }
    let ssts = || {
        let files = files(&dir.path().join("0"));
        files.filter(|file| file.path().extension().is_some_and(|it| it == "sst")).collect::<Vec<_>>()
    };
    eventually("the busy database flushes", || databases[0].stats().level0_files > 0).await;
    assert!(ssts().len() <= 6, "{:?}", ssts());
    let flushed = databases[1..].iter().filter(|db| db.stats().level0_files > 0).count();
    assert!(flushed > 0, "no idle database released its memory");
}

#[tokio::test]
async fn writers_do_not_wait_for_memtables_that_only_a_scan_holds() {
    let dir = tempfile::tempdir().unwrap();
    let disk = disk_with_write_buffers(2 * MIB);
    let databases = open_databases(&disk, dir.path(), 8);
    let mut readers = Vec::new();
    for db in &databases[1..] {
        put(&**db, 0, 600 * KIB).await;
        readers.push(db.latest_reader());
    }
    let mut scans = Vec::new();
    for (db, reader) in databases[1..].iter().zip(&readers) {
        put(&**db, 1, 600 * KIB).await;
        scans.push(reader.scan(b"", b""));
        db.flush().unwrap();
    }
    for key in 0..20 {
        put(&*databases[0], key, 300 * KIB).await;
    }
    assert!(scans.into_iter().all(|scan| scan.count() == 2));
}

/// Starts `count` groups with one member each on one node, and waits until all have a leader.
async fn start_groups(dir: &Path, count: u64, limits: GroupLimits) -> Vec<Group<TestKv>> {
    // This leaves 2 MiB for proposals.
    let env = Environment { memory: MemoryBudget::new(32 * MIB), ..Environment::real() };
    let store = Store::open(StoreOptions::new(dir, CLUSTER, NodeId(1)), &env).expect("a store");
    let mut groups = Vec::new();
    for gid in 1..=count {
        // Member 4 does not take its first snapshot early.
        let id = ReplicaId { gid: GroupId(gid), ..replica(4) };
        let options = GroupOptions { limits: limits.clone(), ..GroupOptions::new(id, ()) };
        let group = Group::<TestKv>::open(options, &store, &env).await.expect("a group");
        elect_sole_voter(&group).await;
        groups.push(group);
    }
    groups
}

#[tokio::test]
async fn groups_share_one_limit_on_proposals_but_each_may_queue_a_small_one() {
    let dir = tempfile::tempdir().unwrap();
    let groups =
        start_groups(dir.path(), 3, GroupLimits { queue_bytes_max: MIB, ..GroupLimits::default() }).await;
    let propose = |group: usize, len| Box::pin(groups[group].propose(command(PUT, "key", vec![1; len])));
    // The runtime has one thread, so nothing commits between these polls.
    let mut queued = [propose(0, MIB - KIB), propose(1, MIB - KIB), propose(2, 64 * KIB)];
    assert!(queued.iter_mut().all(|proposal| proposal.now_or_never().is_none()));
    let refused = propose(2, 512 * KIB).now_or_never();
    assert!(matches!(refused, Some(Err(ProposeError::Overloaded { .. }))), "{refused:?}");
    for proposal in queued {
        proposal.await.unwrap();
    }
    propose(2, 512 * KIB).await.unwrap();
    for group in &groups {
        group.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_snapshot_early_when_their_logs_together_exceed_the_limit() {
    const INTERVAL_BYTES: usize = 64 * KIB;
    let dir = tempfile::tempdir().unwrap();
    let limits = GroupLimits { snapshot_log_bytes: INTERVAL_BYTES as u64, ..GroupLimits::default() };
    let groups = start_groups(dir.path(), 24, limits).await;
    for group in &groups {
        group.propose(command(PUT, "key", incompressible_bytes(1, INTERVAL_BYTES / 8 * 7))).await.unwrap();
    }
    // The limit of 16 intervals holds the entries of 18 groups.
    let snapshots =
        |groups: &[Group<TestKv>]| groups.iter().filter(|it| it.status().snapshot.is_some()).count();
    eventually("the log is back within its limit", || snapshots(&groups) >= 6).await;
    assert_eq!(snapshots(&groups[..8]), 0, "a replica took a snapshot although the log had space");
    for group in groups {
        group.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn recent_directory_size_is_measured_again_only_when_it_is_old() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::real();
    let store = Store::open(StoreOptions::new(dir.path(), CLUSTER, NodeId(1)), &env).unwrap();
    let before = store.recent_directory_bytes();
    std::fs::write(dir.path().join("extra"), vec![1; MIB]).unwrap();
    assert_eq!(store.recent_directory_bytes(), before);
    tokio::time::advance(std::time::Duration::from_secs(10)).await;
    assert!(store.recent_directory_bytes() > before + MIB as u64 / 2);
}

mod full {
    use super::*;

    #[test]
    fn get_reads_only_a_small_part_of_a_filter_that_exceeds_the_block_cache() {
        const KEYS: u32 = 300_000;
        const GETS: u32 = 100;
        let read_bytes = || -> Option<usize> {
            let io = std::fs::read_to_string("/proc/thread-self/io").ok()?;
            io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok())
        };
        let dir = tempfile::tempdir().unwrap();
        // The filter takes 10 bits per key, which is 366 KiB.
        let disk = RocksDisk::new(&RocksOptions { cache_bytes: 256 * KIB, ..RocksOptions::default() });
        let db = disk.open_data(dir.path()).unwrap();
        let mut batch = WriteBatch::default();
        (0..KEYS).for_each(|key| batch.put(key.to_be_bytes().to_vec(), "v"));
        db.write(batch).unwrap();
        db.flush().unwrap();
        let reader = db.snapshot();
        let before = read_bytes().expect("this test needs a kernel with CONFIG_TASK_IO_ACCOUNTING");
        for key in (0..KEYS).step_by((KEYS / GETS) as usize) {
            assert!(reader.get(&key.to_be_bytes()).unwrap().is_some());
        }
        let per_get = (read_bytes().unwrap() - before) / GETS as usize;
        assert!((KIB..48 * KIB).contains(&per_get), "{per_get} bytes per get");
    }
}
