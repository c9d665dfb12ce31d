//! A working copy of one shard while a command acts on it: its rows with their indexes and exact counts. Here every
//! row of a shard is written, except for its change log (see `changelog`).

use bytes::Bytes;
use flotilla_types::{ClientId, EngineError, Reader, ShardId, Txn};

use crate::api::{SideloadedRows, WriteId};
use crate::options::KvLimits;
use crate::rows::{KeySpace, RowKey, ShardPrefix};
use crate::state::ShardState;
use crate::values::{DataRow, SessionRow, or_corrupt};

/// One shard, being changed.
pub(crate) struct ShardTxn<'w, 't> {
    pub(crate) rows: &'w mut Txn<'t>,
    pub(crate) shard: ShardId,
    pub(crate) state: ShardState,
    /// Whether the command brought a time: a leader that does not trust its clock sends none.
    pub(crate) has_timestamp: bool,
    pub(crate) limits: KvLimits,
}

/// One lane of one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionId {
    pub(crate) client: ClientId,
    pub(crate) lane: u32,
}

impl From<WriteId> for SessionId {
    fn from(id: WriteId) -> Self {
        Self { client: ClientId(id.client), lane: id.lane }
    }
}

impl SessionId {
    /// The key of its row, without the shard prefix.
    pub(crate) fn key(self) -> Bytes {
        [&self.client.get().to_be_bytes()[..], &self.lane.to_be_bytes()].concat().into()
    }

    /// Reads such a key.
    pub(crate) fn from_key(key: &Bytes) -> Option<Self> {
        let mut input = crate::rows::Decoder { bytes: key, offset: 0 };
        let lane = Self { client: ClientId(input.u64()?), lane: input.u32()? };
        input.is_exhausted().then_some(lane)
    }
}

/// Sessions are sorted by age in steps of two seconds, so that a busy lane is not sorted anew with each write: that would
/// be two more rows for each. The step bounds what forced eviction may take too early, so it is small beside the window.
const BUCKET_BITS: u32 = 11;

/// The age bucket of a time.
pub(crate) fn bucket_of(issued_at_ms: u64) -> u64 {
    issued_at_ms >> BUCKET_BITS
}

/// The last millisecond of an age bucket.
pub(crate) fn bucket_end(bucket: u64) -> u64 {
    (bucket << BUCKET_BITS) | ((1 << BUCKET_BITS) - 1)
}

impl ShardTxn<'_, '_> {
    pub(crate) fn prefix(&self) -> ShardPrefix {
        self.state.prefix(self.shard)
    }

    /// A data row as stored, expired or not, and its place.
    pub(crate) fn read_for_update(&self, key: &Bytes) -> Result<(RowLocation, Option<DataRow>), EngineError> {
        let mut location = self.locate_new(key);
        let row = read_data(&*self.rows, &location.row_key)?;
        location.existing = row.as_ref().map(RowMeta::from);
        Ok((location, row))
    }

    /// The place of a key, whatever is there.
    pub(crate) fn locate(&self, key: &Bytes) -> Result<RowLocation, EngineError> {
        let mut location = self.locate_new(key);
        let mut found = None;
        self.rows.get_with(&location.row_key, &mut |stored| found = Some(DataRow::decode_header(stored)))?;
        let header = found.map(|header| or_corrupt(header, "data")).transpose()?;
        location.existing = header.map(|(expires_at_ms, bytes)| RowMeta { bytes, expires_at_ms });
        Ok(location)
    }

    /// The place of a key that has no row.
    pub(crate) fn locate_new(&self, key: &Bytes) -> RowLocation {
        RowLocation { row_key: self.prefix().key(KeySpace::Data, &[key]).into(), existing: None }
    }

    /// Replaces the data row of a key at its place.
    pub(crate) fn set_data(&mut self, key: &Bytes, location: RowLocation, new_row: Option<&DataRow>) {
        self.set_encoded_data(key, location, new_row.map(|row| (row, row.encode().into())));
    }

    /// The same for a row whose stored bytes are at hand.
    pub(crate) fn set_encoded_data(
        &mut self,
        key: &Bytes,
        location: RowLocation,
        new_row: Option<(&DataRow, Bytes)>,
    ) {
        let RowLocation { row_key, existing } = location;
        if let Some(old) = existing {
            subtract(&mut self.state.keys, 1);
            subtract(&mut self.state.bytes, key.len() as u64 + old.bytes);
        }
        let mut new_expiry = 0;
        if let Some((new, stored)) = new_row {
            self.state.keys += 1;
            self.state.bytes += (key.len() + new.value.len()) as u64;
            self.rows.put(row_key, stored);
            new_expiry = new.expires_at_ms;
        } else {
            self.rows.delete(row_key);
        }
        self.update_expiry_index(key, existing.map_or(0, |old| old.expires_at_ms), new_expiry);
    }

