//! The in-memory S3 bucket of `flotilla-test-support`, on a local port.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{Response, StatusCode, header};
use flotilla_test_support::s3::{Bucket, display_uri, error};
use parking_lot::Mutex;

#[derive(Clone, Default)]
pub struct FakeS3 {
    pub store: Arc<Mutex<Bucket>>,
    /// The method and the URI of every request.
    pub log: Arc<Mutex<Vec<String>>>,
    pub endpoint: String,
}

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
    fn respond(&self, request: Request<Bytes>) -> Response<Bytes> {
        let uri = display_uri(request.uri());
        self.log.lock().push(format!("{} {uri}", request.method()));
        if !uri.starts_with("/bucket/") {
            return error(StatusCode::NOT_FOUND, "NoSuchBucket");
        }
        if uri.contains("partNumber=") && !request.headers().contains_key(header::CONTENT_LENGTH) {
            return error(StatusCode::LENGTH_REQUIRED, "MissingContentLength");
        }
        self.store.lock().handle(request)
    }
}
