//! The certificate authority in a directory of PEM files.
//!
//! `ca.crt` is a bundle. The *current* CA is the one in it that the CA key belongs to; the others are still
//! trusted but sign nothing more.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::tls::{BACKDATING, CA_FILE, Subject, new_serial, pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::parse_x509_certificate;

use super::ca_key::CaKey;
use crate::cluster_dir::create_private_dir;
use crate::exit;
use crate::output::{self, Existing};

const KEY_MODE: u32 = 0o600;
const CERT_MODE: u32 = 0o644;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// A directory of certificates, and the place of its CA key. The methods that write return the files written.
pub struct CertsDir {
    dir: PathBuf,
    ca_key: PathBuf,
}

/// The CA that signs new certificates.
struct CurrentCa {
    pem: String,
    der: CertificateDer<'static>,
    name: String,
    serial: String,
    not_after: OffsetDateTime,
    key: CaKey,
    key_pem: String,
}

impl CertsDir {
    /// Uses the CA key in `dir` unless `ca_key` is given.
    pub fn new(dir: PathBuf, ca_key: Option<PathBuf>) -> Self {
        Self { ca_key: ca_key.unwrap_or_else(|| dir.join("ca.key")), dir }
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn ca_cert(&self) -> PathBuf {
        self.dir.join(CA_FILE)
    }

    /// Returns the paths of the certificate and the key of `subject`.
    pub fn files_of(&self, subject: &Subject) -> (PathBuf, PathBuf) {
        let stem = match subject {
            Subject::Node(node) => format!("node-{node}"),
            Subject::User(name) => format!("client-{name}"),
        };
        (self.dir.join(format!("{stem}.crt")), self.dir.join(format!("{stem}.key")))
    }

    /// Creates the CA, unless one of its files exists.
    pub fn create_ca(&self, lifetime: Duration) -> Result<Vec<PathBuf>> {
        let files = vec![self.ca_cert(), self.ca_key.clone()];
        ensure_absent(&files, "use another --certs-dir, or replace the CA with `flotilla cert rotate-ca`")?;
        create_private_dir(&self.dir)?;
        let (cert, key) = new_ca(lifetime)?;
        write(&self.ca_key, &key, KEY_MODE, Existing::Keep)?;
        write(&self.ca_cert(), &cert, CERT_MODE, Existing::Keep)?;
        Ok(files)
    }

    /// Adds a new current CA to the bundle. The previous key is kept under another name.
    pub fn rotate_ca(&self, lifetime: Duration) -> Result<Vec<PathBuf>> {
        let previous = self.current_ca()?;
        let bundle = pem::read(&self.ca_cert())?;
        let (cert, key) = new_ca(lifetime)?;
        let kept = self.ca_key.with_added_extension(&previous.serial);
        // After an interruption at any point, the key belongs to a CA in the bundle.
        if fs::read_to_string(&kept).ok().as_ref() != Some(&previous.key_pem) {
            write(&kept, &previous.key_pem, KEY_MODE, Existing::Keep)?;
        }
        write(&self.ca_cert(), &format!("{cert}{bundle}"), CERT_MODE, Existing::Replace)?;
        write(&self.ca_key, &key, KEY_MODE, Existing::Replace)?;
        Ok(vec![self.ca_cert(), self.ca_key.clone(), kept])
    }

    /// Removes all but the current CA from the bundle.
    pub fn retire_ca(&self) -> Result<Vec<PathBuf>> {
        write(&self.ca_cert(), &self.current_ca()?.pem, CERT_MODE, Existing::Replace)?;
        Ok(vec![self.ca_cert()])
    }

    /// Returns the distinguished name of the current CA.
    pub fn current_ca_name(&self) -> Result<String> {
        Ok(self.current_ca()?.name)
    }

    /// Creates a key for `subject`, and a certificate that the current CA signs.
    pub fn issue(
        &self,
        subject: &Subject,
        hosts: &[String],
        lifetime: Duration,
        existing: Existing,
    ) -> Result<Vec<PathBuf>> {
        let (cert_path, key_path) = self.files_of(subject);
        let files = vec![cert_path.clone(), key_path.clone()];
        if existing == Existing::Keep {
            ensure_absent(&files, "pass --overwrite to replace it")?;
        }
        let ca = self.current_ca()?;
        if ca.not_after <= OffsetDateTime::now_utc() {
            let bundle = self.ca_cert();
            let message =
                format!("the CA in {} has expired; run `flotilla cert rotate-ca`", bundle.display());
            return Err(exit::failure(message));
        }
        let mut params = params(&subject.common_name(), hosts, lifetime)?;
        params.not_after = params.not_after.min(ca.not_after);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(subject, Subject::Node(_)) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &Issuer::from_ca_cert_der(&ca.der, ca.key)?)?;
        write(&key_path, &key.serialize_pem(), KEY_MODE, existing)?;
        write(&cert_path, &cert.pem(), CERT_MODE, existing)?;
        Ok(files)
    }

