//! What all listeners of a node share: connection limits, quotas, access control and request metrics.
//!
//! ```text
//!   accept, owner, tls                           connection limits, handshakes, one quota per connection
//!        |
//!   grpc_server, http_server, redis_listener     one for each protocol; the etcd port uses the first two
//!        |
//!      auth                                      who is the caller, and may it make this call?
//!        |
//!   the handlers of the gateway and the node     check keys, wait for the quota, record metrics
//! ```

mod accept;
pub mod auth;
mod coalesce;
pub mod fence;
pub mod grpc_server;
pub mod grpc_timeout;
mod gzip;
pub mod http_server;
pub mod metrics;
mod owner;
pub mod quota;
pub mod redis_listener;
mod refusal;
mod request_memory;
mod short_calls;
mod tls;

/// A node's listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// The gRPC port for clients.
    Client,
    /// The gRPC port for other nodes. With access control, it admits only node certificates. Otherwise any
    /// caller that reaches it counts as a node.
    Peer,
    /// The HTTP port.
    Http,
    /// The Redis port.
    Redis,
    /// The etcd port, which serves gRPC and HTTP/1.1.
    Etcd,
}
