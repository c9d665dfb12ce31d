//! The controller's gRPC service, and this node's membership in the cluster.
//!
//! * `service`: the gRPC service `ShardCtrlerService`, over the local controller replica if there is one.
//!   `access_service` has its calls for users and roles.
//! * `topology_watch` keeps the node's topology cache current, and `config_poll` backs it up.
//! * `bootstrap` creates the cluster, `register` adds this node to it, and `self_checks` stops a node that
//!   does not belong in it.

mod access_service;
mod audit_detail;
pub mod bootstrap;
pub mod config_poll;
mod events;
pub mod register;
pub mod self_checks;
pub mod service;
pub mod topology_watch;
