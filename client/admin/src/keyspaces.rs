//! Creates, lists, changes and deletes the keyspaces of the etcd API.
//!
//! Every node serves `flotilla.etcd.v1.KeyspaceService` on its gRPC port, and routes a request to the
//! keyspace's shard. [`Keyspaces`] therefore only has to find a node that answers.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_client::{AdminCode, Bytes, Client, ClientError, ClusterId, EndpointError, EndpointErrorKind};
use flotilla_env::net::ConnectionClass;
use flotilla_env::{Backoff, Environment};
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{
    CallRequest, CreateRequest, DeleteRequest, Empty, Keyspace, ListRequest, ListResponse, Request, Response,
    response,
};
use flotilla_proto::REASON_METADATA;
use flotilla_proto::identity::with_identity;
use flotilla_proto::v1::ErrorReason;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use prost::Message;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

const LIST: &str = "/flotilla.etcd.v1.KeyspaceService/List";
const READ: &str = "/flotilla.etcd.v1.KeyspaceService/Read";
const WRITE: &str = "/flotilla.etcd.v1.KeyspaceService/Write";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// A client of the keyspace service. Its clones share the choice of the node.
///
/// # Common errors
/// * [`ClientError::Admin`] if a node has refused the request, for example before cluster version 3.
/// * [`ClientError::Denied`] if the caller is not an admin.
/// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if nothing has changed within the timeout.
/// * [`ClientError::Unknown`] if a write may have been applied, or may still be.
#[derive(Clone)]
pub struct Keyspaces {
    env: Environment,
    addresses: Arc<[String]>,
    cluster: ClusterId,
    timeout: Duration,
    /// The index in `addresses` of the node that answered last.
    preferred: Arc<AtomicUsize>,
}

/// What a call may do after an attempt whose outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Read,
    IdempotentWrite,
    Write,
}

impl Keyspaces {
    /// Returns a client with the environment and the timeout of `client`. It tries that client's endpoints,
    /// and then the other nodes of its registry.
    pub fn of(client: &Client) -> Self {
        Self {
            env: client.admin().environment().clone(),
            addresses: client.endpoints().into(),
            cluster: client.cluster(),
            timeout: client.timeout(),
            preferred: Arc::default(),
        }
    }

    /// Returns this client with another timeout for each call.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns all keyspaces, ordered by name. The list is not a point-in-time read.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors). Each page has its own timeout.
    pub async fn list(&self) -> Result<Vec<Keyspace>, ClientError> {
        let mut keyspaces = BTreeMap::new();
        let mut cursor = Bytes::new();
        loop {
            let page: ListResponse =
                self.call(LIST, ListRequest { cursor }, Effect::Read, "the list of keyspaces").await?;
            keyspaces.extend(page.keyspaces.into_iter().map(|keyspace| (keyspace.name.clone(), keyspace)));
            cursor = page.cursor;
            if cursor.is_empty() {
                return Ok(keyspaces.into_values().collect());
            }
        }
    }

    /// Runs a request that changes nothing. A `Failure` is part of the response.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors).
    pub async fn read(&self, name: &str, request: Request) -> Result<Response, ClientError> {
        let request = CallRequest { name: name.to_owned(), request: Some(request) };
        self.call(READ, request, Effect::Read, &format!("the read of keyspace {name}")).await
    }

    /// Runs a request that changes the keyspace. A `Failure` is part of the response.
    ///
    /// After an attempt without a reply, only a request that names the keyspace's id is sent again: `delete`,
    /// `import` and `finish_import`. Any other reaches at most one node, whose write id covers all retries.
    /// Otherwise a paused node could apply its copy after this call has succeeded, and undo a later write.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors).
    pub async fn write(&self, name: &str, request: Request) -> Result<Response, ClientError> {
        let effect = match request.kind {
            Some(Kind::Delete(_) | Kind::Import(_) | Kind::FinishImport(_)) => Effect::IdempotentWrite,
            _ => {
                // The only attempt goes to the node that answers this read.
                self.describe(name).await?;
                Effect::Write
            }
        };
        let request = CallRequest { name: name.to_owned(), request: Some(request) };
        self.call(WRITE, request, effect, &format!("the write to keyspace {name}")).await
    }

