//! What the log is about to overwrite is read ahead.
//!
//! RocksDB uses its WAL files again, and a small write ends in the middle of a page. If the system has dropped that page from its cache, it
//! reads it first, and the commit waits. A shard that moves goes through that cache, and may push all of them out.
//!
//! Nothing rests on it. RocksDB does not say where it writes, so that is reckoned: from the bytes since the newest file was first seen.

use std::fs::{self, File};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

use super::wal;

/// After so many bytes the newest file is looked for. So much at the beginning of each is not read ahead.
const STEP_BYTES: u64 = 256 * 1024;
/// So far is read: a step that the reckoning may lag, the next one, and one to spare.
const WINDOW_BYTES: u64 = 3 * STEP_BYTES;
/// A system may read no more for one piece of advice.
const ADVICE_BYTES: u64 = 128 * 1024;
/// Writes that are larger on average replace mostly whole pages, which need not be read.
const SMALL_BYTES: u64 = 64 * 1024;

/// Where the log of one directory writes, about.
pub(super) struct Readahead {
    dir: PathBuf,
    /// The newest WAL at the last look, and how many bytes it had then at least.
    file: PathBuf,
    offset: u64,
    /// How many were written since, in how many writes.
    bytes: u64,
    writes: u64,
}

impl Readahead {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), file: PathBuf::new(), offset: 0, bytes: 0, writes: 0 }
    }

    /// A batch of so many bytes was written. Does not wait for what it has the system read.
    pub fn written(&mut self, bytes: usize) {
        let Some(window) = self.advance(bytes) else { return };
        let Ok(file) = File::open(&self.file) else { return };
        for offset in window.step_by(ADVICE_BYTES as usize) {
            // Then a write reads the page itself.
            let _ = fadvise(&file, offset, NonZeroU64::new(ADVICE_BYTES), Advice::WillNeed);
        }
    }

    /// Which part of the newest file is to be read now, if any.
    fn advance(&mut self, bytes: usize) -> Option<Range<u64>> {
        self.bytes += (wal::HEAD_BYTES + bytes) as u64;
        self.writes += 1;
        if self.bytes < STEP_BYTES {
            return None;
        }
        let are_small = self.bytes / std::mem::take(&mut self.writes) <= SMALL_BYTES;
        self.offset += std::mem::take(&mut self.bytes);
        let newest = newest(&self.dir)?;
        if newest != self.file {
            // RocksDB begins a file before a write, never in one.
            (self.file, self.offset) = (newest, bytes as u64);
        }
        are_small.then_some(self.offset..self.offset + WINDOW_BYTES)
    }
}

fn newest(dir: &Path) -> Option<PathBuf> {
    let paths = fs::read_dir(dir).ok()?.flatten().map(|file| file.path());
    paths.filter_map(|path| Some((wal::number(&path)?, path))).max().map(|(_, path)| path)
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, WriteBatch};

    use super::*;

    #[test]
    fn small_writes_end_where_was_read_ahead_and_large_ones_read_nothing() {
        let dir = tempfile::tempdir().unwrap();
        // Its records are laid out as the log's. But no file is let go and used again, so their lengths tell where it writes.
        let mut options = crate::rocks::common_options();
        options.set_recycle_log_file_num(1);
        let db = DB::open(&options, dir.path()).unwrap();
        db.disable_file_deletions().unwrap();
        let mut readahead = Readahead::new(dir.path());
        let mut write = |bytes| {
            let mut batch = WriteBatch::default();
            batch.put(b"key", vec![7; bytes]);
            let bytes = batch.size_in_bytes();
            db.write(batch).unwrap();
            readahead.advance(bytes).map(|window| (readahead.file.clone(), window))
        };
        for first_bytes in [4 * STEP_BYTES, 0, 0] {
            assert_eq!(write(first_bytes as usize), None);
            let (file, mut read) = (newest(dir.path()).unwrap(), (PathBuf::new(), 0..0));
            for _ in 0..1000 {
                read = write(3000).unwrap_or(read);
                let end = fs::metadata(&file).unwrap().len();
                let is_covered = read.0 == file && read.1.contains(&end);
                assert!(is_covered || end <= first_bytes + STEP_BYTES, "{end} of {file:?}, but {read:?}");
            }
            db.flush().unwrap();
            assert_ne!(newest(dir.path()), Some(file), "the next file begins");
        }
    }
}
