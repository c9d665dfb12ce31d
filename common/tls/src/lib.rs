//! TLS for all connections between nodes, and between clients and nodes.
//!
//! A [`Tls`] holds the CA certificates that a process trusts and, optionally, its own certificate. The common
//! name of a certificate is its [`Subject`]: `node:3`, or the name of a user.
//!
//! * A dialer accepts only the certificate of a node, and only if it names the host that was dialed. A
//!   request that names its recipient is sent only to the holder of that node's certificate.
//! * A node's dialer also refuses revoked certificates and removed nodes. A node believes what its peers
//!   answer, including access rules, and keeps dialing the addresses in `--controllers` whatever answers
//!   there.
//! * A listener verifies the certificate that a client presents, and adds it to each request as the extension
//!   [`Certificate`]. The peer port demands a node's certificate. This crate authorises nothing else.
//! * [`Tls::watch`] reloads the files when they change. An open connection is closed when the other side's
//!   certificate expires or its CA is no longer trusted.
//! * Each side reports the cause of a failed handshake: a dialer in the status of the call (see
//!   [`is_tls_failure`]), and a node also in its log.

mod accept;
mod certificate;
mod dial;
mod failure;
pub mod pem;
mod signature;
mod stream;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use tokio::time::Instant;

pub use self::accept::{Accepted, ClientAuth};
use self::certificate::IssuerExpiry;
pub use self::certificate::{BACKDATING, Certificate, Subject, new_serial};
pub use self::dial::Dialer;
pub use self::failure::{
    HandshakeFailure, explain_foreign_certificate, is_tls_failure, mentions_tls_failure, warn,
};
pub use self::stream::{Socket, buffered};

/// The name of the CA bundle in a certificates directory.
pub const CA_FILE: &str = "ca.crt";
/// How often [`Tls::watch`] reads the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How long before its certificate expires a process starts to warn, and how often it does.
const EXPIRY_WARNING_MS: u64 = 14 * 24 * 3_600_000;
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// A file with certificates or a key cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {problem}", path.display())]
pub struct TlsError {
    /// The file that could not be used.
    pub path: PathBuf,
    /// What is wrong with it, and the next step.
    pub problem: String,
}

fn unusable(path: &Path, problem: impl ToString) -> TlsError {
    TlsError { path: path.to_owned(), problem: problem.to_string() }
}

/// The trusted CAs and the own certificate of a node or a client. Cheap to clone.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    source: Source,
    loaded: Mutex<Arc<Loaded>>,
    /// The serial numbers and the nodes that the dialer refuses.
    revoked_serials: Mutex<BTreeSet<String>>,
    removed_nodes: Mutex<BTreeSet<u64>>,
    /// Incremented after each change of `loaded` or of what the dialer refuses.
    generation: AtomicU64,
}

