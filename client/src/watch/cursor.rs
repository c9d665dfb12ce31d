//! The position from which a watch resumes, and its encoding.
//!
//! A cursor is a format byte, an [`Encoded`] message and the CRC32C of both in big-endian order. Applications
//! store cursors, so a change of the encoding needs a new format byte. The checksum detects a cursor that was
//! truncated or mistyped. It does not authenticate one: every poll is authorized by its key range.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_proto::ctrl_v1::Registry;
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::{ClusterId, ShardId};
use prost::Message;

use crate::error::ClientError;

const FORMAT: u8 = 1;
/// The maximum size of an encoded cursor: a varint of 10 bytes for each shard, and the other fields.
const CURSOR_BYTES_MAX: usize = 10 * SHARDS_MAX as usize + 64;
/// The lowest base that is worth encoding. After a restore, all versions are far above it.
const BASE_MIN: u64 = 1 << 40;

/// The position of a [`Watch`](crate::Watch), from which another can resume.
///
/// It holds the identity of the cluster and a version for each watched shard, in about 40 bytes plus 1 to 5
/// for each shard. It stays valid across restarts, leader changes and shard moves, and in any client. As text
/// ([`Display`](fmt::Display) and [`FromStr`]), it is unpadded URL-safe Base64.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchCursor(Encoded);

/// A watch needs one shard or all, so its shards are consecutive.
#[derive(Clone, PartialEq, Eq, Message)]
struct Encoded {
    #[prost(bytes = "vec", tag = "1")]
    cluster: Vec<u8>,
    /// Distinguishes clusters that were created with the same cluster id.
    #[prost(fixed64, tag = "2")]
    bootstrap: u64,
    #[prost(uint32, tag = "3")]
    first_shard: u32,
    #[prost(uint64, repeated, tag = "4")]
    versions: Vec<u64>,
    /// What the encoding has subtracted from each version. Always 0 in a [`WatchCursor`].
    #[prost(uint64, tag = "5")]
    base: u64,
}

impl WatchCursor {
    /// Returns the cursor at version 0 of `shards`, which must be consecutive.
    pub(super) fn new(registry: &Registry, shards: &[ShardId]) -> Self {
        Self(Encoded {
            cluster: registry.cluster.parse::<ClusterId>().unwrap_or_default().0.to_be_bytes().to_vec(),
            bootstrap: registry.bootstrap,
            first_shard: shards.first().map_or(0, |shard| shard.get()),
            versions: vec![0; shards.len()],
            base: 0,
        })
    }

    pub(super) fn has_same_cluster(&self, other: &Self) -> bool {
        self.0.cluster == other.0.cluster && self.0.bootstrap == other.0.bootstrap
    }

    /// Sets the position in `shard`, which must be one of the cursor's.
    #[doc(hidden)]
    pub fn set(&mut self, shard: ShardId, version: u64) {
        self.0.versions[(shard.get() - self.0.first_shard) as usize] = version;
    }

    /// Returns the position in `shard`, which must be one of the cursor's.
    #[doc(hidden)]
    pub fn position(&self, shard: ShardId) -> u64 {
        self.0.versions[(shard.get() - self.0.first_shard) as usize]
    }

    /// Returns the cursor of a watch that needs only `shard`, which must be one of this cursor's.
    #[doc(hidden)]
    pub fn of_shard(&self, shard: ShardId) -> Self {
        let versions = vec![self.position(shard)];
        Self(Encoded { cluster: self.0.cluster.clone(), first_shard: shard.get(), versions, ..self.0 })
    }

    /// Returns whether no position is behind that of `other`, which must have the same shards.
    #[doc(hidden)]
    pub fn has_reached(&self, other: &Self) -> bool {
        self.0.versions.iter().zip(&other.0.versions).all(|(own, other)| own >= other)
    }

    /// Returns the later position in each shard. `other` must have the same shards.
    #[doc(hidden)]
    pub fn merged(&self, other: &Self) -> Self {
        let versions = self.0.versions.iter().zip(&other.0.versions).map(|(own, other)| *own.max(other));
        Self(Encoded { cluster: self.0.cluster.clone(), versions: versions.collect(), ..self.0 })
    }

    /// Returns the last version that was consumed in each shard. This is for tests and diagnostics.
    pub fn positions(&self) -> BTreeMap<ShardId, u64> {
        self.0.versions.iter().zip(self.0.first_shard..).map(|(at, shard)| (ShardId(shard), *at)).collect()
    }

    /// Encodes the cursor for [`WatchCursor::from_bytes`].
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        let base = self.0.versions.iter().copied().min().filter(|min| *min >= BASE_MIN).unwrap_or(0);
        let mut encoded = Encoded { base, ..self.0.clone() };
        encoded.versions.iter_mut().for_each(|version| *version -= base);
        bytes.extend(encoded.encode_to_vec());
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Decodes a cursor. The input may be untrusted.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] unless `bytes` is the unchanged result of [`WatchCursor::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ClientError> {
        let body = bytes.get(1..bytes.len().saturating_sub(4)).filter(|_| bytes.len() <= CURSOR_BYTES_MAX);
        let mut decoded = body.and_then(|body| Encoded::decode(body).ok()).ok_or_else(malformed)?;
        let base = std::mem::take(&mut decoded.base);
        decoded.versions.iter_mut().for_each(|version| *version = version.saturating_add(base));
        let end_shard = u64::from(decoded.first_shard) + decoded.versions.len() as u64;
        let is_valid = decoded.cluster.len() == size_of::<ClusterId>()
            && !decoded.versions.is_empty()
            && end_shard <= u64::from(SHARDS_MAX);
        let cursor = Self(decoded);
        // The comparison checks the format byte and the checksum, and rejects unknown fields.
        if is_valid && cursor.to_bytes() == bytes { Ok(cursor) } else { Err(malformed()) }
    }
}

impl fmt::Display for WatchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.to_bytes()))
    }
}

impl FromStr for WatchCursor {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        Self::from_bytes(&URL_SAFE_NO_PAD.decode(text).map_err(|_| malformed())?)
    }
}

fn malformed() -> ClientError {
    let message = "the watch cursor is malformed or truncated: pass a cursor exactly as a watch returned it";
    ClientError::Invalid(message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_of_a_restored_cluster_stays_short() {
        let versions = (0..64_u64).map(|writes| 1_800_000_000_000_000 + writes).collect();
        let cursor = WatchCursor(Encoded { cluster: vec![1; 16], versions, ..Encoded::default() });
        let bytes = cursor.to_bytes();
        assert!(bytes.len() < 128, "{} bytes", bytes.len());
        assert_eq!(WatchCursor::from_bytes(&bytes).expect("a valid cursor"), cursor);
    }
}
