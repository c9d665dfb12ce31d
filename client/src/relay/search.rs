//! The search for the path to one address.
//!
//! A *probe* is a `GetStatus` call to the controller service, which every node answers by itself. As in Happy
//! Eyeballs (RFC 8305), the direct probe gets a head start and then races against probes through the
//! endpoints. The first answer sets the path, and a later direct answer still replaces a relay.
//!
//! A probe proves that the right node is there: a node refuses a call that names another cluster, or that was
//! sent to the registered address of another node.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::connections::is_misdirected;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{GetStatusRequest, GetStatusResponse};
use flotilla_proto::identity::{is_denial, with_identity};
use flotilla_proto::relay::{PADDING_METADATA, RELAY_METADATA};
use futures::future::{BoxFuture, Shared, try_join};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::{HeaderValue, Request};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::body::Body;
use tonic::{Response, Status};

use super::{Destination, Origin, Path, Paths, Relay, State};
use crate::inflight::PROGRESS_GAP_MAX;

/// The head start of the first direct probe of an address. It is all that a black-holed address costs.
const FIRST_HEAD_START: Duration = Duration::from_millis(50);
/// How long an address that is also an endpoint, and so is expected to work, is probed through only one
/// other. Otherwise every client of a distant or busy cluster would probe each node through all the others.
const ENDPOINT_HEAD_START: Duration = Duration::from_secs(1);
/// The head start of the path that is already in use.
const HEAD_START: Duration = Duration::from_millis(250);
/// Replaces [`HEAD_START`] between nodes, so that a busy cluster does not begin to relay.
const NODE_HEAD_START: Duration = Duration::from_millis(750);
/// How long the first calls wait for the endpoints, if the direct probe fails earlier.
const ENDPOINT_WAIT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout of a probe. It is longer than those of the transport, whose errors say more.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of endpoints that one search asks.
const ENDPOINTS_MAX: usize = 16;
/// The number of relays up to which a search adds other nodes to the endpoints. It is small, because all
/// callers of a dead node search at once.
const RELAYS_MIN: usize = 4;
/// The padding of a node's probe. It exceeds the usual MTU, so a link that drops full packets fails it.
///
/// It must not fit into HPACK's table of 4,096 bytes, in which the name counts too, or an index replaces it.
/// Marking it as sensitive is not enough: a relay loses the mark, and its own probes then match the entry.
const PADDING_BYTES: usize = 4096;

type DirectProbe = Shared<BoxFuture<'static, Result<(), Status>>>;

/// The result of a probe through an endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Reached,
    /// The endpoint works, but the call cannot succeed through it either.
    Failed,
    /// The endpoint does not work, which says nothing about the node.
    Unknown,
}

/// Probes the paths to `destination`, and selects one that works.
pub(super) async fn run(paths: Paths, destination: Arc<Destination>, is_first: bool) {
    let deadline = Instant::now() + ENDPOINT_WAIT_TIMEOUT;
    // The first probe opens the connection that the calls will use. Later ones must not queue with the calls.
    let class = if is_first { ConnectionClass::Client } else { paths.probe_class() };
    let direct = paths.clone().probe_direct(destination.address.clone(), class).boxed().shared();
    let (verdict, has_verdict) = oneshot::channel();
    let relayed = paths.find_relay(&destination, direct.clone(), verdict).map(Ok);
    let direct = async {
        let Err(failure) = direct.await else {
            if paths.0.origin == Origin::Node && destination.state.borrow().prefers_relay() {
                return Ok(());
            }
            destination.select(Path::Direct);
            // This ends the other probes.
            return Err(());
        };
        let _ = timeout_at(deadline, has_verdict).await;
        paths.release_first_calls(&destination, failure);
        Ok(())
    };
    let _ = Box::pin(try_join(direct, relayed)).await;
}

impl Destination {
    fn select(&self, path: Path) {
        self.state.send_modify(|state| {
            if state.path.as_ref().unwrap_or(&Path::Direct) != &path {
                tracing::debug!(address = %self.address, ?path, "calls to the node take another path");
                if !state.is_relayed() {
                    state.damping.record_failure();
                }
                state.changes += u64::from(state.path.is_some());
            }
            state.path = Some(path);
            state.confirm();
            state.first_error = None;
        });
    }
}

