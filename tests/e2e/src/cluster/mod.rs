//! Test clusters made of real `flotilla node` processes, with real RocksDB, fsync and gRPC on loopback.
//!
//! A typical test goes through these steps:
//!
//! | step | methods | modules |
//! |---|---|---|
//! | start the nodes, each with a directory, a port and a log | [`Cluster::builder`] | `builder`, `process` |
//! | configure groups and shards | [`Cluster::join`], [`Cluster::leave`] | `admin` |
//! | inject faults | [`Cluster::kill9`], [`NodeProcess::pause`], [`Cluster::proxy`] | `process` |
//! | poll `GetStatus` on all nodes until a condition holds | [`Cluster::wait_view`] | `view`, [`wait`] |
//! | check the invariants | [`Cluster::finish`] | [`verify`] |
//!
//! * Helpers panic on failure, which fails the test.
//! * Process faults are confirmed when they are injected: a killed process has exited, and a paused one is in
//!   the stopped state.
//! * Dropping a cluster kills its processes. A failing test prints the end of each node's log, and
//!   `KEEP_CLUSTERS=1` keeps the cluster's directory.
//! * [`limiter`] bounds how many clusters run at a time.
//!
//! Unlike the simulator, these tests run in real time. Keep sleeps short and deadlines generous.

mod admin;
pub mod binary;
mod builder;
mod eventually;
mod grpc;
mod http;
pub mod limiter;
mod process;
pub mod secure;
pub mod verify;
mod view;
pub mod wait;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_env::{Credentials, Environment};
use tempfile::TempDir;

pub use admin::{GroupSpecs, key_in_shard, new_groups, shards_of};
pub use builder::{ClusterBuilder, TINY_SNAPSHOT_ENTRIES};
pub use eventually::eventually;
pub use flotilla_test_support::node::NodeSpec;
pub use flotilla_test_support::ports;
pub use grpc::AdminRequest;
pub use process::NodeProcess;
pub use view::{ClusterView, NodeReplica};

use crate::proxy::Proxy;
use binary::CommandOutput;

/// The timeout of one client call, retries included. It is longer than any outage that a test causes.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of real processes. Dropping it kills them.
pub struct Cluster {
    nodes: BTreeMap<u64, NodeProcess>,
    proxies: BTreeMap<u64, Proxy>,
    // Declared after `nodes`, so that the processes are killed before their directory is removed.
    dir: TempDir,
    credentials: Credentials,
    env: Environment,
    _permit: limiter::Permit,
}

impl Cluster {
    /// Returns a builder with the default options.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// Returns a builder for a cluster of one node.
    pub fn single_node() -> ClusterBuilder {
        Self::builder().nodes(1).controllers(1)
    }

    /// Returns the process of `node`.
    pub fn node(&self, node: u64) -> &NodeProcess {
        self.nodes.get(&node).unwrap_or_else(|| panic!("this cluster has no node {node}"))
    }

    /// Returns the `host:port` of the etcd port of `node`, in a cluster that was built with one.
    pub fn etcd_address(&self, node: u64) -> String {
        self.node(node).spec().etcd.clone().expect("the cluster was built with etcd ports")
    }

    /// Returns the ids of all nodes, running or not.
    pub fn nodes(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the cluster's temporary directory. Tests may put their own files there.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the `file://` URL of a directory for backups, `backups/<name>` in [`Self::dir`]. It need not
    /// exist. The nodes of every test cluster may use it.
    pub fn backup_url(&self, name: &str) -> String {
        format!("file://{}", self.dir().join("backups").join(name).display())
    }

    /// Returns the environment that the harness uses to connect to the nodes.
    pub fn env(&self) -> &Environment {
        &self.env
    }

    /// Returns the address of the peer listener of `node`, which bypasses any proxy.
    pub fn peer_address(&self, node: u64) -> String {
        self.node(node).spec().peer_listen.clone()
    }

    /// Returns the proxy in front of `node`. Requires [`ClusterBuilder::link_faults`].
    pub fn proxy(&self, node: u64) -> &Proxy {
        self.proxies.get(&node).unwrap_or_else(|| panic!("there is no proxy in front of node {node}"))
    }

    /// Returns the advertised addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.values().map(|process| process.spec().advertise.clone()).collect()
    }

    /// Connects a new client, which has its own client id and connections.
    pub async fn client(&self) -> Client {
        self.client_with_timeout(CLIENT_TIMEOUT).await
    }

    /// Connects a new client whose calls time out after `timeout`.
    pub async fn client_with_timeout(&self, timeout: Duration) -> Client {
        let options = ClientOptions::new(self.endpoints()).timeout(timeout);
        // A separate environment, so that the client shares no connection with other clients.
        let connected = Client::connect_with(options, &self.credentials.environment()).await;
        connected.unwrap_or_else(|error| panic!("the client cannot connect: {error}"))
    }

    /// Runs `flotilla` with this cluster's endpoints and a generous timeout.
    pub async fn flotilla(&self, arguments: &[&str]) -> CommandOutput {
        self.flotilla_with_timeout("60s", arguments).await
    }

    /// Runs `flotilla` with this cluster's endpoints and this timeout.
    pub async fn flotilla_with_timeout(&self, timeout: &str, arguments: &[&str]) -> CommandOutput {
        let endpoints = self.endpoints().join(",");
        let mut all = vec!["--endpoints", &endpoints, "--timeout", timeout];
        all.extend(arguments);
        binary::run(&self.as_root(&all)).await
    }

    /// Runs `flotilla-lab` with this cluster's endpoints and a generous timeout.
    pub async fn lab(&self, arguments: &[&str]) -> CommandOutput {
        let endpoints = self.endpoints().join(",");
        let all = [&["--endpoints", &endpoints, "--timeout", "60s"], arguments].concat();
        binary::run_lab(&self.as_root(&all)).await
    }

    /// Collects the current status of every running node, bypassing any proxies.
    pub async fn view(&self) -> ClusterView {
        let running = self.nodes.iter().filter(|(_, process)| process.is_running());
        let targets: Vec<_> = running
            .map(|(node, process)| (*node, process.spec().listen.clone(), view::status_timeout(process)))
            .collect();
        ClusterView::collect(&self.env, &targets).await
    }

    /// Returns the logs of all nodes, one after the other.
    pub fn logs(&self) -> String {
        self.nodes.values().map(NodeProcess::log_text).collect()
    }

    /// Kills these nodes with SIGKILL.
    pub fn kill9(&self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.node(*node).kill9());
    }

    /// Starts these nodes again.
    pub fn restart(&self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.node(*node).restart());
    }

    /// Stops these nodes gracefully, one after the other.
    pub async fn stop(&self, nodes: &[u64]) {
        for node in nodes {
            self.node(*node).stop().await;
        }
    }
}
