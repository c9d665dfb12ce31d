//! Maps errors to the migration store's HTTP error responses.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::error::ObjstoreError;
use crate::protocol::ErrorResponse;
use crate::retry::{FailureClass, RequestFailure};

/// An error response: an HTTP status with an [`ErrorResponse`] body.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl ApiError {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into() }
    }

    /// Creates a 400 error for an invalid request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Invalid", message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = ErrorResponse { code: self.code.to_owned(), message: self.message };
        (self.status, Json(body)).into_response()
    }
}

impl From<ObjstoreError> for ApiError {
    fn from(error: ObjstoreError) -> Self {
        let (status, code) = match &error {
            ObjstoreError::Unreachable { .. } | ObjstoreError::Busy { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "SlowDown")
            }
            ObjstoreError::NotFound { .. } => (StatusCode::NOT_FOUND, "NoSuchKey"),
            ObjstoreError::NoBucket { .. } => (StatusCode::NOT_FOUND, "NoSuchBucket"),
            ObjstoreError::Exists { .. } => (StatusCode::CONFLICT, "Exists"),
            // The migration store's credentials are at fault, not the client's.
            ObjstoreError::Denied { .. }
            | ObjstoreError::Misconfigured { .. }
            | ObjstoreError::Credentials(_) => (StatusCode::BAD_GATEWAY, "StoreDenied"),
            _ => (StatusCode::BAD_REQUEST, "Refused"),
        };
        Self::new(status, code, error.to_string())
    }
}

/// Forwards an S3 failure with a status and code from which the client can decide whether to retry.
impl From<RequestFailure> for ApiError {
    fn from(failure: RequestFailure) -> Self {
        let (status, code) = match failure.class {
            FailureClass::Busy => (StatusCode::SERVICE_UNAVAILABLE, "SlowDown"),
            FailureClass::ChecksumMismatch => (StatusCode::BAD_REQUEST, "InvalidPart"),
            FailureClass::NoSuchUpload => (StatusCode::NOT_FOUND, "NoSuchUpload"),
            FailureClass::NoSuchKey => (StatusCode::NOT_FOUND, "NoSuchKey"),
            FailureClass::NoSuchBucket => (StatusCode::NOT_FOUND, "NoSuchBucket"),
            FailureClass::AlreadyExists => (StatusCode::CONFLICT, "Exists"),
            FailureClass::Denied | FailureClass::Misconfigured => (StatusCode::BAD_GATEWAY, "StoreDenied"),
            FailureClass::NotImplemented => (StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
            FailureClass::Sealed => (StatusCode::CONFLICT, "Sealed"),
            FailureClass::Refused => (StatusCode::BAD_REQUEST, "Refused"),
        };
        Self::new(status, code, failure.message)
    }
}
