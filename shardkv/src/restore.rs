//! Restores: an empty group takes the rows of a dump, from a cluster with other shards maybe, and serves only when it has all.
//!
//! ```text
//!   empty, settled --OpenRestore(r)--> restoring: RestoreRows ... --PublishRestore(r)--> serving
//!          ^                               |
//!          `-------AbandonRestore(r)-------'
//! ```
//!
//! What became of a restore the controller decides, for all groups at once; a group that restores asks it
//! ([`Action::AwaitRestore`]), whoever began.
//!
//! Nobody can have seen anything of a shard that is being restored, so rows may come in any order, from many files at once; each
//! piece of a file once, by its number. Versions, expiries and sessions come as they were. A shard's counter, time and
//! floor become the greatest of all the shards that its rows come from: so versions go on growing, nothing that had expired comes
//! back, and a retry that the old cluster had forgotten is not taken for new. The time only with the publication: until then
//! every row is there that the dump has, so that the two can be compared, although one shard's time may be past the end
//! of another one's key.

use flotilla_types::{ConfigNum, EngineError, Reader, ShardId, Txn, shard_of_key};

#[cfg(doc)]
use crate::actions::Action;
use crate::api::command::Kind;
use crate::api::restore::{AbandonRestore, OpenRestore, PublishRestore, RestoreRows, RestoreState};
use crate::api::{Code, Reply, Row, RowKind};
use crate::rows::RowKey;
use crate::session::decode_session;
use crate::shard_txn::{SessionId, ShardTxn};
use crate::sideload::NewRow;
use crate::state::{GroupRow, ShardState};
use crate::state_machine::{ShardKv, ok_reply};
use crate::validate::check_key;
use crate::values::{DataRow, SessionRow, decode_u64, or_corrupt};

/// When to ask a group again that is being restored.
const RESTORE_RETRY_MS: u64 = 500;
/// The number of pieces of a file that is whole.
const FILE_COMPLETE: u64 = u64::MAX;

/// A row that has been checked.
enum CheckedRow {
    /// The key, and the row with its stored bytes.
    Data(bytes::Bytes, DataRow, bytes::Bytes),
    Session(SessionId, SessionRow),
}

impl ShardKv {
    /// Whether the group takes a dump, and serves nothing.
    pub fn is_restoring(&self) -> bool {
        self.group.open_restore_id != 0
    }

    /// The restore that is open here; 0: none.
    pub fn restoring_id(&self) -> u64 {
        self.group.open_restore_id
    }

    /// Whether this restore is open here, or published.
    pub fn has_restore(&self, restore: u64) -> bool {
        restore != 0 && [self.group.open_restore_id, self.group.published_restore_id].contains(&restore)
    }

    /// A shard of this group that somebody has written to, if there is one.
    pub fn first_written_shard(&self) -> Option<ShardId> {
        let is_empty = |state: &ShardState| state.counter == 0 && state.keys == 0 && state.sessions == 0;
        self.shards.iter().find(|(_, state)| !is_empty(state)).map(|(shard, _)| shard)
    }

    /// What a client hears meanwhile.
    pub(crate) fn restoring_reply(&self) -> Option<Reply> {
        self.is_restoring().then(|| {
            let message = "this group is being restored from a dump: it serves when that is published";
            let reply = Reply { retry_after_ms: RESTORE_RETRY_MS, ..Reply::refused(Code::NotReady, message) };
            self.with_gid(reply)
        })
    }

    /// Why a command may not be applied now; none: it may. Clients' commands are refused one by one, by the shard's refusal.
    pub(crate) fn refuse_if_restoring(&self, kind: &Kind) -> Option<Reply> {
        let is_allowed = matches!(
            kind,
            Kind::OpenRestore(_)
                | Kind::RestoreRows(_)
                | Kind::PublishRestore(_)
                | Kind::AbandonRestore(_)
                | Kind::Write(_)
                | Kind::Tick(_)
                | Kind::Expire(_)
        );
        self.restoring_reply().filter(|_| !is_allowed)
    }

