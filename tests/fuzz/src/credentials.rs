//! Fuzzes the readers of credentials files, certificates and private keys.

use flotilla_env::tls::{Certificate, pem};
use flotilla_objstore::Credentials;
use tempfile::NamedTempFile;

/// Reads `data` as each kind of file.
pub fn run(data: &[u8]) {
    check_credentials_file(data);
    check_pem(&String::from_utf8_lossy(data));
    let _ = Certificate::from_der(data);
}

/// A file must have the same meaning in UTF-8 and in UTF-16.
fn check_credentials_file(bytes: &[u8]) {
    let file = NamedTempFile::new().expect("create a temporary file");
    let read = |bytes: &[u8]| {
        std::fs::write(file.path(), bytes).expect("write the temporary file");
        let credentials = Credentials::from_file(file.path()).map_err(|error| error.to_string())?;
        let token = credentials.store_token().map(str::to_owned);
        Ok::<_, String>((format!("{credentials:?}"), token, credentials.keyring().is_ok()))
    };
    let result = read(bytes);
    let Some(text) = str::from_utf8(bytes).ok().filter(|text| !text.starts_with('\u{feff}')) else { return };
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read(&utf16), result, "the result depends on the encoding");
}

/// Indentation and CRLF must not change the certificates.
fn check_pem(text: &str) {
    let _ = pem::signing_key(text);
    let Ok(certificates) = pem::certificates(text) else { return };
    certificates.iter().for_each(|der| drop(Certificate::from_der(der)));
    let indented = text.replace('\n', "\r\n  ");
    assert_eq!(pem::certificates(&indented), Ok(certificates), "the result depends on white space");
}
