//! The layout of all keys that a shard group stores in its engine.
//!
//! ```text
//!   01 config(8)                                             Config
//!   02 shard(4)                                              Shard
//!   03 config(8) shard(4)                                    PendingSourceGc
//!   04 freeze(8)                                             Freeze
//!   05 file(4) shard(4)                                      RestoreProgress
//!   06                                                       Group
//!   07 key                                                   DeferredKeepAlive
//!   08                                                       DeferralLedger
//!   0a batch(8)                                              StagedBatch
//!   10 acquired(8) shard(4) 00 key                           Data
//!   10 acquired(8) shard(4) 01 client(8) lane(4)             Session
//!   10 acquired(8) shard(4) 01 slot(2) digest(16)            Idempotency
//!   10 acquired(8) shard(4) 02 bucket(8) client(8) lane(4)   SessionAge
//!   10 acquired(8) shard(4) 03 number(8)                     Change
//!   10 acquired(8) shard(4) 04 kind(1) key                   ChangeIndex
//!   10 acquired(8) shard(4) 05 at(8) key                     Expiry
//!   10 acquired(8) shard(4) 06 at(8) slot(2) digest(16)      IdempotencyExpiry
//!   10 acquired(8) shard(4) 07 number(8)                     Intent
//!   10 acquired(8) shard(4) 08 epoch(8) nonce(8)             Decision
//!   10 acquired(8) shard(4) 09 version(8)                    Event
//!   10 acquired(8) shard(4) 0a account(8) at(8) id(18)       LargeReply
//!   10 acquired(8) shard(4) 0b at(8) key                     Expiry, of a row of an etcd keyspace
//!   \_____________________/ \/
//!         ShardPrefix       KeySpace
//! ```
//!
//! Tags are in hex and field widths in bytes. `acquired` is the config at which the group acquired the shard.
//! All rows under one [`ShardPrefix`] become garbage together when the shard is deleted.
//!
//! Numbers are big endian, so that rows sort by them. The newest shard prefixes sort last, so the SSTs of an
//! incoming shard overlap no older SST and need no compaction.

use bytes::Bytes;
use flotilla_types::keys::is_page;
use flotilla_types::{ClientId, ConfigNum, ShardId};

use crate::api::RowKind;

/// The key prefix of a shard's rows: the shard, and the config at which this group acquired it.
///
/// A prefix is never reused, so rows left over from an earlier stay in this group are never visible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardPrefix {
    /// The config at which this group acquired the shard.
    pub acquired_config: ConfigNum,
    /// The shard's id.
    pub shard: ShardId,
}

/// The identity of an idempotency record: the slot of the written key, and a digest of the user, that key and
/// the idempotency key. Its length differs from that of a session's key, with which it shares a key space.
pub type IdempotencyId = [u8; 18];

