//! The routes that list keys one page at a time, count them, and delete them by prefix.
//!
//! A page token is the last key of the previous page. Nodes keep no state for it, so any node serves the next
//! page, at any later time.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::keys::{database_key, split_database};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::request::{ApiRequest, refuse_body};
use crate::gateway::Gateway;

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1000;

/// Answers like `GET /v1/kv`, with the keys of a Redis database. The dashboard serves it.
///
/// # Errors
/// Fails if the request is malformed, and like [`Gateway::scan_page`].
pub async fn list_database(gateway: &Gateway, database: u8, parts: Parts) -> Result<Response, ApiError> {
    list(gateway, database, ApiRequest::new(parts, None)?).await
}

pub(super) async fn list(gateway: &Gateway, database: u8, request: ApiRequest) -> Result<Response, ApiError> {
    let [prefix, start, end, limit, keys_only, page_token] =
        request.query(["prefix", "start", "end", "limit", "keys_only", "page_token"])?;
    let in_range = |text: &str| text.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
    let limit = limit.parse(&format!("a number from 1 to {LIMIT_MAX}"), in_range)?.unwrap_or(LIMIT_DEFAULT);
    let after =
        page_token.parse("the next_page_token of the previous page", decode_page_token)?.unwrap_or_default();
    let [prefix, start, end] = [prefix, start, end].map(|bound| bound.value.unwrap_or_default());
    let [prefix, start] = [prefix, start].map(|bound| database_key(database, &bound));
    let end = if end.is_empty() { end } else { database_key(database, &end) };
    let keys_only = keys_only.flag()?;
    let scan = v1::ScanRequest { prefix, start, end, after, limit, keys_only };
    let page = gateway.scan_page(&request.call, database, scan).await?;

    let entries: Vec<_> = page.entries.iter().map(|entry| entry_json(entry, keys_only)).collect();
    let mut body = json!({ "entries": entries });
    if let Some(last) = page.entries.last().filter(|_| page.more) {
        body["next_page_token"] = URL_SAFE_NO_PAD.encode(&last.key).into();
    }
    let body = request.call.quota.track(body.to_string().into());
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

pub(super) fn decode_page_token(text: &str) -> Option<Bytes> {
    URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
}

/// `GET /v1/count`.
pub(super) async fn count(gateway: &Gateway, request: ApiRequest) -> Result<Response, ApiError> {
    let [prefix] = request.query(["prefix"])?;
    let prefix = prefix.value.unwrap_or_default();
    let response = gateway.count(&request.call, v1::CountRequest { prefix }).await?;
    Ok(Json(json!({ "count": response.count })).into_response())
}

/// `DELETE /v1/kv`.
pub(super) async fn delete_prefix(
    gateway: &Gateway,
    request: ApiRequest,
    body: Body,
) -> Result<Response, ApiError> {
    let [prefix] = request.query(["prefix"])?;
    let missing = || ApiError::invalid("the request names no keys: add a key to the path, or ?prefix=PREFIX");
    let prefix = prefix.value.ok_or_else(missing)?;
    if !request.idempotency_key()?.is_empty() {
        let message = "a deletion by prefix is many writes, so it takes no Idempotency-Key: omit the header";
        return Err(ApiError::invalid(message));
    }
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let response = gateway.delete_prefix(&request.call, v1::DeletePrefixRequest { prefix }).await?;
    Ok(Json(json!({ "deleted": response.deleted })).into_response())
}

fn entry_json(entry: &v1::Entry, keys_only: bool) -> Value {
    let (_, name) = split_database(&entry.key).unwrap_or_default();
    let mut object = Map::from_iter([bytes_field("key", name)]);
    object.extend(value_field(&entry.value, &entry.collection, keys_only));
    object.insert("version".to_owned(), entry.version.into());
    object.into()
}

/// Returns the field with the type of a collection, or else that with the value unless it is omitted.
pub(super) fn value_field(value: &[u8], collection: &str, omits_value: bool) -> Option<(String, Value)> {
    match collection {
        "" => (!omits_value).then(|| bytes_field("value", value)),
        _ => Some(("collection".to_owned(), collection.into())),
    }
}

/// Returns the field `name` if `bytes` are text, and otherwise `name_base64`. Control characters do not count
/// as text, because each would take six bytes.
pub fn bytes_field(name: &str, bytes: &[u8]) -> (String, Value) {
    let is_text = |text: &&str| text.bytes().all(|byte| byte >= b' ' || b"\t\n\r".contains(&byte));
    match str::from_utf8(bytes).ok().filter(is_text) {
        Some(text) => (name.to_owned(), text.into()),
        None => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }
}
