//! The HTTP client for all requests, with connection pooling, idle timeouts and response size limits.

use std::error::Error;
use std::net::IpAddr;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::header::{CONTENT_LENGTH, ETAG, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::Instant;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::retry::RequestFailure;
use crate::target::WriteMode;
use crate::xml::parse_s3_error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default limit on a response body. A listing of 1000 uploads takes a few hundred kilobytes.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// The time limit for reading a response body. It is long because `CompleteMultipartUpload` can take minutes.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(600);

/// A service that handles requests in place of the network, such as the simulator's object store.
pub type InProcessService = BoxCloneSyncService<http::Request<Bytes>, http::Response<Bytes>, std::io::Error>;

#[derive(Clone, Debug)]
enum Transport {
    Network(Arc<Clients>),
    InProcess(InProcessService),
}

/// Separate clients for loopback hosts, which bypass any configured proxy, and for remote hosts.
///
/// One target may need both, for example a local migration store with a remote bucket. Each client is built
/// on first use, because building it loads all root certificates.
#[derive(Default, Debug)]
struct Clients {
    loopback: OnceLock<Result<reqwest::Client, String>>,
    remote: OnceLock<Result<reqwest::Client, String>>,
}

impl Clients {
    fn for_url(&self, url: &Url) -> Result<&reqwest::Client, RequestFailure> {
        let is_local = is_loopback(url);
        let client = if is_local { &self.loopback } else { &self.remote }.get_or_init(|| {
            install_crypto_provider();
            let builder = reqwest::Client::builder()
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(reqwest::redirect::Policy::none())
                .user_agent("flotilla");
            if is_local { builder.no_proxy() } else { builder }.build().map_err(|error| format_chain(&error))
        });
        client
            .as_ref()
            .map_err(|reason| RequestFailure::no_response(format!("cannot create the HTTP client: {reason}")))
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Sends single HTTP requests and classifies their failures. Retries are up to the caller.
#[derive(Clone, Debug)]
pub struct HttpClient {
    transport: Transport,
    /// A request fails if no data is sent or received for this long.
    idle_timeout: Duration,
}

/// An HTTP request. It does not implement `Debug`, because its URL may be presigned.
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// The URL, which must never be logged.
    pub url: Url,
    /// All headers except `Content-Length`, which is derived from the body.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The request body.
    pub body: Body,
    /// Whether this is a conditional write, for which 409 and 412 mean that the object already exists. The
    /// caller adds the `If-None-Match` header.
    pub mode: WriteMode,
    /// The request fails if the response body is larger than this.
    pub response_bytes_max: u64,
}

/// A request body.
pub enum Body {
    /// No body.
    Empty,
    /// A body held in memory.
    Bytes(Bytes),
    /// A streamed body, its length in bytes, and the tracker that the stream touches for each chunk.
    Stream(BoxStream<'static, std::io::Result<Bytes>>, u64, ActivityTracker),
}

/// The time at which a request last sent or received data. Clones share it.
#[derive(Clone, Debug)]
pub struct ActivityTracker(Arc<Mutex<Instant>>);

impl Default for ActivityTracker {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl ActivityTracker {
    /// Records activity, which restarts the idle timeout.
    pub fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Returns once there has been no activity for `idle_timeout`.
    pub async fn wait_until_idle(&self, idle_timeout: Duration) {
        loop {
            let deadline = *self.0.lock() + idle_timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// A successful response with its body in memory.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The ETag header, verbatim, or empty if there is none.
    pub etag: String,
    /// The Content-Length header.
    pub length: Option<u64>,
    /// The response body. Empty for a HEAD request.
    pub body: Bytes,
}

impl Request {
    /// Creates a request without a body.
    pub fn new(method: Method, url: Url) -> Self {
        let headers = Vec::new();
        let body = Body::Empty;
        let response_bytes_max = RESPONSE_BYTES_MAX;
        Self { method, url, headers, body, mode: WriteMode::Overwrite, response_bytes_max }
    }

    /// Sets the body.
    pub fn body(self, body: Body) -> Self {
        Self { body, ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }
}

impl HttpClient {
    /// Creates a client that sends requests over the network.
    pub fn new(idle_timeout: Duration) -> Self {
        Self { transport: Transport::Network(Arc::default()), idle_timeout }
    }

    /// Creates a client that passes requests to `service`.
    pub fn in_process(service: InProcessService, idle_timeout: Duration) -> Self {
        Self { transport: Transport::InProcess(service), idle_timeout }
    }

    async fn execute(&self, request: Request) -> Result<reqwest::Response, RequestFailure> {
        match &self.transport {
            Transport::Network(clients) => {
                build_request(clients.for_url(&request.url)?, request).send().await.map_err(transport_failure)
            }
            Transport::InProcess(service) => {
                let buffered = buffer_request(request).await;
                let result = async { service.clone().oneshot(buffered?).await };
                result.await.map(Into::into).map_err(|error| RequestFailure::no_response(error.to_string()))
            }
        }
    }

    /// Sends a request and reads the whole response. An S3 error in the body of a 200 response is a failure.
    pub fn send(&self, request: Request) -> BoxFuture<'_, Result<HttpResponse, RequestFailure>> {
        Box::pin(async move {
            let activity = request.activity();
            let mode = request.mode;
            let is_head = request.method == Method::HEAD;
            let bytes_max = request.response_bytes_max;
            let work = async {
                let response = self.execute(request).await?;
                let status = response.status();
                let etag = header(&response, &ETAG);
                let length = content_length(&response);
                let body =
                    if is_head { Bytes::new() } else { read_body(response, &activity, bytes_max).await? };
                check_response(status, etag, length, body, mode)
            };
            tokio::select! {
                result = work => result,
                () = activity.wait_until_idle(self.idle_timeout) => {
                    Err(RequestFailure::no_response(format!("no data transferred for {:?}", self.idle_timeout)))
                }
            }
        })
    }

    /// Sends a request and returns once the headers of a successful response arrive. The caller streams the
    /// body and must apply the idle timeout to it.
    pub fn send_streaming(
        &self,
        request: Request,
    ) -> BoxFuture<'_, Result<reqwest::Response, RequestFailure>> {
        Box::pin(async move {
            let send = async {
                let response = self.execute(request).await?;
                let status = response.status();
                if status.is_success() {
                    return Ok(response);
                }
                let body = read_body(response, &ActivityTracker::default(), RESPONSE_BYTES_MAX).await?;
                Err(RequestFailure::from_response(status, &body, WriteMode::Overwrite))
            };
            match tokio::time::timeout(self.idle_timeout, send).await {
                Ok(result) => result,
                Err(_) => {
                    Err(RequestFailure::no_response(format!("timed out after {:?}", self.idle_timeout)))
                }
            }
        })
    }

    /// Returns how long a request may go without transferring data.
    pub fn idle_timeout(&self) -> Duration {
        self.idle_timeout
    }
}

fn build_request(client: &reqwest::Client, request: Request) -> reqwest::RequestBuilder {
    let Request { method, url, headers, body, .. } = request;
    let mut builder = client.request(method.clone(), url);
    for (name, value) in headers {
        builder = builder.header(name, value);
    }
    match body {
        Body::Empty if method == Method::PUT || method == Method::POST => builder.header(CONTENT_LENGTH, 0),
        Body::Empty => builder,
        Body::Bytes(bytes) => builder.body(bytes),
        Body::Stream(body, length, _) => {
            builder.header(CONTENT_LENGTH, length).body(reqwest::Body::wrap_stream(body))
        }
    }
}

/// Collects the request body into memory for an [`InProcessService`].
async fn buffer_request(request: Request) -> std::io::Result<http::Request<Bytes>> {
    let Request { method, url, headers, body, .. } = request;
    let bytes = match body {
        Body::Empty => Bytes::new(),
        Body::Bytes(bytes) => bytes,
        Body::Stream(chunks, ..) => chunks.try_collect::<BytesMut>().await?.freeze(),
    };
    let mut buffered = http::Request::new(bytes);
    *buffered.method_mut() = method;
    *buffered.uri_mut() = url.as_str().parse().map_err(std::io::Error::other)?;
    buffered.headers_mut().extend(headers.into_iter().map(|(name, value)| (Some(name), value)));
    Ok(buffered)
}

impl Request {
    fn activity(&self) -> ActivityTracker {
        match &self.body {
            Body::Stream(.., activity) => activity.clone(),
            _ => ActivityTracker::default(),
        }
    }
}

fn check_response(
    status: StatusCode,
    etag: String,
    length: Option<u64>,
    body: Bytes,
    mode: WriteMode,
) -> Result<HttpResponse, RequestFailure> {
    if !status.is_success() {
        return Err(RequestFailure::from_response(status, &body, mode));
    }
    // `CompleteMultipartUpload` can take minutes, so S3 sends status 200 immediately and reports a later
    // failure in the response body.
    match parse_s3_error(&body) {
        Some(error) => Err(RequestFailure::from_error_body(&error)),
        None => Ok(HttpResponse { etag, length, body }),
    }
}

async fn read_body(
    response: reqwest::Response,
    activity: &ActivityTracker,
    bytes_max: u64,
) -> Result<Bytes, RequestFailure> {
    let reading = async {
        let mut out = BytesMut::new();
        let mut chunks = response.bytes_stream();
        while let Some(chunk) = chunks.next().await {
            out.extend_from_slice(&chunk.map_err(transport_failure)?);
            activity.touch();
            if out.len() as u64 > bytes_max {
                return Err(RequestFailure::no_response(format!(
                    "the response body is longer than {bytes_max} bytes"
                )));
            }
        }
        Ok(out.freeze())
    };
    let timed_out =
        |_| RequestFailure::no_response(format!("response body timed out after {RESPONSE_BODY_TIMEOUT:?}"));
    tokio::time::timeout(RESPONSE_BODY_TIMEOUT, reading).await.map_err(timed_out)?
}

/// Installs `ring` as the process-wide rustls crypto provider. Call this before building any HTTP client,
/// including those of `object_store`.
pub fn install_crypto_provider() {
    static INSTALLED: Once = Once::new();
    // An error means that a provider is already installed, which is fine.
    INSTALLED.call_once(|| drop(rustls::crypto::ring::default_provider().install_default()));
}

/// Returns the value of a response header, or an empty string if it is missing or not ASCII.
pub fn header(response: &reqwest::Response, name: &HeaderName) -> String {
    let value = response.headers().get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

fn content_length(response: &reqwest::Response) -> Option<u64> {
    header(response, &CONTENT_LENGTH).parse().ok()
}

/// Converts a transport error to a failure, removing the possibly presigned URL.
pub fn transport_failure(error: reqwest::Error) -> RequestFailure {
    RequestFailure::no_response(format_chain(&error.without_url()))
}

/// Formats an error and its sources. The caller must first remove any URL from the error.
fn format_chain(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        message = format!("{message}: {error}");
        cause = error.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_loopback_hosts_on_any_port() {
        let is_loopback_host = |host: &str| is_loopback(&Url::parse(&format!("http://{host}/x")).unwrap());
        assert!(
            ["localhost:7900", "[::1]:7900", "127.0.0.2:80", "127.0.0.1"].into_iter().all(is_loopback_host)
        );
        assert!(!["127.example.org", "localhost.example.org", "10.0.0.1"].into_iter().any(is_loopback_host));
    }
}
