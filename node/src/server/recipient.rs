//! Refuses requests that were meant for another node, so that their sender resolves the address again (see
//! [`flotilla_env::connections`]).

use flotilla_env::connections::{ADDRESS_METADATA, NODE_METADATA, misdirected};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::controller::topology::Topology;
use crate::options::NodeIdentity;

/// Checks that a request is for this node.
///
/// A request is for another node if it names that node, or if it was sent to an address that the registry
/// has for that node. Any other address is accepted, because clients may use aliases and load balancers.
///
/// # Errors
/// Returns `Unavailable`, marked as misdirected.
pub fn check(metadata: &MetadataMap, identity: &NodeIdentity, topology: &Topology) -> Result<(), Status> {
    let text = |name| metadata.get(name).and_then(|value| value.to_str().ok());
    // This node may have taken over the address of a node that is gone. The name is right then.
    let is_own = |address: &str| address == identity.address || address == identity.peer_address;
    let Some(address) = text(ADDRESS_METADATA).filter(|address| !is_own(address)) else {
        return Ok(());
    };
    let registered = || {
        let cached = topology.current();
        let mut nodes = cached.registry.nodes.iter().filter(|record| record.addresses().contains(&address));
        let first = nodes.clone().next()?.node;
        Some(nodes.find(|record| record.node == identity.node.get()).map_or(first, |record| record.node))
    };
    match text(NODE_METADATA).and_then(|node| node.parse().ok()).or_else(registered) {
        Some(expected) if expected != identity.node.get() => Err(misdirected(Status::unavailable(format!(
            "wrong node: {address} is the address of node {expected}, but node {} answered; check the name's \
             DNS record and any port forwarding",
            identity.node
        )))),
        _ => Ok(()),
    }
}
