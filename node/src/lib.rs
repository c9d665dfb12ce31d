//! The server process. A node hosts replicas of the controller and of shard groups.
//!
//! It consists of four crates, each of which uses only those below it:
//!
//! | crate | directory | purpose |
//! |---|---|---|
//! | `flotilla-node` | `node` | startup and shutdown ([`Node`]), the listeners, metrics and [`logging`] |
//! | [`flotilla_node_control`] | `node/control-plane` | the controller's service, the scheduler, recovery |
//! | [`flotilla_node_backup`] | `node/backup` | backups, restores and cutovers |
//! | [`flotilla_node_data`] | `node/data-path` | replicas, clients' reads and writes, shard moves |
//!
//! Start with the last one, which explains how a node works. The two in the middle are on the path of no read
//! or write, so `make up` does not optimise them.
//!
//! Three rules hold throughout. Only the state machines decide about data and ownership. The clock,
//! randomness, tasks and the network come from the [`Environment`](flotilla_env::Environment). Every queue
//! and every wait is bounded.

pub mod logging;
mod metrics;
mod node;
mod server;

pub use flotilla_node_control::recovery;
pub use flotilla_node_data::code_probe;
pub use flotilla_node_data::controller::topology::{decode as decode_topology, encode as encode_topology};
pub use flotilla_node_data::error::{NodeError, error_chain};
pub use flotilla_node_data::limits::by_name as budgets;
pub use flotilla_node_data::load;
pub use flotilla_node_data::options::{NodeOptions, NodeSettings, OptionsError, PEER_PORT_OFFSET};
pub use node::Node;