/// A decoded engine key. Each variant documents the value stored under it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RowKey {
    /// An adopted config. Value: `ShardConfig` (protobuf). Deleted when no shard needs it any more.
    Config {
        /// The config number.
        num: ConfigNum,
    },
    /// A shard's state. Value: `ShardState` (protobuf). Rewritten whenever a command changes the shard.
    Shard {
        /// The shard's id.
        shard: ShardId,
    },
    /// A shard that has moved here and that its source has yet to delete. Value: the source's gid (8 bytes).
    /// Deleted by `AckSourceGc`.
    PendingSourceGc {
        /// The config that started the move.
        config: ConfigNum,
        /// The shard that moved.
        shard: ShardId,
    },
    /// An active freeze. Value: `FreezeRow` (protobuf). Rewritten by each renewal and deleted by the thaw.
    Freeze {
        /// The freeze id.
        freeze: u64,
    },
    /// The progress of one dump file in one shard. Value: the number of batches applied (8 bytes), or
    /// `u64::MAX` after the last one. Deleted when the restore is published or abandoned.
    RestoreProgress {
        /// The file's number in the dump.
        file: u32,
        /// The shard that receives the rows.
        shard: ShardId,
    },
    /// The group-wide state. Value: `GroupRow` (protobuf).
    Group,
    /// A keep-alive that a frozen group has acknowledged. Value: `KeepAlive` (protobuf), whose TTL counts
    /// from the shard's time. Deleted by the thaw.
    DeferredKeepAlive {
        /// The client's key.
        key: Bytes,
    },
    /// How many deferred keep-alives count against each user's limit. Value: `DeferralLedger` (protobuf).
    /// Deleted by the thaw.
    DeferralLedger,
    /// Increments that a standby has yet to apply. Value: a `StagedBatch`. Deleted when it is applied or
    /// discarded.
    StagedBatch {
        /// The batch's number in its round.
        batch: u64,
    },
    /// A client's key. Value: `DataRow`.
    Data {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The client's key.
        key: Bytes,
    },
    /// The session of one lane of one client. Value: `SessionRow`. Rewritten by each write of the lane.
    Session {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The client id.
        client: ClientId,
        /// The client's lane.
        lane: u32,
    },
    /// The record of an idempotency key. Value: `SessionRow`, whose `issued_at_ms` is the replicated time at
    /// which the record expires.
    Idempotency {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The record's identity.
        id: IdempotencyId,
    },
    /// An index of idempotency records by expiry time. It has exactly one entry per record. Value: empty.
    IdempotencyExpiry {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The replicated time at which the record expires.
        at_ms: u64,
        /// The record's identity.
        id: IdempotencyId,
    },
    /// An index of the idempotency records whose reply may be discarded, by account and expiry time. It omits
    /// those stored before cluster version 3. Value: empty.
    LargeReply {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The account whose share the record takes.
        account: u64,
        /// The replicated time at which the record expires.
        at_ms: u64,
        /// The record's identity.
        id: IdempotencyId,
    },
    /// An index of sessions by age, used for eviction. It has exactly one entry per session row. Value:
    /// empty.
    SessionAge {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The session's `issued_at_ms`, in units of 2048 ms.
        bucket: u64,
        /// The client id.
        client: ClientId,
        /// The client's lane.
        lane: u32,
    },
    /// A change-log entry: a row that changed while the shard was moving out. Value: `ChangeRow`. Deleted
    /// when the same row changes again, so each row has at most one entry.
    Change {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The change number, starting at 1.
        number: u64,
    },
    /// An index from a row to its change-log entry. Value: the change number (8 bytes).
    ChangeIndex {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The kind of row that changed.
        kind: RowKind,
        /// The changed row's key, without the shard prefix.
        key: Bytes,
    },
    /// A prepared transaction, which holds locks. Value: `Intent` (protobuf). Deleted by `Finish`.
    Intent {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The prepare number.
        number: u64,
    },
    /// A committed attempt with this primary shard. Value: `Decision` (protobuf). Deleted when every
    /// participant has applied it.
    Decision {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The attempt's epoch.
        epoch: u64,
        /// The attempt's nonce.
        nonce: u64,
    },
    /// A change of a watched shard. Value: `Event` (protobuf). Deleted after the feed has discarded it.
    Event {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The version of the change.
        version: u64,
    },
    /// An index of keys by expiry time. It has exactly one entry per data row with a TTL. Value: empty.
    Expiry {
        /// The shard's prefix.
        prefix: ShardPrefix,
        /// The replicated time at which the key expires.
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
const DEFERRED_KEEP_ALIVE: u8 = 0x07;
const DEFERRAL_LEDGER: u8 = 0x08;
const STAGED_BATCH: u8 = 0x0a;
const SHARD_ROW: u8 = 0x10;

/// The byte after a shard prefix, which separates the kinds of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum KeySpace {
    /// [`RowKey::Data`].
    Data = 0,
    /// [`RowKey::Session`] and [`RowKey::Idempotency`].
    Session = 1,
    /// [`RowKey::SessionAge`].
    SessionAge = 2,
    /// [`RowKey::Change`].
    Change = 3,
    /// [`RowKey::ChangeIndex`].
    ChangeIndex = 4,
    /// [`RowKey::Expiry`].
    Expiry = 5,
    /// [`RowKey::IdempotencyExpiry`].
    IdempotencyExpiry = 6,
    /// [`RowKey::Intent`].
    Intent = 7,
    /// [`RowKey::Decision`].
    Decision = 8,
    /// [`RowKey::Event`].
    Event = 9,
    /// [`RowKey::LargeReply`].
    LargeReply = 10,
    /// [`RowKey::Expiry`] for the rows of etcd keyspaces, which are the only pages with a deadline.
    KeyspaceExpiry = 11,
}

/// The length of a shard prefix plus the key-space byte.
pub const KEY_SPACE_PREFIX_BYTES: usize = 14;

impl ShardPrefix {
    /// Returns the bytes with which every key of the shard begins.
    pub fn encode(self) -> Vec<u8> {
        self.encode_with_capacity(0)
    }

    // Reserves exactly `more` extra bytes. A full vector converts to `Bytes` without another allocation.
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

    /// Returns the key of a [`RowKey::Session`] as an array, which saves an allocation on every write.
    pub(crate) fn session_key(self, client: ClientId, lane: u32) -> [u8; KEY_SPACE_PREFIX_BYTES + 12] {
        let mut out = [KeySpace::Session as u8; KEY_SPACE_PREFIX_BYTES + 12];
        out[..KEY_SPACE_PREFIX_BYTES - 1].copy_from_slice(&self.bytes());
        out[KEY_SPACE_PREFIX_BYTES..][..8].copy_from_slice(&client.get().to_be_bytes());
        out[KEY_SPACE_PREFIX_BYTES + 8..].copy_from_slice(&lane.to_be_bytes());
        out
    }

    /// Returns the key made of this prefix, `key_space`, and the concatenated parts of `rest`.
    pub fn key(self, key_space: KeySpace, rest: &[&[u8]]) -> Vec<u8> {
        let mut out = self.encode_with_capacity(1 + rest.iter().map(|part| part.len()).sum::<usize>());
        out.push(key_space as u8);
        rest.iter().for_each(|part| out.extend_from_slice(part));
        out
    }

