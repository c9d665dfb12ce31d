//! Tells a caller that has confused a node's two gRPC addresses which one to use instead.
//!
//! Both ports serve `Query` and `GetStatus`, so such a mistake would otherwise show only later, as a missing
//! RPC or a closed firewall. The check relies on what the caller says about itself. It is not access control.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use flotilla_env::connections::{ADDRESS_METADATA, misdirected};
use flotilla_node_base::options::NodeIdentity;
use flotilla_proto::identity::{FROM_NODE_METADATA, PROTOCOL_METADATA, wrong_port_status};
use futures::future::{Either, ready};
use tonic::service::Routes;

/// Returns the client port's `routes`, which now refuse calls from other nodes.
pub fn refuse_nodes(routes: Routes, identity: &NodeIdentity) -> Routes {
    // The caller is not authenticated yet, so it learns the peer port but not the peer host.
    let node = identity.node;
    let port = identity.peer_address.rsplit(':').next().unwrap_or_default();
    let explanation = format!(
        "is the client address of node {node}, but nodes call each other at their peer addresses; \
         --controllers and --peer-advertise must name the peer port, which is {port} on node {node}"
    );
    refuse_if(routes, explanation, |request| request.headers().contains_key(FROM_NODE_METADATA))
}

/// Wraps the peer port's `routes` so that they refuse `GetStatus` and `Query` from Flotilla's client library.
/// A client makes one of these calls first, so it learns at once that it has the wrong port.
pub fn refuse_clients(routes: Routes, identity: &NodeIdentity) -> Routes {
    let explanation = format!(
        "is the peer address of node {}, which is only for other nodes; put its client address, {}, in \
         --endpoints",
        identity.node, identity.address
    );
    refuse_if(routes, explanation, |request| {
        let headers = request.headers();
        let path = request.uri().path();
        !headers.contains_key(FROM_NODE_METADATA)
            && headers.contains_key(PROTOCOL_METADATA)
            && (path.ends_with("/GetStatus") || path.ends_with("/Query"))
    })
}

/// Refuses the requests for which `is_wrong` is true. `explanation` follows the address that was called.
fn refuse_if(routes: Routes, explanation: String, is_wrong: fn(&Request) -> bool) -> Routes {
    let explanation: Arc<str> = explanation.into();
    let check = move |request: Request, next: Next| {
        if !is_wrong(&request) {
            return Either::Left(next.run(request));
        }
        let address = request.headers().get(ADDRESS_METADATA).and_then(|value| value.to_str().ok());
        let status = wrong_port_status(&format!("{} {explanation}", address.unwrap_or("this")));
        Either::Right(ready(misdirected(status).into_http::<axum::body::Body>()))
    };
    routes.into_axum_router().layer(from_fn(check)).into()
}
