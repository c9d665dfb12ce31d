//! Errors as HTTP responses.

use axum::Json;
use axum::response::{IntoResponse, Response};
use flotilla_server::metrics::Outcome;
use http::header::{CONNECTION, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};

use crate::error::{Error, Reason};

/// An error response. Its body is `{"error": message, "code": code, "retryable": bool}`.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
    retryable: bool,
}

impl ApiError {
    /// Creates an error that repeating the request does not cure.
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), retryable: false }
    }

    /// Classifies the error for the metrics. As in gRPC, a missing key or a failed condition is no error.
    pub(super) fn outcome(&self) -> Outcome {
        match self.status {
            StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED => Outcome::Ok,
            _ => Reason::from_str_name(self.code).map_or(Outcome::Rejected, Outcome::of_reason),
        }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({ "error": self.message, "code": self.code, "retryable": self.retryable })
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Error::invalid(message).into()
    }

    pub(super) fn too_large(status: StatusCode, message: String) -> Self {
        Self::new(status, Reason::TooLarge.as_str_name(), message)
    }

    /// Returns the error for a missing key.
    pub fn key_not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "KEY_NOT_FOUND", "the key does not exist, or has expired")
    }

    pub(super) fn precondition_failed() -> Self {
        let message = "the key does not meet the condition in If-Match or If-None-Match, so nothing was \
                       changed: get the key for its current ETag";
        Self::new(StatusCode::PRECONDITION_FAILED, "PRECONDITION_FAILED", message)
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let status = match error.reason {
            Reason::InvalidArgument => StatusCode::BAD_REQUEST,
            Reason::Unauthenticated => StatusCode::UNAUTHORIZED,
            Reason::PermissionDenied => StatusCode::FORBIDDEN,
            Reason::NotAnInteger | Reason::WrongType | Reason::LockHeld | Reason::LockNotHeld => {
                StatusCode::CONFLICT
            }
            Reason::Compacted | Reason::ReplyDiscarded => StatusCode::GONE,
            Reason::Fenced => StatusCode::MISDIRECTED_REQUEST,
            Reason::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Reason::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
            Reason::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            Reason::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Reason::ReadOnly | Reason::NotInitialized | Reason::ShuttingDown | Reason::Unavailable => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            // Proxies also use 504 for a request that may have been executed.
            Reason::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
            Reason::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        };
        let code = error.reason.as_str_name();
        let retryable = error.is_retryable();
        Self { status, code, message: error.message, retryable }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.to_json())).into_response();
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"flotilla\""));
        }
        if self.retryable {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        // A new connection lets a load balancer choose another node.
        if matches!(Reason::from_str_name(self.code), Some(Reason::ShuttingDown | Reason::Fenced)) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}
