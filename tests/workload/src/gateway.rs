//! Executes operations through the gateway, as an application without the client library would.
//!
//! A worker calls `flotilla.v1.Kv` on one node, and changes to another after a failure. It records a write as
//! failed only if the gateway says that it was not applied or no connection was opened, so the checkers test
//! that claim. Half of the writes have an idempotency key, and are repeated on other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation};
use flotilla_client::{EndpointError, EndpointErrorKind};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_env::{Environment, Rng};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::operation_result::Response;
use flotilla_proto::v1::{self, compare, compare_and_set_request as cas, expire_request};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::execute::history_operation;
use crate::http::HttpTarget;
use crate::shard_txn::{to_operations, to_request};
use crate::stopwatch::Stopwatch;
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};

/// The maximum number of calls for a write with an idempotency key.
const CALLS_MAX: u32 = 3;
/// The longest timeout of one call, so that an unresponsive node does not take all of a worker's time.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One worker's connections to the gateways of all nodes.
pub(crate) struct GatewayClient {
    nodes: Vec<KvClient<GrpcService>>,
    /// The index of the node in use, modulo their number.
    current: AtomicUsize,
    http: Option<Arc<HttpTarget>>,
    uses_idempotency_keys: bool,
    rng: Rng,
}

/// A request to the gateway.
#[derive(Clone, Copy)]
pub(crate) enum GatewayRequest<'a> {
    /// An operation on one key. Its reply looks like that of a transaction without comparisons.
    Single(&'a KeyAction),
    Txn(&'a TxnRequest),
}

/// The result of a request.
pub(crate) struct Executed {
    /// One operation for each key.
    pub operations: Vec<Operation>,
    /// Whether the request succeeded after an earlier call had an unknown outcome.
    pub was_repeated: bool,
}

impl GatewayClient {
    pub fn new(
        env: &Environment,
        endpoints: &[String],
        http: Option<Arc<HttpTarget>>,
        uses_idempotency_keys: bool,
        rng: Rng,
    ) -> Self {
        let connect = |address: &String| env.network.connect(address, ConnectionClass::Client);
        let nodes = endpoints.iter().map(|address| KvClient::new(connect(address).expect("a valid address")));
        Self { nodes: nodes.collect(), current: AtomicUsize::new(0), http, uses_idempotency_keys, rng }
    }

    /// Returns the node for the next call, which is usually that of the last one.
    fn node(&self) -> KvClient<GrpcService> {
        let skip = if self.rng.permille(100) { self.rng.index(self.nodes.len()) } else { 0 };
        self.nodes[(self.current.fetch_add(skip, Ordering::Relaxed) + skip) % self.nodes.len()].clone()
    }

    /// Returns the node with `index`, modulo their number.
    pub fn node_at(&self, index: usize) -> KvClient<GrpcService> {
        self.nodes[index % self.nodes.len()].clone()
    }

    /// Executes one action, or several as a transaction. `token` must be unique in the run.
    pub async fn execute(
        &self,
        stopwatch: &Stopwatch,
        client_id: u64,
        actions: Vec<KeyAction>,
        token: &str,
        time_limit: Duration,
    ) -> Executed {
        let called_ns = stopwatch.now_ns();
        if let [single @ (key, action)] = &actions[..] {
            let (result, was_repeated) = self.call(GatewayRequest::Single(single), token, time_limit).await;
            let outcome =
                result.map_or_else(|outcome| outcome, |mut reply| OpOutcome::Ok(reply.replies.remove(0)));
            let timestamps = (called_ns, stopwatch.now_ns());
            let operations = vec![history_operation(client_id, key, action.clone(), timestamps, outcome)];
            return Executed { operations, was_repeated };
        }
        let (result, was_repeated) =
            self.call(GatewayRequest::Txn(&to_request(&actions)), token, time_limit).await;
        let timestamps = (called_ns, stopwatch.now_ns());
        Executed { operations: to_operations(client_id, actions, timestamps, result), was_repeated }
    }

    /// Sends a request, and repeats it if it has `token` as its idempotency key. Returns the reply or the
    /// outcome of the failure, and whether it succeeded after an earlier call had an unknown outcome.
    pub async fn call(
        &self,
        request: GatewayRequest<'_>,
        token: &str,
        time_limit: Duration,
    ) -> (Result<TxnReply, OpOutcome>, bool) {
        let is_read = matches!(request, GatewayRequest::Single((_, Action::Get)));
        let has_key = self.uses_idempotency_keys && !is_read && self.rng.permille(500);
        let idempotency_key = if has_key { token } else { "" };
        let calls = if idempotency_key.is_empty() { 1 } else { CALLS_MAX };
        let deadline = Instant::now() + time_limit;
        let mut reason = String::new();
        let mut may_be_applied = false;
        for call in 1..=calls {
            let mut limit = deadline.saturating_duration_since(Instant::now()).min(CALL_TIMEOUT);
            if call < calls && self.rng.permille(200) {
                // Time out while the write is still in flight.
                limit = limit.min(self.rng.duration(Duration::from_millis(1)..Duration::from_millis(20)));
            }
            let result = timeout(limit, Box::pin(self.send(request, idempotency_key, limit))).await;
            let status = match result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
                Ok(reply) => return (Ok(reply), may_be_applied),
                Err(status) => status,
            };
            self.current.fetch_add(1, Ordering::Relaxed);
            may_be_applied |= !is_read && !is_not_applied(&status);
            reason = format!("gateway: {:?}: {}", status.code(), status.message());
            if Instant::now() >= deadline {
                break;
            }
        }
        (Err(if may_be_applied { OpOutcome::Unknown { reason } } else { OpOutcome::Fail { reason } }), false)
    }

    /// Makes one call over HTTP or gRPC.
    async fn send(
        &self,
        request: GatewayRequest<'_>,
        idempotency_key: &str,
        limit: Duration,
    ) -> Result<TxnReply, Status> {
        if let Some(http) = &self.http
            && self.rng.permille(500)
        {
            let node = self.current.load(Ordering::Relaxed);
            let single = match request {
                GatewayRequest::Single(single) => single,
                GatewayRequest::Txn(txn) => {
                    return Box::pin(http.txn(node, txn, idempotency_key, limit)).await;
                }
            };
            if let Some(reply) = Box::pin(http.send(node, single, idempotency_key, limit)).await? {
                return Ok(TxnReply { succeeded: true, replies: vec![reply], counter: None });
            }
        }
        Box::pin(send_grpc(self.node(), request, idempotency_key, limit)).await
    }

    pub async fn count(&self, prefix: &str) -> Result<u64, Status> {
        let request = v1::CountRequest { prefix: prefix.to_owned().into() };
        Ok(self.node().count(request).await?.into_inner().count)
    }

    /// Reads the keys with `prefix`, resuming the scan after every `page_size` keys.
    pub async fn scan(&self, prefix: &str, page_size: usize) -> Result<Vec<(Bytes, OpReply)>, Status> {
        let prefix = Bytes::from(prefix.to_owned());
        let limit = page_size as u64;
        let mut found = Vec::<(Bytes, OpReply)>::new();
        let mut more = true;
        while std::mem::take(&mut more) {
            let after = found.last().map(|(key, _)| key.clone()).unwrap_or_default();
            let request = v1::ScanRequest { prefix: prefix.clone(), after, limit, ..Default::default() };
            let mut pages = self.node().scan(request).await?.into_inner();
            while let Some(page) = pages.message().await? {
                more = page.more;
                let rows = page.entries.into_iter();
                found.extend(rows.map(|row| (row.key, reply(row.version, Some(row.value)))));
            }
        }
        Ok(found)
    }
}

