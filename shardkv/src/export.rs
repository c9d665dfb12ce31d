//! Exports a shard's rows in order, for a dump.
//!
//! An export contains live sessions and the keys that [`DataRow::is_dumped`] selects. It depends only on
//! replicated state, so all replicas at the same applied index export the same rows.
//!
//! A *position* identifies a row within the export. It is one byte for the row's kind (0 for data, 1 for a
//! session), followed by the row's key. An empty position means the start of the shard as a lower bound, and
//! the end of the shard as an upper bound.

use bytes::Bytes;
use flotilla_types::slot::SLOTS;
use flotilla_types::{EngineError, Reader, ShardId};

use crate::api::{Row, RowKind, ValueType};
use crate::rows::{IdempotencyId, KEY_SPACE_PREFIX_BYTES, KeySpace};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::{DataRow, SessionRow, or_corrupt};

/// The metadata of a shard that can be exported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardExportInfo {
    /// The shard's id.
    pub shard: ShardId,
    /// The write counter. No key has a higher version.
    pub counter: u64,
    /// The time up to which keys have expired, in milliseconds since the Unix epoch. It is the replicated
    /// time, except in a grace period.
    pub time_ms: u64,
    /// The session floor, in milliseconds since the Unix epoch.
    pub floor_ms: u64,
    /// The used and expired write id timestamps. The offset is 0, because an export is in Unix time.
    pub clock: crate::api::ShardClock,
    /// The total size of keys and values, including expired keys that have not been removed yet, and of the
    /// idempotency records and large sessions.
    pub bytes: u64,
    /// The number of session rows, including those that await eviction.
    pub sessions: u64,
}

/// One exported key or session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExportRow {
    /// Whether this is a data row or a session row.
    pub kind: RowKind,
    /// The client's key, or for a session the encoded client id and lane, or an [`IdempotencyId`].
    pub key: Bytes,
    /// The key's version, or 0 for a session.
    pub version: u64,
    /// The Unix time in milliseconds at which the key expires, or 0 if it never does.
    pub expires_at_ms: u64,
    /// The type of a key's value.
    pub value_type: ValueType,
    /// The client's value, or the encoded [`SessionRow`].
    pub value: Bytes,
}

impl ExportRow {
    /// Returns the row's position in the export.
    pub fn position(&self) -> Vec<u8> {
        [&[self.kind as u8][..], &self.key].concat()
    }

    /// Converts the row to the stored encoding, which `RestoreRows` expects.
    pub fn into_stored(self) -> Row {
        let Self { kind, key, version, expires_at_ms, value_type, value } = self;
        let stored = match kind {
            RowKind::Data => DataRow { version, expires_at_ms, value_type, value }.encode().into(),
            RowKind::Session => value,
        };
        Row { kind: kind.into(), key, value: Some(stored) }
    }
}

/// Returns the shards of a cluster with `new_shards` shards that share a slot with `shard` of a cluster with
/// `shards` shards.
///
/// A restore distributes the shard's keys among them. It copies the shard's sessions to all of them, because
/// a session row does not say which key a retry will name.
pub fn overlapping_shards(shard: ShardId, shards: u32, new_shards: u32) -> impl Iterator<Item = ShardId> {
    let first_slot = |shard: u32| (shard * SLOTS).div_ceil(shards);
    let new_shard = move |slot: u32| slot * new_shards / SLOTS;
    let first = first_slot(shard.get());
    let last = first_slot(shard.get() + 1) - 1;
    (new_shard(first)..=new_shard(last)).map(ShardId)
}

/// Returns the shard that `row` belongs to in a cluster of `shards` shards, or `None` if it must be copied to
/// all [`overlapping_shards`].
pub fn shard_of_row(row: &Row, shards: u32) -> Option<ShardId> {
    match row.kind() {
        RowKind::Data => Some(flotilla_types::shard_of_key(&row.key, shards)),
        RowKind::Session => Some(crate::idempotency::shard_of_record(row.key[..].try_into().ok()?, shards)),
    }
}

