//! An export checkpoint stays unchanged while the replica applies more writes, and is deleted on drop or
//! after a crash.

use std::path::{Path, PathBuf};

use flotilla_raft_store::GroupLimits;
use flotilla_raft_store::test_machine::{APPEND, Query, command};
use flotilla_types::{Reader, StateMachine};

use crate::common::{Node, TEST_TIMEOUT, crash_image, eventually, found, start_single_node};

fn temp_dirs(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut stack = vec![dir.to_owned()];
    while let Some(dir) = stack.pop() {
        for entry in std::fs::read_dir(dir).expect("lists").flatten().filter(|entry| entry.path().is_dir()) {
            let is_temporary = entry.file_name().to_string_lossy().starts_with("tmp-");
            if is_temporary { found.push(entry.path()) } else { stack.push(entry.path()) }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn export_checkpoint_is_stable_and_cleaned_up() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let limits = GroupLimits { snapshot_entries: 20, keep_entries: 5, ..GroupLimits::default() };
    let node = start_single_node(dir.path(), &limits).await;
    node.append_times(30).await;
    let checkpoint = node.group.export_checkpoint().expect("checkpoint");
    let second = node.group.export_checkpoint().expect("second checkpoint");
    for _ in 0..100 {
        node.group.propose(command(APPEND, "a", "y")).await.expect("a write");
    }
    let value = |machine: &_, reader: &dyn Reader| {
        StateMachine::query(machine, reader, Query::Get("a")).expect("reads")
    };
    assert_eq!(checkpoint.read(value), found(vec![b'x'; 30]));
    assert!(checkpoint.index() >= 30 && checkpoint.index() == second.index());

    // Crash with both checkpoints open. The next start removes their directories.
    let image = crash_image(dir.path());
    let left_behind = temp_dirs(image.path());
    assert!(left_behind.len() >= 2, "two checkpoints, and possibly a snapshot being built");
    let restarted = Node::start(image.path(), &limits).await;
    restarted.group.wait_for_leader(TEST_TIMEOUT).await.expect("a leader");
    // The restarted replica may be building a snapshot in a new temporary directory.
    assert_eq!(left_behind.iter().find(|dir| dir.exists()), None);
    restarted.stop().await;

    drop(checkpoint);
    assert_eq!(second.read(value), found(vec![b'x'; 30]), "checkpoints are independent");
    drop(second);
    eventually("the checkpoint files are deleted", || temp_dirs(dir.path()).is_empty()).await;
    node.stop().await;
}
