//! Executes operations and transactions through the HTTP API, with `hyper`.
//!
//! Only operations whose responses carry a version are sent, so that the `version` checker can decide their
//! keys. Every error response but 504 counts as not applied, so the checkers test that claim.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, ByteString, Expected, OpReply};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::http::request::Builder;
use hyper::{Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::gateway::reply;
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};

/// How long an unused connection stays open. It is below the node's limit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The HTTP ports of a cluster, and a pool of connections to them.
#[derive(Debug)]
pub struct HttpTarget {
    addresses: Vec<String>,
    client: Client<HttpConnector, Full<Bytes>>,
    counts: Mutex<BTreeMap<String, u64>>,
}

impl HttpTarget {
    /// Creates a target from the `ip:port` of each node.
    pub fn new(addresses: Vec<String>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        Self { addresses, client: builder.build(connector), counts: Mutex::default() }
    }

    /// Returns the numbers of acknowledged requests by method and route, such as `POST append`.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.counts.lock().clone()
    }

    /// Returns the Prometheus metrics of the node at index `node`, or `None` if the request fails.
    pub async fn metrics(&self, node: usize) -> Option<Bytes> {
        let uri = format!("http://{}/metrics", self.addresses.get(node)?).parse().ok()?;
        Some(self.client.get(uri).await.ok()?.into_body().collect().await.ok()?.to_bytes())
    }

    /// Calls the node at index `node`, modulo their number. Returns `None` without a call if the action has
    /// no suitable request. A failure has the form of the gRPC gateway's.
    pub(crate) async fn send(
        &self,
        node: usize,
        (key, action): &KeyAction,
        idempotency_key: &str,
        limit: Duration,
    ) -> Result<Option<OpReply>, Status> {
        let mut request = new_request(idempotency_key, limit);
        let mut query = String::new();
        let (method, route, body) = match action {
            Action::Get => ("GET", "kv", Bytes::new()),
            Action::Put { value } => ("PUT", "kv", value.0.clone()),
            Action::Append { value } => ("POST", "append", value.0.clone()),
            Action::Increment { delta } => {
                query = format!("?delta={delta}");
                ("POST", "increment", Bytes::new())
            }
            Action::Swap { expected: Expected::Absent, new: Some(value) } => {
                request = request.header("if-none-match", "*");
                ("PUT", "kv", value.0.clone())
            }
            Action::Swap { expected: Expected::Version(version), new: Some(value) } => {
                request = request.header("if-match", format!("\"{version}\""));
                ("PUT", "kv", value.0.clone())
            }
            Action::Swap { .. } | Action::Delete | Action::Expire { .. } => return Ok(None),
        };
        let response =
            self.call(node, request.method(method), &format!("{route}/{key}{query}"), body).await?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|error| unknown(&error))?.to_bytes();
        let etag = head.headers.get("etag").and_then(|tag| tag.to_str().ok()?.trim_matches('"').parse().ok());
        let reply = to_reply(method, head.status.as_u16(), etag, body)?;
        *self.counts.lock().entry(format!("{method} {route}")).or_default() += 1;
        Ok(Some(reply))
    }

    /// Like [`Self::send`], for a transaction.
    pub(crate) async fn txn(
        &self,
        node: usize,
        txn: &TxnRequest,
        idempotency_key: &str,
        limit: Duration,
    ) -> Result<TxnReply, Status> {
        let request = new_request(idempotency_key, limit).method("POST");
        let response = self.call(node, request, "txn", txn_json(txn).to_string().into()).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.map_err(|error| unknown(&error))?.to_bytes();
        if status != 200 {
            return Err(failure(status, &body));
        }
        let json: Value = serde_json::from_slice(&body).expect("a JSON response");
        let succeeded = json["succeeded"].as_bool().expect("the branch that ran");
        let results = json["results"].as_array().expect("a list of results");
        let replies = txn.branch(succeeded).iter().zip(results).map(|((_, action), result)| OpReply {
            done: *action == Action::Get || result["found"].as_bool().unwrap_or(true),
            ..json_reply(result)
        });
        *self.counts.lock().entry("POST txn".to_owned()).or_default() += 1;
        Ok(TxnReply { succeeded, replies: replies.collect(), counter: None })
    }

    /// Sends `request` to `/v1/{path}`, and returns the response as soon as its headers have arrived.
    pub(crate) async fn call(
        &self,
        node: usize,
        request: Builder,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, Status> {
        let address = &self.addresses[node % self.addresses.len()];
        let request = request.uri(format!("http://{address}/v1/{path}"));
        let request = request.body(Full::new(body)).expect("the workload's keys need no escaping");
        self.client.request(request).await.map_err(|error| unknown(&error))
    }
}