    pub(crate) fn open_restore(&mut self, rows: &mut Txn<'_>, open: OpenRestore) -> Reply {
        let OpenRestore { restore, config } = open;
        if self.is_restoring() && self.group.open_restore_id == restore {
            return ok_reply();
        }
        let refusal = if restore == 0 {
            Some((Code::Invalid, "a restore needs an id above 0".to_owned()))
        } else if self.group.published_restore_id == restore {
            Some((Code::OutDated, "this restore is published here already".to_owned()))
        } else if self.group.published_restore_id != 0 {
            Some((
                Code::Invalid,
                "another restore is published here: restore into an empty cluster".to_owned(),
            ))
        } else if self.is_restoring() {
            Some((Code::Invalid, "another restore is open here".to_owned()))
        } else if config != self.config().get() || self.settled() != self.config() {
            let current = self.config();
            Some((
                Code::NotReady,
                format!("a restore needs configuration {config} settled: this group is at {current}"),
            ))
        } else {
            self.first_written_shard().map(|shard| {
                (Code::Invalid, format!("shard {shard} was written to: restore into an empty cluster"))
            })
        };
        if let Some((code, message)) = refusal {
            return Reply::refused(code, message);
        }
        self.store_group(rows, GroupRow { open_restore_id: restore, ..self.group });
        ok_reply()
    }

    pub(crate) fn restore_rows(
        &mut self,
        rows: &mut Txn<'_>,
        batch: RestoreRows,
    ) -> Result<Reply, EngineError> {
        let shard = ShardId(batch.shard);
        if !self.is_restoring() || self.group.open_restore_id != batch.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open here"));
        }
        if !self.shards.get(shard).is_some_and(ShardState::is_serving) {
            return Ok(Reply::refused(Code::Invalid, format!("shard {shard} is not of this group")));
        }
        let applied = self.restored_batches(rows, batch.file, shard)?;
        if batch.batch < applied {
            return Ok(ok_reply());
        }
        if batch.batch > applied {
            let message = format!("piece {} of file {}: {applied} comes first", batch.batch, batch.file);
            return Ok(Reply::refused(Code::NotReady, message));
        }
        if batch
            .sideloaded
            .as_ref()
            .is_some_and(|sideloaded| sideloaded.acquired_config != self.state(shard).acquired_config)
        {
            let RestoreRows { file, batch: number, .. } = batch;
            let message =
                format!("shard {shard} has begun anew since piece {number} of file {file} was sent");
            return Ok(Reply::refused(Code::NotReady, message));
        }
        let validated: Result<Vec<_>, _> =
            batch.rows.iter().map(|row| validate_row(row, shard, self.options.shards)).collect();
        let checked_rows = match validated {
            Ok(checked_rows) => checked_rows,
            Err(reason) => {
                let message =
                    format!("file {} for shard {shard}: {reason}; nothing was restored", batch.file);
                return Ok(Reply::refused(Code::Invalid, message));
            }
        };
        let mut txn = self.begin_txn(rows, shard);
        match &batch.sideloaded {
            Some(sideloaded) => txn.accept_sideloaded(sideloaded)?,
            None => checked_rows.into_iter().try_for_each(|row| txn.restore_row(row))?,
        }
        let mut state = txn.state;
        state.counter = state.counter.max(batch.counter);
        state.restored_time_ms = state.restored_time_ms.max(batch.time_ms);
        state.floor_ms = state.floor_ms.max(batch.floor_ms);
        self.store_shard(rows, shard, state);
        let applied = if batch.last { FILE_COMPLETE } else { applied + 1 };
        rows.put(
            RowKey::RestoreProgress { file: batch.file, shard }.encode(),
            applied.to_be_bytes().to_vec(),
        );
        Ok(ok_reply())
    }

    // How many pieces of a file a shard has taken; all of them: WHOLE.
    fn restored_batches(&self, rows: &dyn Reader, file: u32, shard: ShardId) -> Result<u64, EngineError> {
        match rows.get(&RowKey::RestoreProgress { file, shard }.encode())? {
            None => Ok(0),
            Some(stored) => or_corrupt(decode_u64(&stored), "restored file"),
        }
    }

    /// How far a restore is.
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
        if !self.is_restoring() || self.group.open_restore_id != restore {
            return Ok(RestoreState::Unknown);
        }
        let batches = self.restored_batches(rows, file, shard)?;
        Ok(RestoreState::Open { batches, complete: batches == FILE_COMPLETE })
    }

    pub(crate) fn publish_restore(&mut self, rows: &mut Txn<'_>, publish: PublishRestore) -> Reply {
        let restore = publish.restore;
        if restore != 0 && self.group.published_restore_id == restore {
            return ok_reply();
        }
        if !self.is_restoring() || self.group.open_restore_id != restore {
            return Reply::refused(Code::OutDated, "this restore is not open here");
        }
        let (start, end) =
            (RowKey::RESTORE_PROGRESS, flotilla_types::engine::prefix_end(&RowKey::RESTORE_PROGRESS));
        // Nothing reads them again, in this round or later: a group is restored at most once.
        rows.discard_and_delete_range(start.to_vec(), end);
        self.store_group(rows, GroupRow { open_restore_id: 0, published_restore_id: restore, ..self.group });
        let states: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        let was_restored = |state: &ShardState| state.restored_time_ms != 0;
        for (shard, mut state) in states.into_iter().filter(|(_, state)| was_restored(state)) {
            state.time_ms = state.time_ms.max(std::mem::take(&mut state.restored_time_ms));
            self.store_shard(rows, shard, state);
        }
        ok_reply()
    }
}