pub(crate) fn is_not_applied(status: &Status) -> bool {
    let failure = EndpointError::from_status("", status);
    status.metadata().get("flotilla-outcome").is_some_and(|outcome| outcome == "not-applied")
        || (failure.kind == EndpointErrorKind::Unreachable && !failure.sent)
}

async fn send_grpc(
    mut node: KvClient<GrpcService>,
    request: GatewayRequest<'_>,
    idempotency_key: &str,
    limit: Duration,
) -> Result<TxnReply, Status> {
    macro_rules! call {
        ($method:ident, $message:expr) => {{
            let mut request = tonic::Request::new($message);
            request.set_timeout(limit);
            node.$method(request).await?.into_inner()
        }};
    }
    let txn = match request {
        GatewayRequest::Single((key, Action::Swap { expected, new })) => {
            let response = call!(compare_and_set, swap_request(key, expected, new.as_ref(), idempotency_key));
            let replies = vec![OpReply { done: response.succeeded, ..reply(response.version, None) }];
            return Ok(TxnReply { succeeded: true, replies, counter: None });
        }
        GatewayRequest::Single((key, action)) => {
            let response = match op_request(key, action, idempotency_key) {
                Request::Get(get) => Response::Get(call!(get, get)),
                Request::Put(put) => Response::Put(call!(put, put)),
                Request::Append(append) => Response::Append(call!(append, append)),
                Request::Delete(delete) => Response::Delete(call!(delete, delete)),
                Request::Increment(increment) => Response::Increment(call!(increment, increment)),
                Request::Expire(expire) => Response::Expire(call!(expire, expire)),
            };
            return Ok(TxnReply { succeeded: true, replies: vec![op_reply(response)], counter: None });
        }
        GatewayRequest::Txn(txn) => txn_request(txn, idempotency_key),
    };
    let v1::TxnResponse { succeeded, results } = call!(txn, txn);
    let replies = results.into_iter().map(|result| op_reply(result.response.expect("a result"))).collect();
    Ok(TxnReply { succeeded, replies, counter: None })
}

