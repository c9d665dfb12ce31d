//! Every key that a shard group has in its engine.
//!
//! ```text
//!   01 config(8)                               Config
//!   02 shard(4)                                Shard
//!   03 config(8) shard(4)                      PendingSourceGc
//!   04 freeze(8)                               Freeze
//!   05 file(4) shard(4)                        Restored
//!   06                                         Group
//!   10 acquired(8) shard(4) 00 key             Data        \
//!   10 acquired(8) shard(4) 01 client(8) lane(4)  Session   |  one incarnation of one shard:
//!   10 acquired(8) shard(4) 02 bucket(8) client(8) lane(4)  |  these 13 bytes are its ShardPrefix;
//!                                              SessionAge   |  everything under them lives and
//!   10 acquired(8) shard(4) 03 number(8)       Change       |  dies together
//!   10 acquired(8) shard(4) 04 kind(1) key     ChangeOf     |
//!   10 acquired(8) shard(4) 05 at(8) key       Expiry      /
//! ```
//!
//! Numbers are big endian, so that rows sort by them. The newest shard prefixes sort last, so the SSTs of an
//! incoming shard overlap no older SST and need no compaction.

use bytes::Bytes;
use flotilla_types::{ClientId, ConfigNum, ShardId};

use crate::api::RowKind;

/// The key prefix of a shard's rows: the shard, and the configuration at which this group acquired it.
///
/// A prefix is never reused, so rows left over from an earlier stay in this group are never visible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardPrefix {
    /// The configuration at which the shard came here.
    pub acquired_config: ConfigNum,
    /// The shard.
    pub shard: ShardId,
}

/// One key of the engine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RowKey {
    /// A kept configuration. Value: `ShardConfig` (prost). Written once; deleted when no shard needs it.
    Config {
        /// Its number.
        num: ConfigNum,
    },
    /// A shard's state. Value: `ShardState` (prost). Rewritten by each command on the shard.
    Shard {
        /// The shard.
        shard: ShardId,
    },
    /// The source group has yet to delete a shard that moved here. Value: its gid, 8 bytes big endian.
    /// Written once; deleted by Acknowledge.
    PendingSourceGc {
        /// The configuration of the move.
        config: ConfigNum,
        /// The shard.
        shard: ShardId,
    },
    /// A freeze in force. Value: `FreezeRow` (prost). Rewritten by each renewal; deleted by Thaw.
    Freeze {
        /// Its id.
        freeze: u64,
    },
    /// How many pieces of a dump's file a shard has taken, while a dump is restored. Value: 8 bytes big
    /// endian. Rewritten by each piece; deleted when the restore is published.
    RestoreProgress {
        /// The file.
        file: u32,
        /// The shard.
        shard: ShardId,
    },
    /// The group's own row. Value: `GroupRow` (prost). Rewritten by Adopt, Reported and each death of a
    /// shard.
    Group,
    /// A key of a client. Value: `DataRow`. Rewritten by each write of the key.
    Data {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The client's key.
        key: Bytes,
    },
    /// The last write of a client's lane. Value: `SessionRow`. Rewritten by each write of the lane.
    Session {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The client.
        client: ClientId,
        /// Its lane.
        lane: u32,
    },
    /// Sessions by age: exactly one for each session row. Value: empty. Written and deleted with the
    /// session's bucket.
    SessionAge {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The session's `issued_at`, in units of 2048 ms.
        bucket: u64,
        /// The client.
        client: ClientId,
        /// Its lane.
        lane: u32,
    },
    /// A row that changed while the shard is copied away, by change number. Value: `ChangeRow`. Written once,
    /// deleted when the same row changes again: so each row has at most one, its latest.
    Change {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// Its number, from 1.
        number: u64,
    },
    /// The number of a row's change. Value: 8 bytes big endian. Rewritten with each change.
    ChangeIndex {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The kind of row that changed.
        kind: RowKind,
        /// Its key, without the shard prefix.
        key: Bytes,
    },
    /// Keys by expiry: exactly one for each data row that expires. Value: empty. Written and deleted with the
    /// row.
    Expiry {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// When the key expires, in the shard's time.
        at_ms: u64,
        /// The client's key.
        key: Bytes,
    },
}

