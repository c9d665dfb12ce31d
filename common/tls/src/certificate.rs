//! Whom a certificate identifies.

use std::fmt;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

/// The start of the common name of a node's certificate. A user's name cannot contain a colon.
const NODE_PREFIX: &str = "node:";

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The node with this id. The common name is `node:` followed by the id.
    Node(u64),
    /// The user whose name is the common name.
    User(String),
}

impl Subject {
    /// Returns the common name of this subject's certificates.
    pub fn common_name(&self) -> String {
        match self {
            Self::Node(node) => format!("{NODE_PREFIX}{node}"),
            Self::User(name) => name.clone(),
        }
    }

    fn from_common_name(name: &str) -> Self {
        let node = name.strip_prefix(NODE_PREFIX).and_then(|id| id.parse().ok()).map(Self::Node);
        node.filter(|node| node.common_name() == name).unwrap_or_else(|| Self::User(name.to_owned()))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::User(name) => write!(f, "user {name:?}"),
        }
    }
}

/// The parts of a certificate that access control uses. As the extension of a request, it has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The identity to which the certificate was issued.
    pub subject: Subject,
    /// The serial number, in lowercase hexadecimal without leading zeros.
    pub serial: String,
    /// The Unix time in milliseconds at which the certificate expires.
    pub not_after_ms: u64,
}

impl Certificate {
    /// Parses an X.509 certificate, without verifying it.
    ///
    /// # Errors
    /// Returns a message if `der` is malformed or does not have exactly one common name.
    pub fn from_der(der: &[u8]) -> Result<Self, String> {
        let (_, x509) = x509_parser::parse_x509_certificate(der)
            .map_err(|error| format!("the certificate is malformed ({error})"))?;
        let names: Vec<_> = x509.subject().iter_common_name().map(|name| name.as_str()).collect();
        let [Ok(name)] = names[..] else {
            return Err("the certificate must have exactly one common name (CN): node:N for node N, or the \
                        name of a user"
                .to_owned());
        };
        Ok(Self {
            subject: Subject::from_common_name(name),
            serial: x509.tbs_certificate.serial.to_str_radix(16),
            not_after_ms: not_after_ms(&x509),
        })
    }
}

fn not_after_ms(x509: &X509Certificate<'_>) -> u64 {
    u64::try_from(x509.validity().not_after.timestamp()).unwrap_or(0).saturating_mul(1000)
}

/// When the CAs on which a certificate depends expire, as Unix times in milliseconds.
#[derive(Clone, Copy, Default)]
pub(crate) struct IssuerExpiry {
    /// The first of the intermediate CAs to expire. Every handshake fails from then on.
    pub intermediate_ms: Option<u64>,
    /// The trusted CA. Some TLS libraries check it, but rustls does not.
    pub trusted_ms: Option<u64>,
}

impl IssuerExpiry {
    /// Follows the issuers from the first certificate of `chain` to one of `trusted`. Of several certificates
    /// with the same name, the one that lasts longest counts.
    pub fn of(chain: &[CertificateDer<'_>], trusted: &[CertificateDer<'_>]) -> Self {
        let chain = parse_all(chain);
        let trusted = parse_all(trusted);
        let mut expiry = Self::default();
        let Some(mut current) = chain.first() else { return expiry };
        for _ in &chain {
            let name = current.issuer().as_raw();
            expiry.trusted_ms =
                trusted.iter().filter(|ca| ca.subject().as_raw() == name).map(not_after_ms).max();
            let issuer =
                chain.iter().filter(|ca| ca.subject().as_raw() == name).max_by_key(|ca| not_after_ms(ca));
            let (Some(issuer), None) = (issuer, expiry.trusted_ms) else { break };
            expiry.intermediate_ms =
                Some(expiry.intermediate_ms.unwrap_or(u64::MAX).min(not_after_ms(issuer)));
            current = issuer;
        }
        expiry
    }
}

fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    certificates.iter().filter_map(|der| Some(x509_parser::parse_x509_certificate(der).ok()?.1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_common_name_is_a_node() {
        assert_eq!(Subject::from_common_name("node:3"), Subject::Node(3));
        for name in ["node-3", "node3", "node:", "node:+3", "node:03", "node:3 ", "Node:3", "root"] {
            assert_eq!(Subject::from_common_name(name), Subject::User(name.to_owned()));
        }
    }
}
