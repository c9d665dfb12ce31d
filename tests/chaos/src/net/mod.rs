//! The network between the nodes, and between the nodes and the clients.
//!
//! ```text
//!   node 1 --> proxy --> peer port of node 2
//!   client --> proxy --> client port or Redis port of node 2
//! ```
//!
//! Every node advertises the addresses of its TCP proxies, so all peer and client traffic passes through one.
//! The proxy applies the fault of the connection's directed link ([`link_faults`]). Only clients call a
//! client port, and the proxy of a peer port identifies the sending node.
//!
//! If the host allows it, each node runs in its own network namespace ([`netns`]). The source address then
//! identifies the sender, and iptables rules can drop packets ([`filter`]). Otherwise all nodes run on
//! loopback, and the proxy identifies the sender by the process that owns its socket ([`peer_process`]).

pub(crate) mod filter;
pub(crate) mod link_faults;
pub(crate) mod netns;
pub(crate) mod network;
mod peer_process;
pub(crate) mod proxy;

/// The id that stands for all clients as one end of a link. Node ids start at 1.
pub(crate) const CLIENTS: u64 = 0;
