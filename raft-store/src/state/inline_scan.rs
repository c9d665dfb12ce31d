//! Runs a short scan on an async worker thread, which saves handing that thread's tasks to another one.
//!
//! The scan fails as soon as it would read the disk, skip many tombstones or read much data.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::engine::{KvPairs, PairVisitor};
use flotilla_types::{EngineError, Reader};
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier};

use super::manual_compaction::ManualCompactor;
use crate::rocks::rocks_error_context;

/// What one reader may read, and what each row counts as in addition to its size.
const READ_BYTES_MAX: usize = 512 * 1024;
const ROW_OVERHEAD_BYTES: usize = 512;
/// The number of tombstones and overwritten versions that one step may skip.
const SKIPPED_KEYS_MAX: u64 = 16;

/// A reader of the state at its creation, which supports only [`Reader::scan_with`].
pub(super) struct InlineReader<'a> {
    iterator: RefCell<DBRawIterator<'a>>,
    compactor: &'a Arc<ManualCompactor>,
    bytes: Cell<usize>,
}

impl<'a> InlineReader<'a> {
    pub fn new(db: &'a DB, compactor: &'a Arc<ManualCompactor>) -> Self {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(SKIPPED_KEYS_MAX);
        Self { iterator: RefCell::new(db.raw_iterator_opt(options)), compactor, bytes: Cell::new(0) }
    }
}

impl Reader for InlineReader<'_> {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(needs_snapshot())
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        Box::new(std::iter::once(Err(needs_snapshot())))
    }

    fn scan_with(&self, start: &[u8], end: &[u8], visit: &mut PairVisitor<'_>) -> Result<(), EngineError> {
        let mut iterator = self.iterator.borrow_mut();
        self.compactor.on_seek();
        iterator.seek(start);
        while let Some((key, value)) = iterator.item().filter(|(key, _)| end.is_empty() || *key < end) {
            self.bytes.set(self.bytes.get() + key.len() + value.len() + ROW_OVERHEAD_BYTES);
            if self.bytes.get() > READ_BYTES_MAX {
                return Err(needs_snapshot());
            }
            if visit(key, value).is_break() {
                break;
            }
            iterator.next();
        }
        iterator.status().map_err(rocks_error_context("scan a key range in memory"))
    }
}

fn needs_snapshot() -> EngineError {
    EngineError::new("scan on an async worker thread", "the read needs a read snapshot")
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use flotilla_types::Engine;

    use super::*;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::rocks::RocksDataEngine;
    use crate::state::shared_resources::SharedResources;

    fn count(reader: &dyn Reader) -> Option<usize> {
        let mut rows = 0;
        let scanned = reader.scan_with(b"a", b"z", &mut |_, _| {
            rows += 1;
            ControlFlow::Continue(())
        });
        scanned.ok().map(|()| rows)
    }

    #[test]
    fn memory_reader_fails_instead_of_missing_a_key_on_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(8 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        let get = |key: &[u8]| data.memory_reader().get(key).ok();
        data.put("a", "1").unwrap();
        assert_eq!([get(b"a"), get(b"b")], [Some(Some("1".into())), Some(None)]);
        data.flush().unwrap();
        // The write cache keeps the rows that it has flushed last.
        drop(data);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        let get = |key: &[u8]| data.memory_reader().get(key).ok();
        assert_eq!(get(b"a"), None, "the row is only on the disk");
        assert_eq!(data.latest_reader().get(b"a").unwrap(), Some("1".into()));
        assert_eq!(get(b"a"), Some(Some("1".into())));
    }

    #[test]
    fn inline_scan_returns_all_rows_of_its_snapshot_or_fails() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(8 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        let put = |key: &'static str, bytes: usize| data.put(key, vec![7_u8; bytes]).unwrap();
        let inline = || count(&*data.inline_snapshot().unwrap());
        put("a", 1);
        put("z", 1);
        assert!(data.inline_snapshot().is_none(), "the rows are in the write cache");
        data.flush().unwrap();
        put("b", 1);
        data.prepare_read_snapshot();
        assert_eq!(inline(), None, "the first row is only on the disk");
        assert_eq!(count(&*data.snapshot()), Some(2));
        assert_eq!(inline(), Some(2));

        let earlier = data.inline_snapshot().unwrap();
        put("c", READ_BYTES_MAX);
        data.prepare_read_snapshot();
        assert_eq!(count(&*earlier), Some(2));
        assert_eq!(inline(), None, "the rows are too large");
    }
}
