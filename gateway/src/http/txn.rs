//! `POST /v1/txn`, which takes a transaction as JSON.
//!
//! A field that is unknown or null, or that does not suit its operation, is refused. A misspelled condition
//! would otherwise turn into an unconditional write, and JavaScript writes `NaN` as null.

use std::fmt::{self, Write as _};
use std::io::Read;
use std::marker::PhantomData;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::compare::Expected;
use flotilla_proto::v1::expire_request::Change;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::operation_result::Response as OpResponse;
use flotilla_resources::user_file;
use flotilla_types::limits::TXN_OPS_MAX;
use http::header::CONTENT_TYPE;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::error::ApiError;
use super::list::bytes_field;
use super::request::ApiRequest;
use crate::error::Error;
use crate::gateway::Gateway;
use crate::translate::convert_each;

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields, expecting = "an object with compares, then and else")]
struct TxnBody {
    #[serde(deserialize_with = "bounded_list")]
    compares: Vec<CompareBody>,
    #[serde(deserialize_with = "bounded_list")]
    then: Vec<OpBody>,
    #[serde(rename = "else", deserialize_with = "bounded_list")]
    otherwise: Vec<OpBody>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a condition")]
struct CompareBody {
    #[serde(default)]
    key: Field<String>,
    #[serde(default)]
    key_base64: Field<String>,
    #[serde(default)]
    value: Field<String>,
    #[serde(default)]
    value_base64: Field<String>,
    #[serde(default)]
    version: Field<u64>,
    #[serde(default)]
    exists: Field<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with an op and a key")]
struct OpBody {
    op: OpName,
    #[serde(default)]
    key: Field<String>,
    #[serde(default)]
    key_base64: Field<String>,
    #[serde(default)]
    value: Field<String>,
    #[serde(default)]
    value_base64: Field<String>,
    #[serde(default)]
    delta: Field<i64>,
    #[serde(default)]
    ttl_ms: Field<u64>,
}

/// An optional field. Unlike `Option`, it tells null from absent.
#[derive(Default)]
enum Field<T> {
    #[default]
    Absent,
    Null,
    Present(T),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::<T>::deserialize(deserializer)?.map_or(Self::Null, Self::Present))
    }
}

impl<T> Field<T> {
    fn get(self, name: impl fmt::Display) -> Result<Option<T>, Error> {
        match self {
            Self::Absent => Ok(None),
            Self::Null => Err(Error::invalid(format!("{name} is null: give it a value, or omit the field"))),
            Self::Present(value) => Ok(Some(value)),
        }
    }
}

#[derive(Deserialize, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum OpName {
    Get,
    Put,
    Append,
    Delete,
    Increment,
    Expire,
    Persist,
}

