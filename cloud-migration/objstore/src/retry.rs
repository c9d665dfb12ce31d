//! Classifies failed requests and decides how long to wait before a retry.

use std::time::Duration;

use flotilla_env::{Backoff, ThreadRandom};
use http::StatusCode;

use crate::error::ObjstoreError;
use crate::xml::{StoreError, parse_error_body};

/// The kinds of failure, by what helps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureClass {
    /// 429, 500 and above, time-outs, resets: wait, and ask for less at a time.
    Busy,
    /// 401, 403: the URL may have expired; a new one may do.
    Denied,
    /// 412, or the store read other bytes than were sent: read them again, send them again.
    ChecksumMismatch,
    /// 404 for the upload: it was completed, aborted or lost.
    NoSuchUpload,
    /// 404 for the object.
    NoSuchKey,
    /// 404 for the bucket.
    NoSuchBucket,
    /// A create-only write found something there (409, 412).
    AlreadyExists,
    /// 501: the store does not know the request.
    NotImplemented,
    /// A migration store has sealed this migration: it is whole, and stays as it is.
    Sealed,
    /// Everything else: the request itself is wrong.
    Refused,
}

/// A failed request: its class, and what there is to tell.
#[derive(Clone, Debug)]
pub struct RequestFailure {
    /// What helps.
    pub class: FailureClass,
    /// What the store said, or what happened; no secret is in it.
    pub message: String,
    /// Whether no whole answer came: the store may or may not have done what it was asked.
    pub no_response: bool,
}

impl RequestFailure {
    /// No whole answer came.
    pub fn no_response(detail: impl Into<String>) -> Self {
        Self { class: FailureClass::Busy, message: detail.into(), no_response: true }
    }

    /// The store answered with this; `create_only`: the request was not to overwrite anything.
    pub fn from_response(status: StatusCode, body: &[u8], create_only: bool) -> Self {
        let error = parse_error_body(body);
        Self {
            class: classify(status, &error.code, create_only),
            message: safe_message(status, &error),
            no_response: false,
        }
    }

    /// A success that carries an error in its body.
    pub fn from_error_body(error: &StoreError) -> Self {
        let class = match &error.code[..] {
            "NoSuchUpload" => FailureClass::NoSuchUpload,
            "InvalidPart" | "InvalidPartOrder" | "BadDigest" => FailureClass::ChecksumMismatch,
            "AccessDenied" => FailureClass::Denied,
            _ => FailureClass::Busy,
        };
        Self { class, message: safe_message(StatusCode::OK, error), no_response: false }
    }

    /// The error that is left when nothing helped.
    pub fn into_error(self, operation: &str, key: &str, host: &str) -> ObjstoreError {
        let (operation, key, message) = (operation.to_owned(), key.to_owned(), self.message);
        match self.class {
            FailureClass::Busy if self.no_response => {
                ObjstoreError::Unreachable { operation, host: host.to_owned(), detail: message }
            }
            FailureClass::Busy => ObjstoreError::Busy { operation, message },
            FailureClass::Denied => ObjstoreError::Denied { operation, message },
            FailureClass::ChecksumMismatch => ObjstoreError::Mismatch {
                key,
                detail: format!("the store got other bytes than were sent ({message})"),
            },
            FailureClass::NoSuchUpload => ObjstoreError::Mismatch {
                key,
                detail: format!("the upload is gone at the store ({message})"),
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

fn classify(status: StatusCode, code: &str, create_only: bool) -> FailureClass {
    match (status.as_u16(), code) {
        (501, _) => FailureClass::NotImplemented,
        // A migration store whose own keys are refused.
        (502, "StoreDenied") => FailureClass::Denied,
        (408 | 429 | 500.., _) | (_, "SlowDown" | "RequestTimeout") => FailureClass::Busy,
        (409 | 412, _) if create_only => FailureClass::AlreadyExists,
        (412, _)
        | (
            400,
            "BadDigest" | "InvalidDigest" | "IncompleteBody" | "XAmzContentSHA256Mismatch" | "InvalidPart",
        ) => FailureClass::ChecksumMismatch,
        (400, "ExpiredToken" | "RequestExpired") | (401 | 403, _) => FailureClass::Denied,
        (404, "NoSuchUpload") => FailureClass::NoSuchUpload,
        (404, "NoSuchBucket") => FailureClass::NoSuchBucket,
        (404, _) => FailureClass::NoSuchKey,
        (409, "OperationAborted") => FailureClass::Busy,
        (409, "Sealed") => FailureClass::Sealed,
        _ => FailureClass::Refused,
    }
}

// Only the store's code and message: other fields repeat the request, signature and all.
fn safe_message(status: StatusCode, error: &StoreError) -> String {
    let clean = |text: &str| -> String { text.chars().filter(|c| !c.is_control()).take(200).collect() };
    let (code, message) = (clean(&error.code), clean(&error.message));
    let fields = [status.as_str(), &code, &message];
    let fields: Vec<&str> =
        fields.into_iter().filter(|field| !field.is_empty() && !field.contains("X-Amz-")).collect();
    fields.join(" ")
}

/// How often and how fast a request is tried again.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// How many times after the first.
    pub retries_max: u32,
    /// The upper bound of the first delay. It doubles with each retry.
    pub initial_delay: Duration,
    /// No wait is longer.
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_status_and_error_code() {
        let class_of = |status: u16, code: &str, create_only| {
            let body = format!("<Error><Code>{code}</Code><Message>m</Message></Error>");
            RequestFailure::from_response(StatusCode::from_u16(status).unwrap(), body.as_bytes(), create_only)
                .class
        };
        let cases = [
            (503, "SlowDown", false, FailureClass::Busy),
            (500, "InternalError", false, FailureClass::Busy),
            (429, "", false, FailureClass::Busy),
            (400, "RequestTimeout", false, FailureClass::Busy),
            (403, "AccessDenied", false, FailureClass::Denied),
            (400, "ExpiredToken", false, FailureClass::Denied),
            (412, "PreconditionFailed", false, FailureClass::ChecksumMismatch),
            (412, "PreconditionFailed", true, FailureClass::AlreadyExists),
            (409, "ConditionalRequestConflict", true, FailureClass::AlreadyExists),
            (409, "Sealed", false, FailureClass::Sealed),
            (400, "BadDigest", false, FailureClass::ChecksumMismatch),
            (404, "NoSuchUpload", false, FailureClass::NoSuchUpload),
            (404, "NoSuchBucket", false, FailureClass::NoSuchBucket),
            (404, "NoSuchKey", false, FailureClass::NoSuchKey),
            (400, "EntityTooSmall", false, FailureClass::Refused),
            (301, "PermanentRedirect", false, FailureClass::Refused),
            (501, "NotImplemented", false, FailureClass::NotImplemented),
        ];
        for (status, code, create_only, expected) in cases {
            assert_eq!(class_of(status, code, create_only), expected, "{status} {code}");
        }
    }

    #[test]
    fn message_omits_echoed_signature() {
        let body = b"<Error><Code>AccessDenied</Code><Message>no X-Amz-Signature=hush</Message><StringToSign>hush</StringToSign></Error>";
        let failure = RequestFailure::from_response(StatusCode::FORBIDDEN, body, false);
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
            assert!(waits.iter().any(|wait| *wait != waits[0]), "no chance in {waits:?}");
        }
    }
}
