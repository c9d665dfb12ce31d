//! Test fixtures: an in-memory S3 server, a fault-injecting proxy, and helpers that open targets.

pub mod azurite;
pub mod proxy;
pub mod service;
pub use flotilla_test_support::{fake_s3, seaweed};

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use flotilla_dump::Digest;
use flotilla_objstore::{
    Credentials, FailureClass, Location, MigrationStore, MultipartUpload, ObjstoreError, RequestOptions,
    ResumeState, RetryPolicy, ServerOptions, Target, UploadEvents, UploadJob, UploadLimits, Uploader,
    VerifyDepth,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub const BUCKET: &str = "bucket";
pub const STORE_TOKEN: &str = "open-sesame";
pub const MIB: usize = 1 << 20;

/// The kind of target: a bucket accessed directly, or a migration store. Both must behave alike.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Bucket,
    Store,
}

pub const MODES: [Mode; 2] = [Mode::Bucket, Mode::Store];

pub fn credentials(endpoint: &str) -> Credentials {
    Credentials::default()
        .with("AWS_ACCESS_KEY_ID", seaweed::ACCESS_KEY)
        .with("AWS_SECRET_ACCESS_KEY", seaweed::SECRET_KEY)
        .with("AWS_ENDPOINT_URL", endpoint)
        .with("AWS_ALLOW_HTTP", "true")
}

/// Returns the credentials of a migration store's client.
pub fn store_token() -> Credentials {
    Credentials::default().with(flotilla_objstore::STORE_TOKEN_VAR, STORE_TOKEN)
}

/// Returns options with short retry delays. The idle timeout stays long, so tests that inject hangs must
/// override it.
pub fn fast_retries() -> RequestOptions {
    let retries = RetryPolicy {
        retries_max: 3,
        initial_delay: Duration::from_millis(20),
        delay_max: Duration::from_millis(100),
    };
    RequestOptions { idle_timeout: Duration::from_secs(60), retries }
}

pub fn open_url(url: &str, credentials: &Credentials) -> Target {
    let location = Location { url: url.to_owned(), ..Location::default() };
    Target::with_credentials(&location, credentials, fast_retries()).unwrap()
}

pub fn open_bucket(endpoint: &str, prefix: &str, options: RequestOptions) -> Target {
    let location = Location { url: format!("s3://{BUCKET}/{prefix}"), ..Location::default() };
    Target::with_credentials(&location, &credentials(endpoint), options).unwrap()
}

/// Returns the key and the error of each damaged file of the dump at `target`.
pub async fn damaged(target: &Target, depth: VerifyDepth) -> Vec<(String, ObjstoreError)> {
    target.verify(depth, |_| {}).await.unwrap().damaged
}

/// Starts a migration store for the bucket at `endpoint` and returns its URL.
pub async fn start_migration_store(endpoint: &str, url_ttl: Duration) -> String {
    serve_migration_store(
        &credentials(endpoint).with(flotilla_objstore::STORE_TOKEN_VAR, STORE_TOKEN),
        url_ttl,
    )
    .await
}

/// Starts a migration store with these credentials and returns its URL.
pub async fn serve_migration_store(keys: &Credentials, url_ttl: Duration) -> String {
    let options = ServerOptions {
        url_ttl,
        requests: fast_retries(),
        ..ServerOptions::new(format!("s3://{BUCKET}/store"))
    };
    let store = MigrationStore::new(&options, keys).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(store.serve(listener, CancellationToken::new()));
    address
}

pub async fn open(mode: Mode, endpoint: &str) -> Target {
    open_with(mode, endpoint, fast_retries()).await
}

pub async fn open_with(mode: Mode, endpoint: &str, options: RequestOptions) -> Target {
    if mode == Mode::Bucket {
        return open_bucket(endpoint, "dumps/one", options);
    }
    let url = start_migration_store(endpoint, Duration::from_secs(60)).await;
    let mut location = Location { url, ..Location::default() };
    let unregistered = Target::with_credentials(&location, &store_token(), options).unwrap();
    unregistered.check_writable().await.unwrap();
    location.external_id = unregistered.register().await.unwrap();
    assert!(location.external_id.is_some());
    Target::with_credentials(&location, &store_token(), options).unwrap()
}

