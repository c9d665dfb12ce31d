//! Classifies failed requests and decides how long to wait before a retry.
//!
//! | class | handling |
//! |---|---|
//! | `Busy`, `ChecksumMismatch` | retried up to [`RetryPolicy::retries_max`] times |
//! | `Denied` | retried once with a new URL, in case the old one had expired |
//! | all others | returned immediately |

use std::error::Error;
use std::time::Duration;

use flotilla_env::{Backoff, ThreadRandom};
use http::StatusCode;

use crate::error::ObjstoreError;
use crate::target::WriteMode;

/// The body of an error response: XML from a bucket, or JSON from a migration store.
#[derive(serde::Deserialize, Default)]
#[serde(default)]
struct StoreError {
    #[serde(rename = "Code", alias = "code")]
    code: String,
    #[serde(rename = "Message", alias = "message")]
    message: String,
}

/// The class of a failed request, which determines whether and how it is retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureClass {
    /// HTTP 408, 429 or 5xx, a timeout or a connection error. Retried with backoff and lower concurrency.
    Busy,
    /// HTTP 401 or 403, or an expired token. Retried once with a new URL, in case the old one had expired.
    Denied,
    /// HTTP 412, or the store received different bytes than were sent. The data is read and sent again.
    ChecksumMismatch,
    /// HTTP 404 for the multipart upload: it was completed, aborted or lost.
    NoSuchUpload,
    /// HTTP 404 for the object.
    NoSuchKey,
    /// HTTP 404 for the bucket.
    NoSuchBucket,
    /// HTTP 409 or 412 for a create-only write: the object already exists.
    AlreadyExists,
    /// HTTP 501: the store does not support the operation.
    NotImplemented,
    /// The migration store has sealed the store migration, so its dump is complete and read-only.
    Sealed,
    /// Any other failure, usually an invalid request. Not retried.
    Refused,
}

/// The failure of one attempt at a request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct RequestFailure {
    /// The class, which determines whether to retry.
    pub class: FailureClass,
    /// The store's error or the transport error. It never contains secrets.
    pub message: String,
    /// True if no complete response arrived, so the store may or may not have executed the request.
    pub no_response: bool,
}

impl RequestFailure {
    /// Creates the failure for a request that got no complete response.
    pub fn no_response(detail: impl Into<String>) -> Self {
        Self { class: FailureClass::Busy, message: detail.into(), no_response: true }
    }

    /// Creates a failure that a retry will not cure.
    pub fn refused(detail: impl Into<String>) -> Self {
        Self { class: FailureClass::Refused, message: detail.into(), no_response: false }
    }

    /// Creates the failure for an operation that this kind of target lacks.
    pub fn not_implemented(detail: &str) -> Self {
        Self { class: FailureClass::NotImplemented, ..Self::refused(detail) }
    }

    /// Creates the failure for a successful response that cannot be used.
    pub fn invalid_response() -> Self {
        Self::refused("invalid response; check that the endpoint is an object store of the URL's kind")
    }

    /// Classifies an error response to a request with this `mode`. The body is XML unless `content_type` says
    /// that it is JSON.
    pub fn from_response(status: StatusCode, content_type: &str, body: &[u8], mode: WriteMode) -> Self {
        let error: StoreError = match content_type.starts_with("application/json") {
            true => serde_json::from_slice(body).unwrap_or_default(),
            false => quick_xml::de::from_reader(body).unwrap_or_default(),
        };
        Self {
            class: classify(status, &error.code, mode),
            message: safe_message(status, &error),
            no_response: false,
        }
    }

    /// Classifies the S3 error in the body of a 200 response, if there is one.
    pub fn from_error_body(body: &[u8]) -> Option<Self> {
        let error: StoreError = quick_xml::de::from_reader(body).ok()?;
        let class = match &error.code[..] {
            "" => return None,
            "NoSuchUpload" => FailureClass::NoSuchUpload,
            "InvalidPart" | "InvalidPartOrder" | "BadDigest" => FailureClass::ChecksumMismatch,
            "AccessDenied" => FailureClass::Denied,
            _ => FailureClass::Busy,
        };
        Some(Self { class, message: safe_message(StatusCode::OK, &error), no_response: false })
    }

