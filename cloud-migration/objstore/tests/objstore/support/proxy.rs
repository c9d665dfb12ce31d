//! A fault-injecting reverse proxy. A function chosen by the test decides the [`Fault`] for each request.
//!
//! Its faults depend on the S3 request, which the TCP relay in `tests/support` does not parse.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response};
use parking_lot::Mutex;

/// The fault to inject into one request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Forwards the request unchanged.
    Pass,
    /// Responds with this status and S3 error code, without forwarding.
    Status(u16, &'static str),
    /// Closes the connection after reading this many bytes of the request body.
    Reset(usize),
    /// Forwards the request, then closes the connection without responding.
    LoseReply,
    /// Forwards the request, then sends only half of the response body.
    TruncateReply,
    /// Forwards the request and replaces the ETag in the response.
    WrongEtag,
    /// Adds a prefix to all ETags in the response and removes it from the request, so that none is an MD5.
    OpaqueEtags,
    /// Forwards the request without `If-None-Match`.
    IgnoreCondition,
    /// Redirects the request to the upstream server.
    Redirect,
    /// Responds with status 200 and this S3 error code in the body, without forwarding.
    ErrorInOkBody(&'static str),
    /// Forwards the request after a delay.
    Delay(Duration),
    /// Never responds.
    Hang,
    /// Flips one bit in each chunk of the request body.
    FlipByte,
}

impl Fault {
    /// Returns a plan that injects this fault into the upload of each part after number `last_intact`.
    pub fn after_part(self, last_intact: u32) -> impl Fn(&RequestInfo) -> Fault + Send + Sync {
        move |request: &RequestInfo| match request.part() {
            Some(part) if part > last_intact => self.clone(),
            _ => Fault::Pass,
        }
    }

    /// Returns a plan that injects this fault into the upload of every part.
    pub fn in_every_part(self) -> impl Fn(&RequestInfo) -> Fault + Send + Sync {
        self.after_part(0)
    }

    /// Returns a plan that injects this fault into the first `times` requests that `is_chosen` accepts.
    pub fn in_first(
        self,
        times: usize,
        is_chosen: fn(&RequestInfo) -> bool,
    ) -> impl Fn(&RequestInfo) -> Fault + Send + Sync {
        let hits = AtomicUsize::new(0);
        move |request: &RequestInfo| {
            let inject = is_chosen(request) && hits.fetch_add(1, Ordering::SeqCst) < times;
            if inject { self.clone() } else { Fault::Pass }
        }
    }
}

/// The properties of a request that a fault plan can inspect.
#[derive(Clone, Debug)]
pub struct RequestInfo {
    pub method: String,
    pub path: String,
    pub query: String,
    pub headers: hyper::HeaderMap,
    /// The number of requests that preceded this one.
    pub nth: usize,
}

impl RequestInfo {
    /// Returns the part number if this is an `UploadPart` request.
    pub fn part(&self) -> Option<u32> {
        if self.method != "PUT" {
            return None;
        }
        self.query.split('&').find_map(|pair| pair.strip_prefix("partNumber="))?.parse().ok()
    }

    /// Returns true if the request carries `secret` in a header or in its presigned URL.
    pub fn carries(&self, secret: &str) -> bool {
        self.query.contains(secret) || self.headers.values().any(|it| it.to_str().unwrap().contains(secret))
    }

    pub fn is_complete(&self) -> bool {
        self.method == "POST" && self.query.contains("uploadId=")
    }
}

type FaultPlan = dyn Fn(&RequestInfo) -> Fault + Send + Sync;

/// A handle to a running proxy.
#[derive(Clone)]
pub struct Proxy {
    pub endpoint: String,
    shared: Arc<Shared>,
}

struct Shared {
    upstream: String,
    client: reqwest::Client,
    plan: Mutex<Arc<FaultPlan>>,
    requests: AtomicUsize,
    faults_injected: AtomicUsize,
    /// The total `Content-Length` of all `UploadPart` requests, whether forwarded or not.
    part_bytes: AtomicU64,
}

pub async fn start(upstream: &str, plan: impl Fn(&RequestInfo) -> Fault + Send + Sync + 'static) -> Proxy {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let shared = Arc::new(Shared {
        upstream: upstream.to_owned(),
        client,
        plan: Mutex::new(Arc::new(plan)),
        requests: AtomicUsize::new(0),
        faults_injected: AtomicUsize::new(0),
        part_bytes: AtomicU64::new(0),
    });
    let proxy = Proxy { endpoint, shared: shared.clone() };
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let shared = shared.clone();
            let service = hyper::service::service_fn(move |request| {
                let shared = shared.clone();
                async move { shared.handle(request).await.ok_or("injected connection reset") }
            });
            let io = hyper_util::rt::TokioIo::new(stream);
            tokio::spawn(async move {
                hyper::server::conn::http1::Builder::new().serve_connection(io, service).await
            });
        }
    });
    proxy
}

