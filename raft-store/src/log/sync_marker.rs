//! The sync marker, which distinguishes a log that lost fsynced writes from one with a torn tail.
//!
//! RocksDB recovers its WAL up to the first bad record and then opens normally. After a power cut that is
//! right, because what follows was never acknowledged. After corruption it silently drops votes and
//! acknowledged entries. So every batch carries a sequence number, which the writer stores in this file after
//! the batch's fsync and before its callbacks.
//!
//! * The marker is never ahead of the log, so `recovered < marked` always means corruption.
//! * The marker may lag after a power cut, because fsyncing it would double the fsyncs.
//!   [`super::wal_corruption`] detects corruption in those last batches. After a crash of the process alone,
//!   the marker is exact.
//!
//! Two slots of one sector each are written in turn, so a torn write leaves the other intact. Opening the
//! file repairs a torn slot, because the next write may go to the other one.

use std::io;
use std::path::Path;

use crate::files::{File, FileSystem, OpenMode, sync_parent_dir};

const SLOT_BYTES: u64 = 4096;
const MAGIC: &[u8; 8] = b"flotmark";
const RECORD_BYTES: usize = 20;

/// The open sync marker file.
pub(crate) struct SyncMarker {
    file: Box<dyn File>,
}

impl SyncMarker {
    /// Durably creates the file, with sequence number 0.
    pub fn create(files: &dyn FileSystem, path: &Path) -> io::Result<Self> {
        let file = files.open(path, OpenMode::Create)?;
        file.set_len(2 * SLOT_BYTES)?;
        let marker = Self { file };
        marker.write(0)?;
        marker.file.sync()?;
        sync_parent_dir(files, path)?;
        Ok(marker)
    }

    /// Opens the file and returns the highest sequence number in an intact slot.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidData`] if neither slot is intact, or with the underlying I/O error
    /// if the file cannot be opened.
    pub fn open(files: &dyn FileSystem, path: &Path) -> io::Result<(Self, u64)> {
        let file = files.open(path, OpenMode::Update)?;
        let slots = [0, 1].map(|slot| read_slot(&*file, slot));
        let newest = slots.into_iter().flatten().max();
        let corrupt =
            || io::Error::new(io::ErrorKind::InvalidData, "both slots of the sync marker are corrupt");
        Ok((Self { file }, newest.ok_or_else(corrupt)?))
    }

    /// Rewrites a slot that a power loss has torn. `recovered` is the sequence number of the last batch in
    /// the log. Without the repair, the next write could tear the only intact slot.
    pub fn repair(&self, recovered: u64) -> io::Result<()> {
        let torn = [0, 1].into_iter().find(|slot| read_slot(&*self.file, *slot).is_none());
        let Some(slot) = torn else { return Ok(()) };
        let sequence = if recovered % 2 == slot { Some(recovered) } else { recovered.checked_sub(1) };
        match sequence {
            Some(sequence) => {
                self.write(sequence)?;
                self.sync()
            }
            // The file is new, and its second slot was never written.
            None => Ok(()),
        }
    }

    /// Records that batch `sequence` is durable. Does not fsync the marker.
    pub fn write(&self, sequence: u64) -> io::Result<()> {
        let mut record = [0; RECORD_BYTES];
        record[..8].copy_from_slice(MAGIC);
        record[8..16].copy_from_slice(&sequence.to_le_bytes());
        let crc = crc32c::crc32c(&record[..16]);
        record[16..].copy_from_slice(&crc.to_le_bytes());
        self.file.write_all_at(&record, (sequence % 2) * SLOT_BYTES)
    }

    /// Fsyncs the marker. Called on a clean shutdown and after a repair.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

fn read_slot(file: &dyn File, slot: u64) -> Option<u64> {
    let mut record = [0; RECORD_BYTES];
    file.read_exact_at(&mut record, slot * SLOT_BYTES).ok()?;
    let crc = u32::from_le_bytes(record[16..].try_into().ok()?);
    let intact = &record[..8] == MAGIC && crc32c::crc32c(&record[..16]) == crc;
    let sequence = u64::from_le_bytes(record[8..16].try_into().ok()?);
    (intact && sequence % 2 == slot).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OsFileSystem;

    #[test]
    fn marker_survives_one_torn_slot() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("mark");
        let marker = SyncMarker::create(&OsFileSystem, &path).expect("create");
        assert_eq!(SyncMarker::open(&OsFileSystem, &path).expect("open").1, 0);
        for sequence in 1..=9 {
            marker.write(sequence).expect("write");
        }
        assert_eq!(SyncMarker::open(&OsFileSystem, &path).expect("open").1, 9);
        marker.file.write_all_at(b"x", SLOT_BYTES).expect("damage");
        assert_eq!(SyncMarker::open(&OsFileSystem, &path).expect("open").1, 8);
        marker.file.write_all_at(b"x", 0).expect("damage");
        assert!(SyncMarker::open(&OsFileSystem, &path).is_err());
    }

    #[test]
    fn torn_slot_is_repaired_before_next_write() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("mark");
        let marker = SyncMarker::create(&OsFileSystem, &path).expect("create");
        marker.repair(0).expect("nothing to repair");
        for (recovered, torn) in [(1, 1), (2, 0), (10, 1), (11, 1), (12, 1)] {
            marker.file.write_all_at(b"torn", torn * SLOT_BYTES).expect("damage");
            let (marker, marked) = SyncMarker::open(&OsFileSystem, &path).expect("the other slot is intact");
            assert!(marked <= recovered);
            marker.repair(recovered).expect("repair");
            let next = recovered + 1;
            marker.file.write_all_at(b"torn", (next % 2) * SLOT_BYTES).expect("the next write is torn too");
            let (marker, marked) = SyncMarker::open(&OsFileSystem, &path).expect("one slot is still intact");
            assert!(marked <= recovered, "the marker is ahead of the log");
            marker.repair(recovered).expect("repair");
        }
    }
}
