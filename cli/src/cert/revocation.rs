//! Catches serial numbers whose revocation would have no effect.

use anyhow::{Context, Result};
use flotilla_proto::ctrl_v1::access::normalize_serial;
use x509_parser::pem::Pem;

use crate::{GlobalArgs, exit, output};

/// The hex digits in every serial number that `flotilla cert` issues. The first is from 4 to 7.
const SERIAL_DIGITS: usize = 32;

/// Fails if `serial` is that of a CA in `--ca-cert`. Warns if `flotilla cert` cannot have issued it, which is
/// no error because the cluster may have another CA.
pub fn check_revocation(global: &GlobalArgs, serial: &str) -> Result<()> {
    // The controller refuses a malformed number.
    let Some(serial) = normalize_serial(serial) else { return Ok(()) };
    if let Some(path) = &global.credential_flags.ca_cert {
        let bundle = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let has_serial =
            |pem: Pem| pem.parse_x509().is_ok_and(|ca| ca.tbs_certificate.serial.to_str_radix(16) == serial);
        if Pem::iter_from_buffer(&bundle).map_while(Result::ok).any(has_serial) {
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
