//! Polls the status of every node. The results go into the history for invariant checks, and let faults find
//! the current leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{Event, HistoryLine, JobView, NodeView, ReplicaView, Violation};
use flotilla_checker::invariants::resource_bounds::{ResourceBounds, ResourceLimit};
use flotilla_env::Environment;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_workload::{HistorySink, Stopwatch, status_views};
use futures::future::join_all;
use tokio::sync::{Mutex, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::status_client;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The cluster's state as of the latest poll.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterStatus {
    /// The replicas of each node. Nodes that did not respond are absent.
    pub nodes: BTreeMap<u64, Vec<ReplicaView>>,
    /// The members of each group according to its leader, as `(node, member id, is voter)`.
    pub members: BTreeMap<u64, Vec<(u64, u64, bool)>>,
    /// The last purged log index of each group's leader. A follower that is behind this index needs a
    /// snapshot.
    pub purged: BTreeMap<u64, u64>,
    /// The bytes of memory and of disk that each responding node uses.
    pub used_bytes: BTreeMap<u64, (u64, u64)>,
}

impl ClusterStatus {
    /// Returns the groups that have a leader, excluding the controller.
    pub fn groups(&self) -> Vec<u64> {
        self.members.keys().copied().filter(|gid| *gid != 0).collect()
    }

    /// Returns the node that leads group `gid`. If several claim to, the highest incarnation and term wins.
    pub fn leader(&self, gid: u64) -> Option<u64> {
        self.leader_replica(gid).map(|(node, _)| node)
    }

    /// Like [`Self::leader`], but also returns the leader's replica status.
    pub fn leader_replica(&self, gid: u64) -> Option<(u64, &ReplicaView)> {
        let all = self.nodes.iter().flat_map(|(node, all)| all.iter().map(move |replica| (*node, replica)));
        let leaders = all.filter(|(_, replica)| replica.gid == gid && replica.role == "leader");
        leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
    }

    /// Returns the nodes that host a member of group `gid`.
    pub fn nodes_of(&self, gid: u64) -> BTreeSet<u64> {
        self.members.get(&gid).into_iter().flatten().map(|(node, _, _)| *node).collect()
    }

    /// Returns `(gid, leader's commit index)` for each group that has a member on `node`.
    pub fn committed_on(&self, node: u64) -> Vec<(u64, u64)> {
        let groups = self.members.keys().filter(|gid| self.nodes_of(**gid).contains(&node));
        groups.filter_map(|gid| Some((*gid, self.leader_replica(*gid)?.1.committed))).collect()
    }

    /// Checks that all `nodes` respond, every group has a leader, and every member is a running voter that
    /// has nearly caught up. The error describes the first unmet condition.
    ///
    /// A fault may destroy a disk only while this check passes, because a group that is rebuilding one
    /// replica cannot afford to lose another.
    pub fn check_health(&self, nodes: &[u64]) -> Result<(), String> {
        if let Some(unresponsive) = nodes.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(format!("node {unresponsive} is not responding"));
        }
        // A node that is starting answers before it has opened its replicas.
        if self.nodes.values().all(Vec::is_empty) {
            return Err("no node has opened a replica".to_owned());
        }
        for (node, replica) in
            self.nodes.iter().flat_map(|(node, all)| all.iter().map(move |replica| (node, replica)))
        {
            let gid = replica.gid;
            let Some((_, leader)) = self.leader_replica(gid) else {
                return Err(format!("group {gid} has no leader"));
            };
            if leader.incarnation != replica.incarnation {
                return Err(format!("node {node} has an old incarnation of group {gid}"));
            }
            if replica.role == "stopped" || !replica.problem.is_empty() {
                return Err(format!("node {node}, group {gid}: {} {}", replica.role, replica.problem));
            }
            let members = self.members.get(&gid).map(Vec::as_slice).unwrap_or_default();
            if !members.iter().any(|(member_node, member, is_voter)| {
                member_node == node && *member == replica.member && *is_voter
            }) {
                return Err(format!(
                    "member {} of group {gid} on node {node} is not a voter yet",
                    replica.member
                ));
            }
            if replica.applied + LAG_ENTRIES_MAX < leader.committed {
                let applied = replica.applied;
                let committed = leader.committed;
                return Err(format!("node {node}, group {gid}: applied {applied} of {committed}"));
            }
        }
        for (gid, members) in &self.members {
            let is_hosted = |(node, member, _): &&(u64, u64, bool)| {
                let all = self.nodes.get(node).into_iter().flatten();
                all.clone().any(|replica| replica.gid == *gid && replica.member == *member)
            };
            if let Some((node, member, _)) = members.iter().find(|member| !is_hosted(member)) {
                return Err(format!("member {member} of group {gid} is not on node {node}"));
            }
        }
        Ok(())
    }
}

/// The maximum lag at which a replica still counts as caught up.
const LAG_ENTRIES_MAX: u64 = 200;

/// Polls all nodes and records their status in the history.
pub(crate) struct StatusPoller {
    pub env: Environment,
    pub addresses: Vec<(u64, String)>,
    pub stopwatch: Stopwatch,
    pub sink: Arc<dyn HistorySink>,
    /// Held from the start of a poll until its results are recorded. Otherwise concurrent polls could be
    /// recorded out of order, and a node's state would appear to go backwards.
    pub poll_lock: Arc<Mutex<()>>,
}

/// The result of polling one node.
struct NodeReport {
    at_ns: u64,
    node: u64,
    status: Option<GetStatusResponse>,
    /// The migration jobs in the node's controller replica.
    jobs: Vec<JobView>,
}

