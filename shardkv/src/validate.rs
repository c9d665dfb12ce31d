//! Stateless validation of writes: required fields, size limits, and that the named shard is the right one.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::keys::{GENERATION_BYTES, is_keyspace, is_page};
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};
use flotilla_types::shares::Account;
use flotilla_types::{ShardId, shard_of_key};

use crate::api::command::Write;
use crate::api::op::{Expire, KeepAlive, Kind, Put};
use crate::api::txn::{Commit, Condition};
use crate::api::{Code, IDEMPOTENCY_KEY_BYTES_MAX, Reply, Txn, ValueType, WriteId};
use crate::idempotency::idempotency_id;
use crate::rows::IdempotencyId;

/// A write that has passed [`validate_write`].
pub(crate) struct ValidatedWrite {
    pub(crate) shard: ShardId,
    pub(crate) id: WriteId,
    pub(crate) account: Account,
    pub(crate) idempotency_id: Option<IdempotencyId>,
    pub(crate) op: Kind,
    pub(crate) now_ms: u64,
    pub(crate) commit: Option<Box<Commit>>,
    /// For a transaction, the parts that this write executes: those of all shards without a vote.
    pub(crate) parts: BTreeMap<ShardId, Txn>,
}

/// Validates a write for a cluster of `shards` shards. The error is an `Invalid` or `TooLarge` refusal.
pub(crate) fn validate_write(mut write: Write, shards: u32) -> Result<ValidatedWrite, Reply> {
    let commit = write.commit.take();
    let mut write = validate_request(write, shards)?;
    if let Kind::Txn(txn) = &write.op {
        write.parts = txn.split(shards);
    }
    let Some(commit) = commit else { return Ok(write) };
    let mut voters = commit.votes.iter().map(|vote| ShardId(vote.intent.shard));
    let is_valid = commit.attempt.primary == write.shard.get()
        && !commit.votes.is_empty()
        && voters.clone().is_sorted()
        && voters.all(|shard| shard != write.shard && write.parts.remove(&shard).is_some());
    if !is_valid {
        return invalid("a commit needs an attempt of this shard, and votes of its other shards in order");
    }
    Ok(ValidatedWrite { commit: Some(commit), ..write })
}

/// Like [`validate_write`], for a request that is not executed yet. The result has no commit and no parts.
pub(crate) fn validate_request(write: Write, shards: u32) -> Result<ValidatedWrite, Reply> {
    let shard = ShardId(write.shard);
    if write.shard >= shards {
        return invalid(format!("shard {shard} does not exist: this cluster has shards 0 to {}", shards - 1));
    }
    let Some(id) = write.id else {
        return invalid("the write has no id; set client, lane, seq and issued_at_ms");
    };
    if id.seq == 0 || id.issued_at_ms == 0 {
        return invalid("seq and issued_at_ms of a write id must be greater than 0");
    }
    let Some(op) = write.op.and_then(|op| op.kind) else { return invalid("the write has no operation") };
    match &op {
        Kind::Txn(txn) => {
            validate_txn(txn)?;
            check_shard(txn.primary_key(), shard, shards)?;
        }
        single => {
            check_op(single)?;
            check_shard(single.key(), shard, shards)?;
        }
    }
    let idempotency_id = match write.idempotency_key.as_ref().zip(op.primary_key()) {
        None => None,
        Some(_) if matches!(op, Kind::Keyspace(_)) => {
            return invalid("a keyspace request takes no idempotency key; retry it with the same write id");
        }
        Some((key, _)) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.key.len()) => {
            return invalid(format!(
                "the idempotency key is {} bytes; it must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long",
                key.key.len()
            ));
        }
        Some((key, written_key)) => Some(idempotency_id(key, written_key)),
    };
    Ok(ValidatedWrite {
        shard,
        id,
        account: write.account,
        idempotency_id,
        op,
        now_ms: write.now_ms,
        commit: None,
        parts: BTreeMap::new(),
    })
}

/// Validates a participant's part of a transaction across shards.
pub(crate) fn validate_part(part: &Txn, shard: ShardId, shards: u32) -> Result<(), Reply> {
    validate_txn(part)?;
    check_shard(part.keys(), shard, shards)
}

/// Checks a key's length.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Reply> {
    match key.len() {
        0 => invalid("the key is empty; keys must be 1 to 4096 bytes long"),
        len if len > KEY_BYTES_MAX => Err(too_large("the key", len, KEY_BYTES_MAX)),
        _ => Ok(()),
    }
}

