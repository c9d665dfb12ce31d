//! The permissions of a data directory, and a directory that is changed under a running node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flotilla_raft_store::GroupLimits;
use flotilla_raft_store::test_machine::{PUT, command};

use crate::common::{TEST_TIMEOUT, crash_image, start_single_node};

/// Runs `change` on the directory of a running node, and asserts that no further write is acknowledged.
async fn assert_stops_after(change: impl FnOnce(&Path), expected: &str) {
    let parent = tempfile::tempdir().expect("temporary directory");
    let dir = parent.path().join("node");
    let node = start_single_node(&dir, &GroupLimits::default()).await;
    node.group.propose(command(PUT, "before", "x")).await.expect("a write");
    change(&dir);
    let result = node.group.propose(command(PUT, "after", "x")).await;
    assert!(result.is_err(), "a write that a restart would not find was acknowledged");
    let reason = tokio::time::timeout(TEST_TIMEOUT, node.store.poisoned()).await.expect("the log fails");
    assert!(reason.contains(expected) && reason.contains(&dir.display().to_string()), "{reason}");
    node.stop().await;
}

/// Reported against another system: <https://github.com/etcd-io/etcd/issues/13521>.
#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_acknowledged_after_the_log_is_removed_or_replaced() {
    assert_stops_after(|dir| fs::remove_dir_all(dir.join("log")).expect("remove"), "was removed").await;
    let replace_by_copy = |dir: &Path| {
        let copy = crash_image(dir);
        fs::rename(dir, dir.with_extension("old")).expect("move");
        fs::rename(copy.path(), dir).expect("move");
    };
    assert_stops_after(replace_by_copy, "or replaced").await;
    let remove_wal = |dir: &Path| {
        let paths = fs::read_dir(dir.join("log")).expect("list").map(|entry| entry.expect("entry").path());
        for wal in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
            fs::remove_file(wal).expect("remove");
        }
    };
    assert_stops_after(remove_wal, "the WAL").await;
}

/// Reported against another system: <https://github.com/rancher/rke2/issues/384>.
#[tokio::test(flavor = "multi_thread")]
async fn keys_and_values_are_stored_in_private_directories() {
    let mode = |path: &Path| path.metadata().expect("metadata").permissions().mode() & 0o777;
    let parent = tempfile::tempdir().expect("temporary directory");
    let created = parent.path().join("created");
    let existing = parent.path().join("existing");
    fs::create_dir(&existing).expect("create");
    fs::set_permissions(&existing, fs::Permissions::from_mode(0o755)).expect("chmod");
    // A directory that the administrator made keeps its mode.
    for (dir, expected) in [(created, 0o700), (existing, 0o755)] {
        start_single_node(&dir, &GroupLimits::default()).await.stop().await;
        assert_eq!([mode(&dir), mode(&dir.join("log")), mode(&dir.join("data"))], [expected, 0o700, 0o700]);
    }
}
