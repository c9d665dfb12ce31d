//! The Raft log that all groups of the node share: its recovery, its compaction and its health.
//!
//! Opening compares the recovered log with the sync marker. This distinguishes a torn write at the tail,
//! which was never acknowledged, from the loss of fsynced data, which makes the node unsafe to start.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{FORMAT_VERSION, Store};
use crate::blocking::blocking;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::log::engine::LogEngine;
use crate::log::keys::LogKey;
use crate::log::record::{BatchSequence, FormatVersion, decode_record, encode_record};
use crate::log::sync_marker::SyncMarker;

/// When [`Store::compact_log`] compacts the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogCompaction {
    /// Only if that frees enough space.
    IfWorthwhile,
    /// Always, even if that needs the ballast.
    Forced,
}

impl Store {
    /// Returns the size of the Raft log's write queue.
    pub fn log_queue_bytes(&self) -> usize {
        self.writer.queued_bytes()
    }

    /// Limits the memory of the Raft log: the size of the write queue at which leaders refuse proposals, and
    /// the size of each replica's entry cache.
    pub fn set_log_memory_limits(&self, queue_bytes: usize, entry_cache_bytes: usize) {
        self.writer.set_memory_limits(queue_bytes, entry_cache_bytes);
    }

    /// Returns the state of the log database, or zeros if the disk has stalled. May block on the disk.
    pub fn log_stats(&self) -> crate::DatabaseStats {
        if self.progress.is_disk_stuck() {
            return crate::DatabaseStats::default();
        }
        blocking(|| self.log.stats())
    }

    /// Gives back the space of purged log entries. Must not run concurrently with itself.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the log cannot be written.
    pub async fn compact_log(&self, compaction: LogCompaction) -> Result<(), StoreError> {
        let force = compaction == LogCompaction::Forced;
        let failed = |source| StoreError::io("compact the Raft log", source);
        if force {
            // Wait for the purges in the queue.
            self.writer.write(Vec::new()).await.map_err(failed)?;
        }
        let can_write = |bytes| {
            if force { self.space.can_write_with_ballast(bytes) } else { self.space.can_write(bytes) }
        };
        blocking(|| self.log.compact(force, &can_write)).map_err(failed)
    }

    /// Returns a function that identifies the log write in progress, if any. While it returns the same
    /// number, the disk has made no progress. It never blocks, and does not keep the store open.
    pub fn log_write_in_flight(&self) -> impl Fn() -> Option<u64> + Send + use<> {
        self.writer.write_in_flight()
    }

    /// Returns how long the latest writes to the Raft log took.
    pub fn log_latency(&self) -> crate::LogLatency {
        self.metrics().recent_writes.latency()
    }

    /// Returns whether a log write has failed. No replica of this node can make progress after that, until
    /// the store is reopened.
    pub fn is_poisoned(&self) -> bool {
        self.writer.is_poisoned()
    }

    /// Waits until [`Store::is_poisoned`] and returns the reason. An idle replica does not write, so it would
    /// not notice the failure by itself.
    pub async fn poisoned(&self) -> String {
        self.writer.poisoned().await
    }

    /// Makes a write of the log that lacks disk space fail from now on. Call it before the groups are shut
    /// down, because a group cannot stop while it waits for its vote to be written.
    pub fn stop_waiting_for_space(&self) {
        self.writer.stop_waiting_for_space();
    }
}

pub(super) fn write_format_version(log: &dyn LogEngine, version: u32) -> io::Result<()> {
    let mut batch = flotilla_types::WriteBatch::default();
    let key = LogKey::Format.encode();
    let value = encode_record(&key, &FormatVersion { version });
    batch.put(key, value);
    log.write(batch)
}

type OpenLog = (Arc<dyn LogEngine>, SyncMarker, u64);

/// Opens the log and checks against the sync marker that no fsynced batch was lost. Also returns the sequence
/// number of the last recovered batch.
pub(super) fn open_log(dir: &Path, disk: &dyn Disk) -> Result<OpenLog, StoreError> {
    let path = dir.join("log");
    let corrupt = |error: io::Error| {
        StoreError::from_io(format!("the Raft log in {}", path.display()), error).node_wide()
    };
    // The sync marker is created before the identity, so a missing marker is corruption.
    let marker_failed = |error: io::Error| {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::InvalidData,
            kind => kind,
        };
        StoreError::from_io(format!("the sync marker in {}", dir.display()), io::Error::new(kind, error))
            .node_wide()
    };
    let (marker, synced) = SyncMarker::open(disk.files(), &dir.join("mark")).map_err(marker_failed)?;
    let log = disk.open_log(&path).map_err(corrupt)?;
    let key = LogKey::Format.encode();
    let format = log.get(&key).map_err(corrupt)?;
    let sequence_key = LogKey::BatchSequence.encode();
    let sequence = log.get(&sequence_key).map_err(corrupt)?;
    let recovered = match sequence {
        Some(stored) => decode_record::<BatchSequence>(&sequence_key, &stored).map_err(corrupt)?.number,
        None => 0,
    };
    let version =
        format.map(|stored| decode_record::<FormatVersion>(&key, &stored)).transpose().map_err(corrupt)?;
    let Some(FormatVersion { version }) = version.filter(|_| recovered >= synced) else {
        return Err(StoreError::LogCorrupted { dir: path.clone(), recovered, synced });
    };
    match version {
        FORMAT_VERSION => {
            marker.repair(recovered).map_err(marker_failed)?;
            Ok((log, marker, recovered))
        }
        found => Err(StoreError::UnsupportedFormat { dir: path.clone(), found, supported: FORMAT_VERSION }),
    }
}