impl Proxy {
    /// Replaces the fault plan for subsequent requests.
    pub fn set_plan(&self, plan: impl Fn(&RequestInfo) -> Fault + Send + Sync + 'static) {
        *self.shared.plan.lock() = Arc::new(plan);
    }

    /// Returns the number of faults injected, so that a test can assert that it was not vacuous.
    pub fn faults_injected(&self) -> usize {
        self.shared.faults_injected.load(Ordering::SeqCst)
    }

    /// Resets the counts of requests and of part bytes.
    pub fn reset_request_log(&self) {
        self.shared.requests.store(0, Ordering::SeqCst);
        self.shared.part_bytes.store(0, Ordering::SeqCst);
    }

    /// Returns the total size of the `UploadPart` requests since the last reset.
    pub fn part_bytes(&self) -> u64 {
        self.shared.part_bytes.load(Ordering::SeqCst)
    }
}

type Reply = Response<BoxBody<Bytes, std::io::Error>>;

fn full_reply(status: u16, body: String) -> Reply {
    let body = Full::new(Bytes::from(body)).map_err(|never: Infallible| match never {}).boxed();
    Response::builder().status(status).body(body).unwrap()
}

fn error_xml(code: &str) -> String {
    format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>injected fault</Message></Error>")
}

impl Shared {
    // Returning `None` closes the connection.
    async fn handle(&self, mut request: Request<Incoming>) -> Option<Reply> {
        let info = self.log_request(&request);
        let plan = self.plan.lock().clone();
        let fault = plan(&info);
        if !matches!(fault, Fault::Pass) {
            self.faults_injected.fetch_add(1, Ordering::SeqCst);
        }
        match fault {
            Fault::Pass => self.forward(request).await,
            Fault::Status(status, code) => {
                discard_body(request, usize::MAX).await;
                Some(full_reply(status, error_xml(code)))
            }
            Fault::Reset(bytes) => {
                discard_body(request, bytes).await;
                None
            }
            Fault::LoseReply => {
                self.forward(request).await?.into_body().collect().await.ok();
                None
            }
            Fault::TruncateReply => self.forward_truncated(request).await,
            Fault::WrongEtag => {
                let mut reply = self.forward(request).await?;
                reply.headers_mut().insert("etag", "\"00000000000000000000000000000000\"".parse().unwrap());
                Some(reply)
            }
            Fault::OpaqueEtags => self.forward_with_opaque_etags(request).await,
            Fault::IgnoreCondition => {
                request.headers_mut().remove("if-none-match");
                self.forward(request).await
            }
            Fault::Redirect => {
                let mut reply = full_reply(307, String::new());
                let location = format!("{}{}", self.upstream, request.uri());
                reply.headers_mut().insert("location", location.parse().unwrap());
                Some(reply)
            }
            Fault::ErrorInOkBody(code) => {
                discard_body(request, usize::MAX).await;
                Some(full_reply(200, error_xml(code)))
            }
            Fault::Delay(time) => {
                tokio::time::sleep(time).await;
                self.forward(request).await
            }
            Fault::Hang => std::future::pending().await,
            Fault::FlipByte => self.forward_xor(request, 1).await,
        }
    }

