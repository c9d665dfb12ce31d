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
use crate::bulk::NewRow;
use crate::check::check_key;
use crate::kv::{ShardKv, done};
use crate::rows::RowKey;
use crate::session::decode_session;
use crate::shard_txn::{Lane, ShardTxn};
use crate::state::{GroupRow, ShardState};
use crate::values::{DataRow, SessionRow, decode_u64, sound};

/// When to ask a group again that is being restored.
const LATER_MS: u64 = 500;
/// The number of pieces of a file that is whole.
const WHOLE: u64 = u64::MAX;

/// A row that has been checked.
enum Piece {
    /// The key, and the row with its stored bytes.
    Data(bytes::Bytes, DataRow, bytes::Bytes),
    Session(Lane, SessionRow),
}

impl ShardKv {
    /// Whether the group takes a dump, and serves nothing.
    pub fn is_restoring(&self) -> bool {
        self.group.restoring != 0
    }

    /// The restore that is open here; 0: none.
    pub fn restoring_id(&self) -> u64 {
        self.group.restoring
    }

    /// Whether this restore is open here, or published.
    pub fn has_restore(&self, restore: u64) -> bool {
        restore != 0 && [self.group.restoring, self.group.restored].contains(&restore)
    }

    /// A shard of this group that somebody has written to, if there is one.
    pub fn used(&self) -> Option<ShardId> {
        let untouched = |state: &ShardState| state.counter == 0 && state.keys == 0 && state.sessions == 0;
        self.shards.iter().find(|(_, state)| !untouched(state)).map(|(shard, _)| shard)
    }

    /// What a client hears meanwhile.
    pub(crate) fn restoring(&self) -> Option<Reply> {
        self.is_restoring().then(|| {
            let message = "this group is being restored from a dump: it serves when that is published";
            let reply = Reply { retry_after_ms: LATER_MS, ..Reply::refused(Code::NotReady, message) };
            self.signed(reply)
        })
    }

    /// Why a command may not be applied now; none: it may. Clients' commands are refused one by one, by the shard's refusal.
    pub(crate) fn restored_out(&self, kind: &Kind) -> Option<Reply> {
        let passes = matches!(
            kind,
            Kind::OpenRestore(_)
                | Kind::RestoreRows(_)
                | Kind::PublishRestore(_)
                | Kind::AbandonRestore(_)
                | Kind::Write(_)
                | Kind::Tick(_)
                | Kind::Expire(_)
        );
        self.restoring().filter(|_| !passes)
    }

    pub(crate) fn open_restore(&mut self, rows: &mut Txn<'_>, open: OpenRestore) -> Reply {
        let OpenRestore { restore, config } = open;
        if self.is_restoring() && self.group.restoring == restore {
            return done();
        }
        let refusal = if restore == 0 {
            Some((Code::Invalid, "a restore needs an id above 0".to_owned()))
        } else if self.group.restored == restore {
            Some((Code::OutDated, "this restore is published here already".to_owned()))
        } else if self.group.restored != 0 {
            Some((
                Code::Invalid,
                "another restore is published here: restore into an empty cluster".to_owned(),
            ))
        } else if self.is_restoring() {
            Some((Code::Invalid, "another restore is open here".to_owned()))
        } else if config != self.config().get() || self.settled() != self.config() {
            let at = self.config();
            Some((
                Code::NotReady,
                format!("a restore needs configuration {config} settled: this group is at {at}"),
            ))
        } else {
            self.used().map(|shard| {
                (Code::Invalid, format!("shard {shard} was written to: restore into an empty cluster"))
            })
        };
        if let Some((code, message)) = refusal {
            return Reply::refused(code, message);
        }
        self.store_group(rows, GroupRow { restoring: restore, ..self.group });
        done()
    }

