//! Classifies failed requests and decides how long to wait before a retry.
//!
//! | class | handling |
//! |---|---|
//! | `Busy`, `ChecksumMismatch` | retried up to [`RetryPolicy::retries_max`] times |
//! | `Denied` | retried once, in case the URL or the credentials had expired |
//! | all others | returned immediately |
//!
//! A store that responds with `Busy` is running, and usually throttles only a share of the requests. Such a
//! request first gets up to [`QUICK_RETRIES_MAX`] retries with short delays, which do not count.

use std::error::Error;
use std::time::Duration;

use flotilla_env::{Backoff, ThreadRandom};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use tokio::time::Instant;

use crate::cause::Cause;
use crate::error::ObjstoreError;
use crate::target::WriteMode;

/// The number of quick retries. If a store throttles a third of all requests, one in 20,000 uses them up.
const QUICK_RETRIES_MAX: u32 = 8;
/// How long after its first attempt a request gets quick retries. Slow attempts would multiply an outage.
const QUICK_RETRY_WINDOW: Duration = Duration::from_secs(10);

/// An error response of a bucket, a migration store or a service that issues credentials.
#[derive(serde::Deserialize, Default)]
#[serde(default)]
struct StoreError {
    #[serde(rename = "Code")]
    code: String,
    #[serde(rename = "Message")]
    message: String,
    #[serde(rename = "Region")]
    region: Option<String>,
    /// The token service of AWS wraps its error.
    #[serde(rename = "Error")]
    wrapped: Option<WrappedError>,
}

#[derive(serde::Deserialize)]
struct WrappedError {
    #[serde(rename = "Code", default)]
    code: String,
}

impl StoreError {
    /// Parses a body, which is XML unless the headers say that it is JSON.
    fn parse(headers: &HeaderMap, body: &[u8]) -> Self {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let content_type = header(CONTENT_TYPE.as_str()).unwrap_or_default().to_ascii_lowercase();
        let mut error: Self = if content_type.starts_with("application/json") {
            let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
            // The last two are the formats of OAuth and of Google's APIs.
            let codes = [&json["code"], &json["error"], &json["error"]["status"]];
            let code = codes.iter().find_map(|code| code.as_str()).unwrap_or_default().to_owned();
            Self { code, message: json["message"].as_str().unwrap_or_default().to_owned(), ..Self::default() }
        } else {
            quick_xml::de::from_reader(body).unwrap_or_default()
        };
        if let Some(wrapped) = error.wrapped.take() {
            error.code = wrapped.code;
        }
        if error.code.is_empty() {
            header("x-ms-error-code").unwrap_or_default().clone_into(&mut error.code);
        }
        error.region = header("x-amz-bucket-region").map(str::to_owned).or(error.region);
        error
    }
}

/// The class of a failed request, which determines whether and how it is retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureClass {
    /// HTTP 408, 429 or 5xx, a timeout or a connection error. Retried with backoff and lower concurrency.
    Busy,
    /// HTTP 401 or 403, or an expired token. Retried once, in case the URL or the credentials had expired.
    Denied,
    /// A setting does not suit the store, such as the region or the trusted CAs. Not retried.
    Misconfigured,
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
    /// What the error code or the TLS error says.
    pub cause: Cause,
    /// The status and the error code of the response, if it was an error. The code is empty if it had none.
    pub response: Option<(StatusCode, String)>,
}

impl RequestFailure {
    /// Creates the failure for a request that got no complete response.
    pub fn no_response(detail: impl Into<String>) -> Self {
        Self { class: FailureClass::Busy, no_response: true, ..Self::refused(detail) }
    }

    /// Creates a failure that a retry will not cure.
    pub fn refused(detail: impl Into<String>) -> Self {
        Self {
            class: FailureClass::Refused,
            message: detail.into(),
            no_response: false,
            cause: Cause::Unknown,
            response: None,
        }
    }

    /// Creates the failure for a request that lacks acceptable credentials.
    pub fn denied(detail: impl Into<String>, cause: Cause) -> Self {
        Self { class: FailureClass::Denied, cause, ..Self::refused(detail) }
    }

    /// Creates a failure that only another setting cures.
    pub fn misconfigured(detail: impl Into<String>, cause: Cause) -> Self {
        Self { class: FailureClass::Misconfigured, cause, ..Self::refused(detail) }
    }

