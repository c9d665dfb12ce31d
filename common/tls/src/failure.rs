//! Explains why a handshake failed or a certificate was rejected.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use crate::pem::SUPPORTED_KEYS;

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
        Error::AlertReceived(AlertDescription::UnknownCA) => format!(
            "{other} rejected {own}, which is not signed by a CA that {other} trusts; use the files of the \
             same cluster"
        ),
        Error::AlertReceived(AlertDescription::DecryptError) => format!(
            "{other} rejected {own}, which is not signed by a CA that {other} trusts, or with an unsupported \
             algorithm; have the cluster's CA sign it with SHA-256"
        ),
        Error::AlertReceived(AlertDescription::CertificateUnknown) => format!(
            "{other} rejected {own}; check that it is not a CA's, and that the constraints of its CAs allow it"
        ),
        Error::PeerIncompatible(_)
        | Error::AlertReceived(AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion) => {
            format!(
                "{other} shares no TLS version, cipher or key type with this process; use TLS 1.2 or 1.3, and \
             {SUPPORTED_KEYS}"
            )
        }
        Error::AlertReceived(AlertDescription::BadCertificate) if remote == Remote::Client => {
            format!("{other} rejected {own}, probably because it does not name the host that was dialed")
        }
        Error::AlertReceived(AlertDescription::UnsupportedCertificate) => {
            format!(
                "{other} rejected {own}, whose extended key usage does not allow this use; issue it with \
                 clientAuth, and for a node also with serverAuth"
            )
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
        CertificateError::UnknownIssuer => format!(
            "is not signed by a CA in {}; use the files of the same cluster, and append any intermediate CA \
             to the certificate",
            ca_cert.display()
        ),
        CertificateError::BadSignature => format!(
            "is not signed by a CA in {}, or an RSA key has fewer than 2048 bits; use the files of the same \
             cluster, or a longer key",
            ca_cert.display()
        ),
        CertificateError::InvalidPurposeContext { .. } => "lacks an extended key usage; issue it with \
            clientAuth, and for a node also with serverAuth"
            .to_owned(),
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
        error => describe_form(error),
    }
}

/// Returns a sentence for the rejected certificate of a server that is not a node, such as an object store,
/// if that is the cause of `error`. It names the next step only if that does not depend on the caller.
pub fn explain_foreign_certificate(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    // The `source` of an I/O error skips the error that it wraps.
    let mut causes = std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn std::error::Error + 'static)),
        None => error.source(),
    });
    let Error::InvalidCertificate(error) = causes.find_map(|cause| cause.downcast_ref::<Error>())? else {
        return None;
    };
    let predicate = match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "has an unknown issuer".to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}", format_time(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}", format_time(not_before.as_secs()))
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("is not valid for the host {}", expected.to_str())
        }
        error => describe_form(error),
    };
    Some(format!("the server's certificate {predicate}"))
}

/// Like [`describe`], for a certificate that the TLS library accepts from nobody. The library's own messages
/// for those are `Debug` output.
fn describe_form(error: &CertificateError) -> String {
    let predicate = match error {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1 or ECDSA with SHA-512; have it and any \
             intermediate CA signed with SHA-256 or SHA-384"
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            return format!("or its CA has an unsupported key; use {SUPPORTED_KEYS}");
        }
        CertificateError::BadEncoding => "is malformed; issue it again",
        CertificateError::Expired => "ends before it begins; issue it again",
        CertificateError::Other(OtherError(other)) => match other.downcast_ref::<webpki::Error>() {
            Some(webpki::Error::UnsupportedCertVersion) => {
                "is not of X.509 version 3; issue it with an extension, such as extendedKeyUsage"
            }
            Some(webpki::Error::CaUsedAsEndEntity) => "is that of a CA; issue one with CA:FALSE",
            Some(webpki::Error::EndEntityUsedAsCa) => {
                "is signed by a certificate that is not a CA; issue the intermediate CA with CA:TRUE"
            }
            Some(webpki::Error::PathLenConstraintViolated) => {
                "has more intermediate CAs than a pathlen constraint allows; have a higher CA sign it"
            }
            Some(webpki::Error::NameConstraintViolation) => {
                "has a name that the name constraints of its CA forbid; remove the name, or use another CA"
            }
            Some(webpki::Error::UnsupportedCriticalExtension) => {
                "has an unsupported critical extension; issue it without that, or do not mark it critical"
            }
            _ => return format!("is invalid ({other}); check it with `openssl verify`, and issue it again"),
        },
        error => return format!("is invalid ({error}); check it with `openssl verify`, and issue it again"),
    };
    predicate.to_owned()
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
