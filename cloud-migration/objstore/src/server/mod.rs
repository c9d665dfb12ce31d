//! A migration store: keeps a bucket's keys to itself and hands out presigned URLs to whoever carries a cluster over.
//!
//! ```text
//!   GET  /api/v2/migration                          {status}
//!   POST /api/v2/migration                          {id, upload_url}
//!   PUT  /api/v2/migration/ID/multipart             {part_count, ...} -> {multipart_upload_id, multipart_urls}
//!   PUT  /api/v2/migration/ID/multipart/complete    {multipart_upload_id, multipart_etags}
//!   POST /api/v2/migration/ID/urls                  {op, file, ...} -> {url}
//!   PUT  /api/v2/migration/ID/uploaded              seals the migration
//! ```
//!
//! * It has no state but what lies in the bucket: it may be restarted at any time, or run many times over.
//! * An id is 128 random bits, and URLs are given out for what is below it only. A token, if set, is asked for besides.
//! * No data passes through it.
//! * A sealed migration can be read, and no longer written.

mod accept;
mod error;
mod handlers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::{get, post, put};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::address::{STORE_PATH, TargetAddress};
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::target::{Bucket, Location, RequestOptions, Target};

/// Migrations whose state is remembered; the bucket is asked about the others.
const CACHED_IDS_MAX: usize = 10_000;
/// The largest request: the ETags of ten thousand parts.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// How a store runs.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// `s3://bucket/prefix`.
    pub bucket: String,
    /// How long a URL that is handed out may be used.
    pub url_ttl: Duration,
    /// How patient it is with the bucket.
    pub requests: RequestOptions,
}

impl ServerOptions {
    /// For this bucket, with everything else as usual.
    pub fn new(bucket: impl Into<String>) -> Self {
        Self {
            bucket: bucket.into(),
            url_ttl: Duration::from_secs(15 * 60),
            requests: RequestOptions::default(),
        }
    }
}

/// The store, ready to serve.
#[derive(Clone, Debug)]
pub struct MigrationStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    target: Target,
    bucket: Bucket,
    url_ttl: Duration,
    token: Option<Token>,
    known_ids: Mutex<BTreeSet<String>>,
    sealed_ids: Mutex<BTreeSet<String>>,
}

/// What clients must show. Never shown itself.
struct Token(String);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

impl MigrationStore {
    /// A store in front of a bucket.
    pub fn new(options: &ServerOptions, credentials: &Credentials) -> Result<Self, ObjstoreError> {
        let location = Location { url: options.bucket.clone(), ..Location::default() };
        let TargetAddress::S3 { bucket, prefix } = location.url.parse()? else {
            return Err(ObjstoreError::Invalid(
                "a migration store stands in front of a bucket: s3://bucket/prefix".to_owned(),
            ));
        };
        let target = Target::with_credentials(&location, credentials, options.requests)?;
        let bucket = Bucket::new(credentials.signer(&bucket)?, prefix);
        let token = credentials.store_token().map(|token| Token(token.to_owned()));
        let (known_ids, sealed_ids) = (Mutex::default(), Mutex::default());
        let inner = Inner { target, bucket, url_ttl: options.url_ttl, token, known_ids, sealed_ids };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Serves until cancelled. Requests under way are finished, if that takes no longer than 30 s.
    pub async fn serve(self, listener: TcpListener, stop: CancellationToken) -> std::io::Result<()> {
        accept::serve(listener, self.router(), &stop).await;
        Ok(())
    }

    fn router(self) -> Router {
        Router::new()
            .route(STORE_PATH, get(handlers::status).post(handlers::create))
            .route(&format!("{STORE_PATH}/{{id}}/multipart"), put(handlers::multipart))
            .route(&format!("{STORE_PATH}/{{id}}/multipart/complete"), put(handlers::complete))
            .route(&format!("{STORE_PATH}/{{id}}/urls"), post(handlers::presign_url))
            .route(&format!("{STORE_PATH}/{{id}}/uploaded"), put(handlers::seal))
            .layer(axum::extract::DefaultBodyLimit::max(REQUEST_BYTES_MAX))
            .with_state(self)
    }
}

/// Remembers an id, and forgets all when there are too many: the bucket knows.
fn cache_id(ids: &Mutex<BTreeSet<String>>, id: &str) {
    let mut ids = ids.lock();
    if ids.len() >= CACHED_IDS_MAX {
        ids.clear();
    }
    ids.insert(id.to_owned());
}
