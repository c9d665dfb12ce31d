//! What calls and background tasks share.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::QueryResponse;
use flotilla_types::ClusterId;
use parking_lot::Mutex;

use crate::failure::Failure;
use crate::links::Links;
use crate::pipe::Pipe;
use crate::topology::Topology;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Shared {
    /// The client's own spawner in the environment it was started in.
    pub env: Environment,
    pub links: Arc<Links>,
    pub topology: Arc<Topology>,
    /// One for each address.
    pipes: Arc<Mutex<BTreeMap<Arc<str>, Arc<Pipe>>>>,
}

impl Shared {
    pub fn new(env: &Environment, endpoints: Vec<String>, cluster: Option<ClusterId>) -> Self {
        let env = env.child();
        let links = Arc::new(Links::new(&env, cluster));
        let endpoints = endpoints.into_iter().map(Arc::from).collect();
        Self { env, links, topology: Arc::new(Topology::new(endpoints)), pipes: Arc::default() }
    }

    /// The stream of operations to an address.
    pub fn pipe(&self, address: &Arc<str>) -> Result<Arc<Pipe>, Failure> {
        let mut pipes = self.pipes.lock();
        if let Some(pipe) = pipes.get(address) {
            return Ok(pipe.clone());
        }
        let pipe = Arc::new(Pipe::open(address.clone(), self.links.kv(address)?, self));
        pipes.insert(address.clone(), pipe.clone());
        Ok(pipe)
    }

    /// Takes over what a controller said, unless it speaks of another cluster; then says so.
    pub fn learn(&self, answer: &QueryResponse) -> Result<(), String> {
        if let Some(directory) = &answer.directory {
            self.same_cluster(&directory.cluster)?;
        }
        self.topology.learn(answer.config.clone(), answer.directory.clone());
        Ok(())
    }

    /// Whether a directory is of this client's cluster; the first one decides which that is.
    pub fn same_cluster(&self, cluster: &str) -> Result<(), String> {
        let id: ClusterId = cluster.parse().map_err(|error| format!("{error}"))?;
        if self.links.is_cluster(id) {
            return Ok(());
        }
        let ours = self.links.cluster().unwrap_or_default();
        Err(format!("it is of cluster {id}, this client of {ours}"))
    }
}