/// Where the files are, and what they must contain.
#[derive(Debug)]
struct Source {
    ca_cert: PathBuf,
    /// The own certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
    /// For a node, its id and the hosts that it advertises.
    node: Option<(u64, Vec<ServerName<'static>>)>,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
struct Contents {
    ca_cert: String,
    identity: Option<(String, String)>,
}

/// One version of the files, parsed and checked.
struct Loaded {
    contents: Contents,
    roots: Arc<RootCertStore>,
    identity: Option<(Arc<CertifiedKey>, Certificate)>,
    issuers: IssuerExpiry,
}

impl Tls {
    /// Loads the PEM files of a client: a bundle of one or more CA certificates and, unless the client
    /// authenticates with a token, its certificate and key.
    ///
    /// # Errors
    /// Fails if a file is unreadable or malformed, or if the key does not belong to the certificate.
    pub fn client(ca_cert: &Path, identity: Option<(&Path, &Path)>) -> Result<Self, TlsError> {
        let identity = identity.map(|(cert, key)| (cert.to_owned(), key.to_owned()));
        Self::load(Source { ca_cert: ca_cert.to_owned(), identity, node: None })
    }

    /// Loads the files of node `node` from `dir`: `ca.crt`, and `node-N.crt` and `node-N.key` or else
    /// `node.crt` and `node.key`. `advertised` are the `host:port` addresses at which the node is dialed.
    ///
    /// # Errors
    /// Fails like [`Tls::client`], and also if others would reject the certificate: it is not this node's,
    /// has expired, is not signed by a CA in `ca.crt`, or does not name every advertised host.
    pub fn node(dir: &Path, node: u64, advertised: &[String]) -> Result<Self, TlsError> {
        let own = dir.join(format!("node-{node}.crt"));
        let shared = dir.join("node.crt");
        let cert = if !own.exists() && shared.exists() { shared } else { own };
        let hosts = advertised.iter().map(|address| server_name(address).map_err(|it| unusable(&cert, it)));
        let node = Some((node, hosts.collect::<Result<_, _>>()?));
        let key = cert.with_extension("key");
        Self::load(Source { ca_cert: dir.join(CA_FILE), identity: Some((cert, key)), node })
    }

    fn load(source: Source) -> Result<Self, TlsError> {
        let loaded = Mutex::new(Arc::new(source.parse(source.read()?)?));
        let (revoked_serials, removed_nodes, generation) = Default::default();
        Ok(Self(Arc::new(Shared { source, loaded, revoked_serials, removed_nodes, generation })))
    }

    /// Refuses servers whose certificates have these serial numbers, also on open connections.
    pub fn set_revoked_serials(&self, serials: BTreeSet<String>) {
        self.replace_refused(&self.0.revoked_serials, serials);
    }

    /// Refuses servers that have the certificate of one of these nodes, also on open connections.
    pub fn set_removed_nodes(&self, nodes: BTreeSet<u64>) {
        self.replace_refused(&self.0.removed_nodes, nodes);
    }

    fn replace_refused<T: PartialEq>(&self, current: &Mutex<T>, new: T) {
        let mut current = current.lock();
        if *current != new {
            *current = new;
            self.0.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns whether the dialer refuses a server that has `certificate`.
    fn refuses_server(&self, certificate: &Certificate) -> bool {
        let is_removed = |node| self.0.removed_nodes.lock().contains(&node);
        self.0.revoked_serials.lock().contains(&certificate.serial)
            || matches!(certificate.subject, Subject::Node(node) if is_removed(node))
    }

    /// Returns the own certificate that is in use, if there is one.
    pub fn certificate(&self) -> Option<Certificate> {
        self.loaded().identity.as_ref().map(|(_, certificate)| certificate.clone())
    }

    /// Returns the Unix time in milliseconds at which the first CA on which the own certificate depends
    /// expires, whether it is an intermediate CA or the trusted one.
    pub fn ca_not_after_ms(&self) -> Option<u64> {
        let IssuerExpiry { intermediate_ms, trusted_ms } = self.loaded().issuers;
        intermediate_ms.into_iter().chain(trusted_ms).min()
    }

    /// Returns why nodes refuse the own certificate, if this process knows of a reason.
    pub fn problem(&self) -> Option<String> {
        let own = self.certificate()?;
        let cause = match self.has_expired(now_ms()) {
            true if now_ms() < own.not_after_ms => "depends on an intermediate CA that has expired",
            true => "has expired",
            false if self.0.revoked_serials.lock().contains(&own.serial) => "has been revoked",
            false => return None,
        };
        Some(format!("the certificate of {} {cause}; replace it with `flotilla cert`", own.subject))
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        let loaded = self.0.loaded.lock();
        loaded.identity.as_ref().is_some_and(|(_, own)| now_ms >= own.not_after_ms)
            || loaded.issuers.intermediate_ms.is_some_and(|at_ms| now_ms >= at_ms)
    }

    /// Checks that the files could be loaded now, as they must be at the next start.
    ///
    /// # Errors
    /// Fails in the cases in which loading does.
    pub fn check_files(&self) -> Result<(), TlsError> {
        let contents = self.0.source.read()?;
        if contents == self.loaded().contents { Ok(()) } else { self.0.source.parse(contents).map(drop) }
    }

    /// Reads the files again, and returns whether they have changed. Later calls use new connections.
    ///
    /// # Errors
    /// Fails in the cases in which loading does. The previous certificates then stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let contents = self.0.source.read()?;
        if contents == self.loaded().contents {
            return Ok(false);
        }
        *self.0.loaded.lock() = Arc::new(self.0.source.parse(contents)?);
        self.0.generation.fetch_add(1, Ordering::AcqRel);
        Ok(true)
    }

    /// Calls [`Tls::reload`] every second and logs the outcome, and warns before the own certificate expires.
    /// It never returns.
    pub async fn watch(self) {
        let mut last_error = None;
        let mut warned_at = None::<Instant>;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let tls = self.clone();
            let Ok(reloaded) = tokio::task::spawn_blocking(move || tls.reload()).await else { continue };
            let own = self.certificate();
            match &reloaded {
                Ok(true) => {
                    let serial = own.as_ref().map(|own| own.serial.as_str());
                    tracing::info!(serial, "reloaded the certificates");
                }
                // A certificate and its key are replaced one after the other, so the first error is no news.
                Err(error) if last_error.as_ref() == Some(error) => {
                    failure::warn(&format!("{error}; the previous certificates stay in use"), None);
                }
                _ => {}
            }
            last_error = reloaded.err();
            let Some(own) = own else { continue };
            let (expiring, end_ms) = match self.ca_not_after_ms() {
                Some(ca_ms) if ca_ms < own.not_after_ms => ("a CA in the certificate chain", ca_ms),
                _ => ("the certificate", own.not_after_ms),
            };
            if end_ms < now_ms() + EXPIRY_WARNING_MS
                && warned_at.is_none_or(|at| at.elapsed() >= EXPIRY_WARNING_INTERVAL)
            {
                warned_at = Some(Instant::now());
                let subject = own.subject;
                let end = failure::format_time(end_ms / 1000);
                tracing::warn!(
                    event = "certificate_expiring",
                    "{expiring} of {subject} is valid only until {end}; renew it"
                );
            }
        }
    }

    fn loaded(&self) -> Arc<Loaded> {
        self.0.loaded.lock().clone()
    }

    /// Returns a number that grows whenever the certificates or the refused servers change. Read it before
    /// using them, so that a change in between is noticed later.
    pub fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }

    fn ca_cert(&self) -> &Path {
        &self.0.source.ca_cert
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Tls").field(&self.0.source).finish()
    }
}

impl Source {
    fn read(&self) -> Result<Contents, TlsError> {
        let ca_cert = pem::read(&self.ca_cert)?;
        let identity = match &self.identity {
            Some((cert, key)) => Some((pem::read(cert)?, pem::read(key)?)),
            None => None,
        };
        Ok(Contents { ca_cert, identity })
    }