    /// Converts the failure to the error that the caller sees when no more retries will be made.
    pub fn into_error(self, operation: &str, key: &str, host: &str) -> ObjstoreError {
        let operation = operation.to_owned();
        let key = key.to_owned();
        let message = self.message;
        match self.class {
            FailureClass::Busy if self.no_response => {
                ObjstoreError::Unreachable { operation, host: host.to_owned(), detail: message }
            }
            FailureClass::Busy => ObjstoreError::Busy { operation, message },
            FailureClass::Denied => ObjstoreError::Denied { operation, message },
            FailureClass::ChecksumMismatch => ObjstoreError::Mismatch {
                key,
                detail: format!("checksum mismatch during upload ({message})"),
            },
            FailureClass::NoSuchUpload => ObjstoreError::Mismatch {
                key,
                detail: format!("the multipart upload no longer exists ({message})"),
            },
            FailureClass::NoSuchKey => ObjstoreError::NotFound { key },
            FailureClass::NoSuchBucket => ObjstoreError::NoBucket { operation, message },
            FailureClass::AlreadyExists => ObjstoreError::Exists { key },
            class @ (FailureClass::NotImplemented | FailureClass::Sealed | FailureClass::Refused) => {
                ObjstoreError::Refused { operation, message, class }
            }
        }
    }
}

/// The messages of `object_store` quote URLs and response bodies, so none of their text is kept.
impl From<object_store::Error> for RequestFailure {
    fn from(error: object_store::Error) -> Self {
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        if let Some(failure) = causes.find_map(|cause| cause.downcast_ref::<Self>()) {
            return failure.clone();
        }
        if matches!(error, object_store::Error::InvalidPath { .. }) {
            return Self::refused(
                "a key has a control character or an empty, `.` or `..` segment; choose another prefix",
            );
        }
        // Azure deletes in batches, and the status of an entry is available only in the message.
        let message = error.to_string();
        let status = message.rsplit_once("(code: ").and_then(|(_, code)| code.get(..3)?.parse().ok());
        status.map_or_else(Self::invalid_response, |status| {
            Self::from_response(status, "", b"", WriteMode::Overwrite)
        })
    }
}

fn classify(status: StatusCode, code: &str, mode: WriteMode) -> FailureClass {
    match (status.as_u16(), code) {
        (501, _) => FailureClass::NotImplemented,
        // The bucket rejected the migration store's own credentials.
        (502, "StoreDenied") => FailureClass::Denied,
        (408 | 429 | 500.., _) | (_, "SlowDown" | "RequestTimeout") => FailureClass::Busy,
        // The write raced with another one, which may have failed too.
        (409, "OperationAborted" | "ConditionalRequestConflict") => FailureClass::Busy,
        (409 | 412, _) if mode == WriteMode::CreateOnly => FailureClass::AlreadyExists,
        (412, _)
        | (
            400,
            "BadDigest" | "InvalidDigest" | "IncompleteBody" | "XAmzContentSHA256Mismatch" | "InvalidPart",
        ) => FailureClass::ChecksumMismatch,
        (400, "Md5Mismatch" | "InvalidBlockList") => FailureClass::ChecksumMismatch,
        (400, "ExpiredToken" | "RequestExpired") | (401 | 403, _) => FailureClass::Denied,
        (404, "NoSuchUpload") => FailureClass::NoSuchUpload,
        (404, "NoSuchBucket" | "ContainerNotFound") => FailureClass::NoSuchBucket,
        (404, _) => FailureClass::NoSuchKey,
        (409, "Sealed") => FailureClass::Sealed,
        _ => FailureClass::Refused,
    }
}

/// Formats the HTTP status and the store's error code and message, omitting any that quote a signed request.
/// The other fields of an S3 error are never used, because they echo the request and its signature.
fn safe_message(status: StatusCode, error: &StoreError) -> String {
    let clean = |text: &str| -> String { text.chars().filter(|c| !c.is_control()).take(200).collect() };
    let code = clean(&error.code);
    let message = clean(&error.message);
    let is_signed =
        |field: &str| ["X-Amz-", "Signature=", "sig=", "Bearer "].iter().any(|it| field.contains(it));
    let fields = [status.as_str(), &code, &message];
    let fields: Vec<&str> =
        fields.into_iter().filter(|field| !field.is_empty() && !is_signed(field)).collect();
    fields.join(" ")
}

/// The retry limit and exponential backoff for failed requests.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The maximum number of retries after the first attempt.
    pub retries_max: u32,
    /// The upper bound of the first delay. It doubles with each retry.
    pub initial_delay: Duration,
    /// The upper bound of any delay.
    pub delay_max: Duration,
}

impl Default for RetryPolicy {
    // The three delays add up to 13 s on average, which is enough for an object store to restart.
    fn default() -> Self {
        Self {
            retries_max: 3,
            initial_delay: Duration::from_millis(2500),
            delay_max: Duration::from_secs(30),
        }
    }
}

impl RetryPolicy {
    /// Returns the delay, with jitter, after `failures` consecutive failures.
    pub(crate) fn delay(&self, failures: u32) -> Duration {
        Backoff::new(self.initial_delay, self.delay_max).delay_after(failures, &ThreadRandom)
    }

