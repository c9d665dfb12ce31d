//! The notes (change rows) by which a leaving shard knows what the new owner has yet to hear of.
//!
//! A row has at most one note, the latest; with it travels what the row is when the new owner asks. So each write must find the note that
//! it replaces, while all shards of the group wait:
//!
//! ```text
//!   a key that has a row       the row names it, and the write has read that anyway
//!   a key that was deleted     the index (`ChangeOf`) does
//!   a session                  the index does; a lane is used again and again, so that is mostly in memory
//! ```
//!
//! No number is used twice in a home. So a note is put once, and one that is soon replaced need never reach the disk.

use bytes::Bytes;
use flotilla_types::{EngineError, Reader};

use crate::api::RowKind;
use crate::rows::{RowKey, Table};
use crate::shard_txn::{Lane, Place, ShardTxn};
use crate::state::{BePulling, Phase};
use crate::values::{ChangeRow, DataRow, SessionRow, decode_u64, sound};

impl ShardTxn<'_, '_> {
    /// Replaces the data row of a key where the shard is served, and notes that if it is leaving.
    pub(crate) fn change_data(
        &mut self,
        key: &Bytes,
        place: Place,
        now: Option<&DataRow>,
    ) -> Result<(), EngineError> {
        match place.before.map(|old| old.note) {
            // Also one of a move that was taken back: nothing else would lead to it any more.
            Some(Some(number)) => self.remove_note(number),
            // The key may have been deleted in such a move, and written since.
            Some(None) if self.leaving().is_none_or(|moving| moving.first == 0) => {}
            Some(None) | None => self.forget_indexed_note(RowKind::Data, key)?,
        }
        let bytes = key.len() + now.map_or(0, |row| DataRow::HEADER_BYTES + row.value.len());
        match (self.add_note(RowKind::Data, key, bytes), now) {
            (None, _) => self.set_data(key, place, now),
            (Some(number), Some(row)) => {
                self.set_stored(key, place, Some((row, row.encode_noted(number).into())));
            }
            (Some(number), None) => {
                self.set_data(key, place, None);
                self.rows.put(self.index_key(RowKind::Data, key), number.to_be_bytes().to_vec());
            }
        }
        Ok(())
    }

    /// If the shard is leaving: notes that a lane's row has changed.
    pub(crate) fn note_session(&mut self, lane: Lane) -> Result<(), EngineError> {
        if self.leaving().is_none() {
            return Ok(());
        }
        let key = lane.key();
        let index = self.index_key(RowKind::Session, &key);
        self.remove_note_at(&index)?;
        if let Some(number) = self.add_note(RowKind::Session, &key, SessionRow::TYPICAL_BYTES) {
            self.rows.put(index, number.to_be_bytes().to_vec());
        }
        Ok(())
    }

    /// If the shard is leaving: removes a row's note, if the index has one.
    pub(crate) fn forget_indexed_note(&mut self, kind: RowKind, key: &Bytes) -> Result<(), EngineError> {
        if self.leaving().is_none() {
            return Ok(());
        }
        let index = self.index_key(kind, key);
        if self.remove_note_at(&index)? {
            self.rows.delete(index);
        }
        Ok(())
    }

    fn leaving(&self) -> Option<&BePulling> {
        if let Some(Phase::BePulling(moving)) = &self.state.phase { Some(moving) } else { None }
    }

    fn index_key(&self, kind: RowKind, key: &[u8]) -> Vec<u8> {
        self.home().key(Table::ChangeOf, &[&[kind as u8], key])
    }

    // Gives its number; none: the shard is not leaving.
    fn add_note(&mut self, kind: RowKind, key: &Bytes, bytes: usize) -> Option<u64> {
        let Some(Phase::BePulling(moving)) = &mut self.state.phase else { return None };
        moving.changes += 1;
        let number = moving.changes;
        let change = ChangeRow { kind, bytes: u32::try_from(bytes).unwrap_or(u32::MAX), key: key.clone() };
        self.rows.put(RowKey::Change { home: self.home(), number }.encode(), change.encode());
        Some(number)
    }

    fn remove_note(&mut self, number: u64) {
        self.rows.single_delete(RowKey::Change { home: self.home(), number }.encode());
    }

    // Removes the note that this row of the index names, and says whether there was one.
    fn remove_note_at(&mut self, index: &[u8]) -> Result<bool, EngineError> {
        let mut found = None;
        self.rows.look(index, &mut |stored| found = Some(decode_u64(stored)))?;
        let Some(number) = found else { return Ok(false) };
        self.remove_note(sound(number, "change index")?);
        Ok(true)
    }
}
