//! The transactions and reads of a configuration.

use std::fmt;

use super::state::Value;
use super::{SHARD_KEYS, SHARDS};

/// A key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Key {
    /// Its shard.
    pub shard: usize,
    /// Its position in the shard's key order.
    pub index: usize,
}

/// A set of shards.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ShardSet(u8);

impl ShardSet {
    pub(super) fn of(shards: impl IntoIterator<Item = usize>) -> Self {
        Self(shards.into_iter().fold(0, |bits, shard| bits | 1 << shard))
    }

    pub(super) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub(super) fn contains(self, shard: usize) -> bool {
        self.0 & 1 << shard != 0
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(super) fn filter(self, keeps: impl Fn(usize) -> bool) -> Self {
        Self::of(self.iter().filter(|shard| keeps(*shard)))
    }

    /// Returns the shards in ascending order.
    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..SHARDS).filter(move |shard| self.contains(*shard))
    }
}

impl fmt::Debug for ShardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// An operation of a branch. Every operation also returns the key's previous value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    /// Only reads the key.
    Get(Key),
    /// Appends the request's number, and keeps the TTL.
    Append(Key),
    /// Sets the key to the request's number, with a TTL.
    PutWithTtl(Key),
    /// Deletes the key.
    Delete(Key),
}

impl Op {
    pub(super) fn key(self) -> Key {
        let (Self::Get(key) | Self::Append(key) | Self::PutWithTtl(key) | Self::Delete(key)) = self;
        key
    }

    pub(super) fn is_write(self) -> bool {
        !matches!(self, Self::Get(_))
    }

    /// Returns the key's value after this operation of the request with the index `request`.
    pub(super) fn apply(self, request: usize, old: Option<Value>) -> Option<Value> {
        let digit = request as u16 + 1;
        match self {
            Self::Get(_) => old,
            Self::Append(_) => {
                let old = old.unwrap_or_default();
                Some(Value { digits: old.digits * 10 + digit, ..old })
            }
            Self::PutWithTtl(_) => Some(Value { digits: digit, has_ttl: true }),
            Self::Delete(_) => None,
        }
    }
}

/// A transaction.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The key that must not exist for `then_ops` to run.
    pub if_absent: Option<Key>,
    /// The operations to apply if the comparison holds.
    pub then_ops: Vec<Op>,
    /// The operations to apply otherwise.
    pub else_ops: Vec<Op>,
}

impl Request {
    /// Returns a transaction without a comparison.
    pub fn new(ops: &[Op]) -> Self {
        Self { then_ops: ops.to_vec(), ..Self::default() }
    }

    pub(super) fn is_read_only(&self) -> bool {
        !self.accesses().any(Op::is_write)
    }

    /// Returns the shards of its keys, in ascending order.
    pub(super) fn shards(&self) -> impl Iterator<Item = usize> + '_ {
        ShardSet::of(self.accesses().map(|op| op.key().shard)).iter()
    }

    /// Returns the number of writes to a shard in the branch that has more of them.
    pub(super) fn writes_max(&self, shard: usize) -> u8 {
        let writes = |ops: &[Op]| ops.iter().filter(|op| op.key().shard == shard && op.is_write()).count();
        writes(&self.then_ops).max(writes(&self.else_ops)) as u8
    }

    /// Returns how the comparison and both branches use each key of a shard.
    pub(super) fn access(&self, shard: usize) -> Locks {
        let mut locks = [Lock::None; SHARD_KEYS];
        for op in self.accesses().filter(|op| op.key().shard == shard) {
            let lock = &mut locks[op.key().index];
            *lock = (*lock).max(if op.is_write() { Lock::Exclusive } else { Lock::Shared });
        }
        locks
    }

    fn accesses(&self) -> impl Iterator<Item = Op> + '_ {
        self.then_ops.iter().chain(&self.else_ops).copied().chain(self.if_absent.map(Op::Get))
    }
}

/// The lock that a request needs, or that an intent holds, on one key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lock {
    /// The key is not used.
    None,
    /// The key is read.
    Shared,
    /// The key may be written, or may expire.
    Exclusive,
}

/// The locks on the keys of one shard.
pub type Locks = [Lock; SHARD_KEYS];

pub(super) fn conflict(first: Locks, second: Locks) -> bool {
    first.into_iter().zip(second).any(|(a, b)| a.min(b) != Lock::None && a.max(b) == Lock::Exclusive)
}

/// A linearizable read that bypasses the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Read {
    /// Gets a key.
    Get(Key),
    /// Reads the first page of this shard's keys.
    Scan(usize),
    /// Reads keys of two shards in two rounds, or in one if a group serves both.
    Txn([Key; 2]),
}

impl Read {
    pub(super) fn keys(self) -> [Key; 2] {
        match self {
            Self::Get(key) => [key, key],
            Self::Scan(shard) => [0, 1].map(|index| Key { shard, index }),
            Self::Txn(keys) => keys,
        }
    }
}
