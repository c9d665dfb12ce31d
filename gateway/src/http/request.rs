//! The parts of a request: the key in its path, its query, its idempotency key and its body.
//!
//! Input that a handler does not understand is refused, never ignored. A misspelled `ttl` would otherwise
//! store a key for ever.

use std::str::FromStr;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use flotilla_proto::duration::{TTL_MS_MAX, parse_with_unit};
use flotilla_server::auth::Permission;
use flotilla_server::quota::MemoryPermit;
use flotilla_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use futures::StreamExt;
use http::header::{CONTENT_ENCODING, CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use super::error::ApiError;
use crate::call::Call;
use crate::error::{Error, Reason};

/// The memory that is acquired at first for a body of unknown length.
const UNKNOWN_BODY_BYTES: usize = 64 * 1024;

/// The limit on the size of a body, and what to do about it.
struct BodyLimit {
    subject: &'static str,
    bytes: usize,
    remedy: &'static str,
}

const VALUE_LIMIT: BodyLimit =
    BodyLimit { subject: "value", bytes: VALUE_BYTES_MAX, remedy: "split it over several keys" };
/// It fits the largest transaction in base64.
const JSON_LIMIT: BodyLimit =
    BodyLimit { subject: "body", bytes: 16 * 1024 * 1024, remedy: "send a smaller transaction" };

/// A request whose route is known.
pub(super) struct ApiRequest {
    pub call: Call,
    /// The decoded key. It is empty if the route has none.
    pub key: Bytes,
    parts: Parts,
}

/// A query parameter, which may be absent.
pub(super) struct Parameter {
    name: &'static str,
    pub value: Option<Bytes>,
}

/// Returns the call and the key of a request of the dashboard, whose query has only `key`.
///
/// # Errors
/// Fails if the request is malformed.
pub fn key_in_query(parts: Parts) -> Result<(Call, Bytes), ApiError> {
    let request = ApiRequest::new(parts, None)?;
    let [key] = request.query(["key"])?;
    Ok((request.call, key.value.unwrap_or_default()))
}

impl ApiRequest {
    /// Creates the request. `key` is the part of the path that holds the key, if the route has one.
    pub(super) fn new(parts: Parts, key: Option<&str>) -> Result<Self, ApiError> {
        let key = key.map(decode_key).transpose()?.unwrap_or_default();
        let timeout = parts.headers.get("request-timeout").map(parse_timeout).transpose()?;
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        Ok(Self { call: Call { deadline, ..Call::from_extensions(&parts.extensions)? }, key, parts })
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    /// Returns the query parameters `names`. Any other parameter, or a repeated one, is an error.
    pub(super) fn query<const N: usize>(&self, names: [&'static str; N]) -> Result<[Parameter; N], ApiError> {
        let mut parameters = names.map(|name| Parameter { name, value: None });
        for pair in self.parts.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(parameter) = parameters.iter_mut().find(|parameter| parameter.name == name) else {
                let known = if N == 0 { "none".to_owned() } else { names.join(", ") };
                let message = format!("unknown query parameter \"{name:.64}\"; this request takes: {known}");
                return Err(ApiError::invalid(message));
            };
            // Query strings are form-encoded by every HTTP library.
            if parameter.value.replace(percent_decode(&value.replace('+', " "), name)?).is_some() {
                return Err(ApiError::invalid(format!(
                    "the query parameter {name} is repeated: give it once"
                )));
            }
        }
        Ok(parameters)
    }

    /// Returns the `Idempotency-Key` header without any quotes around it, or "" if there is none.
    pub(super) fn idempotency_key(&self) -> Result<String, ApiError> {
        let mut values = self.headers().get_all("idempotency-key").iter();
        let Some(value) = values.next() else { return Ok(String::new()) };
        let text = value.to_str().unwrap_or_default();
        let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
        if text.is_empty() || values.next().is_some() {
            let message = "the Idempotency-Key header must occur once and hold ASCII text, such as a UUID";
            return Err(ApiError::invalid(message));
        }
        Ok(text.to_owned())
    }

    /// Refuses preconditions, for a write that cannot enforce them.
    pub(super) fn refuse_preconditions(&self) -> Result<(), ApiError> {
        if self.headers().contains_key(IF_MATCH) || self.headers().contains_key(IF_NONE_MATCH) {
            let message = "If-Match and If-None-Match work only on /v1/kv/{key}: get the key, and put the new \
                           value with If-Match";
            return Err(ApiError::invalid(message));
        }
        Ok(())
    }

    /// Reads `body` as the value for the key. It counts against the connection's memory until the permit
    /// is dropped.
    pub(super) async fn read_value(&self, body: Body) -> Result<(Bytes, Option<MemoryPermit>), ApiError> {
        // A caller who may not write must not make the node buffer anything.
        self.read_body(body, &VALUE_LIMIT, || Ok(self.call.caller.check_key(Permission::Write, &self.key)?))
            .await
    }

    /// Like [`Self::read_value`], for a JSON document that names its keys itself.
    pub(super) async fn read_json(&self, body: Body) -> Result<(Bytes, Option<MemoryPermit>), ApiError> {
        self.read_body(body, &JSON_LIMIT, || Ok(())).await
    }

    async fn read_body(
        &self,
        body: Body,
        limit: &BodyLimit,
        check_permission: impl Fn() -> Result<(), Error>,
    ) -> Result<(Bytes, Option<MemoryPermit>), ApiError> {
        check_permission()?;
        self.check_content_headers()?;
        let declared = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let mut capacity = limit.check(declared.unwrap_or(UNKNOWN_BODY_BYTES))?;
        let mut permit = self.call.acquire_request_memory(capacity).await?;
        let mut value = Vec::with_capacity(capacity);
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            // The authorisation layer ends the body of a caller who has lost access.
            let chunk = chunk.or_else(|error| {
                check_permission()?;
                Err(Error::invalid(format!("the body is incomplete ({error}), so nothing was written")))
            })?;
            if limit.check(value.len() + chunk.len())? > capacity {
                capacity = limit.bytes;
                permit = self.call.acquire_request_memory(capacity).await?;
            }
            value.extend_from_slice(&chunk);
        }
        value.shrink_to_fit();
        Ok((value.into(), permit))
    }

    /// Refuses a body that is not the value itself (RFC 9110, sections 8.4 and 14.5).
    fn check_content_headers(&self) -> Result<(), ApiError> {
        if self.headers().contains_key(CONTENT_RANGE) {
            return Err(ApiError::invalid("Content-Range is not supported: send the whole value"));
        }
        let mut encodings = self.headers().get_all(CONTENT_ENCODING).iter();
        if encodings.any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity")) {
            let message = "Content-Encoding is not supported: the body is used as it is, so omit the header";
            let code = Reason::InvalidArgument.as_str_name();
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, code, message));
        }
        Ok(())
    }
}

