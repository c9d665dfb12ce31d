//! Restores a dump into an empty group. The dumped cluster may have had a different number of shards.
//!
//! ```text
//!   empty, settled --OpenRestore(r)--> restoring: RestoreRows ... --PublishRestore(r)--> serving
//!          ^                               |
//!          `-------AbandonRestore(r)-------'
//! ```
//!
//! The controller decides for all groups at once whether a restore is published or abandoned. Each restoring
//! group asks for that decision ([`Action::AwaitRestore`]), so it does not depend on the node that started
//! the restore.
//!
//! A restoring group serves no clients, so several files can be loaded concurrently. The batches of each file
//! are numbered per shard, and each is applied once, in order. Versions, expiry times and sessions are
//! preserved.
//!
//! A shard's write counter, replicated time and session floor become the maximum over the dumped shards that
//! it receives rows from. Versions therefore keep growing, expired keys stay expired, and a retry that the
//! old cluster had forgotten is still refused. The time is raised only when the restore is published. Until
//! then the restored rows are verified against the dump, and one dumped shard's time must not expire the keys
//! of another.

use flotilla_types::clock::raised_counter;
use flotilla_types::engine::prefix_end;
use flotilla_types::{ConfigNum, EngineError, IndexedWriteBatch, Reader, ShardId, shard_of_key};

#[cfg(doc)]
use crate::actions::Action;
use crate::api::command::Kind;
use crate::api::restore::{AbandonRestore, OpenRestore, PublishRestore, RestoreRows, RestoreState, base_id};
use crate::api::{Code, Reply, Row, RowKind};
use crate::idempotency::{decode_record, shard_of_record};
use crate::rows::{IdempotencyId, RowKey};
use crate::session::decode_session;
use crate::sideload::NewRow;
use crate::state::{GroupRow, ShardState};
use crate::state_machine::ShardKv;
use crate::validate::check_key;
use crate::values::{DataRow, SessionRow, decode_u64, or_corrupt};
use crate::write_batch::{SessionId, ShardWriteBatch};

/// The retry delay suggested to clients while the group is restoring. It adds to the pause of a cutover.
const RESTORE_RETRY_MS: u64 = 50;
/// The batch count that is stored once a shard has received the last batch of a file.
const FILE_COMPLETE: u64 = u64::MAX;

/// A validated and decoded row of a dump.
pub(crate) enum CheckedRow {
    /// The key, the decoded row and the encoded row.
    Data(bytes::Bytes, DataRow, bytes::Bytes),
    Session(SessionId, SessionRow),
    Idempotency(IdempotencyId, SessionRow),
    /// An idempotency record of another shard. The importer sends session rows to every shard that inherits
    /// keys from the dumped one.
    Foreign,
}

impl ShardKv {
    /// Returns whether a restore is open. The group serves no clients while it is.
    pub fn is_restoring(&self) -> bool {
        self.group.is_restoring()
    }

    /// Returns the id that the rows of the open restore's dump carry, or 0 if no restore is open.
    pub fn open_restore_id(&self) -> u64 {
        base_id(self.group.open_restore_id, self.group.reload_config)
    }

    /// Returns whether the given restore is open or has been published in this group.
    pub fn has_restore(&self, restore: u64) -> bool {
        restore != 0 && [self.group.open_restore_id, self.group.published_restore_id].contains(&restore)
    }

    /// Returns the first shard that has been written to, or `None` if the group is empty. A transaction that
    /// has reserved versions counts even if it was aborted.
    pub fn first_written_shard(&self) -> Option<ShardId> {
        let is_empty =
            |state: &ShardState| [state.counter, state.keys, state.sessions, state.txn_rows] == [0; 4];
        self.shards.iter().find(|(_, state)| !is_empty(state)).map(|(shard, _)| shard)
    }

    /// Returns why the group is not empty enough for a restore, with the next step, or `None` if it is.
    pub fn not_empty_reason(&self) -> Option<String> {
        let shard = self.first_written_shard()?;
        if self.shards.iter().any(|(_, state)| state.keys > 0) {
            return Some(format!("shard {shard} has been written to; restore into an empty cluster"));
        }
        Some(format!(
            "shard {shard} has no keys, but has been written to or has had a continuous backup, which also \
             uses up versions; restore into an empty cluster that is newly created"
        ))
    }