    fn log_request(&self, request: &Request<Incoming>) -> RequestInfo {
        let length =
            request.headers().get("content-length").and_then(|value| value.to_str().ok()?.parse().ok());
        let info = RequestInfo {
            method: request.method().to_string(),
            path: request.uri().path().to_owned(),
            query: request.uri().query().unwrap_or_default().to_owned(),
            headers: request.headers().clone(),
            nth: self.requests.fetch_add(1, Ordering::SeqCst),
        };
        if info.part().is_some() {
            self.part_bytes.fetch_add(length.unwrap_or(0), Ordering::SeqCst);
        }
        info
    }

    async fn forward(&self, request: Request<Incoming>) -> Option<Reply> {
        self.forward_xor(request, 0).await
    }

    /// Forwards `request` with the bits of `mask` flipped in the first byte of each chunk.
    async fn forward_xor(&self, request: Request<Incoming>, mask: u8) -> Option<Reply> {
        let (parts, body) = request.into_parts();
        let url = format!("{}{}", self.upstream, parts.uri);
        let chunks = body.into_data_stream().map(move |chunk| {
            chunk.map(|bytes| {
                let mut bytes = bytes.to_vec();
                if let Some(byte) = bytes.first_mut() {
                    *byte ^= mask;
                }
                Bytes::from(bytes)
            })
        });
        // Forward the original Host header, because the signature covers it.
        let sending = self.client.request(parts.method, url).headers(parts.headers);
        let reply = sending.body(reqwest::Body::wrap_stream(chunks)).send().await.ok()?;
        let mut out = Response::builder().status(reply.status());
        for (name, value) in reply.headers() {
            out = out.header(name, value);
        }
        let frames = reply.bytes_stream().map(|chunk| chunk.map(Frame::data).map_err(std::io::Error::other));
        Some(out.body(BodyExt::boxed(StreamBody::new(frames))).unwrap())
    }

    async fn forward_with_opaque_etags(&self, request: Request<Incoming>) -> Option<Reply> {
        let has_xml = request.method() != "PUT" && request.uri().to_string().contains("uploadId=");
        if !has_xml {
            let mut reply = self.forward(request).await?;
            if let Some(etag) = reply.headers_mut().get_mut("etag") {
                *etag = etag.to_str().unwrap().replacen('"', "\"kms-", 1).parse().unwrap();
            }
            return Some(reply);
        }
        let (parts, body) = request.into_parts();
        let body = String::from_utf8_lossy(&body.collect().await.ok()?.to_bytes()).replace("kms-", "");
        let url = format!("{}{}", self.upstream, parts.uri);
        let reply = self.client.request(parts.method, url).body(body).send().await.ok()?;
        let status = reply.status().as_u16();
        Some(full_reply(status, reply.text().await.ok()?.replace("<ETag>&quot;", "<ETag>&quot;kms-")))
    }

    async fn forward_truncated(&self, request: Request<Incoming>) -> Option<Reply> {
        let (parts, body) = self.forward(request).await?.into_parts();
        let bytes = body.collect().await.ok()?.to_bytes();
        let half = bytes.slice(..bytes.len() / 2);
        let cut =
            futures::stream::iter([Ok(Frame::data(half)), Err(std::io::Error::other("injected truncation"))]);
        Some(Response::from_parts(parts, BodyExt::boxed(StreamBody::new(cut))))
    }
}

async fn discard_body(request: Request<Incoming>, bytes_max: usize) {
    let mut chunks = request.into_body().into_data_stream();
    let mut bytes = 0;
    while bytes < bytes_max
        && let Some(Ok(chunk)) = chunks.next().await
    {
        bytes += chunk.len();
    }
}
