//! Reaches nodes through an endpoint if their advertised addresses do not work from where the client runs, as
//! behind NAT, a forwarded port or a load balancer.
//!
//! ```text
//!            direct
//!   client ----------------------------------------> advertised address of the node
//!      \     relayed, with flotilla-relay-to
//!       `-----------------------> endpoint --------> peer address of the node
//! ```
//!
//! [`Paths`] is a [`Network`], so routing, retries and write ids are the same on either path. It chooses the
//! path before it sends a call and never sends one twice. It finds the path with probes (see `search`):
//!
//! * The first calls to an address wait for the search, so none goes to another server while a relay works.
//! * Later calls never wait. One that fails starts a search in the background and returns its error as it
//!   would without a relay, so failover from a dead node takes no longer.
//! * While a relay is in use, the direct path is probed every [`DIRECT_PROBE_INTERVAL`].

mod search;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::connections::{NODE_METADATA, is_from_wrong_server};
use flotilla_env::net::{CallError, ConnectionClass, GrpcService, Network, NetworkError, connect_failure};
use flotilla_env::{Environment, Spawner};
use flotilla_proto::identity::{BOOTSTRAP_METADATA, CLUSTER_METADATA};
use flotilla_proto::relay::{RELAY_METADATA, RELAY_TO_METADATA, RELAYED, UNREACHABLE};
use http::{HeaderValue, Request, Response};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

/// How often the direct path is probed while a relay is in use.
const DIRECT_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum interval between two searches for one address.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Whether a client asks its endpoints to relay calls to the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Relay {
    /// Calls a node through an endpoint for as long as the node does not answer at its advertised address.
    #[default]
    Auto,
    /// Connects only to the endpoints, and calls every other node through one of them.
    Always,
    /// Calls every node at its advertised address.
    Never,
}

impl Relay {
    /// Returns a copy of `env` whose calls are relayed through `endpoints` as this setting says.
    ///
    /// [`Client::connect_with`](crate::Client::connect_with) does this itself. The method is for programs
    /// that call gRPC services directly.
    pub fn apply(self, env: &Environment, endpoints: &[String]) -> Environment {
        Paths::install(self, env, endpoints).0
    }
}

/// The way in which calls reach one address.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Path {
    Direct,
    /// Through this endpoint.
    Via(Arc<str>),
}

#[derive(Default)]
struct State {
    /// `None` until the first search has decided.
    path: Option<Path>,
    /// The number of times that one path has replaced another.
    changes: u64,
    /// Whether a call has failed, or no probe has succeeded, since `path` last worked.
    is_suspect: bool,
    searched_at: Option<Instant>,
    /// If the first search found no path, the transport error of its direct probe. The calls that waited for
    /// the search fail with it, instead of waiting for the same error again.
    first_error: Option<Status>,
}

impl State {
    fn is_relayed(&self) -> bool {
        matches!(self.path, Some(Path::Via(_)))
    }
}

/// An address that the client calls.
struct Destination {
    address: Arc<str>,
    state: watch::Sender<State>,
}

impl Destination {
    /// Changes a part of the state that no task waits for.
    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }
}

/// Marks a destination as suspect unless its call is answered. A call that times out is simply dropped.
struct Unanswered<'a>(Option<&'a Destination>);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some(destination) = self.0 {
            destination.update(|state| state.is_suspect = true);
        }
    }
}

/// The path to every address that a client calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Paths(Arc<Shared>);

