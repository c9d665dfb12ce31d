//! Decides whether a node runs with TLS and access control, and refuses to expose an open node by accident.
//!
//! A data directory records in an empty file, which needs no free block, whether it has ever been served with
//! TLS. Release 0.2.0 and its predecessor wrote no such file, so their directories are judged by what is
//! in and beside them.

use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use flotilla_env::tls::Tls;
use flotilla_node::{NodeOptions, holds_access_rules};

use crate::exit;

/// Marks a data directory that a node has served with TLS. No command removes it.
const SECURED_FILE: &str = "secured";
/// Marks a data directory that is known to have been open, unless it also has [`SECURED_FILE`].
const OPEN_FILE: &str = "unsecured";

/// Returns the node's certificates, or `None` if it runs open. `options` must have been validated.
pub fn load(options: &NodeOptions, certs_dir: Option<&Path>, insecure: bool) -> Result<Option<Tls>> {
    let peer_listen = options.peer_listen_address().unwrap_or(options.listen);
    match (certs_dir, insecure) {
        (Some(_), true) => Err(exit::usage_error(
            "--certs-dir and --insecure contradict each other; remove --insecure to run with TLS",
        )),
        (Some(dir), false) => {
            let (address, peer_address) = options.advertised(options.listen, peer_listen);
            let tls = Tls::node(dir, options.node.get(), &[address, peer_address]);
            tls.map(Some).map_err(|error| exit::usage_error(error.to_string()))
        }
        (None, true) => Ok(None),
        (None, false) => {
            let listeners = [
                ("--listen", Some(options.listen)),
                ("--peer-listen", Some(peer_listen)),
                ("--http", options.http),
                ("--redis", options.redis),
                ("--etcd", options.etcd),
            ];
            let mut listeners = listeners.into_iter().filter_map(|(flag, address)| Some((flag, address?)));
            match listeners.find(|(_, address)| !address.ip().to_canonical().is_loopback()) {
                None => check_not_secured(options).map(|()| None),
                Some((flag, address)) => Err(exit::usage_error(format!(
                    "{flag} {address} is not a loopback address, and without TLS anyone who reaches it can \
                     read, change and destroy all data; set --certs-dir (see `flotilla cert --help`), or \
                     pass --insecure to accept that"
                ))),
            }
        }
    }
}

fn check_not_secured(options: &NodeOptions) -> Result<()> {
    let Some(evidence) = find_evidence(&options.dir, options.node.get()) else { return Ok(()) };
    Err(exit::usage_error(format!(
        "the data directory {} {evidence}, and without TLS anyone who reaches this node could read and change \
         its data; set --certs-dir, or pass --insecure to accept that",
        options.dir.display()
    )))
}

/// Returns why `dir`, the data directory of `node`, counts as secured, if it does.
fn find_evidence(dir: &Path, node: u64) -> Option<String> {
    if dir.join(SECURED_FILE).exists() {
        return Some("belongs to a secure node".to_owned());
    }
    if dir.join(OPEN_FILE).exists() || !is_in_use(dir) {
        return None;
    }
    if holds_access_rules(dir) {
        return Some("is from an earlier release and has users or roles, so it counts as secured".to_owned());
    }
    // The image and `flotilla up --secure` keep the certificates beside the data, and the package in /etc.
    let dir = dir.canonicalize().ok()?;
    let packaged = dir.starts_with("/var/lib/flotilla").then_some(Path::new("/etc/flotilla"));
    let places = dir.ancestors().skip(1).take(2).chain(packaged);
    let mut certificates = places.map(|place| place.join(format!("certs/node-{node}.crt")));
    let certificate = certificates.find(|path| path.exists())?;
    Some(format!(
        "is from an earlier release and its node has the certificate {}, so it counts as secured",
        certificate.display()
    ))
}

/// Returns whether a node has created its files in `dir`.
pub fn is_in_use(dir: &Path) -> bool {
    dir.join("identity").exists()
}

/// Records how `node` serves its data directory `dir`. Call it once the node has started, so that a start
/// that fails changes nothing. `is_new` says that this start has created the directory. A failure is logged,
/// because a full disk must not keep the node down.
pub fn record(dir: &Path, node: u64, is_new: bool, tls: Option<&Tls>) {
    let name = match tls {
        Some(_) => SECURED_FILE,
        None if is_new || find_evidence(dir, node).is_none() => OPEN_FILE,
        None => return,
    };
    if let Err(error) = create_marker(dir, name) {
        tracing::warn!(%error, "cannot create the file {name} in the data directory; the next start tries again");
    }
}

/// Records that the data directory `dir` of an earlier release was open, whatever it holds. It does not
/// affect a directory that is new or recorded as secured.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn record_as_open(dir: &Path) -> Result<()> {
    if !is_in_use(dir) {
        return Ok(());
    }
    create_marker(dir, OPEN_FILE).with_context(|| format!("cannot write to {}", dir.display()))
}

fn create_marker(dir: &Path, name: &str) -> io::Result<()> {
    if !dir.join(name).exists() {
        File::create(dir.join(name))?;
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}
