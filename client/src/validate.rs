//! Limits, checked before anything is sent. The servers check them again.

use flotilla_proto::kv_v1::Op;
use flotilla_proto::kv_v1::op::{Expected, Kind};
use flotilla_types::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use flotilla_types::shard_of_key;

use crate::error::ClientError;

/// Checks an operation against the limits of a cluster of `shards` shards.
pub(crate) fn validate_op(validate_op: &Op, shards: u32) -> Result<(), ClientError> {
    match &validate_op.kind {
        Some(Kind::Batch(batch)) => validate_batch(&batch.ops, shards),
        _ => validate_single_op(validate_op).map(drop),
    }
}

/// The first key that an operation names; it decides the shard.
pub(crate) fn first_key(op: &Op) -> Option<&[u8]> {
    match op.kind.as_ref()? {
        Kind::Get(get) => Some(&get.key),
        Kind::Put(put) => Some(&put.key),
        Kind::Append(append) => Some(&append.key),
        Kind::Delete(delete) => Some(&delete.key),
        Kind::CompareAndSet(cas) => Some(&cas.key),
        Kind::Batch(batch) => batch.ops.first().and_then(first_key),
    }
}

/// Checks an operation that is no batch; gives the bytes of its key and values.
fn validate_single_op(op: &Op) -> Result<usize, ClientError> {
    let key = first_key(op).ok_or_else(|| invalid("an operation that is none: give it a kind"))?;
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
            "a compare-and-set of {bytes} bytes, {BATCH_BYTES_MAX} is the limit: compare by version"
        )));
    }
    Ok(bytes)
}

/// Checks a key alone.
pub(crate) fn validate_key(key: &[u8]) -> Result<(), ClientError> {
    match key.len() {
        0 => Err(invalid(format!("an empty key: a key has 1 to {KEY_BYTES_MAX} bytes"))),
        len if len > KEY_BYTES_MAX => Err(too_large("key", len, KEY_BYTES_MAX)),
        _ => Ok(()),
    }
}

fn validate_batch(ops: &[Op], shards: u32) -> Result<(), ClientError> {
    if ops.is_empty() || ops.len() > BATCH_OPS_MAX {
        return Err(invalid(format!(
            "a batch of {} operations: a batch has 1 to {BATCH_OPS_MAX}",
            ops.len()
        )));
    }
    let mut bytes = 0;
    let shard = ops.first().and_then(first_key).map(|key| shard_of_key(key, shards));
    for (index, op) in ops.iter().enumerate() {
        if matches!(op.kind, Some(Kind::Batch(_))) {
            return Err(invalid("a batch inside a batch: put its operations in the outer one"));
        }
        bytes += validate_single_op(op)?;
        if first_key(op).map(|key| shard_of_key(key, shards)) != shard {
            return Err(invalid(format!(
                "operation {index} of a batch is on another shard than the first: a hashtag, as in {{tag}}key, puts \
                 keys together"
            )));
        }
    }
    if bytes > BATCH_BYTES_MAX { Err(too_large("batch", bytes, BATCH_BYTES_MAX)) } else { Ok(()) }
}

/// The values that an operation carries.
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

fn too_large(what: &str, len: usize, max: usize) -> ClientError {
    invalid(format!("{what} of {len} bytes is over the limit of {max} bytes: make it smaller"))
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
