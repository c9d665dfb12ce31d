//! Reads certificates and keys from PEM files. No error quotes a file, which may hold a key.

use std::path::Path;
use std::sync::Arc;

use flotilla_resources::user_file;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SigningKey;

use crate::{PROVIDER, TlsError, unusable};

/// The keys with which the TLS library can sign.
pub(crate) const SUPPORTED_KEYS: &str = "ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Returns the text of a PEM file.
///
/// # Errors
/// Fails if the file is unreadable, too large or binary.
pub fn read(path: &Path) -> Result<String, TlsError> {
    let bytes = user_file::read_bytes(path).map_err(|error| unusable(path, error))?;
    if bytes.contains(&0) {
        let problem = "it is binary, such as DER or PKCS #12, or partly UTF-16; convert it to PEM in UTF-8";
        return Err(unusable(path, problem));
    }
    // The text between the blocks may have any encoding.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the certificates in a PEM file. There is at least one.
///
/// # Errors
/// Fails as [`read`] and [`certificates`] do.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates(&read(path)?).map_err(|problem| unusable(path, problem))
}

/// Returns all certificates in `text`, which may also hold keys and comments. There is at least one.
///
/// # Errors
/// Returns the problem and the next step if there is none, or if a certificate or a revocation list would
/// have no effect.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    const DAMAGED: &str = "one of its PEM blocks is incomplete or damaged; copy it again, with its whole \
                           BEGIN and END lines";
    let text = align_blocks(text);
    if text.contains("-----BEGIN X509 CRL") {
        return Err("it holds a revocation list (CRL), which would have no effect; remove the list");
    }
    if text.contains("-----BEGIN TRUSTED CERTIFICATE") {
        return Err(
            "it holds a TRUSTED CERTIFICATE, which only OpenSSL reads; convert it with `openssl x509`",
        );
    }
    let found: Vec<_> =
        CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(|_| DAMAGED)?;
    // The parser takes a block with a damaged first line for a comment.
    let is_complete = text.matches(" CERTIFICATE--").count() == 2 * found.len();
    if !is_complete || found.iter().any(|der| x509_parser::parse_x509_certificate(der).is_err()) {
        return Err(DAMAGED);
    }
    if found.is_empty() {
        return Err("it is not a list of certificates in PEM format; name a file with BEGIN CERTIFICATE");
    }
    Ok(found)
}

/// Returns the first private key in `text`, whether it is in PKCS #8, PKCS #1 or SEC 1 format.
///
/// # Errors
/// Returns the problem and the next step if there is none, or if it is encrypted or of an unsupported type.
pub fn signing_key(text: &str) -> Result<Arc<dyn SigningKey>, String> {
    let key = PrivateKeyDer::from_pem_slice(align_blocks(text).as_bytes()).map_err(|_| {
        match text.contains("ENCRYPTED") {
            true => "the key is encrypted; decrypt it with `openssl pkey`",
            false => {
                "it contains no unencrypted private key in PEM format; name the key's file, or copy it again"
            }
        }
    })?;
    let key = PROVIDER.key_provider.load_private_key(key);
    key.map_err(|_| format!("the key is damaged or of an unsupported type; use {SUPPORTED_KEYS}"))
}

/// Starts each block on a line of its own, as the parser demands. Concatenation can leave the end of another
/// file or a byte order mark before a block, and pasting can indent it.
fn align_blocks(text: &str) -> String {
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.starts_with('#'));
    lines.collect::<Vec<_>>().join("\n").replace("-----BEGIN ", "\n-----BEGIN ")
}
