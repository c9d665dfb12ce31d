//! `flotilla cert list`.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use flotilla_env::tls::{Certificate, pem};
use serde::Serialize;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::CertsDir;
use crate::table::{self, table};
use crate::{GlobalArgs, output};

/// One certificate in the directory.
#[derive(Serialize)]
pub struct Listed {
    pub file: String,
    pub is_ca: bool,
    subject: String,
    hosts: Vec<String>,
    serial: String,
    expires: String,
    expired: bool,
    pub issuer: String,
}

/// Returns every certificate in the `.crt` files, including the intermediate CAs.
pub fn read(dir: &CertsDir) -> Result<Vec<Listed>> {
    let entries = std::fs::read_dir(dir.path()).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("cannot read {}", dir.path().display()))?;
    let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.ends_with(".crt")).collect();
    names.sort();
    let mut listed = Vec::new();
    for name in names {
        let path = dir.path().join(&name);
        for der in pem::read_certificates(&path)? {
            listed.push(describe(&name, &der).with_context(|| format!("cannot read {}", path.display()))?);
        }
    }
    Ok(listed)
}

fn describe(file: &str, der: &[u8]) -> Result<Listed> {
    let (_, x509) = parse_x509_certificate(der)?;
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    let names = x509.subject_alternative_name()?.map_or(&[][..], |names| &names.value.general_names);
    let subject = match Certificate::from_der(der) {
        Ok(certificate) if !x509.is_ca() => certificate.subject.to_string(),
        _ => x509.subject().to_string(),
    };
    let not_after = u64::try_from(x509.validity().not_after.timestamp()).unwrap_or(0);
    let not_after = UNIX_EPOCH + Duration::from_secs(not_after);
    Ok(Listed {
        file: file.to_owned(),
        is_ca: x509.is_ca(),
        subject,
        hosts: names.iter().filter_map(host).collect(),
        serial: x509.tbs_certificate.serial.to_str_radix(16),
        expires: humantime::format_rfc3339_seconds(not_after).to_string(),
        expired: not_after < SystemTime::now(),
        issuer: x509.issuer().to_string(),
    })
}

/// Prints the certificates in `dir`.
pub fn print(global: &GlobalArgs, dir: &CertsDir) -> Result<()> {
    let listed = read(dir)?;
    if global.json {
        return output::json(&serde_json::json!({ "certificates": listed }));
    }
    let mut rows = table(["file", "subject", "hosts", "serial", "expires", "issuer"]);
    for it in listed {
        let expires = if it.expired { format!("{} (expired)", it.expires) } else { it.expires };
        rows.add_row([it.file, it.subject, it.hosts.join(","), it.serial, expires, it.issuer]);
    }
    output::line(table::render(&rows).trim_end())
}
