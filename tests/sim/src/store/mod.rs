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
use flotilla_env::net::StoreService;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use crate::net::MachineId;
use crate::trace::Trace;
use flotilla_env::Rng;

use s3::Bucket;

/// What the store is like.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreWeather {
    /// The longest that a request takes, in milliseconds.
    pub slowest_ms: u64,
    /// So many requests in a thousand are lost on their way.
    pub lose_permille: u64,
    /// So many answers in a thousand are lost: the store has acted.
    pub lose_answer_permille: u64,
    /// So many requests in a thousand are refused with 500 or 503.
    pub error_permille: u64,
    /// So many ETags in a thousand are wrong.
    pub wrong_etag_permille: u64,
    /// Nobody answers.
    pub out: bool,
}

/// The store.
pub struct SimStore {
    rng: Rng,
    trace: Arc<Trace>,
    state: Mutex<State>,
}

struct State {
    bucket: Bucket,
    weather: StoreWeather,
    counts: BTreeMap<&'static str, u64>,
}

impl SimStore {
    /// An empty store in fine weather.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let state =
            State { bucket: Bucket::default(), weather: StoreWeather::default(), counts: BTreeMap::new() };
        Arc::new(Self { rng, trace, state: Mutex::new(state) })
    }

    /// From now on it is like this.
    pub fn set_weather(&self, weather: StoreWeather) {
        self.state.lock().weather = weather;
    }

    /// Nobody answers, or somebody does again.
    pub fn set_out(&self, out: bool) {
        self.state.lock().weather.out = out;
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
    pub fn door(self: &Arc<Self>, machine: MachineId, alive: CancellationToken) -> StoreService {
        let store = self.clone();
        BoxCloneSyncService::new(tower::service_fn(move |request| {
            let (store, alive) = (store.clone(), alive.clone());
            async move {
                tokio::select! {
                    biased;
                    () = alive.cancelled() => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
                    answer = store.answer(machine, request) => answer,
                }
            }
        }))
    }

    async fn answer(&self, machine: MachineId, request: Request<Bytes>) -> io::Result<Response<Bytes>> {
        let weather = self.state.lock().weather.clone();
        sleep(self.rng.millis(0, weather.slowest_ms) + self.rng.micros(100, 2_000)).await;
        if self.state.lock().weather.out {
            self.count("store_refused");
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        }
        if self.rng.permille(weather.lose_permille) {
            return self.lost("store_lost_request").await;
        }
        if self.rng.permille(weather.error_permille) {
            self.count("store_errors");
            return Ok(self.busy());
        }
        let what = format!("{} {}", request.method(), s3::shown(request.uri()));
        let mut answer = self.state.lock().bucket.answer(request);
        let status = answer.status().as_u16();
        self.trace.note(&("store", machine, &what, status, answer.body().len()));
        sleep(self.rng.millis(0, weather.slowest_ms)).await;
        if self.rng.permille(weather.lose_answer_permille) {
            return self.lost("store_lost_answers").await;
        }
        if self.rng.permille(weather.wrong_etag_permille) && answer.headers().contains_key(http::header::ETAG)
        {
            self.count("store_wrong_etags");
            let wrong = http::HeaderValue::from_static("\"00000000000000000000000000000000\"");
            answer.headers_mut().insert(http::header::ETAG, wrong);
        }
        Ok(answer)
    }

    fn busy(&self) -> Response<Bytes> {
        let status = match self.rng.permille(500) {
            true => StatusCode::INTERNAL_SERVER_ERROR,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        s3::error(status, "SlowDown")
    }

    /// Nobody answers, for a while; then the connection breaks.
    async fn lost(&self, what: &'static str) -> io::Result<Response<Bytes>> {
        self.count(what);
        sleep(Duration::from_millis(self.rng.of(&[1, 50, 1_000, 20_000]))).await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    }

    fn count(&self, what: &'static str) {
        *self.state.lock().counts.entry(what).or_default() += 1;
    }
}
