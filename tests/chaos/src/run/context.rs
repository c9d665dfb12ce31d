//! The state and helpers that all fault injectors share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use flotilla_client::Client;
use flotilla_env::Environment;
use flotilla_env::Rng;
use flotilla_types::{GroupId, ShardId};
use flotilla_workload::{Stopwatch, WorkloadContext};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::liveness;
use super::observed::Observer;
use super::recorder::HistoryRecorder;
use crate::faults::FaultClass;
use crate::host::cleanup::RunTag;
use crate::node::node_set::{EnvVars, NodeSet};
use crate::node::poller::ClusterStatus;
use crate::node::status_client;

/// How long a fault may be extended while there is no evidence that it took effect.
const HOLD_EXTENSION_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The cluster under test, as seen by fault injectors and the final checks.
pub(crate) struct RunContext {
    pub tag: RunTag,
    pub nodes: NodeSet,
    pub stopwatch: Stopwatch,
    /// Whether partitions use iptables rather than the proxies.
    pub use_packet_filters: bool,
    pub statuses: watch::Receiver<ClusterStatus>,
    pub recorder: Arc<HistoryRecorder>,
    pub env: Environment,
    pub client: Client,
    /// Creates clients for additional load.
    pub client_factory: WorkloadContext,
    /// The timeout for each recovery step: replicas catching up, convergence, and the final reads.
    pub recovery_timeout: Duration,
    /// The nodes that an active fault has claimed.
    pub claimed: Arc<Mutex<BTreeSet<u64>>>,
    /// The keys that the `overload` fault has used. They are read back at the end of the run.
    pub keys: Mutex<Vec<String>>,
    /// The node that every fault of one node hits, instead of a random one.
    pub victim: Mutex<Option<u64>>,
    /// Set in an [`ObservedCluster`](crate::ObservedCluster), where it decides how long a fault lasts.
    pub observer: Option<Observer>,
}

/// Reserves nodes for one fault. No other fault can claim them until this value is dropped.
pub(crate) struct NodeClaim {
    nodes: Vec<u64>,
    claimed: Arc<Mutex<BTreeSet<u64>>>,
}

impl Drop for NodeClaim {
    fn drop(&mut self) {
        let mut claimed = self.claimed.lock();
        for node in &self.nodes {
            claimed.remove(node);
        }
    }
}

impl RunContext {
    /// Adds keys to be read back at the end of the run.
    pub fn add_keys(&self, mut keys: Vec<String>) {
        self.keys.lock().append(&mut keys);
    }

    /// Removes and returns the keys added by [`Self::add_keys`].
    pub fn take_keys(&self) -> Vec<String> {
        std::mem::take(&mut *self.keys.lock())
    }

    /// Returns the result of the latest status poll.
    pub fn cluster_status(&self) -> ClusterStatus {
        self.statuses.borrow().clone()
    }

    /// Picks a node to inject a fault into: with 60% probability the leader of a random group, otherwise any
    /// node that hosts a replica. [`Self::victim`] overrides that.
    pub fn pick_node(&self, rng: &Rng) -> u64 {
        if let Some(victim) = *self.victim.lock() {
            return victim;
        }
        let status = self.cluster_status();
        let mut groups = status.groups();
        groups.push(0);
        let leader = rng.pick(&groups).and_then(|gid| status.leader(*gid)).filter(|_| rng.permille(600));
        // Skip drained nodes. They do so little I/O that a fault would leave no evidence.
        let hosts = status.nodes.iter().filter(|(_, replicas)| !replicas.is_empty());
        let hosts: Vec<u64> = hosts.map(|(node, _)| *node).collect();
        leader.or_else(|| rng.pick(&hosts).copied()).unwrap_or(1)
    }

    /// Claims all `nodes`. Returns `None` if the list is empty, or if any of them is already claimed or is
    /// not running.
    pub fn claim(&self, nodes: &[u64]) -> Option<NodeClaim> {
        let mut claimed = self.claimed.lock();
        if nodes.is_empty() || nodes.iter().any(|node| claimed.contains(node) || !self.is_running(*node)) {
            return None;
        }
        claimed.extend(nodes);
        Some(NodeClaim { nodes: nodes.to_vec(), claimed: self.claimed.clone() })
    }

    /// Returns whether the node's process is running or paused.
    pub fn is_running(&self, node: u64) -> bool {
        self.nodes.node(node).is_ok_and(|node| node.process.pid().is_some())
    }

    /// Starts a stopped node and records the restart in the history.
    pub fn start_node(&self, node: u64) -> Result<()> {
        self.recorder.event("restarted", Some(node), "");
        self.nodes.restart(node)
    }

    /// Like [`Self::start_node`], with additional environment variables.
    pub fn start_node_with_env(&self, node: u64, env_vars: &EnvVars) -> Result<()> {
        self.recorder.event("restarted", Some(node), "");
        self.nodes.restart_with(node, env_vars)
    }

