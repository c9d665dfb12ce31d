//! The Raft transport between nodes.
//!
//! ```text
//!   leader                                        follower
//!   one StreamAppend per (group, peer)       -->  RaftServer checks cluster, group, member -> GroupHandler
//!   one StreamHeartbeats per peer node       -->  all replicas on that node
//!   snapshots: files in checksummed chunks   -->  tmp-*, verified, fsynced, then installed
//! ```
//!
//! * Sending: [`peer_client`] is openraft's network client, and [`append_stream`] replicates entries.
//! * Receiving: [`server`] routes and checks requests, [`handler`] serves them, [`sst_staging`] writes their
//!   SSTs.
//! * Both ends: [`coalesced_heartbeat`], [`snapshot`].
//! * What a leader learns from replies: [`read_index_acks`], [`clock_skew`], [`snapshot_progress`].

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
