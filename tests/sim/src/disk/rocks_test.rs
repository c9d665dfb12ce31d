//! The disk on RocksDB: what a death takes, what it leaves, and which faults there are.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_raft_store::{DataEngine, LogEngine, OpenMode};
use flotilla_types::WriteBatch;

use super::{DiskFaults, SimDisk, Target};
use flotilla_env::Rng;

type Databases = (Arc<dyn LogEngine>, Arc<dyn DataEngine>);

fn open(disk: &SimDisk) -> Databases {
    let life = disk.open();
    (life.open_log("/log".as_ref()).expect("a log"), life.open_data("/db-1".as_ref()).expect("a database"))
}

fn row(key: u8) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(vec![key], vec![key; 10]);
    batch
}

/// The keys of the log and of the data.
fn keys((log, data): &Databases) -> (Vec<u8>, Vec<u8>) {
    let mut logged = Vec::new();
    let scanned = log.scan(&[], &[255], &mut |key, _| {
        logged.extend_from_slice(key);
        Ok(true)
    });
    scanned.expect("a scan");
    let rows = data.snapshot();
    (logged, rows.scan(&[], &[]).map(|row| row.expect("a row").0[0]).collect())
}

/// Where the files of the present life are.
fn place(disk: &SimDisk) -> PathBuf {
    let state = disk.state.lock();
    state.life.as_ref().expect("it is on RocksDB").at("/".as_ref())
}

#[test]
fn a_kill_takes_what_only_the_process_held() {
    let disk = SimDisk::on_rocks(Rng::new(1));
    let (log, data) = open(&disk);
    (1..4).for_each(|key| log.write(row(key)).expect("a write"));
    data.write(row(1)).expect("a write");
    data.flush().expect("a flush");
    data.write(row(2)).expect("a write");
    let old = place(&disk);
    disk.kill();
    assert!(log.write(row(9)).is_err() && data.write(row(9)).is_err() && data.flush().is_err());
    let next = open(&disk);
    assert_eq!(keys(&next), (vec![1, 2, 3], vec![1]));
    // Closing, the dead write down what they still hold: where nobody looks.
    drop((log, data));
    assert!(!old.exists(), "{} stays for ever", old.display());
    drop(next);
    assert_eq!(keys(&open(&disk)), (vec![1, 2, 3], vec![1]));
}

#[test]
fn a_crash_may_fall_between_a_write_and_its_acknowledgement() {
    let disk = SimDisk::on_rocks(Rng::new(2));
    let (log, data) = open(&disk);
    disk.fence_after(1);
    log.write(row(1)).expect_err("the sync is the second operation");
    log.write(row(2)).expect_err("it is dead");
    disk.power_cut();
    drop((log, data));
    assert_eq!(keys(&open(&disk)).0, [1]);
}

#[test]
fn faults_are_met_and_what_cannot_be_done_is_not_said_to_be() {
    let disk = SimDisk::on_rocks(Rng::new(3));
    let life = disk.open();
    let log = life.open_log("/log".as_ref()).expect("a log");
    disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
    assert!(log.write(row(1)).is_err());
    assert!(life.files().open("/file".as_ref(), OpenMode::Create).is_err());
    assert_eq!(disk.counts().errors, 2);
    disk.set_faults(DiskFaults::default());
    let file = life.files().open("/file".as_ref(), OpenMode::Create).expect("a file");
    file.write_all_at(b"x", 0).expect("a write");
    drop((file, log, life));
    disk.kill();
    assert_eq!((disk.rot(Target::Any), disk.truncate(Target::Any)), (None, None));
    let paths = disk.paths();
    assert_eq!(paths[..2], ["/file", "/log/CURRENT"], "{paths:?}");
    assert!(!paths.iter().any(|path| path.ends_with(".log")), "{paths:?}");
    disk.wipe();
    assert_eq!(disk.paths(), [""; 0]);
}