    /// Returns the exclusive upper bound of the keys in `key_space`.
    pub fn key_space_end(self, key_space: KeySpace) -> Vec<u8> {
        let mut out = self.encode_with_capacity(1);
        out.push(key_space as u8 + 1);
        out
    }
}

/// Returns the index that holds the deadline of `key`.
fn expiry_index(key: &[u8]) -> KeySpace {
    if is_page(key) { KeySpace::KeyspaceExpiry } else { KeySpace::Expiry }
}

impl RowKey {
    /// The first byte of every [`ShardPrefix`].
    pub const SHARD_ROWS: [u8; 1] = [SHARD_ROW];
    /// The prefix of all [`RowKey::Config`] rows.
    pub const CONFIGS: [u8; 1] = [CONFIG];
    /// The prefix of all [`RowKey::Shard`] rows.
    pub const SHARDS: [u8; 1] = [SHARD];
    /// The prefix of all [`RowKey::PendingSourceGc`] rows.
    pub const PENDING_SOURCE_GCS: [u8; 1] = [PENDING_SOURCE_GC];
    /// The prefix of all [`RowKey::Freeze`] rows.
    pub const FREEZES: [u8; 1] = [FREEZE];
    /// The prefix of all [`RowKey::DeferredKeepAlive`] rows.
    pub const DEFERRED_KEEP_ALIVES: [u8; 1] = [DEFERRED_KEEP_ALIVE];
    /// The prefix of all [`RowKey::RestoreProgress`] rows.
    pub const RESTORE_PROGRESS: [u8; 1] = [RESTORE_PROGRESS];

    /// Encodes the key.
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
            Self::DeferredKeepAlive { key } => [&[DEFERRED_KEEP_ALIVE][..], &key[..]].concat(),
            Self::DeferralLedger => vec![DEFERRAL_LEDGER],
            Self::StagedBatch { batch } => [&[STAGED_BATCH][..], &batch.to_be_bytes()].concat(),
            Self::Freeze { freeze } => [&[FREEZE][..], &freeze.to_be_bytes()].concat(),
            Self::Data { prefix, key } => prefix.key(KeySpace::Data, &[key]),
            Self::Session { prefix, client, lane } => prefix.session_key(*client, *lane).to_vec(),
            Self::SessionAge { prefix, bucket, client, lane } => prefix.key(
                KeySpace::SessionAge,
                &[&bucket.to_be_bytes(), &client.get().to_be_bytes(), &lane.to_be_bytes()],
            ),
            Self::Idempotency { prefix, id } => prefix.key(KeySpace::Session, &[id]),
            Self::IdempotencyExpiry { prefix, at_ms, id } => {
                prefix.key(KeySpace::IdempotencyExpiry, &[&at_ms.to_be_bytes(), id])
            }
            Self::LargeReply { prefix, account, at_ms, id } => {
                prefix.key(KeySpace::LargeReply, &[&account.to_be_bytes(), &at_ms.to_be_bytes(), id])
            }
            Self::Change { prefix, number } => prefix.key(KeySpace::Change, &[&number.to_be_bytes()]),
            Self::ChangeIndex { prefix, kind, key } => {
                prefix.key(KeySpace::ChangeIndex, &[&[*kind as u8], key])
            }
            Self::Intent { prefix, number } => prefix.key(KeySpace::Intent, &[&number.to_be_bytes()]),
            Self::Decision { prefix, epoch, nonce } => {
                prefix.key(KeySpace::Decision, &[&epoch.to_be_bytes(), &nonce.to_be_bytes()])
            }
            Self::Event { prefix, version } => prefix.key(KeySpace::Event, &[&version.to_be_bytes()]),
            Self::Expiry { prefix, at_ms, key } => {
                prefix.key(expiry_index(key), &[&at_ms.to_be_bytes(), key])
            }
        }
    }

    /// Decodes a key. Returns `None` if `bytes` is not a valid key of a shard group.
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
            DEFERRED_KEEP_ALIVE => Self::DeferredKeepAlive { key: input.rest() },
            DEFERRAL_LEDGER => Self::DeferralLedger,
            STAGED_BATCH => Self::StagedBatch { batch: input.u64()? },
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
            1 => match input.array() {
                Some(id) => Self::Idempotency { prefix, id },
                None => Self::Session { prefix, client: ClientId(input.u64()?), lane: input.u32()? },
            },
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
            5 | 11 => {
                let at_ms = input.u64()?;
                let key = Some(input.rest()).filter(|key| expiry_index(key) as u8 == key_space)?;
                Self::Expiry { prefix, at_ms, key }
            }
            6 => Self::IdempotencyExpiry { prefix, at_ms: input.u64()?, id: input.array()? },
            7 => Self::Intent { prefix, number: input.u64()? },
            8 => Self::Decision { prefix, epoch: input.u64()?, nonce: input.u64()? },
            9 => Self::Event { prefix, version: input.u64()? },
            10 => Self::LargeReply { prefix, account: input.u64()?, at_ms: input.u64()?, id: input.array()? },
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

/// A reader of big-endian fields. The slices that it returns share the input's memory.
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
