//! Fuzzes the decoders for a shard group's row keys and values. Any input that decodes must survive a round
//! trip.

use bytes::Bytes;
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::state::{GroupRow, ShardState};
use flotilla_shardkv::values::{ChangeRow, DataRow, SessionRow};
use flotilla_types::Wire;

/// Runs one input: a byte that selects the decoder, followed by the bytes to decode.
pub fn run(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(body);
    match kind % 6 {
        0 => check_key(&bytes),
        1 => assert_round_trip(DataRow::decode(&bytes).map(|row| row.encode()), &bytes),
        2 => assert_round_trip(SessionRow::decode(&bytes).map(|row| row.encode()), &bytes),
        3 => assert_round_trip(ChangeRow::decode(&bytes).map(|row| row.encode()), &bytes),
        4 => check_shard_state(bytes),
        _ => check_group_row(bytes),
    }
}

fn assert_round_trip(encoded: Option<Vec<u8>>, bytes: &Bytes) {
    assert!(encoded.is_none_or(|encoded| encoded == *bytes), "row re-encodes differently: {bytes:02x?}");
}

fn check_key(bytes: &Bytes) {
    let decoded = RowKey::decode(bytes);
    let prefix = RowKey::prefix_of(bytes);
    if let Some(RowKey::Data { prefix: key_prefix, .. } | RowKey::Session { prefix: key_prefix, .. }) =
        &decoded
    {
        assert_eq!(prefix, Some(*key_prefix), "prefix_of disagrees with the decoded key");
        assert!(bytes.starts_with(&key_prefix.encode()));
    }
    assert_round_trip(decoded.map(|key| key.encode()), bytes);
}

fn check_shard_state(bytes: Bytes) {
    let Ok(state) = ShardState::decode_from(bytes) else { return };
    assert_eq!(ShardState::decode_from(state.to_bytes()), Ok(state.clone()));
    let _ = (state.is_serving(), state.move_config(), state.shard_phase());
}

fn check_group_row(bytes: Bytes) {
    let Ok(row) = GroupRow::decode_from(bytes) else { return };
    assert_eq!(GroupRow::decode_from(row.to_bytes()), Ok(row));
}
