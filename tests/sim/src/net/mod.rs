//! The simulated network. It replaces HTTP/2 and carries the encoded frames of real gRPC calls.
//!
//! ```text
//!   caller --HostNetwork::connect--(request frames, delayed)--> Routes of the server at that address
//!          <-----------------------(response frames, delayed)--
//! ```
//!
//! * Each ordered pair of hosts is a *link*, which can be blocked or degraded on its own. Latency has a heavy
//!   tail.
//! * A unary call may lose its request, lose its reply after the server has acted, or be delivered twice.
//!   Calls are freely reordered.
//! * A stream delivers its frames in order and without loss until it is reset. A blocked link holds the
//!   frames back, and a call that stays blocked is reset: usually after a keep-alive timeout, sometimes much
//!   later. After a partition heals, each direction of each call resumes after its own retransmission delay.
//! * A paused node that resumes reads the frames that have reached it, even if their stream was reset since.
//! * Because streams never duplicate a frame, [`WriteCapture`] keeps acknowledged client writes so that they
//!   can be replayed. A request with steps of transactions may be delivered twice, like a unary one.
//! * A Redis connection is a stream of bytes, which arrive in segments of random sizes.
//! * Two hosts' names can be swapped. A connection opened meanwhile stays with the wrong host afterwards.
//! * A crashed node is *detached*: no frame to or from that incarnation is delivered. Its peers see a
//!   connection reset at once after a kill, and only after a timeout following a power cut.
//! * A link's bandwidth can be limited. Large frames then arrive in chunks, the calls share the link equally,
//!   and unary calls are delivered like streams.
//!
//! Not modelled: socket buffers otherwise, and the flow control window that the calls of one connection
//! share.

mod bandwidth;
mod byte_stream;
mod call;
mod endpoint;
mod link_faults;
mod message_log;
mod receive;
mod state;
mod streaming;
mod write_capture;

use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};

pub(crate) use byte_stream::ByteStream;
pub use endpoint::HostNetwork;
pub use link_faults::LinkFaults;
pub use message_log::{MessageLog, Traffic};
pub use state::{NetCounters, SimNet};
pub use write_capture::WriteCapture;

/// The id of a host. A node's host has the node's id, and clients start at [`FIRST_CLIENT_HOST`].
pub type HostId = u64;

/// The host id of client 0.
pub const FIRST_CLIENT_HOST: HostId = 1000;

/// The port below those of [`forwarded_address`].
const FORWARDED_PORT_BASE: u16 = 60_000;

/// Returns the client address of a node.
pub fn address(node: HostId) -> String {
    format!("{}:7100", ip(node))
}

/// Returns the peer address of a node, which is the default for its client address.
pub fn peer_address(node: HostId) -> String {
    format!("{}:7400", ip(node))
}

/// Returns the address of a node's etcd API.
pub fn etcd_address(node: HostId) -> String {
    format!("{}:7501", ip(node))
}

/// Returns a connection from the host of `env` to `address`, for a gRPC stub.
pub fn connect(env: &Environment, address: &str) -> GrpcService {
    env.network.connect(address, ConnectionClass::Client).expect("a node's address is valid")
}

/// Returns the client address that a node of a later cluster advertises. Each cluster has its own network
/// with the same addresses, so the port says which one is meant, as with port forwarding.
pub(crate) fn forwarded_address(node: HostId, cluster_number: u16) -> String {
    format!("{}:{}", ip(node), FORWARDED_PORT_BASE + cluster_number)
}

/// Returns the network and the address that a host of `net` reaches at `address`.
fn forward(net: &Arc<SimNet>, address: &str) -> (Arc<SimNet>, String) {
    let parse = |(ip, port): (&str, &str)| {
        Some((format!("{ip}:7100"), port.parse::<u16>().ok()?.checked_sub(FORWARDED_PORT_BASE)?))
    };
    let Some((address, number)) = address.rsplit_once(':').and_then(parse) else {
        return (net.clone(), address.to_owned());
    };
    let mut net = net;
    while let Some((_, next)) = net.next_cluster.get().filter(|(next_number, _)| *next_number <= number) {
        net = next;
    }
    (net.clone(), address)
}

fn ip(node: HostId) -> String {
    format!("10.0.{}.{}", node / 250, node % 250 + 1)
}