/// Refuses a request with a body, whose sender expects it to have an effect.
pub(super) async fn refuse_body(body: Body) -> Result<(), ApiError> {
    match body.into_data_stream().next().await {
        None => Ok(()),
        Some(_) => Err(ApiError::invalid("this request takes no body: put its arguments into the query")),
    }
}

impl BodyLimit {
    fn check(&self, bytes: usize) -> Result<usize, ApiError> {
        if bytes > self.bytes {
            let message =
                format!("the {} exceeds the limit of {} bytes: {}", self.subject, self.bytes, self.remedy);
            return Err(ApiError::too_large(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        Ok(bytes)
    }
}

fn decode_key(encoded: &str) -> Result<Bytes, ApiError> {
    let key = percent_decode(encoded, "the key")?;
    match key.len() {
        0 => Err(ApiError::invalid("the key is empty: add it to the path, or list keys with GET /v1/kv")),
        bytes if bytes > KEY_BYTES_MAX => {
            let message = format!("the key of {bytes} bytes exceeds the limit of {KEY_BYTES_MAX} bytes");
            Err(ApiError::too_large(StatusCode::URI_TOO_LONG, message))
        }
        _ => Ok(key),
    }
}

/// Decodes `text` into any bytes. A stray `%` is an error, since it shows that `text` was not encoded.
fn percent_decode(text: &str, subject: &str) -> Result<Bytes, ApiError> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        let message =
            format!("{subject} has a % without two hex digits after it: write a percent sign as %25");
        return Err(ApiError::invalid(message));
    }
    Ok(percent_decode_str(text).collect())
}

impl Parameter {
    /// Converts the value with `convert`. `expected` completes the sentence "it must be ...".
    pub(super) fn parse<T>(
        &self,
        expected: &str,
        convert: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let Some(value) = &self.value else { return Ok(None) };
        let invalid = || format!("the query parameter {} is invalid: it must be {expected}", self.name);
        str::from_utf8(value).ok().and_then(convert).map(Some).ok_or_else(|| ApiError::invalid(invalid()))
    }

