//! The stored rows of a keyspace. They are a durable format: a tag or a field must never change its meaning.
//!
//! `P` is the prefix of the keyspace's generation (see [`flotilla_types::keys`]). Numbers in keys are
//! big-endian, and values in brackets are protobuf messages.
//!
//! | Key                          | Value                      | Deadline                       |
//! |------------------------------|----------------------------|--------------------------------|
//! | `keyspace_key(name)`         | generation(16), [`Header`] |                                |
//! | `P 'a' lease(8)`             | [`Attached`]               |                                |
//! | `P 'h'`                      | [`Marks`]                  | the next automatic compaction  |
//! | `P 'k' key`                  | the newest [`Version`]     |                                |
//! | `P 'l' lease(8)`             | [`LeaseRow`]               | the lease's, unless importing  |
//! | `P 'm' lease(8) key`         | empty                      |                                |
//! | `P 'n'`                      | the key of the header      |                                |
//! | `P 'p'`                      | [`Purge`]                  | the next step of purging       |
//! | `P 'q'`                      | empty                      | the compaction for the quota   |
//! | `P 'r' revision(8) sub(4)`   | [`Record`]                 |                                |
//!
//! A lease has two rows, because a keep-alive names the version of its `'l'` row, which a put must not
//! change. No value holds a time, because a restore converts only the deadlines of rows.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::Keyspace;
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_types::EngineError;
use flotilla_types::keys::GENERATION_BYTES;
use prost::Message;

/// The size of `P`: the marker of reserved keys, the kind of row, the slot and the generation.
pub(crate) const PREFIX_BYTES: usize = 8 + 1 + 2 + GENERATION_BYTES;
/// What a version of a key counts towards the quota, besides the key and the value.
const VERSION_OVERHEAD_BYTES: u64 = 128;
/// What a lease counts towards the quota.
pub(crate) const LEASE_BYTES: u64 = 256;
/// The base 2 logarithm of the factor by which each of [`Version::skips`] reaches further back.
const SKIP_BITS: u32 = 5;

/// The byte after `P`. It is a lowercase letter, by which a recovery tells these rows from pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Tag {
    Attached = b'a',
    HistoryTimer = b'h',
    Index = b'k',
    Lease = b'l',
    Member = b'm',
    Owner = b'n',
    Purge = b'p',
    QuotaTimer = b'q',
    Record = b'r',
}

/// Returns the tag of a row that may have a deadline, and the rest of its key.
pub(crate) fn split(key: &[u8]) -> Option<(Tag, &[u8])> {
    let (byte, rest) = key.get(PREFIX_BYTES..)?.split_first()?;
    let tags = [Tag::Lease, Tag::Purge, Tag::HistoryTimer, Tag::QuotaTimer];
    Some((tags.into_iter().find(|tag| *tag as u8 == *byte)?, rest))
}

pub(crate) fn lease_id(bytes: &[u8]) -> Result<i64, EngineError> {
    bytes.try_into().map(i64::from_be_bytes).map_err(|_| corrupt("the key of a lease"))
}

pub(crate) fn decode<T: Message + Default>(value: Bytes) -> Result<T, EngineError> {
    T::decode(value).map_err(|_| corrupt(std::any::type_name::<T>()))
}

pub(crate) fn corrupt(what: &str) -> EngineError {
    EngineError::corrupt(format!("{what} of a keyspace is missing or malformed"))
}

/// The state of a keyspace.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The oldest readable revision. It starts at -1 as in etcd, where a first compaction at 0 succeeds.
    #[prost(sint64, tag = "2")]
    pub(crate) compacted: i64,
    /// The compaction that has been purged. The purge row exists while this is below `compacted`.
    #[prost(int64, tag = "3")]
    pub(crate) purged: i64,
    /// The revision from which on all events are stored.
    #[prost(int64, tag = "4")]
    pub(crate) events_from: i64,
    /// The size of all stored versions and leases. Tombstones are free, so a deletion never adds to it.
    #[prost(uint64, tag = "5")]
    pub(crate) bytes: u64,
    /// The size of the current versions and the leases.
    #[prost(uint64, tag = "6")]
    pub(crate) live_bytes: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) quota_bytes: u64,
    #[prost(uint64, tag = "8")]
    pub(crate) keys: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) leases: u64,
    /// Whether the keyspace has ever had a key or a lease.
    #[prost(bool, tag = "10")]
    pub(crate) is_written: bool,
    #[prost(bool, tag = "11")]
    pub(crate) has_history_timer: bool,
    /// The revision at which the quota timer will compact, or 0 if there is none.
    #[prost(int64, tag = "12")]
    pub(crate) quota_mark: i64,
    #[prost(message, optional, tag = "13")]
    pub(crate) import: Option<Import>,
}

impl Header {
    /// Decodes a header row into its generation and the rest.
    pub(crate) fn from_row(value: &[u8]) -> Result<(u128, Self), EngineError> {
        let (generation, rest) = value.split_first_chunk().ok_or_else(|| corrupt("the header"))?;
        Ok((u128::from_be_bytes(*generation), Self::decode(rest).map_err(|_| corrupt("the header"))?))
    }

