//! What a value holds: who wrote it, where, and filling that does not compress.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_env::Rng;

/// Names one write, once and for all runs that share a [`ValueCodec`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteTag {
    /// The number of the key that it belongs to.
    pub key: u32,
    /// Who wrote.
    pub client: u32,
    /// Which of its writes.
    pub seq: u32,
}

impl fmt::Display for WriteTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {} of client {} to key {}", self.seq, self.client, self.key)
    }
}

/// The head of every value; shorter values cannot be told apart.
pub const VALUE_BYTES_MIN: usize = 16;

/// Where the filling may begin.
const PADDING_OFFSETS: usize = 4096;

/// Makes values of one length and reads them.
#[derive(Clone, Debug)]
pub struct ValueCodec {
    /// Tells this process's values from those that earlier ones left.
    run_id: u32,
    length: usize,
    padding: Bytes,
}

/// What was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodedValue {
    /// A value that this process wrote.
    Valid(WriteTag),
    /// A value of an earlier process, or of somebody else.
    Foreign,
    /// A value of ours that is not as it was written.
    Corrupt(WriteTag),
}

impl ValueCodec {
    /// Values of `length` bytes, at least [`VALUE_BYTES_MIN`], of the run with this number.
    pub fn new(run_id: u32, length: usize) -> Self {
        assert!(length >= VALUE_BYTES_MIN, "the plan was checked");
        let rng = Rng::new(u64::from(run_id));
        let mut padding = BytesMut::with_capacity(length + PADDING_OFFSETS + 8);
        while padding.len() < length + PADDING_OFFSETS {
            padding.put_u64(rng.next_u64());
        }
        Self { run_id, length, padding: padding.freeze() }
    }

    /// How long each is.
    pub fn length(&self) -> usize {
        self.length
    }

    /// The value of a write.
    pub fn encode(&self, tag: WriteTag) -> Bytes {
        let header = [self.run_id, tag.key, tag.client, tag.seq].map(u32::to_be_bytes);
        Bytes::from([header.as_flattened(), self.padding(tag)].concat())
    }

    /// Who wrote this. `verify_padding` compares the filling too.
    pub fn decode(&self, value: &[u8], verify_padding: bool) -> DecodedValue {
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
        let is_intact =
            value.len() == self.length && (!verify_padding || value[VALUE_BYTES_MIN..] == *self.padding(tag));
        if is_intact { DecodedValue::Valid(tag) } else { DecodedValue::Corrupt(tag) }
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
        assert_eq!(values.decode(&value, true), DecodedValue::Valid(tag));
        let mut corrupt = value.to_vec();
        corrupt[40] ^= 1;
        assert_eq!(values.decode(&corrupt, true), DecodedValue::Corrupt(tag));
        assert_eq!(values.decode(&value[..63], false), DecodedValue::Corrupt(tag));
        assert_eq!(values.decode(b"somebody else's", true), DecodedValue::Foreign);
        assert_eq!(ValueCodec::new(8, 64).decode(&value, true), DecodedValue::Foreign);
    }

    #[test]
    fn shortest_value_is_just_the_header() {
        let values = ValueCodec::new(7, VALUE_BYTES_MIN);
        let tag = WriteTag { key: u32::MAX, client: 0, seq: u32::MAX };
        assert_eq!(values.decode(&values.encode(tag), true), DecodedValue::Valid(tag));
    }
}
