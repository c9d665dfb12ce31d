//! Stages what incoming entries [sideload](crate::log::sideload): an SST, or the commands of a large entry.
//!
//! All groups of a node share one log writer. A follower therefore writes and fsyncs that file before Raft
//! sees the entry, so that only this group waits for the write.

use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::blocking::blocking;
use crate::disk::Disk;
use crate::log::sideload::LARGE_BATCH_BYTES_MIN;

/// The maximum number of files that one replica stages at a time. On a hung disk each write keeps blocking a
/// thread, even after the leader has timed out and opened another stream.
const CONCURRENT_WRITES_MAX: usize = 16;

/// Stages the files of one replica's incoming entries.
pub(crate) struct SideloadStager(Semaphore);

impl Default for SideloadStager {
    fn default() -> Self {
        Self(Semaphore::new(CONCURRENT_WRITES_MAX))
    }
}

impl SideloadStager {
    /// Stages `bytes` and returns the same content. At the limit, it leaves the write to the log writer.
    pub fn stage(&self, disk: &dyn Disk, bytes: Bytes) -> Bytes {
        // Each blocked thread also keeps its bytes in memory.
        let permits = if bytes.len() >= LARGE_BATCH_BYTES_MIN { CONCURRENT_WRITES_MAX } else { 1 };
        let Ok(_permit) = self.0.try_acquire_many(permits as u32) else { return bytes };
        blocking(|| disk.stage_sideloaded(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{RocksDisk, RocksOptions};

    #[test]
    fn staging_is_skipped_while_too_many_writes_are_in_flight() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = RocksDisk::new(&RocksOptions::default());
        let stager = SideloadStager::default();
        let _log = disk.open_log(dir.path()).expect("a log");
        let files = || std::fs::read_dir(dir.path().join("tables")).expect("list").count();
        let hung = stager.0.try_acquire_many(CONCURRENT_WRITES_MAX as u32).expect("all permits");
        let skipped = stager.stage(&disk, "first".into());
        assert_eq!((&skipped[..], files()), (&b"first"[..], 0));
        drop(hung);
        let staged = stager.stage(&disk, "second".into());
        assert_eq!((&staged[..], files()), (&b"second"[..], 1));
    }
}
