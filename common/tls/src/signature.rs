//! Messages that are signed with a certificate's key, so that a relay can pass them on but not forge them.
//!
//! A signed message consists of the content, its signature, and the signer's certificate chain. The content
//! is a prefix with the purpose, the time in 8 bytes, and the message. The content that a TLS handshake signs
//! begins with spaces or with random bytes of both sides, so neither signature can stand in for the other.

use rustls::pki_types::CertificateDer;

use crate::{Certificate, PROVIDER, Subject, Tls, now_ms};

/// How far the time of a signature may be from the verifier's clock. A relay can repeat a message that long.
const AGE_MS_MAX: u64 = 60_000;

/// Returns the start of the content. It is longer than the random bytes that a TLS client can choose.
fn prefix(purpose: &str) -> Vec<u8> {
    format!("{:<64}{purpose}\0", "flotilla signed message").into_bytes()
}

impl Tls {
    /// Returns the parts of the signed `message`, or `None` without an own certificate.
    pub fn sign(&self, purpose: &str, message: &[u8]) -> Option<Vec<Vec<u8>>> {
        let loaded = self.loaded();
        let (own, _) = loaded.identity.as_ref()?;
        let signer =
            own.key.choose_scheme(&PROVIDER.signature_verification_algorithms.supported_schemes())?;
        let content = [&prefix(purpose)[..], &now_ms().to_be_bytes()[..], message].concat();
        let signature = signer.sign(&content).ok()?;
        Some([content, signature].into_iter().chain(own.cert.iter().map(|der| der.to_vec())).collect())
    }

    /// Returns the message in `parts`, if `node` has signed it for `purpose` within a minute, with a
    /// certificate that is trusted and not revoked.
    pub fn verify_signed<'a>(&self, node: u64, purpose: &str, parts: &'a [Vec<u8>]) -> Option<&'a [u8]> {
        let [content, signature, chain @ ..] = parts else { return None };
        let (time, message) = content.strip_prefix(&prefix(purpose)[..])?.split_first_chunk::<8>()?;
        let leaf = chain.first()?;
        let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        self.loaded().verify(&chain, None).ok()?;
        let signer = Certificate::from_der(leaf).ok()?;
        let (_, x509) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let key: &[u8] = &x509.public_key().subject_public_key.data;
        let mut algorithms = PROVIDER.signature_verification_algorithms.all.iter();
        let is_valid = signer.subject == Subject::Node(node)
            && !self.refuses_server(&signer)
            && now_ms().abs_diff(u64::from_be_bytes(*time)) <= AGE_MS_MAX
            && algorithms.any(|algorithm| algorithm.verify_signature(key, content, signature).is_ok());
        is_valid.then_some(message)
    }
}