impl Paths {
    /// Selects a relay, unless the path in use answers first. Drops `verdict` as soon as waiting for one has
    /// become pointless.
    async fn find_relay(&self, destination: &Destination, direct: DirectProbe, verdict: oneshot::Sender<()>) {
        let address = &destination.address;
        let (path, is_suspect) = {
            let state = destination.state.borrow();
            (state.path.clone(), state.is_suspect)
        };
        let head_start = match self.0.origin {
            Origin::Client => HEAD_START,
            Origin::Node => NODE_HEAD_START,
        };
        match path {
            // A node reports the link, so it has to know whether the other end still runs.
            Some(Path::Via(_)) if !is_suspect && self.0.origin == Origin::Client => return,
            Some(Path::Via(endpoint)) => {
                if timeout(head_start, self.probe_via(&endpoint, address)).await == Ok(Verdict::Reached) {
                    return destination.update(State::confirm);
                }
            }
            Some(Path::Direct) => {
                drop(timeout(head_start, direct.clone()).await);
                if self.is_transferring(address) {
                    return;
                }
            }
            None if self.0.endpoints.contains(address) => tokio::select! {
                biased;
                _ = timeout(ENDPOINT_HEAD_START, direct.clone()) => {}
                Some(endpoint) = self.probe_via_first_working(address) => {
                    return destination.select(Path::Via(endpoint));
                }
            },
            // One address that needs a relay predicts that the others do.
            None if self.uses_relay() => {}
            None => drop(timeout(FIRST_HEAD_START, direct.clone()).await),
        }
        let probe = |endpoint: Arc<str>| {
            let direct = direct.clone();
            async move {
                // An address can relay to itself if it leads to another node, as a forwarded port may.
                if endpoint == *address && !direct.await.is_err_and(|status| is_misdirected(&status)) {
                    return (Verdict::Unknown, endpoint);
                }
                (self.probe_via(&endpoint, address).await, endpoint)
            }
        };
        let mut probes: FuturesUnordered<_> = self.relays_for(destination).into_iter().map(probe).collect();
        let mut verdict = Some(verdict);
        while let Some((result, endpoint)) = probes.next().await {
            match result {
                Verdict::Reached => return destination.select(Path::Via(endpoint)),
                // The node is probably down, so its callers must not wait for slower endpoints.
                Verdict::Failed => drop(verdict.take()),
                Verdict::Unknown => {}
            }
        }
    }

    /// Lets the calls that wait for a path go on, although none is known to work.
    fn release_first_calls(&self, destination: &Destination, failure: Status) {
        let path = match self.may_connect(&destination.address) {
            true => Path::Direct,
            false => Path::Via(self.best_endpoints().swap_remove(0)),
        };
        destination.state.send_if_modified(|state| {
            let is_waiting = state.path.is_none();
            if is_waiting {
                state.path = Some(path);
                state.is_suspect = true;
                // A status without a source is an answer, and each call gets its own.
                state.first_error = Some(failure).filter(|status| status.source().is_some());
            }
            is_waiting
        });
    }

    async fn probe_direct(self, address: Arc<str>, class: ConnectionClass) -> Result<(), Status> {
        if !self.may_connect(&address) {
            return Err(Status::unavailable("not tried, because the relay option is set to always"));
        }
        let cluster = self.probe(Path::Direct, &address, class).await?.into_inner().cluster;
        let [(_, named_cluster), _] = &self.0.identity;
        if self.0.endpoints.contains(&address) {
            self.0.endpoint_cluster.get_or_init(|| cluster);
        } else if named_cluster.get().is_none()
            && self.endpoint_cluster().await.is_some_and(|it| *it != cluster)
        {
            return Err(Status::failed_precondition(
                "the node belongs to another cluster than the endpoints",
            ));
        }
        Ok(())
    }

    async fn probe_via(&self, endpoint: &Arc<str>, address: &Arc<str>) -> Verdict {
        match self.probe(Path::Via(endpoint.clone()), address, self.class_for(endpoint)).await {
            Ok(response) if response.metadata().contains_key(RELAY_METADATA) => Verdict::Reached,
            Err(status) if status.metadata().contains_key(RELAY_METADATA) || is_denial(&status) => {
                Verdict::Failed
            }
            _ => Verdict::Unknown,
        }
    }

    /// Sends one probe through the first endpoint that works, which opens no connection. Returns that
    /// endpoint if it reaches `address`.
    async fn probe_via_first_working(&self, address: &Arc<str>) -> Option<Arc<str>> {
        loop {
            sleep(FIRST_HEAD_START).await;
            if let Some(endpoint) = self.0.endpoints.iter().find(|endpoint| self.is_known_to_work(endpoint)) {
                return (self.probe_via(endpoint, address).await == Verdict::Reached)
                    .then(|| endpoint.clone());
            }
        }
    }

