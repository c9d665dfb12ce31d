//! The gateway: APIs for clients that know nothing of shards, groups and leaders. Every node runs one.
//!
//! ```text
//!   gRPC (flotilla.v1.Kv)    HTTP (/v1/kv)    Redis and etcd (their own crates)
//!             \               /________________/
//!                  Gateway            permissions, deadlines, per-connection limits
//!             /       |       \
//!         small     large     watch           flotilla-client: routing, retries, write ids
//!             \       |       /
//!               GatewayNetwork        this node: in process; other nodes: their peer ports
//! ```
//!
//! [`Gateway`] offers the operations, whose requests and responses are the messages of `flotilla.proto`. The
//! protocols only translate to them. The gateway holds no replicated state. Its clients act as the node, so
//! every operation checks the caller's permissions itself.
//!
//! # Sharing the clients
//!
//! A leader sees all users of one gateway as one connection, so its own per-connection limits cannot keep
//! them apart. The gateway does that, using the [`ClientQuota`](flotilla_server::quota::ClientQuota) of each
//! user's connection:
//!
//! * A connection takes only a part of a client's lanes and permits. Its further calls wait.
//! * Large requests and scans have their own client, and with it their own streams and TCP connections, so
//!   no small request queues behind one. The size of a get is not known in advance. The small client
//!   therefore asks the leader to refuse a large value, and the large client then fetches it.
//! * Watches have a third client, because their polls stay in flight for seconds.
//! * The holders of a [`KeyReservation`] have a fourth, so that they never queue behind the writes that wait
//!   for them.
//! * Requests in progress, unsent replies and what a scan or a watch buffers count against the connection's
//!   memory.

mod call;
mod error;
mod gateway;
mod grpc;
pub mod http;
mod key_sets;
mod keyspaces;
mod large_keys;
mod load;
mod lock;
mod network;
mod operations;
mod poll_key;
mod prefix;
mod recipients;
pub mod relay;
mod scan;
#[cfg(test)]
mod tests;
mod translate;
mod watch;

pub use call::{Call, TIMEOUT_DEFAULT};
pub use error::{ERROR_DESCRIPTORS, Error, Reason};
pub use gateway::{Gateway, GatewayMetrics, GatewayOptions, Size};
pub use grpc::KvService;
pub use key_sets::KeySetReader;
pub use load::KeyReservation;
pub use operations::Memory;
pub use scan::Scan;
pub use watch::RangeIndex;
