//! Creates, starts and kills the nodes of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flotilla_env::Rng;
use flotilla_test_support::node::NodeSpec;
use flotilla_test_support::process::ServerProcess;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::process::ProcessSpec;
use super::resources::ResourceUsage;
use crate::host::disk::Disk;
use crate::net::link_faults::Links;
use crate::net::network::{Network, NodeAddresses, NodePort};
use crate::net::proxy::Proxy;

/// How long a node may take to start listening.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The options for creating a [`NodeSet`].
#[derive(Clone, Debug)]
pub(crate) struct NodeSetOptions {
    /// The path of the `flotilla` binary.
    pub binary: PathBuf,
    /// The binary of the previous release, if the run has two builds. The cluster is created with it.
    pub old_binary: Option<PathBuf>,
    /// The seed for the choice between the two builds.
    pub seed: u64,
    /// The run directory.
    pub dir: PathBuf,
    /// The number of nodes. The first three also run the controller.
    pub nodes: u64,
    /// The number of shards.
    pub shards: u32,
    /// Node settings for all nodes, as names and TOML values.
    pub settings: Vec<(String, String)>,
    /// The HTTP addresses of the nodes. If there are none, each node gets one behind a proxy.
    pub http_addresses: BTreeMap<u64, String>,
    /// Whether the nodes serve the Redis protocol.
    pub redis: bool,
    /// Whether the nodes serve the etcd API.
    pub etcd: bool,
    /// Whether each node gets a dedicated loop disk.
    pub disks: bool,
    /// The cluster id, as 32 hexadecimal digits.
    pub cluster: String,
}

#[derive(Debug)]
pub(crate) struct Node {
    /// The addresses of the client port.
    pub addresses: NodeAddresses,
    /// The addresses of the HTTP port, if it has a proxy.
    http: Option<NodeAddresses>,
    /// The addresses of the Redis port, if the node has one.
    redis: Option<NodeAddresses>,
    /// The addresses of the etcd port, if the node has one.
    etcd: Option<NodeAddresses>,
    pub process: ServerProcess,
    pub spec: ProcessSpec,
    /// See [`NodeSet::set_build`].
    build: Mutex<Option<Build>>,
    /// The node's loop disk. `None` if its data is stored directly in the run directory.
    pub disk: Option<Disk>,
}

/// One of the two binaries of a run. Without an old binary, both are the same.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Build {
    Old,
    New,
}

/// All nodes of a cluster and their proxies.
#[derive(Debug)]
pub(crate) struct NodeSet {
    nodes: BTreeMap<u64, Node>,
    old_binary: PathBuf,
    new_binary: PathBuf,
    rng: Rng,
    /// Nodes that a fault has killed or may cause to exit. Any other exit is a violation.
    exit_allowed: Mutex<BTreeSet<u64>>,
    /// Environment variables passed to every node that starts.
    env_vars: Mutex<EnvVars>,
    network: Network,
    links: Links,
    _proxies: JoinSet<()>,
}

/// Environment variables as name-value pairs.
pub(crate) type EnvVars = Vec<(OsString, OsString)>;

/// The number of nodes that run the controller.
const CONTROLLERS: u64 = 3;