    /// Returns the cluster of the endpoints, or `None` if none answers.
    async fn endpoint_cluster(&self) -> Option<&String> {
        let ask = |endpoint: Arc<str>| async move {
            self.probe(Path::Direct, &endpoint, self.class_for(&endpoint)).await
        };
        let mut answers: FuturesUnordered<_> = self.best_endpoints().into_iter().map(ask).collect();
        let deadline = Instant::now() + ENDPOINT_WAIT_TIMEOUT;
        while self.0.endpoint_cluster.get().is_none() {
            if let Ok(response) = timeout_at(deadline, answers.next()).await.ok()?? {
                self.0.endpoint_cluster.get_or_init(|| response.into_inner().cluster);
            }
        }
        self.0.endpoint_cluster.get()
    }

    async fn probe(
        &self,
        path: Path,
        address: &Arc<str>,
        class: ConnectionClass,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let paths = self.clone();
        let address = address.clone();
        let service = GrpcService::new(tower::service_fn(move |mut request: Request<Body>| {
            let paths = paths.clone();
            let path = path.clone();
            let address = address.clone();
            for (name, known) in &paths.0.identity {
                if let Some(value) = known.get() {
                    request.headers_mut().insert(*name, value.clone());
                }
            }
            if paths.0.origin == Origin::Node {
                // HPACK does not shorten this letter.
                let padding = HeaderValue::from_bytes(&[b'X'; PADDING_BYTES]).expect("it is ASCII");
                request.headers_mut().insert(PADDING_METADATA, padding);
            }
            async move { paths.send(&path, &address, class, request).await }
        }));
        let mut node = ShardCtrlerServiceClient::new(service);
        let call = Box::pin(node.get_status(with_identity(GetStatusRequest::default(), None)));
        timeout(PROBE_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
    }

    /// Returns whether a slow transfer advances on the direct path. It delays the probe, and would start
    /// again on another path.
    fn is_transferring(&self, address: &str) -> bool {
        use ConnectionClass::{Append, Bulk, Client, Watch};
        let times = [Append, Bulk, Client, Watch].map(|class| self.0.network.last_progress(address, class));
        times.into_iter().flatten().any(|at| at.elapsed() <= PROGRESS_GAP_MAX)
    }

    fn probe_class(&self) -> ConnectionClass {
        match self.0.origin {
            Origin::Client => ConnectionClass::Relay,
            Origin::Node => ConnectionClass::NodeRelay,
        }
    }

    fn may_connect(&self, address: &Arc<str>) -> bool {
        self.0.relay != Relay::Always || self.0.endpoints.contains(address)
    }

    fn uses_relay(&self) -> bool {
        self.0.destinations.lock().values().any(|destination| destination.state.borrow().is_relayed())
    }

    fn is_known_to_work(&self, endpoint: &str) -> bool {
        let destination = self.destination(endpoint);
        let state = destination.state.borrow();
        state.path == Some(Path::Direct) && !state.is_suspect
    }

    /// Returns the connection for a probe through `endpoint`. A connection attempt that hangs would delay the
    /// calls behind it, so the probe shares their connection only if that works.
    fn class_for(&self, endpoint: &str) -> ConnectionClass {
        // A node assumes that its paths work, and does not know it.
        let is_shared = self.0.origin == Origin::Client && self.is_known_to_work(endpoint);
        if is_shared { ConnectionClass::Client } else { self.probe_class() }
    }

    /// Returns the endpoints and, after the first search, some other nodes. Those are random, so that
    /// repeated searches find a relay if there is one.
    fn relays_for(&self, destination: &Destination) -> Vec<Arc<str>> {
        let mut relays = self.best_endpoints();
        let may_add = self.0.relay == Relay::Auto && destination.state.borrow().path.is_some();
        let mut nodes = self.0.nodes.get().filter(|_| may_add).map(|nodes| nodes()).unwrap_or_default();
        while relays.len() < RELAYS_MIN && !nodes.is_empty() {
            let index = self.0.random.below(nodes.len() as u64) as usize;
            let node: Arc<str> = nodes.swap_remove(index).into();
            if node != destination.address && !relays.contains(&node) {
                relays.push(node);
            }
        }
        relays
    }

    /// Returns the endpoints to ask, beginning with those that are known to work.
    fn best_endpoints(&self) -> Vec<Arc<str>> {
        let mut endpoints = self.0.endpoints.clone();
        endpoints.sort_by_cached_key(|endpoint| !self.is_known_to_work(endpoint));
        endpoints.truncate(ENDPOINTS_MAX);
        endpoints
    }
}
