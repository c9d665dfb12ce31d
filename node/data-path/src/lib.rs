//! A node's data path: its replicas, the reads and writes of clients, and shard moves.
//!
//! ```text
//!              gRPC                                         other nodes
//!   clients ---------> kv -----> replica (Group<M>) <--------------------- Raft
//!                                   |     ^
//!                        actions()  v     |  propose(resolve(outcome))
//!                                 reconciler ---> actions ----> the controller, other groups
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
//! | module | purpose |
//! |---|---|
//! | [`kv`] | clients' reads, writes, transactions and watches |
//! | [`replica`] | opens and removes replicas, changes Raft membership, runs the reconciler |
//! | `actions` | executes the actions of a shard group's leader |
//! | [`shard_move`] | moves shards between groups |
//! | [`disk`] | watches the free space, reclaims the space of deleted data, scrubs, detects stalls |
//! | [`status`] | the node's status and readiness |
//! | [`load`] | measures the load and the busiest keys of each shard, and the CPU use |
//! | `clock` | reports clock jumps and resets the shards' time |
//!
//! The services and tasks of all node crates share one [`NodeContext`]. An `async fn` is compiled again in
//! each crate that awaits it, so the large ones that other crates call return boxed futures.

mod actions;
mod clock;
pub mod code_probe;
mod context;
pub mod disk;
pub mod identity_check;
pub mod kv;
pub mod load;
pub mod replica;
pub mod shard_move;
pub mod status;

pub use context::NodeContext;

/// The backoff between attempts of a node's background work.
pub const BACKOFF: flotilla_env::Backoff =
    flotilla_env::Backoff::new(std::time::Duration::from_millis(10), std::time::Duration::from_millis(500));
