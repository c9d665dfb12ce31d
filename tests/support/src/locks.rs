//! Named locks that coordinate one user's tests, whether they are threads of one process (`cargo test`) or
//! separate processes (cargo-nextest).
//!
//! A lock is an open file. It is released when the file is dropped or its process dies.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::time::Duration;

const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Blocks until no other test holds the lock `name`, and takes it.
#[must_use]
pub fn exclusive(name: &str) -> File {
    let file = open(name);
    file.lock().unwrap();
    file
}

/// Blocks until no test holds the lock `name` exclusively, and takes a share of it.
#[must_use]
pub fn shared(name: &str) -> File {
    let file = open(name);
    file.lock_shared().unwrap();
    file
}

/// Blocks until it has taken `count` of the `capacity` slots of the semaphore `name`.
#[must_use]
pub fn slots(name: &str, count: usize, capacity: usize) -> Vec<File> {
    assert!(count <= capacity, "{name} has only {capacity} slots, but {count} are needed");
    // Only one caller collects slots at a time. Two that each held a part would deadlock.
    let _queue = exclusive(name);
    let mut taken = Vec::new();
    loop {
        let free = (0..capacity).filter_map(|slot| try_exclusive(&format!("{name}-{slot}")));
        taken.extend(free.take(count - taken.len()));
        if taken.len() == count {
            return taken;
        }
        std::thread::sleep(SLOT_POLL_INTERVAL);
    }
}

fn try_exclusive(name: &str) -> Option<File> {
    let file = open(name);
    match file.try_lock() {
        Ok(()) => Some(file),
        Err(TryLockError::WouldBlock) => None,
        Err(TryLockError::Error(error)) => panic!("cannot take the lock {name}: {error}"),
    }
}

fn open(name: &str) -> File {
    let user = rustix::process::geteuid().as_raw();
    let dir = std::env::temp_dir().join(format!("flotilla-test-locks-{user}"));
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).unwrap();
    let owner = dir.symlink_metadata().unwrap().uid();
    assert_eq!(owner, user, "{} belongs to another user; remove it or set TMPDIR", dir.display());
    File::options().read(true).write(true).create(true).truncate(false).open(dir.join(name)).unwrap()
}
