//! Classifies failed requests and decides how long to wait before a retry.

use std::time::Duration;

use flotilla_env::{Backoff, ThreadRandom};
use http::StatusCode;

use crate::error::ObjstoreError;
use crate::xml::{StoreError, read_refusal};

/// The kinds of failure, by what helps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureClass {
    /// 429, 500 and above, time-outs, resets: wait, and ask for less at a time.
    Busy,
    /// 401, 403: the URL may have expired; a new one may do.
    Denied,
    /// 412, or the store read other bytes than were sent: read them again, send them again.
    BadBytes,
    /// 404 for the upload: it was completed, aborted or lost.
    NoUpload,
    /// 404 for the object.
    NoObject,
    /// 404 for the bucket.
    NoBucket,
    /// A create-only write found something there (409, 412).
    Exists,
    /// 501: the store does not know the request.
    Unknown,
    /// A migration store has sealed this migration: it is whole, and stays as it is.
    Sealed,
    /// Everything else: the request itself is wrong.
    Refused,
}

/// A failed request: its class, and what there is to tell.
#[derive(Clone, Debug)]
pub struct Failure {
    /// What helps.
    pub class: FailureClass,
    /// What the store said, or what happened; no secret is in it.
    pub said: String,
    /// Whether no whole answer came: the store may or may not have done what it was asked.
    pub unanswered: bool,
}

impl Failure {
    /// No whole answer came.
    pub fn unanswered(what: impl Into<String>) -> Self {
        Self { class: FailureClass::Busy, said: what.into(), unanswered: true }
    }

    /// The store answered with this; `create_only`: the request was not to overwrite anything.
    pub fn of(status: StatusCode, body: &[u8], create_only: bool) -> Self {
        let error = read_refusal(body);
        Self { class: class(status, &error.code, create_only), said: said(status, &error), unanswered: false }
    }

    /// A success that carries an error in its body.
    pub fn in_success(error: &StoreError) -> Self {
        let class = match &error.code[..] {
            "NoSuchUpload" => FailureClass::NoUpload,
            "InvalidPart" | "InvalidPartOrder" | "BadDigest" => FailureClass::BadBytes,
            "AccessDenied" => FailureClass::Denied,
            _ => FailureClass::Busy,
        };
        Self { class, said: said(StatusCode::OK, error), unanswered: false }
    }

    /// The error that is left when nothing helped.
    pub fn into_error(self, doing: &str, key: &str, host: &str) -> ObjstoreError {
        let (doing, key, said) = (doing.to_owned(), key.to_owned(), self.said);
        match self.class {
            FailureClass::Busy if self.unanswered => {
                ObjstoreError::Unreachable { doing, host: host.to_owned(), what: said }
            }
            FailureClass::Busy => ObjstoreError::Busy { doing, said },
            FailureClass::Denied => ObjstoreError::Denied { doing, said },
            FailureClass::BadBytes => ObjstoreError::Mismatch {
                key,
                what: format!("the store got other bytes than were sent ({said})"),
            },
            FailureClass::NoUpload => {
                ObjstoreError::Mismatch { key, what: format!("the upload is gone at the store ({said})") }
            }
            FailureClass::NoObject => ObjstoreError::NotFound { key },
            FailureClass::NoBucket => ObjstoreError::NoBucket { doing, said },
            FailureClass::Exists => ObjstoreError::Exists { key },
            class @ (FailureClass::Unknown | FailureClass::Sealed | FailureClass::Refused) => {
                ObjstoreError::Refused { doing, said, class }
            }
        }
    }
}

fn class(status: StatusCode, code: &str, create_only: bool) -> FailureClass {
    match (status.as_u16(), code) {
        (501, _) => FailureClass::Unknown,
        // A migration store whose own keys are refused.
        (502, "StoreDenied") => FailureClass::Denied,
        (408 | 429 | 500.., _) | (_, "SlowDown" | "RequestTimeout") => FailureClass::Busy,
        (409 | 412, _) if create_only => FailureClass::Exists,
        (412, _)
        | (
            400,
            "BadDigest" | "InvalidDigest" | "IncompleteBody" | "XAmzContentSHA256Mismatch" | "InvalidPart",
        ) => FailureClass::BadBytes,
        (400, "ExpiredToken" | "RequestExpired") | (401 | 403, _) => FailureClass::Denied,
        (404, "NoSuchUpload") => FailureClass::NoUpload,
        (404, "NoSuchBucket") => FailureClass::NoBucket,
        (404, _) => FailureClass::NoObject,
        (409, "OperationAborted") => FailureClass::Busy,
        (409, "Sealed") => FailureClass::Sealed,
        _ => FailureClass::Refused,
    }
}