    /// Returns the `NotReady` refusal for clients if a restore is open. They retry until their timeout,
    /// because a standby cannot know that a cutover is about to open it.
    pub(crate) fn restoring_reply(&self) -> Option<Reply> {
        self.is_restoring().then(|| {
            let message = "this cluster is a standby or is being restored, and serves no requests until it \
                           is promoted or the restore ends; see `flotilla status`";
            let reply = Reply { retry_after_ms: RESTORE_RETRY_MS, ..Reply::refused(Code::NotReady, message) };
            self.with_gid(reply)
        })
    }

    /// Returns a refusal if a restore is open and the command is not allowed during it. `Write`, `Tick` and
    /// `Expire` pass because their handlers call `refuse_unless_serving`.
    pub(crate) fn refuse_if_restoring(&self, kind: &Kind) -> Option<Reply> {
        let is_allowed = matches!(
            kind,
            Kind::OpenRestore(_)
                | Kind::RestoreRows(_)
                | Kind::FollowRestore(_)
                | Kind::SettledReported(_)
                | Kind::PublishRestore(_)
                | Kind::AbandonRestore(_)
                | Kind::Recovery(_)
                | Kind::Write(_)
                | Kind::Tick(_)
                | Kind::Expire(_)
        );
        self.restoring_reply().filter(|_| !is_allowed)
    }

    pub(crate) fn open_restore(&mut self, rows: &mut IndexedWriteBatch<'_>, open: OpenRestore) -> Reply {
        let OpenRestore { restore, config } = open;
        if self.is_restoring() && self.group.open_restore_id == restore {
            return Reply::ok();
        }
        let refusal = if restore == 0 {
            Some((Code::Invalid, "the restore id must be greater than 0".to_owned()))
        } else if self.group.published_restore_id == restore {
            Some((Code::OutDated, "this restore has already been published".to_owned()))
        } else if self.group.published_restore_id != 0 {
            Some((
                Code::Invalid,
                "this group already holds another restored dump; restore into an empty cluster".to_owned(),
            ))
        } else if self.is_restoring() {
            Some((Code::Invalid, "another restore is in progress in this group".to_owned()))
        } else if config != self.config().get() || self.settled() != self.config() {
            let current = self.config();
            Some((
                Code::NotReady,
                format!("cannot restore until config {config} is settled: the group is at config {current}"),
            ))
        } else {
            self.not_empty_reason().map(|reason| (Code::Invalid, reason))
        };
        if let Some((code, message)) = refusal {
            return Reply::refused(code, message);
        }
        // Restored keys have no events. They raise the counters, so earlier positions are then compacted.
        self.discard_feeds(rows);
        // A lapsed watch advances the time, which would hide the dump's due keys from the verification.
        let timed = self.shards.iter().filter(|(_, state)| state.is_serving() && state.time_ms != 0);
        let states: Vec<_> = timed.map(|(shard, state)| (shard, state.clone())).collect();
        for (shard, mut state) in states {
            state.forget_clock();
            self.store_shard(rows, shard, state);
        }
        self.store_group(rows, GroupRow { open_restore_id: restore, ..self.group });
        Reply::ok()
    }

    pub(crate) fn restore_rows(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        batch: &RestoreRows,
    ) -> Result<Reply, EngineError> {
        let shard = ShardId(batch.shard);
        if !self.accepts_rows_of(batch.restore) {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open in this group"));
        }
        let is_target = if self.is_restoring() { ShardState::is_serving } else { ShardState::is_refilling };
        if !self.shards.get(shard).is_some_and(is_target) {
            return Ok(Reply::refused(Code::Invalid, format!("shard {shard} does not belong to this group")));
        }
        let applied = self.restored_batches(rows, batch.file, shard)?;
        if batch.batch < applied {
            return Ok(Reply::ok());
        }
        if batch.batch > applied {
            let message = format!(
                "batch {} of file {} is out of order: expected batch {applied}",
                batch.batch, batch.file
            );
            return Ok(Reply::refused(Code::NotReady, message));
        }
        if batch
            .sideloaded
            .as_ref()
            .is_some_and(|sideloaded| sideloaded.acquired_config != self.state(shard).acquired_config)
        {
            let RestoreRows { file, batch: number, .. } = batch;
            let message = format!("shard {shard} was reset after batch {number} of file {file} was sent");
            return Ok(Reply::refused(Code::NotReady, message));
        }
        let validated: Result<Vec<_>, _> =
            batch.rows.iter().map(|row| validate_row(row, shard, self.options.shards)).collect();
        let checked_rows = match validated {
            Ok(checked_rows) => checked_rows,
            Err(reason) => {
                let message = format!(
                    "invalid batch of file {} for shard {shard}: {reason}; nothing was restored",
                    batch.file
                );
                return Ok(Reply::refused(Code::Invalid, message));
            }
        };
        let mut writes = self.shard_batch(rows, shard);
        match &batch.sideloaded {
            Some(sideloaded) => writes.accept_sideloaded(sideloaded)?,
            None => checked_rows.into_iter().try_for_each(|row| writes.restore_row(row))?,
        }
        writes.merge_metadata(batch);
        let state = writes.state;
        self.store_shard(rows, shard, state);
        let applied = if batch.last { FILE_COMPLETE } else { applied + 1 };
        rows.put(
            RowKey::RestoreProgress { file: batch.file, shard }.encode(),
            applied.to_be_bytes().to_vec(),
        );
        Ok(Reply::ok())
    }

