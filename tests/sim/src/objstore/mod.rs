//! The simulated object store: one S3 bucket, shared by all nodes.
//!
//! ```text
//!   node's S3 client --> SimObjectStore::connect(node) --> s3::Bucket: objects and uploads in memory
//!                    <-- latency, loss, errors and wrong ETags, according to ObjectStoreFaults --
//! ```
//!
//! The client is the production code, including the `object_store` crate. Each request takes effect
//! atomically. The request may be lost, the response may be lost after the store has acted, and the store may
//! return an error.
//!
//! Not modelled: bandwidth, signature verification, eventually consistent listings, and corruption of stored
//! objects.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::ObjectStoreService;
use flotilla_test_support::s3::{self, Bucket};
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use crate::net::HostId;
use crate::trace::Trace;
use flotilla_env::Rng;

/// The faults of the object store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectStoreFaults {
    /// The maximum latency in each direction.
    pub latency_ms_max: u64,
    /// The rate of requests that are lost.
    pub lose_request_permille: u64,
    /// The rate of responses that are lost after the store has acted.
    pub lose_response_permille: u64,
    /// The rate of requests that fail with status 500 or 503.
    pub error_permille: u64,
    /// The rate of responses with a wrong ETag.
    pub wrong_etag_permille: u64,
    /// Whether the store refuses all connections.
    pub unavailable: bool,
}

/// The node that sends a request.
#[derive(Clone, Copy)]
pub(crate) struct Sender {
    /// The number of its cluster, which is 0 for the first. Clusters may have equal ids.
    pub cluster: u16,
    pub host: HostId,
}

/// Gets the bucket, and the number of the cluster that may have changed it.
type Observer = Box<dyn Fn(&Bucket, u16) + Send>;

/// An in-memory S3 server with fault injection.
pub struct SimObjectStore {
    rng: Rng,
    trace: Arc<Trace>,
    state: Mutex<StoreState>,
}

/// Takes the first cluster's next request that it selects, with its host, before the store has seen it.
struct Interceptor {
    selects: fn(&Request<Bytes>) -> bool,
    taken: oneshot::Sender<(HostId, Request<Bytes>)>,
}

struct StoreState {
    bucket: Bucket,
    on_change: Observer,
    /// The requests other than reads that have succeeded, by the number of their cluster.
    writes: BTreeMap<u16, Vec<String>>,
    /// The numbers of the clusters whose connections are refused.
    unreachable_from: BTreeSet<u16>,
    forbids_deletion: bool,
    interceptor: Option<Interceptor>,
    faults: ObjectStoreFaults,
    counts: BTreeMap<&'static str, u64>,
}

impl StoreState {
    fn refuses(&self, cluster: u16) -> bool {
        self.faults.unavailable || self.unreachable_from.contains(&cluster)
    }

    fn execute(&mut self, cluster: u16, request: Request<Bytes>, request_line: &str) -> Response<Bytes> {
        if request.method().is_safe() {
            return self.bucket.handle(request);
        }
        if self.forbids_deletion && request.method() == Method::DELETE && !request_line.contains("uploadId=")
        {
            *self.counts.entry("store_deletions_denied").or_default() += 1;
            return s3::error(StatusCode::FORBIDDEN, "AccessDenied");
        }
        let response = self.bucket.handle(request);
        if response.status().is_success() {
            self.writes.entry(cluster).or_default().push(request_line.to_owned());
        }
        (self.on_change)(&self.bucket, cluster);
        response
    }
}