const CONFIG: u8 = 0x01;
const SHARD: u8 = 0x02;
const PENDING_SOURCE_GC: u8 = 0x03;
const FREEZE: u8 = 0x04;
const RESTORE_PROGRESS: u8 = 0x05;
const GROUP: u8 = 0x06;
const SHARD_ROW: u8 = 0x10;

/// The tables under one shard prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum KeySpace {
    /// [`RowKey::Data`].
    Data = 0,
    /// [`RowKey::Session`].
    Session = 1,
    /// [`RowKey::SessionAge`].
    SessionAge = 2,
    /// [`RowKey::Change`].
    Change = 3,
    /// [`RowKey::ChangeIndex`].
    ChangeIndex = 4,
    /// [`RowKey::Expiry`].
    Expiry = 5,
}

/// The length of a table's prefix: what stands before the part that is the table's own.
pub const KEY_SPACE_PREFIX_BYTES: usize = 14;

impl ShardPrefix {
    /// Returns the bytes with which every key of the shard begins.
    pub fn encode(self) -> Vec<u8> {
        self.encode_with_capacity(0)
    }

    // With room for exactly so many bytes more: a vector without spare room becomes `Bytes` as it is.
    fn encode_with_capacity(self, more: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(KEY_SPACE_PREFIX_BYTES - 1 + more);
        out.extend_from_slice(&self.bytes());
        out
    }

    fn bytes(self) -> [u8; KEY_SPACE_PREFIX_BYTES - 1] {
        let mut out = [SHARD_ROW; KEY_SPACE_PREFIX_BYTES - 1];
        out[1..9].copy_from_slice(&self.acquired_config.get().to_be_bytes());
        out[9..].copy_from_slice(&self.shard.get().to_be_bytes());
        out
    }

    /// The key of [`RowKey::Session`]. An array, as each write looks its session up and then forgets the key.
    pub(crate) fn session_key(self, client: ClientId, lane: u32) -> [u8; KEY_SPACE_PREFIX_BYTES + 12] {
        let mut out = [KeySpace::Session as u8; KEY_SPACE_PREFIX_BYTES + 12];
        out[..KEY_SPACE_PREFIX_BYTES - 1].copy_from_slice(&self.bytes());
        out[KEY_SPACE_PREFIX_BYTES..][..8].copy_from_slice(&client.get().to_be_bytes());
        out[KEY_SPACE_PREFIX_BYTES + 8..].copy_from_slice(&lane.to_be_bytes());
        out
    }

    /// The prefix of one table, followed by `rest`.
    pub fn key(self, key_space: KeySpace, rest: &[&[u8]]) -> Vec<u8> {
        let mut out = self.encode_with_capacity(1 + rest.iter().map(|part| part.len()).sum::<usize>());
        out.push(key_space as u8);
        rest.iter().for_each(|part| out.extend_from_slice(part));
        out
    }

    /// The end of a table: the first key that is not in it.
    pub fn key_space_end(self, key_space: KeySpace) -> Vec<u8> {
        let mut out = self.encode_with_capacity(1);
        out.push(key_space as u8 + 1);
        out
    }
}

impl RowKey {
    /// The first byte of every [`ShardPrefix`].
    pub const SHARD_ROWS: [u8; 1] = [SHARD_ROW];
    /// The prefix of all configurations.
    pub const CONFIGS: [u8; 1] = [CONFIG];
    /// The prefix of all shard states.
    pub const SHARDS: [u8; 1] = [SHARD];
    /// The prefix of all [`RowKey::PendingSourceGc`] rows.
    pub const PENDING_SOURCE_GCS: [u8; 1] = [PENDING_SOURCE_GC];
    /// The prefix of all freezes.
    pub const FREEZES: [u8; 1] = [FREEZE];
    /// The prefix of all files of a restore.
    pub const RESTORE_PROGRESS: [u8; 1] = [RESTORE_PROGRESS];

