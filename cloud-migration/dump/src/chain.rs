//! The format of a continuous backup: the objects that lie next to a schedule's dumps.
//!
//! ```text
//!   PREFIX/continuous/chains/CHAIN.json              point 0, which starts the chain
//!   PREFIX/continuous/CHAIN/SEGMENT/N-DIGEST.rows    rows that changed between points N-1 and N
//!   PREFIX/continuous/CHAIN/SEGMENT/N.json           point N; written after its rows
//!   PREFIX/continuous/bases/CHAIN-JOB.json           the place of a dump in the chain
//!   PREFIX/continuous/promoted/RESTORE               empty; an operator has promoted that standby
//!   PREFIX/continuous/promoted/CHAIN-N               empty; a standby was promoted at that point
//!   PREFIX/continuous/ended/CHAIN                    empty; the source ended that chain and kept serving
//!   PREFIX/writers/N.json                            a claim, which names the prefix's writer
//! ```
//!
//! A *point* is a state of the whole cluster, and its *increment* is the rows that changed since the previous
//! point. A *chain* is a sequence of points without a gap. A *base* is a dump that was taken while the chain
//! ran. Rows are whole values, so an increment can be applied to a base that already has some of its changes.
//!
//! The JSON objects are create-only, and carry a digest of their content.

use flotilla_messages::kv::Row;
use flotilla_types::wire::{StrictError, decode_strict};
use prost::Message;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::header::{FORMAT, ShardMetadata};
use super::manifest::{Manifest, ManifestAccess, is_safe_key};

/// The key prefix of all objects of a continuous backup.
pub const CONTINUOUS_PREFIX: &str = "continuous/";
/// The largest uncompressed size of an increment's object. Writers close an object far below it.
const OBJECT_BYTES_MAX: u64 = 128 << 20;
const ZSTD_LEVEL: i32 = 1;
/// How late a point may be before the time without one counts as a gap.
const LATE_MS_MAX: u64 = 60_000;

/// An error from decoding an object of a continuous backup.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum ChainError {
    /// The object fails the check that the text describes.
    #[error("{0}; the object is corrupt, use another copy or a time that `flotilla backup list URL` shows")]
    Corrupt(String),
    /// The object has this format version, which is newer than this build supports.
    #[error("format {0} is newer than the supported format {FORMAT}; upgrade flotilla")]
    UnsupportedFormat(u32),
    /// The object is intact, but a later release has added fields to it.
    #[error("the object has fields that this build does not know; upgrade flotilla")]
    UnknownFields,
}

/// A state of the cluster that really existed, and the list of the changes since the previous one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Point {
    /// The id of the source cluster.
    pub cluster: String,
    /// The id of the chain, from 1. A later chain has a greater id.
    pub chain: u64,
    /// The position in the chain. Point 0 has no increment and cannot be restored.
    pub number: u64,
    /// A time just after the state existed, in Unix milliseconds. It increases along the chain.
    pub time_ms: u64,
    /// The `time_ms` of the point from which the increment starts, or 0 for point 0.
    pub previous_ms: u64,
    /// The schedule's time between two points, in milliseconds.
    pub interval_ms: u64,
    /// The metadata of every shard, indexed by shard.
    pub shards: Vec<ShardMetadata>,
    /// The increment. Its objects must be applied in this order.
    pub objects: Vec<IncrementObject>,
    /// The users, roles and revoked certificates. Absent if there were none.
    pub access: Option<ManifestAccess>,
    /// The id of the cutover that had fenced the cluster before this point, or 0.
    pub cutover: u64,
    /// The [history](crate::Claim::history) of the chain. Releases up to 0.2.0 write none, which is 0.
    #[serde(default)]
    pub history: u64,
    /// Where a standby can ask whether the source still runs. Releases up to 0.2.0 write none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<PointSource>,
}

/// The cluster that wrote a point.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PointSource {
    /// The client addresses of its nodes, starting with those of the controller.
    pub addresses: Vec<String>,
}

impl PointSource {
    /// The number of addresses that a source records, and that a standby asks.
    pub const ADDRESSES_MAX: usize = 16;
}

impl Point {
    /// The key prefix of the first points of all chains.
    pub const FIRST_PREFIX: &str = "continuous/chains/";
    /// The number of points that share a key prefix, so that they can be listed without the others.
    pub const PER_SEGMENT: u64 = 1000;

    /// Returns the key prefix of a chain's objects, apart from point 0.
    pub fn chain_prefix(chain: u64) -> String {
        format!("{CONTINUOUS_PREFIX}{chain:06}/")
    }

    /// Returns the key prefix of the points whose number divided by [`Self::PER_SEGMENT`] is `segment`.
    pub fn segment_prefix(chain: u64, segment: u64) -> String {
        format!("{}{segment:07}/", Self::chain_prefix(chain))
    }

