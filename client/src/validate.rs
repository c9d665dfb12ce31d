//! Checks operations against the size limits before they are sent. The server repeats these checks.

use std::time::Duration;

use flotilla_proto::kv_v1::op::{Expected, Kind};
use flotilla_proto::kv_v1::{IDEMPOTENCY_KEY_BYTES_MAX, IdempotencyKey, Op};
use flotilla_types::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use flotilla_types::shard_of_key;

use crate::error::ClientError;

/// Checks an operation against the limits of a cluster of `shards` shards.
pub(crate) fn validate_op(op: &Op, shards: u32) -> Result<(), ClientError> {
    match &op.kind {
        Some(Kind::Batch(batch)) => validate_batch(&batch.ops, shards),
        _ => validate_single_op(op).map(drop),
    }
}

/// Returns the first key of `op`, which determines its shard.
pub(crate) fn first_key(op: &Op) -> Option<&[u8]> {
    op.first_key().map(|key| &key[..])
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

/// Checks a non-batch operation and returns the total size of its key and values.
fn validate_single_op(op: &Op) -> Result<usize, ClientError> {
    let key = first_key(op).ok_or_else(|| invalid("the operation is empty: set its `kind`"))?;
    validate_key(key)?;
    for value in values(op) {
        if value.len() > VALUE_BYTES_MAX {
            return Err(too_large("value", value.len(), VALUE_BYTES_MAX));
        }
    }
    let bytes = key.len() + values(op).map(<[u8]>::len).sum::<usize>();
    // Only a compare-and-set has two values.
    if bytes > BATCH_BYTES_MAX {
        return Err(invalid(format!(
            "compare-and-set of {bytes} bytes exceeds the limit of {BATCH_BYTES_MAX}: compare by version"
        )));
    }
    Ok(bytes)
}

/// Checks that `key` is neither empty nor too long.
pub(crate) fn validate_key(key: &[u8]) -> Result<(), ClientError> {
    match key.len() {
        0 => Err(invalid(format!("the key is empty: keys must be 1 to {KEY_BYTES_MAX} bytes"))),
        len if len > KEY_BYTES_MAX => Err(too_large("key", len, KEY_BYTES_MAX)),
        _ => Ok(()),
    }
}

fn validate_batch(ops: &[Op], shards: u32) -> Result<(), ClientError> {
    if ops.is_empty() || ops.len() > BATCH_OPS_MAX {
        return Err(invalid(format!(
            "the batch has {} operations: it must have 1 to {BATCH_OPS_MAX}",
            ops.len()
        )));
    }
    let mut bytes = 0;
    let shard = ops.first().and_then(first_key).map(|key| shard_of_key(key, shards));
    for (index, op) in ops.iter().enumerate() {
        if matches!(op.kind, Some(Kind::Batch(_))) {
            return Err(invalid("batches cannot be nested: move the operations to the outer batch"));
        }
        bytes += validate_single_op(op)?;
        if first_key(op).map(|key| shard_of_key(key, shards)) != shard {
            return Err(invalid(format!(
                "operation {index} of the batch is in a different shard than operation 0: give the keys a \
                 common hashtag, as in {{tag}}key"
            )));
        }
    }
    if bytes > BATCH_BYTES_MAX { Err(too_large("batch", bytes, BATCH_BYTES_MAX)) } else { Ok(()) }
}

/// Returns the values in `op`: the new value and, for a compare-and-set, the expected value.
fn values(op: &Op) -> impl Iterator<Item = &[u8]> {
    let values: [&[u8]; 2] = match &op.kind {
        Some(Kind::Put(put)) => [&put.value, b""],
        Some(Kind::Append(append)) => [&append.suffix, b""],
        Some(Kind::CompareAndSet(cas)) => {
            let expected: &[u8] = match &cas.expected {
                Some(Expected::Value(value)) => value,
                _ => b"",
            };
            [cas.new.as_deref().unwrap_or_default(), expected]
        }
        _ => [b"", b""],
    };
    values.into_iter()
}

fn too_large(subject: &str, len: usize, max: usize) -> ClientError {
    invalid(format!("{subject} of {len} bytes exceeds the limit of {max} bytes"))
}

fn invalid(message: impl Into<String>) -> ClientError {
    ClientError::Invalid(message.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Batch;

    fn put(key: usize, value: usize) -> Op {
        Batch::new().put(vec![b'k'; key], vec![b'v'; value]).into_ops().remove(0)
    }

    #[test]
    fn key_and_value_limits_are_inclusive() {
        assert!(validate_op(&put(KEY_BYTES_MAX, VALUE_BYTES_MAX), 64).is_ok());
        for bad in [put(0, 0), put(KEY_BYTES_MAX + 1, 0), put(1, VALUE_BYTES_MAX + 1), Op { kind: None }] {
            assert!(matches!(validate_op(&bad, 64), Err(ClientError::Invalid(_))));
        }
    }

    #[test]
    fn compare_and_set_over_total_size_limit_is_rejected() {
        let cas = |len: usize| {
            let old = crate::Expected::Value(vec![0; VALUE_BYTES_MAX].into());
            Batch::new().compare_and_set("k", old, Some(vec![0; len].into())).into_ops().remove(0)
        };
        assert!(validate_op(&cas(1024), 64).is_ok());
        assert!(matches!(validate_op(&cas(VALUE_BYTES_MAX), 64), Err(ClientError::Invalid(_))));
    }

    #[test]
    fn batch_must_be_single_shard_and_within_op_limit() {
        let batch = |ops: Vec<Op>| {
            let batch = flotilla_proto::kv_v1::Batch { ops };
            validate_op(&Op { kind: Some(Kind::Batch(batch)) }, 64)
        };
        assert!(batch(Batch::new().put("{a}1", "x").delete("{a}2").into_ops()).is_ok());
        assert!(batch(Batch::new().put("a", "x").delete("b").into_ops()).is_err());
        assert!(batch(Vec::new()).is_err());
        assert!(batch(vec![put(1, 1); BATCH_OPS_MAX + 1]).is_err());
    }
}