    fn parse(&self, contents: Contents) -> Result<Loaded, TlsError> {
        let describe = |error| failure::describe_own(&error, &self.ca_cert);
        let mut roots = RootCertStore::empty();
        let trusted =
            pem::certificates(&contents.ca_cert).map_err(|problem| unusable(&self.ca_cert, problem))?;
        for ca in &trusted {
            roots.add(ca.clone()).map_err(|error| unusable(&self.ca_cert, describe(error)))?;
        }
        let mut loaded =
            Loaded { contents, roots: Arc::new(roots), identity: None, issuers: IssuerExpiry::default() };
        if let (Some((cert_path, key_path)), Some((cert, key))) = (&self.identity, &loaded.contents.identity)
        {
            let chain = pem::certificates(cert).map_err(|problem| unusable(cert_path, problem))?;
            let own = Certificate::from_der(&chain[0]).map_err(|problem| unusable(cert_path, problem))?;
            self.check_node(&loaded, &chain, &own).map_err(|problem| unusable(cert_path, problem))?;
            loaded.issuers = IssuerExpiry::of(&chain, &trusted);
            let key = pem::signing_key(key).map_err(|problem| unusable(key_path, problem))?;
            let key = CertifiedKey::new(chain, key);
            key.keys_match().map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => {
                    unusable(key_path, format!("it is not the key of {}", cert_path.display()))
                }
                error => unusable(cert_path, describe(error)),
            })?;
            loaded.identity = Some((Arc::new(key), own));
        }
        Ok(loaded)
    }

    /// Checks a node's own certificate as its peers and clients will.
    fn check_node(
        &self,
        loaded: &Loaded,
        chain: &[CertificateDer<'_>],
        own: &Certificate,
    ) -> Result<(), String> {
        let Some((node, hosts)) = &self.node else { return Ok(()) };
        if own.subject != Subject::Node(*node) {
            let subject = &own.subject;
            return Err(format!(
                "it is the certificate of {subject}, not of node {node}; create one with `flotilla cert \
                 create-node {node}`"
            ));
        }
        let mut uses = hosts.iter().map(Some).chain([None]);
        uses.try_for_each(|host| loaded.verify(chain, host))
            .map_err(|error| failure::describe_own(&error, &self.ca_cert))
    }
}

impl Loaded {
    fn server_verifier(&self) -> Arc<WebPkiServerVerifier> {
        let builder = WebPkiServerVerifier::builder_with_provider(self.roots.clone(), PROVIDER.clone());
        builder.build().expect("there is at least one CA")
    }

    fn client_verifier(&self, auth: ClientAuth) -> Arc<dyn ClientCertVerifier> {
        let builder = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), PROVIDER.clone());
        let builder = if auth == ClientAuth::Required { builder } else { builder.allow_unauthenticated() };
        builder.build().expect("there is at least one CA")
    }

    /// Verifies `chain` as that of a server on `host`, or as that of a client if there is no host.
    fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        host: Option<&ServerName<'_>>,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::now();
        match host {
            Some(host) => {
                self.server_verifier().verify_server_cert(leaf, intermediates, host, &[], now).map(drop)
            }
            None => self
                .client_verifier(ClientAuth::Required)
                .verify_client_cert(leaf, intermediates, now)
                .map(drop),
        }
    }
}

/// Returns the Unix time in milliseconds. Like rustls, this crate uses the operating system's clock.
fn now_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the name that the certificate of the server at `address` (`host:port`) must contain.
fn server_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned())
        .map_err(|_| format!("a certificate cannot name {host:?}, which is not a DNS name or an IP address"))
}