impl NodeSet {
    /// Creates and starts all nodes, and initialises the cluster.
    pub async fn start(options: &NodeSetOptions, network: Network) -> Result<Self> {
        let links = Links::default();
        let mut proxies = JoinSet::new();
        let mut addresses = BTreeMap::new();
        let mut peers = BTreeMap::new();
        let mut http = BTreeMap::new();
        let mut redis = BTreeMap::new();
        let mut etcd = BTreeMap::new();
        for node in 1..=options.nodes {
            let grpc_ports = [(NodePort::Client, &mut addresses), (NodePort::Peer, &mut peers)];
            let http_port = options.http_addresses.is_empty().then_some((NodePort::Http, &mut http));
            let redis_port = options.redis.then_some((NodePort::Redis, &mut redis));
            let etcd_port = options.etcd.then_some((NodePort::Etcd, &mut etcd));
            for (port, all) in grpc_ports.into_iter().chain(http_port).chain(redis_port).chain(etcd_port) {
                let (bound, listener) = network.bind_proxy(node, port).await?;
                all.insert(node, bound.clone());
                let network = network.clone();
                let links = links.clone();
                let proxy = Proxy { node, port, addresses: bound, network, links };
                proxies.spawn(proxy.run(listener));
            }
        }
        let mut nodes = BTreeMap::new();
        for node in 1..=options.nodes {
            let creating = create_node(
                options,
                node,
                &addresses[&node],
                &peers,
                [&mut http, &mut redis, &mut etcd].map(|all| all.remove(&node)),
                &network,
            );
            nodes.insert(node, creating.await?);
        }
        let nodes = Self {
            nodes,
            old_binary: options.old_binary.as_ref().unwrap_or(&options.binary).clone(),
            new_binary: options.binary.clone(),
            rng: Rng::new(options.seed).fork("builds", 0),
            exit_allowed: Mutex::default(),
            env_vars: Mutex::default(),
            network,
            links,
            _proxies: proxies,
        };
        for node in nodes.ids() {
            nodes.restart(node)?;
        }
        for node in nodes.ids() {
            nodes.wait_until_listening(node).await?;
        }
        let mut init = tokio::process::Command::new(&nodes.old_binary);
        init.args(["init", "--groups-per-node=0", "--timeout", "60s", "--cluster", &options.cluster]);
        init.args(["--shards", &options.shards.to_string(), "--endpoints", &nodes.endpoints().join(",")]);
        let output = init.kill_on_drop(true).output().await.context("cannot run flotilla init")?;
        let error = String::from_utf8_lossy(&output.stderr);
        // If a response is lost, the retry finds the cluster initialised.
        ensure!(output.status.success() || error.contains("already initialised"), "flotilla init: {error}");
        Ok(nodes)
    }

