//! The key browser's routes. Unlike `/v1`, they reach every Redis database and every type, keep the key out
//! of the path, where a browser rewrites `.` and `..`, and can replace a value without moving its expiry.

use std::sync::Arc;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flotilla_gateway::http::{ApiError, bytes_field, key_in_query, list_database};
use flotilla_gateway::{Call, Error, Memory, Reason};
use flotilla_proto::duration::{TTL_DAYS_MAX, TTL_MS_MAX, parse_with_unit};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Code, Compare, Delete, Expire, Get, Op, Put, Reply, Txn};
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::Bytes;
use flotilla_types::keys::{DATABASES, RESERVED_MESSAGE, database_key, is_reserved, split_database};
use flotilla_types::limits::VALUE_BYTES_MAX;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::Dashboard;

/// How much of one element of a collection is shown. The page marks the cut.
const ELEMENT_BYTES_MAX: usize = 2048;
const ELEMENT_PARTS_MAX: usize = 41;
/// It fits the largest key and value in base64.
const BODY_BYTES_MAX: usize = VALUE_BYTES_MAX / 2 * 3;
/// How often an edit reads the key's expiry time again, while keep-alives move it.
const EDIT_ATTEMPTS_MAX: usize = 8;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeRequest {
    key_base64: String,
    change: Change,
}

/// A change of one key. Versions are text, because JavaScript would round a large number. A `ttl` is in the
/// syntax of `flotilla put --ttl`.
#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
enum Change {
    Create { value_base64: String, ttl: Option<String> },
    Edit { version: String, value_base64: String },
    Expire { version: String, ttl: String },
    Persist { version: String },
    Delete { version: String },
}

/// Lists the keys of a database, like `GET /v1/kv`.
pub async fn keys(
    State(dashboard): State<Arc<Dashboard>>,
    Path(database): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    Box::pin(list_database(&dashboard.gateway, parse_database(&database)?, parts)).await
}

/// Returns the version, the TTL and the type of the query's `key`, with the whole value of a string or the
/// first elements of a collection.
pub async fn read(
    State(dashboard): State<Arc<Dashboard>>,
    Path(database): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let database = parse_database(&database)?;
    let (call, name) = key_in_query(parts)?;
    let key = readable_key(&call, database, &name)?;
    let stored = load(&dashboard, &call, &key).await?;
    let value = stored.value.as_ref().ok_or_else(ApiError::key_not_found)?;
    let mut body = json!({
        "version": stored.version.to_string(),
        "ttl_ms": (stored.expires_at_ms != 0).then_some(stored.ttl_ms),
        "type": stored.value_type().name(),
        "writable": call.caller.may_write(&key),
    });
    if stored.value_type().is_collection() {
        // The elements may be newer than the version. A change then fails, and loses nothing.
        let preview = dashboard.redis.preview(&call, database, &name).await?;
        let preview = preview.ok_or_else(ApiError::key_not_found)?;
        body["type"] = preview.type_name.into();
        body["length"] = preview.length.into();
        body["elements"] = preview.elements.iter().map(|parts| element_json(parts)).collect();
    } else {
        let (field, value) = bytes_field("value", value);
        body[field] = value;
    }
    Ok(([(CONTENT_TYPE, "application/json")], call.quota.track(body.to_string().into())).into_response())
}

/// Applies the body's [`Change`] to its key. Responds with 412, and changes nothing, if the key has another
/// version than the given one, or if it exists and was to be created.
pub async fn change(
    State(dashboard): State<Arc<Dashboard>>,
    Path(database): Path<String>,
    parts: Parts,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let database = parse_database(&database)?;
    let call = Call::from_extensions(&parts.extensions)?;
    let declared = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let _memory = call.acquire_request_memory(declared.unwrap_or(usize::MAX).min(BODY_BYTES_MAX)).await?;
    let incomplete = |_| invalid(format!("the body is incomplete, or exceeds {BODY_BYTES_MAX} bytes"));
    let ChangeRequest { key_base64, change } = serde_json::from_slice(
        &to_bytes(body, BODY_BYTES_MAX).await.map_err(incomplete)?,
    )
    .map_err(|error| invalid(format!("the body is not a change of a key: {:.300}", error.to_string())))?;
    let key = readable_key(&call, database, &decode(&key_base64)?)?;
    call.caller.check_key(Permission::Write, &key).map_err(Error::from)?;
    if Box::pin(apply(&dashboard, &call, key, change)).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    let message = "the key is not in the expected state, so nothing was changed: read it again";
    Err(ApiError::new(StatusCode::PRECONDITION_FAILED, "PRECONDITION_FAILED", message))
}

/// Returns whether the condition of `change` has held.
async fn apply(dashboard: &Dashboard, call: &Call, key: Bytes, change: Change) -> Result<bool, Error> {
    let expire = |ttl_ms| Kind::Expire(Expire { key: key.clone(), ttl_ms, ..Expire::default() });
    let (version, write) = match change {
        Change::Create { value_base64, ttl } => {
            let ttl_ms = ttl.as_deref().map_or(Ok(0), parse_ttl_ms)?;
            (0, Kind::Put(Put { key: key.clone(), value: decode(&value_base64)?, ttl_ms, ..Put::default() }))
        }
        Change::Edit { version, value_base64 } => {
            return edit(dashboard, call, &key, parse_version(&version)?, decode(&value_base64)?).await;
        }
        Change::Expire { version, ttl } => (parse_version(&version)?, expire(parse_ttl_ms(&ttl)?)),
        Change::Persist { version } => (parse_version(&version)?, expire(0)),
        Change::Delete { version } => (parse_version(&version)?, Kind::Delete(Delete { key: key.clone() })),
    };
    let condition = if version == 0 { Condition::Exists(false) } else { Condition::Version(version) };
    write_if(dashboard, call, &key, condition, write).await
}

