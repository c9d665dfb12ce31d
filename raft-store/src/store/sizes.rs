//! Measures the files of a data directory.

use std::time::Duration;

use tokio::time::Instant;

use super::{DATA_DIR, Store};
use crate::blocking::blocking;
use crate::ids::ReplicaId;

/// For how long [`Store::recent_directory_bytes`] reuses a measurement.
const DIRECTORY_SIZE_AGE_MAX: Duration = Duration::from_secs(10);

impl Store {
    /// Returns the total size of the files in the data directory, without the ballast. Walks the whole
    /// directory tree.
    pub fn directory_bytes(&self) -> u64 {
        let walk = || self.disk.files().tree_bytes(&self.dir).saturating_sub(self.space.ballast_bytes());
        let bytes = blocking(walk);
        *self.directory_size.lock() = Some((Instant::now(), bytes));
        bytes
    }

    /// Like [`Store::directory_bytes`], but returns its last result if that is less than 10 seconds old or
    /// the disk has stalled.
    pub fn recent_directory_bytes(&self) -> u64 {
        if self.progress.is_disk_stuck() {
            return self.directory_size.lock().map_or(0, |(_, bytes)| bytes);
        }
        let recent = self.directory_size.lock().filter(|(at, _)| at.elapsed() < DIRECTORY_SIZE_AGE_MAX);
        recent.map_or_else(|| self.directory_bytes(), |(_, bytes)| bytes)
    }

    /// Returns the size of the Raft log's files, and of each replica's. Walks their directory trees.
    pub fn log_and_replica_bytes(&self) -> (u64, Vec<(ReplicaId, u64)>) {
        let files = self.disk.files();
        blocking(|| {
            let entries = files.list(&self.dir.join(DATA_DIR)).unwrap_or_default();
            let replicas = entries.iter().filter_map(|entry| entry.name.parse().ok());
            let sizes = replicas.map(|replica| (replica, files.tree_bytes(&self.replica_path(replica))));
            (files.tree_bytes(&self.dir.join("log")), sizes.collect())
        })
    }
}
