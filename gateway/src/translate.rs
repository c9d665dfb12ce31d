//! Translates the requests of `flotilla.v1` into the operations of a shard group, and their replies back.

use flotilla_proto::duration::{TTL_DAYS_MAX, TTL_MS_MAX};
use flotilla_proto::kv_v1::op::{Expected, Kind};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{self as kv, Code, Op, Reply};
use flotilla_proto::v1;
use flotilla_proto::v1::compare_and_set_request as cas;
use flotilla_proto::v1::expire_request::Change;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::operation_result::Response;
use flotilla_types::limits::TXN_OPS_MAX;

use crate::error::Error;

const CONDITION_HINT: &str =
    "set expected_version or expected_value, or set expected_absent or expected_exists to true";

/// A request that is one operation of a shard group.
pub(crate) trait Operation: Sized {
    type Response;

    /// Returns the operation and its idempotency key, which is empty if there is none.
    fn into_op(self) -> Result<(Kind, String), Error>;

    /// Converts a reply that is an outcome.
    fn response(reply: Reply) -> Self::Response;
}

pub(crate) fn check_ttl(ttl_ms: u64) -> Result<(), Error> {
    if ttl_ms > TTL_MS_MAX {
        let message = format!("ttl_ms is {ttl_ms}: use at most {TTL_MS_MAX}, which is {TTL_DAYS_MAX} days");
        return Err(Error::invalid(message));
    }
    Ok(())
}

fn is_ok(reply: &Reply) -> bool {
    reply.code() == Code::Ok
}

/// Returns the key's version, or 0 where the reply has the shard's write counter instead.
fn version(reply: &Reply) -> u64 {
    if is_ok(reply) { reply.version } else { 0 }
}

impl Operation for v1::GetRequest {
    type Response = v1::GetResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        if self.stale {
            return Err(Error::invalid("a transaction cannot read stale values: leave stale unset"));
        }
        Ok((Kind::Get(kv::Get { key: self.key, any_type: false }), String::new()))
    }

    fn response(reply: Reply) -> v1::GetResponse {
        let found = is_ok(&reply);
        let version = version(&reply);
        let ttl_ms = reply.ttl_ms;
        v1::GetResponse { found, value: reply.value.unwrap_or_default(), version, ttl_ms }
    }
}

impl Operation for v1::PutRequest {
    type Response = v1::PutResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        let Self { key, value, ttl_ms, idempotency_key } = self;
        check_ttl(ttl_ms)?;
        Ok((Kind::Put(kv::Put { key, value, ttl_ms, ..kv::Put::default() }), idempotency_key))
    }

    fn response(reply: Reply) -> v1::PutResponse {
        v1::PutResponse { version: reply.version, created: reply.created }
    }
}

impl Operation for v1::AppendRequest {
    type Response = v1::AppendResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        Ok((Kind::Append(kv::Append { key: self.key, suffix: self.value }), self.idempotency_key))
    }

    fn response(reply: Reply) -> v1::AppendResponse {
        v1::AppendResponse { version: reply.version }
    }
}

impl Operation for v1::DeleteRequest {
    type Response = v1::DeleteResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        Ok((Kind::Delete(kv::Delete { key: self.key }), self.idempotency_key))
    }

    fn response(reply: Reply) -> v1::DeleteResponse {
        v1::DeleteResponse { found: is_ok(&reply), version: version(&reply) }
    }
}

impl Operation for v1::CompareAndSetRequest {
    type Response = v1::CompareAndSetResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        let Self { key, expected, write, ttl_ms, idempotency_key } = self;
        check_ttl(ttl_ms)?;
        let expected = match expected {
            Some(cas::Expected::ExpectedVersion(version)) => Some(Expected::Version(version)),
            Some(cas::Expected::ExpectedValue(value)) => Some(Expected::Value(value)),
            Some(cas::Expected::ExpectedExists(true)) => Some(Expected::Exists(true)),
            Some(cas::Expected::ExpectedAbsent(true)) => None,
            _ => {
                return Err(Error::invalid(format!(
                    "the compare-and-set has no condition: {CONDITION_HINT}"
                )));
            }
        };
        let new = match write {
            Some(cas::Write::Value(value)) => Some(value),
            Some(cas::Write::Delete(true)) if ttl_ms == 0 => None,
            Some(cas::Write::Delete(true)) => {
                return Err(Error::invalid("a compare-and-set that deletes has no TTL: leave ttl_ms unset"));
            }
            _ => {
                return Err(Error::invalid("the compare-and-set has no write: set value, or delete to true"));
            }
        };
        Ok((Kind::CompareAndSet(kv::CompareAndSet { key, expected, new, ttl_ms }), idempotency_key))
    }

    fn response(reply: Reply) -> v1::CompareAndSetResponse {
        v1::CompareAndSetResponse { succeeded: reply.code() != Code::CompareFailed, version: version(&reply) }
    }
}

impl Operation for v1::IncrementRequest {
    type Response = v1::IncrementResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        let Self { key, delta, ttl_ms, idempotency_key } = self;
        check_ttl(ttl_ms)?;
        Ok((Kind::Increment(kv::Increment { key, delta: delta.unwrap_or(1), ttl_ms }), idempotency_key))
    }

    fn response(reply: Reply) -> v1::IncrementResponse {
        let value = flotilla_client::IncrementResult::from_reply(&reply).value;
        v1::IncrementResponse { value, version: reply.version, ttl_ms: reply.ttl_ms }
    }
}

