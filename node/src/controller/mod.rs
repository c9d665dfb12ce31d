//! The controller's gRPC service and client on this node.
//!
//! The controller is Raft group 0. Its state machine (`flotilla_shardctrler`) holds the numbered
//! configs and the registry of nodes and groups, which together are the *topology*. Only some nodes
//! host a controller replica, but every node needs the topology to route requests and to open its replicas.
//!
//! * `service`: the gRPC service `ShardCtrlerService`, over the local controller replica if there is one.
//! * `client`: calls to the controller's leader on other nodes.
//! * `topology`: the cached config, registry and access rules. `topology_watch` keeps the cache current,
//!   and `config_poll` backs it up.
//! * `access_service`: the service's calls for users and roles. `access_file` keeps the node's copy of them.
//! * `bootstrap` creates the cluster, and `register` adds this node to it.
//! * `bootstrap_id` keeps two clusters with the same cluster id apart, and `fencing` stops a node that does
//!   not belong in this one.

mod access_file;
mod access_service;
mod audit_detail;
pub mod bootstrap;
pub mod bootstrap_id;
mod change_ages;
pub mod client;
pub mod config_poll;
mod events;
pub mod fencing;
pub mod register;
pub mod service;
mod signed;
pub mod topology;
pub mod topology_watch;
