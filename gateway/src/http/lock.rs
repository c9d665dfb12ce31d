//! The handlers of `/v1/lock/{key}`.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use flotilla_proto::duration::parse_with_unit;
use flotilla_proto::v1;
use http::StatusCode;
use serde_json::json;

use super::error::ApiError;
use super::request::{ApiRequest, refuse_body};
use crate::gateway::Gateway;

/// `POST /v1/lock/{key}`.
pub(super) async fn lock(gateway: &Gateway, request: ApiRequest, body: Body) -> Result<Response, ApiError> {
    let [holder, ttl, wait] = request.query(["holder", "ttl", "wait"])?;
    let holder = holder.parse("UTF-8 text", |text| Some(text.to_owned()))?;
    let holder = holder.ok_or_else(|| missing("holder", "a name that no other contender uses"))?;
    let ttl_ms = ttl.ttl_ms()?.ok_or_else(|| missing("ttl", "a duration such as 30s"))?;
    let parse_ms = |text: &str| u64::try_from(parse_with_unit(text, "s")?.as_millis()).ok();
    let wait_ms = wait.parse("a number of seconds, or a duration such as 500ms", parse_ms)?.unwrap_or(0);
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let lock = v1::LockRequest { key: request.key, holder, ttl_ms, wait_ms };
    let token = gateway.lock(&request.call, lock).await?.token;
    Ok(Json(json!({ "token": token })).into_response())
}

/// `DELETE /v1/lock/{key}`.
pub(super) async fn unlock(gateway: &Gateway, request: ApiRequest, body: Body) -> Result<Response, ApiError> {
    let [token] = request.query(["token"])?;
    let expected = "the token of the lock";
    let token = token.parse(expected, |text| text.parse().ok())?.ok_or_else(|| missing("token", expected))?;
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let idempotency_key = request.idempotency_key()?;
    gateway
        .unlock_once(&request.call, v1::UnlockRequest { key: request.key, token }, idempotency_key)
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn missing(name: &str, expected: &str) -> ApiError {
    ApiError::invalid(format!("the query parameter {name} is missing: set it to {expected}"))
}
