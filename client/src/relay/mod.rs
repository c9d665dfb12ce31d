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
//! * If a link breaks later, any node of the cluster can be the relay, not only an endpoint.
//!
//! A node uses the same paths for its calls to other nodes ([`Paths::between_nodes`]).

mod damping;
mod search;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::connections::{NODE_METADATA, is_from_wrong_server};
use flotilla_env::net::{
    CallError, ConnectionClass, GrpcService, Network, NetworkError, ObjectStoreService, connect_failure,
};
use flotilla_env::{Environment, Random, Spawner};
use flotilla_proto::identity::{BOOTSTRAP_METADATA, CLUSTER_METADATA};
use flotilla_proto::relay::{
    REFUSED_METADATA, RELAY_METADATA, RELAY_TO_METADATA, RELAYED, UNREACHABLE, is_direct_only,
};
use futures::future::BoxFuture;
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
/// How long a node must answer only through a relay before its link counts as broken. A relayed probe may
/// also win a single race, against a node that is starting or was paused.
const BROKEN_MIN: Duration = Duration::from_secs(4);
/// How long an answer through a relay shows that the node is running. It outlasts one lost probe.
const RELAYED_ANSWER_AGE_MAX: Duration = Duration::from_secs(7);

/// Whether a client asks its endpoints to relay calls to the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Relay {
    /// Calls a node through another one for as long as the node does not answer at its advertised address.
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
    /// Whether a call has been dropped without an answer since then.
    has_dropped_call: bool,
    damping: damping::Damping,
    /// The first and the latest answer to a relayed probe since the node last answered a direct one.
    relayed_answers: Option<(Instant, Instant)>,
    /// If the first search found no path, the transport error of its direct probe. The calls that waited for
    /// the search fail with it, instead of waiting for the same error again.
    first_error: Option<Status>,
}

impl State {
    /// Returns whether the direct path keeps failing, and the relay has answered its previous probe.
    fn prefers_relay(&self) -> bool {
        self.damping.is_holding()
            && self.relayed_answers.is_some_and(|(_, latest)| latest.elapsed() <= 2 * DIRECT_PROBE_INTERVAL)
    }

    /// Returns `relayed_answers`, unless the node has stopped answering through relays too.
    fn recent_relayed_answers(&self) -> Option<(Instant, Instant)> {
        self.relayed_answers.filter(|(_, latest)| latest.elapsed() <= RELAYED_ANSWER_AGE_MAX)
    }

    /// Records that a probe on the path in use has been answered.
    fn confirm(&mut self) {
        let now = Instant::now();
        let first = self.recent_relayed_answers().map_or(now, |(first, _)| first);
        self.relayed_answers = self.is_relayed().then_some((first, now));
        self.is_suspect = false;
    }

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
            destination.update(|state| {
                state.is_suspect = true;
                state.has_dropped_call = true;
            });
        }
    }
}

/// The path to every address that a client or a node calls. Cheap to clone.
#[derive(Clone)]
pub struct Paths(Arc<Shared>);

/// The kind of process that makes the calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Client,
    Node,
}

