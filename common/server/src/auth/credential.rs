//! What a request presents to prove who sent it, and the form in which a relaying node passes that on.

use std::fmt;

use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::ctrl_v1::access::{TOKEN_HASH_BYTES, hash_token, normalize_serial, token_id};
use http::HeaderValue;

/// The header with which a node passes a caller's credential to another node's peer port. The other ports
/// ignore it.
pub(crate) const ON_BEHALF_OF: &str = "flotilla-on-behalf-of";

/// Replaces [`ON_BEHALF_OF`] if the caller is a node that has called the relay's peer port.
pub(crate) const ON_BEHALF_OF_NODE: &str = "flotilla-on-behalf-of-node";

/// The header that accompanies [`ON_BEHALF_OF`] with the caller's address, for the audit log.
pub(crate) const CLIENT_ADDRESS: &str = "flotilla-client-address";

/// A proof of identity. Whether it is still good is up to the [`Policy`](crate::auth::policy::Policy).
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Credential {
    /// The request has none.
    Anonymous,
    /// The request has an `authorization` header that is not a bearer token.
    Malformed,
    /// The request reached the peer port in the simulator, which has no TLS.
    SimulatedNode,
    /// The hash of a token.
    Token([u8; TOKEN_HASH_BYTES]),
    /// A certificate that TLS has verified. TLS also closes the connection when it expires.
    /// `issued_ms` is 0 if a relay has left it out.
    Certificate { subject: Subject, serial: String, issued_ms: u64 },
}

impl Credential {
    pub fn token(token: &[u8]) -> Self {
        Self::Token(hash_token(token))
    }

    pub fn certificate(certificate: &Certificate) -> Self {
        // A serial number that cannot be written down could not be revoked.
        normalize_serial(&certificate.serial).map_or(Self::Anonymous, |serial| Self::Certificate {
            subject: certificate.subject.clone(),
            serial,
            issued_ms: certificate.issued_ms,
        })
    }

    /// Parses an `authorization` header. The scheme is case-insensitive (RFC 9110).
    pub fn from_authorization(value: &HeaderValue) -> Self {
        match value.as_bytes().split_at_checked("bearer ".len()) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case(b"bearer ") => {
                Self::token(token.trim_ascii())
            }
            _ => Self::Malformed,
        }
    }

    /// Returns the value of [`ON_BEHALF_OF`].
    pub fn to_header(&self) -> HeaderValue {
        let text = match self {
            Self::Anonymous | Self::Malformed | Self::SimulatedNode => "anonymous".to_owned(),
            Self::Token(hash) => format!("token {}", blake3::Hash::from(*hash).to_hex()),
            Self::Certificate { subject: Subject::Node(node), serial, .. } => format!("node {serial} {node}"),
            Self::Certificate { subject: Subject::User(name), serial, issued_ms: 0 } => {
                format!("user {serial} {name}")
            }
            Self::Certificate { subject: Subject::User(name), serial, issued_ms } => {
                format!("issued {issued_ms} {serial} {name}")
            }
        };
        let mut value = HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("anonymous"));
        value.set_sensitive(true);
        value
    }

    /// Parses the value of [`ON_BEHALF_OF`]. Whatever is malformed proves nothing.
    pub fn from_header(value: &HeaderValue) -> Self {
        let words: Vec<&str> = value.to_str().unwrap_or_default().splitn(3, ' ').collect();
        let certificate = |subject, serial: &str, issued_ms| Self::Certificate {
            subject,
            serial: serial.to_owned(),
            issued_ms,
        };
        let parsed = match words[..] {
            ["token", hash] => blake3::Hash::from_hex(hash).ok().map(|hash| Self::Token(hash.into())),
            ["node", serial, node] => {
                node.parse().ok().map(|node| certificate(Subject::Node(node), serial, 0))
            }
            ["user", serial, name] => Some(certificate(Subject::User(name.to_owned()), serial, 0)),
            ["issued", issued_ms, rest] => {
                rest.split_once(' ').zip(issued_ms.parse().ok()).map(|((serial, name), issued_ms)| {
                    certificate(Subject::User(name.to_owned()), serial, issued_ms)
                })
            }
            _ => None,
        };
        parsed.unwrap_or(Self::Anonymous)
    }
}

/// Names the credential as `flotilla user` and `flotilla cert` do, without anything secret.
impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous | Self::Malformed | Self::SimulatedNode => f.write_str("none"),
            Self::Token(hash) => write!(f, "token {:08x}", token_id(hash)),
            Self::Certificate { serial, .. } => write!(f, "certificate {serial}"),
        }
    }
}
