//! Tells a caller that has confused a node's addresses which one to use instead.
//!
//! The client port and the peer port both serve `Query` and `GetStatus`, so such a mistake would otherwise
//! show only later, as a missing RPC or a closed firewall. The check relies on what the caller says about
//! itself. It is not access control.

use axum::http::Request;
use flotilla_env::connections::{ADDRESS_METADATA, misdirected};
use flotilla_node_base::options::NodeIdentity;
use flotilla_proto::identity::{FROM_NODE_METADATA, PROTOCOL_METADATA, wrong_port_status};
use flotilla_server::Port;
use tonic::Status;
use tonic::body::Body;

/// Tells an etcd client at another port where to go. It is not authenticated, so it learns only the port.
pub fn etcd_advice(identity: &NodeIdentity) -> String {
    match identity.etcd_address.rsplit_once(':') {
        Some((_, port)) => format!("node {} serves the etcd API on port {port}", identity.node),
        None => format!("node {} does not serve the etcd API; start it with --etcd IP:PORT", identity.node),
    }
}

/// The check of one gRPC port.
pub struct WrongPort {
    port: Port,
    /// Follows the address that was called.
    explanation: String,
    etcd_advice: String,
}

impl WrongPort {
    pub fn new(port: Port, identity: &NodeIdentity) -> Self {
        let node = identity.node;
        let explanation = if port == Port::Peer {
            format!(
                "is the peer address of node {node}, which is only for other nodes; put its client address, \
                 {}, in --endpoints",
                identity.address
            )
        } else if port == Port::Etcd {
            let port = identity.address.rsplit(':').next().unwrap_or_default();
            format!(
                "is the etcd address of node {node}; put its client address, with port {port}, in --endpoints"
            )
        } else {
            // The caller is not authenticated yet, so it learns the peer port but not the peer host.
            let port = identity.peer_address.rsplit(':').next().unwrap_or_default();
            format!(
                "is the client address of node {node}, but nodes call each other at their peer addresses; \
                 --controllers and --peer-advertise must name the peer port, which is {port} on node {node}"
            )
        };
        Self { port, explanation, etcd_advice: etcd_advice(identity) }
    }

    /// Returns the refusal of a node's call to the client port, or of a `GetStatus` or `Query` that
    /// Flotilla's client library has sent to the peer port. A client makes one of these calls first, so it
    /// learns at once that it has the wrong port. Each API is also refused on the ports of the other.
    pub fn check(&self, request: &Request<Body>) -> Option<Status> {
        let headers = request.headers();
        let path = request.uri().path();
        if self.port != Port::Etcd && path.starts_with("/etcdserverpb.") {
            return Some(wrong_port_status(&self.etcd_advice));
        }
        let is_from_node = headers.contains_key(FROM_NODE_METADATA);
        let is_wrong = match self.port {
            Port::Peer => {
                !is_from_node
                    && headers.contains_key(PROTOCOL_METADATA)
                    && (path.ends_with("/GetStatus") || path.ends_with("/Query"))
            }
            Port::Etcd => path.starts_with("/flotilla."),
            _ => is_from_node,
        };
        is_wrong.then(|| {
            let address = headers.get(ADDRESS_METADATA).and_then(|value| value.to_str().ok());
            misdirected(wrong_port_status(&format!("{} {}", address.unwrap_or("this"), self.explanation)))
        })
    }
}
