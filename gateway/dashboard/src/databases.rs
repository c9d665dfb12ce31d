//! What the key browser cannot read through `/v1`: Redis databases and collections.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use flotilla_gateway::http::{ApiError, bytes_field, key_in_query, list_database};
use flotilla_redis::Preview;
use flotilla_types::Bytes;
use flotilla_types::keys::DATABASES;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use serde_json::{Map, Value, json};

use crate::Dashboard;

/// How much of one element a preview holds. The page marks the cut.
const ELEMENT_BYTES_MAX: usize = 2048;
const ELEMENT_PARTS_MAX: usize = 41;

/// Lists the keys of a database, like `GET /v1/kv`.
pub async fn keys(
    State(dashboard): State<Arc<Dashboard>>,
    Path(database): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    Box::pin(list_database(&dashboard.gateway, parse_database(&database)?, parts)).await
}

/// Returns the type, the length and the first elements of the query's `key`.
pub async fn preview(
    State(dashboard): State<Arc<Dashboard>>,
    Path(database): Path<String>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let (call, key) = key_in_query(parts)?;
    let preview = dashboard.redis.preview(&call, parse_database(&database)?, &key).await?;
    let Preview { type_name, length, ttl_ms, elements } = preview.ok_or_else(ApiError::key_not_found)?;
    let elements: Vec<Value> = elements.iter().map(|parts| element_json(parts)).collect();
    let body = json!({ "type": type_name, "length": length, "ttl_ms": ttl_ms, "elements": elements });
    Ok(([(CONTENT_TYPE, "application/json")], call.quota.track(body.to_string().into())).into_response())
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

fn parse_database(text: &str) -> Result<u8, ApiError> {
    text.parse().ok().filter(|database| *database < DATABASES).ok_or_else(|| {
        let message = format!("there is no such database: use 0 to {}", DATABASES - 1);
        ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message)
    })
}
