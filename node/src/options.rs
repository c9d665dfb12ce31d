//! What a node is told when it starts. Every value is checked before anything is touched.

use std::net::SocketAddr;
use std::path::PathBuf;

use flotilla_raft_store::GroupLimits;
use flotilla_shardctrler::api::settings::NODE_LOST_AFTER_MS_MIN;
use flotilla_shardkv::KvLimits;
use flotilla_types::limits::{MESSAGE_BYTES_MAX, SHARDS_MAX};
use flotilla_types::{ClusterId, DiskId, NodeId};
use serde::Deserialize;

/// Who this node is and whom it belongs to.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Its id, from 1, unique in the cluster.
    pub node: NodeId,
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its data directory; created if it is not there.
    pub dir: PathBuf,
    /// Where it listens for gRPC; port 0 takes any free one.
    pub listen: SocketAddr,
    /// Where others reach it, `host:port`; none: the listening address.
    pub advertise: Option<String>,
    /// Where it listens for HTTP (health, readiness, metrics); none: nowhere.
    pub http: Option<SocketAddr>,
    /// The nodes that ran the controller when the cluster was created, with their addresses.
    pub controllers: Vec<(NodeId, String)>,
    /// Create the cluster: this node's directory is empty and it is one of `controllers`.
    pub bootstrap: bool,
    /// How many shards the new cluster has (only with `bootstrap`).
    pub shards: u32,
    /// Its failure domain; may be empty.
    pub zone: String,
    /// Everything that has a sensible default.
    pub settings: NodeSettings,
}

/// How the cluster identifies a running node.
#[derive(Clone, Debug)]
pub(crate) struct NodeIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Changes when the data directory is wiped.
    pub disk: DiskId,
    /// The advertised address.
    pub address: String,
}

/// What can be tuned. Times in milliseconds, sizes in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    /// How often a leader says that it is there; a third as often while all members answer, if `election_max_ms` is at least
    /// 6.5 times this.
    pub heartbeat_ms: u64,
    /// The shortest wait of a follower that hears nothing before it asks for an election.
    pub election_min_ms: u64,
    /// The longest one; also the leader's lease.
    pub election_max_ms: u64,
    /// How long a leader with at least 8 concurrent writes may hold back a small log entry, so that more
    /// writes share it. 0 turns that off.
    pub linger_ms: u64,
    /// A snapshot is taken, and the log before it dropped, after at most so many entries...
    pub snapshot_log_entries: u64,
    /// ... or so many bytes of log.
    pub snapshot_log_bytes: u64,
    /// The maximum size of a chunk of a moving shard. Chunks are smaller while there is client traffic.
    pub chunk_bytes: usize,
    /// Pieces with so many bytes of new rows go to replicas as tables, which they keep as they are.
    pub bulk_bytes_min: usize,
    /// How fast this node pulls moving shards, all together; 0: as fast as it can.
    pub move_bytes_per_second: u64,
    /// How many shards this node pulls at a time.
    pub moves_max: usize,
    /// How fast this node sends snapshots to other replicas, all together; 0: as fast as it can.
    pub snapshot_bytes_per_second: u64,
    /// After so long a silence, at least 8000, a node is given up, and its replicas are placed elsewhere; so is a replica that has been
    /// stopped for as long. 0: never. Of the node that leads the controller it counts, where the cluster's settings say nothing.
    pub node_lost_after_ms: u64,
    /// How many groups may be changing their replicas by themselves at a time; likewise.
    pub replica_changes_max: u64,
    /// How long leaders must have been unevenly spread before one is moved; 0: they stay; likewise.
    pub balance_leaders_after_ms: u64,
    /// How long nodes must have hosted unequally many replicas before one is moved; 0: they stay; likewise.
    pub balance_replicas_after_ms: u64,
    /// RocksDB's block cache, shared by all replicas of the node.
    pub block_cache_bytes: usize,
    /// How many client commands may be in work at a time on one connection.
    pub stream_in_flight_max: usize,
    /// For tests only: acknowledge writes that are not on disk. A power cut loses them.
    pub unsafe_no_fsync: bool,
    /// No setting, so neither a flag nor in the file: replicas with different ones would come to differ. A simulation gives all of its
    /// nodes smaller ones.
    #[serde(skip)]
    pub kv_limits: KvLimits,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 650,
            linger_ms: flotilla_raft_store::RaftTimings::default().linger_ms_max,
            snapshot_log_entries: 200_000,
            snapshot_log_bytes: GroupLimits::default().snapshot_log_bytes,
            chunk_bytes: MESSAGE_BYTES_MAX / 4,
            bulk_bytes_min: GroupLimits::default().sideload_bytes_min,
            move_bytes_per_second: 0,
            moves_max: 4,
            snapshot_bytes_per_second: 100 * 1024 * 1024,
            node_lost_after_ms: 600_000,
            replica_changes_max: 2,
            balance_leaders_after_ms: 10_000,
            balance_replicas_after_ms: 300_000,
            block_cache_bytes: 256 * 1024 * 1024,
            stream_in_flight_max: 4096,
            unsafe_no_fsync: false,
            kv_limits: KvLimits::default(),
        }
    }
}

