//! Whom a certificate identifies.

use std::fmt;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

/// The start of the common name of a node's certificate. A user's name cannot contain a colon.
const NODE_PREFIX: &str = "node:";

/// How long before its issue the validity of a certificate of `flotilla cert` starts, for hosts whose clocks
/// are behind.
pub const BACKDATING: Duration = Duration::from_secs(24 * 3600);
/// The number of bytes at the end of such a certificate's serial number that hold the time of its issue.
const ISSUE_TIME_BYTES: usize = 6;

/// Returns the serial number for a certificate that is issued at `issued_ms`, in Unix milliseconds, and valid
/// from [`BACKDATING`] before that.
///
/// The top two bits make the number positive and give it a fixed length, so that all tools print it alike.
/// 78 bits of `random` follow, and then the time, from which [`Certificate::issued_ms`] is read.
pub fn new_serial(random: u128, issued_ms: u64) -> [u8; 16] {
    let mut serial = ((random >> 2) | (1 << 126)).to_be_bytes();
    serial[16 - ISSUE_TIME_BYTES..].copy_from_slice(&issued_ms.to_be_bytes()[8 - ISSUE_TIME_BYTES..]);
    serial
}

/// Returns the time in a serial number of [`new_serial`], or else the start of the validity, which is in Unix
/// seconds. A random number agrees with that start by a chance of less than one in 10^11.
fn issued_ms(serial: &[u8], not_before: i64) -> u64 {
    let not_before = u64::try_from(not_before).unwrap_or(0);
    let time = &serial[serial.len().saturating_sub(ISSUE_TIME_BYTES)..];
    let time_ms = time.iter().fold(0, |time_ms, byte| (time_ms << 8) | u64::from(*byte));
    if serial.len() == 16 && time_ms / 1000 == not_before + BACKDATING.as_secs() {
        time_ms
    } else {
        not_before.saturating_mul(1000)
    }
}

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
    /// The Unix time in milliseconds at which the certificate was issued. Unless its serial number is from
    /// [`new_serial`], this is the start of its validity, which most CAs set a little earlier.
    pub issued_ms: u64,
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
            issued_ms: issued_ms(x509.raw_serial(), x509.validity().not_before.timestamp()),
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
    fn serial_number_gives_the_time_of_issue_only_if_it_agrees_with_the_validity() {
        let serial = new_serial(u128::MAX, 1_800_086_400_123);
        assert_eq!(issued_ms(&serial, 1_800_000_000), 1_800_086_400_123);
        assert_eq!(issued_ms(&serial, 1_800_000_001), 1_800_000_001_000);
        assert_eq!(issued_ms(&[1], 1_800_000_000), 1_800_000_000_000);
        assert_eq!(issued_ms(&[], -1), 0);
    }

    #[test]
    fn only_the_exact_common_name_is_a_node() {
        assert_eq!(Subject::from_common_name("node:3"), Subject::Node(3));
        for name in ["node-3", "node3", "node:", "node:+3", "node:03", "node:3 ", "Node:3", "root"] {
            assert_eq!(Subject::from_common_name(name), Subject::User(name.to_owned()));
        }
    }
}
