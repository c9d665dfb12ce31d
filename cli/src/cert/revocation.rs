//! Catches serial numbers whose revocation would have no effect.

use anyhow::Result;
use flotilla_env::tls::pem;
use flotilla_proto::ctrl_v1::access::normalize_serial;
use x509_parser::parse_x509_certificate;

use crate::{GlobalArgs, exit, output};

/// The hex digits in every serial number that `flotilla cert` issues. The first is from 4 to 7.
const SERIAL_DIGITS: usize = 32;

/// Fails if `serial` is that of a CA in `--ca-cert`. Warns if `flotilla cert` cannot have issued it, which is
/// no error because the cluster may have another CA.
pub fn check_revocation(global: &GlobalArgs, serial: &str) -> Result<()> {
    // The controller refuses a malformed number.
    let Some(serial) = normalize_serial(serial) else { return Ok(()) };
    if let Some(path) = &global.credential_flags.ca_cert {
        let bundle = pem::read_certificates(path)?;
        let mut cas = bundle.iter().filter_map(|der| parse_x509_certificate(der).ok());
        if cas.any(|(_, ca)| ca.tbs_certificate.serial.to_str_radix(16) == serial) {
            return Err(exit::usage_error(format!(
                "{serial} is the serial number of a CA in {}, and a CA cannot be revoked; replace it with \
                 `flotilla cert rotate-ca`",
                path.display()
            )));
        }
    }
    if serial.len() != SERIAL_DIGITS || !serial.starts_with(['4', '5', '6', '7']) {
        output::stderr_line(format_args!(
            "warning: flotilla cert cannot have issued {serial}: its serial numbers have {SERIAL_DIGITS} hex \
             digits and start with 4 to 7. Unless another tool issued the certificate, this revokes nothing; \
             copy the whole number from flotilla cert list."
        ));
    }
    Ok(())
}
