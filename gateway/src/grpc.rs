//! The gRPC service `flotilla.v1.Kv`.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::kv_server::{Kv, KvServer, SERVICE_NAME};
use flotilla_server::grpc_timeout;
use flotilla_server::metrics::{Operation, Outcome, RequestTimer};
use flotilla_server::quota::MemoryPermit;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, BodyStream, Limited, StreamBody};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};

use crate::call::Call;
use crate::error::{Error, Reason};
use crate::gateway::Gateway;
use crate::watch::RESPONSE_EVENTS_MAX;

/// The length of the prefix of a gRPC message: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;
/// The bounds of the time by which an operation ends before the caller's deadline, so that the caller learns
/// why it failed and whether it had an effect. Within them, it is a tenth of the timeout.
const DEADLINE_MARGIN_MIN: Duration = Duration::from_millis(2);
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(250);

/// The service `flotilla.v1.Kv`. Cheap to clone.
///
/// Before the generated server reads a request, this service creates its [`Call`] and counts its size against
/// the connection's memory.
#[derive(Clone)]
pub struct KvService {
    server: KvServer<Handler>,
    gateway: Gateway,
}

impl KvService {
    /// Creates the service. It must be served behind the authorisation layer.
    pub fn new(gateway: Gateway) -> Self {
        let server = KvServer::new(Handler(gateway.clone())).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Self { server, gateway }
    }
}

impl NamedService for KvService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for KvService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { mut server, gateway } = self.clone();
        Box::pin(async move {
            let operation = operation(request.uri().path());
            match admit(request).await {
                Ok((request, _permit)) => server.call(request).await,
                Err(error) => {
                    if let Some(operation) = operation {
                        let outcome = Outcome::of_reason(error.reason);
                        gateway.metrics().grpc.record(operation, outcome, Duration::ZERO);
                    }
                    Ok(Status::from(error).into_http())
                }
            }
        })
    }
}

/// Returns the operation of the method at `path`.
fn operation(path: &str) -> Option<Operation> {
    Some(match path.rsplit_once('/')?.1 {
        "Get" => Operation::Get,
        "Scan" | "Count" | "DeletePrefix" => Operation::Scan,
        "Put" => Operation::Put,
        "Append" => Operation::Append,
        "Delete" => Operation::Delete,
        "CompareAndSet" => Operation::CompareAndSet,
        "Increment" => Operation::Increment,
        "Expire" | "KeepAlive" => Operation::Expire,
        "Txn" => Operation::Txn,
        "Watch" => Operation::Watch,
        "Lock" => Operation::Lock,
        "Unlock" => Operation::Delete,
        _ => return None,
    })
}

/// Acquires memory for the message whose length starts the request's body. Returns the request with its
/// [`Call`], and with a body that fails if it goes on after that message.
async fn admit(request: http::Request<Body>) -> Result<(http::Request<Body>, Option<MemoryPermit>), Error> {
    let (mut parts, mut body) = request.into_parts();
    let deadline = grpc_timeout::of(&parts.headers).map(|timeout| Instant::now() + without_margin(timeout));
    let call = Call { deadline, ..Call::from_extensions(&parts.extensions)? };
    let mut head = Bytes::new();
    let length = loop {
        if let Some([_, length @ ..]) = head.first_chunk::<PREFIX_BYTES>() {
            break u32::from_be_bytes(*length) as usize;
        }
        let data = match body.frame().await {
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            Some(Err(status)) if status.code() == tonic::Code::InvalidArgument => {
                return Err(Error::invalid(status.message().to_owned()));
            }
            Some(Err(status)) => {
                let message = format!("the request could not be received ({}): retry", status.message());
                return Err(Error::new(Reason::Unavailable, message));
            }
            None => return Err(Error::invalid("the request has no message: send exactly one")),
        };
        head = if head.is_empty() { data } else { [head, data].concat().into() };
    };
    if length > MESSAGE_BYTES_MAX {
        return Err(Error::invalid(format!(
            "the request of {length} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes: values may be up \
             to 8 MiB"
        )));
    }
    let rest = (PREFIX_BYTES + length).checked_sub(head.len());
    let rest = rest.ok_or_else(|| Error::invalid("the request has several messages: send exactly one"))?;
    let permit = call.acquire_request_memory(length).await?;
    parts.extensions.insert(call);
    let head = stream::once(ready(Ok(http_body::Frame::data(head))));
    let body = StreamBody::new(head.chain(BodyStream::new(Limited::new(body, rest))));
    Ok((http::Request::from_parts(parts, Body::new(body)), permit))
}