    /// Returns the value as a boolean. A name without a value means true.
    pub(super) fn flag(&self) -> Result<bool, ApiError> {
        let convert = |text: &str| if text.is_empty() { Some(true) } else { bool::from_str(text).ok() };
        Ok(self.parse("true or false", convert)?.unwrap_or(false))
    }

    /// Returns the value as a TTL in milliseconds.
    pub(super) fn ttl_ms(&self) -> Result<Option<u64>, ApiError> {
        let expected =
            "a number of seconds, or a duration in ms, s, m, h or d such as 1h30m, from 1ms to 3650d";
        self.parse(expected, parse_ttl_ms)
    }
}

fn parse_timeout(header: &HeaderValue) -> Result<Duration, ApiError> {
    header.to_str().ok().and_then(parse_ttl_ms).map(Duration::from_millis).ok_or_else(|| {
        ApiError::invalid(
            "the Request-Timeout header must be a number of seconds, or a duration such as 500ms",
        )
    })
}

/// Parses a TTL in the syntax of `flotilla put --ttl`.
pub(super) fn parse_ttl_ms(text: &str) -> Option<u64> {
    u64::try_from(parse_with_unit(text, "s")?.as_millis()).ok().filter(|ms| (1..=TTL_MS_MAX).contains(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_in_seconds_unless_it_has_a_unit() {
        for (text, ms) in [("10", 10_000), ("0.5", 500), ("1ms", 1), ("1h30m", 5_400_000)] {
            assert_eq!(parse_ttl_ms(text), Some(ms), "{text}");
        }
        for text in ["", "0", "-1", "10M", "1y", "0.0001", "3651d", "1e9", "18446744073709551615s1000ms"] {
            assert_eq!(parse_ttl_ms(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn request_timeout_header_sets_the_deadline() {
        let deadline = |timeout: &str| {
            let request = http::Request::get("/v1/kv")
                .header("Request-Timeout", timeout)
                .extension(flotilla_server::quota::ClientQuota::standalone())
                .extension(flotilla_server::auth::Caller::without_rights());
            ApiRequest::new(request.body(()).unwrap().into_parts().0, None).ok()?.call.deadline
        };
        assert!(deadline("500ms").unwrap() <= Instant::now() + Duration::from_millis(500));
        assert_eq!(deadline("soon"), None);
    }

    #[test]
    fn keys_are_decoded_once_and_stray_percent_signs_are_refused() {
        assert_eq!(decode_key("a/%2f+%00%FF%2541").unwrap(), &b"a//+\0\xff%41"[..]);
        for text in ["", "%", "100%", "%4", "%4g", "%%41", "%é"] {
            assert!(decode_key(text).is_err(), "{text}");
        }
    }
}