    /// Returns the object key of a point.
    pub fn key(chain: u64, number: u64) -> String {
        match number {
            0 => format!("{}{chain:06}.json", Self::FIRST_PREFIX),
            _ => format!("{}{number:010}.json", Self::segment_prefix(chain, number / Self::PER_SEGMENT)),
        }
    }

    /// Returns whether the next point was more than a minute overdue at `at_ms`, in Unix milliseconds.
    pub fn is_stale_at(&self, at_ms: u64) -> bool {
        at_ms.saturating_sub(self.time_ms) > self.interval_ms.saturating_add(LATE_MS_MAX)
    }

    /// Checks that the increment starts from the point whose time is `previous_ms`. The numbers do not show
    /// that, because the backups of one cluster under two prefixes use the same ones.
    ///
    /// # Errors
    /// Returns [`ChainError::Corrupt`] if it does not.
    pub fn check_follows(&self, previous_ms: u64) -> Result<(), ChainError> {
        ensure(self.previous_ms == previous_ms, "it and the point before it are from different backups")
    }

    /// Serializes the point, deterministically.
    pub fn to_json(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Parses the point that is stored under `key`.
    ///
    /// # Errors
    /// Fails if it is corrupt, belongs under another key, or has a newer format.
    pub fn from_json(key: &str, bytes: &[u8]) -> Result<Self, ChainError> {
        let point: Self = from_json(bytes)?;
        ensure(Self::key(point.chain, point.number) == key, "it holds another point")?;
        let is_known = |shard: &u32| (*shard as usize) < point.shards.len();
        ensure(point.objects.iter().flat_map(|it| &it.shards).all(is_known), "it names an unknown shard")?;
        Ok(point)
    }
}

/// The place of a dump in a chain. The dump and the increments from `after + 1` to N give point N, for every
/// N from `first` on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Base {
    /// The id of the chain.
    pub chain: u64,
    /// The id of the job that wrote the dump.
    pub job: u64,
    /// The dump's prefix, relative to that of the schedule.
    pub name: String,
    /// A point that was taken before the job started.
    pub after: u64,
    /// A point that was taken after the job ended.
    pub first: u64,
    /// The time of point `first`, in Unix milliseconds.
    pub first_ms: u64,
}

impl Base {
    /// The key prefix of all bases.
    pub const PREFIX: &str = "continuous/bases/";

    /// Returns the object key of a base.
    pub fn key(chain: u64, job: u64) -> String {
        format!("{}{chain:06}-{job:06}.json", Self::PREFIX)
    }

    /// Returns the URL of the dump, given that of the schedule.
    pub fn url(&self, schedule_url: &str) -> String {
        format!("{}/{}", schedule_url.trim_end_matches('/'), self.name)
    }

    /// Checks that `manifest` was written at the base's `url`, which ends with the directory of its job.
    /// Another dump, though intact and authentic, would give a state that never existed.
    ///
    /// # Errors
    /// Returns [`ChainError::Corrupt`] if it was not.
    pub fn check_manifest(url: &str, manifest: &Manifest) -> Result<(), ChainError> {
        let is_own = |key: &str| key.split_once('/').is_some_and(|(directory, _)| url.ends_with(directory));
        ensure(manifest.files.iter().all(|file| is_own(&file.key)), "it holds the dump of another job")
    }

    /// Serializes the base, deterministically.
    pub fn to_json(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Parses the base that is stored under `key`.
    ///
    /// # Errors
    /// Fails if it is corrupt, belongs under another key, or has a newer format.
    pub fn from_json(key: &str, bytes: &[u8]) -> Result<Self, ChainError> {
        let base: Self = from_json(bytes)?;
        ensure(Self::key(base.chain, base.job) == key, "it holds another base")?;
        ensure(is_safe_key(&base.name), "its dump is not at a plain path under the prefix")?;
        ensure(base.after < base.first, "its points are out of order")?;
        Ok(base)
    }
}

/// Changed rows of one shard, each at most once. Later ones replace these.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ShardRows {
    /// The shard in the source cluster.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The rows and tombstones, of any kind, as a shard move sends them.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Row>,
}

/// The content of an increment's object, which is stored as one zstd frame.
#[derive(prost::Message)]
struct ObjectContent {
    #[prost(message, repeated, tag = "1")]
    pages: Vec<ShardRows>,
}

/// One object of an increment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IncrementObject {
    /// The BLAKE3 digest of the object, before any encryption.
    pub blake3: Digest,
    /// The size of the object in bytes, before any encryption.
    pub length: u64,
    /// The shards that have rows in it, in ascending order.
    pub shards: Vec<u32>,
}

