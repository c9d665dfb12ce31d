//! The HTTP client for all requests, with connection pooling, idle timeouts and response size limits.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt};
use http::Method;
use http::header::{CONTENT_LENGTH, IF_NONE_MATCH};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::Instant;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::cause::Cause;
use crate::retry::RequestFailure;
use crate::target::{RequestOptions, WriteMode};
use crate::upload::{CHUNK_BYTES, Pacer};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection to a known host waits for a lookup. The addresses of a cloud's store change often.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// The limit on a response body other than an object. A listing of 1000 keys takes under a megabyte.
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

/// Keeps a store reachable while DNS is slow or fails.
struct Resolver;

impl reqwest::dns::Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        Box::pin(async move {
            let resolved = flotilla_env::dns::resolve(name.as_str(), LOOKUP_WAIT).await?;
            Ok(Box::new(resolved.addresses.into_iter()) as reqwest::dns::Addrs)
        })
    }
}

/// Separate clients for loopback and link-local hosts, which bypass any proxy, and for remote hosts.
///
/// One target may need several, for example a local migration store with a remote bucket. Each client is
/// built on first use, because building it loads all root certificates.
#[derive(Default, Debug)]
struct Clients {
    /// The CAs that are trusted beside those of the system.
    roots: Vec<reqwest::Certificate>,
    /// For `http://` on loopback. It has no root certificates, so it also works on a host without any.
    plain_loopback: OnceLock<Result<reqwest::Client, String>>,
    loopback: OnceLock<Result<reqwest::Client, String>>,
    remote: OnceLock<Result<reqwest::Client, String>>,
}