fn without_margin(timeout: Duration) -> Duration {
    timeout - (timeout / 10).clamp(DEADLINE_MARGIN_MIN, DEADLINE_MARGIN_MAX).min(timeout / 2)
}

struct Handler(Gateway);

/// Separates a request into the [`Call`] that `admit` has added and its message.
fn split<T>(request: Request<T>) -> (Call, T) {
    let (_, mut extensions, message) = request.into_parts();
    (extensions.remove().expect("`KvService` adds a call to every request"), message)
}

/// Passes a request to one of the gateway's operations, and records it under `$label`.
macro_rules! unary {
    ($handler:ident.$operation:ident($request:ident), $label:ident) => {{
        let (call, message) = split($request);
        let timer = RequestTimer::start(&*$handler.0.metrics().grpc, Operation::$label);
        let result = $handler.0.$operation(&call, message).await;
        timer.finish(outcome_of(&result));
        Ok(Response::new(result?))
    }};
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Kv for Handler {
    async fn get(&self, request: Request<v1::GetRequest>) -> Reply<v1::GetResponse> {
        unary!(self.get(request), Get)
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Reply<v1::PutResponse> {
        unary!(self.write_key(request), Put)
    }

    async fn append(&self, request: Request<v1::AppendRequest>) -> Reply<v1::AppendResponse> {
        unary!(self.write_key(request), Append)
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Reply<v1::DeleteResponse> {
        unary!(self.write_key(request), Delete)
    }

    async fn compare_and_set(
        &self,
        request: Request<v1::CompareAndSetRequest>,
    ) -> Reply<v1::CompareAndSetResponse> {
        unary!(self.write_key(request), CompareAndSet)
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Reply<v1::IncrementResponse> {
        unary!(self.write_key(request), Increment)
    }

    async fn expire(&self, request: Request<v1::ExpireRequest>) -> Reply<v1::ExpireResponse> {
        unary!(self.expire(request), Expire)
    }

    async fn keep_alive(&self, request: Request<v1::KeepAliveRequest>) -> Reply<v1::KeepAliveResponse> {
        unary!(self.write_key(request), Expire)
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> Reply<v1::TxnResponse> {
        unary!(self.txn(request), Txn)
    }

    async fn lock(&self, request: Request<v1::LockRequest>) -> Reply<v1::LockResponse> {
        unary!(self.lock(request), Lock)
    }

    async fn unlock(&self, request: Request<v1::UnlockRequest>) -> Reply<v1::UnlockResponse> {
        unary!(self.unlock(request), Delete)
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Reply<Self::ScanStream> {
        let (call, message) = split(request);
        let timer = RequestTimer::start(self.0.metrics().grpc.clone(), Operation::Scan);
        let scan = match self.0.scan(&call, message) {
            Ok(scan) => Box::new(scan),
            Err(error) => {
                timer.finish(Outcome::of_reason(error.reason));
                return Err(error.into());
            }
        };
        let spawner = self.0.node_spawner().clone();
        // HTTP/2 stops polling a stream whose client does not read, so each page is read in a task.
        let pages = stream::try_unfold((scan, timer), move |(mut scan, timer)| {
            let page = (!scan.is_finished())
                .then(|| spawner.run(async move { (Box::pin(scan.next_page()).await, scan) }));
            async move {
                let Some(page) = page else {
                    timer.finish(Outcome::Ok);
                    return Ok(None);
                };
                let end = match page.await {
                    Some((Ok(Some(page)), scan)) => return Ok(Some((page, (scan, timer)))),
                    Some((end, _)) => end.map(|_| None),
                    None => Err(Error::shutting_down()),
                };
                timer.finish(outcome_of(&end));
                end.map_err(Status::from)
            }
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Reply<v1::CountResponse> {
        unary!(self.count(request), Scan)
    }

    async fn delete_prefix(
        &self,
        request: Request<v1::DeletePrefixRequest>,
    ) -> Reply<v1::DeletePrefixResponse> {
        unary!(self.delete_prefix(request), Scan)
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        let (call, message) = split(request);
        let timer = RequestTimer::start(&*self.0.metrics().grpc, Operation::Watch);
        let responses = self.0.watch(&call, message, RESPONSE_EVENTS_MAX).await;
        timer.finish(outcome_of(&responses));
        Ok(Response::new(responses?.map(|response| Ok(response?.into_message())).boxed()))
    }
}

/// Classifies the result of an operation for the metrics.
fn outcome_of<T>(result: &Result<T, Error>) -> Outcome {
    result.as_ref().map_or_else(|error| Outcome::of_reason(error.reason), |_| Outcome::Ok)
}

#[cfg(test)]
mod tests {
    use flotilla_server::auth::Caller;
    use flotilla_server::quota::ClientQuota;

    use super::*;

    #[test]
    fn operation_ends_shortly_before_the_grpc_deadline() {
        let allowed = |text: &str| {
            let request = http::Request::builder().header("grpc-timeout", text).body(()).expect("a request");
            grpc_timeout::of(request.headers()).map(|timeout| without_margin(timeout).as_micros())
        };
        assert_eq!(allowed("1S"), Some(900_000));
        assert_eq!(allowed("1M"), Some(59_750_000));
        assert_eq!(allowed("10m"), Some(8_000));
        assert_eq!(allowed("1000u"), Some(500));
        assert_eq!(allowed("0n"), Some(0));
        assert_eq!(["", "S", "5", "-1S", "5é"].map(allowed), [None; 5]);
    }

    /// Returns a request that announces a message of `length` bytes, one byte at a time, and then stalls.
    fn stalled_request(quota: &ClientQuota, length: usize) -> http::Request<Body> {
        let prefix = [0].into_iter().chain(u32::try_from(length).expect("a length").to_be_bytes());
        let frames = prefix.map(|byte| Ok::<_, Status>(http_body::Frame::data(Bytes::from(vec![byte]))));
        let body = StreamBody::new(stream::iter(frames).chain(stream::pending()));
        let mut request = http::Request::new(Body::new(body));
        request.extensions_mut().insert(Caller::unrestricted());
        request.extensions_mut().insert(quota.clone());
        request
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_requests_take_bounded_memory_and_only_of_their_connection() {
        const LENGTH: usize = 8 * 1024 * 1024;
        let node = std::sync::Arc::new(flotilla_server::quota::NodeQuota::default());
        let flood = node.connect();
        let other = node.connect();
        let mut admitted = Vec::new();
        for _ in 0..4 {
            admitted.push(admit(stalled_request(&flood, LENGTH)).await.expect("within the limit"));
        }
        let refusal = |request| async { admit(request).await.err().map(|error| error.reason) };
        assert_eq!(refusal(stalled_request(&flood, LENGTH)).await, Some(Reason::Overloaded));
        assert_eq!(refusal(stalled_request(&other, LENGTH)).await, None);
        assert_eq!(refusal(stalled_request(&other, 3 * LENGTH)).await, Some(Reason::InvalidArgument));
        admitted.pop();
        assert_eq!(refusal(stalled_request(&flood, LENGTH)).await, None);
    }
}