    /// Sends a request, and retries it as the module docs describe.
    pub(crate) async fn run<T, E: Classified, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, E> {
        let mut attempts = 0;
        let mut was_denied = false;
        loop {
            let failure = match request().await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            attempts += 1;
            let retryable = match failure.class() {
                FailureClass::Busy | FailureClass::ChecksumMismatch => true,
                FailureClass::Denied => !std::mem::replace(&mut was_denied, true),
                _ => false,
            };
            if !retryable || attempts > self.retries_max {
                return Err(failure);
            }
            tokio::time::sleep(self.delay(attempts)).await;
        }
    }
}

/// An error whose class decides whether [`RetryPolicy::run`] retries.
pub(crate) trait Classified {
    fn class(&self) -> FailureClass;
}

impl Classified for RequestFailure {
    fn class(&self) -> FailureClass {
        self.class
    }
}

impl Classified for ObjstoreError {
    fn class(&self) -> FailureClass {
        match self {
            Self::Unreachable { .. } | Self::Busy { .. } => FailureClass::Busy,
            Self::Denied { .. } => FailureClass::Denied,
            Self::Mismatch { .. } => FailureClass::ChecksumMismatch,
            _ => FailureClass::Refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_status_and_error_code() {
        let class_of = |status: u16, code: &str, mode| {
            let body = format!("<Error><Code>{code}</Code><Message>m</Message></Error>");
            RequestFailure::from_response(
                StatusCode::from_u16(status).unwrap(),
                "application/xml",
                body.as_bytes(),
                mode,
            )
            .class
        };
        let cases = [
            (503, "SlowDown", WriteMode::Overwrite, FailureClass::Busy),
            (500, "InternalError", WriteMode::Overwrite, FailureClass::Busy),
            (429, "", WriteMode::Overwrite, FailureClass::Busy),
            (400, "RequestTimeout", WriteMode::Overwrite, FailureClass::Busy),
            (403, "AccessDenied", WriteMode::Overwrite, FailureClass::Denied),
            (400, "ExpiredToken", WriteMode::Overwrite, FailureClass::Denied),
            (412, "PreconditionFailed", WriteMode::Overwrite, FailureClass::ChecksumMismatch),
            (412, "PreconditionFailed", WriteMode::CreateOnly, FailureClass::AlreadyExists),
            (409, "ConditionalRequestConflict", WriteMode::CreateOnly, FailureClass::Busy),
            (409, "BlobAlreadyExists", WriteMode::CreateOnly, FailureClass::AlreadyExists),
            (409, "Sealed", WriteMode::Overwrite, FailureClass::Sealed),
            (400, "BadDigest", WriteMode::Overwrite, FailureClass::ChecksumMismatch),
            (404, "NoSuchUpload", WriteMode::Overwrite, FailureClass::NoSuchUpload),
            (404, "NoSuchBucket", WriteMode::Overwrite, FailureClass::NoSuchBucket),
            (404, "NoSuchKey", WriteMode::Overwrite, FailureClass::NoSuchKey),
            (400, "EntityTooSmall", WriteMode::Overwrite, FailureClass::Refused),
            (301, "PermanentRedirect", WriteMode::Overwrite, FailureClass::Refused),
            (501, "NotImplemented", WriteMode::Overwrite, FailureClass::NotImplemented),
        ];
        for (status, code, mode, expected) in cases {
            assert_eq!(class_of(status, code, mode), expected, "{status} {code}");
        }
    }

    #[test]
    fn message_omits_echoed_signature() {
        let body = b"<Error><Code>AccessDenied</Code><Message>no X-Amz-Signature=hush</Message>\
            <StringToSign>hush</StringToSign></Error>";
        let failure = RequestFailure::from_response(
            StatusCode::FORBIDDEN,
            "application/xml",
            body,
            WriteMode::Overwrite,
        );
        assert_eq!(failure.message, "403 AccessDenied");
    }

    #[test]
    fn delays_grow_with_jitter() {
        let retries = RetryPolicy {
            retries_max: 3,
            initial_delay: Duration::from_millis(100),
            delay_max: Duration::from_millis(500),
        };
        for (number, ceiling) in [(1, 100), (2, 200), (3, 400), (9, 500)] {
            let waits: Vec<u128> = (0..50).map(|_| retries.delay(number).as_millis()).collect();
            assert!(waits.iter().all(|wait| (ceiling / 2..=ceiling).contains(wait)), "{waits:?}");
            assert!(waits.iter().any(|wait| *wait != waits[0]), "no jitter in {waits:?}");
        }
    }
}