impl ShardKv {
    /// Returns the metadata of every shard that this group serves.
    pub fn exportable_shards(&self) -> Vec<ShardExportInfo> {
        let serving = self.shards.iter().filter(|(_, state)| state.is_serving());
        serving.map(|(shard, state)| shard_export_info(shard, state)).collect()
    }

    /// Returns the metadata of `shard`, or `None` if this group does not serve it.
    pub fn export_info(&self, shard: ShardId) -> Option<ShardExportInfo> {
        let state = self.shards.get(shard).filter(|state| state.is_serving())?;
        Some(shard_export_info(shard, state))
    }

    /// Returns the rows of `shard` with `begin <= position < end`, in order. The iterator is empty if this
    /// group does not serve the shard. It yields an error if a read fails or a row is corrupt.
    pub fn export<'r>(
        &self,
        rows: &'r dyn Reader,
        shard: ShardId,
        begin: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = Result<ExportRow, EngineError>> + 'r {
        let range = self.shards.get(shard).filter(|state| state.is_serving()).map(|state| {
            let prefix = state.prefix(shard);
            let start =
                [&prefix.encode()[..], if begin.is_empty() { &[KeySpace::Data as u8] } else { begin }];
            let end = match end {
                [] => prefix.key_space_end(KeySpace::Session),
                end => [&prefix.encode()[..], end].concat().min(prefix.key_space_end(KeySpace::Session)),
            };
            let time_ms = state.expiry_time_ms();
            let floor_ms = state.floor_ms;
            let offset_ms = state.clock.offset_ms;
            rows.scan(&start.concat(), &end).filter_map(move |row| {
                row.and_then(|row| decode_visible_row(row, time_ms, floor_ms, offset_ms)).transpose()
            })
        });
        range.into_iter().flatten()
    }
}

fn shard_export_info(shard: ShardId, state: &ShardState) -> ShardExportInfo {
    let ShardState { counter, floor_ms, sessions, .. } = *state;
    let bytes = state.bytes + state.reply_bytes();
    let clock = crate::api::ShardClock { offset_ms: 0, resets: 0, ..state.clock.clone() };
    let time_ms = state.expiry_time_ms().saturating_sub(state.clock.offset_ms);
    ShardExportInfo { shard, counter, time_ms, floor_ms, clock, bytes, sessions }
}

// Returns `None` for an expired key or idempotency record, and for a session at or below the floor.
fn decode_visible_row(
    (key, value): (Bytes, Bytes),
    time_ms: u64,
    floor_ms: u64,
    offset_ms: u64,
) -> Result<Option<ExportRow>, EngineError> {
    let key_space = key[KEY_SPACE_PREFIX_BYTES - 1];
    let key = key.slice(KEY_SPACE_PREFIX_BYTES..);
    if key_space == KeySpace::Data as u8 {
        let row = or_corrupt(DataRow::decode(&value), "data")?;
        if !row.is_dumped(&key, time_ms) {
            return Ok(None);
        }
        let DataRow { version, expires_at_ms, value_type, value } = row.in_unix_time(offset_ms);
        return Ok(Some(ExportRow { kind: RowKind::Data, key, version, expires_at_ms, value_type, value }));
    }
    let row = or_corrupt(SessionRow::decode(&value), "session")?;
    let (live, value) = if key.len() == size_of::<IdempotencyId>() {
        let live = row.issued_at_ms > time_ms;
        let unix_ms = row.issued_at_ms.saturating_sub(offset_ms);
        (live, SessionRow { issued_at_ms: unix_ms, ..row }.encode().into())
    } else {
        (row.issued_at_ms > floor_ms, value)
    };
    Ok(live.then_some(ExportRow {
        kind: RowKind::Session,
        key,
        version: 0,
        expires_at_ms: 0,
        value_type: ValueType::String,
        value,
    }))
}