    fn current_ca(&self) -> Result<CurrentCa> {
        let bundle_path = self.ca_cert();
        let key_path = self.ca_key.display();
        let bundle =
            pem::read(&bundle_path).context("there is no usable CA; see `flotilla cert create-ca`")?;
        let key_pem = pem::read(&self.ca_key).context("signing needs the CA's key; pass it as --ca-key")?;
        let key =
            CaKey::parse(&key_pem).map_err(|it| exit::failure(format!("cannot use {key_path}: {it}")))?;
        pem::certificates(&bundle)
            .map_err(|problem| exit::failure(format!("cannot use {}: {problem}", bundle_path.display())))?;
        for part in bundle.split_inclusive(PEM_END) {
            let Some(der) = pem::certificates(part).unwrap_or_default().pop() else { continue };
            let (_, ca) = parse_x509_certificate(&der)?;
            if *ca.public_key().subject_public_key.data == *key.der_bytes() {
                let name = ca.subject().to_string();
                let serial = ca.tbs_certificate.serial.to_str_radix(16);
                let not_after = ca.validity().not_after.to_datetime();
                let pem = format!("{}\n", &part[part.rfind(PEM_BEGIN).unwrap_or(0)..]);
                return Ok(CurrentCa { pem, der: der.clone(), name, serial, not_after, key, key_pem });
            }
        }
        Err(exit::failure(format!("{key_path} is not the key of any CA in {}", bundle_path.display())))
    }
}

/// Returns the certificate and the key of a new CA.
fn new_ca(lifetime: Duration) -> Result<(String, String)> {
    // The name is unique, because TLS libraries find the issuer of a certificate in a bundle by its name.
    let mut params = params(&format!("Flotilla CA {:016x}", rand::random::<u64>()), &[], lifetime)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn params(common_name: &str, hosts: &[String], lifetime: Duration) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = OffsetDateTime::now_utc();
    let now_ms = u64::try_from(now.unix_timestamp_nanos() / 1_000_000).context("the clock is before 1970")?;
    params.serial_number = Some(SerialNumber::from_slice(&new_serial(rand::random(), now_ms)));
    params.not_before = now - BACKDATING;
    params.not_after = now + lifetime;
    Ok(params)
}

fn ensure_absent(files: &[PathBuf], advice: &str) -> Result<()> {
    match files.iter().find(|file| file.symlink_metadata().is_ok()) {
        Some(file) => Err(exit::failure(format!("{} already exists; {advice}", file.display()))),
        None => Ok(()),
    }
}

/// Writes a file atomically and durably. It never has more permissions than `mode`, whatever the umask is.
fn write(path: &Path, text: &str, mode: u32, existing: Existing) -> Result<()> {
    let dir = output::dir_of(path);
    let write = || -> std::io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        existing.persist(file, path)?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
