//! One HTTP client for everything: pooled connections, time-outs of its own, and answers of bounded size.

use std::error::Error;
use std::net::IpAddr;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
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
use crate::xml::parse_s3_error;

/// How long to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest answer, unless its request expects more: a page of a thousand uploads has a few hundred kilobytes.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// How long an answer may take from its first byte to its last: completing an upload takes minutes.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(600);

/// Whoever answers requests instead of the stores of the world: a simulation's store.
pub type InProcessService = BoxCloneSyncService<http::Request<Bytes>, http::Response<Bytes>, std::io::Error>;

/// How requests leave.
#[derive(Clone, Debug)]
enum Transport {
    Network(Arc<Clients>),
    InProcess(InProcessService),
}

/// What runs on this machine is never behind a proxy, and what does not may be: a migration store can be the one and its bucket the other.
/// Each is made when it is first needed, since that reads all certificates.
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
        client.as_ref().map_err(|reason| RequestFailure::no_response(format!("no HTTP client: {reason}")))
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The client.
#[derive(Clone, Debug)]
pub struct HttpClient {
    transport: Transport,
    /// Without a byte moving for so long, a request has failed.
    idle_timeout: Duration,
}

/// A request. Its URL may be presigned, so it is never shown.
pub struct Request {
    /// The method.
    pub method: Method,
    /// Where.
    pub url: Url,
    /// Headers besides the length.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// What is sent.
    pub body: Body,
    /// It must not overwrite anything.
    pub create_only: bool,
    /// The longest answer that is taken.
    pub response_bytes_max: u64,
}

/// What is sent.
pub enum Body {
    /// Nothing.
    Empty,
    /// These bytes.
    Bytes(Bytes),
    /// A stream of known length, with a sign of life.
    Stream(BoxStream<'static, std::io::Result<Bytes>>, u64, ActivityTracker),
}

/// When something last moved.
#[derive(Clone, Debug)]
pub struct ActivityTracker(Arc<Mutex<Instant>>);

impl Default for ActivityTracker {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl ActivityTracker {
    /// Something moves now.
    pub fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Ends when nothing has moved for so long.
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

/// A success.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The ETag header, verbatim; empty: none.
    pub etag: String,
    /// The Content-Length header.
    pub length: Option<u64>,
    /// The body.
    pub body: Bytes,
}

impl Request {
    /// A request without a body.
    pub fn new(method: Method, url: Url) -> Self {
        let (headers, body, response_bytes_max) = (Vec::new(), Body::Empty, RESPONSE_BYTES_MAX);
        Self { method, url, headers, body, create_only: false, response_bytes_max }
    }

    /// With a body.
    pub fn body(self, body: Body) -> Self {
        Self { body, ..self }
    }

    /// With a header.
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }
}

impl HttpClient {
    /// A client for one target.
    pub fn new(idle_timeout: Duration) -> Self {
        Self { transport: Transport::Network(Arc::default()), idle_timeout }
    }

    /// One whose requests never leave this process.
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

    /// Sends a request and reads the whole answer.
    pub async fn send(&self, request: Request) -> Result<HttpResponse, RequestFailure> {
        let (activity, create_only, is_head) =
            (request.activity(), request.create_only, request.method == Method::HEAD);
        let bytes_max = request.response_bytes_max;
        let work = async {
            let response = self.execute(request).await?;
            let (status, etag, length) =
                (response.status(), header(&response, &ETAG), content_length(&response));
            let body = if is_head { Bytes::new() } else { read_body(response, &activity, bytes_max).await? };
            check_response(status, etag, length, body, create_only)
        };
        tokio::select! {
            result = work => result,
            () = activity.wait_until_idle(self.idle_timeout) => Err(RequestFailure::no_response(format!("nothing moved for {:?}", self.idle_timeout))),
        }
    }

    /// Sends a request and gives its body as it comes.
    pub async fn send_streaming(&self, request: Request) -> Result<reqwest::Response, RequestFailure> {
        let send = async {
            let response = self.execute(request).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            let body = read_body(response, &ActivityTracker::default(), RESPONSE_BYTES_MAX).await?;
            Err(RequestFailure::from_response(status, &body, false))
        };
        match tokio::time::timeout(self.idle_timeout, send).await {
            Ok(result) => result,
            Err(_) => Err(RequestFailure::no_response(format!("no answer for {:?}", self.idle_timeout))),
        }
    }

    /// How long nothing may move.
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

/// A request with its whole body in memory.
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
    create_only: bool,
) -> Result<HttpResponse, RequestFailure> {
    if !status.is_success() {
        return Err(RequestFailure::from_response(status, &body, create_only));
    }
    // Completing takes long, so S3 answers 200 at once and an error later, in the same answer.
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
                    "the answer is longer than {bytes_max} bytes"
                )));
            }
        }
        Ok(out.freeze())
    };
    let timed_out =
        |_| RequestFailure::no_response(format!("the answer did not end within {RESPONSE_BODY_TIMEOUT:?}"));
    tokio::time::timeout(RESPONSE_BODY_TIMEOUT, reading).await.map_err(timed_out)?
}

/// TLS is rustls with ring, in this whole process. To be called before any client is built, the library's own included.
pub fn install_crypto_provider() {
    static INSTALLED: Once = Once::new();
    // An error means that this process has chosen already, which is as good.
    INSTALLED.call_once(|| drop(rustls::crypto::ring::default_provider().install_default()));
}

/// A header's text; empty: none.
pub fn header(response: &reqwest::Response, name: &HeaderName) -> String {
    let value = response.headers().get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

fn content_length(response: &reqwest::Response) -> Option<u64> {
    header(response, &CONTENT_LENGTH).parse().ok()
}

/// No whole answer came.
pub fn transport_failure(error: reqwest::Error) -> RequestFailure {
    RequestFailure::no_response(format_chain(&error.without_url()))
}

/// The error and its causes. The URL must have been taken out.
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