struct Shared {
    relay: Relay,
    network: Arc<dyn Network>,
    spawner: Spawner,
    endpoints: Vec<Arc<str>>,
    destinations: Mutex<BTreeMap<Arc<str>, Arc<Destination>>>,
    /// The cluster id and the bootstrap id that the calls carry. Probes carry them too.
    identity: [(&'static str, OnceLock<HeaderValue>); 2],
    /// The cluster of the first endpoint that answered, for calls that name none.
    endpoint_cluster: OnceLock<String>,
}

impl Paths {
    /// Returns a child of `env` that uses the paths as its network. There are none if nothing can be relayed.
    pub fn install(relay: Relay, env: &Environment, endpoints: &[String]) -> (Environment, Option<Self>) {
        let env = env.child();
        if relay == Relay::Never || endpoints.is_empty() {
            return (env, None);
        }
        let paths = Self(Arc::new(Shared {
            relay,
            network: env.network.clone(),
            spawner: env.spawner.clone(),
            endpoints: endpoints.iter().map(|endpoint| endpoint.as_str().into()).collect(),
            destinations: Mutex::default(),
            identity: [CLUSTER_METADATA, BOOTSTRAP_METADATA].map(|name| (name, OnceLock::new())),
            endpoint_cluster: OnceLock::new(),
        }));
        (Environment { network: Arc::new(paths.clone()), ..env }, Some(paths))
    }

    /// Reports that a stream to `address` has fallen silent, which starts a search.
    pub fn suspect(&self, address: &str) {
        let destination = self.destination(address);
        destination.update(|state| state.is_suspect = true);
        self.search_if_due(&destination);
    }

    /// Resolves when the path to `address` has changed, to whether the new one is a relay. The holder of a
    /// long-lived stream awaits this, which also keeps the direct path probed while there are no new calls.
    pub async fn changed(&self, address: &str) -> bool {
        let destination = self.destination(address);
        let mut states = destination.state.subscribe();
        let changes = states.borrow().changes;
        loop {
            drop(states.wait_for(|state| state.changes != changes || state.is_relayed()).await);
            let change = states.wait_for(|state| state.changes != changes);
            if let Ok(Ok(state)) = timeout(DIRECT_PROBE_INTERVAL, change).await {
                return state.is_relayed();
            }
            self.search_if_due(&destination);
        }
    }

    fn destination(&self, address: &str) -> Arc<Destination> {
        let mut destinations = self.0.destinations.lock();
        if let Some(destination) = destinations.get(address) {
            return destination.clone();
        }
        let destination = Arc::new(Destination { address: address.into(), state: watch::Sender::default() });
        destinations.insert(destination.address.clone(), destination.clone());
        destination
    }

    fn search_if_due(&self, destination: &Arc<Destination>) {
        let mut is_due = false;
        let mut is_first = false;
        destination.update(|state| {
            let interval = match &state.path {
                Some(Path::Direct) if !state.is_suspect => return,
                Some(Path::Via(_)) if !state.is_suspect => DIRECT_PROBE_INTERVAL,
                _ => SEARCH_INTERVAL_MIN,
            };
            is_first = state.searched_at.is_none();
            is_due = state.searched_at.is_none_or(|at| at.elapsed() >= interval);
            if is_due {
                state.searched_at = Some(Instant::now());
            }
        });
        if is_due {
            self.0.spawner.spawn(search::run(self.clone(), destination.clone(), is_first));
        }
    }

    /// Returns the path to `destination`, which the first calls wait for.
    async fn path(&self, destination: &Arc<Destination>) -> Result<Path, CallError> {
        self.search_if_due(destination);
        if let Some(path) = destination.state.borrow().path.clone() {
            return Ok(path);
        }
        let mut states = destination.state.subscribe();
        let state = states.wait_for(|state| state.path.is_some()).await.expect("the sender is alive");
        match &state.first_error {
            Some(status) => Err(CallError(Box::new(NoPathError(status.clone())))),
            None => Ok(state.path.clone().expect("the search has decided")),
        }
    }

    async fn call(
        &self,
        destination: &Arc<Destination>,
        class: ConnectionClass,
        request: Request<Body>,
    ) -> Result<Response<Body>, CallError> {
        for (name, known) in self.0.identity.iter().filter(|(_, known)| known.get().is_none()) {
            if let Some(value) = request.headers().get(*name) {
                known.get_or_init(|| value.clone());
            }
        }
        let path = self.path(destination).await?;
        let mut unanswered = Unanswered(Some(destination));
        let result = self.send(&path, &destination.address, class, request).await;
        unanswered.0 = None;
        let is_from_node = |response: &Response<Body>| {
            let is_relayed = || response.headers().get(RELAY_METADATA).is_some_and(|it| it == RELAYED);
            !is_from_wrong_server(response) && (path == Path::Direct || is_relayed())
        };
        if !result.as_ref().is_ok_and(is_from_node) {
            self.suspect(&destination.address);
        }
        match &path {
            Path::Direct => result,
            Path::Via(endpoint) => as_connect_error(endpoint, result),
        }
    }

    /// Sends one call to `address` on `path`.
    async fn send(
        &self,
        path: &Path,
        address: &str,
        class: ConnectionClass,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, CallError> {
        let first_hop = match path {
            Path::Direct => address,
            Path::Via(endpoint) => {
                let target = HeaderValue::from_str(address).map_err(|error| connect_error(&error))?;
                request.headers_mut().insert(RELAY_TO_METADATA, target);
                // The endpoint is not the expected node. It checks who answers the second hop.
                request.headers_mut().remove(NODE_METADATA);
                endpoint
            }
        };
        let service = self.0.network.connect(first_hop, class).map_err(|error| connect_error(&error))?;
        service.oneshot(request).await
    }
}

impl Network for Paths {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        // This rejects a malformed address and opens no connection.
        self.0.network.connect(address, class)?;
        let paths = self.clone();
        let destination = self.destination(address);
        Ok(GrpcService::new(tower::service_fn(move |request| {
            let paths = paths.clone();
            let destination = destination.clone();
            async move { paths.call(&destination, class, request).await }
        })))
    }

    fn last_progress(&self, address: &str, class: ConnectionClass) -> Option<Instant> {
        let path = self.destination(address).state.borrow().path.clone()?;
        match path {
            Path::Direct => self.0.network.last_progress(address, class),
            Path::Via(endpoint) => self.0.network.last_progress(&endpoint, class),
        }
    }
}

/// Returns the error of a call that was provably not sent to its node.
fn connect_error(reason: &impl ToString) -> CallError {
    CallError(tonic::ConnectError(reason.to_string().into()).into())
}

/// Turns a failure to connect on either hop of a relayed call into one that names the endpoint.
fn as_connect_error(
    endpoint: &str,
    result: Result<Response<Body>, CallError>,
) -> Result<Response<Body>, CallError> {
    let response = result.map_err(|error| match connect_failure(&error) {
        Some(cause) => connect_error(&format!("cannot connect to the relaying endpoint {endpoint}: {cause}")),
        None => error,
    })?;
    let is_unreachable = response.headers().get(RELAY_METADATA).is_some_and(|it| it == UNREACHABLE);
    match is_unreachable.then(|| Status::from_header_map(response.headers())).flatten() {
        Some(status) => Err(connect_error(&format!("{} (relayed by {endpoint})", status.message()))),
        None => Ok(response),
    }
}

/// The transport error of a probe, with its original causes, from which callers classify it.
#[derive(Debug)]
struct NoPathError(Status);

impl std::fmt::Display for NoPathError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.message())
    }
}

impl std::error::Error for NoPathError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source()
    }
}
