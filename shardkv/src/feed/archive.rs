//! Archiving: a feed that also serves a continuous backup.
//!
//! While a shard is archived, every change of a row that a dump contains takes a version, and the feed keeps
//! all events after [`ArchiveState::archived`], whatever watchers need. These events are the *backlog*.
//!
//! | Change                             | Where a backup finds it                                  |
//! |------------------------------------|----------------------------------------------------------|
//! | a key is written, deleted, expired | its event                                                |
//! | a key is kept alive                | [`Event::rows`] of the same command                      |
//! | a session or idempotency record    | [`Event::rows`] of the same command                      |
//! | such a row is evicted              | nowhere: the shard's floor and time hide it, as in moves |
//! | garbage is created or collected    | [`Event::rows`] of the same command                      |
//! | a clock reset, recovery or restore | nowhere: archiving ends                                  |
//!
//! The end of archiving takes a version. Two equal counters of an archived shard therefore stand for the same
//! rows, and a reader whose position precedes a gap gets `Compacted`.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId, Wire};

use super::read_events;
use crate::api::feed::{Archive, ArchiveState, Event, EventKind};
use crate::api::{Code, Reply, Row, RowKind};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::DataRow;
use crate::write_batch::ShardWriteBatch;

/// The total size of the rows that may share an event with a key or with each other. A larger row gets an
/// event of its own, so that every event fits into one message of a move.
const SHARED_ROW_BYTES_MAX: usize = 1024;

/// One page of the rows that changed between two write counters of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangedRows {
    /// The last value or tombstone of each row, sorted by kind and key. The values are in their stored
    /// encoding, with Unix times, and may have expired.
    pub rows: Vec<Row>,
    /// The counter up to which the page reaches. The next page starts after it.
    pub through: u64,
}

impl ShardKv {
    /// Returns the archived shards in ascending order, including sealed ones.
    pub fn archives(&self) -> impl Iterator<Item = (ShardId, ArchiveState)> {
        self.shards.iter().filter_map(|(shard, state)| Some((shard, state.archive()?)))
    }

    /// Returns whether applying `command` would change any shard.
    pub fn is_changed_by(&self, command: &Archive) -> bool {
        self.shards.iter().any(|(shard, state)| self.archive_after(shard, command) != state.archive())
    }

    /// Returns the rows of `shard` that changed after counter `after`, up to and including `through`. The
    /// page ends early once it has read `bytes_max` bytes of events. All replicas return the same page.
    ///
    /// # Errors
    /// The outer error is a failed read or a corrupt row. The inner one is a redirect if the group does not
    /// serve the shard, `NotReady` if this replica is behind `through`, or `Compacted` if changes are gone.
    pub fn changed_rows(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        after: u64,
        through: u64,
        bytes_max: usize,
    ) -> Result<Result<ChangedRows, Reply>, EngineError> {
        if let Some(refusal) = self.refuse_unless_archived(shard, after, through) {
            return Ok(Err(refusal));
        }
        let mut latest = BTreeMap::new();
        let mut position = after;
        let mut bytes = 0;
        for event in read_events(rows, self.state(shard).prefix(shard), after..through, false) {
            let event = event?;
            // Without the copies, each small row would keep the memory of its whole event.
            for encoded in &event.rows {
                let row = Row::decode_from(Bytes::copy_from_slice(encoded))?;
                latest.insert((row.kind, row.key), row.value);
            }
            if event.kind() != EventKind::Skipped {
                latest
                    .insert((RowKind::Data.into(), Bytes::copy_from_slice(&event.key)), stored_value(&event));
            }
            position = event.version;
            bytes += event.size();
            if bytes >= bytes_max {
                break;
            }
        }
        let rows = latest.into_iter().map(|((kind, key), value)| Row { kind, key, value }).collect();
        Ok(Ok(ChangedRows { rows, through: position }))
    }

