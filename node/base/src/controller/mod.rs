//! What every node needs from the controller: a client, and caches of its state.
//!
//! The controller is Raft group 0. Its state machine (`flotilla_shardctrler`) holds the numbered
//! configs and the registry of nodes and groups, which together are the *topology*. Only some nodes
//! host a controller replica, but every node needs the topology to route requests and to open its replicas.
//!
//! * `client`: calls to the controller's leader on other nodes.
//! * `topology`: the cached config, registry and access rules. `access_file` keeps the rules on the disk.
//! * `job_cache`: the cached cloud migration jobs.
//! * `bootstrap_id` keeps two clusters with the same cluster id apart.
//!
//! The crates above this one keep the caches current, and implement the controller's service.

mod access_file;
pub mod bootstrap_id;
mod change_ages;
pub mod client;
pub mod job_cache;
pub mod signed;
pub mod topology;

pub use access_file::holds_access_rules;
