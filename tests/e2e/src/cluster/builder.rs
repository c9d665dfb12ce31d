//! Configures and starts a test cluster.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_env::Credentials;
use flotilla_test_support::node::NodeSpec;
use rand::Rng;
use tokio::time::{Instant, sleep};

use super::limiter::{self, Weight};
use super::process::NodeProcess;
use super::{Cluster, GroupSpecs, ports};
use crate::proxy::{LinkFaults, Proxy};

/// How many times to try starting a cluster. Another process can take a port between its allocation and the
/// node's `bind`, so each attempt uses new ports.
const PORT_ATTEMPTS_MAX: usize = 5;
/// How long the nodes may take to start listening.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of log entries between two Raft snapshots with [`ClusterBuilder::tiny_snapshots`].
pub const TINY_SNAPSHOT_ENTRIES: u64 = 20;

/// Options for a test cluster. The default is 3 nodes, all of them controller replicas, and 10 shards.
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    id: Option<u128>,
    nodes: u64,
    controllers: u64,
    shards: u32,
    host: &'static str,
    zones: Vec<String>,
    settings: BTreeMap<String, String>,
    cluster_settings: BTreeMap<&'static str, String>,
    env_vars: Vec<(String, String)>,
    link_faults: Option<LinkFaults>,
    http: bool,
    redis: bool,
    etcd: bool,
    secure: bool,
    weight: Option<Weight>,
}

impl Default for ClusterBuilder {
    fn default() -> Self {
        // A small block cache lets many nodes share a small host. Automatic balancing is off so that leaders
        // and replicas stay where a test found them; the balancing tests turn it on.
        let settings = [
            ("block_cache_bytes", 8 << 20),
            ("disk_reserve_bytes", 1 << 20),
            ("disk_free_bytes_min", 16 << 20),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_string())).into();
        let (zones, env_vars) = Default::default();
        Self {
            id: None,
            nodes: 3,
            controllers: 3,
            shards: 10,
            host: "127.0.0.1",
            zones,
            settings,
            cluster_settings: ["balance-leaders-after", "balance-replicas-after"]
                .map(|name| (name, "0".to_owned()))
                .into(),
            env_vars,
            link_faults: None,
            http: false,
            redis: false,
            etcd: false,
            secure: false,
            weight: None,
        }
    }
}

impl ClusterBuilder {
    /// Sets the cluster id, which is random by default.
    pub fn id(self, id: u128) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Sets the number of nodes. Node ids start at 1.
    pub fn nodes(self, nodes: u64) -> Self {
        Self { nodes, ..self }
    }

    /// Sets the number of controller replicas. They run on the nodes with the lowest ids.
    pub fn controllers(self, controllers: u64) -> Self {
        Self { controllers, ..self }
    }

    /// Sets the number of shards.
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Sets the IP address on which the nodes serve gRPC, such as `[::1]`.
    pub fn host(self, host: &'static str) -> Self {
        Self { host, ..self }
    }

    /// Assigns zones to the nodes in id order. Any remaining nodes have no zone.
    pub fn zones(self, zones: &[&str]) -> Self {
        Self { zones: zones.iter().copied().map(str::to_owned).collect(), ..self }
    }

    /// Sets a node setting on every node. `value` is written to the settings file as is, so it must be valid
    /// TOML.
    pub fn setting(mut self, name: &str, value: impl Display) -> Self {
        self.settings.insert(name.to_owned(), value.to_string());
        self
    }

    /// Sets a cluster setting, which only [`Self::start`] applies.
    pub fn cluster_setting(mut self, name: &'static str, value: impl Display) -> Self {
        self.cluster_settings.insert(name, value.to_string());
        self
    }

    /// Sets the environment variables of every node.
    pub fn env_vars(self, env_vars: &[(&str, &str)]) -> Self {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Self { env_vars: env_vars.iter().map(owned).collect(), ..self }
    }

    /// Raises the election timeouts, so that a stall of a busy host changes no leader. The first election of
    /// a group may take a few seconds longer.
    pub fn stable_leaders(self) -> Self {
        self.setting("election_min", "'3000ms'").setting("election_max", "'4000ms'")
    }

    /// Makes every group take a Raft snapshot every [`TINY_SNAPSHOT_ENTRIES`] log entries.
    pub fn tiny_snapshots(self) -> Self {
        self.setting("snapshot_log_entries", TINY_SNAPSHOT_ENTRIES)
    }