pub(super) async fn txn(gateway: &Gateway, request: ApiRequest, body: Body) -> Result<Response, ApiError> {
    request.query([])?;
    request.refuse_preconditions()?;
    let idempotency_key = request.idempotency_key()?;
    let (body, _memory) = request.read_json(body).await?;
    let txn = v1::TxnRequest { idempotency_key, ..parse_txn(&body)? };
    drop(body);
    let v1::TxnResponse { succeeded, results } = gateway.txn(&request.call, txn).await?;
    // A tree of all results would take many times the memory of their text.
    let mut body = String::from(r#"{"results":["#);
    for (index, response) in results.into_iter().filter_map(|result| result.response).enumerate() {
        let separator = if index == 0 { "" } else { "," };
        write!(body, "{separator}{}", result_json(response)).expect("a string accepts any text");
    }
    write!(body, r#"],"succeeded":{succeeded}}}"#).expect("a string accepts any text");
    let body = request.call.quota.track(body.into());
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Parses the body of `POST /v1/txn`. It is public for the fuzzer.
///
/// # Errors
/// Fails if `body` does not match the schema `Txn` of the OpenAPI document.
pub fn parse_txn(body: &[u8]) -> Result<v1::TxnRequest, Error> {
    // serde quotes the input, which may be megabytes long.
    let invalid = |error: serde_json::Error| {
        Error::invalid(format!("the body is not a transaction in JSON: {:.300}", error.to_string()))
    };
    let mut text = String::with_capacity(body.len());
    // Windows PowerShell writes UTF-16, or UTF-8 with a byte order mark.
    user_file::decode(body).read_to_string(&mut text).map_err(|_| {
        Error::invalid("the body is not valid UTF-8: send binary data as key_base64 or value_base64")
    })?;
    let TxnBody { compares, then, otherwise } = serde_json::from_str(&text).map_err(invalid)?;
    drop(text);
    Ok(v1::TxnRequest {
        compares: convert_each("compares", compares, CompareBody::convert)?,
        then_ops: convert_each("then", then, OpBody::convert)?,
        else_ops: convert_each("else", otherwise, OpBody::convert)?,
        idempotency_key: String::new(),
    })
}

/// Deserializes a list, and stops at the limit, because an element takes far more memory than its JSON.
fn bounded_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {TXN_OPS_MAX} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(element) = elements.next_element()? {
                if list.len() == TXN_OPS_MAX {
                    return Err(A::Error::custom(format!(
                        "a list exceeds the limit of {TXN_OPS_MAX} elements"
                    )));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(List(PhantomData))
}

/// Returns the bytes of the field `name` or `name_base64`, if either is present.
fn decode(name: &str, text: Field<String>, base64: Field<String>) -> Result<Option<Bytes>, Error> {
    match (text.get(name)?, base64.get(format_args!("{name}_base64"))?) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(Error::invalid(format!("{name}_base64 must be standard base64 with padding"))),
        },
        (Some(_), Some(_)) => {
            Err(Error::invalid(format!("it has both {name} and {name}_base64: choose one")))
        }
    }
}

fn decode_key(text: Field<String>, base64: Field<String>) -> Result<Bytes, Error> {
    decode("key", text, base64)?.ok_or_else(|| Error::invalid("it has no key: set key or key_base64"))
}

impl CompareBody {
    fn convert(self) -> Result<v1::Compare, Error> {
        let value = decode("value", self.value, self.value_base64)?;
        let expected = match (value, self.version.get("version")?, self.exists.get("exists")?) {
            (Some(value), None, None) => Expected::ExpectedValue(value),
            (None, Some(version), None) => Expected::ExpectedVersion(version),
            (None, None, Some(true)) => Expected::ExpectedExists(true),
            (None, None, Some(false)) => Expected::ExpectedAbsent(true),
            _ => return Err(Error::invalid("it must have exactly one of value, version and exists")),
        };
        Ok(v1::Compare { key: decode_key(self.key, self.key_base64)?, expected: Some(expected) })
    }
}

impl OpBody {
    fn convert(self) -> Result<v1::Operation, Error> {
        let key = decode_key(self.key, self.key_base64)?;
        let idempotency_key = String::new();
        let delta = self.delta.get("delta")?;
        let ttl_ms = self.ttl_ms.get("ttl_ms")?;
        if ttl_ms == Some(0) {
            return Err(Error::invalid("ttl_ms is 0: use at least 1"));
        }
        let ttl_ms = ttl_ms.unwrap_or(0);
        let request = match (self.op, decode("value", self.value, self.value_base64)?, delta, ttl_ms) {
            (OpName::Get, None, None, 0) => Request::Get(v1::GetRequest { key, stale: false }),
            (OpName::Put, Some(value), None, _) => {
                Request::Put(v1::PutRequest { key, value, ttl_ms, idempotency_key })
            }
            (OpName::Append, Some(value), None, 0) => {
                Request::Append(v1::AppendRequest { key, value, idempotency_key })
            }
            (OpName::Delete, None, None, 0) => Request::Delete(v1::DeleteRequest { key, idempotency_key }),
            (OpName::Increment, None, delta, _) => {
                Request::Increment(v1::IncrementRequest { key, delta, ttl_ms, idempotency_key })
            }
            (OpName::Expire, None, None, 1..) | (OpName::Persist, None, None, 0) => {
                let change = Some(if ttl_ms == 0 { Change::Clear(true) } else { Change::TtlMs(ttl_ms) });
                Request::Expire(v1::ExpireRequest { key, change, idempotency_key })
            }
            (name, ..) => return Err(Error::invalid(name.usage())),
        };
        Ok(v1::Operation { request: Some(request) })
    }
}

impl OpName {
    fn usage(self) -> &'static str {
        match self {
            Self::Get | Self::Delete | Self::Persist => "this operation takes only a key",
            Self::Put => "a put takes a key, a value and optionally ttl_ms",
            Self::Append => "an append takes a key and a value",
            Self::Increment => "an increment takes a key, and optionally delta and ttl_ms",
            Self::Expire => "an expire takes a key and ttl_ms",
        }
    }
}

fn result_json(response: OpResponse) -> Value {
    let ttl = |ttl_ms: u64| (ttl_ms > 0).then_some(ttl_ms);
    match response {
        OpResponse::Get(v1::GetResponse { found, value, version, ttl_ms }) => {
            let mut object = json!({ "found": found, "version": version });
            if found {
                let (name, value) = bytes_field("value", &value);
                object[name] = value;
                object["ttl_ms"] = ttl(ttl_ms).into();
            }
            object
        }
        OpResponse::Put(put) => json!({ "created": put.created, "version": put.version }),
        OpResponse::Append(append) => json!({ "version": append.version }),
        OpResponse::Delete(delete) => json!({ "found": delete.found, "version": delete.version }),
        // Text, as in a get, so that `value` has one type.
        OpResponse::Increment(v1::IncrementResponse { value, version, ttl_ms }) => {
            json!({ "value": value.to_string(), "ttl_ms": ttl(ttl_ms), "version": version })
        }
        OpResponse::Expire(v1::ExpireResponse { found, ttl_ms, version }) => {
            json!({ "found": found, "ttl_ms": ttl(ttl_ms), "version": version })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_refused_in_every_field() {
        let op = json!({ "op": "increment", "key": "k" });
        let compare = json!({ "key": "k", "exists": true });
        for (list, element, fields) in [
            ("then", op, "key key_base64 value value_base64 delta ttl_ms"),
            ("compares", compare, "key key_base64 value value_base64 version exists"),
        ] {
            assert!(parse_txn(json!({ list: [element] }).to_string().as_bytes()).is_ok());
            assert!(parse_txn(json!({ list: null }).to_string().as_bytes()).is_err());
            for field in fields.split(' ') {
                let mut element = element.clone();
                element[field] = Value::Null;
                let error = parse_txn(json!({ list: [element] }).to_string().as_bytes()).unwrap_err();
                assert!(error.to_string().contains(&format!("{field} is null")), "{error}");
            }
        }
    }

    #[test]
    fn body_may_have_a_byte_order_mark_and_be_utf16() {
        let text = r#"{"then": [{"op": "put", "key": "k", "value": "Zoë"}]}"#;
        let marked = format!("\u{feff}{text}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for body in [marked.as_bytes(), &utf16] {
            assert_eq!(parse_txn(body).unwrap(), parse_txn(text.as_bytes()).unwrap());
        }
        let latin1: Vec<u8> = text.chars().map(|character| character as u8).collect();
        assert!(parse_txn(&latin1).unwrap_err().to_string().contains("not valid UTF-8"));
    }
}
