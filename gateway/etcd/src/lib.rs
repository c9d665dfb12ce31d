//! The etcd API, by gRPC and by JSON over HTTP.
//!
//! A *keyspace* is one whole etcd, with its own revisions, history, leases and quota, stored in one shard.
//! Its rules are in `flotilla-keyspace`, and run in that shard's group. This crate only translates:
//!
//! ```text
//!   routes, json      one table of methods; decodes a request and encodes its response
//!        |
//!   auth              finds the caller's Tenant: its keyspace, and whether it may write
//!        |
//!   kv, lease, watch, lock, election, maintenance      one method of EtcdServer for each RPC
//!        |
//!   store             sends one request to the keyspace; error converts what fails
//!        |
//!   flotilla-gateway  quotas, routing, retries and write ids
//! ```
//!
//! `admin` serves `flotilla.etcd.v1.KeyspaceService`, with which admins manage keyspaces.

mod admin;
mod auth;
mod election;
mod error;
pub mod json;
mod kv;
mod lease;
mod list_memory;
mod lock;
mod maintenance;
mod routes;
mod server;
mod store;
mod tenant;
mod traffic;
mod uncreated;
mod watch;

pub use routes::{EtcdPort, KeyspaceService, read_watch_requests};
pub use server::EtcdServer;