fn txn_request(txn: &TxnRequest, idempotency_key: &str) -> v1::TxnRequest {
    let operation = |(key, action): &KeyAction| v1::Operation { request: Some(op_request(key, action, "")) };
    let compare = |(key, expected): &(String, Expected)| v1::Compare {
        key: key.clone().into(),
        expected: Some(match expected {
            Expected::Absent => compare::Expected::ExpectedAbsent(true),
            Expected::Value(value) => compare::Expected::ExpectedValue(value.0.clone()),
            Expected::Version(version) => compare::Expected::ExpectedVersion(*version),
        }),
    };
    v1::TxnRequest {
        compares: txn.compares.iter().map(compare).collect(),
        then_ops: txn.then.iter().map(operation).collect(),
        else_ops: txn.otherwise.iter().map(operation).collect(),
        idempotency_key: idempotency_key.to_owned(),
    }
}

fn swap_request(
    key: &str,
    expected: &Expected,
    new: Option<&ByteString>,
    idempotency_key: &str,
) -> v1::CompareAndSetRequest {
    v1::CompareAndSetRequest {
        key: key.to_owned().into(),
        expected: Some(match expected {
            Expected::Absent => cas::Expected::ExpectedAbsent(true),
            Expected::Value(value) => cas::Expected::ExpectedValue(value.0.clone()),
            Expected::Version(version) => cas::Expected::ExpectedVersion(*version),
        }),
        write: Some(new.map_or(cas::Write::Delete(true), |new| cas::Write::Value(new.0.clone()))),
        ttl_ms: 0,
        idempotency_key: idempotency_key.to_owned(),
    }
}

fn op_request(key: &str, action: &Action, idempotency_key: &str) -> Request {
    let key = Bytes::from(key.to_owned());
    let idempotency_key = idempotency_key.to_owned();
    match action.clone() {
        Action::Get => Request::Get(v1::GetRequest { key, stale: false }),
        Action::Put { value } => {
            Request::Put(v1::PutRequest { key, value: value.0, ttl_ms: 0, idempotency_key })
        }
        Action::Append { value } => {
            Request::Append(v1::AppendRequest { key, value: value.0, idempotency_key })
        }
        Action::Delete => Request::Delete(v1::DeleteRequest { key, idempotency_key }),
        Action::Increment { delta } => {
            Request::Increment(v1::IncrementRequest { key, delta: Some(delta), ttl_ms: 0, idempotency_key })
        }
        Action::Expire { ttl_ms } => {
            let change = match ttl_ms {
                0 => expire_request::Change::Clear(true),
                _ => expire_request::Change::TtlMs(ttl_ms),
            };
            Request::Expire(v1::ExpireRequest { key, change: Some(change), idempotency_key })
        }
        Action::Swap { .. } => unreachable!("a swap has its own request"),
    }
}

fn op_reply(response: Response) -> OpReply {
    match response {
        Response::Get(get) => reply(get.version, get.found.then_some(get.value)),
        Response::Put(put) => reply(put.version, None),
        Response::Append(append) => reply(append.version, None),
        Response::Delete(delete) => OpReply { done: delete.found, ..reply(delete.version, None) },
        Response::Increment(sum) => reply(sum.version, Some(sum.value.to_string().into())),
        Response::Expire(expire) => OpReply { done: expire.found, ..reply(expire.version, None) },
    }
}

/// The gateway names no group or config, and no version for an absent key or a failed comparison.
pub(crate) fn reply(version: u64, value: Option<Bytes>) -> OpReply {
    let version = (version != 0).then_some(version);
    OpReply { value: value.map(ByteString), done: true, version, ..OpReply::default() }
}
