//! Receives a snapshot. Each chunk is verified, each file is fsynced, and only a complete snapshot is kept.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use tonic::{Status, Streaming};

use crate::blocking::blocking;
use crate::convert;
use crate::files::{File, OpenMode};
use crate::raft_types::SnapshotMeta;
use crate::state::dir::DirGuard;
use crate::state::snapshot::{META_FILE, SnapshotHandle, StoredSnapshot};

const FILES_MAX: usize = 100_000;
const NAME_BYTES_MAX: usize = 255;

/// Receives the files listed in `begin` into `guard`'s directory, which must not exist yet. `timeout` applies
/// to each frame. Dropping the returned handle deletes the directory, unless the snapshot was installed.
pub(crate) async fn receive(
    guard: DirGuard,
    begin: &pb::SnapshotBegin,
    frames: &mut Streaming<pb::SnapshotFrame>,
    timeout: Duration,
) -> Result<SnapshotHandle, Status> {
    let meta = begin.meta.clone().ok_or_else(|| Status::invalid_argument("snapshot meta is missing"))?;
    let meta =
        convert::snapshot_meta_from_pb(meta).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut receiver = blocking(|| SnapshotReceiver::create(guard, begin))?;
    loop {
        let frame = tokio::time::timeout(timeout, frames.message()).await;
        let frame =
            frame.map_err(|_| Status::deadline_exceeded("timed out waiting for a snapshot chunk"))??;
        match frame.and_then(|frame| frame.frame) {
            Some(Frame::Chunk(chunk)) => blocking(|| receiver.write(&chunk))?,
            Some(Frame::End(end)) => return blocking(|| receiver.finish(&end, meta)),
            Some(Frame::Begin(_)) => return Err(Status::invalid_argument("duplicate snapshot begin frame")),
            None => return Err(Status::aborted("the snapshot stream ended without an end frame")),
        }
    }
}

/// Validates the chunks of a snapshot and writes them to its files.
pub(crate) struct SnapshotReceiver {
    guard: DirGuard,
    expected: Vec<pb::SnapshotFile>,
    /// The index in `expected` of the file being written. `offset` is the number of its bytes received so
    /// far.
    current: usize,
    offset: u64,
    open_file: Option<Box<dyn File>>,
}

impl SnapshotReceiver {
    pub(crate) fn create(guard: DirGuard, begin: &pb::SnapshotBegin) -> Result<Self, Status> {
        if begin.files.len() > FILES_MAX || !begin.files.iter().all(|file| is_safe_file_name(&file.name)) {
            let message = format!("a snapshot has an invalid file name or more than {FILES_MAX} files");
            return Err(Status::invalid_argument(message));
        }
        guard.files().create_dir(guard.path())?;
        guard.mark_for_removal();
        let mut receiver =
            Self { guard, expected: begin.files.clone(), current: 0, offset: 0, open_file: None };
        receiver.sync_completed_files()?;
        Ok(receiver)
    }

    pub(crate) fn write(&mut self, chunk: &pb::SnapshotChunk) -> Result<(), Status> {
        let expected = self.expected.get(self.current).map(|file| file.bytes);
        let in_order = chunk.file as usize == self.current && chunk.offset == self.offset;
        let fits = expected.is_some_and(|bytes| self.offset + chunk.data.len() as u64 <= bytes);
        if !in_order || !fits || chunk.data.is_empty() {
            return Err(Status::invalid_argument("a snapshot chunk is out of order, empty or too long"));
        }
        if crc32c::crc32c(&chunk.data) != chunk.checksum {
            return Err(Status::data_loss("checksum mismatch in a snapshot chunk"));
        }
        let file = match self.open_file.take() {
            Some(file) => file,
            None => self.new_file(&self.expected[self.current].name)?,
        };
        file.write_all_at(&chunk.data, self.offset)?;
        self.open_file = Some(file);
        self.offset += chunk.data.len() as u64;
        self.sync_completed_files()
    }

    fn new_file(&self, name: &str) -> std::io::Result<Box<dyn File>> {
        self.guard.files().open(&self.guard.path().join(name), OpenMode::CreateNew)
    }

    /// Fsyncs the current file and advances to the next, for as long as the current file is complete. Empty
    /// files get no chunks, so they are created here.
    fn sync_completed_files(&mut self) -> Result<(), Status> {
        while let Some(expected) = self.expected.get(self.current)
            && self.offset == expected.bytes
        {
            let file = match self.open_file.take() {
                Some(file) => file,
                None => self.new_file(&expected.name)?,
            };
            file.sync()?;
            self.current += 1;
            self.offset = 0;
        }
        Ok(())
    }

    pub(crate) fn finish(self, end: &pb::SnapshotEnd, meta: SnapshotMeta) -> Result<SnapshotHandle, Status> {
        let bytes = self.expected.iter().try_fold(0u64, |sum, file| sum.checked_add(file.bytes));
        if self.current != self.expected.len() || bytes != Some(end.bytes) {
            return Err(Status::data_loss("the received snapshot is incomplete"));
        }
        self.guard.files().sync_dir(self.guard.path())?;
        Ok(Arc::new(StoredSnapshot { meta, guard: self.guard }))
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
        pb::SnapshotBegin { files: files.collect(), ..pb::SnapshotBegin::default() }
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
        assert_eq!(receiver.write(&bad).expect_err("checksum").code(), tonic::Code::DataLoss);
        for bad in [chunk(0, 1, b"ab"), chunk(1, 0, b"ab"), chunk(0, 0, b"abcde"), chunk(0, 0, b"")] {
            assert_eq!(receiver.write(&bad).expect_err("order").code(), tonic::Code::InvalidArgument);
        }
        receiver.write(&chunk(0, 0, b"ab")).expect("first");
        receiver.write(&chunk(0, 2, b"cd")).expect("second");
        receiver.write(&chunk(2, 0, b"xy")).expect("third");
        let snapshot =
            receiver.finish(&pb::SnapshotEnd { bytes: 6 }, SnapshotMeta::default()).expect("complete");
        assert_eq!(snapshot.files().expect("list").len(), 3);
        assert_eq!(std::fs::read(path.join("a")).expect("read"), b"abcd");
        drop(snapshot);
        assert!(!path.exists(), "a snapshot that was not installed is deleted");
        let truncated = create(&begin(&[("a", 4)])).expect("create");
        assert!(truncated.finish(&pb::SnapshotEnd { bytes: 4 }, SnapshotMeta::default()).is_err());
        let overflowing = create(&begin(&[("a", u64::MAX), ("b", u64::MAX)])).expect("create");
        assert!(
            overflowing.finish(&pb::SnapshotEnd { bytes: 0 }, SnapshotMeta::default()).is_err(),
            "the total size must not overflow"
        );
        for name in ["", "../a", "a/b", ".hidden", "a b", "META"] {
            assert!(create(&begin(&[(name, 1)])).is_err(), "{name}");
        }
    }
}
