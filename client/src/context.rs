//! The state shared by calls and background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::QueryResponse;
use flotilla_types::ClusterId;
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::endpoint_error::EndpointError;
use crate::failover::LeaderProbes;
use crate::stream::NodeStream;
use crate::topology::TopologyCache;

/// The client's connections, streams and cached topology. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientContext {
    /// A child of the caller's environment, so that the client's tasks can be cancelled on their own.
    pub env: Environment,
    pub connections: Arc<Connections>,
    pub topology: Arc<TopologyCache>,
    pub leader_probes: Arc<LeaderProbes>,
    /// Whether short scans use the command streams. Those of a gateway do not: all its users share the
    /// streams, and its scans have their own limit on the size of values.
    pub streams_scans: bool,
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
            streams_scans: true,
            streams: Arc::default(),
        }
    }

    /// Returns a context in which every page of a scan is an RPC of its own.
    pub fn with_unary_scans(self) -> Self {
        Self { streams_scans: false, ..self }
    }

    /// Returns a context that shares the connections and the topology, but not the command streams.
    pub fn with_own_streams(&self) -> Self {
        Self { env: self.env.child(), streams: Arc::default(), ..self.clone() }
    }

    /// Returns the command stream to `address`, creating it on first use.
    pub fn stream(&self, address: &Arc<str>) -> Result<Arc<NodeStream>, EndpointError> {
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