impl IncrementObject {
    /// Returns the object's key. It depends on the content, so two attempts at one point cannot collide.
    pub fn key(&self, chain: u64, number: u64) -> String {
        let prefix = Point::segment_prefix(chain, number / Point::PER_SEGMENT);
        format!("{prefix}{number:010}-{}.rows", hex::encode(&self.blake3.0[..16]))
    }

    /// Returns the description and the bytes of an object that holds `pages`.
    ///
    /// # Errors
    /// Fails if the rows exceed 128 MiB, or zstd runs out of memory.
    pub fn encode(pages: Vec<ShardRows>) -> std::io::Result<(Self, Vec<u8>)> {
        let shards = shards_of(&pages);
        let raw = ObjectContent { pages }.encode_to_vec();
        if raw.len() as u64 > OBJECT_BYTES_MAX {
            let message = format!("an object has {} bytes, the limit is {OBJECT_BYTES_MAX}", raw.len());
            return Err(std::io::Error::other(message));
        }
        let bytes = zstd::bulk::compress(&raw, ZSTD_LEVEL)?;
        Ok((Self { blake3: Digest::of(&bytes), length: bytes.len() as u64, shards }, bytes))
    }

    /// Checks that `bytes` are this object, and returns its rows in the order in which to apply them.
    ///
    /// # Errors
    /// Returns [`ChainError::Corrupt`] if they are not, and [`ChainError::UnknownFields`] if they are newer.
    pub fn decode(&self, bytes: &[u8]) -> Result<Vec<ShardRows>, ChainError> {
        ensure(Digest::of(bytes) == self.blake3, "its digest is not the one that its point lists")?;
        let size = zstd::zstd_safe::get_frame_content_size(bytes).ok().flatten().unwrap_or(u64::MAX);
        ensure(size <= OBJECT_BYTES_MAX, "its uncompressed size is missing or too large")?;
        let raw = zstd::bulk::decompress(bytes, size as usize).map_err(corrupt)?;
        let ObjectContent { pages } =
            decode_strict(bytes::Bytes::from(raw)).map_err(|error| match error {
                StrictError::Malformed(error) => corrupt(error),
                StrictError::Unsupported(_) => ChainError::UnknownFields,
            })?;
        ensure(shards_of(&pages) == self.shards, "its shards are not the ones that its point lists")?;
        Ok(pages)
    }
}

fn shards_of(pages: &[ShardRows]) -> Vec<u32> {
    let mut shards: Vec<u32> = pages.iter().map(|page| page.shard).collect();
    shards.sort_unstable();
    shards.dedup();
    shards
}

/// The first line of a JSON object. The second line is the content.
#[derive(Serialize, Deserialize)]
struct JsonHeader {
    format: u32,
    blake3: Digest,
}

pub(crate) fn to_json(content: &impl Serialize) -> Vec<u8> {
    let content = serde_json::to_vec(content).expect("a point, base or claim always serializes");
    let header = JsonHeader { format: FORMAT, blake3: Digest::of(&content) };
    [serde_json::to_vec(&header).expect("a header always serializes"), content].join(&b'\n')
}

pub(crate) fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ChainError> {
    let mut lines = bytes.splitn(2, |byte| *byte == b'\n');
    let header: JsonHeader = serde_json::from_slice(lines.next().unwrap_or_default()).map_err(corrupt)?;
    if header.format > FORMAT {
        return Err(ChainError::UnsupportedFormat(header.format));
    }
    let content = lines.next().unwrap_or_default();
    ensure(Digest::of(content) == header.blake3, "its content does not match its digest")?;
    serde_json::from_slice(content).map_err(corrupt)
}

pub(crate) fn ensure(condition: bool, reason: &str) -> Result<(), ChainError> {
    if condition { Ok(()) } else { Err(corrupt(reason)) }
}

fn corrupt(reason: impl std::fmt::Display) -> ChainError {
    ChainError::Corrupt(reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_field_of_an_increment_is_not_dropped() {
        let bytes = zstd::bulk::compress(&[0x78, 1], ZSTD_LEVEL).expect("it is in memory");
        let object =
            IncrementObject { blake3: Digest::of(&bytes), length: bytes.len() as u64, shards: Vec::new() };
        assert_eq!(object.decode(&bytes).err(), Some(ChainError::UnknownFields));
    }

    /// `Row` is also a message between nodes, where a change would need only a new protocol version.
    #[test]
    fn encoding_of_increments_changes_only_with_the_format() {
        let session = Row { kind: 1, key: "s".into(), value: Some("v".into()) };
        let tombstone = Row { kind: 0, key: "k".into(), value: None };
        let content = ObjectContent { pages: vec![ShardRows { shard: 3, rows: vec![session, tombstone] }] };
        let expected = b"\x0a\x11\x08\x03\x12\x08\x08\x01\x12\x01s\x1a\x01v\x12\x03\x12\x01k";
        assert_eq!((FORMAT, content.encode_to_vec()), (2, expected.to_vec()));
    }
}
