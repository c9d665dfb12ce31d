//! The in-memory S3 bucket of [`crate::s3`], on a local port. It accepts any credentials.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{Response, StatusCode, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use parking_lot::Mutex;

use crate::s3::{Bucket, display_uri, error};

/// Returns the status and the error code with which to refuse a request, or `None` to serve it.
type Policy = Box<dyn FnMut(&Request<Bytes>) -> Option<(u16, &'static str)> + Send>;

/// A server with one bucket, which is named `bucket`.
#[derive(Clone, Default)]
pub struct FakeS3 {
    /// The contents of the bucket.
    pub store: Arc<Mutex<Bucket>>,
    /// The method and the URI of every request.
    pub log: Arc<Mutex<Vec<String>>>,
    /// The URL of the server: `http://127.0.0.1:port`.
    pub endpoint: String,
    policy: Arc<Mutex<Option<Policy>>>,
}

/// Starts a server, which runs as long as the current tokio runtime.
pub async fn start() -> FakeS3 {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fake = FakeS3 { endpoint: format!("http://{}", listener.local_addr().unwrap()), ..FakeS3::default() };
    let router = Router::new().fallback(handle).with_state(fake.clone());
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    fake
}

async fn handle(State(fake): State<FakeS3>, request: Request) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let response = match axum::body::to_bytes(body, usize::MAX).await {
        Ok(body) => fake.respond(Request::from_parts(parts, body)),
        Err(_) => error(StatusCode::BAD_REQUEST, "IncompleteBody"),
    };
    response.map(Body::from)
}

impl FakeS3 {
    /// Refuses each further request for which `policy` returns a status and an error code.
    pub fn refuse(
        &self,
        policy: impl FnMut(&Request<Bytes>) -> Option<(u16, &'static str)> + Send + 'static,
    ) {
        *self.policy.lock() = Some(Box::new(policy));
    }

    fn respond(&self, mut request: Request<Bytes>) -> Response<Bytes> {
        let uri = display_uri(request.uri());
        self.log.lock().push(format!("{} {uri}", request.method()));
        if let Some((status, code)) = self.policy.lock().as_mut().and_then(|policy| policy(&request)) {
            return error(StatusCode::from_u16(status).unwrap(), code);
        }
        if !uri.starts_with("/bucket/") && !uri.starts_with("/bucket?") {
            return error(StatusCode::NOT_FOUND, "NoSuchBucket");
        }
        if uri.contains("partNumber=") && !request.headers().contains_key(header::CONTENT_LENGTH) {
            return error(StatusCode::LENGTH_REQUIRED, "MissingContentLength");
        }
        if request.method() == "PUT" && !has_valid_checksum(&request) {
            return error(StatusCode::BAD_REQUEST, "BadDigest");
        }
        // These two headers are all that the client for GCS needs beyond S3.
        if request.headers().contains_key("x-goog-if-generation-match") {
            request.headers_mut().insert(header::IF_NONE_MATCH, "*".parse().unwrap());
        }
        let mut response = self.store.lock().handle(request);
        response
            .headers_mut()
            .insert(header::LAST_MODIFIED, "Wed, 01 Jan 2020 00:00:00 GMT".parse().unwrap());
        response
    }
}

/// Unlike S3, this also refuses a request without a checksum.
fn has_valid_checksum(request: &Request<Bytes>) -> bool {
    let md5 = BASE64_STANDARD.encode(Md5::digest(request.body()));
    request.headers().get("content-md5").is_some_and(|found| *found == md5)
}
