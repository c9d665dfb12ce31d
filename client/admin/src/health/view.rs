//! The input of the diagnosis: what each node has reported.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GetSchedulerStatusResponse, GroupRecord, GroupState, Registry, ShardConfig};
use flotilla_proto::kv_v1::{GetStatusResponse, ReplicaStatus};
use flotilla_proto::migration_v1::GetBackupsResponse;

/// The time that a program which polls the cluster lets pass for each node.
const POLL_DELAY_PER_NODE: Duration = Duration::from_millis(10);

use crate::health::KeyspaceReport;
use crate::probe::FailedCall;

/// The result of querying one node.
#[derive(Clone, Debug)]
pub struct ProbedNode {
    /// The node id, or 0 if only the address is known.
    pub node: u64,
    /// The address that was queried.
    pub address: String,
    /// The node's status, or the reason why it could not be fetched.
    pub status: Result<GetStatusResponse, FailedCall>,
}

/// The state of a cluster. It is not a consistent snapshot, because the nodes respond at different times.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The cluster id, as 32 hexadecimal digits.
    pub cluster: String,
    /// The collector's clock when the nodes were asked, as Unix milliseconds.
    pub now_ms: u64,
    /// The newest config that a node returned, or `None` if none did.
    pub config: Option<ShardConfig>,
    /// The newest registry that a node returned; empty if none did.
    pub registry: Registry,
    /// Every node in the registry or, if the registry is unavailable, every endpoint.
    pub nodes: Vec<ProbedNode>,
    /// The unreachable nodes that respond at an endpoint instead, each with that endpoint.
    pub found_at: BTreeMap<u64, String>,
    /// The nodes that respond only through a relay, each with the error of a direct call.
    pub relayed: BTreeMap<u64, String>,
    /// The scheduler's status, or `None` if it was not requested or the controller has no leader.
    pub scheduler: Option<GetSchedulerStatusResponse>,
    /// The state of the backups, or `None` if it was not requested, was denied, or no controller replica
    /// responded.
    pub backups: Option<GetBackupsResponse>,
    /// The etcd keyspaces, or `None` if they were not requested or the cluster version is below 3. It is
    /// empty unless the caller may see them.
    pub keyspaces: Option<KeyspaceReport>,
}

impl ClusterView {
    /// Returns the status of each reachable node.
    pub fn statuses(&self) -> impl Iterator<Item = &GetStatusResponse> {
        self.nodes.iter().filter_map(|probed| probed.status.as_ref().ok())
    }

    /// Returns how long to wait before collecting the next view: `shortest`, or longer in a large cluster, so
    /// that polling asks at most 100 nodes per second.
    pub fn poll_delay(&self, shortest: Duration) -> Duration {
        shortest.max(POLL_DELAY_PER_NODE.saturating_mul(u32::try_from(self.nodes.len()).unwrap_or(u32::MAX)))
    }

    /// Returns the groups in the registry that are not torn down.
    pub fn active_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown)
    }

    /// Returns the node id and status of each reachable replica of group `gid`. It visits the replicas of
    /// all groups, so use [`assess`](crate::health::assess) instead of calling it for each group.
    pub fn replicas(&self, gid: u64) -> impl Iterator<Item = (u64, &ReplicaStatus)> {
        self.statuses()
            .flat_map(|status| status.replicas.iter().map(|replica| (status.node, replica)))
            .filter(move |(_, replica)| replica.gid == gid)
    }

    /// Returns the node id and status of the leader of group `gid`, if it is reachable and has a quorum.
    pub fn leader(&self, gid: u64) -> Option<(u64, &ReplicaStatus)> {
        leader_among(self.replicas(gid))
    }

    /// Returns the median of the nodes' clocks, or 0 if none is known. One wrong clock does not change it.
    pub(super) fn median_clock_ms(&self) -> u64 {
        let clocks = self.statuses().map(|status| status.clock_ms).filter(|clock_ms| *clock_ms != 0);
        let mut clocks: Vec<u64> = clocks.collect();
        clocks.sort_unstable();
        // With an even number of clocks, the collector's clock decides between the two in the middle.
        let middle = clocks.get(clocks.len().saturating_sub(1) / 2..=clocks.len() / 2).unwrap_or_default();
        middle.iter().copied().min_by_key(|clock_ms| clock_ms.abs_diff(self.now_ms)).unwrap_or(0)
    }
}

/// Returns the leader among the replicas of one group. A replica reports that role only while it has a
/// quorum. If a deposed leader has not noticed yet, the highest term wins.
pub(super) fn leader_among<'a>(
    replicas: impl Iterator<Item = (u64, &'a ReplicaStatus)>,
) -> Option<(u64, &'a ReplicaStatus)> {
    let leaders = replicas.filter(|(_, replica)| replica.role == "leader");
    leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
}
