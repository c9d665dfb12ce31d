//! Applies the increments of a continuous backup to an open restore whose dump, the *base*, is verified.
//!
//! Increments arrive in *rounds*, which the controller numbers. A round is a two-phase commit:
//!
//! ```text
//!   Stage(r, 0), Stage(r, 1), ... in every group --> the controller commits r --> Apply(r), Apply(r), ...
//! ```
//!
//! A staged batch is a row of its own and changes no shard. Half a round can therefore be discarded, and a
//! committed round can be finished without the backup. The controller begins a round, or publishes the
//! restore, only after the committed round is applied. Whatever is still staged then was never committed.

use bytes::Bytes;
use flotilla_types::wire::decode_strict;
use flotilla_types::{ConfigNum, EngineError, IndexedWriteBatch, Reader, ShardConfig, ShardId, Wire};

use crate::api::restore::{FollowRestore, FollowStep, RestoreRows, StagedBatch};
use crate::api::{Code, Reply, Row, RowKind};
use crate::export::shard_of_row;
use crate::idempotency::EVICT_BATCH_ROWS;
use crate::restore::{CheckedRow, validate_row};
use crate::rows::RowKey;
use crate::state::{GroupRow, ShardState};
use crate::state_machine::ShardKv;
use crate::values::{SessionRow, or_corrupt};
use crate::write_batch::{SessionId, ShardWriteBatch, bucket_end};

/// The number of reloads that a group may have missed. It bounds the work of one command.
const MISSED_RELOADS_MAX: u64 = 1024;

/// A validated row of an increment.
enum Change {
    Put(CheckedRow),
    DeleteKey(Bytes),
}

impl ShardKv {
    pub(crate) fn follow_restore(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        follow: FollowRestore,
    ) -> Result<Reply, EngineError> {
        if !self.is_restoring() || self.group.open_restore_id != follow.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open in this group"));
        }
        match follow.step {
            None => Ok(Reply::refused(Code::Invalid, "the command has no step")),
            Some(FollowStep::Reload(())) if follow.reload_config > self.group.reload_config => {
                self.reload(rows, follow.reload_config)
            }
            Some(_) if follow.reload_config != self.group.reload_config => {
                Ok(Reply::refused(Code::OutDated, "this group restores another base"))
            }
            Some(FollowStep::Reload(())) => Ok(Reply::ok()),
            Some(FollowStep::Stage(batch)) => Ok(self.stage_batch(rows, &batch)),
            Some(FollowStep::Apply(round)) => self.apply_staged_batch(rows, round),
            Some(FollowStep::Finalize(config)) => self.finalize(rows, config),
        }
    }

    fn finalize(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        config: ShardConfig,
    ) -> Result<Reply, EngineError> {
        let only_raises_version = self.latest_config().is_some_and(|latest| {
            config.shards == latest.shards && config.cluster_version > latest.cluster_version
        });
        if config.num > self.group.config && !only_raises_version {
            let message = format!("config {} must raise the cluster version and move no shard", config.num);
            return Ok(Reply::refused(Code::Invalid, message));
        }
        self.reconfigure(rows, config)
    }

    // Unlike abandoning and reopening the restore, this leaves no moment in which clients could write.
    fn reload(&mut self, rows: &mut IndexedWriteBatch<'_>, reload_config: u64) -> Result<Reply, EngineError> {
        let missed = reload_config.checked_sub(self.group.config);
        let is_near = missed.is_some_and(|missed| missed <= MISSED_RELOADS_MAX);
        let is_unused = self.shards.iter().all(|(_, state)| state.acquired_config < reload_config);
        let Some(latest) = self.latest_config().filter(|_| is_near && is_unused).cloned() else {
            let message =
                format!("config {reload_config} cannot follow the group's config {}", self.config());
            return Ok(Reply::refused(Code::Invalid, message));
        };
        // The configs that the controller creates for reloads change nothing but the number.
        for num in latest.num + 1..=reload_config {
            self.reconfigure(rows, ShardConfig { num, ..latest.clone() })?;
        }
        self.discard_restored_rows(rows, ConfigNum(reload_config))?;
        self.store_group(rows, GroupRow { reload_config, ..self.group });
        Ok(Reply::ok())
    }

    fn stage_batch(&mut self, rows: &mut IndexedWriteBatch<'_>, staged: &StagedBatch) -> Reply {
        let StagedBatch { round, batch, .. } = *staged;
        if round < self.group.staged_round.max(1) {
            return Reply::refused(Code::OutDated, format!("a later round has replaced round {round}"));
        }
        let is_new_round = round > self.group.staged_round;
        let expected = if is_new_round { 0 } else { self.group.staged_batches };
        if batch < expected {
            return Reply::ok();
        }
        if batch > expected {
            let message =
                format!("batch {batch} of round {round} is out of order: expected batch {expected}");
            return Reply::refused(Code::NotReady, message);
        }
        // A batch cannot be refused once its round is committed, so it is validated now.
        if let Some(reason) = staged.parts.iter().find_map(|part| self.validate_part(part).err()) {
            return Reply::refused(Code::Invalid, format!("invalid increment: {reason}; nothing was staged"));
        }
        if is_new_round {
            self.discard_staged_batches(rows);
        }
        rows.put(RowKey::StagedBatch { batch }.encode(), staged.to_bytes());
        self.store_group(rows, GroupRow { staged_round: round, staged_batches: batch + 1, ..self.group });
        Reply::ok()
    }

    fn apply_staged_batch(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        round: u64,
    ) -> Result<Reply, EngineError> {
        let GroupRow { staged_round, staged_batches, applied_batches: batch, .. } = self.group;
        if round > staged_round {
            return Ok(Reply::refused(Code::Invalid, format!("round {round} was not staged in this group")));
        }
        if round < staged_round || batch == staged_batches {
            return Ok(Reply::ok());
        }
        let key = RowKey::StagedBatch { batch }.encode();
        let staged: StagedBatch = decode_strict(or_corrupt(rows.get(&key)?, "staged batch")?)?;
        for part in &staged.parts {
            let changes = self.validate_part(part).map_err(EngineError::corrupt)?;
            let shard = ShardId(part.shard);
            let mut writes = self.shard_batch(rows, shard);
            writes.merge_metadata(part);
            changes.into_iter().try_for_each(|change| writes.apply_increment_row(change))?;
            writes.evict_restored_replies(part.rows.len() + EVICT_BATCH_ROWS)?;
            let mut state = writes.state;
            state.forget_key_history();
            self.store_shard(rows, shard, state);
        }
        rows.delete(key);
        self.store_group(rows, GroupRow { applied_batches: batch + 1, ..self.group });
        Ok(Reply { version: staged_batches - batch - 1, ..Reply::ok() })
    }

    /// Deletes the batches that are not applied, and forgets their round.
    pub(crate) fn discard_staged_batches(&mut self, rows: &mut IndexedWriteBatch<'_>) {
        for batch in self.group.applied_batches..self.group.staged_batches {
            rows.delete(RowKey::StagedBatch { batch }.encode());
        }
        self.store_group(
            rows,
            GroupRow { staged_round: 0, staged_batches: 0, applied_batches: 0, ..self.group },
        );
    }

    fn validate_part(&self, part: &RestoreRows) -> Result<Vec<Change>, &'static str> {
        let shard = ShardId(part.shard);
        let shards = self.options.shards;
        if !self.shards.get(shard).is_some_and(ShardState::is_serving) {
            return Err("a shard does not belong to this group");
        }
        let validate = |row: &Row| {
            let is_key_tombstone = row.value.is_none() && row.kind == i32::from(RowKind::Data);
            if is_key_tombstone && shard_of_row(row, shards) == Some(shard) {
                return Ok(Change::DeleteKey(row.key.clone()));
            }
            validate_row(row, shard, shards).map(Change::Put)
        };
        part.rows.iter().map(validate).collect()
    }
}

