//! Explains why a handshake failed or a certificate was rejected.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error};

/// The start of the message of every [`HandshakeFailure`]. It must never change: a node that reports a failed
/// handshake with another node has no other way to say so.
const PREFIX: &str = "TLS handshake failed: ";
/// The log gets each warning once in this interval, and at most `WARNINGS_MAX` different ones.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
const WARNINGS_MAX: usize = 32;

/// Returns whether `message`, that of a gRPC status, reports a failed TLS handshake. The request was then not
/// executed, and a retry fails too until a certificate or an option is changed.
pub fn is_tls_failure(message: &str) -> bool {
    message.starts_with(PREFIX)
}

/// Returns whether `message` quotes a failed TLS handshake, such as one between two nodes.
pub fn mentions_tls_failure(message: &str) -> bool {
    message.contains(PREFIX)
}

/// A handshake that failed because of a certificate or the protocol, as opposed to a broken connection.
#[derive(Debug, thiserror::Error)]
#[error("{PREFIX}{0}")]
pub struct HandshakeFailure(pub String);

/// The other side of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remote {
    Server,
    Client,
}

/// Explains the error of a handshake, or returns `None` if the connection merely broke.
pub(crate) fn explain(error: &io::Error, remote: Remote, ca_cert: &Path) -> Option<HandshakeFailure> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    let (other, own) = match remote {
        Remote::Server => ("the server", "this client's certificate"),
        Remote::Client => ("the client", "this node's certificate"),
    };
    Some(HandshakeFailure(match error {
        Error::InvalidCertificate(error) => format!("{other}'s certificate {}", describe(error, ca_cert)),
        Error::NoCertificatesPresented => {
            "the client presented no certificate, but the peer port demands that of a node".to_owned()
        }
        Error::InvalidMessage(_) if remote == Remote::Server => {
            "the server does not use TLS; start it with --certs-dir, or connect without certificates"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => format!(
            "{other} rejected {own}, which has expired or is not valid yet; renew it with `flotilla cert`, \
             or correct the clocks"
        ),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            format!("{other} rejected {own}, which is not signed by a CA that {other} trusts")
        }
        Error::AlertReceived(AlertDescription::BadCertificate) if remote == Remote::Client => {
            format!("{other} rejected {own}, probably because it does not name the host that was dialed")
        }
        Error::AlertReceived(AlertDescription::UnsupportedCertificate) => {
            format!("{other} rejected {own}, whose extended key usage does not allow this use")
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the server demands a certificate; if this is a node's peer port, use its client address in \
             --endpoints"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "the server does not offer gRPC; if this is a node's HTTP port, use its gRPC port".to_owned()
        }
        error => error.to_string(),
    }))
}

/// Explains why a node's own certificate did not pass verification.
pub(crate) fn describe_own(error: &Error, ca_cert: &Path) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("the certificate {}", describe(error, ca_cert)),
        error => error.to_string(),
    }
}

/// Returns the predicate of a sentence whose subject is the rejected certificate.
fn describe(error: &CertificateError, ca_cert: &Path) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!(
            "expired at {}; renew it with `flotilla cert`, or correct this host's clock",
            format_time(not_after.as_secs())
        ),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; correct this host's clock", format_time(not_before.as_secs()))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("is not signed by a CA in {}; use the files of the same cluster", ca_cert.display())
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            // Each name has the form `DnsName("db1")` or `IpAddress(10.0.0.1)`.
            let names = presented.iter().map(|name| name.split_once('(').map_or(&**name, |(_, rest)| rest));
            let names: Vec<_> = names.map(|name| name.trim_matches(['"', ')'])).collect();
            format!(
                "is not valid for the host {} (it names {}); use one of those names, or add the host with \
                 `flotilla cert create-node --hosts`",
                expected.to_str(),
                if names.is_empty() { "no host".to_owned() } else { names.join(", ") }
            )
        }
        error => format!("is invalid: {error}"),
    }
}

pub(crate) fn format_time(unix_seconds: u64) -> impl std::fmt::Display {
    /// The end of the year 9999, after which neither X.509 nor RFC 3339 can state a time.
    const SECONDS_MAX: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_seconds.min(SECONDS_MAX)))
}

/// Logs a warning, unless it is a recent duplicate. Anyone can cause handshakes to fail at any rate.
pub fn warn(message: &str, remote: Option<&str>) {
    static RECENT: Mutex<(Option<Instant>, BTreeSet<String>)> = Mutex::new((None, BTreeSet::new()));
    let mut recent = RECENT.lock();
    if recent.0.is_none_or(|since| since.elapsed() >= WARN_INTERVAL) {
        *recent = (Some(Instant::now()), BTreeSet::new());
    }
    if recent.1.len() < WARNINGS_MAX && recent.1.insert(message.to_owned()) {
        tracing::warn!(remote, "{message}");
    }
}
