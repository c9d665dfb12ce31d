//! The change log of a shard that is moving out: the rows that must be sent to the target again.
//!
//! While a shard is `BePulling`, every write to a data or session row appends an entry (`RowKey::Change`)
//! under the next change number. An entry names the row, not its value: the delta phase sends whatever the
//! row holds when the target asks. An index (`RowKey::ChangeIndex`) finds a row's previous entry, which the
//! write removes. So the log has at most one entry per row, however long a move stalls.

use bytes::Bytes;
use flotilla_types::{EngineError, Reader};

use crate::api::RowKind;
use crate::rows::RowKey;
use crate::state::Phase;
use crate::values::{ChangeRow, decode_u64, or_corrupt};
use crate::write_batch::ShardWriteBatch;

impl ShardWriteBatch<'_, '_> {
    /// Returns whether the shard is moving out, so that changes must be logged.
    pub(crate) fn is_moving_out(&self) -> bool {
        matches!(self.state.phase, Some(Phase::BePulling(_)))
    }

    /// Logs that a row has changed, if the shard is moving out. `bytes` estimates the row's size in a chunk.
    pub(crate) fn log_change(&mut self, kind: RowKind, key: &Bytes, bytes: usize) -> Result<(), EngineError> {
        let prefix = self.prefix();
        let Some(Phase::BePulling(moving)) = &mut self.state.phase else { return Ok(()) };
        moving.last_change += 1;
        let number = moving.last_change;
        self.remove_logged_change(kind, key)?;
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let change = ChangeRow { kind, bytes, key: key.clone() };
        self.rows.put(RowKey::Change { prefix, number }.encode(), change.encode());
        let index = RowKey::ChangeIndex { prefix, kind, key: key.clone() }.encode();
        self.rows.put(index, number.to_be_bytes().to_vec());
        Ok(())
    }

    /// Removes a row's entry from the change log, if the shard is moving out and the row has one.
    pub(crate) fn remove_logged_change(&mut self, kind: RowKind, key: &Bytes) -> Result<(), EngineError> {
        if !self.is_moving_out() {
            return Ok(());
        }
        let prefix = self.prefix();
        let index = RowKey::ChangeIndex { prefix, kind, key: key.clone() }.encode();
        if let Some(number) = self.rows.get(&index)? {
            let number = or_corrupt(decode_u64(&number), "change index")?;
            self.rows.delete(RowKey::Change { prefix, number }.encode());
            self.rows.delete(index);
        }
        Ok(())
    }
}