struct Shared {
    origin: Origin,
    relay: Relay,
    network: Arc<dyn Network>,
    spawner: Spawner,
    random: Arc<dyn Random>,
    endpoints: Vec<Arc<str>>,
    /// Returns the addresses of the cluster's nodes, which can relay too.
    nodes: OnceLock<Box<dyn Fn() -> Vec<String> + Send + Sync>>,
    destinations: Mutex<BTreeMap<Arc<str>, Arc<Destination>>>,
    /// The cluster id and the bootstrap id that the calls carry. Probes carry them too.
    identity: [(&'static str, OnceLock<HeaderValue>); 2],
    /// The cluster of the first endpoint that answered, for calls that name none.
    endpoint_cluster: OnceLock<String>,
}

impl Paths {
    /// Returns a child of `env` that uses the paths as its network. There are none if nothing can be relayed.
    pub(crate) fn install(
        relay: Relay,
        env: &Environment,
        endpoints: &[String],
    ) -> (Environment, Option<Self>) {
        let env = env.child();
        if relay == Relay::Never || endpoints.is_empty() {
            return (env, None);
        }
        let paths = Self::new(Origin::Client, relay, &env, endpoints);
        (Environment { network: Arc::new(paths.clone()), ..env }, Some(paths))
    }

    /// Returns the paths of a node. `peers` returns the peer addresses of the other nodes. Every path is
    /// direct at first, so no call ever waits for a search.
    pub fn between_nodes(env: &Environment, peers: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        let paths = Self::new(Origin::Node, Relay::Auto, env, &[]);
        paths.set_nodes(peers);
        paths
    }

    fn new(origin: Origin, relay: Relay, env: &Environment, endpoints: &[String]) -> Self {
        Self(Arc::new(Shared {
            origin,
            random: env.random.clone(),
            nodes: OnceLock::new(),
            relay,
            network: env.network.clone(),
            spawner: env.spawner.clone(),
            endpoints: endpoints.iter().map(|endpoint| endpoint.as_str().into()).collect(),
            destinations: Mutex::default(),
            identity: [CLUSTER_METADATA, BOOTSTRAP_METADATA].map(|name| (name, OnceLock::new())),
            endpoint_cluster: OnceLock::new(),
        }))
    }

    /// Sets the function that returns the addresses of the cluster's nodes.
    pub(crate) fn set_nodes(&self, nodes: impl Fn() -> Vec<String> + Send + Sync + 'static) {
        self.0.nodes.get_or_init(|| Box::new(nodes));
    }

    /// Starts the searches that would otherwise wait for the next call: after a call that has timed out, and
    /// for the way back from a relay.
    pub fn search_where_due(&self) {
        let needs_search = |destination: &&Arc<Destination>| {
            let state = destination.state.borrow();
            state.has_dropped_call || state.recent_relayed_answers().is_some()
        };
        let due: Vec<_> = self.0.destinations.lock().values().filter(needs_search).cloned().collect();
        due.iter().for_each(|destination| self.search_if_due(destination));
    }

    /// Returns the addresses that keep answering only through a relay, and for how long they have. It is
    /// accurate for a node that calls [`Self::search_where_due`] about once a second.
    pub fn broken(&self) -> BTreeMap<Arc<str>, Duration> {
        let broken = |destination: &Arc<Destination>| {
            let (first, latest) = destination.state.borrow().recent_relayed_answers()?;
            (latest - first >= BROKEN_MIN).then(|| (destination.address.clone(), first.elapsed()))
        };
        self.0.destinations.lock().values().filter_map(broken).collect()
    }

    /// Resolves when the path to `address` has changed, to whether the new one is a relay. The holder of a
    /// long-lived stream awaits this, which also keeps the direct path probed while there are no new calls.
    async fn changed(&self, address: &str) -> bool {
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
        let path = (self.0.origin == Origin::Node).then_some(Path::Direct);
        let state = watch::Sender::new(State { path, ..State::default() });
        let destination = Arc::new(Destination { address: address.into(), state });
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
            is_first = state.searched_at.is_none() && state.path.is_none();
            is_due = state.searched_at.is_none_or(|at| at.elapsed() >= interval);
            if is_due {
                state.searched_at = Some(Instant::now());
                state.has_dropped_call = false;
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
        if is_direct_only(request.uri().path()) {
            return self.send(&Path::Direct, &destination.address, class, request).await;
        }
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

    fn suspect(&self, address: &str) {
        let destination = self.destination(address);
        destination.update(|state| state.is_suspect = true);
        self.search_if_due(&destination);
    }

    fn path_changed(&self, address: &str) -> BoxFuture<'static, bool> {
        let paths = self.clone();
        let address = address.to_owned();
        Box::pin(async move { paths.changed(&address).await })
    }

    fn object_store_service(&self) -> Option<ObjectStoreService> {
        self.0.network.object_store_service()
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
    let Some(status) = is_unreachable.then(|| Status::from_header_map(response.headers())).flatten() else {
        return Ok(response);
    };
    let message = format!("{} (relayed by {endpoint})", status.message());
    if response.headers().contains_key(REFUSED_METADATA) {
        return Err(CallError(tonic::ConnectError(Box::new(RelayedRefusal(message))).into()));
    }
    Err(connect_error(&message))
}

/// The cause of a call whose node has refused the connection of the relaying node.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RelayedRefusal(String);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_behind_a_relay_keeps_its_type() {
        for is_refused in [true, false] {
            let mut response = Status::unavailable("node 1 cannot reach node 3").into_http::<Body>();
            response.headers_mut().insert(RELAY_METADATA, HeaderValue::from_static(UNREACHABLE));
            if is_refused {
                response.headers_mut().insert(REFUSED_METADATA, HeaderValue::from_static("1"));
            }
            let error = as_connect_error("a:1", Ok(response)).expect_err("the call was not sent");
            let status = Status::from_error(error.into());
            let mut causes = std::iter::successors(std::error::Error::source(&status), |&it| it.source());
            assert_eq!(causes.any(|cause| cause.is::<RelayedRefusal>()), is_refused);
        }
    }
}
