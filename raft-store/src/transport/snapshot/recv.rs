//! Receives a snapshot. Each chunk is verified, each file is fsynced, and only a complete snapshot is used.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::{CHUNK_TIMEOUT, RESUME_TIMEOUT};
use crate::blocking::blocking;
use crate::convert;
use crate::files::{File, OpenMode};
use crate::raft_types::SnapshotMeta;
use crate::state::dir::DirGuard;
use crate::state::snapshot::{META_FILE, SnapshotHandle, StoredSnapshot};

const FILES_MAX: usize = 100_000;
const NAME_BYTES_MAX: usize = 255;
/// How often to check whether the files of an interrupted stream are still wanted.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The snapshot that a replica is receiving. One stream at a time owns its files, and leaves them here if it
/// is interrupted.
pub(crate) struct IncomingSnapshot {
    /// A single permit, held while a stream is being received and its snapshot installed.
    pub permit: Semaphore,
    /// The files of the latest stream, and when it was interrupted.
    partial: Mutex<Option<(SnapshotReceiver, Instant)>>,
}

impl Default for IncomingSnapshot {
    fn default() -> Self {
        Self { permit: Semaphore::new(1), partial: Mutex::default() }
    }
}

impl IncomingSnapshot {
    /// Returns whether a stream is being received or its snapshot installed.
    pub fn is_busy(&self) -> bool {
        self.permit.available_permits() == 0
    }

    /// Returns whether the files of an interrupted stream are kept.
    pub fn is_interrupted(&self) -> bool {
        self.partial.lock().is_some()
    }

    /// Returns how many bytes of the snapshot that `begin` announces are kept.
    pub fn received_bytes(&self, begin: &pb::SnapshotBegin) -> u64 {
        let partial = self.partial.lock();
        let same = partial.as_ref().filter(|(receiver, _)| receiver.begin == *begin);
        same.map_or(0, |(receiver, _)| receiver.received_bytes)
    }

    /// Takes the kept files if `begin` continues them, and deletes them otherwise.
    pub fn take_partial(&self, begin: &pb::SnapshotBegin) -> Option<SnapshotReceiver> {
        let (receiver, _) = self.partial.lock().take()?;
        (receiver.begin == *begin).then_some(receiver)
    }

    /// Receives the remaining chunks. Dropping the returned handle deletes the directory, unless the snapshot
    /// was installed.
    ///
    /// If the stream fails, the files are kept for the next one. Call [`Self::expire_partial`] then.
    pub async fn receive(
        &self,
        mut receiver: SnapshotReceiver,
        frames: &mut Streaming<pb::SnapshotFrame>,
    ) -> Result<SnapshotHandle, Status> {
        let interruption = loop {
            let frame = match tokio::time::timeout(CHUNK_TIMEOUT, frames.message()).await {
                Ok(Ok(frame)) => frame.and_then(|frame| frame.frame),
                Ok(Err(status)) => break status,
                Err(_) => break Status::deadline_exceeded("timed out waiting for a snapshot chunk"),
            };
            match frame {
                Some(Frame::Chunk(chunk)) => match blocking(|| receiver.write(&chunk)) {
                    Ok(()) => {}
                    // A delayed stream may have added chunks since the leader's query.
                    Err(status) if status.code() == Code::OutOfRange => break status,
                    Err(status) => return Err(status),
                },
                Some(Frame::End(end)) => return blocking(|| receiver.finish(&end)),
                Some(_) => return Err(Status::invalid_argument("duplicate snapshot begin frame")),
                None => break Status::aborted("the snapshot stream ended without an end frame"),
            }
        };
        if receiver.received_bytes > 0 {
            *self.partial.lock() = Some((receiver, Instant::now()));
        }
        Err(interruption)
    }

    /// Deletes the files that are kept now, after [`RESUME_TIMEOUT`] or as soon as `is_unwanted` holds or
    /// `stop` is cancelled. Returns early if another stream takes them.
    pub async fn expire_partial(&self, stop: &CancellationToken, is_unwanted: impl Fn() -> bool) {
        let interrupted_at = || self.partial.lock().as_ref().map(|(_, at)| *at);
        let Some(since) = interrupted_at() else { return };
        while interrupted_at() == Some(since) {
            if since.elapsed() >= RESUME_TIMEOUT || stop.is_cancelled() || is_unwanted() {
                // The files are deleted after the lock is released.
                let expired = self.partial.lock().take_if(|(_, at)| *at == since);
                return drop(expired);
            }
            let _ = tokio::time::timeout(EXPIRY_CHECK_INTERVAL, stop.cancelled()).await;
        }
    }
}

/// Validates the chunks of a snapshot and writes them to its files.
pub(crate) struct SnapshotReceiver {
    guard: DirGuard,
    begin: pb::SnapshotBegin,
    meta: SnapshotMeta,
    /// The total size of the chunks so far.
    pub received_bytes: u64,
    /// The index in `begin.files` of the file being written. `offset` is the number of its bytes received so
    /// far.
    current: usize,
    offset: u64,
    open_file: Option<Box<dyn File>>,
}

impl SnapshotReceiver {
    /// Creates `guard`'s directory, which must not exist yet, for the files listed in `begin`.
    pub(crate) fn create(guard: DirGuard, begin: &pb::SnapshotBegin) -> Result<Self, Status> {
        let meta = convert::snapshot_meta_from_pb(begin.meta.clone().unwrap_or_default());
        let meta = meta.map_err(|error| Status::invalid_argument(error.to_string()))?;
        if begin.files.len() > FILES_MAX || !begin.files.iter().all(|file| is_safe_file_name(&file.name)) {
            let message = format!("a snapshot has an invalid file name or more than {FILES_MAX} files");
            return Err(Status::invalid_argument(message));
        }
        guard.files().create_dir(guard.path())?;
        guard.mark_for_removal();
        let begin = begin.clone();
        let mut receiver =
            Self { guard, begin, meta, received_bytes: 0, current: 0, offset: 0, open_file: None };
        receiver.sync_completed_files()?;
        Ok(receiver)
    }

