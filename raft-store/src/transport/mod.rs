//! The Raft transport between nodes, over gRPC.
//!
//! ```text
//!   leaders on one node                           followers on another
//!   StreamAppends: entries of all groups     -->  RaftServer checks cluster, group, member -> GroupHandler
//!   StreamAppends: heartbeats of all groups  -->  the same
//!   CheckLeaders: reads, hibernating groups  -->  answered from memory, without openraft
//!   snapshots: files in checksummed chunks   -->  written to tmp-*, fsynced, verified, then installed
//! ```
//!
//! Each peer node gets three connections: one for entries, one for snapshots, and one for heartbeats, leader
//! checks and votes. Bulk data stays within a [`window`], so that it does not delay a heartbeat, a read or an
//! election even on a slow link. Every request has a route that identifies the cluster, the group's
//! incarnation, the sender and the recipient. A transfer times out when it makes no progress, and openraft
//! retries after a failure.
//!
//! * Sending: [`peer_client`] is openraft's network client, and [`replication`] sends it one group's entries.
//! * Receiving: [`server`] routes requests, [`validate`] checks them, [`handler`] serves them, and
//!   [`sideload_staging`] writes their SSTs and large entries.
//! * Both ends: [`appends`], [`leader_check`], [`snapshot`].
//! * The speed of the links to other nodes: [`link_probe`].
//! * Leader state derived from replies: [`read_index_acks`], [`clock_skew`], [`snapshot_progress`],
//!   [`round_trips`].

pub(crate) mod appends;
pub(crate) mod clock_skew;
pub(crate) mod handler;
pub(crate) mod leader_check;
pub(crate) mod link_probe;
pub(crate) mod peer_client;
pub(crate) mod read_index_acks;
mod replication;
pub(crate) mod round_trips;
pub(crate) mod server;
pub(crate) mod sideload_staging;
pub(crate) mod snapshot;
pub(crate) mod snapshot_progress;
pub(crate) mod validate;
mod window;

/// A stream to another node is closed when it has been unused for between one and two of these intervals.
const STREAM_IDLE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);
