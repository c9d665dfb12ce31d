//! Runs successive incarnations of a node on a turmoil host. Each is polled regularly and can be stopped
//! gracefully.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::failpoints::Failpoints;
use flotilla_node::{Node, NodeError};
use flotilla_raft_store::LogWriterMode;
use futures::future::BoxFuture;
use tokio::time::timeout;

use super::monitor::{Monitor, POLL_INTERVAL};
use super::{GracefulStop, RunPhase, SHARDS, SharedState, environment, host_name, options};
use crate::disk::SimDisk;
use flotilla_env::Rng;

/// The state shared by all node hosts.
#[derive(Clone)]
pub(super) struct NodeHosts {
    pub shared: Arc<SharedState>,
    pub monitor: Arc<Monitor>,
    pub probes: Failpoints,
}

impl NodeHosts {
    /// Adds the host of `node` to the simulation.
    pub(super) fn add_host(&self, sim: &mut turmoil::Sim<'_>, node: u64, disk: &SimDisk, rng: &Rng) {
        let node_hosts = self.clone();
        let disk = disk.clone();
        let rng = rng.fork("node", node);
        let incarnations = AtomicU64::new(0);
        sim.host(host_name(node), move || {
            let incarnation = incarnations.fetch_add(1, Ordering::SeqCst);
            let options = options(node, &rng);
            let env = environment(rng.fork("life", incarnation), &node_hosts.probes);
            node_hosts.monitor.restarted(node);
            let started = Node::start_on(options, env, disk.open(), LogWriterMode::Task);
            run_node(node, started, node_hosts.clone())
        });
    }
}

async fn run_node(
    id: u64,
    started: BoxFuture<'static, Result<Node, NodeError>>,
    node_hosts: NodeHosts,
) -> turmoil::Result {
    let node = started.await?;
    while id == 1
        && node_hosts.shared.phase() == RunPhase::Bootstrap
        && node.init(SHARDS).await.is_err_and(|status| status.code() != tonic::Code::AlreadyExists)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        if let Ok(ended) = timeout(POLL_INTERVAL, node.stopped()).await {
            return Ok(ended?);
        }
        node_hosts.monitor.poll(id, &node);
        if *node_hosts.shared.stop.lock() == GracefulStop::Requested(id) {
            node.stop().await;
            *node_hosts.shared.stop.lock() = GracefulStop::Done(id);
            // A real process would exit here. The nemesis crashes the host instead, so that its connections
            // close now and not at the next restart.
            return pending().await;
        }
    }
}
