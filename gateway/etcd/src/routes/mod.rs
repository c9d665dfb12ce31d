//! What the etcd port serves: every method by gRPC and by JSON over HTTP, and the pages for probes.
//!
//! ```text
//!   methods          finds the method by its path
//!   auth             admits the caller, from the headers alone
//!   requests         reads the body, and converts JSON to protobuf
//!   the handler
//!   responses        writes its replies in the request's format
//! ```
//!
//! A stream, or a call that waits for a lock, could stay open for ever. It is ended when its caller's access
//! changes, when the node shuts down, and when a cutover fences the cluster. A `GOAWAY` would not end it, and
//! its client would never move to the node or the cluster that takes over.

mod keyspace_service;
mod methods;
mod requests;
mod responses;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::{ResponseFuture, Routes, respond};
use flotilla_etcd_messages::rpc::RangeRequest;
use flotilla_server::auth::Access;
use flotilla_server::metrics::{Operation, Outcome, RequestTimer};
use flotilla_server::quota::ClientQuota;
use flotilla_server::{grpc_server, grpc_timeout};
use futures::FutureExt;
use http::header::ORIGIN;
use http::request::Parts;
use http::{StatusCode, Version};
use prost_reflect::MethodDescriptor;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckResponse;
use tonic_health::pb::health_check_response::ServingStatus;

pub use self::keyspace_service::KeyspaceService;
use self::methods::{Handler, Method, RANGE_PATH};
use self::requests::{Requests, decode};
use self::responses::{Reply, json_error, json_page, page, reply};
use crate::auth::Admitted;
use crate::error::{self, refused};
use crate::json;
use crate::maintenance::VERSION;
use crate::server::EtcdServer;

type Request = http::Request<Body>;
type Response = http::Response<Body>;

/// The length of the prefix of a gRPC message: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;
/// The size from which a message is refused unread, as by etcd. The handlers have a lower limit.
const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The limits on a request that needs no credentials.
const PUBLIC_BYTES_MAX: usize = 1024;
const PUBLIC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open calls outlive the start of a fence or a shutdown. Their connection gets its `GOAWAY` in this
/// time, so that the client does not open them again on it.
const FENCE_DELAY: Duration = Duration::from_millis(300);
const SHUTDOWN_DELAY: Duration = Duration::from_millis(20);

/// How a call's messages are encoded.
#[derive(Clone)]
enum Format {
    Grpc,
    Json {
        method: MethodDescriptor,
        /// The quota that must count the unsent response. Over HTTP/2, the listener does that.
        counted_by: Option<ClientQuota>,
    },
}

impl Format {
    fn json(method: &Method, counted_by: Option<ClientQuota>) -> Option<Self> {
        let (service, name) = method.path.strip_prefix('/')?.split_once('/')?;
        let method = json::POOL.get_service_by_name(service)?.methods().find(|it| it.name() == name)?;
        Some(Self::Json { method, counted_by })
    }
}

/// What the etcd port needs from its node.
pub struct EtcdPort {
    /// The handlers.
    pub server: EtcdServer,
    /// The node's access control.
    pub access: Access,
    /// Returns why a load balancer should not send clients to this node, if there is a reason.
    pub not_serving_reason: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Cancelled when the node begins to shut down.
    pub stop: CancellationToken,
}

impl EtcdPort {
    /// Returns the routes for a listener of [`Port::Etcd`](flotilla_server::Port::Etcd).
    pub fn into_routes(self) -> Routes {
        let port = Arc::new(self);
        Routes::from_fn(move |request| port.clone().serve(request))
    }

    fn serve(self: Arc<Self>, request: Request) -> ResponseFuture {
        let (head, body) = request.into_parts();
        if head.version == Version::HTTP_2 && grpc_server::is_grpc(&head.headers) {
            return Box::pin(async move {
                let response = match methods::for_grpc(head.uri.path()) {
                    Ok(method) => self.call(method, Format::Grpc, &head, body).await,
                    Err(status) => Err(status),
                };
                Ok(response.unwrap_or_else(Status::into_http))
            });
        }
        match self.probe(head.uri.path()) {
            Some(page) => respond(page),
            None => Box::pin(async move {
                let call = |body| self.call_json(&head, body);
                let response = match head.version {
                    Version::HTTP_2 => Box::pin(requests::discarding_the_rest(body, call)).await,
                    _ => call(body).await,
                };
                Ok(response.unwrap_or_else(|status| json_error(&status)))
            }),
        }
    }