/// Returns deterministic pseudorandom bytes, so that no two parts are equal.
pub fn random_bytes(length: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut out = Vec::with_capacity(length + 8);
    while out.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        out.extend_from_slice(&state.to_le_bytes());
    }
    out.truncate(length);
    out
}

pub fn job(dir: &Path, key: &str, content: &[u8]) -> UploadJob {
    let path = dir.join(key.replace('/', "_"));
    std::fs::write(&path, content).unwrap();
    UploadJob {
        key: key.to_owned(),
        path,
        length: content.len() as u64,
        blake3: Digest::of(content),
        resume: None,
    }
}

/// Returns limits that allow tiny parts, so that a small file can have many.
pub fn limits(part_bytes: u64, parallel_parts: usize) -> UploadLimits {
    let multipart_bytes = part_bytes;
    UploadLimits { multipart_bytes, part_bytes, parallel_parts, part_bytes_min: 1, ..UploadLimits::default() }
}

/// Records upload events, standing in for the state that a node persists in the migration job.
#[derive(Default)]
pub struct EventRecorder {
    pub started: Mutex<Option<MultipartUpload>>,
    pub parts: Mutex<BTreeMap<u32, String>>,
    /// The part numbers in the order in which they completed.
    pub completion_order: Mutex<Vec<u32>>,
    pub sent: AtomicU64,
    pub retries: Mutex<Vec<FailureClass>>,
    pub in_flight_peak: AtomicUsize,
    /// Makes `created` fail.
    pub reject_created: bool,
}

#[async_trait]
impl UploadEvents for EventRecorder {
    async fn created(&self, started: &MultipartUpload) -> Result<(), String> {
        if self.reject_created {
            return Err("another owner has taken over".to_owned());
        }
        *self.started.lock() = Some(started.clone());
        self.parts.lock().clear();
        Ok(())
    }

    fn part_done(&self, number: u32, etag: &str) {
        self.parts.lock().insert(number, etag.to_owned());
        self.completion_order.lock().push(number);
    }

    fn sent(&self, bytes: u64) {
        self.sent.fetch_add(bytes, Ordering::SeqCst);
    }

    fn retried(&self, class: FailureClass) {
        self.retries.lock().push(class);
    }

    fn in_flight(&self, requests: usize) {
        self.in_flight_peak.fetch_max(requests, Ordering::SeqCst);
    }
}

impl EventRecorder {
    /// Returns the state needed to resume the recorded upload.
    pub fn resume_state(&self) -> ResumeState {
        let started = self.started.lock().clone().expect("a multipart upload was created");
        ResumeState {
            upload_id: started.upload_id,
            part_bytes: started.part_bytes,
            parts: self.parts.lock().clone(),
        }
    }
}

pub fn recorder() -> Arc<EventRecorder> {
    Arc::new(EventRecorder::default())
}

/// Uploads `job` and asserts that the stored object and its ETag match.
pub async fn upload_and_verify(
    uploader: &Uploader,
    job: &UploadJob,
    events: &Arc<EventRecorder>,
) -> flotilla_objstore::UploadedObject {
    let uploaded = uploader.upload(job, events.clone(), &CancellationToken::new()).await.unwrap();
    let stored = uploader.target().get(&job.key).await.unwrap();
    assert!(stored[..] == std::fs::read(&job.path).unwrap()[..], "{} differs from the local file", job.key);
    assert_eq!(
        uploader.target().head(&job.key).await.unwrap().unwrap().etag.trim_matches('"'),
        uploaded.etag.trim_matches('"')
    );
    uploaded
}

/// Starts an upload, and cancels it once `is_stuck` holds. The upload must then end without waiting for
/// anything.
pub async fn assert_cancels_at_once(uploader: &Uploader, job: &UploadJob, is_stuck: impl Fn() -> bool) {
    let cancel = CancellationToken::new();
    let mut upload = Box::pin(uploader.upload(job, recorder(), &cancel));
    while !is_stuck() {
        let ended = tokio::time::timeout(Duration::from_millis(5), &mut upload).await;
        assert!(ended.is_err(), "the upload ended before it was cancelled: {ended:?}");
    }
    cancel.cancel();
    let result = futures::FutureExt::now_or_never(upload).expect("a cancelled upload ends at its next poll");
    assert_eq!(result.unwrap_err().code(), "cancelled");
}
