//! The store never deletes or overwrites a file that it did not create, and keeps to its budget of open
//! files.

use std::fs;
use std::path::Path;

use flotilla_raft_store::{Disk, GroupLimits, RocksDisk, RocksOptions, StoreError};
use flotilla_types::WriteBatch;

use crate::common::{open_store, replica_dir, start_single_node};

fn write(path: &Path) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("create");
    fs::write(path, "precious").expect("write");
}

fn assert_refused_and_unchanged(dir: &Path, file: &Path) {
    let error = open_store(dir).expect_err("a foreign directory");
    assert!(matches!(error, StoreError::NotEmpty { .. }), "{}: {error}", file.display());
    assert_eq!(fs::read_to_string(file).expect("the file is still there"), "precious");
    assert_eq!(fs::read_dir(dir).expect("list").count(), 1, "the store left a file behind");
}

#[test]
fn directory_with_foreign_files_is_refused_and_left_unchanged() {
    for name in
        ["log/nginx/access.log", "mark", "identity.new", "topology", "data/x", "migration/m1/x", "LOCK"]
    {
        let dir = tempfile::tempdir().expect("temporary directory");
        write(&dir.path().join(name));
        assert_refused_and_unchanged(dir.path(), &dir.path().join(name));
    }
    let dir = tempfile::tempdir().expect("directory");
    let elsewhere = tempfile::tempdir().expect("directory");
    write(&elsewhere.path().join("access.log"));
    std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("log")).expect("link");
    assert_refused_and_unchanged(dir.path(), &dir.path().join("log/access.log"));
}

#[test]
fn fresh_mount_and_interrupted_creation_are_accepted() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let kept = ["lost+found/#12", ".snapshot/daily"].map(|name| dir.path().join(name));
    kept.iter().for_each(|path| write(path));
    drop(open_store(dir.path()).expect("a fresh mount"));
    assert!(!dir.path().join("flotilla-creating").exists());

    // Go back to just before the identity was written.
    fs::remove_dir(dir.path().join("data")).expect("remove");
    fs::rename(dir.path().join("identity"), dir.path().join("flotilla-creating")).expect("rename");
    drop(open_store(dir.path()).expect("the creation starts over"));
    assert!(kept.iter().all(|path| path.exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_copies_inside_the_data_directory_survive_a_restart() {
    let dir = tempfile::tempdir().expect("temporary directory");
    start_single_node(dir.path(), &GroupLimits::default()).await.stop().await;
    let replica_path = replica_dir(dir.path(), 1);
    let kept = [
        replica_path.join("db-1.bak/CURRENT"),
        replica_path.join("snapshot-5-1.bak/CURRENT"),
        dir.path().join("log/tables/notes.txt"),
    ];
    let leftover = replica_path.join("db-7/CURRENT");
    kept.iter().chain([&leftover]).for_each(|path| write(path));
    start_single_node(dir.path(), &GroupLimits::default()).await.stop().await;
    assert!(!leftover.exists(), "the store cleans up after itself");
    kept.iter().for_each(|path| assert!(path.exists(), "{} was deleted", path.display()));
}

#[test]
fn database_with_more_ssts_than_its_budget_of_open_files_stays_within_it() {
    let open_ssts = |open_files| {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = RocksDisk::new(&RocksOptions { open_files, ..RocksOptions::default() });
        let data = disk.open_data(dir.path()).expect("open");
        // A bulk load defers compaction, so each flush leaves one SST.
        data.set_bulk_loading(true);
        for key in 1..=30u8 {
            let mut batch = WriteBatch::default();
            batch.put(vec![key], vec![key]);
            data.write(batch).and_then(|()| data.flush()).expect("write");
        }
        let reader = data.snapshot();
        assert!((1..=30u8).all(|key| reader.get(&[key]).expect("read").is_some()));
        let files = fs::read_dir("/proc/self/fd").expect("list").flatten();
        let files = files.filter_map(|file| fs::read_link(file.path()).ok());
        files.filter(|path| path.starts_with(dir.path()) && path.extension() == Some("sst".as_ref())).count()
    };
    assert_eq!(open_ssts(u32::MAX), 30);
    let limited = open_ssts(64);
    assert!(limited <= 20, "{limited} SSTs are open");
}
