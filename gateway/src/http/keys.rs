//! The handlers of the routes that name one key.

use std::num::NonZeroU64;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::compare_and_set_request::{Expected, Write};
use flotilla_proto::v1::expire_request::Change;
use http::StatusCode;
use http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use serde_json::json;

use super::error::ApiError;
use super::preconditions::{Plan, Preconditions, etag};
use super::request::{ApiRequest, refuse_body};
use crate::call::Call;
use crate::error::{Error, Reason};
use crate::gateway::Gateway;

/// How often a write reads the key and evaluates its preconditions, while other writers change the key.
const EVALUATIONS_MAX: usize = 8;

type Answer = Result<Response, ApiError>;

/// `GET /v1/kv/{key}`.
pub(super) async fn get(gateway: &Gateway, request: ApiRequest) -> Answer {
    let [stale] = request.query(["stale"])?;
    let preconditions = Preconditions::parse(request.headers())?;
    let get = v1::GetRequest { key: request.key, stale: stale.flag()? };
    let v1::GetResponse { found, value, version, .. } = gateway.get(&request.call, get).await?;
    // 404 takes precedence over the preconditions (RFC 9110, section 13.2.1).
    if !found {
        return Err(ApiError::key_not_found());
    }
    if !preconditions.if_match_holds(Some(version)) {
        return Err(ApiError::precondition_failed());
    }
    let validator = [(ETAG, etag(version)), (CONTENT_LENGTH, value.len().into())];
    if !preconditions.hold(Some(version)) {
        return Ok((StatusCode::NOT_MODIFIED, validator).into_response());
    }
    let download = [(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, "attachment")];
    Ok((validator, download, value).into_response())
}

/// `PUT /v1/kv/{key}`.
pub(super) async fn put(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    let [ttl] = request.query(["ttl"])?;
    let ttl_ms = ttl.ttl_ms()?.unwrap_or(0);
    let idempotency_key = request.idempotency_key()?;
    let preconditions = Preconditions::parse(request.headers())?;
    let (value, _memory) = request.read_value(body).await?;
    let key = request.key.clone();
    let written = if preconditions.plan() == Plan::Unconditional {
        let put = v1::PutRequest { key, value, ttl_ms, idempotency_key };
        let put = gateway.write_key(&request.call, put).await?;
        Written { existed: !put.created, version: put.version }
    } else {
        let write = Some(Write::Value(value));
        let write = v1::CompareAndSetRequest { key, expected: None, write, ttl_ms, idempotency_key };
        write_if(gateway, &request, &preconditions, write).await?.ok_or_else(ApiError::precondition_failed)?
    };
    let status = if written.existed { StatusCode::NO_CONTENT } else { StatusCode::CREATED };
    Ok((status, [(ETAG, etag(written.version))]).into_response())
}

/// `DELETE /v1/kv/{key}`.
pub(super) async fn delete(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    request.query([])?;
    let key = request.key.clone();
    let idempotency_key = request.idempotency_key()?;
    let preconditions = Preconditions::parse(request.headers())?;
    refuse_body(body).await?;
    let existed = if preconditions.plan() == Plan::Unconditional {
        gateway.write_key(&request.call, v1::DeleteRequest { key, idempotency_key }).await?.found
    } else {
        let write = Some(Write::Delete(true));
        let write = v1::CompareAndSetRequest { key, expected: None, write, ttl_ms: 0, idempotency_key };
        match write_if(gateway, &request, &preconditions, write).await? {
            Some(written) => written.existed,
            // 404 takes precedence here too, but a failed compare does not tell whether the key exists.
            None if matches!(read_version(gateway, &request.call, &request.key).await, Ok(None)) => false,
            None => return Err(ApiError::precondition_failed()),
        }
    };
    if existed { Ok(StatusCode::NO_CONTENT.into_response()) } else { Err(ApiError::key_not_found()) }
}

/// The result of an applied write.
struct Written {
    /// Whether the key existed before.
    existed: bool,
    version: u64,
}

/// Applies `write` atomically with the check of `preconditions`. Returns `None` if they do not hold.
async fn write_if(
    gateway: &Gateway,
    request: &ApiRequest,
    preconditions: &Preconditions,
    write: v1::CompareAndSetRequest,
) -> Result<Option<Written>, Error> {
    let call = &Call { deadline: Some(request.call.deadline()), ..request.call.clone() };
    let attempt = |expected: Expected| {
        let existed = !matches!(expected, Expected::ExpectedAbsent(_) | Expected::ExpectedVersion(0));
        let write = v1::CompareAndSetRequest { expected: Some(expected), ..write.clone() };
        async move {
            let response = gateway.write_key(&request.call, write).await?;
            Ok::<_, Error>(response.succeeded.then_some(Written { existed, version: response.version }))
        }
    };
    if let Plan::Expect(expected) = preconditions.plan() {
        return attempt(expected).await;
    }
    // A repeat would read another version, and so would not be recognised as the same request.
    if !write.idempotency_key.is_empty() {
        return Err(Error::invalid(
            "with an Idempotency-Key, the precondition must be If-Match with one strong entity tag, \
             If-Match: * or If-None-Match: *",
        ));
    }
    for _ in 0..EVALUATIONS_MAX {
        let version = read_version(gateway, call, &request.key).await?;
        if !preconditions.hold(version) {
            return Ok(None);
        }
        let expected = version.map_or(Expected::ExpectedAbsent(true), Expected::ExpectedVersion);
        if let Some(written) = attempt(expected).await? {
            return Ok(Some(written));
        }
    }
    let message = format!(
        "other writers changed the key {EVALUATIONS_MAX} times while its preconditions were evaluated: retry, \
         or use If-Match with one entity tag"
    );
    Err(Error::new(Reason::Overloaded, message))
}

