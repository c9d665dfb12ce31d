//! Row-level access to one shard during a command. All data and session rows are written here, which keeps
//! their indexes and the shard's counts exact. The change log is written in `changelog`.

use bytes::Bytes;
use flotilla_types::{ClientId, EngineError, IndexedWriteBatch, Reader, ShardId, shares};

use crate::api::{SideloadedRows, ValueType, WriteId};
use crate::databases::Database;
use crate::options::KvLimits;
use crate::rows::{KeySpace, RowKey, ShardPrefix};
use crate::state::ShardState;
use crate::values::{DataRow, SessionRow, or_corrupt};

/// The changes of one command to one shard: a working copy of its state, and the apply batch's writes.
pub(crate) struct ShardWriteBatch<'w, 't> {
    pub(crate) rows: &'w mut IndexedWriteBatch<'t>,
    pub(crate) shard: ShardId,
    pub(crate) state: ShardState,
    /// Whether the command carries a timestamp. A leader that does not trust its clock sends none.
    pub(crate) has_timestamp: bool,
    pub(crate) limits: KvLimits,
    pub(crate) cluster_version: u32,
    /// The encoded rows that wait for the command's events. Empty unless the shard is archived.
    pub(crate) unrecorded_rows: Vec<Bytes>,
}

/// The identity of a session: one lane of one client.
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
    /// Returns the key of the session row, without the shard prefix and key-space byte.
    pub(crate) fn key(self) -> Bytes {
        [&self.client.get().to_be_bytes()[..], &self.lane.to_be_bytes()].concat().into()
    }

    /// Decodes a key produced by [`SessionId::key`].
    pub(crate) fn from_key(key: &Bytes) -> Option<Self> {
        let mut input = crate::rows::Decoder { bytes: key, offset: 0 };
        let lane = Self { client: ClientId(input.u64()?), lane: input.u32()? };
        input.is_exhausted().then_some(lane)
    }
}

/// The age index groups sessions into buckets of 2^11 ms (about two seconds). A busy lane then updates its
/// index entry once per bucket, instead of paying a delete and a put on every write. Forced eviction can
/// raise the floor up to one bucket further than necessary, so a bucket must be small compared with the retry
/// window.
const BUCKET_BITS: u32 = 11;

/// Returns the age bucket of a timestamp.
pub(crate) fn bucket_of(issued_at_ms: u64) -> u64 {
    issued_at_ms >> BUCKET_BITS
}

/// Returns the last millisecond of an age bucket.
pub(crate) fn bucket_end(bucket: u64) -> u64 {
    (bucket << BUCKET_BITS) | ((1 << BUCKET_BITS) - 1)
}

impl ShardWriteBatch<'_, '_> {
    pub(crate) fn prefix(&self) -> ShardPrefix {
        self.state.prefix(self.shard)
    }

    /// Returns the location of `key` and its stored row, even if the row has expired.
    pub(crate) fn read_for_update(&self, key: &Bytes) -> Result<(RowLocation, Option<DataRow>), EngineError> {
        let mut location = self.locate_new(key);
        let row = read_data(&*self.rows, &location.row_key)?;
        location.existing = row.as_ref().map(|row| RowMeta::new(row, &row.value));
        Ok((location, row))
    }

    /// Returns the location of `key`. Reads only the header of an existing row, without copying its value.
    pub(crate) fn locate(&self, key: &Bytes) -> Result<RowLocation, EngineError> {
        let mut location = self.locate_new(key);
        let mut found = None;
        self.rows.get_with(&location.row_key, &mut |stored| {
            let header = DataRow::decode_header(stored);
            found = Some(header.map(|header| RowMeta::new(&header, &stored[DataRow::HEADER_BYTES..])));
        })?;
        location.existing = found.map(|meta| or_corrupt(meta, "data")).transpose()?;
        Ok(location)
    }

    /// Returns the location of a key that is known not to exist, without a lookup.
    pub(crate) fn locate_new(&self, key: &Bytes) -> RowLocation {
        RowLocation { row_key: self.prefix().key(KeySpace::Data, &[key]).into(), existing: None }
    }

    /// Returns the location of a page that is known to have `bytes` and no deadline, without a lookup.
    pub(crate) fn locate_page(&self, key: &Bytes, bytes: usize) -> RowLocation {
        let value_type = ValueType::String;
        // Nothing records the versions of removed pages.
        let meta = RowMeta { version: 0, bytes: bytes as u64, expires_at_ms: 0, value_type, generation: 0 };
        RowLocation { existing: Some(meta), ..self.locate_new(key) }
    }

    /// Writes the data row of `key`, or deletes it if `new_row` is `None`. Updates the counts and the expiry
    /// index.
    pub(crate) fn set_data(&mut self, key: &Bytes, location: RowLocation, new_row: Option<&DataRow>) {
        self.set_encoded_data(key, location, new_row.map(|row| (row, row.encode().into())));
    }