/// A setting or option that cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} = {value}: {problem}")]
pub struct OptionsError {
    /// The field.
    pub field: &'static str,
    /// What it was given.
    pub value: String,
    /// What is wrong, with the limit.
    pub problem: String,
}

fn check<T: ToString>(field: &'static str, value: T, ok: bool, problem: &str) -> Result<(), OptionsError> {
    if ok {
        Ok(())
    } else {
        Err(OptionsError { field, value: value.to_string(), problem: problem.to_owned() })
    }
}

impl NodeSettings {
    /// Checks every value against its limits.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let s = self;
        check("heartbeat_ms", s.heartbeat_ms, (5..=10_000).contains(&s.heartbeat_ms), "must be 5 to 10000")?;
        check("linger_ms", s.linger_ms, s.linger_ms <= 100, "must be 0 to 100")?;
        let min_ok = s.election_min_ms >= 2 * s.heartbeat_ms && s.election_min_ms <= 60_000;
        check(
            "election_min_ms",
            s.election_min_ms,
            min_ok,
            "must be at least twice heartbeat_ms and at most 60000",
        )?;
        let max_ok = s.election_max_ms > s.election_min_ms && s.election_max_ms <= 120_000;
        check(
            "election_max_ms",
            s.election_max_ms,
            max_ok,
            "must be more than election_min_ms and at most 120000",
        )?;
        check(
            "snapshot_log_entries",
            s.snapshot_log_entries,
            s.snapshot_log_entries >= 1,
            "must be at least 1",
        )?;
        check("snapshot_log_bytes", s.snapshot_log_bytes, s.snapshot_log_bytes >= 1, "must be at least 1")?;
        let chunk_ok = (1..=MESSAGE_BYTES_MAX / 4).contains(&s.chunk_bytes);
        check("chunk_bytes", s.chunk_bytes, chunk_ok, "must be 1 to 4194304")?;
        let lost_ok = s.node_lost_after_ms == 0 || s.node_lost_after_ms >= NODE_LOST_AFTER_MS_MIN;
        let problem = "must be at least 8000, or 0 for never";
        check("node_lost_after_ms", s.node_lost_after_ms, lost_ok, problem)?;
        check("moves_max", s.moves_max, (1..=1024).contains(&s.moves_max), "must be 1 to 1024")?;
        let cache_ok = s.block_cache_bytes >= 1024 * 1024;
        check("block_cache_bytes", s.block_cache_bytes, cache_ok, "must be at least 1048576")?;
        let stream_ok = (1..=65_536).contains(&s.stream_in_flight_max);
        check("stream_in_flight_max", s.stream_in_flight_max, stream_ok, "must be 1 to 65536")
    }
}

impl NodeOptions {
    /// Checks every value against its limits.
    pub fn validate(&self) -> Result<(), OptionsError> {
        check("node id", self.node, self.node.get() >= 1, "must be at least 1")?;
        check("zone", &self.zone, self.zone.len() <= 64, "must be at most 64 bytes")?;
        let non_empty = !self.controllers.is_empty();
        check("controllers", "", non_empty, "at least one controller node is needed, as ID=HOST:PORT")?;
        let mut ids: Vec<_> = self.controllers.iter().map(|(node, _)| *node).collect();
        ids.sort_unstable();
        ids.dedup();
        let unique = ids.len() == self.controllers.len();
        check("controllers", format!("{:?}", self.controllers), unique, "names a node twice")?;
        if self.bootstrap {
            let shards_ok = (1..=SHARDS_MAX).contains(&self.shards);
            check("shards", self.shards, shards_ok, "must be 1 to 16384")?;
            let listed = ids.contains(&self.node);
            check(
                "bootstrap",
                self.node,
                listed,
                "only a node listed in controllers can create the cluster",
            )?;
        }
        self.settings.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_errors_name_the_field() {
        assert_eq!(NodeSettings::default().validate(), Ok(()));
        let wrong = NodeSettings { election_min_ms: 100, ..NodeSettings::default() };
        let error = wrong.validate().expect_err("too short");
        assert_eq!(error.field, "election_min_ms");
        let too_short = NodeSettings { node_lost_after_ms: 7999, ..NodeSettings::default() };
        assert_eq!(too_short.validate().expect_err("too short").field, "node_lost_after_ms");
        let never = NodeSettings { node_lost_after_ms: 0, ..NodeSettings::default() };
        assert_eq!(never.validate(), Ok(()));
    }
}
