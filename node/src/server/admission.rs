//! The one step between a gRPC listener and the services.
//!
//! The listener has applied the limits of the connection. What remains is decided from the request's headers,
//! in the task of the connection and before any of the body is read.

use flotilla_env::net::{Routes, respond};
use flotilla_gateway::relay::PortRelay;
use flotilla_node_data::NodeContext;
use flotilla_server::Port;

use super::gateway;
use super::wrong_port::WrongPort;

/// Returns what the listener of `port` serves: `services`, to the callers who may use them.
pub fn admit(context: &NodeContext, port: Port, services: Routes) -> Routes {
    let wrong_port = WrongPort::new(port, &context.identity);
    let access = context.access.clone();
    let relay = PortRelay::new(gateway::relay(context), port);
    Routes::from_fn(move |request| {
        if let Some(refusal) = wrong_port.check(&request) {
            return respond(refusal.into_http());
        }
        access.serve(port, request, |request| relay.serve(request, &services))
    })
}
