//! What calls and background tasks share.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::QueryResponse;
use flotilla_types::ClusterId;
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::endpoint_error::EndpointError;
use crate::stream::NodeStream;
use crate::topology::TopologyCache;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientContext {
    /// The client's own spawner in the environment it was started in.
    pub env: Environment,
    pub connections: Arc<Connections>,
    pub topology: Arc<TopologyCache>,
    /// One for each address.
    streams: Arc<Mutex<BTreeMap<Arc<str>, Arc<NodeStream>>>>,
}

impl ClientContext {
    pub fn new(env: &Environment, endpoints: Vec<String>, cluster: Option<ClusterId>) -> Self {
        let env = env.child();
        let connections = Arc::new(Connections::new(&env, cluster));
        let endpoints = endpoints.into_iter().map(Arc::from).collect();
        Self { env, connections, topology: Arc::new(TopologyCache::new(endpoints)), streams: Arc::default() }
    }

    /// The stream of operations to an address.
    pub fn stream(&self, address: &Arc<str>) -> Result<Arc<NodeStream>, EndpointError> {
        let mut streams = self.streams.lock();
        if let Some(stream) = streams.get(address) {
            return Ok(stream.clone());
        }
        let stream = Arc::new(NodeStream::open(address.clone(), self.connections.kv(address)?, self));
        streams.insert(address.clone(), stream.clone());
        Ok(stream)
    }

    /// Takes over what a controller said, unless it speaks of another cluster; then says so.
    pub fn update_topology(&self, response: &QueryResponse) -> Result<(), String> {
        if let Some(registry) = &response.registry {
            self.check_cluster(&registry.cluster)?;
        }
        self.topology.update(response.config.clone(), response.registry.clone());
        Ok(())
    }

    /// Whether a directory is of this client's cluster; the first one decides which that is.
    pub fn check_cluster(&self, cluster: &str) -> Result<(), String> {
        let id: ClusterId = cluster.parse().map_err(|error| format!("{error}"))?;
        if self.connections.bind_cluster(id) {
            return Ok(());
        }
        let ours = self.connections.cluster().unwrap_or_default();
        Err(format!("it is of cluster {id}, this client of {ours}"))
    }
}