    pub(crate) fn to_row(&self, generation: u128) -> Bytes {
        let mut row = Vec::with_capacity(GENERATION_BYTES + self.encoded_len());
        row.extend_from_slice(&generation.to_be_bytes());
        self.encode_raw(&mut row);
        row.into()
    }

    pub(crate) fn describe(&self, generation: u128) -> Keyspace {
        // An import can leave a revision readable whose events are incomplete. Watchers must start after it.
        let compacted = self.compacted.max(self.events_from);
        Keyspace {
            name: String::new(),
            id: (generation >> 64) as u64,
            revision: self.revision,
            compacted,
            purged: if self.purged < self.compacted { self.purged } else { compacted },
            bytes: self.bytes,
            live_bytes: self.live_bytes,
            quota_bytes: self.quota_bytes,
            keys: self.keys,
            leases: self.leases,
            is_importing: self.import.is_some(),
        }
    }
}

/// The progress of an import.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Import {
    /// The revision of the source at the start. Events follow it.
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The number of listed keys. It stands in for their subs, which the source does not tell.
    #[prost(uint32, tag = "2")]
    pub(crate) listed: u32,
    /// The number of events of the keyspace's revision.
    #[prost(uint32, tag = "3")]
    pub(crate) next_sub: u32,
    /// The first lease, in the order of the rows, that may have no deadline yet.
    #[prost(int64, tag = "4")]
    pub(crate) next_lease: i64,
    /// Whether clients may remember other revisions: the import has replaced their keyspace, or a restore has
    /// rolled this one back.
    #[prost(bool, tag = "5")]
    pub(crate) raises_revision: bool,
    /// The last revision of the keyspace that the import has replaced, or 0. A raised revision is above it.
    #[prost(int64, tag = "6")]
    pub(crate) replaced_revision: i64,
}

/// The place of a change in the history.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Position {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The number of the change within its revision, from 0.
    #[prost(uint32, tag = "2")]
    pub(crate) sub: u32,
}

/// One version of a key, without the key and the value.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Version {
    #[prost(message, required, tag = "1")]
    pub(crate) position: Position,
    #[prost(int64, tag = "2")]
    pub(crate) create_revision: i64,
    /// The number of puts since the key's creation, or 0 in a tombstone.
    #[prost(int64, tag = "3")]
    pub(crate) version: i64,
    #[prost(int64, tag = "4")]
    pub(crate) lease: i64,
    #[prost(uint64, tag = "5")]
    pub(crate) value_bytes: u64,
    /// The key's previous change, which may have been purged.
    #[prost(message, optional, tag = "6")]
    pub(crate) previous: Option<Position>,
    /// The number of earlier changes in the chain of `previous`.
    #[prost(uint64, tag = "7")]
    pub(crate) depth: u64,
    /// The latest earlier changes whose depths are multiples of 32, of 32 * 32, and so on. With them, a read
    /// at an old revision takes logarithmic time, however often the key has changed since.
    #[prost(message, repeated, tag = "8")]
    pub(crate) skips: Vec<Position>,
}

impl Version {
    pub(crate) fn is_live(&self) -> bool {
        self.version != 0
    }

    /// Returns what this version of `key` counts towards the quota.
    pub(crate) fn bytes(&self, key: &[u8]) -> u64 {
        if self.is_live() { VERSION_OVERHEAD_BYTES + key.len() as u64 + self.value_bytes } else { 0 }
    }

    /// Makes this the successor of `previous`.
    pub(crate) fn link(&mut self, previous: Self) {
        self.previous = Some(previous.position);
        self.depth = previous.depth + 1;
        self.skips = previous.skips;
        if previous.depth != 0 {
            let levels = (previous.depth.trailing_zeros() / SKIP_BITS) as usize;
            self.skips.resize(self.skips.len().max(levels), previous.position);
            self.skips[..levels].fill(previous.position);
        }
    }

    pub(crate) fn to_kv(&self, key: Bytes, value: Bytes) -> KeyValue {
        let Self { create_revision, version, lease, .. } = *self;
        KeyValue { key, create_revision, mod_revision: self.position.revision, version, value, lease }
    }
}

/// One change in the history.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    #[prost(message, required, tag = "1")]
    pub(crate) version: Version,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) value: Bytes,
    /// Whether the revision has no other change, which saves a watcher the read that would find none.
    #[prost(bool, tag = "4")]
    pub(crate) is_only: bool,
}

/// A lease. The row's deadline is the lease's.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LeaseRow {
    /// 0 while an import knows the lease only from its keys.
    #[prost(int64, tag = "1")]
    pub(crate) ttl_seconds: i64,
}

/// The number and the size of a lease's keys.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Attached {
    #[prost(uint64, tag = "1")]
    pub(crate) keys: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) key_bytes: u64,
}

/// The progress of purging.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Purge {
    /// The compaction that is being purged.
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// The next change to look at.
    #[prost(message, required, tag = "2")]
    pub(crate) next: Position,
}

/// The revisions at the latest runs of the history timer, oldest first.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Marks {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) revisions: Vec<i64>,
}
