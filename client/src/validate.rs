//! Checks operations against the size limits before they are sent. The server repeats these checks.

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, IDEMPOTENCY_KEY_BYTES_MAX, IdempotencyKey, Op, Txn};
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};

use crate::error::ClientError;

/// Checks an operation against the size limits.
pub(crate) fn validate_op(op: &Op) -> Result<(), ClientError> {
    match &op.kind {
        Some(Kind::Txn(txn)) => validate_txn(txn),
        _ => validate_single_op(op).map(drop),
    }
}

/// Returns the key that determines the shard to which `op` is sent.
pub(crate) fn primary_key(op: &Op) -> Option<&[u8]> {
    op.primary_key().map(|key| &key[..])
}

/// Converts a TTL to whole milliseconds, of which it must have at least one.
pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64, ClientError> {
    match u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) {
        0 => Err(invalid("ttl is too short: the minimum is 1 ms")),
        ttl_ms => Ok(ttl_ms),
    }
}

/// Checks that an idempotency key is neither empty nor too long.
pub(crate) fn validate_idempotency_key(key: &IdempotencyKey) -> Result<(), ClientError> {
    match key.key.len() {
        1..=IDEMPOTENCY_KEY_BYTES_MAX => Ok(()),
        len => Err(invalid(format!(
            "the idempotency key is {len} bytes: it must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, such as \
             a UUID"
        ))),
    }
}

/// Checks an operation on one key and returns the total size of its key and values.
fn validate_single_op(op: &Op) -> Result<usize, ClientError> {
    let key = primary_key(op).ok_or_else(|| invalid("the operation is empty: set its `kind`"))?;
    validate_key(key)?;
    for value in values(op) {
        if value.len() > VALUE_BYTES_MAX {
            return Err(too_large("value", value.len(), VALUE_BYTES_MAX));
        }
    }
    let bytes = key.len() + values(op).map(<[u8]>::len).sum::<usize>();
    // Only a compare-and-set has two values.
    if bytes > TXN_BYTES_MAX {
        return Err(invalid(format!(
            "compare-and-set of {bytes} bytes exceeds the limit of {TXN_BYTES_MAX}: compare by version"
        )));
    }
    Ok(bytes)
}

/// Checks that `key` is neither empty nor too long.
pub(crate) fn validate_key(key: &[u8]) -> Result<(), ClientError> {
    if key.is_empty() {
        return Err(invalid(format!("the key is empty: keys must be 1 to {KEY_BYTES_MAX} bytes")));
    }
    validate_bound("key", key)
}

/// Checks that `bound`, which the error calls `subject`, is not longer than a key can be.
pub(crate) fn validate_bound(subject: &str, bound: &[u8]) -> Result<(), ClientError> {
    match bound.len() {
        len if len > KEY_BYTES_MAX => Err(too_large(subject, len, KEY_BYTES_MAX)),
        _ => Ok(()),
    }
}

fn validate_txn(txn: &Txn) -> Result<(), ClientError> {
    let len = txn.op_count();
    let limits = txn.limits();
    let max = limits.ops();
    if !(1..=max).contains(&len) {
        return Err(invalid(format!(
            "the transaction has {len} comparisons and operations: it must have 1 to {max}"
        )));
    }
    let sizes = txn.compares.iter().map(validate_compare).chain(txn.ops().map(validate_branch_op));
    let bytes = sizes.sum::<Result<usize, _>>()?;
    if bytes > limits.bytes { Err(too_large("transaction", bytes, limits.bytes)) } else { Ok(()) }
}

/// Checks a comparison and returns the total size of its key and value.
fn validate_compare(compare: &Compare) -> Result<usize, ClientError> {
    validate_key(&compare.key)?;
    match &compare.condition {
        None => Err(invalid("a comparison is empty: set its `condition`")),
        Some(Condition::Value(value)) if value.len() > VALUE_BYTES_MAX => {
            Err(too_large("value", value.len(), VALUE_BYTES_MAX))
        }
        Some(Condition::Value(value)) => Ok(compare.key.len() + value.len()),
        Some(_) => Ok(compare.key.len()),
    }
}

fn validate_branch_op(op: &Op) -> Result<usize, ClientError> {
    match op.kind {
        Some(Kind::Txn(_)) => {
            Err(invalid("transactions cannot be nested: move the operations to the outer transaction"))
        }
        Some(Kind::CompareAndSet(_)) => {
            Err(invalid("a transaction cannot contain a compare-and-set: use a comparison and a put"))
        }
        _ => validate_single_op(op),
    }
}

/// Returns the values in `op`: the new value and, for a compare-and-set, the expected value.
fn values(op: &Op) -> impl Iterator<Item = &[u8]> {
    op.kind.iter().flat_map(Kind::values)
}

fn too_large(subject: &str, len: usize, max: usize) -> ClientError {
    invalid(format!("{subject} of {len} bytes exceeds the limit of {max} bytes"))
}

fn invalid(message: impl Into<String>) -> ClientError {
    ClientError::Invalid(message.into())
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::op::Expected;
    use flotilla_proto::kv_v1::{CompareAndSet, Put};

    use super::*;

    fn put(key: usize, value: usize) -> Op {
        let put = Put { key: vec![b'k'; key].into(), value: vec![b'v'; value].into(), ..Put::default() };
        Op { kind: Some(Kind::Put(put)) }
    }

    #[test]
    fn key_and_value_limits_are_inclusive() {
        assert!(validate_op(&put(KEY_BYTES_MAX, VALUE_BYTES_MAX)).is_ok());
        for bad in [put(0, 0), put(KEY_BYTES_MAX + 1, 0), put(1, VALUE_BYTES_MAX + 1), Op { kind: None }] {
            assert!(matches!(validate_op(&bad), Err(ClientError::Invalid(_))));
        }
    }

    #[test]
    fn compare_and_set_over_total_size_limit_is_rejected() {
        let cas = |len: usize| {
            let expected = Some(Expected::Value(vec![0; VALUE_BYTES_MAX].into()));
            let cas = CompareAndSet { key: "k".into(), expected, new: Some(vec![0; len].into()), ttl_ms: 0 };
            Op { kind: Some(Kind::CompareAndSet(cas)) }
        };
        assert!(validate_op(&cas(1024)).is_ok());
        assert!(matches!(validate_op(&cas(VALUE_BYTES_MAX)), Err(ClientError::Invalid(_))));
    }
}
