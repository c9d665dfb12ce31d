//! Reads many short key ranges of a RocksDB read snapshot with one iterator.
//!
//! A client's scan reads a few rows from each shard, and creating an iterator costs more than that. However,
//! an iterator's upper bound is fixed when it is created, and without a bound a step past the end of a range
//! skips all tombstones that follow. The shared iterator therefore stops after a few tombstones, and an
//! iterator with a bound reads the rest of that range.

use std::cell::RefCell;

use flotilla_types::EngineError;
use flotilla_types::engine::PairVisitor;
use rocksdb::{DB, DBRawIterator, ErrorKind, ReadOptions, Snapshot};

use crate::disk_reads::ReadTracker;
use crate::rocks::rocks_error_context;

/// The number of tombstones and overwritten versions that one step of the shared iterator may skip. That many
/// cost about as much as a new iterator.
const SKIPPED_KEYS_MAX: u64 = 64;

/// An iterator that is created on first use. It must be used with only one read snapshot.
pub(super) struct SharedIterator<'a> {
    db: &'a DB,
    tracker: ReadTracker<'a>,
    fill_cache: bool,
    iterator: RefCell<Option<DBRawIterator<'a>>>,
}

impl<'a> SharedIterator<'a> {
    pub fn new(db: &'a DB, tracker: ReadTracker<'a>, fill_cache: bool) -> Self {
        Self { db, tracker, fill_cache, iterator: RefCell::new(None) }
    }

    /// Implements [`flotilla_types::Reader::scan_with`].
    pub fn scan_with(
        &self,
        snapshot: &Snapshot<'_>,
        start: &[u8],
        end: &[u8],
        visit: &mut PairVisitor<'_>,
    ) -> Result<(), EngineError> {
        let create = |configure: &dyn Fn(&mut ReadOptions)| {
            let mut options = ReadOptions::default();
            options.set_snapshot(snapshot);
            options.fill_cache(self.fill_cache);
            configure(&mut options);
            self.db.raw_iterator_opt(options)
        };
        let mut shared = self.iterator.borrow_mut();
        let shared = shared.get_or_insert_with(|| {
            create(&|options| options.set_max_skippable_internal_keys(SKIPPED_KEYS_MAX))
        });
        let mut resume = start.to_vec();
        let result = match visit_range(shared, &self.tracker, &mut resume, end, visit) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {
                let mut bounded = create(&|options| {
                    if !end.is_empty() {
                        options.set_iterate_upper_bound(end);
                    }
                });
                visit_range(&mut bounded, &self.tracker, &mut resume, end, visit)
            }
            result => result,
        };
        result.map_err(rocks_error_context("scan a key range"))
    }
}

/// Visits the pairs in `resume..end`, and keeps `resume` just above the last key visited.
fn visit_range(
    iterator: &mut DBRawIterator<'_>,
    tracker: &ReadTracker<'_>,
    resume: &mut Vec<u8>,
    end: &[u8],
    visit: &mut PairVisitor<'_>,
) -> Result<(), rocksdb::Error> {
    if !end.is_empty() && resume.as_slice() >= end {
        return Ok(());
    }
    tracker.run(|| iterator.seek(&*resume));
    while let Some((key, value)) = iterator.item() {
        if (!end.is_empty() && key >= end) || visit(key, value).is_break() {
            return Ok(());
        }
        resume.clear();
        resume.extend_from_slice(key);
        resume.push(0);
        tracker.run(|| iterator.next());
    }
    iterator.status()
}