async fn read_version(gateway: &Gateway, call: &Call, key: &Bytes) -> Result<Option<u64>, Error> {
    let read = gateway.get(call, v1::GetRequest { key: key.clone(), stale: false }).await?;
    Ok(read.found.then_some(read.version))
}

/// `POST /v1/append/{key}`.
pub(super) async fn append(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    request.query([])?;
    request.refuse_preconditions()?;
    let idempotency_key = request.idempotency_key()?;
    let (value, _memory) = request.read_value(body).await?;
    let append = v1::AppendRequest { key: request.key, value, idempotency_key };
    Ok(Json(json!({ "version": gateway.write_key(&request.call, append).await?.version })).into_response())
}

/// `POST /v1/increment/{key}`.
pub(super) async fn increment(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    let [delta, ttl] = request.query(["delta", "ttl"])?;
    let delta = delta.parse("a signed 64-bit integer", |text| text.parse().ok())?;
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let ttl_ms = ttl.ttl_ms()?.unwrap_or(0);
    let idempotency_key = request.idempotency_key()?;
    let increment = v1::IncrementRequest { key: request.key, delta, ttl_ms, idempotency_key };
    let v1::IncrementResponse { value, version, ttl_ms } =
        gateway.write_key(&request.call, increment).await?;
    let ttl_ms = (ttl_ms > 0).then_some(ttl_ms);
    // Text, like every other value. JavaScript would also round a large number.
    Ok(Json(json!({ "value": value.to_string(), "ttl_ms": ttl_ms, "version": version })).into_response())
}

/// `POST /v1/keep-alive/{key}`.
pub(super) async fn keep_alive(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    let [ttl, expected] = request.query(["ttl", "expected_version"])?;
    let ttl_ms = ttl.ttl_ms()?.ok_or_else(missing_ttl)?;
    let expected = expected.parse("a positive integer", |text| text.parse::<NonZeroU64>().ok())?;
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let expected_version = expected.map_or(0, NonZeroU64::get);
    let keep_alive = v1::KeepAliveRequest { key: request.key, ttl_ms, expected_version };
    let v1::KeepAliveResponse { found, ttl_ms, version } =
        gateway.write_key(&request.call, keep_alive).await?;
    if !found && expected.is_some() {
        let message = format!("the key does not exist or no longer has version {expected_version}");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "KEY_NOT_FOUND", message));
    }
    ttl_response(v1::ExpireResponse { found, ttl_ms, version })
}

/// `GET /v1/ttl/{key}`.
pub(super) async fn get_ttl(gateway: &Gateway, request: ApiRequest) -> Answer {
    request.query([])?;
    let read = v1::ExpireRequest { key: request.key, change: None, idempotency_key: String::new() };
    ttl_response(gateway.expire(&request.call, read).await?)
}

/// `PUT /v1/ttl/{key}`.
pub(super) async fn set_ttl(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    let [ttl] = request.query(["ttl"])?;
    change_ttl(gateway, request, body, Change::TtlMs(ttl.ttl_ms()?.ok_or_else(missing_ttl)?)).await
}

/// `DELETE /v1/ttl/{key}`.
pub(super) async fn clear_ttl(gateway: &Gateway, request: ApiRequest, body: Body) -> Answer {
    request.query([])?;
    change_ttl(gateway, request, body, Change::Clear(true)).await
}

async fn change_ttl(gateway: &Gateway, request: ApiRequest, body: Body, change: Change) -> Answer {
    request.refuse_preconditions()?;
    refuse_body(body).await?;
    let idempotency_key = request.idempotency_key()?;
    let expire = v1::ExpireRequest { key: request.key, change: Some(change), idempotency_key };
    ttl_response(gateway.expire(&request.call, expire).await?)
}

fn missing_ttl() -> ApiError {
    ApiError::invalid("the query parameter ttl is missing: add it, as in ?ttl=30s")
}

fn ttl_response(v1::ExpireResponse { found, ttl_ms, version }: v1::ExpireResponse) -> Answer {
    if !found {
        return Err(ApiError::key_not_found());
    }
    Ok(Json(json!({ "ttl_ms": (ttl_ms > 0).then_some(ttl_ms), "version": version })).into_response())
}
