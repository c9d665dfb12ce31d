//! Executes operations on one key through the HTTP API, with `hyper`.
//!
//! Only operations whose responses carry a version are sent, so that the `version` checker can decide their
//! keys. Every error response but 504 counts as not applied, so the checkers test that claim.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, Expected, OpReply};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde_json::Value;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::gateway::reply;
use crate::redis::lock;
use crate::txn_request::KeyAction;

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
        lock(&self.counts).clone()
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
        let timeout = format!("{}ms", limit.as_millis().max(1));
        let mut request = Request::builder().header("request-timeout", timeout);
        if !idempotency_key.is_empty() {
            request = request.header("idempotency-key", idempotency_key);
        }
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
        let address = &self.addresses[node % self.addresses.len()];
        let request = request.method(method).uri(format!("http://{address}/v1/{route}/{key}{query}"));
        let request = request.body(Full::new(body)).expect("the workload's keys need no escaping");
        let response = self.client.request(request).await.map_err(|error| unknown(&error))?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|error| unknown(&error))?.to_bytes();
        let etag = head.headers.get("etag").and_then(|tag| tag.to_str().ok()?.trim_matches('"').parse().ok());
        let reply = to_reply(method, head.status.as_u16(), etag, body)?;
        *lock(&self.counts).entry(format!("{method} {route}")).or_default() += 1;
        Ok(Some(reply))
    }
}

fn to_reply(method: &str, status: u16, etag: Option<u64>, body: Bytes) -> Result<OpReply, Status> {
    match (method, status) {
        ("GET", 200) => Ok(reply(etag.expect("an ETag"), Some(body))),
        ("GET", 404) => Ok(reply(0, None)),
        ("PUT", 201 | 204) => Ok(reply(etag.expect("an ETag"), None)),
        ("PUT", 412) => Ok(OpReply::default()),
        ("POST", 200) => {
            let json: Value = serde_json::from_slice(&body).expect("a JSON response");
            let sum = json["value"].as_str().map(|sum| Bytes::from(sum.to_owned()));
            Ok(reply(json["version"].as_u64().expect("a version"), sum))
        }
        (_, 403..=405 | 422) => panic!("a valid {method} got the HTTP response {status} {body:?}"),
        _ => {
            let mut failure = unknown(&format!("{status} {}", String::from_utf8_lossy(&body)));
            if status != 504 {
                failure.metadata_mut().insert("flotilla-outcome", MetadataValue::from_static("not-applied"));
            }
            Err(failure)
        }
    }
}

fn unknown(error: &impl std::fmt::Display) -> Status {
    Status::unknown(format!("HTTP: {error}"))
}
