//! Logical rows and their encoding within a block.

use bytes::Bytes;
pub use flotilla_messages::kv::ValueType;

use super::varint;

/// The maximum encoded size of a row. It is far above the 8 MiB value limit, but small enough to reject
/// corrupt lengths.
pub const ROW_BYTES_MAX: usize = 64 << 20;

/// The type of a row. The discriminants are stored in files, determine the sort order, and must never change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum RowKind {
    /// A user's key and value.
    Data = 0,
    /// A client session record, used to deduplicate retried writes. `flotilla-shardkv` defines the encoding
    /// of its key and value.
    Session = 1,
}

impl RowKind {
    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Data),
            1 => Some(Self::Session),
            _ => None,
        }
    }
}

/// A row that borrows its key and value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowRef<'a> {
    /// Whether this is a data row or a session row.
    pub kind: RowKind,
    /// The user's key, or the encoded session id.
    pub key: &'a [u8],
    /// The key's version (the shard's write counter at its last write). 0 for a session row.
    pub version: u64,
    /// The replicated time at which the key expires. 0 for a key without a TTL and for a session row.
    pub expires_at_ms: u64,
    /// The type of a key's value. `String` for a session row.
    pub value_type: ValueType,
    /// The user's value, or the encoded session record.
    pub value: &'a [u8],
}

/// A row read from a block. Its key and value share the block's buffer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// Whether this is a data row or a session row.
    pub kind: RowKind,
    /// The user's key, or the encoded session id.
    pub key: Bytes,
    /// The key's version (the shard's write counter at its last write). 0 for a session row.
    pub version: u64,
    /// The replicated time at which the key expires. 0 for a key without a TTL and for a session row.
    pub expires_at_ms: u64,
    /// The type of a key's value. `String` for a session row.
    pub value_type: ValueType,
    /// The user's value, or the encoded session record.
    pub value: Bytes,
}

impl Row {
    /// Borrows the row.
    pub fn as_ref(&self) -> RowRef<'_> {
        let Self { kind, key, version, expires_at_ms, value_type, value } = self;
        RowRef {
            kind: *kind,
            key,
            version: *version,
            expires_at_ms: *expires_at_ms,
            value_type: *value_type,
            value,
        }
    }
}

impl RowRef<'_> {
    /// Appends the row to `out` as `kind(1) key_len key version expires_at value_len value`, with varint
    /// integers. The high four bits of `kind` hold the type of the value.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(((self.value_type as u8) << 4) | self.kind as u8);
        varint::put(out, self.key.len() as u64);
        out.extend_from_slice(self.key);
        varint::put(out, self.version);
        varint::put(out, self.expires_at_ms);
        varint::put(out, self.value.len() as u64);
        out.extend_from_slice(self.value);
    }

    /// Returns the size of the key and the value, without encoding overhead.
    pub(super) fn logical_bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

/// Decodes the row at `offset` in `block`. Returns it with the offset of the next row, or `None` if it is
/// malformed.
pub(super) fn decode(block: &Bytes, offset: usize) -> Option<(Row, usize)> {
    let mut input = block.get(offset..)?;
    let first = *input.split_off_first()?;
    let kind = RowKind::from_byte(first & 0x0f)?;
    let value_type = ValueType::try_from(i32::from(first >> 4)).ok()?;
    let key = take_bytes(block, &mut input)?;
    let version = varint::take(&mut input)?;
    let expires_at_ms = varint::take(&mut input)?;
    let value = take_bytes(block, &mut input)?;
    Some((Row { kind, key, version, expires_at_ms, value_type, value }, block.len() - input.len()))
}

/// Consumes a length-prefixed byte string from `input` without copying it. `input` must be a suffix of
/// `block`.
fn take_bytes(block: &Bytes, input: &mut &[u8]) -> Option<Bytes> {
    let length = usize::try_from(varint::take(input)?).ok()?;
    input.split_off(..length)?;
    let end = block.len() - input.len();
    Some(block.slice(end - length..end))
}
