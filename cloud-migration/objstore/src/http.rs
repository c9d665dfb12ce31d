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

use crate::retry::Failure;
use crate::xml::read_error;

/// How long to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest answer, unless its request expects more: a page of a thousand uploads has a few hundred kilobytes.
const ANSWER_BYTES_MAX: u64 = 8 << 20;
/// How long an answer may take from its first byte to its last: completing an upload takes minutes.
const ANSWER_MAX: Duration = Duration::from_secs(600);

/// Whoever answers requests instead of the stores of the world: a simulation's store.
pub type Exchange = BoxCloneSyncService<http::Request<Bytes>, http::Response<Bytes>, std::io::Error>;

/// How requests leave.
#[derive(Clone, Debug)]
enum Way {
    Clients(Arc<Clients>),
    Exchange(Exchange),
}

/// What runs on this machine is never behind a proxy, and what does not may be: a migration store can be the one and its bucket the other.
/// Each is made when it is first needed, since that reads all certificates.
#[derive(Default, Debug)]
struct Clients {
    near: OnceLock<Result<reqwest::Client, String>>,
    far: OnceLock<Result<reqwest::Client, String>>,
}

impl Clients {
    fn of(&self, url: &Url) -> Result<&reqwest::Client, Failure> {
        let is_near = is_loopback(url);
        let made = if is_near { &self.near } else { &self.far }.get_or_init(|| {
            choose_cryptography();
            let builder = reqwest::Client::builder()
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(reqwest::redirect::Policy::none())
                .user_agent("flotilla");
            if is_near { builder.no_proxy() } else { builder }.build().map_err(|error| words(&error))
        });
        made.as_ref().map_err(|why| Failure::unanswered(format!("no HTTP client: {why}")))
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The client.
#[derive(Clone, Debug)]
pub struct Http {
    way: Way,
    /// Without a byte moving for so long, a request has failed.
    idle: Duration,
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
    pub answer_bytes_max: u64,
}

/// What is sent.
pub enum Body {
    /// Nothing.
    Empty,
    /// These bytes.
    Bytes(Bytes),
    /// A stream of known length, with a sign of life.
    Stream(BoxStream<'static, std::io::Result<Bytes>>, u64, Beat),
}

/// When something last moved.
#[derive(Clone, Debug)]
pub struct Beat(Arc<Mutex<Instant>>);

impl Default for Beat {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Beat {
    /// Something moves now.
    pub fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Ends when nothing has moved for so long.
    pub async fn silence(&self, idle: Duration) {
        loop {
            let until = *self.0.lock() + idle;
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// A success.
#[derive(Clone, Debug)]
pub struct Answer {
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
        let (headers, body, answer_bytes_max) = (Vec::new(), Body::Empty, ANSWER_BYTES_MAX);
        Self { method, url, headers, body, create_only: false, answer_bytes_max }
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

impl Http {
    /// A client for one target.
    pub fn new(idle: Duration) -> Self {
        Self { way: Way::Clients(Arc::default()), idle }
    }

    /// One whose requests never leave this process.
    pub fn through(exchange: Exchange, idle: Duration) -> Self {
        Self { way: Way::Exchange(exchange), idle }
    }

    async fn respond(&self, request: Request) -> Result<reqwest::Response, Failure> {
        match &self.way {
            Way::Clients(clients) => dressed(clients.of(&request.url)?, request).send().await.map_err(failed),
            Way::Exchange(exchange) => {
                let whole = whole(request).await;
                let answer = async { exchange.clone().oneshot(whole?).await };
                answer.await.map(Into::into).map_err(|error| Failure::unanswered(error.to_string()))
            }
        }
    }

    /// Sends a request and reads the whole answer.
    pub async fn send(&self, request: Request) -> Result<Answer, Failure> {
        let (beat, create_only, is_head) =
            (request.beat(), request.create_only, request.method == Method::HEAD);
        let most = request.answer_bytes_max;
        let work = async {
            let response = self.respond(request).await?;
            let (status, etag, length) = (response.status(), header(&response, &ETAG), length(&response));
            let body = if is_head { Bytes::new() } else { read(response, &beat, most).await? };
            judge(status, etag, length, body, create_only)
        };
        tokio::select! {
            answer = work => answer,
            () = beat.silence(self.idle) => Err(Failure::unanswered(format!("nothing moved for {:?}", self.idle))),
        }
    }

    /// Sends a request and gives its body as it comes.
    pub async fn open(&self, request: Request) -> Result<reqwest::Response, Failure> {
        let send = async {
            let response = self.respond(request).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            let body = read(response, &Beat::default(), ANSWER_BYTES_MAX).await?;
            Err(Failure::of(status, &body, false))
        };
        match tokio::time::timeout(self.idle, send).await {
            Ok(answer) => answer,
            Err(_) => Err(Failure::unanswered(format!("no answer for {:?}", self.idle))),
        }
    }

    /// How long nothing may move.
    pub fn idle(&self) -> Duration {
        self.idle
    }
}

fn dressed(client: &reqwest::Client, request: Request) -> reqwest::RequestBuilder {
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
async fn whole(request: Request) -> std::io::Result<http::Request<Bytes>> {
    let Request { method, url, headers, body, .. } = request;
    let bytes = match body {
        Body::Empty => Bytes::new(),
        Body::Bytes(bytes) => bytes,
        Body::Stream(chunks, ..) => chunks.try_collect::<BytesMut>().await?.freeze(),
    };
    let mut whole = http::Request::new(bytes);
    *whole.method_mut() = method;
    *whole.uri_mut() = url.as_str().parse().map_err(std::io::Error::other)?;
    whole.headers_mut().extend(headers.into_iter().map(|(name, value)| (Some(name), value)));
    Ok(whole)
}

impl Request {
    fn beat(&self) -> Beat {
        match &self.body {
            Body::Stream(.., beat) => beat.clone(),
            _ => Beat::default(),
        }
    }
}

fn judge(
    status: StatusCode,
    etag: String,
    length: Option<u64>,
    body: Bytes,
    create_only: bool,
) -> Result<Answer, Failure> {
    if !status.is_success() {
        return Err(Failure::of(status, &body, create_only));
    }
    // Completing takes long, so S3 answers 200 at once and an error later, in the same answer.
    match read_error(&body) {
        Some(error) => Err(Failure::in_success(&error)),
        None => Ok(Answer { etag, length, body }),
    }
}

async fn read(response: reqwest::Response, beat: &Beat, most: u64) -> Result<Bytes, Failure> {
    let reading = async {
        let mut out = BytesMut::new();
        let mut chunks = response.bytes_stream();
        while let Some(chunk) = chunks.next().await {
            out.extend_from_slice(&chunk.map_err(failed)?);
            beat.touch();
            if out.len() as u64 > most {
                return Err(Failure::unanswered(format!("the answer is longer than {most} bytes")));
            }
        }
        Ok(out.freeze())
    };
    let late = |_| Failure::unanswered(format!("the answer did not end within {ANSWER_MAX:?}"));
    tokio::time::timeout(ANSWER_MAX, reading).await.map_err(late)?
}

/// TLS is rustls with ring, in this whole process. To be called before any client is built, the library's own included.
pub fn choose_cryptography() {
    static CHOSEN: Once = Once::new();
    // An error means that this process has chosen already, which is as good.
    CHOSEN.call_once(|| drop(rustls::crypto::ring::default_provider().install_default()));
}

/// A header's text; empty: none.
pub fn header(response: &reqwest::Response, name: &HeaderName) -> String {
    let value = response.headers().get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

fn length(response: &reqwest::Response) -> Option<u64> {
    header(response, &CONTENT_LENGTH).parse().ok()
}

/// No whole answer came.
pub fn failed(error: reqwest::Error) -> Failure {
    Failure::unanswered(words(&error.without_url()))
}

/// The error and its causes. The URL must have been taken out.
fn words(error: &dyn Error) -> String {
    let mut words = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        words = format!("{words}: {error}");
        cause = error.source();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_known_at_any_port() {
        let is = |host: &str| is_loopback(&Url::parse(&format!("http://{host}/x")).unwrap());
        assert!(["localhost:7900", "[::1]:7900", "127.0.0.2:80", "127.0.0.1"].into_iter().all(is));
        assert!(!["127.example.org", "localhost.example.org", "10.0.0.1"].into_iter().any(is));
    }
}