    /// Returns the page at `path` that needs no credentials, if there is one.
    fn probe(&self, path: &str) -> Option<Response> {
        // The reason may name nodes, addresses and paths.
        let reason = || match (self.not_serving_reason)() {
            Some(_) if self.access.is_enforced() => Some("see flotilla status".to_owned()),
            reason => reason,
        };
        let status = |reason: &Option<String>| match reason {
            None => StatusCode::OK,
            Some(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Some(match path {
            "/version" => {
                let minor = VERSION.rsplit_once('.').map_or(VERSION, |(minor, _)| minor);
                json_page(
                    StatusCode::OK,
                    &json!({ "etcdserver": VERSION, "etcdcluster": format!("{minor}.0") }),
                )
            }
            "/health" => {
                let reason = reason();
                let health = reason.is_none().to_string();
                json_page(status(&reason), &json!({ "health": health, "reason": reason.unwrap_or_default() }))
            }
            "/readyz" => {
                let reason = reason();
                let text =
                    reason.as_ref().map_or("ok\n".to_owned(), |reason| format!("not ready: {reason}\n"));
                page(status(&reason), "text/plain", text)
            }
            "/livez" => page(StatusCode::OK, "text/plain", "ok\n"),
            _ => return None,
        })
    }

    async fn call_json(&self, head: &Parts, body: Body) -> Result<Response, Status> {
        let method = methods::for_json(head.uri.path())?;
        if head.method != http::Method::POST {
            return Err(refused(Code::Unimplemented, "this path takes only POST, with the request as JSON"));
        }
        // A browser adds `Origin` to every POST. This port serves no page, so none may call it, and DNS
        // rebinding gains nothing. A page cannot send gRPC: that takes a CORS preflight, which fails.
        if head.headers.contains_key(ORIGIN) {
            let message = "a web page must not call the etcd port: send the request from a server";
            return Err(refused(Code::PermissionDenied, message));
        }
        let quota = ClientQuota::from_extensions(&head.extensions)?;
        let format = Format::json(method, Some(quota).filter(|_| head.version != Version::HTTP_2));
        let format = format.ok_or_else(|| Status::internal("the method has no descriptor"))?;
        self.call(method, format, head, body).await
    }

    async fn call(
        &self,
        method: &Method,
        format: Format,
        head: &Parts,
        body: Body,
    ) -> Result<Response, Status> {
        let server = &self.server;
        let quota = ClientQuota::from_extensions(&head.extensions)?;
        let requests = |bytes_max| Requests::new(body, format.clone(), quota.clone(), bytes_max);
        let reply = match method.handler {
            Handler::Unary(handler, operation) => {
                let mut admitted =
                    Admitted::new(&self.access, head, deadline(head)).inspect_err(|status| {
                        if let Some(operation) = operation {
                            server.metrics().record(operation, error::outcome(status), Duration::ZERO);
                        }
                    })?;
                admitted.tenant.is_json = matches!(format, Format::Json { .. });
                let mut requests = requests(MESSAGE_BYTES_MAX);
                let request = requests.only().await?;
                // The caller may have held the body back until it had lost access.
                admitted.check_unchanged()?;
                let operation = if is_scan(method, &request) { Some(Operation::Scan) } else { operation };
                let timer = operation.map(|operation| RequestTimer::start(&**server.metrics(), operation));
                let result = handler(server, &admitted.tenant, request).await;
                if let Some(timer) = timer {
                    timer.finish(result.as_ref().map_or_else(error::outcome, |_| Outcome::Ok));
                }
                result?
            }
            Handler::Waiting(handler) => {
                let admitted = Admitted::new(&self.access, head, None)?;
                let tenant = admitted.tenant.clone();
                let mut requests = requests(MESSAGE_BYTES_MAX);
                tokio::select! {
                    biased;
                    status = self.ending(admitted).boxed() => return Err(status),
                    result = async { handler(server, &tenant, requests.only().await?).await } => result?,
                }
            }
            Handler::Stream(handler) => {
                let admitted = Admitted::new(&self.access, head, None)?;
                let replies =
                    handler(server, admitted.tenant.clone(), requests(MESSAGE_BYTES_MAX).into_stream());
                return Ok(format.stream(replies, self.ending(admitted).boxed()));
            }
            Handler::Authenticate => {
                Box::pin(self.authenticate(requests(PUBLIC_BYTES_MAX), quota.clone())).await?
            }
            Handler::AuthStatus => reply(server.auth_status(&self.access)),
            Handler::Health => {
                let is_serving = (self.not_serving_reason)().is_none();
                let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
                reply(HealthCheckResponse { status: status.into() })
            }
        };
        format.unary(reply).await
    }

    async fn authenticate(&self, mut requests: Requests, quota: ClientQuota) -> Result<Reply, Status> {
        let too_slow = |_| refused(Code::Unavailable, "the request was too slow: retry");
        let request = timeout(PUBLIC_TIMEOUT, requests.only()).await.map_err(too_slow)??;
        self.server.authenticate(&self.access, quota, decode(request)?).await.map(reply)
    }

    /// Waits until an open call of `admitted` must end, and returns the status with which it does.
    fn ending(&self, admitted: Admitted) -> impl Future<Output = Status> + use<> {
        let fenced = admitted.tenant.call.quota.fence().begun().then(|()| sleep(FENCE_DELAY));
        let stopped = self.stop.child_token().cancelled_owned().then(|()| sleep(SHUTDOWN_DELAY));
        async move {
            tokio::select! {
                biased;
                status = admitted.changed() => status,
                () = fenced => Status::unavailable("a cutover has fenced this cluster: connect again"),
                () = stopped => Status::unavailable("etcdserver: server stopped"),
            }
        }
    }
}

/// Returns the messages in the `body` of a watch, in their protobuf encoding. For the fuzz targets.
#[doc(hidden)]
pub fn read_watch_requests(body: Body, is_json: bool) -> methods::Messages<Bytes> {
    let json = methods::for_json("/v3/watch").ok().and_then(|method| Format::json(method, None));
    let format = json.filter(|_| is_json).unwrap_or(Format::Grpc);
    Requests::new(body, format, ClientQuota::standalone(), MESSAGE_BYTES_MAX).into_stream()
}

/// Returns when the call with `head` times out, if its client has said so.
fn deadline(head: &Parts) -> Option<Instant> {
    grpc_timeout::of(&head.headers).map(|timeout| Instant::now() + timeout)
}

/// Returns whether `request` reads a range of keys. Its duration says nothing about that of gets.
fn is_scan(method: &Method, request: &Bytes) -> bool {
    method.path == RANGE_PATH
        && decode(request.clone()).is_ok_and(|it: RangeRequest| !it.range_end.is_empty())
}
