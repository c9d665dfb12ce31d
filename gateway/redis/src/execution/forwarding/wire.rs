//! Converts batches and their outcomes to the messages of `redis.proto`, and back.
//!
//! Replies have their own encoding. RESP would lose the types that only one of its versions tells apart, and
//! a script's reply may nest deeper than a protobuf message. A value is the byte for its type, a big-endian
//! 64-bit number, and then as many bytes, values or pairs as that number says.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::redis_v1::{Batch, Command, Outcome, Window};
use flotilla_resources::blocking::blocking_if;
use flotilla_types::keys::DATABASES;

use super::Forwarded;
use crate::commands::script::Scripts;
use crate::commands::table::{Handler, Request};
use crate::execution::batch::{Action, AtomicBatch, BatchOutcome, reply_bytes};
use crate::execution::blocking::Wait;
use crate::resp::value::Value;

/// More than the nesting of any reply.
const DEPTH_MAX: usize = 128;
/// The size up to which a reply is converted on an async worker thread.
const INLINE_BYTES_MAX: usize = 1024 * 1024;

/// Encodes at least one batch. `with_scripts` replaces the first `EVALSHA` of each script by an `EVAL`.
pub(super) fn encode_window(window: &[Arc<AtomicBatch>], wait: Option<&Wait>, with_scripts: bool) -> Window {
    let mut sent = BTreeSet::new();
    let mut command = |Action { request, script }: &Action| {
        let mut args = request.args.clone();
        if let Some(script) = script.as_ref().filter(|_| with_scripts && sent.insert(args[1].clone())) {
            args[0] = Bytes::from_static(if request.command.may_write() { b"eval" } else { b"eval_ro" });
            args[1] = script.text();
        }
        Command { args }
    };
    let batches = window.iter().map(|batch| Batch {
        database: batch.database.into(),
        commands: batch.actions.iter().map(&mut command).collect(),
        watches: batch.watches.clone(),
    });
    let call = &window[0].call;
    Window {
        credential: call.caller.forwarded_credential(),
        address: call.quota.address().map(|address| address.to_string()).unwrap_or_default(),
        batches: batches.collect(),
        waited_ms: wait.map(|wait| u32::try_from(wait.started.elapsed().as_millis()).unwrap_or(u32::MAX)),
        ..Window::default()
    }
}

/// Returns `None` if this node does not know a command or a script.
pub(super) fn decode_batches(
    batches: Vec<Batch>,
    call: &Call,
    scripts: &Scripts,
    forwarded: &Arc<Forwarded>,
) -> Option<Vec<Arc<AtomicBatch>>> {
    let action = |command: Command| {
        let request = Request::resolve(command.args).ok()?;
        let Handler::Script(prepare) = request.command.handler else { return Some(request.into()) };
        Some(Action { script: Some(prepare(scripts, &call.caller, &request.args).ok()?), request })
    };
    let batch = |batch: Batch| {
        let database = u8::try_from(batch.database).ok().filter(|database| *database < DATABASES)?;
        let actions = batch.commands.into_iter().map(action).collect::<Option<_>>()?;
        Some(Arc::new(AtomicBatch {
            watches: batch.watches,
            forwarded: Some(forwarded.clone()),
            ..AtomicBatch::new(call.clone(), database, actions)
        }))
    };
    batches.into_iter().map(batch).collect()
}

pub(super) fn encode_outcome(outcome: BatchOutcome) -> Outcome {
    let value = match outcome {
        BatchOutcome::Done(replies) => Value::Array(replies),
        BatchOutcome::WatchFailed => Value::NullArray,
        BatchOutcome::Aborted(reply) => Value::Replies(vec![reply]),
        BatchOutcome::Failed(error) => {
            return Outcome { reason: Some(error.reason.into()), value: error.message.into() };
        }
    };
    let mut encoded = Vec::new();
    blocking_if(reply_bytes(&value) > INLINE_BYTES_MAX, || encode(value, &mut encoded));
    Outcome { reason: None, value: encoded.into() }
}

/// Returns `None` if the outcome is malformed.
pub(super) fn decode_outcome(Outcome { reason, mut value }: Outcome) -> Option<BatchOutcome> {
    match reason {
        Some(reason) => Reason::try_from(reason)
            .ok()
            .map(|reason| BatchOutcome::Failed(Error::new(reason, String::from_utf8_lossy(&value)))),
        None => match blocking_if(value.len() > INLINE_BYTES_MAX, || decode(&mut value, DEPTH_MAX)) {
            Some(Value::Array(replies)) => Some(BatchOutcome::Done(replies)),
            Some(Value::NullArray) => Some(BatchOutcome::WatchFailed),
            Some(Value::Replies(mut replies)) => replies.pop().map(BatchOutcome::Aborted),
            _ => None,
        },
    }
}

/// Decodes the `value` of an [`Outcome`] and encodes it again, unless it is malformed. For the fuzz targets.
#[doc(hidden)]
pub fn reencode_outcome(value: Bytes) -> Option<Bytes> {
    decode_outcome(Outcome { reason: None, value }).map(|outcome| encode_outcome(outcome).value)
}

