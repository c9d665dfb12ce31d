//! The server process. A node hosts replicas of the controller and of shard groups.
//!
//! It consists of six crates, each of which uses only those below it:
//!
//! | crate | directory | purpose |
//! |---|---|---|
//! | `flotilla-node` | `node` | startup and shutdown ([`Node`]), listeners, exports, metrics, [`logging`] |
//! | [`flotilla_node_control`] | `node/control-plane` | the controller's service, the scheduler, recovery |
//! | [`flotilla_node_backup`] | `node/backup` | backups, restores and cutovers |
//! | `flotilla_backup_rows` | `node/backup/rows` | their work for each row |
//! | [`flotilla_node_data`] | `node/data-path` | replicas, clients' reads and writes, shard moves |
//! | [`flotilla_node_base`] | `node/base` | options, errors, the controller's client and the topology cache |
//!
//! Start with the data path, which explains how a node works. The control plane and the backups are on the
//! path of no read or write, so `make up` does not optimise them.
//!
//! Three rules hold throughout. Only the state machines decide about data and ownership. The clock,
//! randomness, tasks and the network come from the [`Environment`](flotilla_env::Environment). Every queue
//! and every wait is bounded.

mod export;
mod keyspaces;
pub mod logging;
mod metrics;
mod node;
mod server;

pub use flotilla_node_base::controller::holds_access_rules;
pub use flotilla_node_base::controller::topology::{decode as decode_topology, encode as encode_topology};
pub use flotilla_node_base::error::{NodeError, error_chain};
pub use flotilla_node_base::limits::by_name as budgets;
pub use flotilla_node_base::options::{NodeOptions, NodeSettings, OptionsError, PEER_PORT_OFFSET};
pub use flotilla_node_control::recovery;
pub use flotilla_node_data::code_probe;
pub use flotilla_node_data::load;
pub use node::Node;