impl SimObjectStore {
    /// Creates an empty store without faults.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let state = StoreState {
            bucket: Bucket::default(),
            on_change: Box::new(|_, _| ()),
            writes: BTreeMap::new(),
            unreachable_from: BTreeSet::new(),
            forbids_deletion: false,
            interceptor: None,
            faults: ObjectStoreFaults::default(),
            counts: BTreeMap::new(),
        };
        Arc::new(Self { rng, trace, state: Mutex::new(state) })
    }

    /// Calls `observer` after each request that may have changed the bucket. It must not use the store.
    pub fn on_change(&self, observer: impl Fn(&Bucket, u16) + Send + 'static) {
        self.state.lock().on_change = Box::new(observer);
    }

    /// Waits for a request that `selects` accepts, and resets its connection. The caller can deliver it late.
    pub async fn intercept(&self, selects: fn(&Request<Bytes>) -> bool) -> Option<(HostId, Request<Bytes>)> {
        let (taken, request) = oneshot::channel();
        self.state.lock().interceptor = Some(Interceptor { selects, taken });
        request.await.ok()
    }

    /// Replaces the active faults.
    pub fn set_faults(&self, faults: ObjectStoreFaults) {
        self.state.lock().faults = faults;
    }

    /// Starts or ends an outage.
    pub fn set_unavailable(&self, unavailable: bool) {
        self.state.lock().faults.unavailable = unavailable;
    }

    pub(crate) fn set_reachable_from(&self, cluster: u16, is_reachable: bool) {
        let clusters = &mut self.state.lock().unreachable_from;
        if is_reachable {
            clusters.remove(&cluster);
        } else {
            clusters.insert(cluster);
        }
    }

    pub(crate) fn writes_of(&self, cluster: u16) -> Vec<String> {
        self.state.lock().writes.get(&cluster).cloned().unwrap_or_default()
    }

    /// Denies every deletion of an object from now on. Uploads can still be aborted.
    pub fn forbid_deletion(&self) {
        self.state.lock().forbids_deletion = true;
    }

    /// Makes the nodes' listings of incomplete uploads empty. [`Self::keys`] still returns the uploads.
    pub fn hide_uploads(&self) {
        self.state.lock().bucket.hides_uploads = true;
    }

    /// Returns the counts of injected faults, by name.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().counts.clone()
    }

    /// Returns the contents of an object, bypassing all faults.
    pub fn object(&self, key: &str) -> Option<Bytes> {
        self.state.lock().bucket.object(key)
    }

    /// Replaces the contents of an object by the result of `change`, or deletes it for `None`.
    pub fn damage(&self, key: &str, change: impl FnOnce(&[u8]) -> Option<Vec<u8>>) {
        let objects = &mut self.state.lock().bucket.objects;
        let mut object = objects.remove(key).expect("the object exists");
        if let Some(bytes) = change(&object.bytes) {
            object.bytes = bytes.into();
            objects.insert(key.to_owned(), object);
        }
    }

    /// Returns the keys of all objects and of all incomplete multipart uploads.
    pub fn keys(&self) -> (Vec<String>, Vec<String>) {
        self.state.lock().bucket.keys()
    }

    /// Returns a connection for one node incarnation. Its requests fail once `alive` is cancelled.
    pub(crate) fn connect(self: &Arc<Self>, sender: Sender, alive: CancellationToken) -> ObjectStoreService {
        let store = self.clone();
        BoxCloneSyncService::new(tower::service_fn(move |request| {
            let store = store.clone();
            let alive = alive.clone();
            async move {
                tokio::select! {
                    biased;
                    () = alive.cancelled() => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
                    response = store.handle(sender, request) => response,
                }
            }
        }))
    }

    /// Delivers a request, subject to the active faults.
    pub(crate) async fn handle(
        &self,
        sender: Sender,
        request: Request<Bytes>,
    ) -> io::Result<Response<Bytes>> {
        let Sender { cluster, host } = sender;
        let interceptor = self.state.lock().interceptor.take_if(|it| cluster == 0 && (it.selects)(&request));
        if let Some(interceptor) = interceptor.filter(|it| !it.taken.is_closed()) {
            drop(interceptor.taken.send((host, request)));
            return self.drop_connection("store_intercepted").await;
        }
        let faults = self.state.lock().faults.clone();
        sleep(self.rng.millis(0, faults.latency_ms_max) + self.rng.micros(100, 2_000)).await;
        if self.state.lock().refuses(cluster) {
            self.count("store_refused");
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        }
        if self.rng.permille(faults.lose_request_permille) {
            return self.drop_connection("store_lost_request").await;
        }
        if self.rng.permille(faults.error_permille) {
            self.count("store_errors");
            return Ok(self.server_error());
        }
        let request_line = format!("{} {}", request.method(), s3::display_uri(request.uri()));
        let mut response = self.state.lock().execute(cluster, request, &request_line);
        let status = response.status().as_u16();
        self.trace.record(&("store", host, &request_line, status, response.body().len()));
        sleep(self.rng.millis(0, faults.latency_ms_max)).await;
        if self.rng.permille(faults.lose_response_permille) {
            return self.drop_connection("store_lost_response").await;
        }
        if self.rng.permille(faults.wrong_etag_permille)
            && response.headers().contains_key(http::header::ETAG)
        {
            self.count("store_wrong_etags");
            let wrong = http::HeaderValue::from_static("\"00000000000000000000000000000000\"");
            response.headers_mut().insert(http::header::ETAG, wrong);
        }
        Ok(response)
    }

    fn server_error(&self) -> Response<Bytes> {
        let status = match self.rng.permille(500) {
            true => StatusCode::INTERNAL_SERVER_ERROR,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        s3::error(status, "SlowDown")
    }

    /// Hangs for a random time, then fails with a connection reset.
    async fn drop_connection(&self, counter: &'static str) -> io::Result<Response<Bytes>> {
        self.count(counter);
        sleep(Duration::from_millis(self.rng.one_of(&[1, 50, 1_000, 20_000]))).await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    }

    fn count(&self, counter: &'static str) {
        *self.state.lock().counts.entry(counter).or_default() += 1;
    }
}
