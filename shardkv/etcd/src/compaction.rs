//! Compaction, purging and the quota.
//!
//! A compaction at revision `C` refuses older reads at once. Purging then walks the changes up to `C`. It
//! deletes each one's predecessor, and each tombstone. Changes of `C` itself stay, because a watcher may
//! start there, so the next walk begins with them.
//!
//! Two timers compact without a client's help: one drops the history that is older than an hour, and one
//! drops the history that fills the quota.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_types::EngineError;
use prost::Message;

use crate::failure::Stop;
use crate::layout::{Header, Marks, Position, Purge, Record, Tag, decode};
use crate::limits::PAGE_READ_BYTES_MAX;
use crate::rows::{Budget, Stored};
use crate::store::Store;

/// How long purging waits after a compaction, so that watchers which keep up still get their events.
const PURGE_DELAY_MS: u64 = 1000;
/// How long a keyspace is full before its history is compacted. Watchers may lag that much.
const QUOTA_DELAY_MS: u64 = 3000;
/// The period of the history timer.
const MARK_INTERVAL_MS: u64 = 10 * 60 * 1000;
/// The number of those periods for which the history is kept.
const MARKS_MAX: usize = 6;

impl Store<'_> {
    /// Refuses to add data to a keyspace that has reached its quota. So one request may exceed the quota.
    pub(crate) fn check_space(&self) -> Result<(), Stop> {
        if self.describe().is_full() { Err(Reason::NoSpace.into()) } else { Ok(()) }
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), Stop> {
        if revision <= self.header.compacted {
            return Err(Reason::Compacted.into());
        }
        self.check_readable(revision)?;
        self.compact_to(revision);
        Ok(())
    }

    /// Compacts at `revision`, unless that has been done.
    pub(crate) fn compact_to(&mut self, revision: i64) {
        let is_purging = self.header.purged < self.header.compacted;
        self.header.compacted = self.header.compacted.max(revision);
        if !is_purging {
            self.start_purge();
        }
    }

    /// Continues at the revision that `raised` makes of the current one, and compacts there.
    pub(crate) fn raise(&mut self, raised: impl FnOnce(u64) -> u64) {
        let known = self.header.revision;
        let revision = i64::try_from(raised(known.unsigned_abs())).unwrap_or(known).max(known + 1);
        self.header.revision = revision;
        self.header.events_from = revision;
        self.compact_to(revision);
    }

    fn start_purge(&mut self) {
        let Header { purged, compacted, .. } = self.header;
        if purged < compacted {
            let purge = Purge { revision: compacted, next: Position { revision: purged, sub: 0 } };
            self.put_due(self.row_key(Tag::Purge, &[]), purge.encode_to_vec(), PURGE_DELAY_MS);
        }
    }

    /// Handles the due purge row, whose value is `row`. It looks at one change at least.
    pub(crate) fn purge(&mut self, row: Bytes, budget: &mut Budget) -> Result<(), EngineError> {
        let Purge { revision, next } = decode(row)?;
        let end = self.record_key(Position { revision: revision + 1, sub: 0 });
        let mut records = Vec::new();
        let mut rest = None;
        for row in self.scan(self.record_key(next), end) {
            let record: Record = decode(row?.1)?;
            if budget.is_spent() && !records.is_empty() {
                rest = Some(record.version.position);
                break;
            }
            budget.spend(1, record.key.len() + record.value.len());
            records.push(record);
        }
        let scanned_bytes = self.work().bytes;
        for record in records {
            // Predecessors may be much larger than the changes that have used up the budget.
            if self.work().bytes - scanned_bytes > PAGE_READ_BYTES_MAX {
                rest = Some(record.version.position);
                break;
            }
            self.purge_before(&record, revision)?;
        }
        budget.spend(0, self.work().bytes - scanned_bytes);
        let key = self.row_key(Tag::Purge, &[]);
        match rest {
            Some(next) => self.put_due(key, Purge { revision, next }.encode_to_vec(), 0),
            None => {
                self.delete(key, Stored::Unknown);
                self.header.purged = revision;
                self.header.events_from = self.header.events_from.max(revision);
                self.start_purge();
            }
        }
        Ok(())
    }

    /// Deletes what `record` makes unnecessary after a compaction at `compacted`.
    fn purge_before(&mut self, record: &Record, compacted: i64) -> Result<(), EngineError> {
        let Record { version, key, .. } = record;
        self.header.events_from = self.header.events_from.max(compacted.min(version.position.revision + 1));
        if let Some(previous) = version.previous.filter(|previous| previous.revision < compacted) {
            let previous_key = self.record_key(previous);
            if let Some(previous) = self.get::<Record>(&previous_key)? {
                self.header.bytes -= previous.version.bytes(key);
                self.delete(previous_key, Stored::Bytes(previous.encoded_len()));
            }
        }
        if !version.is_live() && version.position.revision < compacted {
            self.delete(self.record_key(version.position), Stored::Bytes(record.encoded_len()));
            if let Some(newest) = self.newest(key)?.filter(|newest| newest.position == version.position) {
                self.delete(self.row_key(Tag::Index, &[key]), Stored::Bytes(newest.encoded_len()));
            }
        }
        Ok(())
    }

    /// Starts the timers that the header calls for. A keyspace without history has none.
    pub(crate) fn start_timers(&mut self) {
        let Header { revision, compacted, bytes, live_bytes, quota_bytes, .. } = self.header;
        if compacted >= revision || !self.header.is_written {
            return;
        }
        if !self.header.has_history_timer {
            self.header.has_history_timer = true;
            self.store_marks(Marks { revisions: vec![revision] });
        }
        if self.header.quota_mark == 0 && live_bytes < quota_bytes && bytes >= quota_bytes {
            self.header.quota_mark = revision;
            self.put_due(self.row_key(Tag::QuotaTimer, &[]), Vec::new(), QUOTA_DELAY_MS);
        }
    }

    fn store_marks(&mut self, marks: Marks) {
        self.put_due(self.row_key(Tag::HistoryTimer, &[]), marks.encode_to_vec(), MARK_INTERVAL_MS);
    }

    /// Handles the due history timer, whose value is `row`.
    pub(crate) fn compact_old_history(&mut self, row: Bytes) -> Result<(), EngineError> {
        let mut marks: Marks = decode(row)?;
        if marks.revisions.len() >= MARKS_MAX {
            self.compact_to(marks.revisions.remove(0));
        }
        if self.header.compacted < self.header.revision {
            marks.revisions.push(self.header.revision);
            self.store_marks(marks);
        } else {
            self.header.has_history_timer = false;
            self.delete(self.row_key(Tag::HistoryTimer, &[]), Stored::Unknown);
        }
        Ok(())
    }

    /// Handles the due quota timer.
    pub(crate) fn compact_for_quota(&mut self) {
        let mark = std::mem::take(&mut self.header.quota_mark);
        self.delete(self.row_key(Tag::QuotaTimer, &[]), Stored::Unknown);
        if self.header.bytes >= self.header.quota_bytes {
            self.compact_to(mark);
        }
    }
}
