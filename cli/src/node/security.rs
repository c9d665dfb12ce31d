//! Decides whether a node runs with TLS and access control, and refuses to expose an open node by accident.

use std::path::Path;

use anyhow::Result;
use flotilla_env::tls::Tls;
use flotilla_node::NodeOptions;

use crate::exit;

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
            ];
            let mut listeners = listeners.into_iter().filter_map(|(flag, address)| Some((flag, address?)));
            match listeners.find(|(_, address)| !address.ip().to_canonical().is_loopback()) {
                None => Ok(None),
                Some((flag, address)) => Err(exit::usage_error(format!(
                    "{flag} {address} is not a loopback address, and without TLS anyone who reaches it can \
                     read, change and destroy all data; set --certs-dir (see `flotilla cert --help`), or \
                     pass --insecure to accept that"
                ))),
            }
        }
    }
}