    pub(crate) fn write(&mut self, chunk: &pb::SnapshotChunk) -> Result<(), Status> {
        let expected = self.begin.files.get(self.current).map(|file| file.bytes);
        let in_order = chunk.file as usize == self.current && chunk.offset == self.offset;
        let fits = expected.is_some_and(|bytes| self.offset + chunk.data.len() as u64 <= bytes);
        if !in_order || !fits || chunk.data.is_empty() {
            return Err(Status::out_of_range("a snapshot chunk is out of order, empty or too long"));
        }
        if crc32c::crc32c(&chunk.data) != chunk.checksum {
            return Err(Status::data_loss("checksum mismatch in a snapshot chunk"));
        }
        let file = self.take_current_file()?;
        file.write_all_at(&chunk.data, self.offset)?;
        self.open_file = Some(file);
        self.offset += chunk.data.len() as u64;
        self.received_bytes += chunk.data.len() as u64;
        self.sync_completed_files()
    }

    /// Takes the file being written, and creates it first if necessary.
    fn take_current_file(&mut self) -> std::io::Result<Box<dyn File>> {
        if let Some(file) = self.open_file.take() {
            return Ok(file);
        }
        let path = self.guard.path().join(&self.begin.files[self.current].name);
        self.guard.files().open(&path, OpenMode::CreateNew)
    }

    /// Fsyncs the current file and advances to the next, for as long as the current file is complete. Empty
    /// files get no chunks, so they are created here.
    fn sync_completed_files(&mut self) -> Result<(), Status> {
        while self.begin.files.get(self.current).is_some_and(|file| self.offset == file.bytes) {
            self.take_current_file()?.sync()?;
            self.current += 1;
            self.offset = 0;
        }
        Ok(())
    }

    pub(crate) fn finish(self, end: &pb::SnapshotEnd) -> Result<SnapshotHandle, Status> {
        if self.current != self.begin.files.len() || self.received_bytes != end.bytes {
            return Err(Status::data_loss("the received snapshot is incomplete"));
        }
        self.guard.files().sync_dir(self.guard.path())?;
        Ok(Arc::new(StoredSnapshot { meta: self.meta, guard: self.guard }))
    }
}

fn is_safe_file_name(name: &str) -> bool {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    // The receiver writes the metadata file itself and never accepts one from a peer.
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name != META_FILE
        && !name.starts_with('.')
        && name.chars().all(is_safe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{RocksDisk, RocksOptions};

    fn begin(names: &[(&str, u64)]) -> pb::SnapshotBegin {
        let files =
            names.iter().map(|(name, bytes)| pb::SnapshotFile { name: (*name).into(), bytes: *bytes });
        let meta = Some(convert::snapshot_meta_to_pb(&SnapshotMeta::default()));
        pb::SnapshotBegin { files: files.collect(), meta, ..pb::SnapshotBegin::default() }
    }

    fn chunk(file: u32, offset: u64, data: &'static [u8]) -> pb::SnapshotChunk {
        pb::SnapshotChunk { file, offset, data: data.into(), checksum: crc32c::crc32c(data) }
    }

    #[test]
    fn receiver_accepts_only_complete_ordered_checksummed_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("tmp-1");
        let disk: Arc<dyn crate::disk::Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let create = |begin: &pb::SnapshotBegin| {
            SnapshotReceiver::create(DirGuard::new(path.clone(), disk.clone()), begin)
        };
        let mut receiver = create(&begin(&[("a", 4), ("empty", 0), ("b", 2)])).expect("create");
        let bad = pb::SnapshotChunk { checksum: 1, ..chunk(0, 0, b"ab") };
        assert_eq!(receiver.write(&bad).expect_err("checksum").code(), Code::DataLoss);
        for bad in [chunk(0, 1, b"ab"), chunk(1, 0, b"ab"), chunk(0, 0, b"abcde"), chunk(0, 0, b"")] {
            assert_eq!(receiver.write(&bad).expect_err("order").code(), Code::OutOfRange);
        }
        receiver.write(&chunk(0, 0, b"ab")).expect("first");
        receiver.write(&chunk(0, 2, b"cd")).expect("second");
        receiver.write(&chunk(2, 0, b"xy")).expect("third");
        let snapshot = receiver.finish(&pb::SnapshotEnd { bytes: 6 }).expect("complete");
        assert_eq!(snapshot.files().expect("list").len(), 3);
        assert_eq!(std::fs::read(path.join("a")).expect("read"), b"abcd");
        drop(snapshot);
        assert!(!path.exists(), "a snapshot that was not installed is deleted");
        let truncated = create(&begin(&[("a", 4)])).expect("create");
        assert!(truncated.finish(&pb::SnapshotEnd { bytes: 4 }).is_err());
        let overflowing = create(&begin(&[("a", u64::MAX), ("b", u64::MAX)])).expect("create");
        assert!(
            overflowing.finish(&pb::SnapshotEnd { bytes: 0 }).is_err(),
            "the total size must not overflow"
        );
        for name in ["", "../a", "a/b", ".hidden", "a b", "META"] {
            assert!(create(&begin(&[(name, 1)])).is_err(), "{name}");
        }
    }
}