    /// The key's bytes.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Group => vec![GROUP],
            Self::Config { num } => [&[CONFIG][..], &num.get().to_be_bytes()].concat(),
            Self::Shard { shard } => [&[SHARD][..], &shard.get().to_be_bytes()].concat(),
            Self::PendingSourceGc { config, shard } => {
                [&[PENDING_SOURCE_GC][..], &config.get().to_be_bytes(), &shard.get().to_be_bytes()].concat()
            }
            Self::RestoreProgress { file, shard } => {
                [&[RESTORE_PROGRESS][..], &file.to_be_bytes(), &shard.get().to_be_bytes()].concat()
            }
            Self::Freeze { freeze } => [&[FREEZE][..], &freeze.to_be_bytes()].concat(),
            Self::Data { prefix, key } => prefix.key(KeySpace::Data, &[key]),
            Self::Session { prefix, client, lane } => prefix.session_key(*client, *lane).to_vec(),
            Self::SessionAge { prefix, bucket, client, lane } => prefix.key(
                KeySpace::SessionAge,
                &[&bucket.to_be_bytes(), &client.get().to_be_bytes(), &lane.to_be_bytes()],
            ),
            Self::Change { prefix, number } => prefix.key(KeySpace::Change, &[&number.to_be_bytes()]),
            Self::ChangeIndex { prefix, kind, key } => {
                prefix.key(KeySpace::ChangeIndex, &[&[*kind as u8], key])
            }
            Self::Expiry { prefix, at_ms, key } => prefix.key(KeySpace::Expiry, &[&at_ms.to_be_bytes(), key]),
        }
    }

    /// Reads a key; none: these bytes are no key of a shard group.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = Decoder { bytes, offset: 0 };
        let key = match input.byte()? {
            GROUP => Self::Group,
            CONFIG => Self::Config { num: ConfigNum(input.u64()?) },
            SHARD => Self::Shard { shard: ShardId(input.u32()?) },
            PENDING_SOURCE_GC => {
                Self::PendingSourceGc { config: ConfigNum(input.u64()?), shard: ShardId(input.u32()?) }
            }
            RESTORE_PROGRESS => Self::RestoreProgress { file: input.u32()?, shard: ShardId(input.u32()?) },
            FREEZE => Self::Freeze { freeze: input.u64()? },
            SHARD_ROW => {
                let prefix =
                    ShardPrefix { acquired_config: ConfigNum(input.u64()?), shard: ShardId(input.u32()?) };
                Self::decode_shard_row(prefix, input.byte()?, &mut input)?
            }
            _ => return None,
        };
        input.is_exhausted().then_some(key)
    }

    fn decode_shard_row(prefix: ShardPrefix, key_space: u8, input: &mut Decoder<'_>) -> Option<Self> {
        Some(match key_space {
            0 => Self::Data { prefix, key: input.rest() },
            1 => Self::Session { prefix, client: ClientId(input.u64()?), lane: input.u32()? },
            2 => Self::SessionAge {
                prefix,
                bucket: input.u64()?,
                client: ClientId(input.u64()?),
                lane: input.u32()?,
            },
            3 => Self::Change { prefix, number: input.u64()? },
            4 => {
                let kind = RowKind::try_from(i32::from(input.byte()?)).ok()?;
                Self::ChangeIndex { prefix, kind, key: input.rest() }
            }
            5 => Self::Expiry { prefix, at_ms: input.u64()?, key: input.rest() },
            _ => return None,
        })
    }

    /// Returns the shard prefix of a key, if it has one.
    pub fn prefix_of(bytes: &Bytes) -> Option<ShardPrefix> {
        let mut input = Decoder { bytes, offset: 0 };
        if input.byte()? != SHARD_ROW {
            return None;
        }
        Some(ShardPrefix { acquired_config: ConfigNum(input.u64()?), shard: ShardId(input.u32()?) })
    }
}

/// Reads fixed-width parts; byte parts share the input's memory.
pub(crate) struct Decoder<'a> {
    pub(crate) bytes: &'a Bytes,
    pub(crate) offset: usize,
}

impl Decoder<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let part = self.bytes.get(self.offset..self.offset.checked_add(N)?)?;
        self.offset += N;
        part.try_into().ok()
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub(crate) fn slice(&mut self, len: usize) -> Option<Bytes> {
        let end = self.offset.checked_add(len)?;
        let part = (end <= self.bytes.len()).then(|| self.bytes.slice(self.offset..end))?;
        self.offset = end;
        Some(part)
    }

    pub(crate) fn rest(&mut self) -> Bytes {
        let part = self.bytes.slice(self.offset..);
        self.offset = self.bytes.len();
        part
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.offset == self.bytes.len()
    }
}