    /// Returns the failure that caused an error of `object_store`, if a request has failed.
    pub fn find(error: &object_store::Error) -> Option<Self> {
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        causes.find_map(|cause| cause.downcast_ref::<Self>()).cloned()
    }

    /// Returns true for a refusal without an error code, which is all that a HEAD request can get from S3.
    pub fn lacks_code(&self) -> bool {
        matches!(self.class, FailureClass::Denied | FailureClass::Refused)
            && self.response.as_ref().is_some_and(|(_, code)| code.is_empty())
    }

    /// Creates the failure for an operation that this kind of target lacks.
    pub fn not_implemented(detail: &str) -> Self {
        Self { class: FailureClass::NotImplemented, ..Self::refused(detail) }
    }

    /// Creates the failure for a successful response that cannot be used.
    pub fn invalid_response() -> Self {
        Self::refused("invalid response; check that the endpoint is an object store of the URL's kind")
    }

    /// Classifies an error response to a request with this `mode`.
    pub fn from_response(status: StatusCode, headers: &HeaderMap, body: &[u8], mode: WriteMode) -> Self {
        let error = StoreError::parse(headers, body);
        let cause = Cause::from_code(status.as_u16(), &error.code, error.region.as_deref());
        Self {
            class: classify(status, &error.code, &cause, mode),
            message: safe_message(status, &error),
            no_response: false,
            cause,
            response: Some((status, error.code)),
        }
    }

    /// Classifies the S3 error in the body of a 200 response, if there is one.
    pub fn from_error_body(body: &[u8]) -> Option<Self> {
        let error: StoreError = quick_xml::de::from_reader(body).ok()?;
        let cause = Cause::from_code(200, &error.code, None);
        let class = match &error.code[..] {
            "" => return None,
            "NoSuchUpload" => FailureClass::NoSuchUpload,
            "InvalidPart" | "InvalidPartOrder" | "BadDigest" => FailureClass::ChecksumMismatch,
            _ if cause != Cause::Unknown => FailureClass::Denied,
            _ => FailureClass::Busy,
        };
        Some(Self { class, cause, ..Self::refused(safe_message(StatusCode::OK, &error)) })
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
            FailureClass::Denied => ObjstoreError::Denied { operation, message, cause: self.cause },
            FailureClass::Misconfigured => {
                ObjstoreError::Misconfigured { operation, message, cause: self.cause }
            }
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
        if let Some(failure) = Self::find(&error) {
            return failure;
        }
        if matches!(error, object_store::Error::InvalidPath { .. }) {
            return Self::refused(
                "a key has a control character or an empty, `.` or `..` segment; choose another prefix",
            );
        }
        // Azure deletes in batches, and the status of an entry is available only in the message.
        let message = error.to_string();
        let status = message.rsplit_once("(code: ").and_then(|(_, code)| code.get(..3)?.parse().ok());
        match status {
            None => Self::invalid_response(),
            // The batch itself was accepted, so the credentials are valid.
            Some(StatusCode::FORBIDDEN) => Self::denied("403", Cause::Permission),
            Some(StatusCode::CONFLICT) => Self::denied("409", Cause::Immutable),
            Some(status) => Self::from_response(status, &HeaderMap::new(), b"", WriteMode::Overwrite),
        }
    }
}

/// Lets a source of credentials fail. `RequestFailure::find` takes the failure out again.
impl From<RequestFailure> for object_store::Error {
    fn from(failure: RequestFailure) -> Self {
        Self::Generic { store: "credentials", source: Box::new(failure) }
    }
}

