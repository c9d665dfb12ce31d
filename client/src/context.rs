//! The state shared by calls and background tasks.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::QueryResponse;
use flotilla_proto::kv_v1::{CommandRequest, Reply};
use flotilla_types::ClusterId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connections::Connections;
use crate::discovery::{Discovery, discover};
use crate::endpoint_error::EndpointError;
use crate::error::ClientError;
use crate::failover::LeaderProbes;
use crate::local::{self, LocalNode};
use crate::relay::{Paths, Relay};
use crate::retry::AttemptTarget;
use crate::stream::NodeStream;
use crate::successor::Succession;
use crate::topology::TopologyCache;

/// The client's connections, streams and cached topology for one cluster. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientContext {
    /// A child of the caller's environment, so that the client's tasks can be cancelled on their own.
    pub env: Environment,
    pub connections: Arc<Connections>,
    pub topology: Arc<TopologyCache>,
    pub leader_probes: Arc<LeaderProbes>,
    /// Whether this is a node's client; see [`Client::embedded`](crate::Client::embedded).
    pub is_embedded: bool,
    /// That node, once it serves commands.
    pub local_node: Arc<OnceLock<Arc<dyn LocalNode>>>,
    /// The number of cutovers that the client has followed to reach this cluster.
    pub cutovers: usize,
    pub succession: Arc<Succession>,
    /// The command stream to each node, by address.
    streams: Arc<Mutex<BTreeMap<Arc<str>, Arc<NodeStream>>>>,
}

impl ClientContext {
    pub fn new(env: Environment, endpoints: Vec<String>, cluster: Option<ClusterId>) -> Self {
        let connections = Arc::new(Connections::new(&env, cluster));
        let endpoints = endpoints.into_iter().map(Arc::from).collect();
        let topology = Arc::new(TopologyCache::new(endpoints));
        Self {
            env,
            connections,
            topology,
            leader_probes: Arc::default(),
            is_embedded: false,
            local_node: Arc::default(),
            cutovers: 0,
            succession: Arc::default(),
            streams: Arc::default(),
        }
    }

    /// Returns a context for the cluster of `endpoints`, with a child of `env`. Its topology is still empty.
    pub async fn discover(
        env: &Environment,
        relay: Relay,
        endpoints: Vec<String>,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let (env, paths) = Paths::install(relay, env, &endpoints);
        let Discovery { endpoints, cluster, leader } = match endpoints.len() {
            1 => Discovery { endpoints, cluster, leader: None },
            _ => discover(&endpoints, cluster, timeout, &env).await?,
        };
        let context = Self::new(env, endpoints, cluster);
        if let Some(paths) = paths {
            let views = context.topology.subscribe();
            paths.set_nodes(move || {
                views.borrow().registry.nodes.iter().map(|it| it.address.clone()).collect()
            });
        }
        if let Some(leader) = leader {
            context.topology.set_leader(0, &leader.into());
        }
        Ok(context)
    }

    /// Returns the context for a node's client.
    pub fn embedded(self) -> Self {
        Self { is_embedded: true, ..self }
    }

    /// Returns a context that shares the connections and the topology, but not the command streams.
    pub fn with_own_streams(&self) -> Self {
        Self { env: self.env.child(), streams: Arc::default(), ..self.clone() }
    }

    /// Sends one command to the target's node and waits for its reply. `command` is called with the time at
    /// which it is sent.
    pub async fn send_command(
        &self,
        target: &AttemptTarget,
        command: impl FnOnce(Instant) -> CommandRequest,
    ) -> Result<Reply, EndpointError> {
        match self.local_node.get().filter(|node| *node.address() == *target.address) {
            Some(node) => local::call(&**node, self, target, command).await,
            None => self.stream(&target.address)?.call(self, target, command).await,
        }
    }

    /// Returns the command stream to `address`, creating it on first use.
    fn stream(&self, address: &Arc<str>) -> Result<Arc<NodeStream>, EndpointError> {
        let mut streams = self.streams.lock();
        if let Some(stream) = streams.get(address) {
            return Ok(stream.clone());
        }
        let stream = Arc::new(NodeStream::open(address.clone(), self.connections.kv(address)?, self));
        streams.insert(address.clone(), stream.clone());
        Ok(stream)
    }

    /// Sends later operations for `address` on a new stream. The old one ends when its callers have returned.
    pub fn retire_stream(&self, address: &str) {
        self.streams.lock().remove(address);
    }

    /// Ends all streams when their callers have returned.
    pub fn retire_streams(&self) {
        self.streams.lock().clear();
    }

    /// Updates the topology cache from a controller's response. Fails if the response is from another
    /// cluster.
    pub fn update_topology(&self, response: &QueryResponse) -> Result<(), String> {
        if let Some(registry) = &response.registry {
            self.check_cluster(registry)?;
        }
        self.topology.update(response.config.clone(), response.registry.clone());
        Ok(())
    }

    /// Checks that a registry's cluster id and bootstrap id are this client's. The first call sets those that
    /// are not known yet.
    pub fn check_cluster(&self, registry: &flotilla_proto::ctrl_v1::Registry) -> Result<(), String> {
        let id: ClusterId = registry.cluster.parse().map_err(|error| format!("{error}"))?;
        if self.connections.bind_cluster(id) {
            let other = || format!("found cluster {id}, but one that another flotilla init created");
            return self.connections.bind_bootstrap(registry.bootstrap).then_some(()).ok_or_else(other);
        }
        let ours = self.connections.cluster().unwrap_or_default();
        Err(format!("found cluster {id}, expected {ours}"))
    }
}
