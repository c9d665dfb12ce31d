//! The header of a dump file, which identifies the source of its rows and their encoding.

use serde::{Deserialize, Serialize};

use super::block::Codec;
use super::position::Position;

/// The format version of the files and plans that this build writes, and the latest that it reads. A manifest
/// has this one or [`KEYSPACES_FORMAT`](crate::KEYSPACES_FORMAT).
pub const FORMAT: u32 = 2;

/// The one field that the file headers and manifests of all formats have.
#[derive(Deserialize)]
pub(super) struct FormatVersion {
    pub format: u32,
}

/// The first bytes of a file. As in PNG, they include a non-ASCII byte and line endings, so that a text-mode
/// transfer is detected.
pub(super) const MAGIC: [u8; 8] = *b"\x8dKVD\r\n\x1a\n";

/// The header of a dump file. It is stored as JSON, so that `head -c 600` shows what a file contains.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileHeader {
    /// The format version; see [`FORMAT`].
    pub format: u32,
    /// The id of the source cluster.
    pub cluster: String,
    /// The id of the cloud migration that wrote the file.
    pub migration: u64,
    /// The group that owned the shard.
    pub gid: u64,
    /// The shard that the rows come from.
    pub shard: u32,
    /// The number of shards in the source cluster.
    pub shards: u32,
    /// The number of the config that the job pinned.
    pub config: u64,
    /// The inclusive start of the file's range.
    pub start: Position,
    /// The exclusive end of the file's range. `None` means the end of the shard.
    pub end: Option<Position>,
    /// The compression of the blocks.
    pub codec: Codec,
    /// The uncompressed size at which a block is closed, from 1 byte to 16 MiB.
    pub block_bytes: u32,
    /// The shard's metadata at the time of the freeze.
    pub facts: ShardMetadata,
}

impl FileHeader {
    /// The default value of `block_bytes`.
    pub const BLOCK_BYTES: u32 = 1 << 20;
}

/// A shard's metadata at the time of the freeze. It is the same in every file of the shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardMetadata {
    /// The shard's write counter. No key in the shard has a greater version.
    pub counter: u64,
    /// The shard's replicated time, in Unix milliseconds. TTLs are measured against it.
    pub time_ms: u64,
    /// The session floor, in Unix milliseconds. Sessions at or below it may have been evicted, so the shard
    /// refuses a write that is this old and has no live session.
    pub floor_ms: u64,
    /// Inclusive ranges that contain the timestamps of all write ids that the shard has applied. With them,
    /// the floor of a dump from a clock jump can be lowered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used_ids_ms: Vec<(u64, u64)>,
    /// Inclusive ranges of timestamps above the floor whose sessions may have been evicted too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_ids_ms: Vec<(u64, u64)>,
}