    /// Starts all stopped nodes. Records a violation for each node that exited although no fault allowed it.
    pub fn restart_stopped_nodes(&self) {
        for (node, status) in self.nodes.unexpected_exits() {
            let tail = self.nodes.node(node).map(|node| node.process.log_tail()).unwrap_or_default();
            self.recorder
                .violation("process-health", &format!("node {node} exited unexpectedly: {status}\n{tail}"));
        }
        for node in self.nodes.stopped_nodes() {
            if let Err(error) = self.start_node(node) {
                self.recorder
                    .violation("process-health", &format!("node {node} cannot be started: {error:#}"));
            }
        }
    }

    /// Kills the node if it is still running and starts it again, as an operator would do with a node that
    /// has stopped serving.
    pub async fn force_restart(&self, node: u64) -> Result<()> {
        if self.is_running(node) {
            self.nodes.kill(&[node])?;
        }
        self.start_node(node)?;
        self.nodes.wait_until_listening(node).await
    }

    /// Returns whether a test observes the faults.
    pub fn is_observed(&self) -> bool {
        self.observer.is_some()
    }

    /// Waits while a fault is in effect: for `duration`, or until the observer has finished.
    pub async fn hold(&self, duration: Duration) {
        let Some(observer) = &self.observer else { return sleep(duration).await };
        let (active, finished) = oneshot::channel();
        drop(observer.send(active).await);
        let _ = finished.await;
    }

    /// Calls [`Self::hold`] and then [`Self::wait_for_hits`].
    pub async fn hold_fault(&self, hold: Duration, count_hits: impl AsyncFn() -> Result<u64>) -> Result<u64> {
        self.hold(hold).await;
        Self::wait_for_hits(count_hits).await
    }

    /// Like [`Self::hold_fault`], but holds a [partial](FaultClass::is_partial) fault until every node serves
    /// in spite of it.
    pub async fn hold_and_check(
        &self,
        class: FaultClass,
        hold: Duration,
        count_hits: impl AsyncFn() -> Result<u64>,
    ) -> Result<u64> {
        let hits = self.hold_fault(hold, count_hits).await;
        if class.is_partial() {
            Box::pin(liveness::check(self, class.name())).await;
        }
        hits
    }

    /// Waits for up to [`HOLD_EXTENSION_MAX`] until `count_hits` is nonzero. Returns the number of hits.
    pub async fn wait_for_hits(count_hits: impl AsyncFn() -> Result<u64>) -> Result<u64> {
        let deadline = Instant::now() + HOLD_EXTENSION_MAX;
        loop {
            let hits = count_hits().await?;
            if hits > 0 || Instant::now() >= deadline {
                return Ok(hits);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until [`ClusterStatus::check_health`] passes. Returns `false` if it does not within `limit`.
    pub async fn wait_healthy(&self, limit: Duration) -> bool {
        let nodes = self.nodes.ids();
        timeout(limit, self.wait_for_status(|status| status.check_health(&nodes).is_ok())).await.is_ok()
    }

    /// Like [`Self::wait_healthy`], but fails with the unmet condition on timeout.
    pub async fn require_healthy(&self, limit: Duration) -> Result<()> {
        if !self.wait_healthy(limit).await {
            let missing = self.cluster_status().check_health(&self.nodes.ids()).err().unwrap_or_default();
            bail!("the cluster is not healthy after {limit:?}: {missing}");
        }
        Ok(())
    }

    /// Waits until `condition` holds for a poll that started after this call.
    pub async fn wait_for_status(&self, condition: impl FnMut(&ClusterStatus) -> bool) {
        let mut statuses = self.statuses.clone();
        // Skip one status update: its poll may have started before the caller's last action.
        statuses.mark_unchanged();
        for _ in 0..2 {
            if statuses.changed().await.is_err() {
                return;
            }
        }
        drop(statuses.wait_for(condition).await);
    }

    /// Like [`Self::wait_healthy`], but records a violation on timeout. `after` describes the preceding
    /// event.
    pub async fn expect_healthy(&self, limit: Duration, after: &str) {
        if !self.wait_healthy(limit).await {
            let missing = self.cluster_status().check_health(&self.nodes.ids()).err().unwrap_or_default();
            let message = format!("{after}, but the replicas did not recover within {limit:?}: {missing}");
            self.recorder.violation("convergence", &message);
        }
    }

    /// Returns whether `node` can compute the digests of all its replicas, which requires reading every row.
    pub async fn can_compute_digests(&self, node: u64) -> bool {
        let Ok(entry) = self.nodes.node(node) else { return false };
        let address = entry.addresses.listen.to_string();
        for replica in self.cluster_status().nodes.get(&node).into_iter().flatten() {
            if status_client::get_digest(&self.env, &address, replica.gid).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Requests a move of one shard from group `source` to group `target`, unless `source` has none. The task
    /// returns whether the move was definitely refused.
    pub fn request_move(&self, source: u64, target: u64) -> Option<JoinHandle<bool>> {
        let config = self.client.config();
        let shard = u32::try_from(config.shards.iter().position(|gid| *gid == source)?).ok()?;
        let client = self.client.clone();
        Some(tokio::spawn(async move {
            let result = client.admin().move_shard(ShardId(shard), GroupId(target)).await;
            result.is_err_and(|error| !error.is_indeterminate())
        }))
    }
}
