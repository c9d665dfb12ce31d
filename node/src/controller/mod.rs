//! The node's two sides of the controller: serving it, and being its client.
//!
//! * `service`: the gRPC service `ShardCtrlerService`, over the local controller replica if there is one.
//! * `client`: calls to the controller's leader on other nodes.
//! * `topology`: the cached configuration and directory. `topology_watch` keeps the cache current.
//! * `bootstrap` creates the cluster, and `register` adds this node to it.

pub mod bootstrap;
pub mod client;
pub mod register;
pub mod service;
pub mod topology;
pub mod topology_watch;
