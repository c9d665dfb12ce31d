//! Stateless validation of writes: required fields, size limits, and that all keys belong to the named shard.

use flotilla_types::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use flotilla_types::{ShardId, shard_of_key};

use crate::api::command::Write;
use crate::api::op::{Expected, Kind, Op};
use crate::api::{Code, IDEMPOTENCY_KEY_BYTES_MAX, Reply, WriteId};
use crate::idempotency::idempotency_id;
use crate::rows::IdempotencyId;

/// A write that has passed [`validate_write`].
pub(crate) struct ValidatedWrite {
    pub(crate) shard: ShardId,
    pub(crate) id: WriteId,
    pub(crate) idempotency_id: Option<IdempotencyId>,
    pub(crate) op: Kind,
    pub(crate) now_ms: u64,
}

/// Validates a write for a cluster of `shards` shards. The error is an `Invalid` or `TooLarge` refusal.
pub(crate) fn validate_write(write: Write, shards: u32) -> Result<ValidatedWrite, Reply> {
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
    let validator = Validator { shard, shards };
    match &op {
        Kind::Batch(batch) => validator.check_batch(&batch.ops)?,
        single => validator.check_op(single).map(drop)?,
    }
    let idempotency_id = match write.idempotency_key.as_ref().zip(op.first_key()) {
        None => None,
        Some((key, _)) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.key.len()) => {
            return invalid(format!(
                "the idempotency key is {} bytes; it must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long",
                key.key.len()
            ));
        }
        Some((key, written_key)) => Some(idempotency_id(key, written_key)),
    };
    Ok(ValidatedWrite { shard, id, idempotency_id, op, now_ms: write.now_ms })
}

/// Checks a key's length.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Reply> {
    match key.len() {
        0 => invalid("the key is empty; keys must be 1 to 4096 bytes long"),
        len if len > KEY_BYTES_MAX => too_large("the key", len, KEY_BYTES_MAX),
        _ => Ok(()),
    }
}

/// Returns a `TooLarge` refusal that names the subject, its size and the limit.
pub(crate) fn too_large<T>(subject: &str, len: usize, max: usize) -> Result<T, Reply> {
    Err(Reply::refused(
        Code::TooLarge,
        format!("{subject} is {len} bytes, which exceeds the limit of {max} bytes"),
    ))
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Reply> {
    Err(Reply::refused(Code::Invalid, message))
}

struct Validator {
    shard: ShardId,
    shards: u32,
}

impl Validator {
    fn check_batch(&self, ops: &[Op]) -> Result<(), Reply> {
        if ops.is_empty() || ops.len() > BATCH_OPS_MAX {
            let (len, max) = (ops.len(), BATCH_OPS_MAX);
            let code = if ops.is_empty() { Code::Invalid } else { Code::TooLarge };
            return Err(Reply::refused(
                code,
                format!("the batch has {len} operations; it must have 1 to {max}"),
            ));
        }
        let mut bytes = 0;
        for op in ops {
            match &op.kind {
                None => return invalid("the batch contains an empty operation"),
                Some(Kind::Batch(_)) => {
                    return invalid("batches cannot be nested; move the operations into the outer batch");
                }
                Some(single) => bytes += self.check_op(single)?,
            }
        }
        if bytes > BATCH_BYTES_MAX { too_large("the batch", bytes, BATCH_BYTES_MAX) } else { Ok(()) }
    }

    // Validates one operation, and returns the total size of its key and values.
    fn check_op(&self, op: &Kind) -> Result<usize, Reply> {
        let (key, values): (_, [&[u8]; 2]) = match op {
            Kind::Get(get) => (&get.key, [b"", b""]),
            Kind::Put(put) => (&put.key, [&put.value, b""]),
            Kind::Append(append) => (&append.key, [&append.suffix, b""]),
            Kind::Delete(delete) => (&delete.key, [b"", b""]),
            Kind::Increment(increment) => (&increment.key, [b"", b""]),
            Kind::Expire(expire) => (&expire.key, [b"", b""]),
            Kind::CompareAndSet(cas) => {
                let expected: &[u8] = match &cas.expected {
                    Some(Expected::Value(value)) => value,
                    _ => b"",
                };
                (&cas.key, [cas.new.as_deref().unwrap_or_default(), expected])
            }
            Kind::Batch(_) => return invalid("batches cannot be nested"),
        };
        self.check_key_shard(key)?;
        for value in values {
            if value.len() > VALUE_BYTES_MAX {
                return too_large("the value", value.len(), VALUE_BYTES_MAX);
            }
        }
        let bytes = key.len() + values.iter().map(|value| value.len()).sum::<usize>();
        // Only a compare-and-set can exceed this limit, because it has two values.
        if bytes > BATCH_BYTES_MAX {
            let message = format!(
                "the compare-and-set is {bytes} bytes, which exceeds the limit of {BATCH_BYTES_MAX} bytes; \
                 compare by version instead of by value"
            );
            return Err(Reply::refused(Code::TooLarge, message));
        }
        Ok(bytes)
    }

    fn check_key_shard(&self, key: &[u8]) -> Result<(), Reply> {
        check_key(key)?;
        let shard = shard_of_key(key, self.shards);
        if shard != self.shard {
            return invalid(format!(
                "a key belongs to shard {shard}, but the write is for shard {}",
                self.shard
            ));
        }
        Ok(())
    }
}

/// Returns whether `op` is a get or a batch of gets.
pub(crate) fn is_read_only(op: &Kind) -> bool {
    match op {
        Kind::Get(_) => true,
        Kind::Batch(batch) => batch.ops.iter().all(|op| matches!(op.kind, Some(Kind::Get(_)))),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::op::CompareAndSet;

    #[test]
    fn oversized_compare_and_set_is_refused() {
        let validator = Validator { shard: ShardId(0), shards: 1 };
        let cas = |old: usize, new: usize| {
            let (expected, new) = (Some(Expected::Value(vec![0; old].into())), Some(vec![0; new].into()));
            validator.check_op(&Kind::CompareAndSet(CompareAndSet {
                key: "k".into(),
                expected,
                new,
                ttl_ms: 0,
            }))
        };
        assert!(cas(VALUE_BYTES_MAX, 1024).is_ok());
        let refused = cas(VALUE_BYTES_MAX, VALUE_BYTES_MAX).expect_err("two maximal values exceed the limit");
        assert_eq!(refused.code(), Code::TooLarge);
    }
}
