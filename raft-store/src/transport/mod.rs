//! The Raft transport between nodes, over gRPC.
//!
//! ```text
//!   leader                                        follower
//!   one StreamAppend per (group, peer)       -->  RaftServer checks cluster, group, member -> GroupHandler
//!   one StreamHeartbeats per peer node       -->  all replicas on that node
//!   snapshots: files in checksummed chunks   -->  written to tmp-*, fsynced, verified, then installed
//! ```
//!
//! Each peer node gets three connections: one for appends, one for snapshots, and one for heartbeats and
//! votes. Bulk data therefore cannot delay a heartbeat or an election. Every request or stream starts with a
//! route that identifies the cluster, the group's incarnation, the sender and the recipient. The transport
//! enforces its own timeouts, and openraft retries after a failure.
//!
//! * Sending: [`peer_client`] is openraft's network client, and [`append_stream`] replicates entries.
//! * Receiving: [`server`] routes requests, [`validate`] checks them, [`handler`] serves them, and
//!   [`sst_staging`] writes their SSTs.
//! * Both ends: [`coalesced_heartbeat`], [`snapshot`].
//! * Leader state derived from replies: [`read_index_acks`], [`clock_skew`], [`snapshot_progress`].

pub(crate) mod append_stream;
pub(crate) mod clock_skew;
pub(crate) mod coalesced_heartbeat;
pub(crate) mod handler;
pub(crate) mod peer_client;
pub(crate) mod read_index_acks;
pub(crate) mod server;
pub(crate) mod snapshot;
pub(crate) mod snapshot_progress;
pub(crate) mod sst_staging;
pub(crate) mod validate;