    fn refuse_unless_archived(&self, shard: ShardId, after: u64, through: u64) -> Option<Reply> {
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Some(refusal);
        }
        let state = self.state(shard);
        let counter = state.counter;
        let (code, message) = if after > through {
            (Code::Invalid, format!("the versions after {after} cannot end at {through}; swap the two"))
        } else if counter < through {
            let message =
                format!("this replica of shard {shard} is at version {counter} of {through}; retry");
            (Code::NotReady, message)
        } else if after < through && state.archive().is_none_or(|archive| archive.archived > after) {
            let message =
                format!("shard {shard} has dropped changes after version {after}; take a full backup");
            (Code::Compacted, message)
        } else {
            return None;
        };
        Some(self.with_gid(Reply::refused(code, message)))
    }

    pub(crate) fn archive(&mut self, rows: &mut IndexedWriteBatch<'_>, command: &Archive) -> Reply {
        for shard in (0..self.options.shards).map(ShardId) {
            let archive = self.archive_after(shard, command);
            if archive == self.state(shard).archive() {
                continue;
            }
            let mut batch = self.shard_batch(rows, shard);
            if archive.is_some() {
                batch.state.start_feed().archive = archive;
                batch.trim_feed();
            } else {
                batch.stop_archiving();
            }
            let state = batch.state;
            self.store_shard(rows, shard, state);
        }
        Reply::ok()
    }

    // Returns the state in which `command` leaves a shard.
    fn archive_after(&self, shard: ShardId, command: &Archive) -> Option<ArchiveState> {
        let state = self.state(shard);
        if !self.serves(shard) {
            return state.archive();
        }
        if command.stop {
            return None;
        }
        let empty = ArchiveState { archived: state.counter, ..ArchiveState::default() };
        let mut archive = match command.backlog_bytes_max {
            0 => state.archive()?,
            bytes_max => ArchiveState { bytes_max, ..state.archive().unwrap_or(empty) },
        };
        let released = command.counters.get(shard.get() as usize).copied().unwrap_or(0);
        if archive.archived < released && released <= state.counter {
            // Apply never reads events, so it takes the remaining ones to be of average size.
            let average = archive.bytes.div_ceil(state.counter - archive.archived);
            archive.bytes = average.saturating_mul(state.counter - released);
            archive.archived = released;
        }
        Some(archive)
    }
}

impl ShardState {
    pub(crate) fn archive(&self) -> Option<ArchiveState> {
        self.feed.as_ref()?.archive
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Returns whether changes of rows other than keys must be passed to [`Self::archive_row`].
    pub(crate) fn is_archived(&self) -> bool {
        self.state.archive().is_some()
    }

    /// Adds a row or a tombstone to the events that the command records next. Any time must be Unix time.
    pub(crate) fn archive_row(&mut self, kind: RowKind, key: Bytes, value: Option<Bytes>) {
        self.unrecorded_rows.push(Row { kind: kind.into(), key, value }.to_bytes());
    }

    /// Does the same for a data row whose change watchers do not see, if the shard is archived.
    pub(crate) fn archive_data(&mut self, key: &Bytes, row: Option<DataRow>) {
        if self.is_archived() {
            let value = row.map(|row| row.in_unix_time(self.state.clock.offset_ms).encode().into());
            self.archive_row(RowKind::Data, key.clone(), value);
        }
    }

    /// Moves those rows into the last of `events`, or into new events that take further versions.
    pub(super) fn attach_rows(&mut self, events: &mut Vec<Event>) {
        for row in std::mem::take(&mut self.unrecorded_rows) {
            match events.last_mut() {
                Some(last) if last.row_bytes() + row.len() <= SHARED_ROW_BYTES_MAX => last.rows.push(row),
                _ => {
                    self.state.counter = self.state.counter.saturating_add(1);
                    events.push(Event { version: self.state.counter, rows: vec![row], ..Event::default() });
                }
            }
        }
    }

    /// Ends archiving if it is on, which takes a version, and deletes the backlog.
    pub(crate) fn stop_archiving(&mut self) {
        if self.state.feed.as_deref_mut().and_then(|feed| feed.archive.take()).is_none() {
            return;
        }
        let previous = self.state.counter;
        self.state.counter = previous.saturating_add(1);
        self.record_events(previous, Vec::new());
        if self.state.has_watchers() {
            self.trim_feed();
        } else {
            self.discard_feed();
        }
    }
}

// Returns the data row that an event has left, or `None` if it has removed the key.
fn stored_value(event: &Event) -> Option<Bytes> {
    let version = if event.key_version == 0 { event.version } else { event.key_version };
    let row = DataRow {
        version,
        expires_at_ms: event.expires_at_ms,
        value_type: event.value_type(),
        value: event.value.clone(),
    };
    (event.kind() == EventKind::Put).then(|| row.encode().into())
}