impl Operation for v1::ExpireRequest {
    type Response = v1::ExpireResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        let Self { key, change, idempotency_key } = self;
        let kind = match change {
            None | Some(Change::Clear(false)) => Kind::Get(kv::Get { key, any_type: false }),
            Some(Change::Clear(true)) => Kind::Expire(kv::Expire { key, ..kv::Expire::default() }),
            Some(Change::TtlMs(0)) => {
                return Err(Error::invalid("ttl_ms is 0: use at least 1, or set clear to remove the TTL"));
            }
            Some(Change::TtlMs(ttl_ms)) => {
                check_ttl(ttl_ms)?;
                Kind::Expire(kv::Expire { key, ttl_ms, expires_at_ms: 0 })
            }
        };
        Ok((kind, idempotency_key))
    }

    fn response(reply: Reply) -> v1::ExpireResponse {
        v1::ExpireResponse { found: is_ok(&reply), ttl_ms: reply.ttl_ms, version: version(&reply) }
    }
}

impl Operation for v1::KeepAliveRequest {
    type Response = v1::KeepAliveResponse;

    fn into_op(self) -> Result<(Kind, String), Error> {
        let Self { key, ttl_ms, expected_version } = self;
        if ttl_ms == 0 {
            return Err(Error::invalid("ttl_ms is 0: use at least 1"));
        }
        check_ttl(ttl_ms)?;
        Ok((Kind::KeepAlive(kv::KeepAlive { key, ttl_ms, expected_version }), String::new()))
    }

    fn response(reply: Reply) -> v1::KeepAliveResponse {
        v1::KeepAliveResponse { found: is_ok(&reply), ttl_ms: reply.ttl_ms, version: version(&reply) }
    }
}

/// Converts the reply to one operation of a transaction.
type Converter = fn(Reply) -> Response;

/// The converters for the operations of both branches of a transaction.
pub(crate) struct TxnConverters {
    then_ops: Vec<Converter>,
    else_ops: Vec<Converter>,
}

/// Returns the transaction of `request`, its idempotency key, and what converts its reply.
pub(crate) fn txn_op(request: v1::TxnRequest) -> Result<(Kind, String, TxnConverters), Error> {
    let v1::TxnRequest { compares, then_ops, else_ops, idempotency_key } = request;
    let count = compares.len() + then_ops.len() + else_ops.len();
    if !(1..=TXN_OPS_MAX).contains(&count) {
        return Err(Error::invalid(format!(
            "the transaction has {count} comparisons and operations: it must have 1 to {TXN_OPS_MAX}"
        )));
    }
    let compares = convert_each("compares", compares, compare)?;
    let (then_ops, then_converters) = convert_each("then_ops", then_ops, branch_op)?;
    let (else_ops, else_converters) = convert_each("else_ops", else_ops, branch_op)?;
    let converters = TxnConverters { then_ops: then_converters, else_ops: else_converters };
    Ok((
        Kind::Txn(kv::Txn { then_ops, compares, else_ops, ..Default::default() }),
        idempotency_key,
        converters,
    ))
}

/// Converts the elements of the list `name`. An error names the element.
pub(crate) fn convert_each<T, U, C: FromIterator<U>>(
    name: &str,
    list: Vec<T>,
    convert: fn(T) -> Result<U, Error>,
) -> Result<C, Error> {
    let invalid = |index, error| Error::invalid(format!("{name}[{index}] is invalid: {error}"));
    let elements = list.into_iter().enumerate();
    elements.map(|(index, element)| convert(element).map_err(|error| invalid(index, error))).collect()
}

fn compare(v1::Compare { key, expected }: v1::Compare) -> Result<kv::Compare, Error> {
    use v1::compare::Expected::{ExpectedAbsent, ExpectedExists, ExpectedValue, ExpectedVersion};
    let condition = match expected {
        Some(ExpectedAbsent(true) | ExpectedVersion(0)) => Condition::Exists(false),
        Some(ExpectedExists(true)) => Condition::Exists(true),
        Some(ExpectedVersion(version)) => Condition::Version(version),
        Some(ExpectedValue(value)) => Condition::Value(value),
        _ => return Err(Error::invalid(format!("it has no condition: {CONDITION_HINT}"))),
    };
    Ok(kv::Compare { key, condition: Some(condition) })
}

fn branch_op(operation: v1::Operation) -> Result<(Op, Converter), Error> {
    let (op, converter): (_, Converter) = match operation.request {
        None => return Err(Error::invalid("it is empty: set get, put or another of its fields")),
        Some(Request::Get(get)) => (get.into_op(), |reply| Response::Get(v1::GetRequest::response(reply))),
        Some(Request::Put(put)) => (put.into_op(), |reply| Response::Put(v1::PutRequest::response(reply))),
        Some(Request::Append(append)) => {
            (append.into_op(), |reply| Response::Append(v1::AppendRequest::response(reply)))
        }
        Some(Request::Delete(delete)) => {
            (delete.into_op(), |reply| Response::Delete(v1::DeleteRequest::response(reply)))
        }
        Some(Request::Increment(increment)) => {
            (increment.into_op(), |reply| Response::Increment(v1::IncrementRequest::response(reply)))
        }
        Some(Request::Expire(expire)) => {
            (expire.into_op(), |reply| Response::Expire(v1::ExpireRequest::response(reply)))
        }
    };
    match op? {
        (kind, idempotency_key) if idempotency_key.is_empty() => Ok((Op { kind: Some(kind) }, converter)),
        _ => Err(Error::invalid("it has an idempotency_key: set that on the transaction instead")),
    }
}

impl TxnConverters {
    /// Converts the transaction's outcome.
    pub(crate) fn response(self, reply: Reply) -> v1::TxnResponse {
        let succeeded = is_ok(&reply);
        let results = reply.results.into_iter().zip(if succeeded { self.then_ops } else { self.else_ops });
        let results = results.map(|(reply, convert)| v1::OperationResult { response: Some(convert(reply)) });
        v1::TxnResponse { succeeded, results: results.collect() }
    }
}
