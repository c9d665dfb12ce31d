//! Refuses gRPC requests that were meant for another cluster or node, so that their sender resolves the
//! address again (see [`flotilla_env::connections`]).

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use flotilla_env::connections::{ADDRESS_METADATA, NODE_METADATA, misdirected};
use flotilla_env::net::{GrpcServer, ResponseFuture, respond};
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_base::options::NodeIdentity;
use flotilla_proto::identity::{
    BOOTSTRAP_METADATA, CLUSTER_METADATA, PROTOCOL_METADATA, Rejection, check_protocol, format_bootstrap_id,
    other_bootstrap_status,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::server::NamedService;
use tower::Service;

use crate::NodeContext;

/// Puts a generated gRPC server behind the node's [`IdentityCheck`], and limits its messages to `$bytes_max`.
#[macro_export]
macro_rules! checked_service {
    ($context:expr, $server:expr, $bytes_max:expr) => {{
        let server = $server.max_decoding_message_size($bytes_max).max_encoding_message_size($bytes_max);
        $context.check_identity($crate::identity_check::Callers::NotForeign, server)
    }};
}

impl NodeContext {
    /// Puts `service` behind this node's [`IdentityCheck`].
    pub fn check_identity<S>(self: &Arc<Self>, callers: Callers, service: S) -> IdentityCheck<S> {
        IdentityCheck { context: self.clone(), callers, service }
    }
}

/// Rejects requests that are meant for another cluster or node, or have an incompatible protocol version. A
/// request without this metadata is accepted, so that grpcurl and load balancers need not send it.
#[derive(Clone)]
pub struct IdentityCheck<S> {
    context: Arc<NodeContext>,
    callers: Callers,
    service: S,
}

/// The bootstraps whose requests a service accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Only the node's own. Raft's streams are checked once, so none may open before the node has one.
    Own,
    /// The node's own, or any while it has none.
    NotForeign,
    /// All, so that nodes can find out who answers at an address.
    Any,
}

impl<S: NamedService> NamedService for IdentityCheck<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: GrpcServer> Service<Request<Body>> for IdentityCheck<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        match check(&self.context, self.callers, request.headers()) {
            Ok(()) => self.service.call(request),
            Err(refusal) => respond(refusal.into_http()),
        }
    }
}

fn check(context: &NodeContext, callers: Callers, metadata: &HeaderMap) -> Result<(), Status> {
    if let Some(protocol) = metadata.get(PROTOCOL_METADATA) {
        let number = protocol.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or(u32::MAX);
        check_protocol(number)?;
    }
    let NodeContext { identity, topology, .. } = context;
    if let Some(requested) = metadata.get(CLUSTER_METADATA) {
        let requested = requested.to_str().unwrap_or("(not text)");
        let own = identity.cluster.to_string();
        if requested != own {
            let message =
                format!("wrong cluster: this node belongs to {own}, the request is for {requested}");
            return Err(misdirected(Rejection::WrongCluster.mark(Status::failed_precondition(message))));
        }
    }
    if let Some(requested) = metadata.get(BOOTSTRAP_METADATA) {
        match (callers, topology.bootstrap().id()) {
            (Callers::Any, _) | (Callers::NotForeign, 0) => {}
            (Callers::Own, 0) => return Err(Status::unavailable("this node is not initialised yet")),
            (_, own) if *requested == format_bootstrap_id(own) => {}
            (_, own) => return Err(misdirected(other_bootstrap_status(own))),
        }
    }
    check_recipient(metadata, identity, topology)
}

/// Checks that a request is for this node.
///
/// A request is for another node if it names that node, or if it was sent to an address that the registry
/// has for that node. Any other address is accepted, because clients may use aliases and load balancers.
///
/// # Errors
/// Returns `Unavailable`, marked as misdirected.
fn check_recipient(metadata: &HeaderMap, identity: &NodeIdentity, topology: &Topology) -> Result<(), Status> {
    let text = |name: &str| metadata.get(name).and_then(|value| value.to_str().ok());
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