/// Returns a `TooLarge` refusal that names the subject, its size and the limit.
pub(crate) fn too_large(subject: &str, len: usize, max: usize) -> Reply {
    Reply::refused(
        Code::TooLarge,
        format!("{subject} is {len} bytes, which exceeds the limit of {max} bytes"),
    )
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Reply> {
    Err(Reply::refused(Code::Invalid, message))
}

/// Validates a transaction on keys of any shards.
///
/// # Errors
/// Returns the `Invalid` or `TooLarge` refusal that the state machine would give.
pub fn validate_txn(txn: &Txn) -> Result<(), Reply> {
    let len = txn.op_count();
    let limits = txn.limits();
    let max = limits.ops();
    if !(1..=max).contains(&len) {
        let message =
            format!("the transaction has {len} comparisons and operations; it must have 1 to {max}");
        return Err(Reply::refused(if len == 0 { Code::Invalid } else { Code::TooLarge }, message));
    }
    let mut bytes = 0;
    for compare in &txn.compares {
        bytes += match &compare.condition {
            None => return invalid("a comparison of the transaction has no condition"),
            Some(Condition::Value(value)) => check_sizes(&compare.key, [value, b""])?,
            Some(_) => check_sizes(&compare.key, [b"", b""])?,
        };
    }
    for op in txn.ops() {
        bytes += match &op.kind {
            None => return invalid("the transaction contains an empty operation"),
            Some(Kind::CompareAndSet(_)) => {
                return invalid("a transaction cannot contain a compare-and-set; use a comparison and a put");
            }
            Some(Kind::KeepAlive(_)) => {
                return invalid("a transaction cannot contain a keep-alive; send it separately");
            }
            Some(Kind::Keyspace(_)) => {
                return invalid("a transaction cannot contain a keyspace request; send it separately");
            }
            Some(single) => check_op(single)?,
        };
    }
    if bytes > limits.bytes { Err(too_large("the transaction", bytes, limits.bytes)) } else { Ok(()) }
}

// Validates one operation, and returns the total size of its key and values.
fn check_op(op: &Kind) -> Result<usize, Reply> {
    if let Kind::Put(Put { ttl_ms: 1.., expires_at_ms: 1.., .. })
    | Kind::Expire(Expire { ttl_ms: 1.., expires_at_ms: 1.., .. }) = op
    {
        return invalid("the operation has both ttl_ms and expires_at_ms; set only one of them");
    }
    if let Kind::KeepAlive(KeepAlive { ttl_ms: 0, .. }) = op {
        return invalid("ttl_ms of the keep-alive is 0; use at least 1");
    }
    if let Kind::Put(put) = op
        && put.value_type != 0
        && (!put.value_type().is_collection() || put.value.len() < GENERATION_BYTES)
    {
        return invalid("a metadata row needs a known type and a generation; leave value_type unset");
    }
    let Some(key) = op.key() else {
        return invalid("transactions cannot be nested; move the operations into the outer transaction");
    };
    let forges_row = matches!(op, Kind::Put(put) if put.value_type() == ValueType::Keyspace)
        || is_keyspace(key) && !op.is_read_only()
        || is_page(key) && op.has_ttl();
    if forges_row && !matches!(op, Kind::Keyspace(_)) {
        return invalid("only a keyspace request may write a keyspace's header, or give a page a TTL");
    }
    let bytes = check_sizes(key, op.values())?;
    // Only a compare-and-set can exceed this limit, because it has two values.
    if bytes > TXN_BYTES_MAX {
        let message = format!(
            "the compare-and-set is {bytes} bytes, which exceeds the limit of {TXN_BYTES_MAX} bytes; compare \
             by version instead of by value"
        );
        return Err(Reply::refused(Code::TooLarge, message));
    }
    Ok(bytes)
}

// Checks the lengths of a key and its values, and returns their sum.
fn check_sizes(key: &[u8], values: [&[u8]; 2]) -> Result<usize, Reply> {
    check_key(key)?;
    match values.iter().find(|value| value.len() > VALUE_BYTES_MAX) {
        Some(value) => Err(too_large("the value", value.len(), VALUE_BYTES_MAX)),
        None => Ok(key.len() + values.iter().map(|value| value.len()).sum::<usize>()),
    }
}

fn check_shard<'k>(
    keys: impl IntoIterator<Item = &'k Bytes>,
    shard: ShardId,
    shards: u32,
) -> Result<(), Reply> {
    match keys.into_iter().map(|key| shard_of_key(key, shards)).find(|actual| *actual != shard) {
        Some(actual) => {
            invalid(format!("a key belongs to shard {actual}, but the write is for shard {shard}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::op::{CompareAndSet, Expected};

    #[test]
    fn oversized_compare_and_set_is_refused() {
        let cas = |old: usize, new: usize| {
            let expected = Some(Expected::Value(vec![0; old].into()));
            let new = Some(vec![0; new].into());
            check_op(&Kind::CompareAndSet(CompareAndSet { key: "k".into(), expected, new, ttl_ms: 0 }))
        };
        assert!(cas(VALUE_BYTES_MAX, 1024).is_ok());
        let refused = cas(VALUE_BYTES_MAX, VALUE_BYTES_MAX).expect_err("two maximal values exceed the limit");
        assert_eq!(refused.code(), Code::TooLarge);
    }
}
