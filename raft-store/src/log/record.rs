//! The records stored in the log database and under a data database's applied-state key.
//!
//! A record is a little-endian CRC32C followed by a protobuf message. The checksum covers the key as well as
//! the message, so it detects both a corrupt value and a value stored under the wrong key.

use std::io;

use bytes::{BufMut, Bytes};
use flotilla_proto::raft_v1 as pb;
use prost::Message;

/// The on-disk format version, stored under [`super::keys::LogKey::Format`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FormatVersion {
    #[prost(uint32, tag = "1")]
    pub version: u32,
}

/// The sequence number of the last write batch. Opening the log compares it with the sync marker.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct BatchSequence {
    #[prost(uint64, tag = "1")]
    pub number: u64,
}

/// A replica's hard state and the bounds of its log.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplicaLogRecord {
    /// The latest vote, which includes the current term.
    #[prost(message, optional, tag = "1")]
    pub vote: Option<pb::Vote>,
    /// The last entry known to be committed. May lag behind the real commit index.
    #[prost(message, optional, tag = "2")]
    pub committed: Option<pb::LogId>,
    /// The last purged entry. The log starts after it.
    #[prost(message, optional, tag = "3")]
    pub purged: Option<pb::LogId>,
    /// The last entry of the log. Equals `purged` if all entries are purged.
    #[prost(message, optional, tag = "4")]
    pub last: Option<pb::LogId>,
    /// The latest recovery that forced this replica's membership, if any.
    #[prost(message, optional, tag = "10")]
    pub forced: Option<ForcedRecovery>,
}

/// What a replica remembers of the recovery that forced its membership.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ForcedRecovery {
    /// The recovery id.
    #[prost(uint64, tag = "1")]
    pub recovery: u64,
    /// The lowest member id whose Raft messages the replica accepts.
    #[prost(uint64, tag = "2")]
    pub first_new_member: u64,
}

/// The empty record that marks a replica as destroyed.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplicaTombstone {}

/// The applied position of a data database, written in the same batch as the data.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AppliedState {
    /// The last entry applied to the database.
    #[prost(message, optional, tag = "1")]
    pub last: Option<pb::LogId>,
    /// The group's membership as of that entry.
    #[prost(message, optional, tag = "2")]
    pub membership: Option<pb::StoredMembership>,
    /// Unused. Release 0.2.0 stores the index of the last entry that has raised the cluster version here.
    #[prost(uint64, optional, tag = "3")]
    pub finalized_at: Option<u64>,
}

const CRC_BYTES: usize = 4;

/// Encodes `message` with a checksum, for storage under `key`.
pub(crate) fn encode_record(key: &[u8], message: &impl Message) -> Bytes {
    let mut buffer = Vec::with_capacity(CRC_BYTES + message.encoded_len());
    buffer.put_u32_le(0);
    message.encode_raw(&mut buffer);
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), &buffer[CRC_BYTES..]);
    buffer[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    buffer.into()
}

/// Decodes the record stored under `key`.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if the record is too short, fails its checksum or does not
/// decode.
pub(crate) fn decode_record<T: Message + Default>(key: &[u8], stored: &Bytes) -> io::Result<T> {
    let corrupt = |detail: &str| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the record under key {} {detail}", hex::encode(key)),
        )
    };
    let Some((crc, body)) = stored.split_first_chunk::<CRC_BYTES>() else {
        return Err(corrupt("is too short"));
    };
    if crc32c::crc32c_append(crc32c::crc32c(key), body) != u32::from_le_bytes(*crc) {
        return Err(corrupt("fails its checksum"));
    }
    T::decode(stored.slice(CRC_BYTES..)).map_err(|error| corrupt(&format!("does not decode: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_detects_bit_flip_and_wrong_key() {
        let sequence = BatchSequence { number: 77 };
        let encoded = encode_record(b"key", &sequence);
        assert_eq!(decode_record::<BatchSequence>(b"key", &encoded).expect("intact"), sequence);
        assert!(decode_record::<BatchSequence>(b"kez", &encoded).is_err());
        for bit in 0..encoded.len() * 8 {
            let mut bad = encoded.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_record::<BatchSequence>(b"key", &bad.into()).is_err(), "bit {bit}");
        }
    }
}