impl ShardWriteBatch<'_, '_> {
    fn apply_increment_row(&mut self, change: Change) -> Result<(), EngineError> {
        match change {
            Change::DeleteKey(key) => self.set_data(&key, self.locate(&key)?, None),
            Change::Put(CheckedRow::Data(key, row, stored)) => {
                self.set_encoded_data(&key, self.locate(&key)?, Some((&row, stored)));
            }
            Change::Put(CheckedRow::Session(lane, row)) => self.merge_session(lane, &row)?,
            Change::Put(CheckedRow::Idempotency(id, record)) => {
                self.set_idempotency_record(id, Some(&record))?
            }
            Change::Put(CheckedRow::Foreign) => {}
        }
        Ok(())
    }

    // The highest `seq` wins, as in a dump, except that a lane may start again after its session has expired.
    fn merge_session(&mut self, lane: SessionId, row: &SessionRow) -> Result<(), EngineError> {
        let before = self.session(lane)?;
        let is_replaced = |before: &SessionRow| {
            let has_expired = before.issued_at_ms <= self.state.floor_ms;
            before.seq <= row.seq || has_expired && before.issued_at_ms < row.issued_at_ms
        };
        if before.as_ref().is_none_or(is_replaced) {
            self.set_session(lane, before.as_ref(), Some(row));
        }
        Ok(())
    }

    // Removes about `rows_max` sessions and as many idempotency records, of those that have expired in the
    // source. Increments have no tombstones for them.
    fn evict_restored_replies(&mut self, rows_max: usize) -> Result<(), EngineError> {
        if self.state.sessions > 0 && bucket_end(self.state.oldest_bucket) <= self.state.floor_ms {
            for (bucket, lane) in self.oldest_sessions(rows_max)? {
                self.state.oldest_bucket = bucket;
                if bucket_end(bucket) > self.state.floor_ms {
                    break;
                }
                let row = or_corrupt(self.session(lane)?, "session")?;
                self.set_session(lane, Some(&row), None);
            }
        }
        let time_ms = self.state.restored_time_ms;
        for _ in 0..rows_max.div_ceil(EVICT_BATCH_ROWS) {
            if self.state.idempotency_bytes > 0 && self.state.next_idempotency_expiry_ms <= time_ms {
                self.evict_records_expired_at(time_ms)?;
            }
        }
        Ok(())
    }
}