    /// Slows shard moves so that a test can observe each phase: chunks of 1 KiB, limited to
    /// `bytes_per_second`. Also enables [`Self::tiny_ssts`], so that most chunks are still ingested as SSTs.
    pub fn slow_moves(self, bytes_per_second: u64) -> Self {
        self.setting("chunk_bytes", 1024)
            .cluster_setting("move-bytes-per-second", bytes_per_second)
            .tiny_ssts()
    }

    /// Lowers the size from which a bulk write is ingested as an SST to 300 bytes.
    pub fn tiny_ssts(self) -> Self {
        self.setting("bulk_bytes_min", 300)
    }

    /// Routes every connection, from clients and between nodes, through a proxy that injects these faults.
    pub fn link_faults(self, link_faults: LinkFaults) -> Self {
        Self { link_faults: Some(link_faults), ..self }
    }

    /// Enables the HTTP endpoint on every node, for [`Cluster::http`].
    pub fn http(self) -> Self {
        Self { http: true, ..self }
    }

    /// Enables the Redis port on every node. Its address is [`NodeSpec::redis`].
    pub fn redis(self) -> Self {
        Self { redis: true, ..self }
    }

    /// Enables the etcd port on every node. [`Cluster::etcd_address`] returns its address.
    pub fn etcd(self) -> Self {
        Self { etcd: true, ..self }
    }

    /// Runs the nodes with TLS and access control. The harness acts as `root`.
    pub fn secure(self) -> Self {
        Self { secure: true, ..self }
    }

    /// Sets the test's weight for the [`limiter`]. The default is light, or medium for five or more nodes.
    pub fn weight(self, weight: Weight) -> Self {
        Self { weight: Some(weight), ..self }
    }

    /// Acquires a [`limiter`] permit, starts the nodes, runs `flotilla init`, and waits until the controller
    /// has a leader and has registered every node. The test chooses the groups and their sizes.
    pub async fn start(self) -> Cluster {
        let shards = self.shards.to_string();
        let cluster_settings = self.cluster_settings.clone();
        let cluster = self.start_uninitialised().await;
        let init =
            cluster.flotilla(&["init", "--shards", &shards, "--groups-per-node=0", "--replicas=0"]).await;
        // If a response is lost, the retry finds the cluster initialised.
        assert!(init.exit_code == 0 || init.stderr.contains("already initialised"), "{init:?}");
        cluster.wait_bootstrapped().await;
        let admin = cluster.client().await.admin();
        for (name, value) in cluster_settings {
            Box::pin(admin.configure(name, &value)).await.expect(name);
        }
        cluster
    }

    /// Like [`Self::start`], and then [joins](Cluster::join) `groups`. Also returns the client that did so.
    pub async fn start_with_groups(self, groups: GroupSpecs<'_>) -> (Cluster, Client) {
        let cluster = Box::pin(self.start()).await;
        let client = Box::pin(cluster.client()).await;
        Box::pin(cluster.join(&client, groups)).await;
        (cluster, client)
    }

    /// Acquires a [`limiter`] permit, starts the nodes, and waits until they listen.
    pub async fn start_uninitialised(self) -> Cluster {
        let weight = self.weight.unwrap_or(if self.nodes < 5 { Weight::Light } else { Weight::Medium });
        let permit = limiter::acquire(weight).await;
        for attempt in 1..=PORT_ATTEMPTS_MAX {
            let dir =
                tempfile::Builder::new().prefix("flotilla-").disable_cleanup(should_keep_dirs()).tempdir();
            let dir = dir.expect("a temporary directory");
            let credentials = match self.secure {
                true => {
                    Box::pin(super::secure::create_certificates(&dir.path().join("certs"), self.nodes)).await
                }
                false => Credentials::default(),
            };
            let (nodes, proxies) = self.spawn_nodes(dir.path()).await;
            if let Err(reason) = wait_listening(&nodes).await {
                assert!(attempt < PORT_ATTEMPTS_MAX && reason.contains("cannot listen"), "{reason}");
                continue;
            }
            return Cluster {
                nodes,
                proxies,
                dir,
                env: credentials.environment(),
                credentials,
                _permit: permit,
            };
        }
        unreachable!("the last attempt asserts or returns")
    }

