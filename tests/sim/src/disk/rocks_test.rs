//! Tests of crashes and faults on the RocksDB-backed disk.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_raft_store::{DataEngine, LogEngine, OpenMode};
use flotilla_types::WriteBatch;

use super::{DiskFaults, FileKind, SimDisk};
use crate::host::Crash;
use flotilla_env::Rng;

type Databases = (Arc<dyn LogEngine>, Arc<dyn DataEngine>);

fn open(disk: &SimDisk) -> Databases {
    let incarnation = disk.open();
    (
        incarnation.open_log("/log".as_ref()).expect("a log"),
        incarnation.open_data("/db-1".as_ref()).expect("a database"),
    )
}

fn put_batch(key: u8) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(vec![key], vec![key; 10]);
    batch
}

/// Returns the keys in the log database and in the data database.
fn keys((log, data): &Databases) -> (Vec<u8>, Vec<u8>) {
    let mut logged = Vec::new();
    let scanned = log.scan(&[], &[255], &mut |key, _| {
        logged.extend_from_slice(key);
        Ok(true)
    });
    scanned.expect("a scan");
    let snapshot = data.snapshot();
    (logged, snapshot.scan(&[], &[]).map(|pair| pair.expect("a pair").0[0]).collect())
}

/// Returns the real directory of the current incarnation.
fn root_dir(disk: &SimDisk) -> PathBuf {
    let state = disk.state.lock();
    state.rocks_dir.as_ref().expect("the disk is on RocksDB").resolve("/".as_ref())
}

#[test]
fn kill_loses_only_unflushed_data() {
    let disk = SimDisk::on_rocksdb(Rng::new(1));
    let (log, data) = open(&disk);
    (1..4).for_each(|key| log.write(put_batch(key)).expect("a write"));
    data.write(put_batch(1)).expect("a write");
    data.flush().expect("a flush");
    data.write(put_batch(2)).expect("a write");
    let old = root_dir(&disk);
    disk.crash(Crash::Kill);
    assert!(log.write(put_batch(9)).is_err() && data.write(put_batch(9)).is_err() && data.flush().is_err());
    let next = open(&disk);
    assert_eq!(keys(&next), (vec![1, 2, 3], vec![1]));
    // The killed engines flush when they close, but into the old directory.
    drop((log, data));
    assert!(!old.exists(), "{} was not removed", old.display());
    drop(next);
    assert_eq!(keys(&open(&disk)), (vec![1, 2, 3], vec![1]));
}

#[test]
fn write_can_persist_without_being_acknowledged() {
    let disk = SimDisk::on_rocksdb(Rng::new(2));
    let (log, data) = open(&disk);
    disk.fence_after(1);
    log.write(put_batch(1)).expect_err("the sync is the second operation");
    log.write(put_batch(2)).expect_err("the incarnation is fenced");
    disk.crash(Crash::PowerCut);
    drop((log, data));
    assert_eq!(keys(&open(&disk)).0, [1]);
}

#[test]
fn disk_full_fails_writes_and_corruption_is_unsupported() {
    let disk = SimDisk::on_rocksdb(Rng::new(3));
    let incarnation = disk.open();
    let log = incarnation.open_log("/log".as_ref()).expect("a log");
    disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
    assert!(log.write(put_batch(1)).is_err());
    assert!(incarnation.files().open("/file".as_ref(), OpenMode::Create).is_err());
    assert_eq!(disk.stats().errors, 2);
    disk.set_faults(DiskFaults::default());
    let file = incarnation.files().open("/file".as_ref(), OpenMode::Create).expect("a file");
    file.write_all_at(b"x", 0).expect("a write");
    drop((file, log, incarnation));
    disk.crash(Crash::Kill);
    assert_eq!((disk.flip_bit(FileKind::Any), disk.truncate(FileKind::Any)), (None, None));
    let paths = disk.paths();
    assert_eq!(paths[..2], ["/file", "/log/CURRENT"], "{paths:?}");
    assert!(!paths.iter().any(|path| path.ends_with(".log")), "{paths:?}");
    disk.wipe();
    assert_eq!(disk.paths(), [""; 0]);
}