impl ShardKv {
    /// The shards begin anew under another number. What came in is under the old one: garbage, like the rows of a shard that
    /// left. Nobody has seen any of it, so counters begin anew, too.
    pub(crate) fn abandon_restore(
        &mut self,
        rows: &mut Txn<'_>,
        abandon: AbandonRestore,
    ) -> Result<Reply, EngineError> {
        if !self.is_restoring() || self.group.open_restore_id != abandon.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open here"));
        }
        if abandon.fresh_config <= self.group.config {
            return Ok(Reply::refused(Code::Invalid, "a restore is given up under a new configuration"));
        }
        // One by one, for another restore may begin in the same round: there are a few for each file.
        let end = flotilla_types::engine::prefix_end(&RowKey::RESTORE_PROGRESS);
        let progress_rows: Result<Vec<_>, _> = rows.scan(&RowKey::RESTORE_PROGRESS, &end).collect();
        progress_rows?.into_iter().for_each(|(key, _)| rows.delete(key));
        let states: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        let mut gc_epoch = self.group.gc_epoch;
        for (shard, mut state) in states.into_iter().filter(|(_, state)| state.is_serving()) {
            gc_epoch += 1;
            state.reset(ConfigNum(abandon.fresh_config));
            self.store_shard(rows, shard, state);
        }
        self.store_group(rows, GroupRow { open_restore_id: 0, gc_epoch, ..self.group });
        Ok(ok_reply())
    }
}

/// The rows of a piece, if they are sound and none is of a session.
pub(crate) fn new_data_rows(batch: &RestoreRows, shards: u32) -> Option<Vec<NewRow>> {
    let new = |row| match validate_row(row, ShardId(batch.shard), shards) {
        Ok(CheckedRow::Data(key, row, stored)) => Some((key, row, stored)),
        Ok(CheckedRow::Session(..)) | Err(_) => None,
    };
    batch.rows.iter().map(new).collect()
}

fn validate_row(row: &Row, shard: ShardId, shards: u32) -> Result<CheckedRow, &'static str> {
    let Some(value) = &row.value else { return Err("a row without a value") };
    match RowKind::try_from(row.kind) {
        Ok(RowKind::Data) if check_key(&row.key).is_err() || shard_of_key(&row.key, shards) != shard => {
            Err("a key that is not of this shard")
        }
        Ok(RowKind::Data) => {
            let data = DataRow::decode(value).ok_or("a data row does not decode")?;
            Ok(CheckedRow::Data(row.key.clone(), data, value.clone()))
        }
        Ok(RowKind::Session) => match decode_session(&row.key, Some(value)) {
            Some((lane, Some(session))) => Ok(CheckedRow::Session(lane, session)),
            _ => Err("a session row does not decode"),
        },
        Err(_) => Err("a row of an unknown kind: this node may be too old for it"),
    }
}

impl ShardTxn<'_, '_> {
    fn restore_row(&mut self, checked_row: CheckedRow) -> Result<(), EngineError> {
        match checked_row {
            CheckedRow::Data(key, row, stored) => {
                // A dump has each key once, which is checked in the end. So none is looked for: what is there may be of a later piece.
                self.set_encoded_data(&key, self.locate_new(&key), Some((&row, stored)));
            }
            CheckedRow::Session(lane, row) => {
                // A shard here may take over from several, each with a row of this lane: the latest write counts.
                let before = self.session(lane)?;
                if before.as_ref().is_none_or(|before| before.seq < row.seq) {
                    self.set_session(lane, before.as_ref(), Some(&row));
                }
            }
        }
        Ok(())
    }
}