    async fn spawn_nodes(&self, dir: &Path) -> (BTreeMap<u64, NodeProcess>, BTreeMap<u64, Proxy>) {
        let cluster = format!("{:032x}", self.id.unwrap_or_else(|| rand::rng().random()));
        let ids = 1..=self.nodes;
        let allocate = || -> BTreeMap<u64, String> {
            ids.clone().map(|node| (node, format!("{}:{}", self.host, ports::allocate()))).collect()
        };
        let listen = allocate();
        let peer_listen = allocate();
        let mut proxies = BTreeMap::new();
        if let Some(link_faults) = self.link_faults {
            for (node, address) in &listen {
                let proxy = Proxy::start_for_node(address.clone(), peer_listen[node].clone(), link_faults);
                proxies.insert(*node, proxy.await);
            }
        }
        let advertise = |node: u64| match proxies.get(&node) {
            Some(proxy) => proxy.address(),
            None => listen[&node].clone(),
        };
        let peer_advertise =
            |node: u64| proxies.get(&node).map_or_else(|| peer_listen[&node].clone(), Proxy::peer_address);
        let settings: String =
            self.settings.iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
        // Every node may use the backup directory of every test cluster, to restore another cluster's backup.
        let backup_dirs = match self.settings.contains_key("backup_dirs") {
            true => String::new(),
            false => format!("backup_dirs = [{:?}]\n", std::env::temp_dir()),
        };
        let certs_dir =
            if self.secure { format!("certs_dir = {:?}\n", dir.join("certs")) } else { String::new() };
        let settings = format!("{certs_dir}{backup_dirs}{settings}");
        let zones: BTreeMap<u64, String> = ids.clone().zip(self.zones.iter().cloned()).collect();
        let spec = |node| NodeSpec {
            node,
            cluster: cluster.clone(),
            listen: listen[&node].clone(),
            advertise: advertise(node),
            peer_listen: peer_listen[&node].clone(),
            peer_advertise: peer_advertise(node),
            http: self.http.then(|| format!("127.0.0.1:{}", ports::allocate())),
            redis: self.redis.then(|| format!("127.0.0.1:{}", ports::allocate())),
            etcd: self.etcd.then(|| format!("127.0.0.1:{}", ports::allocate())),
            controllers: (1..=self.controllers).map(|node| (node, peer_advertise(node))).collect(),
            shards: self.shards,
            zone: zones.get(&node).cloned().unwrap_or_default(),
            settings: settings.clone(),
            env_vars: self.env_vars.clone(),
        };
        let nodes: BTreeMap<_, _> = ids.map(|node| (node, NodeProcess::new(spec(node), dir))).collect();
        nodes.values().for_each(NodeProcess::start);
        (nodes, proxies)
    }
}

impl Cluster {
    /// Starts a node with the next id and the settings of node 1, but without a zone or a proxy. Returns the
    /// id at once; the node then joins by itself.
    pub fn add_node(&mut self) -> u64 {
        let node = self.nodes().last().map_or(1, |last| last + 1);
        let first = self.node(1).spec();
        let address = || format!("127.0.0.1:{}", ports::allocate());
        let listen = address();
        let peer_listen = address();
        let spec = NodeSpec {
            node,
            advertise: listen.clone(),
            peer_advertise: peer_listen.clone(),
            listen,
            peer_listen,
            http: first.http.as_ref().map(|_| address()),
            redis: first.redis.as_ref().map(|_| address()),
            etcd: first.etcd.as_ref().map(|_| address()),
            zone: String::new(),
            ..first.clone()
        };
        let process = NodeProcess::new(spec, self.dir());
        process.start();
        self.nodes.insert(node, process);
        node
    }
}

/// Whether to keep the cluster's directory after the test, for debugging.
fn should_keep_dirs() -> bool {
    std::env::var_os("KEEP_CLUSTERS").is_some()
}

/// Waits until every node accepts connections. Fails, with the node's log, if one exits or times out.
async fn wait_listening(nodes: &BTreeMap<u64, NodeProcess>) -> Result<(), String> {
    let deadline = Instant::now() + LISTEN_TIMEOUT;
    for process in nodes.values() {
        // A node binds its peer port after its client port.
        let address = &process.spec().peer_listen;
        while tokio::net::TcpStream::connect(address).await.is_err() {
            if let Some(status) = process.exit_status() {
                return Err(format!(
                    "node {} exited ({status}):\n{}",
                    process.spec().node,
                    process.log_tail()
                ));
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "{address} is not listening after {LISTEN_TIMEOUT:?}:\n{}",
                    process.log_tail()
                ));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}