impl Clients {
    fn for_url(&self, url: &Url) -> Result<&reqwest::Client, RequestFailure> {
        let is_local = is_loopback(url) || is_link_local(url.host_str().unwrap_or_default());
        let is_plain = is_local && url.scheme() == "http";
        let client = match (is_local, is_plain) {
            (true, true) => &self.plain_loopback,
            (true, false) => &self.loopback,
            (false, _) => &self.remote,
        };
        let client = client.get_or_init(|| {
            install_crypto_provider();
            let builder = reqwest::Client::builder()
                .connect_timeout(CONNECT_TIMEOUT)
                .dns_resolver(Arc::new(Resolver))
                .redirect(reqwest::redirect::Policy::none())
                .http1_only()
                .user_agent("flotilla");
            let builder = if is_plain {
                builder.tls_certs_only([])
            } else {
                builder.tls_certs_merge(self.roots.clone())
            };
            if is_local { builder.no_proxy() } else { builder }.build().map_err(|error| format_chain(&error))
        });
        // Only the root certificates can make this fail, as on a host that has none.
        client.as_ref().map_err(|reason| {
            RequestFailure::misconfigured(
                format!("cannot create the HTTP client: {reason}"),
                Cause::UnknownCa,
            )
        })
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns true for the addresses at which clouds serve the credentials of a host or a container.
pub fn is_link_local(host: &str) -> bool {
    host == "metadata.google.internal" || host.parse().is_ok_and(|ip: Ipv4Addr| ip.is_link_local())
}

/// Sends single HTTP requests and classifies their failures. Retries are up to the caller. A [`Pacer`] among
/// a request's extensions paces its body.
#[derive(Clone, Debug)]
pub struct HttpClient {
    transport: Transport,
    pub options: RequestOptions,
}

/// The time at which a request last sent or received data. Clones share it.
#[derive(Clone, Debug)]
struct ActivityTracker(Arc<Mutex<Instant>>);

impl Default for ActivityTracker {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl ActivityTracker {
    /// Records activity, which restarts the idle timeout.
    fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Returns once there has been no activity for `idle_timeout`.
    async fn wait_until_idle(&self, idle_timeout: Duration) {
        loop {
            let deadline = *self.0.lock() + idle_timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

impl HttpClient {
    /// Creates a client that sends requests over the network, and trusts `roots` beside the system's CAs.
    pub fn new(options: RequestOptions, roots: Vec<reqwest::Certificate>) -> Self {
        Self { transport: Transport::Network(Arc::new(Clients { roots, ..Clients::default() })), options }
    }

    /// Creates a client that passes requests to `service`.
    pub fn in_process(service: InProcessService, options: RequestOptions) -> Self {
        Self { transport: Transport::InProcess(service), options }
    }

    /// Sends a request and reads the whole response. An S3 error in the body of a 200 response is a failure.
    pub fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> BoxFuture<'_, Result<http::Response<Bytes>, RequestFailure>> {
        Box::pin(async move {
            let activity = ActivityTracker::default();
            let work = async {
                let mut response = self.execute(request, &activity).await?;
                let headers = std::mem::take(response.headers_mut());
                let mut response = http::Response::new(read_body(response, &activity).await?);
                *response.headers_mut() = headers;
                // `CompleteMultipartUpload` can take minutes, so S3 sends status 200 immediately and reports
                // a later failure in the response body.
                RequestFailure::from_error_body(response.body()).map_or(Ok(response), Err)
            };
            self.until_idle(&activity, work).await
        })
    }

    /// Sends a request and returns once the headers of a successful response arrive. The caller streams the
    /// body and must apply the idle timeout to it.
    pub async fn send_streaming(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<reqwest::Response, RequestFailure> {
        let activity = ActivityTracker::default();
        self.until_idle(&activity, self.execute(request, &activity)).await
    }

    async fn until_idle<T>(
        &self,
        activity: &ActivityTracker,
        work: impl Future<Output = Result<T, RequestFailure>>,
    ) -> Result<T, RequestFailure> {
        let idle_timeout = self.options.idle_timeout;
        tokio::select! {
            biased;
            result = work => result,
            () = activity.wait_until_idle(idle_timeout) => {
                Err(RequestFailure::no_response(format!("no data transferred for {idle_timeout:?}")))
            }
        }
    }

    /// Sends a request, and turns any status other than 2xx into a failure.
    async fn execute(
        &self,
        request: http::Request<Bytes>,
        activity: &ActivityTracker,
    ) -> Result<reqwest::Response, RequestFailure> {
        let (mut head, body) = request.into_parts();
        let is_create_only = head.headers.contains_key(IF_NONE_MATCH)
            || head.headers.contains_key("x-goog-if-generation-match");
        let has_body = !body.is_empty();
        if has_body || head.method == Method::PUT || head.method == Method::POST {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let pacer = head.extensions.remove::<Pacer>();
        let chunks = chunks(body, pacer, activity.clone());
        let response: reqwest::Response = match &self.transport {
            Transport::Network(clients) => {
                let url =
                    Url::parse(&head.uri.to_string()).map_err(|_| RequestFailure::refused("invalid URL"))?;
                let mut builder = clients.for_url(&url)?.request(head.method, url).headers(head.headers);
                if has_body {
                    builder = builder.body(reqwest::Body::wrap_stream(chunks));
                }
                builder.send().await.map_err(transport_failure)?
            }
            Transport::InProcess(service) => {
                let failure = |error: std::io::Error| RequestFailure::no_response(error.to_string());
                let body = chunks.try_collect::<BytesMut>().await.map_err(failure)?.freeze();
                service.clone().oneshot(http::Request::from_parts(head, body)).await.map_err(failure)?.into()
            }
        };
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let mode = if is_create_only { WriteMode::CreateOnly } else { WriteMode::Overwrite };
        let headers = response.headers().clone();
        Err(RequestFailure::from_response(status, &headers, &read_body(response, activity).await?, mode))
    }
}

/// Creates a request. The URL may be presigned, so the request must never be logged.
pub fn request(method: Method, url: &str, body: Bytes) -> Result<http::Request<Bytes>, RequestFailure> {
    http::Request::builder()
        .method(method)
        .uri(url)
        .body(body)
        .map_err(|_| RequestFailure::refused("invalid URL"))
}

/// Splits a request body into chunks, so that a slow transfer counts as activity.
fn chunks(
    body: Bytes,
    pacer: Option<Pacer>,
    activity: ActivityTracker,
) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
    futures::stream::unfold((body, pacer, activity), |(mut body, pacer, activity)| async move {
        activity.touch();
        if body.is_empty() {
            return None;
        }
        let bytes = match &pacer {
            Some(pacer) => pacer.next_chunk(body.len() as u64).await,
            None => body.len().min(CHUNK_BYTES),
        };
        activity.touch();
        Some((Ok(body.split_to(bytes)), (body, pacer, activity)))
    })
}

async fn read_body(response: reqwest::Response, activity: &ActivityTracker) -> Result<Bytes, RequestFailure> {
    let reading = async {
        let mut out = BytesMut::new();
        let mut chunks = response.bytes_stream();
        while let Some(chunk) = chunks.next().await {
            out.extend_from_slice(&chunk.map_err(transport_failure)?);
            activity.touch();
            if out.len() as u64 > RESPONSE_BYTES_MAX {
                return Err(RequestFailure::no_response(format!(
                    "the response body is longer than {RESPONSE_BYTES_MAX} bytes"
                )));
            }
        }
        Ok(out.freeze())
    };
    let timed_out =
        |_| RequestFailure::no_response(format!("response body timed out after {RESPONSE_BODY_TIMEOUT:?}"));
    tokio::time::timeout(RESPONSE_BODY_TIMEOUT, reading).await.map_err(timed_out)?
}

/// Installs `ring` as the process-wide rustls crypto provider. Call this before building an HTTP client.
pub fn install_crypto_provider() {
    static INSTALLED: Once = Once::new();
    // An error means that a provider is already installed, which is fine.
    INSTALLED.call_once(|| drop(rustls::crypto::ring::default_provider().install_default()));
}

/// Converts a transport error to a failure, removing the possibly presigned URL.
pub fn transport_failure(error: reqwest::Error) -> RequestFailure {
    let address = format!("{}:0", error.url().and_then(Url::host_str).unwrap_or_default());
    let cause = Cause::from_transport(&error).filter(|_| error.is_connect());
    let certificate = flotilla_env::tls::explain_foreign_certificate(&error);
    let message = certificate.unwrap_or_else(|| format_chain(&error.without_url()));
    match cause {
        Some(cause) => RequestFailure::misconfigured(message, cause),
        None => RequestFailure::no_response(flotilla_env::dns::explain_timeout(&address, message)),
    }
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
