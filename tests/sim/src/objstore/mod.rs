//! The object store of the simulated world: one bucket that all nodes share, speaking S3's protocol.
//!
//! ```text
//!   node: backup's requests, retries and checks --> SimStore::door(machine) --> [`s3`]: objects and uploads in memory
//!                                   <-- lost, late, refused, wrong: as the weather says --
//! ```
//!
//! Everything from the signed URL to the ETag's comparison is production's. What a request does, it does at once; what may
//! go wrong is the way there, the way back (the store has acted, the caller never learns it), and the store's mood.
//!
//! Absent: bandwidth, signatures (whoever asks may), stores that list late, and objects that rot.

mod s3;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::ObjectStoreService;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use crate::net::HostId;
use crate::trace::Trace;
use flotilla_env::Rng;

use s3::Bucket;

/// What the store is like.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreFaults {
    /// The longest that a request takes, in milliseconds.
    pub latency_ms_max: u64,
    /// So many requests in a thousand are lost on their way.
    pub lose_request_permille: u64,
    /// So many answers in a thousand are lost: the store has acted.
    pub lose_response_permille: u64,
    /// So many requests in a thousand are refused with 500 or 503.
    pub error_permille: u64,
    /// So many ETags in a thousand are wrong.
    pub wrong_etag_permille: u64,
    /// Nobody answers.
    pub unavailable: bool,
}

/// The store.
pub struct SimObjectStore {
    rng: Rng,
    trace: Arc<Trace>,
    state: Mutex<StoreState>,
}

struct StoreState {
    bucket: Bucket,
    faults: StoreFaults,
    counts: BTreeMap<&'static str, u64>,
}

impl SimObjectStore {
    /// An empty store in fine weather.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let state =
            StoreState { bucket: Bucket::default(), faults: StoreFaults::default(), counts: BTreeMap::new() };
        Arc::new(Self { rng, trace, state: Mutex::new(state) })
    }

    /// From now on it is like this.
    pub fn set_faults(&self, faults: StoreFaults) {
        self.state.lock().faults = faults;
    }

    /// Nobody answers, or somebody does again.
    pub fn set_unavailable(&self, unavailable: bool) {
        self.state.lock().faults.unavailable = unavailable;
    }

    /// How often what happened.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().counts.clone()
    }

    /// An object.
    pub fn object(&self, key: &str) -> Option<Bytes> {
        self.state.lock().bucket.object(key)
    }

    /// The keys of all objects and of all unfinished uploads.
    pub fn keys(&self) -> (Vec<String>, Vec<String>) {
        self.state.lock().bucket.keys()
    }

    /// A machine's way to the store, for one of its lives.
    pub fn connect(self: &Arc<Self>, host: HostId, alive: CancellationToken) -> ObjectStoreService {
        let store = self.clone();
        BoxCloneSyncService::new(tower::service_fn(move |request| {
            let (store, alive) = (store.clone(), alive.clone());
            async move {
                tokio::select! {
                    biased;
                    () = alive.cancelled() => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
                    response = store.handle(host, request) => response,
                }
            }
        }))
    }

    async fn handle(&self, host: HostId, request: Request<Bytes>) -> io::Result<Response<Bytes>> {
        let faults = self.state.lock().faults.clone();
        sleep(self.rng.millis(0, faults.latency_ms_max) + self.rng.micros(100, 2_000)).await;
        if self.state.lock().faults.unavailable {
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
        let mut response = self.state.lock().bucket.handle(request);
        let status = response.status().as_u16();
        self.trace.record(&("store", host, &request_line, status, response.body().len()));
        sleep(self.rng.millis(0, faults.latency_ms_max)).await;
        if self.rng.permille(faults.lose_response_permille) {
            return self.drop_connection("store_lost_answers").await;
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

    /// Nobody answers, for a while; then the connection breaks.
    async fn drop_connection(&self, counter: &'static str) -> io::Result<Response<Bytes>> {
        self.count(counter);
        sleep(Duration::from_millis(self.rng.one_of(&[1, 50, 1_000, 20_000]))).await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    }

    fn count(&self, counter: &'static str) {
        *self.state.lock().counts.entry(counter).or_default() += 1;
    }
}