    // Returns whether `restore` is the open restore, or the recovery that is refilling shards of this group.
    fn accepts_rows_of(&self, restore: u64) -> bool {
        self.is_restoring() && self.open_restore_id() == restore || self.is_refilling(restore)
    }

    // Returns the number of batches of `file` that `shard` has applied, or `FILE_COMPLETE` after the last
    // one.
    fn restored_batches(&self, rows: &dyn Reader, file: u32, shard: ShardId) -> Result<u64, EngineError> {
        match rows.get(&RowKey::RestoreProgress { file, shard }.encode())? {
            None => Ok(0),
            Some(stored) => or_corrupt(decode_u64(&stored), "restore progress"),
        }
    }

    /// Returns the state of a restore and, while it is open, the progress of `file` in `shard`.
    pub(crate) fn restore_state(
        &self,
        rows: &dyn Reader,
        restore: u64,
        file: u32,
        shard: ShardId,
    ) -> Result<RestoreState, EngineError> {
        if restore != 0 && self.group.published_restore_id == restore {
            return Ok(RestoreState::Published);
        }
        if !self.accepts_rows_of(restore) && !self.has_restore(restore) {
            return Ok(RestoreState::Unknown);
        }
        let batches = self.restored_batches(rows, file, shard)?;
        Ok(RestoreState::Open { batches, complete: batches == FILE_COMPLETE })
    }

    pub(crate) fn publish_restore(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        publish: PublishRestore,
    ) -> Result<Reply, EngineError> {
        let restore = publish.restore;
        if restore != 0 && self.group.published_restore_id == restore {
            return Ok(Reply::ok());
        }
        if !self.is_restoring() || self.group.open_restore_id != restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open in this group"));
        }
        let start = RowKey::RESTORE_PROGRESS;
        let end = prefix_end(&RowKey::RESTORE_PROGRESS);
        // Later commands of this apply batch may still see the rows of a deleted range. That is safe here: a
        // group publishes at most one restore, so the progress rows are never read again.
        rows.discard_and_delete_range(start.to_vec(), end);
        self.discard_staged_batches(rows);
        let group =
            GroupRow { open_restore_id: 0, reload_config: 0, published_restore_id: restore, ..self.group };
        self.store_group(rows, group);
        let states: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        for (shard, mut state) in states.into_iter().filter(|(_, state)| state.is_serving()) {
            // The dumped cluster went on to issue versions, also in shards that were empty. Issuing one of
            // them again would let a stale compare-and-set succeed.
            state.counter = raised_counter(state.counter, publish.now_ms);
            state.forget_key_history();
            state.time_ms = state.time_ms.max(std::mem::take(&mut state.restored_time_ms));
            let mut batch = ShardWriteBatch { state, ..self.shard_batch(rows, shard) };
            if !publish.is_cutover {
                batch.raise_revisions(publish.now_ms)?;
            }
            let state = batch.state;
            self.store_shard(rows, shard, state);
        }
        self.resume_after_fence(rows, publish.grace_from_ms);
        Ok(Reply::ok())
    }

    /// Resets every shard to empty under a new prefix, which turns the restored rows into garbage. No client
    /// has seen them, so the write counters restart at 0.
    pub(crate) fn abandon_restore(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        abandon: AbandonRestore,
    ) -> Result<Reply, EngineError> {
        if !self.is_restoring() || self.group.open_restore_id != abandon.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open in this group"));
        }
        if abandon.fresh_config <= self.group.config {
            return Ok(Reply::refused(
                Code::Invalid,
                "abandoning a restore needs a config newer than the group's",
            ));
        }
        self.discard_restored_rows(rows, ConfigNum(abandon.fresh_config))?;
        self.store_group(rows, GroupRow { open_restore_id: 0, reload_config: 0, ..self.group });
        Ok(Reply::ok())
    }

    /// Makes every shard empty under the prefix of `fresh_config`, and forgets the restore's progress.
    pub(crate) fn discard_restored_rows(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        fresh_config: ConfigNum,
    ) -> Result<(), EngineError> {
        self.discard_staged_batches(rows);
        delete_restore_progress(rows)?;
        let states: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        let mut gc_epoch = self.group.gc_epoch;
        for (shard, mut state) in states.into_iter().filter(|(_, state)| state.is_serving()) {
            gc_epoch += 1;
            state.reset(fresh_config);
            self.store_shard(rows, shard, state);
        }
        self.store_group(rows, GroupRow { gc_epoch, ..self.group });
        Ok(())
    }
}

