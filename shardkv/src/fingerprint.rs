//! The fingerprint of an operation, by which a session tells a retry from another operation under the same
//! write id.
//!
//! Fingerprints are stored in session rows and therefore in dumps, so the fingerprint of an existing
//! operation must never change. Hash a new field only if it is set.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::api::op::{
    Append, CompareAndSet, Delete, Expected, Expire, Get, Increment, KeepAlive, KeyspaceOp, Kind, Put,
};
use crate::api::txn::Condition;
use crate::api::{Compare, Op, Txn};

/// Returns the fingerprint of `op`. Two different operations have the same one with probability 2^-32.
pub(crate) fn fingerprint(op: &Kind) -> u32 {
    Hash(0).op(op).0 as u32
}

/// A chain of XXH3 hashes, each of which is the seed of the next.
struct Hash(u64);

impl Hash {
    fn bytes(self, bytes: &[u8]) -> Self {
        Self(xxh3_64_with_seed(bytes, self.0))
    }

    fn number(self, number: u64) -> Self {
        self.bytes(&number.to_le_bytes())
    }

    fn expiry(self, expires_at_ms: u64) -> Self {
        if expires_at_ms == 0 { self } else { self.number(11).number(expires_at_ms) }
    }

    // The patterns name every field, so that a new field does not compile until it is hashed.
    fn op(self, op: &Kind) -> Self {
        match op {
            Kind::Get(Get { key, any_type }) => self.number(if *any_type { 13 } else { 1 }).bytes(key),
            // Only the leader's admission depends on `consumes`.
            Kind::Put(Put { key, value, ttl_ms, expires_at_ms, value_type, frees_space, consumes: _ }) => {
                let hash = self.number(2).bytes(key).bytes(value).number(*ttl_ms).expiry(*expires_at_ms);
                let hash =
                    if *value_type == 0 { hash } else { hash.number(14).bytes(&value_type.to_le_bytes()) };
                if *frees_space { hash.number(15) } else { hash }
            }
            Kind::Append(Append { key, suffix }) => self.number(3).bytes(key).bytes(suffix),
            Kind::Delete(Delete { key }) => self.number(4).bytes(key),
            Kind::CompareAndSet(CompareAndSet { key, expected, new, ttl_ms }) => {
                let hash = self.number(5).bytes(key).number(*ttl_ms);
                let hash = match expected {
                    None => hash.number(0),
                    Some(Expected::Value(value)) => hash.number(1).bytes(value),
                    Some(Expected::Version(version)) => hash.number(2).number(*version),
                    Some(Expected::Exists(exists)) => hash.number(3).number((*exists).into()),
                };
                match new {
                    None => hash.number(0),
                    Some(value) => hash.number(1).bytes(value),
                }
            }
            Kind::Increment(Increment { key, delta, ttl_ms }) => {
                self.number(7).bytes(key).bytes(&delta.to_le_bytes()).number(*ttl_ms)
            }
            Kind::Expire(Expire { key, ttl_ms, expires_at_ms }) => {
                self.number(8).bytes(key).number(*ttl_ms).expiry(*expires_at_ms)
            }
            Kind::KeepAlive(KeepAlive { key, ttl_ms, expected_version }) => {
                self.number(16).bytes(key).number(*ttl_ms).number(*expected_version)
            }
            // The request determines the effect.
            Kind::Keyspace(KeyspaceOp { key, request, effect: _ }) => {
                self.number(21).bytes(key).bytes(request)
            }
            // Only the limits depend on `large_bytes_max`.
            Kind::Txn(Txn {
                then_ops,
                compares,
                else_ops,
                ignores_created,
                stale_after_ms,
                large_bytes_max: _,
            }) => {
                let hash = compares.iter().fold(self.number(6).ops(then_ops), Self::compare);
                let hash = if *ignores_created { hash.number(12) } else { hash };
                let hash = if *stale_after_ms == 0 { hash } else { hash.number(20).number(*stale_after_ms) };
                if else_ops.is_empty() { hash } else { hash.number(10).ops(else_ops) }
            }
        }
    }

    fn ops(self, ops: &[Op]) -> Self {
        ops.iter().filter_map(|op| op.kind.as_ref()).fold(self, Self::op)
    }

    fn compare(self, Compare { key, condition }: &Compare) -> Self {
        let hash = self.number(9).bytes(key);
        match condition {
            None => hash.number(0),
            Some(Condition::Value(value)) => hash.number(1).bytes(value),
            Some(Condition::Version(version)) => hash.number(2).number(*version),
            Some(Condition::Exists(exists)) => hash.number(3).number((*exists).into()),
            Some(Condition::AbsentSince(version)) => hash.number(4).number(*version),
            Some(Condition::Unchanged(seen)) => {
                hash.number(6).number(seen.version).number(seen.expires_at_ms)
            }
            Some(Condition::KeySetVersion(set)) => {
                hash.number(5).number(set.databases.into()).number(set.version)
            }
        }
    }
}