impl StatusPoller {
    /// Polls periodically and publishes the results to `statuses`, until the future is dropped.
    pub async fn run(self, statuses: watch::Sender<ClusterStatus>) {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut elections = ElectionTracker::default();
        let mut usage_checker = UsageChecker::default();
        loop {
            ticker.tick().await;
            let guard = self.poll_lock.lock().await;
            let reports = self.poll_all().await;
            reports.iter().for_each(|report| self.sink.put(HistoryLine::View(report.view())));
            drop(guard);
            for report in &reports {
                usage_checker
                    .observe(report)
                    .into_iter()
                    .for_each(|violation| self.sink.put(HistoryLine::Violation(violation)));
            }
            let status = cluster_status(&reports);
            elections
                .observe(&status, self.stopwatch.now_ns())
                .into_iter()
                .for_each(|event| self.sink.put(HistoryLine::Event(event)));
            statuses.send_replace(status);
        }
    }

    /// Polls all nodes once and requests the digest of every replica. Records the views in the history and
    /// returns them.
    pub async fn views_with_digests(&self) -> Vec<NodeView> {
        let _guard = self.poll_lock.lock().await;
        let mut views = Vec::new();
        for (report, (_, address)) in self.poll_all().await.into_iter().zip(&self.addresses) {
            let mut view = report.view();
            // Take a new timestamp, because computing the digests of the previous nodes takes time.
            view.at_ns = self.stopwatch.now_ns();
            for replica in view.replicas.iter_mut().flatten() {
                let digest = status_client::get_digest(&self.env, address, replica.gid).await;
                if let Some((applied, digest)) = digest {
                    replica.applied = applied;
                    replica.digest = Some(digest);
                    replica.committed = replica.committed.max(applied);
                }
            }
            self.sink.put(HistoryLine::View(view.clone()));
            views.push(view);
        }
        views
    }

    /// Returns one report for each of `addresses`, in their order.
    async fn poll_all(&self) -> Vec<NodeReport> {
        let requests = self.addresses.iter().map(|(node, address)| async move {
            let at_ns = self.stopwatch.now_ns();
            let (status, jobs) = tokio::join!(
                status_client::get_status(&self.env, address),
                status_client::list_jobs(&self.env, address)
            );
            NodeReport { at_ns, node: *node, status, jobs: jobs.unwrap_or_default() }
        });
        join_all(requests).await
    }
}

impl NodeReport {
    fn view(&self) -> NodeView {
        let replica_views = |status: &GetStatusResponse| {
            let known = status.replicas.iter().filter(|replica| !status_client::is_opening(replica));
            let mut replicas: Vec<_> =
                known.map(|replica| status_views::replica_view(replica, status.config)).collect();
            for controller in replicas.iter_mut().filter(|replica| replica.gid == 0) {
                controller.jobs.clone_from(&self.jobs);
            }
            replicas
        };
        NodeView { at_ns: self.at_ns, node: self.node, replicas: self.status.as_ref().map(replica_views) }
    }
}

fn cluster_status(reports: &[NodeReport]) -> ClusterStatus {
    let mut status = ClusterStatus::default();
    for report in reports {
        if let Some(replicas) = report.view().replicas {
            status.nodes.insert(report.node, replicas);
        }
        if let Some(reported) = &report.status {
            status.used_bytes.insert(report.node, (reported.memory_bytes, reported.storage_bytes));
        }
        let replicas = report.status.iter().flat_map(|status| &status.replicas);
        for replica in replicas.filter(|replica| replica.role == "leader") {
            let members =
                replica.members.iter().map(|member| (member.node, member.member, member.voter)).collect();
            status.members.insert(replica.gid, members);
            status.purged.insert(replica.gid, replica.purged);
        }
    }
    status
}

/// Detects leader changes between polls and turns them into history events.
#[derive(Default)]
struct ElectionTracker {
    /// The incarnation and term of each group's last known leader.
    last: BTreeMap<u64, (u64, u64)>,
}

impl ElectionTracker {
    fn observe(&mut self, status: &ClusterStatus, at_ns: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for gid in status.members.keys() {
            let Some((node, leader)) = status.leader_replica(*gid) else { continue };
            let now = (leader.incarnation, leader.term);
            if self.last.insert(*gid, now).is_none_or(|last| last < now) {
                events.push(Event {
                    at_ns,
                    name: "elected".to_owned(),
                    node: Some(node),
                    gid: Some(*gid),
                    shard: None,
                    detail: format!("term {}", leader.term),
                });
            }
        }
        events
    }
}

/// Checks the `resource-bounds` invariant on the disk and memory usage of each node. The limits are far above
/// what the workload needs, and far below what a leak would reach in an hour.
struct UsageChecker {
    bounds: ResourceBounds,
}

impl Default for UsageChecker {
    fn default() -> Self {
        let limit = |max| ResourceLimit { max, grace_ns: 30_000_000_000 };
        let limits =
            [("storage_bytes".to_owned(), limit(800 << 20)), ("memory_bytes".to_owned(), limit(1 << 30))];
        Self { bounds: ResourceBounds::new(limits) }
    }
}

impl UsageChecker {
    fn observe(&mut self, report: &NodeReport) -> Vec<Violation> {
        let Some(status) = &report.status else { return Vec::new() };
        let measured = [("storage_bytes", status.storage_bytes), ("memory_bytes", status.memory_bytes)];
        let all = measured.map(|(name, value)| self.bounds.measure(report.at_ns, report.node, name, value));
        all.into_iter().flatten().collect()
    }
}
