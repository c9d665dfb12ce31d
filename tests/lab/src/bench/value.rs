//! Self-describing values, which let a reader identify the write that produced them and detect corruption.
//!
//! A value is four big-endian `u32`s (run id, key number, client id, sequence number) followed by random
//! padding. The padding is a slice of a pregenerated buffer, at an offset derived from the header.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_env::Rng;

/// Identifies one write, uniquely across all runs that share a [`ValueCodec`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteTag {
    /// The number of the written key.
    pub key: u32,
    /// The id of the writing client.
    pub client: u32,
    /// The sequence number of the write within its client.
    pub seq: u32,
}

impl fmt::Display for WriteTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {} of client {} to key {}", self.seq, self.client, self.key)
    }
}

/// The size of the header, and therefore of the smallest value.
pub const VALUE_BYTES_MIN: usize = 16;

/// The number of possible offsets into the padding buffer. It is far larger than a block of an SST, so that
/// neighbouring values rarely overlap and a store cannot compress them.
const PADDING_OFFSETS: usize = 1 << 20;

/// Encodes and decodes values of a fixed length.
#[derive(Clone, Debug)]
pub struct ValueCodec {
    /// Distinguishes this process's values from those that earlier processes wrote.
    run_id: u32,
    length: usize,
    padding: Bytes,
}

/// The result of decoding a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodedValue {
    /// An intact value that this process wrote.
    Valid(WriteTag),
    /// A value without this process's run id, for example one from an earlier benchmark.
    Foreign,
    /// A value with this process's run id but the wrong length or padding.
    Corrupt(WriteTag),
}

impl ValueCodec {
    /// Creates a codec for values of `length` bytes. Panics if `length` is below [`VALUE_BYTES_MIN`].
    pub fn new(run_id: u32, length: usize) -> Self {
        assert!(length >= VALUE_BYTES_MIN, "the value size must be at least the header size");
        let rng = Rng::new(u64::from(run_id));
        let mut padding = BytesMut::with_capacity(length + PADDING_OFFSETS + 8);
        while padding.len() < length + PADDING_OFFSETS {
            padding.put_u64(rng.next_u64());
        }
        Self { run_id, length, padding: padding.freeze() }
    }

    /// Returns the length of each value.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns the value for the write `tag`.
    pub fn encode(&self, tag: WriteTag) -> Bytes {
        let header = [self.run_id, tag.key, tag.client, tag.seq].map(u32::to_be_bytes);
        Bytes::from([header.as_flattened(), self.padding(tag)].concat())
    }

    /// Identifies the write that produced `value`, and verifies all its bytes.
    pub fn decode(&self, value: &[u8]) -> DecodedValue {
        match self.decode_header(value) {
            DecodedValue::Valid(tag) if value[VALUE_BYTES_MIN..] != *self.padding(tag) => {
                DecodedValue::Corrupt(tag)
            }
            decoded => decoded,
        }
    }

    /// Like [`Self::decode`], but does not compare the padding.
    pub fn decode_header(&self, value: &[u8]) -> DecodedValue {
        let read_u32 = |offset: usize| {
            let bytes: [u8; 4] = value.get(offset..offset + 4)?.try_into().ok()?;
            Some(u32::from_be_bytes(bytes))
        };
        let [Some(run_id), Some(key), Some(client), Some(seq)] = [0, 4, 8, 12].map(read_u32) else {
            return DecodedValue::Foreign;
        };
        if run_id != self.run_id {
            return DecodedValue::Foreign;
        }
        let tag = WriteTag { key, client, seq };
        if value.len() == self.length { DecodedValue::Valid(tag) } else { DecodedValue::Corrupt(tag) }
    }

    fn padding(&self, tag: WriteTag) -> &[u8] {
        let hash = tag.client.wrapping_mul(0x9e37_79b9) ^ tag.seq.wrapping_mul(0x85eb_ca6b) ^ tag.key;
        let from = hash as usize % PADDING_OFFSETS;
        &self.padding[from..from + self.length - VALUE_BYTES_MIN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_corruption_is_detected() {
        let values = ValueCodec::new(7, 64);
        let tag = WriteTag { key: 1, client: 2, seq: 3 };
        let value = values.encode(tag);
        assert_eq!(value.len(), 64);
        assert_eq!(values.decode(&value), DecodedValue::Valid(tag));
        let mut corrupt = value.to_vec();
        corrupt[40] ^= 1;
        assert_eq!(values.decode(&corrupt), DecodedValue::Corrupt(tag));
        assert_eq!(values.decode_header(&value[..63]), DecodedValue::Corrupt(tag));
        assert_eq!(values.decode(b"unrelated value"), DecodedValue::Foreign);
        assert_eq!(ValueCodec::new(8, 64).decode(&value), DecodedValue::Foreign);
    }

    #[test]
    fn shortest_value_is_just_the_header() {
        let values = ValueCodec::new(7, VALUE_BYTES_MIN);
        let tag = WriteTag { key: u32::MAX, client: 0, seq: u32::MAX };
        assert_eq!(values.decode(&values.encode(tag)), DecodedValue::Valid(tag));
    }
}