    /// Takes the data rows that came beside the command. None of their keys is in use.
    pub(crate) fn accept_sideloaded(&mut self, sideloaded: &SideloadedRows) -> Result<(), EngineError> {
        self.rows.accept_sideloaded(self.prefix().key(KeySpace::Data, &[]))?;
        self.state.keys += sideloaded.keys;
        self.state.bytes += sideloaded.bytes;
        sideloaded.expiring.iter().for_each(|new| self.update_expiry_index(&new.key, 0, new.at_ms));
        Ok(())
    }

    /// No more data rows come so: those that came are made ready now, not when clients wait for them.
    pub(crate) fn wait_for_ingest(&self) -> Result<(), EngineError> {
        self.rows.wait_for_ingest(&self.prefix().key(KeySpace::Data, &[]))
    }

    fn update_expiry_index(&mut self, key: &Bytes, old_ms: u64, new_ms: u64) {
        if old_ms == new_ms {
            return;
        }
        let prefix = self.prefix();
        if old_ms != 0 {
            self.rows.delete(RowKey::Expiry { prefix, at_ms: old_ms, key: key.clone() }.encode());
        }
        if new_ms != 0 {
            self.rows.put(RowKey::Expiry { prefix, at_ms: new_ms, key: key.clone() }.encode(), Bytes::new());
            let next = self.state.next_expiry_ms;
            self.state.next_expiry_ms = if next == 0 { new_ms } else { next.min(new_ms) };
        }
    }

    /// A session row as stored, gone below the floor or not.
    pub(crate) fn session(&self, lane: SessionId) -> Result<Option<SessionRow>, EngineError> {
        read_session(&*self.rows, self.prefix(), lane)
    }

    /// Replaces a session row that was `before`.
    pub(crate) fn set_session(
        &mut self,
        lane: SessionId,
        before: Option<&SessionRow>,
        new_row: Option<&SessionRow>,
    ) {
        let (prefix, client, number) = (self.prefix(), lane.client, lane.lane);
        let key = RowKey::Session { prefix, client, lane: number }.encode();
        match new_row {
            Some(row) => self.rows.put(key, row.encode()),
            None => self.rows.delete(key),
        }
        let old = before.map(|row| bucket_of(row.issued_at_ms));
        let new = new_row.map(|row| bucket_of(row.issued_at_ms));
        if old == new {
            return;
        }
        if let Some(bucket) = old {
            subtract(&mut self.state.sessions, 1);
            self.rows.delete(RowKey::SessionAge { prefix, bucket, client, lane: number }.encode());
        }
        if let Some(bucket) = new {
            let is_first = self.state.sessions == 0;
            self.state.oldest_bucket = if is_first { bucket } else { self.state.oldest_bucket.min(bucket) };
            self.state.sessions += 1;
            self.rows.put(RowKey::SessionAge { prefix, bucket, client, lane: number }.encode(), Bytes::new());
        }
    }
}

/// Lowers one of a shard's counts. They are exact, so an underflow is a bug, but not one to stop a server for.
fn subtract(count: &mut u64, amount: u64) {
    debug_assert!(*count >= amount, "a shard's count underflows: {count} - {amount}");
    *count = count.saturating_sub(amount);
}

/// Where a key's data row is written, from when it was read: so its key is made once.
pub(crate) struct RowLocation {
    row_key: Bytes,
    /// The row that is there.
    existing: Option<RowMeta>,
}

/// What the counts and indexes must know of a data row that is replaced.
#[derive(Clone, Copy)]
struct RowMeta {
    /// The value's length.
    bytes: u64,
    /// The row's expiry.
    expires_at_ms: u64,
}

impl From<&DataRow> for RowMeta {
    fn from(row: &DataRow) -> Self {
        Self { bytes: row.value.len() as u64, expires_at_ms: row.expires_at_ms }
    }
}

/// A session row as stored, in any view.
pub(crate) fn read_session(
    rows: &dyn Reader,
    prefix: ShardPrefix,
    lane: SessionId,
) -> Result<Option<SessionRow>, EngineError> {
    let mut found = None;
    let key = prefix.session_key(lane.client, lane.lane);
    rows.get_with(&key, &mut |stored| found = Some(SessionRow::decode(stored)))?;
    found.map(|row| or_corrupt(row, "session")).transpose()
}

/// A data row as stored, in any view, by the key of [`RowKey::Data`].
pub(crate) fn read_data(rows: &dyn Reader, row_key: &[u8]) -> Result<Option<DataRow>, EngineError> {
    let Some(bytes) = rows.get(row_key)? else { return Ok(None) };
    or_corrupt(DataRow::decode(&bytes), "data").map(Some)
}