/// Replaces the string with `version`, and keeps its expiry time. That time is read here and not by the page,
/// because a keep-alive moves it without a new version.
async fn edit(
    dashboard: &Dashboard,
    call: &Call,
    key: &Bytes,
    version: u64,
    value: Bytes,
) -> Result<bool, Error> {
    let call = &Call { deadline: Some(call.deadline()), ..call.clone() };
    for _ in 0..EDIT_ATTEMPTS_MAX {
        let stored = load(dashboard, call, key).await?;
        if stored.value.is_none() || stored.version != version {
            return Ok(false);
        }
        if let Some(refusal) = stored.value_type().refuse_unless_string() {
            return Err(Error::new(Reason::WrongType, refusal.message));
        }
        let expires_at_ms = stored.expires_at_ms;
        let put = Put { key: key.clone(), value: value.clone(), expires_at_ms, ..Put::default() };
        if write_if(dashboard, call, key, Condition::unchanged(version, expires_at_ms), Kind::Put(put))
            .await?
        {
            return Ok(true);
        }
    }
    Err(Error::new(Reason::Overloaded, "keep-alives move the key's expiry time too often: try again"))
}

async fn load(dashboard: &Dashboard, call: &Call, key: &Bytes) -> Result<Reply, Error> {
    Box::pin(dashboard.gateway.load_key(call, Get { key: key.clone(), any_type: true })).await
}

async fn write_if(
    dashboard: &Dashboard,
    call: &Call,
    key: &Bytes,
    condition: Condition,
    write: Kind,
) -> Result<bool, Error> {
    let compares = vec![Compare { key: key.clone(), condition: Some(condition) }];
    let txn = Txn { compares, then_ops: vec![Op { kind: Some(write) }], ..Txn::default() };
    let op = Op { kind: Some(Kind::Txn(txn)) };
    let reply = Box::pin(dashboard.gateway.execute(call, op, Memory::Required)).await?;
    Ok(reply.code() == Code::Ok)
}

/// Returns the stored key of `name`, if the caller may read it.
fn readable_key(call: &Call, database: u8, name: &Bytes) -> Result<Bytes, Error> {
    if name.is_empty() {
        return Err(invalid("the key is empty: give it a name"));
    }
    if database == 0 && is_reserved(name) {
        return Err(invalid(RESERVED_MESSAGE));
    }
    let key = database_key(database, name);
    call.caller.check_key(Permission::Read, &key)?;
    Ok(key)
}

/// Returns the database and the name of each prefix that `caller` may read.
pub fn readable_prefixes(caller: &Caller) -> Vec<Value> {
    let stored = (0..DATABASES).flat_map(|database| caller.readable_prefixes(database).unwrap_or_default());
    let describe = |stored: Vec<u8>| {
        let (database, prefix) = split_database(&stored)?;
        Some(Map::from_iter([("database".to_owned(), database.into()), bytes_field("prefix", prefix)]).into())
    };
    stored.filter_map(describe).collect()
}

fn element_json(parts: &[Bytes]) -> Value {
    let bytes_max = ELEMENT_BYTES_MAX / parts.len().clamp(1, ELEMENT_PARTS_MAX);
    let mut shown = Vec::new();
    for part in parts.iter().take(ELEMENT_PARTS_MAX) {
        let has_more_parts = shown.len() + 1 == ELEMENT_PARTS_MAX && parts.len() > ELEMENT_PARTS_MAX;
        let is_cut = ("is_cut".to_owned(), Value::Bool(part.len() > bytes_max || has_more_parts));
        let text = bytes_field("text", &part[..part.len().min(bytes_max)]);
        shown.push(Value::Object(Map::from_iter([text, is_cut])));
    }
    Value::Array(shown)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(Reason::InvalidArgument, message)
}

fn decode(base64: &str) -> Result<Bytes, Error> {
    STANDARD.decode(base64).map(Bytes::from).map_err(|_| invalid("the key or the value is not base64"))
}

fn parse_version(text: &str) -> Result<u64, Error> {
    text.parse()
        .ok()
        .filter(|version| *version > 0)
        .ok_or_else(|| invalid("version must be a positive integer"))
}

fn parse_ttl_ms(text: &str) -> Result<u64, Error> {
    let ttl_ms = parse_with_unit(text, "s").and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
    ttl_ms.filter(|ttl_ms| (1..=TTL_MS_MAX).contains(ttl_ms)).ok_or_else(|| {
        invalid(format!(
            "the TTL must be a number of seconds, or a duration such as 90s, 1h30m or 7d, from 1ms to \
             {TTL_DAYS_MAX}d"
        ))
    })
}

fn parse_database(text: &str) -> Result<u8, ApiError> {
    text.parse().ok().filter(|database| *database < DATABASES).ok_or_else(|| {
        let message = format!("there is no such database: use 0 to {}", DATABASES - 1);
        ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message)
    })
}