    pub(crate) fn restore_rows(
        &mut self,
        rows: &mut Txn<'_>,
        piece: RestoreRows,
    ) -> Result<Reply, EngineError> {
        let shard = ShardId(piece.shard);
        if !self.is_restoring() || self.group.restoring != piece.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open here"));
        }
        if !self.shards.get(shard).is_some_and(ShardState::serves) {
            return Ok(Reply::refused(Code::Invalid, format!("shard {shard} is not of this group")));
        }
        let taken = self.pieces(rows, piece.file, shard)?;
        if piece.piece < taken {
            return Ok(done());
        }
        if piece.piece > taken {
            let message = format!("piece {} of file {}: {taken} comes first", piece.piece, piece.file);
            return Ok(Reply::refused(Code::NotReady, message));
        }
        if piece.bulk.as_ref().is_some_and(|bulk| bulk.acquired != self.state(shard).acquired) {
            let RestoreRows { file, piece, .. } = piece;
            let message = format!("shard {shard} has begun anew since piece {piece} of file {file} was sent");
            return Ok(Reply::refused(Code::NotReady, message));
        }
        let checked: Result<Vec<_>, _> =
            piece.rows.iter().map(|row| check(row, shard, self.options.shards)).collect();
        let pieces = match checked {
            Ok(pieces) => pieces,
            Err(what) => {
                let message = format!("file {} for shard {shard}: {what}; nothing was restored", piece.file);
                return Ok(Reply::refused(Code::Invalid, message));
            }
        };
        let mut txn = self.begin(rows, shard);
        match &piece.bulk {
            Some(bulk) => txn.take_bulk(bulk)?,
            None => pieces.into_iter().try_for_each(|row| txn.restore(row))?,
        }
        let mut state = txn.state;
        state.counter = state.counter.max(piece.counter);
        state.restored_time_ms = state.restored_time_ms.max(piece.time_ms);
        state.floor_ms = state.floor_ms.max(piece.floor_ms);
        self.store(rows, shard, state);
        let taken = if piece.last { WHOLE } else { taken + 1 };
        rows.put(RowKey::Restored { file: piece.file, shard }.encode(), taken.to_be_bytes().to_vec());
        Ok(done())
    }

    // How many pieces of a file a shard has taken; all of them: WHOLE.
    fn pieces(&self, rows: &dyn Reader, file: u32, shard: ShardId) -> Result<u64, EngineError> {
        match rows.get(&RowKey::Restored { file, shard }.encode())? {
            None => Ok(0),
            Some(stored) => sound(decode_u64(&stored), "restored file"),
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
        if restore != 0 && self.group.restored == restore {
            return Ok(RestoreState::Published);
        }
        if !self.is_restoring() || self.group.restoring != restore {
            return Ok(RestoreState::Unknown);
        }
        let pieces = self.pieces(rows, file, shard)?;
        Ok(RestoreState::Open { pieces, whole: pieces == WHOLE })
    }

    pub(crate) fn publish_restore(&mut self, rows: &mut Txn<'_>, publish: PublishRestore) -> Reply {
        let restore = publish.restore;
        if restore != 0 && self.group.restored == restore {
            return done();
        }
        if !self.is_restoring() || self.group.restoring != restore {
            return Reply::refused(Code::OutDated, "this restore is not open here");
        }
        let (start, end) = (RowKey::RESTORED, flotilla_types::engine::prefix_end(&RowKey::RESTORED));
        // Nothing reads them again, in this round or later: a group is restored at most once.
        rows.forget_range_later(start.to_vec(), end);
        self.store_group(rows, GroupRow { restoring: 0, restored: restore, ..self.group });
        let held: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        let restored = |state: &ShardState| state.restored_time_ms != 0;
        for (shard, mut state) in held.into_iter().filter(|(_, state)| restored(state)) {
            state.time_ms = state.time_ms.max(std::mem::take(&mut state.restored_time_ms));
            self.store(rows, shard, state);
        }
        done()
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
        if !self.is_restoring() || self.group.restoring != abandon.restore {
            return Ok(Reply::refused(Code::OutDated, "this restore is not open here"));
        }
        if abandon.fresh <= self.group.config {
            return Ok(Reply::refused(Code::Invalid, "a restore is given up under a new configuration"));
        }
        // One by one, for another restore may begin in the same round: there are a few for each file.
        let end = flotilla_types::engine::prefix_end(&RowKey::RESTORED);
        let taken: Result<Vec<_>, _> = rows.scan(&RowKey::RESTORED, &end).collect();
        taken?.into_iter().for_each(|(key, _)| rows.delete(key));
        let held: Vec<_> = self.shards.iter().map(|(shard, state)| (shard, state.clone())).collect();
        let mut deaths = self.group.deaths;
        for (shard, mut state) in held.into_iter().filter(|(_, state)| state.serves()) {
            deaths += 1;
            state.begin_anew(ConfigNum(abandon.fresh));
            self.store(rows, shard, state);
        }
        self.store_group(rows, GroupRow { restoring: 0, deaths, ..self.group });
        Ok(done())
    }
}

/// The rows of a piece, if they are sound and none is of a session.
pub(crate) fn all_new(piece: &RestoreRows, shards: u32) -> Option<Vec<NewRow>> {
    let new = |row| match check(row, ShardId(piece.shard), shards) {
        Ok(Piece::Data(key, row, stored)) => Some((key, row, stored)),
        Ok(Piece::Session(..)) | Err(_) => None,
    };
    piece.rows.iter().map(new).collect()
}

fn check(row: &Row, shard: ShardId, shards: u32) -> Result<Piece, &'static str> {
    let Some(value) = &row.value else { return Err("a row without a value") };
    match RowKind::try_from(row.kind) {
        Ok(RowKind::Data) if check_key(&row.key).is_err() || shard_of_key(&row.key, shards) != shard => {
            Err("a key that is not of this shard")
        }
        Ok(RowKind::Data) => {
            let data = DataRow::decode(value).ok_or("a data row does not decode")?;
            Ok(Piece::Data(row.key.clone(), data, value.clone()))
        }
        Ok(RowKind::Session) => match decode_session(&row.key, Some(value)) {
            Some((lane, Some(session))) => Ok(Piece::Session(lane, session)),
            _ => Err("a session row does not decode"),
        },
        Err(_) => Err("a row of an unknown kind: this node may be too old for it"),
    }
}

impl ShardTxn<'_, '_> {
    fn restore(&mut self, piece: Piece) -> Result<(), EngineError> {
        match piece {
            Piece::Data(key, row, stored) => {
                // A dump has each key once, which is checked in the end. So none is looked for: what is there may be of a later piece.
                self.set_stored(&key, self.vacant(&key), Some((&row, stored)));
            }
            Piece::Session(lane, row) => {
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