    /// Returns the ids of all nodes in ascending order.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub fn node(&self, node: u64) -> Result<&Node> {
        self.nodes.get(&node).with_context(|| format!("unknown node {node}"))
    }

    /// Returns the fault state of all links.
    pub fn links(&self) -> &Links {
        &self.links
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the proxy addresses, which clients connect to.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.addresses.proxy.to_string()).collect()
    }

    /// Returns the proxy addresses of the HTTP ports.
    pub fn http_endpoints(&self) -> Vec<String> {
        self.nodes.values().filter_map(|node| Some(node.http.as_ref()?.proxy.to_string())).collect()
    }

    /// Returns the proxy addresses of the etcd ports.
    pub fn etcd_endpoints(&self) -> Vec<String> {
        self.nodes.values().filter_map(|node| Some(node.etcd.as_ref()?.proxy.to_string())).collect()
    }

    /// Returns the proxy addresses of the Redis ports.
    pub fn redis_endpoints(&self) -> Vec<String> {
        self.nodes.values().filter_map(|node| Some(node.redis.as_ref()?.proxy.to_string())).collect()
    }

    /// Returns each node's id and listen address. Status polls use these addresses to bypass the proxies.
    pub fn addresses(&self) -> Vec<(u64, String)> {
        self.nodes.iter().map(|(id, node)| (*id, node.addresses.listen.to_string())).collect()
    }

    /// Sends SIGKILL to `nodes` and returns the evidence that they died.
    pub fn kill(&self, nodes: &[u64]) -> Result<String> {
        let mut evidence = Vec::new();
        for node in nodes {
            self.allow_exit(*node);
            let kill_evidence = self.node(*node)?.process.kill()?;
            evidence.push(format!("node {node}: {kill_evidence}"));
        }
        Ok(evidence.join(", "))
    }

    /// Starts a stopped node.
    pub fn restart(&self, node: u64) -> Result<()> {
        self.restart_with(node, &[])
    }

    /// Starts a stopped node with additional environment variables.
    pub fn restart_with(&self, node: u64, env_vars: &[(OsString, OsString)]) -> Result<()> {
        let Node { process, spec, build, .. } = self.node(node)?;
        let binary = match *build.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(Build::Old) => &self.old_binary,
            None if self.rng.permille(500) => &self.old_binary,
            Some(Build::New) | None => &self.new_binary,
        };
        let mut all = self.env_vars.lock().unwrap_or_else(PoisonError::into_inner).clone();
        all.extend_from_slice(env_vars);
        let pid = process.start(spec.command(binary)?, &all)?;
        self.network.record_pid(node, pid);
        self.lock().remove(&node);
        Ok(())
    }

    /// Sets the build for the later starts of `node`, which is the old one at first. With `None`, each start
    /// picks one at random.
    pub fn set_build(&self, node: u64, build: Option<Build>) {
        *self.nodes[&node].build.lock().unwrap_or_else(PoisonError::into_inner) = build;
    }

    /// Sets the environment variables for all later node starts.
    pub fn set_env_vars(&self, env_vars: EnvVars) {
        *self.env_vars.lock().unwrap_or_else(PoisonError::into_inner) = env_vars;
    }

    /// Allows `node` to exit without causing a violation, until its next start.
    pub fn allow_exit(&self, node: u64) {
        self.lock().insert(node);
    }

    /// Reverts [`Self::allow_exit`].
    pub fn forbid_exit(&self, node: u64) {
        self.lock().remove(&node);
    }

    /// Returns the nodes that have exited although no fault allowed it, with their exit statuses.
    pub fn unexpected_exits(&self) -> Vec<(u64, ExitStatus)> {
        let exit_allowed = self.lock().clone();
        let expected_up = self.nodes.iter().filter(|(id, _)| !exit_allowed.contains(id));
        expected_up.filter_map(|(id, node)| Some((*id, node.process.exit_status()?))).collect()
    }

    /// Returns the nodes that are not running.
    pub fn stopped_nodes(&self) -> Vec<u64> {
        let down = self.nodes.iter().filter(|(_, node)| node.process.pid().is_none());
        down.map(|(id, _)| *id).collect()
    }

    /// Returns the resource usage of each running node.
    pub fn resource_usage(&self) -> Vec<(u64, ResourceUsage)> {
        let usage_of =
            |(id, node): (&u64, &Node)| Some((*id, ResourceUsage::of_process(node.process.pid()?)?));
        self.nodes.iter().filter_map(usage_of).collect()
    }

    /// Waits until `node` accepts connections. If it exits or times out, the error includes the tail of its
    /// log.
    pub async fn wait_until_listening(&self, node: u64) -> Result<()> {
        let deadline = Instant::now() + LISTEN_TIMEOUT;
        let entry = self.node(node)?;
        while self.network.connect(node, entry.addresses.listen).await.is_err() {
            let has_exited = entry.process.pid().is_none();
            ensure!(!has_exited, "node {node} exited during startup:\n{}", entry.process.log_tail());
            ensure!(
                Instant::now() < deadline,
                "node {node} is not listening after {LISTEN_TIMEOUT:?}:\n{}",
                entry.process.log_tail()
            );
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeSet<u64>> {
        self.exit_allowed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn create_node(
    options: &NodeSetOptions,
    node: u64,
    addresses: &NodeAddresses,
    peers: &BTreeMap<u64, NodeAddresses>,
    [http, redis, etcd]: [Option<NodeAddresses>; 3],
    network: &Network,
) -> Result<Node> {
    let controllers = peers.range(..=CONTROLLERS).map(|(id, peer)| (*id, peer.proxy.to_string()));
    let settings: String =
        options.settings.iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
    let node_spec = NodeSpec {
        node,
        cluster: options.cluster.clone(),
        listen: addresses.listen.to_string(),
        advertise: addresses.proxy.to_string(),
        peer_listen: peers[&node].listen.to_string(),
        peer_advertise: peers[&node].proxy.to_string(),
        http: options.http_addresses.get(&node).cloned().or_else(|| Some(http.as_ref()?.listen.to_string())),
        redis: redis.as_ref().map(|redis| redis.listen.to_string()),
        etcd: etcd.as_ref().map(|etcd| etcd.listen.to_string()),
        controllers: controllers.collect(),
        shards: options.shards,
        zone: String::new(),
        settings,
        env_vars: Vec::new(),
    };
    let dir = options.dir.join(format!("node-{node}"));
    let process = node_spec.create(&dir)?;
    let disk = if options.disks { Some(Disk::create(&dir).await?) } else { None };
    let data = disk.as_ref().map_or(dir.as_path(), Disk::path).join("data");
    let mut arguments = node_spec.arguments(&dir, &data);
    // In a network namespace, a node does not listen on loopback.
    arguments.extend(["--insecure", "true"].map(String::from));
    // A node that exits because of a hung disk would end that fault before its checks do.
    arguments.extend(["--disk-stall", "5m"].map(String::from));
    if let Some(redis) = &redis {
        arguments.extend(["--redis-advertise".to_owned(), redis.proxy.to_string()]);
    }
    if let Some(etcd) = &etcd {
        arguments.extend(["--etcd-advertise".to_owned(), etcd.proxy.to_string()]);
    }
    let netns = network.netns(node).map(|netns| netns.file());
    let spec = ProcessSpec { dir, data, arguments, netns };
    Ok(Node {
        addresses: addresses.clone(),
        http,
        redis,
        etcd,
        process,
        spec,
        build: Mutex::new(Some(Build::Old)),
        disk,
    })
}