fn encode(value: Value, out: &mut Vec<u8>) {
    let mut header = |kind: u8, number: u64| {
        out.put_u8(kind);
        out.put_u64(number);
    };
    match &value {
        Value::Simple(text) => header(b'+', text.len() as u64),
        Value::Error(text) => header(b'-', text.len() as u64),
        Value::Bulk(text) => header(b'$', text.len() as u64),
        Value::BigNumber(text) => header(b'(', text.len() as u64),
        Value::Verbatim { text, .. } => header(b'=', text.len() as u64),
        Value::Integer(integer) => header(b':', integer.cast_unsigned()),
        Value::Double(double) => header(b',', double.to_bits()),
        Value::Boolean(boolean) => header(b'#', u64::from(*boolean)),
        Value::Null => header(b'_', 0),
        Value::NullArray => header(b'n', 0),
        Value::Array(items) => header(b'*', items.len() as u64),
        Value::Set(items) => header(b'~', items.len() as u64),
        Value::Push(items) => header(b'>', items.len() as u64),
        Value::Replies(items) => header(b'r', items.len() as u64),
        Value::Map(pairs) => header(b'%', pairs.len() as u64),
        Value::NestedMap(pairs) => header(b'm', pairs.len() as u64),
        Value::Pairs(pairs) => header(b'p', pairs.len() as u64),
    }
    match value {
        Value::Simple(text) | Value::Error(text) | Value::Bulk(text) | Value::BigNumber(text) => {
            out.put(text)
        }
        Value::Verbatim { format, text } => out.put(text.chain(&format[..])),
        Value::Array(items) | Value::Set(items) | Value::Push(items) | Value::Replies(items) => {
            items.into_iter().for_each(|item| encode(item, out));
        }
        Value::Map(pairs) | Value::NestedMap(pairs) | Value::Pairs(pairs) => {
            pairs.into_iter().flat_map(<[Value; 2]>::from).for_each(|item| encode(item, out));
        }
        _ => {}
    }
}

fn decode(input: &mut Bytes, depth_max: usize) -> Option<Value> {
    let kind = input.try_get_u8().ok()?;
    let number = input.try_get_u64().ok()?;
    let length = usize::try_from(number).ok().filter(|length| *length <= input.len());
    let text = |input: &mut Bytes| Some(input.split_to(length?));
    let item = |input: &mut Bytes| decode(input, depth_max.checked_sub(1)?);
    let items = |input: &mut Bytes| (0..length?).map(|_| item(input)).collect::<Option<_>>();
    let pairs = |input: &mut Bytes| (0..length?).map(|_| item(input).zip(item(input))).collect::<Option<_>>();
    Some(match kind {
        b'+' => Value::Simple(text(input)?),
        b'-' => Value::Error(text(input)?),
        b'$' => Value::Bulk(text(input)?),
        b'(' => Value::BigNumber(text(input)?),
        b'=' => {
            let text = text(input)?;
            let mut format = [0; 3];
            input.try_copy_to_slice(&mut format).ok()?;
            Value::Verbatim { format, text }
        }
        b':' => Value::Integer(number.cast_signed()),
        b',' => Value::Double(f64::from_bits(number)),
        b'#' => Value::Boolean(number != 0),
        b'_' => Value::Null,
        b'n' => Value::NullArray,
        b'*' => Value::Array(items(input)?),
        b'~' => Value::Set(items(input)?),
        b'>' => Value::Push(items(input)?),
        b'r' => Value::Replies(items(input)?),
        b'%' => Value::Map(pairs(input)?),
        b'm' => Value::NestedMap(pairs(input)?),
        b'p' => Value::Pairs(pairs(input)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_outcome_survives_and_a_truncated_one_is_unknown() {
        let pair = || vec![(Value::bulk("k"), Value::Double(-1.5))];
        let replies = vec![
            Value::OK,
            Value::error("ERR a\r\nb"),
            Value::BigNumber("12".into()),
            Value::text("text"),
            Value::Set(vec![Value::Integer(-7), Value::Boolean(true), Value::Null, Value::NullArray]),
            Value::Push(vec![Value::Map(pair()), Value::NestedMap(pair()), Value::Pairs(pair())]),
            (0..100).fold(Value::bulk(""), |inner, _| Value::Array(vec![inner])),
        ];
        let encoded = encode_outcome(BatchOutcome::Done(replies.clone())).value;
        for length in 0..encoded.len() {
            let truncated = Outcome { reason: None, value: encoded.slice(..length) };
            assert_eq!(decode_outcome(truncated), None);
        }
        for outcome in [
            BatchOutcome::Done(replies),
            BatchOutcome::WatchFailed,
            BatchOutcome::Aborted(Value::error("ERR killed")),
            BatchOutcome::Failed(Error::new(Reason::DiskFull, "full")),
        ] {
            assert_eq!(decode_outcome(encode_outcome(outcome.clone())), Some(outcome));
        }
    }
}