fn classify(status: StatusCode, code: &str, cause: &Cause, mode: WriteMode) -> FailureClass {
    match (status.as_u16(), code) {
        (501, _) => FailureClass::NotImplemented,
        // The bucket rejected the migration store's own credentials.
        (502, "StoreDenied") => FailureClass::Denied,
        (_, "Throttling" | "ThrottlingException" | "KMS.ThrottlingException" | "IDPCommunicationError") => {
            FailureClass::Busy
        }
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
        _ if matches!(cause, Cause::Region(_)) => FailureClass::Misconfigured,
        (401 | 403, _) => FailureClass::Denied,
        _ if *cause != Cause::Unknown => FailureClass::Denied,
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
    let clean = |text: &str| -> String { text.chars().filter(|c| !c.is_control()).take(400).collect() };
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
    fn delay(&self, failures: u32) -> Duration {
        Backoff::new(self.initial_delay, self.delay_max).delay_after(failures, &ThreadRandom)
    }

    /// Starts to count the retries of one request.
    pub(crate) fn start(self) -> Retries {
        Retries { policy: self, started: Instant::now(), quick: 0, counted: 0, was_denied: false }
    }

    /// Sends a request, and retries it as the module docs describe.
    pub(crate) async fn run<T, E: Classified, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, E> {
        let mut retries = self.start();
        loop {
            let failure = match request().await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let Some(delay) = retries.next_delay(&failure) else { return Err(failure) };
            tokio::time::sleep(delay).await;
        }
    }
}

/// The retries that one request has had.
pub(crate) struct Retries {
    policy: RetryPolicy,
    started: Instant,
    quick: u32,
    counted: u32,
    was_denied: bool,
}

impl Retries {
    /// Returns the delay before the request is sent again after `failure`, or `None` to give up.
    pub fn next_delay(&mut self, failure: &impl Classified) -> Option<Duration> {
        let RetryPolicy { retries_max, initial_delay, .. } = self.policy;
        let may_be_quick = self.quick < QUICK_RETRIES_MAX && self.started.elapsed() < QUICK_RETRY_WINDOW;
        if failure.is_throttled() && may_be_quick && retries_max > 0 {
            self.quick += 1;
            let backoff = Backoff::new(initial_delay / 32, initial_delay / 2);
            return Some(backoff.delay_after(self.quick, &ThreadRandom));
        }
        self.counted += 1;
        let is_retryable = match failure.class() {
            FailureClass::Busy | FailureClass::ChecksumMismatch => true,
            FailureClass::Denied => !std::mem::replace(&mut self.was_denied, true),
            _ => false,
        };
        (is_retryable && self.counted <= retries_max).then(|| self.policy.delay(self.counted))
    }
}

/// An error that decides whether and when a request is retried.
pub(crate) trait Classified {
    fn class(&self) -> FailureClass;

    /// Returns true if the store has responded that it is busy.
    fn is_throttled(&self) -> bool;
}

impl Classified for RequestFailure {
    fn class(&self) -> FailureClass {
        self.class
    }

    fn is_throttled(&self) -> bool {
        self.class == FailureClass::Busy && !self.no_response
    }
}

impl Classified for ObjstoreError {
    fn class(&self) -> FailureClass {
        match self {
            Self::Denied { .. } => FailureClass::Denied,
            Self::Mismatch { .. } => FailureClass::ChecksumMismatch,
            Self::Unreachable { .. } | Self::Busy { .. } => FailureClass::Busy,
            Self::Directory { .. } if self.is_retryable() => FailureClass::Busy,
            _ => FailureClass::Refused,
        }
    }

    fn is_throttled(&self) -> bool {
        matches!(self, Self::Busy { .. })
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
                &HeaderMap::new(),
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
            (301, "PermanentRedirect", WriteMode::Overwrite, FailureClass::Misconfigured),
            (400, "KMS.ThrottlingException", WriteMode::Overwrite, FailureClass::Busy),
            (409, "BlobImmutableDueToPolicy", WriteMode::Overwrite, FailureClass::Denied),
            (409, "BlobImmutableDueToPolicy", WriteMode::CreateOnly, FailureClass::AlreadyExists),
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
            &HeaderMap::new(),
            body,
            WriteMode::Overwrite,
        );
        assert_eq!(failure.message, "403 AccessDenied");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_store_that_responds_gets_quick_retries_and_not_for_long() {
        let throttled = RequestFailure { no_response: false, ..RequestFailure::no_response("503") };
        let count =
            |mut retries: Retries, failure| std::iter::from_fn(|| retries.next_delay(failure)).count();
        let silent = RequestFailure::no_response("refused");
        assert_eq!(count(RetryPolicy::default().start(), &silent), 3);
        assert_eq!(count(RetryPolicy::default().start(), &throttled), 11);
        let slow = RetryPolicy::default().start();
        tokio::time::sleep(QUICK_RETRY_WINDOW).await;
        assert_eq!(count(slow, &throttled), 3);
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