    /// Like [`Self::set_data`], for a row whose encoding the caller already has.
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
            if let Some(Database { count, .. }) = self.state.databases.of_key(key) {
                subtract(&mut count.keys, 1);
                subtract(&mut count.expiring, u64::from(old.expires_at_ms != 0));
            }
        }
        let mut new_expiry = 0;
        if let Some((new, stored)) = new_row {
            self.state.keys += 1;
            self.state.databases.count_key(key, new.expires_at_ms);
            self.state.bytes += (key.len() + new.value.len()) as u64;
            self.rows.put(row_key, stored);
            new_expiry = new.expires_at_ms;
        } else {
            self.rows.delete(row_key);
            self.state.record_removal(key, existing.map_or(0, |old| old.version));
        }
        self.update_expiry_index(key, existing.map_or(0, |old| old.expires_at_ms), new_expiry);
    }

    /// Accepts the command's sideloaded SST, and updates the counts and the expiry index. All its keys are
    /// new.
    pub(crate) fn accept_sideloaded(&mut self, sideloaded: &SideloadedRows) -> Result<(), EngineError> {
        self.rows.accept_sideloaded(self.prefix().key(KeySpace::Data, &[]))?;
        self.state.keys += sideloaded.keys;
        self.state.bytes += sideloaded.bytes;
        self.state.databases.add_counts(&sideloaded.databases);
        sideloaded.expiring.iter().for_each(|new| self.update_expiry_index(&new.key, 0, new.at_ms));
        Ok(())
    }

    /// Waits until the SSTs accepted so far are ingested. Called after the last one, because the engine may
    /// otherwise defer the ingestion until the first read, when clients would wait for it.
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
            self.state.record_deadline(key, new_ms);
        }
    }

    /// Returns the stored session row, even if it is at or below the floor.
    pub(crate) fn session(&self, lane: SessionId) -> Result<Option<SessionRow>, EngineError> {
        read_session(&*self.rows, self.prefix(), lane)
    }

    /// Replaces the session row `before` with `new_row`, and updates the count and the age index. `None`
    /// means no row.
    pub(crate) fn set_session(
        &mut self,
        lane: SessionId,
        before: Option<&SessionRow>,
        new_row: Option<&SessionRow>,
    ) {
        let prefix = self.prefix();
        let client = lane.client;
        let number = lane.lane;
        let key = RowKey::Session { prefix, client, lane: number }.encode();
        match new_row {
            Some(row) => self.rows.put(key, row.encode()),
            None => self.rows.delete(key),
        }
        let old_usage = before.map(|row| (row.account, row.extra_weight()));
        let new_usage = new_row.map(|row| (row.account, row.extra_weight()));
        if old_usage != new_usage {
            if let Some((account, extra)) = old_usage {
                shares::release(&mut self.state.session_ledger, account, 1 + extra);
                subtract(&mut self.state.session_extra_weight, extra);
            }
            if let Some((account, extra)) = new_usage {
                shares::charge(&mut self.state.session_ledger, account, 1 + extra);
                self.state.session_extra_weight += extra;
            }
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

/// Decreases one of a shard's counts. An underflow is a bug, but no data depends on a count, so without debug
/// assertions it saturates.
pub(crate) fn subtract(count: &mut u64, amount: u64) {
    debug_assert!(*count >= amount, "a shard's count underflows: {count} - {amount}");
    *count = count.saturating_sub(amount);
}

/// The result of looking up a key for a write. It saves encoding the engine key a second time.
#[derive(Clone)]
pub(crate) struct RowLocation {
    row_key: Bytes,
    /// The row that the write replaces, if any.
    existing: Option<RowMeta>,
}

impl RowLocation {
    /// Returns whether a row is stored and has not expired at `time_ms`.
    pub(crate) fn is_live(&self, time_ms: u64) -> bool {
        self.existing.is_some_and(|row| row.expires_at_ms == 0 || row.expires_at_ms > time_ms)
    }

    /// Returns whether a row is stored although it has expired at `time_ms`.
    pub(crate) fn is_expired(&self, time_ms: u64) -> bool {
        self.existing.is_some() && !self.is_live(time_ms)
    }

    /// Returns the stored row with an empty value, even if it has expired.
    pub(crate) fn header(&self) -> Option<DataRow> {
        let RowMeta { version, expires_at_ms, value_type, .. } = self.existing?;
        Some(DataRow { version, expires_at_ms, value_type, value: Bytes::new() })
    }

    /// Returns the [generation](DataRow::generation) of the stored row, or 0 if there is none.
    pub(crate) fn generation(&self) -> u128 {
        self.existing.map_or(0, |row| row.generation)
    }

    /// Returns the length of the stored value, even if it has expired, or 0 if there is none.
    pub(crate) fn value_bytes(&self) -> usize {
        self.existing.map_or(0, |row| row.bytes as usize)
    }
}

/// The fields of a replaced data row that are needed to update the counts and the expiry index.
#[derive(Clone, Copy)]
struct RowMeta {
    version: u64,
    /// The length of the value.
    bytes: u64,
    expires_at_ms: u64,
    value_type: ValueType,
    generation: u128,
}

impl RowMeta {
    fn new(header: &DataRow, value: &[u8]) -> Self {
        let DataRow { version, expires_at_ms, value_type, .. } = *header;
        let generation = header.generation_in(value);
        Self { version, bytes: value.len() as u64, expires_at_ms, value_type, generation }
    }
}

/// Reads a stored session row, even if it is at or below the floor.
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

/// Reads a stored data row, even if it has expired. `row_key` is an encoded [`RowKey::Data`].
pub(crate) fn read_data(rows: &dyn Reader, row_key: &[u8]) -> Result<Option<DataRow>, EngineError> {
    let Some(bytes) = rows.get(row_key)? else { return Ok(None) };
    or_corrupt(DataRow::decode(&bytes), "data").map(Some)
}
