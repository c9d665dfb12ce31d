//! What faults act on: the fleet, what it said last, and who is being acted on.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use flotilla_client::Client;
use flotilla_env::Environment;
use flotilla_env::Rng;
use flotilla_types::{GroupId, ShardId};
use flotilla_workload::{Stopwatch, WorkloadContext};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::recorder::HistoryRecorder;
use crate::host::cleanup::RunTag;
use crate::node::fleet::{EnvVars, NodeSet};
use crate::node::status_client;
use crate::node::watch::ClusterStatus;

/// How much longer a fault is held that nothing has met yet.
const HOLD_EXTENSION_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What faults act on.
pub(crate) struct RunContext {
    pub tag: RunTag,
    pub nodes: NodeSet,
    pub stopwatch: Stopwatch,
    /// Whether links are cut by packet filters.
    pub use_packet_filters: bool,
    pub statuses: watch::Receiver<ClusterStatus>,
    pub recorder: Arc<HistoryRecorder>,
    pub env: Environment,
    pub client: Client,
    /// For more load.
    pub client_factory: WorkloadContext,
    /// How long the healed cluster may take for each step: all replicas there, settled, keys read, digests equal.
    pub recovery_timeout: Duration,
    pub claimed: Arc<Mutex<BTreeSet<u64>>>,
    /// Keys that faults have used.
    pub keys: Mutex<Vec<String>>,
}

/// Nodes that one fault acts on; others leave them alone until it is dropped.
pub(crate) struct NodeClaim {
    nodes: Vec<u64>,
    claimed: Arc<Mutex<BTreeSet<u64>>>,
}

impl Drop for NodeClaim {
    fn drop(&mut self) {
        let mut claimed = self.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        for node in &self.nodes {
            claimed.remove(node);
        }
    }
}

impl RunContext {
    /// Remembers keys that a fault has used, to be read at the end.
    pub fn add_keys(&self, mut keys: Vec<String>) {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).append(&mut keys);
    }

    /// All of them; they are gone from here.
    pub fn take_keys(&self) -> Vec<String> {
        std::mem::take(&mut *self.keys.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// What the nodes said last.
    pub fn cluster_status(&self) -> ClusterStatus {
        self.statuses.borrow().clone()
    }

    /// A node, mostly one that leads something.
    pub fn pick_node(&self, rng: &Rng) -> u64 {
        let status = self.cluster_status();
        let mut groups = status.groups();
        groups.push(0);
        let leader = rng.pick(&groups).and_then(|gid| status.leader(*gid)).filter(|_| rng.permille(600));
        // One that was drained does so little that hardly a fault shows.
        let hosts = status.nodes.iter().filter(|(_, replicas)| !replicas.is_empty());
        let hosts: Vec<u64> = hosts.map(|(node, _)| *node).collect();
        leader.or_else(|| rng.pick(&hosts).copied()).unwrap_or(1)
    }

    /// Claims nodes, all of them; none if a fault acts on one of them, or one does not run.
    pub fn claim(&self, nodes: &[u64]) -> Option<NodeClaim> {
        let mut claimed = self.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        if nodes.is_empty() || nodes.iter().any(|node| claimed.contains(node) || !self.is_running(*node)) {
            return None;
        }
        claimed.extend(nodes);
        Some(NodeClaim { nodes: nodes.to_vec(), claimed: self.claimed.clone() })
    }

    /// Whether a node's process is there.
    pub fn is_running(&self, node: u64) -> bool {
        self.nodes.node(node).is_ok_and(|node| node.process.pid().is_some())
    }

    /// Starts a node that is down.
    pub fn start_node(&self, node: u64) -> Result<()> {
        self.recorder.event("restarted", Some(node), "");
        self.nodes.restart(node)
    }

    /// The same with variables in its environment.
    pub fn start_node_with_env(&self, node: u64, env_vars: &EnvVars) -> Result<()> {
        self.recorder.event("restarted", Some(node), "");
        self.nodes.restart_with(node, env_vars)
    }

    /// Starts every node that does not run, whatever became of it. None may have ended by itself unless a fault allows it.
    pub fn restart_stopped_nodes(&self) {
        for (node, status) in self.nodes.unexpected_exits() {
            let tail = self.nodes.node(node).map(|node| node.process.log_tail()).unwrap_or_default();
            self.recorder
                .violation("process-health", &format!("node {node} ended by itself: {status}\n{tail}"));
        }
        for node in self.nodes.stopped_nodes() {
            if let Err(error) = self.start_node(node) {
                self.recorder
                    .violation("process-health", &format!("node {node} cannot be started: {error:#}"));
            }
        }
    }

    /// Kills a node if it still runs, and starts it again: as an operator does with one that has stopped serving.
    pub async fn force_restart(&self, node: u64) -> Result<()> {
        if self.is_running(node) {
            self.nodes.kill(&[node])?;
        }
        self.start_node(node)?;
        self.nodes.wait_until_listening(node).await
    }

    /// Holds a fault for so long, and somewhat longer if nothing shows by then that it fired; gives how often that shows.
    pub async fn hold_fault(&self, hold: Duration, count_hits: impl AsyncFn() -> Result<u64>) -> Result<u64> {
        sleep(hold).await;
        let deadline = Instant::now() + HOLD_EXTENSION_MAX;
        loop {
            let hits = count_hits().await?;
            if hits > 0 || Instant::now() >= deadline {
                return Ok(hits);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all replicas of all groups are there and have caught up; says whether that came about.
    pub async fn wait_healthy(&self, limit: Duration) -> bool {
        let (mut statuses, nodes) = (self.statuses.clone(), self.nodes.ids());
        // The last picture may be from before what was just done.
        statuses.mark_unchanged();
        let fresh = async {
            for _ in 0..2 {
                if statuses.changed().await.is_err() {
                    return;
                }
            }
            drop(statuses.wait_for(|status| status.check_health(&nodes).is_ok()).await);
        };
        timeout(limit, fresh).await.is_ok()
    }

    /// The same, where it must come about.
    pub async fn expect_healthy(&self, limit: Duration, after: &str) {
        if !self.wait_healthy(limit).await {
            let missing = self.cluster_status().check_health(&self.nodes.ids()).err().unwrap_or_default();
            let message = format!("{after}, and not all replicas were back within {limit:?}: {missing}");
            self.recorder.violation("convergence", &message);
        }
    }

    /// Whether a node can tell the digests of all its replicas, which takes reading every row.
    pub async fn can_compute_digests(&self, node: u64) -> bool {
        let Ok(entry) = self.nodes.node(node) else { return false };
        let address = entry.addresses.listen.to_string();
        for replica in self.cluster_status().nodes.get(&node).into_iter().flatten() {
            if status_client::get_digest(&self.env, &address, replica.gid).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Asks for a shard of one group to move to another, without waiting for it.
    pub fn request_move(&self, source: u64, target: u64) {
        let config = self.client.config();
        let Some(shard) = config.shards.iter().position(|gid| *gid == source) else { return };
        let Ok(shard) = u32::try_from(shard) else { return };
        let client = self.client.clone();
        tokio::spawn(async move {
            // Refused, or not heard of: then there is no move, and the links are cut all the same.
            drop(client.admin().move_shard(ShardId(shard), GroupId(target)).await);
        });
    }
}