fn new_request(idempotency_key: &str, limit: Duration) -> Builder {
    let request = Request::builder().header("request-timeout", format!("{}ms", limit.as_millis().max(1)));
    if idempotency_key.is_empty() { request } else { request.header("idempotency-key", idempotency_key) }
}

fn txn_json(txn: &TxnRequest) -> Value {
    let text = |value: &ByteString| String::from_utf8(value.bytes().to_vec()).expect("the values are text");
    let compare = |(key, expected): &(String, Expected)| match expected {
        Expected::Absent => json!({ "key": key, "exists": false }),
        Expected::Value(value) => json!({ "key": key, "value": text(value) }),
        Expected::Version(version) => json!({ "key": key, "version": version }),
    };
    let operation = |(key, action): &KeyAction| match action {
        Action::Get => json!({ "op": "get", "key": key }),
        Action::Put { value } => json!({ "op": "put", "key": key, "value": text(value) }),
        Action::Append { value } => json!({ "op": "append", "key": key, "value": text(value) }),
        Action::Delete => json!({ "op": "delete", "key": key }),
        Action::Increment { delta } => json!({ "op": "increment", "key": key, "delta": delta }),
        Action::Expire { ttl_ms: 0 } => json!({ "op": "persist", "key": key }),
        Action::Expire { ttl_ms } => json!({ "op": "expire", "key": key, "ttl_ms": ttl_ms }),
        Action::Swap { .. } => unreachable!("a transaction has comparisons instead of swaps"),
    };
    let compares: Value = txn.compares.iter().map(compare).collect();
    let then: Value = txn.then.iter().map(operation).collect();
    let otherwise: Value = txn.otherwise.iter().map(operation).collect();
    json!({ "compares": compares, "then": then, "else": otherwise })
}

fn to_reply(method: &str, status: u16, etag: Option<u64>, body: Bytes) -> Result<OpReply, Status> {
    match (method, status) {
        ("GET", 200) => Ok(reply(etag.expect("an ETag"), Some(body))),
        ("GET", 404) => Ok(reply(0, None)),
        ("PUT", 201 | 204) => Ok(reply(etag.expect("an ETag"), None)),
        ("PUT", 412) => Ok(OpReply::default()),
        ("POST", 200) => Ok(json_reply(&serde_json::from_slice::<Value>(&body).expect("a JSON response"))),
        _ => Err(failure(status, &body)),
    }
}

fn json_reply(json: &Value) -> OpReply {
    let value = json["value"].as_str().map(|value| Bytes::from(value.to_owned()));
    reply(json["version"].as_u64().expect("a version"), value)
}

fn failure(status: u16, body: &[u8]) -> Status {
    let text = format!("{status} {}", String::from_utf8_lossy(body));
    assert!(!matches!(status, 403..=405 | 422), "a valid request got the HTTP response {text}");
    let mut failure = unknown(&text);
    if status != 504 {
        failure.metadata_mut().insert("flotilla-outcome", MetadataValue::from_static("not-applied"));
    }
    failure
}

fn unknown(error: &impl std::fmt::Display) -> Status {
    Status::unknown(format!("HTTP: {error}"))
}