/// Deletes the progress of all files. It uses point deletes, because a restore or a refill that begins in the
/// same apply batch would still see the rows of a deleted range. There are only a few rows per file.
pub(crate) fn delete_restore_progress(rows: &mut IndexedWriteBatch<'_>) -> Result<(), EngineError> {
    let end = prefix_end(&RowKey::RESTORE_PROGRESS);
    let progress: Result<Vec<_>, _> = rows.scan(&RowKey::RESTORE_PROGRESS, &end).collect();
    progress?.into_iter().for_each(|(key, _)| rows.delete(key));
    Ok(())
}

/// Returns the rows of `batch` if all of them are valid data rows, so that the batch can be sideloaded.
pub(crate) fn new_data_rows(batch: &RestoreRows, shards: u32) -> Option<Vec<NewRow>> {
    let new = |row| match validate_row(row, ShardId(batch.shard), shards) {
        Ok(CheckedRow::Data(key, row, stored)) => Some((key, row, stored)),
        _ => None,
    };
    batch.rows.iter().map(new).collect()
}

pub(crate) fn validate_row(row: &Row, shard: ShardId, shards: u32) -> Result<CheckedRow, &'static str> {
    let Some(value) = &row.value else { return Err("a row has no value") };
    match RowKind::try_from(row.kind) {
        Ok(RowKind::Data) if check_key(&row.key).is_err() || shard_of_key(&row.key, shards) != shard => {
            Err("a key is invalid or belongs to another shard")
        }
        Ok(RowKind::Data) => {
            let data = DataRow::decode(value).ok_or("cannot decode a data row")?;
            Ok(CheckedRow::Data(row.key.clone(), data, value.clone()))
        }
        Ok(RowKind::Session) => match decode_session(&row.key, Some(value)) {
            Some((session_id, Some(session))) => Ok(CheckedRow::Session(session_id, session)),
            _ => match decode_record(&row.key, Some(value)) {
                Some((id, Some(_))) if shard_of_record(id, shards) != shard => Ok(CheckedRow::Foreign),
                Some((id, Some(record))) => Ok(CheckedRow::Idempotency(id, record)),
                _ => Err("cannot decode a session row"),
            },
        },
        Err(_) => Err("unknown row kind (this node may need an upgrade)"),
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Merges the counter and the times of the source shard of `batch` into those of this shard.
    pub(crate) fn merge_metadata(&mut self, batch: &RestoreRows) {
        let state = &mut self.state;
        state.counter = state.counter.max(batch.counter);
        // A dump does not say which keys were removed.
        state.forget_key_history();
        state.restored_time_ms = state.restored_time_ms.max(batch.time_ms);
        state.floor_ms = state.floor_ms.max(batch.floor_ms);
        state.restore_clock(&batch.clock.clone().unwrap_or_default());
    }

    fn restore_row(&mut self, checked_row: CheckedRow) -> Result<(), EngineError> {
        match checked_row {
            CheckedRow::Data(key, row, stored) => {
                // Keys are unique in a dump, which the final verification checks, so there is no lookup. A
                // lookup could even be wrong: after a crash it may find a row that was ingested before the
                // log was replayed.
                self.set_encoded_data(&key, self.locate_new(&key), Some((&row, stored)));
            }
            CheckedRow::Idempotency(id, record) => self.set_idempotency_record(id, Some(&record))?,
            CheckedRow::Foreign => {}
            CheckedRow::Session(session_id, row) => {
                // Several dumped shards may each contribute a row for this lane. The highest `seq` wins.
                let before = self.session(session_id)?;
                self.state.record_id_time(row.issued_at_ms);
                if before.as_ref().is_none_or(|before| before.seq < row.seq) {
                    self.set_session(session_id, before.as_ref(), Some(&row));
                }
            }
        }
        Ok(())
    }
}