// Only the store's code and message: other fields repeat the request, signature and all.
fn said(status: StatusCode, error: &StoreError) -> String {
    let clean = |text: &str| -> String { text.chars().filter(|c| !c.is_control()).take(200).collect() };
    let (code, message) = (clean(&error.code), clean(&error.message));
    let words = [status.as_str(), &code, &message];
    let words: Vec<&str> =
        words.into_iter().filter(|word| !word.is_empty() && !word.contains("X-Amz-")).collect();
    words.join(" ")
}

/// How often and how fast a request is tried again.
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    /// How many times after the first.
    pub most: u32,
    /// The upper bound of the first delay. It doubles with each retry.
    pub first: Duration,
    /// No wait is longer.
    pub longest: Duration,
}

impl Default for Retries {
    // The three delays add up to 13 s on average, which is enough for an object store to restart.
    fn default() -> Self {
        Self { most: 3, first: Duration::from_millis(2500), longest: Duration::from_secs(30) }
    }
}

impl Retries {
    /// Returns the delay, with jitter, after `failures` consecutive failures.
    pub(crate) fn wait(&self, failures: u32) -> Duration {
        Backoff::new(self.first, self.longest).delay_after(failures, &ThreadRandom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table() {
        let of = |status: u16, code: &str, create_only| {
            let body = format!("<Error><Code>{code}</Code><Message>m</Message></Error>");
            Failure::of(StatusCode::from_u16(status).unwrap(), body.as_bytes(), create_only).class
        };
        let cases = [
            (503, "SlowDown", false, FailureClass::Busy),
            (500, "InternalError", false, FailureClass::Busy),
            (429, "", false, FailureClass::Busy),
            (400, "RequestTimeout", false, FailureClass::Busy),
            (403, "AccessDenied", false, FailureClass::Denied),
            (400, "ExpiredToken", false, FailureClass::Denied),
            (412, "PreconditionFailed", false, FailureClass::BadBytes),
            (412, "PreconditionFailed", true, FailureClass::Exists),
            (409, "ConditionalRequestConflict", true, FailureClass::Exists),
            (409, "Sealed", false, FailureClass::Sealed),
            (400, "BadDigest", false, FailureClass::BadBytes),
            (404, "NoSuchUpload", false, FailureClass::NoUpload),
            (404, "NoSuchBucket", false, FailureClass::NoBucket),
            (404, "NoSuchKey", false, FailureClass::NoObject),
            (400, "EntityTooSmall", false, FailureClass::Refused),
            (301, "PermanentRedirect", false, FailureClass::Refused),
            (501, "NotImplemented", false, FailureClass::Unknown),
        ];
        for (status, code, create_only, expected) in cases {
            assert_eq!(of(status, code, create_only), expected, "{status} {code}");
        }
    }

    #[test]
    fn what_repeats_a_signature_is_not_repeated() {
        let body = b"<Error><Code>AccessDenied</Code><Message>no X-Amz-Signature=hush</Message><StringToSign>hush</StringToSign></Error>";
        let failure = Failure::of(StatusCode::FORBIDDEN, body, false);
        assert_eq!(failure.said, "403 AccessDenied");
    }

    #[test]
    fn waits_grow_and_differ() {
        let retries =
            Retries { most: 3, first: Duration::from_millis(100), longest: Duration::from_millis(500) };
        for (number, whole) in [(1, 100), (2, 200), (3, 400), (9, 500)] {
            let waits: Vec<u128> = (0..50).map(|_| retries.wait(number).as_millis()).collect();
            assert!(waits.iter().all(|wait| (whole / 2..=whole).contains(wait)), "{waits:?}");
            assert!(waits.iter().any(|wait| *wait != waits[0]), "no chance in {waits:?}");
        }
    }
}