    /// Returns the state of a keyspace, also while it is importing, or `None` if it does not exist.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors).
    pub async fn describe(&self, name: &str) -> Result<Option<Keyspace>, ClientError> {
        let response =
            self.read(name, Request { kind: Some(Kind::Describe(Empty {})), is_copy: true }).await?;
        Ok(response.keyspace.map(|keyspace| Keyspace { name: name.to_owned(), ..keyspace }))
    }

    /// Creates a keyspace with `options` and a new generation. If the name is taken, the response has a
    /// `Failure`.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors).
    pub async fn create(&self, name: &str, options: CreateRequest) -> Result<Response, ClientError> {
        self.write(name, Request::create(options, || self.env.random.next_u64())).await
    }

    /// Deletes the keyspace with all its data, if it has the id `id`. After this call, no keyspace has it.
    ///
    /// # Errors
    /// See the [common errors](Self#common-errors).
    pub async fn delete(&self, name: &str, id: u64) -> Result<(), ClientError> {
        let request = Request { kind: Some(Kind::Delete(DeleteRequest { id })), is_copy: true };
        match self.write(name, request).await? {
            Response { keyspace: Some(keyspace), kind: Some(response::Kind::Failure(failure)) }
                if keyspace.id == id =>
            {
                let reason = format!("{} {}", failure.reason().as_str_name(), failure.message);
                Err(refusal(
                    AdminCode::Refused,
                    format!("keyspace {name} was not deleted: {}", reason.trim()),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Sends `request` to one node after another, until one answers or the timeout has passed.
    async fn call<M: Message + Clone + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: M,
        effect: Effect,
        operation: &str,
    ) -> Result<R, ClientError> {
        let started = Instant::now();
        let remaining = || self.timeout.saturating_sub(started.elapsed());
        let mut backoff = BACKOFF;
        let mut failures = BTreeMap::new();
        let mut is_unknown = false;
        let mut last_answer = None;
        let first = self.preferred.load(Ordering::Relaxed);
        for (attempt, index) in (0..self.addresses.len()).cycle().skip(first).enumerate() {
            if attempt > 0 && attempt % self.addresses.len() == 0 {
                tokio::time::sleep(backoff.next_delay(&*self.env.random).min(remaining())).await;
            }
            if remaining().is_zero() || (is_unknown && effect == Effect::Write) {
                break;
            }
            // A node that hangs must leave time for another.
            let has_other = self.addresses.len() > 1 && effect != Effect::Write;
            let timeout = if has_other { remaining().min(self.timeout / 2) } else { remaining() };
            let address = &self.addresses[index];
            let status = match self.attempt(address, path, request.clone(), timeout).await {
                Ok(response) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(status) => status,
            };
            let failure = EndpointError::from_status(address, &status);
            let reason = reason(&status);
            match final_error(&failure, &status) {
                Some(error) if !is_unknown => return Err(error),
                Some(_) => {
                    last_answer = Some(failure.to_string());
                    break;
                }
                None => {}
            }
            let had_no_effect = !failure.sent || reason.is_some_and(|it| it != ErrorReason::OutcomeUnknown);
            is_unknown |= effect != Effect::Read && !had_no_effect;
            if reason.is_some() || (failure.kind != EndpointErrorKind::Unreachable && last_answer.is_none()) {
                last_answer = Some(failure.to_string());
            }
            failures.insert(index, failure);
        }
        let operation = operation.to_owned();
        let after = started.elapsed();
        Err(match last_answer {
            Some(last_error) if is_unknown => ClientError::Unknown { operation, after, last_error },
            Some(last_error) => ClientError::Timeout { operation, after, last_error, no_quorum: false },
            None => {
                let tried = failures.into_values().collect();
                ClientError::Unreachable { after, tried, gid: None, answering_endpoint: None }
            }
        })
    }

    async fn attempt<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        address: &str,
        path: &'static str,
        request: M,
        timeout: Duration,
    ) -> Result<R, Status> {
        let call = async {
            let service = self.env.network.connect(address, ConnectionClass::Client);
            let service = service.map_err(|error| Status::from_error(error.into()))?;
            let mut client = Grpc::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.ready().await.map_err(|error| Status::from_error(error.into()))?;
            let mut request = with_identity(request, Some(self.cluster));
            // The node's own reply says more than a timeout here, so it must come first.
            request.set_timeout(timeout * 9 / 10);
            let response = client.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
            Ok(response.await?.into_inner())
        };
        let response = tokio::time::timeout(timeout, Box::pin(call)).await;
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
    }
}

/// Returns the reason that a node's gateway has given for `status`.
fn reason(status: &Status) -> Option<ErrorReason> {
    ErrorReason::from_str_name(status.metadata().get(REASON_METADATA)?.to_str().ok()?)
}

/// Returns the error for the caller, unless another attempt may succeed.
fn final_error(failure: &EndpointError, status: &Status) -> Option<ClientError> {
    let endpoint = failure.endpoint.to_string();
    let detail = failure.detail.clone();
    match (failure.kind, status.code()) {
        (EndpointErrorKind::Denied, _) | (_, Code::PermissionDenied | Code::Unauthenticated) => {
            Some(ClientError::Denied { endpoint, detail })
        }
        _ if status.source().is_some() => None,
        (EndpointErrorKind::WrongCluster | EndpointErrorKind::PeerPort, _) => None,
        (_, Code::InvalidArgument | Code::OutOfRange) => Some(refusal(AdminCode::Invalid, detail)),
        (_, Code::FailedPrecondition) => Some(refusal(AdminCode::Refused, detail)),
        (_, Code::Unimplemented) => Some(refusal(
            AdminCode::Refused,
            format!("{endpoint} has no etcd API: upgrade all nodes, and then run `flotilla ctl finalize`"),
        )),
        _ => None,
    }
}

fn refusal(code: AdminCode, message: String) -> ClientError {
    ClientError::Admin { code, message }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};
    use std::task::{Context, Poll};

    use flotilla_env::net::{CallError, GrpcService, Network, NetworkError};
    use flotilla_etcd_messages::keyspace::SetQuotaRequest;
    use parking_lot::Mutex;
    use tonic::body::Body;
    use tonic::codegen::{Service, http};

    use super::*;

    /// Records the calls to three nodes. Node `a` times out, `b` answers only reads, and `c` all calls.
    #[derive(Clone, Default)]
    struct Nodes {
        address: String,
        calls: Arc<Mutex<Vec<String>>>,
    }

    impl Network for Nodes {
        fn connect(&self, address: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
            Ok(GrpcService::new(Self { address: address.to_owned(), calls: self.calls.clone() }))
        }
    }

    impl Service<http::Request<Body>> for Nodes {
        type Response = http::Response<Body>;
        type Error = CallError;
        type Future = Ready<Result<Self::Response, CallError>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), CallError>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            let method = if request.uri().path() == READ { "read" } else { "write" };
            self.calls.lock().push(format!("{method} {}", self.address));
            let empty_message = Body::new("\0".repeat(5));
            ready(Ok(match (self.address.as_str(), method) {
                ("c", _) | ("b", "read") => Status::ok("").into_http::<Body>().map(|_| empty_message),
                _ => Status::deadline_exceeded("the node is paused").into_http(),
            }))
        }
    }

    #[tokio::test]
    async fn write_that_could_undo_a_later_one_reaches_only_one_node() {
        let nodes = Nodes::default();
        let keyspaces = Keyspaces {
            env: Environment { network: Arc::new(nodes.clone()), ..Environment::real() },
            addresses: ["a", "b", "c"].map(String::from).into(),
            cluster: ClusterId(1),
            timeout: Duration::from_secs(120),
            preferred: Arc::default(),
        };
        let calls = || std::mem::take(&mut *nodes.calls.lock());

        let created = keyspaces.create("shop", CreateRequest::default()).await;
        assert!(matches!(created, Err(ClientError::Unknown { .. })), "{created:?}");
        assert_eq!(calls(), ["read a", "read b", "write b"]);
        let kind = Some(Kind::SetQuota(SetQuotaRequest { quota_bytes: 1 }));
        let changed = keyspaces.write("shop", Request { kind, is_copy: true }).await;
        assert!(matches!(changed, Err(ClientError::Unknown { .. })), "{changed:?}");
        assert_eq!(calls(), ["read b", "write b"]);
        keyspaces.delete("shop", 1).await.expect("a deletion names its id, and so is repeated");
        assert_eq!(calls(), ["write b", "write c"]);
    }
}
