//! The server process. A node hosts replicas of the controller and of shard groups.
//!
//! ```text
//!              gRPC                                         other nodes
//!   clients ---------> kv -----> replica (Group<M>) <--------------------- Raft
//!                                   |     ^
//!                        actions()  v     |  propose(resolve(outcome))
//!                                 reconciler --> shard_move --> the controller, other groups
//!                                   ^
//!                    topology (config, registry) <-- watch <-- the controller
//! ```
//!
//! The controller (Raft group 0) stores the *topology*: numbered configs that assign each shard to a
//! group, and the registry that places each group's replicas on nodes. A node registers with the controller,
//! watches the topology, and opens the replicas that the registry places on its disk. All of them share one
//! Raft log. A node has two gRPC ports: clients call its *client address*, and nodes its *peer address*.
//!
//! The replicated state machines do no I/O. When a group needs some, for example to fetch the next
//! config or a chunk of an incoming shard, its state machine lists an *action*. The reconciler on the
//! group's leader executes the action and proposes the outcome. Actions are derived from replicated state, so
//! a new leader resumes the work without any recovery code.
//!
//! There is one module per feature, and each contains its own gRPC service:
//!
//! | module | purpose |
//! |---|---|
//! | `server` | the gRPC and HTTP listeners, health and status |
//! | `metrics` | the Prometheus metrics |
//! | [`logging`] | the log: its filter, rate limit, formats and history |
//! | `kv` | clients' reads, writes and transactions |
//! | `controller` | the controller's service and client, the topology cache, bootstrap and registration |
//! | `replica` | opens and removes replicas, changes Raft membership, runs the reconciler |
//! | `disk` | watches the free space, reclaims the space of deleted data, scrubs, detects stalls |
//! | `shard_move` | moves shards between groups |
//! | `scheduler` | on the controller's leader: repairs groups and balances replicas, leaders and shards |
//! | `clock` | reports clock jumps and resets the shards' time |
//! | `cloud_migration` | dumps the cluster to an object store, and restores it |
//! | `links` | finds broken links to other nodes, and relays calls around them |
//! | [`recovery`] | recovers from a lost quorum |
//!
//! [`Node`] creates all of them and gives each service or task the handles that it needs. There is no shared
//! context object.
//!
//! Three rules hold throughout. Only the state machines decide about data and ownership. The clock,
//! randomness, tasks and the network come from the [`Environment`](flotilla_env::Environment). Every queue
//! and every wait is bounded.

mod clock;
mod cloud_migration;
pub mod code_probe;
mod controller;
mod disk;
mod error;
mod kv;
mod limits;
mod links;
pub mod logging;
mod metrics;
mod node;
mod options;
pub mod recovery;
mod replica;
mod scheduler;
mod server;
mod shard_move;
#[cfg(test)]
mod tests;

pub use controller::topology::{TopologySnapshot, decode as decode_topology, encode as encode_topology};
pub use error::{NodeError, error_chain};
pub use limits::{OpenFilesError, by_name as budgets};
pub use node::Node;
pub use options::{NodeOptions, NodeSettings, OptionsError, PEER_PORT_OFFSET};
pub use replica::Replicas;

/// The backoff between attempts of a node's background work.
const BACKOFF: flotilla_env::Backoff =
    flotilla_env::Backoff::new(std::time::Duration::from_millis(10), std::time::Duration::from_millis(500));
