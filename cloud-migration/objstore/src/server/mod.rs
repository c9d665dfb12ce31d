//! The migration store: an HTTP service that holds a bucket's credentials and issues presigned URLs.
//!
//! With it, a cluster can back up to a bucket or restore from one without having S3 credentials. A client
//! creates a *store migration* (the store's record of one upload), requests presigned URLs, transfers the
//! data directly to S3, and finally seals the store migration (marks it complete and read-only). The message
//! types are in [`crate::protocol`].
//!
//! ```text
//!   GET  /api/v2/migration                          {status}
//!   POST /api/v2/migration                          {id, upload_url}
//!   PUT  /api/v2/migration/ID/multipart             {part_count} -> {multipart_upload_id, multipart_urls}
//!   PUT  /api/v2/migration/ID/multipart/complete    {multipart_upload_id, multipart_etags}
//!   POST /api/v2/migration/ID/urls                  {op, file, ...} -> {url}
//!   PUT  /api/v2/migration/ID/uploaded              seals the store migration
//! ```
//!
//! * The service is stateless. Marker objects in the bucket record which store migrations exist and which are
//!   sealed, so the service can be restarted at any time and can run as several instances.
//! * A store migration id is 128 random bits and acts as a capability: URLs are issued only for keys under
//!   `<prefix>/<id>/`. Every request must also carry the bearer token.
//! * A request with an `Origin` is refused, because no client is a web page. Any `Host` is accepted, because
//!   a proxy may have any name, and a page that rebinds its own name to the store lacks the token.
//! * Dump data never passes through the service.
//! * A sealed store migration is read-only. Sealing cannot revoke URLs that were already issued; they stay
//!   valid until they expire.
//! * The service speaks plain HTTP. Use a reverse proxy for TLS.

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

use crate::address::{Cloud, STORE_PATH, TargetAddress};
use crate::credentials::{Credentials, STORE_TOKEN_VAR};
use crate::error::ObjstoreError;
use crate::reloading::Reloading;
use crate::target::{Location, RequestOptions, Target};

/// The capacity of each cache of store migration ids. On a miss, the marker object is looked up in the
/// bucket.
const CACHED_IDS_MAX: usize = 10_000;
/// The limit on a request body, large enough for the ETags of 10,000 parts.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The settings of a [`MigrationStore`].
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The location of the dumps, as `s3://bucket/prefix`.
    pub bucket: String,
    /// The lifetime of a presigned URL. The default is 15 minutes.
    pub url_ttl: Duration,
    /// The timeout and retry policy of the service's own requests to the bucket.
    pub requests: RequestOptions,
}

impl ServerOptions {
    /// Returns the default options for `bucket`.
    pub fn new(bucket: impl Into<String>) -> Self {
        Self {
            bucket: bucket.into(),
            url_ttl: Duration::from_secs(15 * 60),
            requests: RequestOptions::default(),
        }
    }
}

/// An HTTP service that issues presigned URLs for a bucket, so that its clients need no S3 credentials.
#[derive(Debug)]
pub struct MigrationStore {
    target: Target,
    url_ttl: Duration,
    /// The bearer token that clients must present.
    token: Reloading<String>,
    known_ids: Mutex<BTreeSet<String>>,
    sealed_ids: Mutex<BTreeSet<String>>,
}

impl MigrationStore {
    /// Creates a migration store without contacting the bucket. Clients must present the store token of
    /// `credentials`.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if `options.bucket` is not a valid `s3://` URL, and
    /// [`ObjstoreError::Credentials`] if the credentials lack a store token, or are incomplete or invalid.
    pub fn new(options: &ServerOptions, credentials: &Credentials) -> Result<Self, ObjstoreError> {
        let location = Location { url: options.bucket.clone(), ..Location::default() };
        let TargetAddress::Bucket { cloud: Cloud::S3, .. } = location.url.parse()? else {
            return Err(ObjstoreError::Invalid(
                "a migration store needs a bucket URL of the form s3://bucket/prefix; nodes reach \
                 GCS and Azure directly"
                    .to_owned(),
            ));
        };
        let target = Target::with_credentials(&location, credentials, options.requests)?;
        let token = Reloading::new(credentials, required_token)?;
        let url_ttl = options.url_ttl;
        Ok(Self { target, url_ttl, token, known_ids: Mutex::default(), sealed_ids: Mutex::default() })
    }

    /// Serves requests until `stop` is cancelled, then gives requests in flight up to 30 s to finish.
    /// Accept errors are retried, and a connection error closes only that connection.
    pub async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        accept::serve(listener, self.router(), &stop).await;
    }

    fn router(self) -> Router {
        Router::new()
            .route(STORE_PATH, get(handlers::status).post(handlers::create))
            .route(&format!("{STORE_PATH}/{{id}}/multipart"), put(handlers::multipart))
            .route(&format!("{STORE_PATH}/{{id}}/multipart/complete"), put(handlers::complete))
            .route(&format!("{STORE_PATH}/{{id}}/urls"), post(handlers::presign_url))
            .route(&format!("{STORE_PATH}/{{id}}/uploaded"), put(handlers::seal))
            .layer(axum::extract::DefaultBodyLimit::max(REQUEST_BYTES_MAX))
            .with_state(Arc::new(self))
    }
}

fn required_token(credentials: &Credentials) -> Result<String, ObjstoreError> {
    let problem = match credentials.store_token() {
        None => "is not set",
        Some("") => "is empty",
        Some(token) => return Ok(token.to_owned()),
    };
    Err(ObjstoreError::Credentials(format!(
        "{STORE_TOKEN_VAR} {problem}, and without a token anyone who reaches the port could use the bucket; \
         create one with `openssl rand -hex 32`, and give it to the migration store and to every node"
    )))
}

/// Caches `id`, first clearing the cache if it is full. That is safe because the bucket is authoritative.
fn cache_id(ids: &Mutex<BTreeSet<String>>, id: &str) {
    let mut ids = ids.lock();
    if ids.len() >= CACHED_IDS_MAX {
        ids.clear();
    }
    ids.insert(id.to_owned());
}
