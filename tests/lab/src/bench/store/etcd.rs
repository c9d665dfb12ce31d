//! The etcd adapter, which calls the gRPC API of etcd, or of Flotilla's etcd port. It uses etcd's default
//! reads, which are linearizable.

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Credentials;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_etcd_messages::lock::{LockRequest, LockResponse, UnlockRequest};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::compare::{CompareTarget, TargetUnion};
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use flotilla_etcd_messages::rpc::{
    AuthenticateRequest, AuthenticateResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp,
    StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, request_op,
    response_op,
};
use futures::stream::{self, StreamExt};
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic_prost::ProstCodec;

use super::{EventCounts, Store, StoreError, Watched};

/// The most puts in a transaction, which is etcd's default for `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;
/// The most bytes of values in a transaction. etcd rejects requests above 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;

/// etcd's `AuthUserAddRequest`, whose text is a password, or its `AuthUserGrantRoleRequest`, whose text is a
/// role. Flotilla has its own users, and therefore lacks these messages.
#[derive(Message)]
struct AuthRequest {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(string, tag = "2")]
    text: String,
}

/// A connection to one member.
#[derive(Clone)]
pub struct EtcdStore {
    grpc: Box<Grpc<GrpcService>>,
    token: Option<AsciiMetadataValue>,
    timeout: Duration,
}

/// Connects to the leader, or to any reachable member if no leader is found. The leader is etcd's best case,
/// because followers forward requests to it.
pub(super) async fn open(endpoints: &[String], timeout: Duration) -> Result<EtcdStore, String> {
    let mut follower = None;
    let mut last_error = "no endpoint is given".to_owned();
    for address in endpoints {
        let mut member =
            EtcdStore::connect(address, &Credentials::default(), timeout).map_err(|error| error.message)?;
        match member.is_leader().await {
            Ok(true) => return Ok(member),
            Ok(false) => follower = Some(member),
            Err(error) => last_error = error.message,
        }
    }
    follower.ok_or(last_error)
}

/// Treats every error as indeterminate, because etcd's errors do not say whether a write was applied.
fn to_store_error(error: impl Into<anyhow::Error>) -> StoreError {
    StoreError { is_indeterminate: true, message: format!("{:#}", error.into()) }
}

fn range(key: Bytes, range_end: Bytes) -> RangeRequest {
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

fn get_op(key: Bytes) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(range(key, Bytes::new()))) }
}

fn put_op((key, value): (Bytes, Bytes)) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put(key, value))) }
}

/// Returns the key that a get of a transaction has found.
fn found(op: ResponseOp) -> Option<KeyValue> {
    let Some(response_op::Response::ResponseRange(mut range)) = op.response else { return None };
    range.kvs.pop()
}

impl EtcdStore {
    /// Returns a connection that opens on first use, with the HTTP/2 settings of the gateway's adapter.
    pub fn connect(address: &str, credentials: &Credentials, timeout: Duration) -> Result<Self, StoreError> {
        // etcd takes its token without the scheme `Bearer`.
        let token = credentials.token.as_ref().map(|token| token.secret().parse()).transpose();
        let environment = Credentials { tls: credentials.tls.clone(), token: None }.environment();
        let service =
            environment.network.connect(address, ConnectionClass::Client).map_err(to_store_error)?;
        let grpc = Box::new(Grpc::new(service).max_decoding_message_size(usize::MAX));
        Ok(Self { grpc, token: token.map_err(to_store_error)?, timeout })
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Makes a unary call. The message type `()` has no fields, and ignores those of a response.
    async fn call<R: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<R, StoreError> {
        self.grpc.ready().await.map_err(to_store_error)?;
        let mut request = self.request(message);
        request.set_timeout(self.timeout);
        let response =
            self.grpc.unary(request, PathAndQuery::from_static(method), ProstCodec::default()).await;
        response.map(tonic::Response::into_inner).map_err(to_store_error)
    }

    /// Creates the user `root`, makes the cluster require a token, and returns one.
    pub async fn enable_authentication(&mut self) -> Result<String, StoreError> {
        let password = rand::random::<u128>().to_string();
        let root = |text: &str| AuthRequest { user: "root".to_owned(), text: text.to_owned() };
        self.call::<()>("/etcdserverpb.Auth/UserAdd", root(&password)).await?;
        self.call::<()>("/etcdserverpb.Auth/UserGrantRole", root("root")).await?;
        self.call::<()>("/etcdserverpb.Auth/AuthEnable", ()).await?;
        let request = AuthenticateRequest { name: "root".to_owned(), password };
        let AuthenticateResponse { token, .. } =
            self.call("/etcdserverpb.Auth/Authenticate", request).await?;
        Ok(token)
    }

    /// Returns whether this member is the leader.
    pub async fn is_leader(&mut self) -> Result<bool, StoreError> {
        let status: StatusResponse = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }

    async fn range(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, StoreError> {
        let response: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs)
    }

    pub(super) async fn grant_lease(&mut self, ttl: Duration) -> Result<i64, StoreError> {
        let request = LeaseGrantRequest { ttl: ttl.as_secs().cast_signed(), id: 0 };
        let response: LeaseGrantResponse = self.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(response.id)
    }

    pub(super) async fn lock_and_unlock(&mut self, name: Bytes, lease: i64) -> Result<(), StoreError> {
        let LockResponse { key, .. } = self.call("/v3lockpb.Lock/Lock", LockRequest { name, lease }).await?;
        self.call("/v3lockpb.Lock/Unlock", UnlockRequest { key }).await
    }

    pub(super) async fn put_with_ttl(
        &mut self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
    ) -> Result<(), StoreError> {
        let lease = self.grant_lease(ttl).await?;
        self.call("/etcdserverpb.KV/Put", PutRequest { lease, ..put(key, value) }).await
    }

    pub(super) async fn get_all(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>, StoreError> {
        let request = TxnRequest { success: keys.into_iter().map(get_op).collect(), ..TxnRequest::default() };
        let TxnResponse { responses, .. } = self.call("/etcdserverpb.KV/Txn", request).await?;
        Ok(responses.into_iter().filter_map(found).map(|row| row.value).collect())
    }

    /// Replaces a value as Kubernetes does: by a transaction that compares the key's `revision`, and returns
    /// the key for another attempt if that is outdated. Returns the new revision.
    pub async fn update(&mut self, key: Bytes, value: Bytes, mut revision: i64) -> Result<i64, StoreError> {
        loop {
            let unchanged = Compare {
                key: key.clone(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let request = TxnRequest {
                compare: vec![unchanged],
                success: vec![put_op((key.clone(), value.clone()))],
                failure: vec![get_op(key.clone())],
            };
            let response: TxnResponse = self.call("/etcdserverpb.KV/Txn", request).await?;
            if response.succeeded {
                return Ok(response.header.unwrap_or_default().revision);
            }
            revision = response.responses.into_iter().find_map(found).map_or(0, |row| row.mod_revision);
        }
    }

    pub(super) async fn count(&mut self, prefix: Bytes, end: Bytes) -> Result<u64, StoreError> {
        let request = RangeRequest { count_only: true, ..range(prefix, end) };
        Ok(self.call::<RangeResponse>("/etcdserverpb.KV/Range", request).await?.count.cast_unsigned())
    }

    pub(super) async fn delete_prefix(&mut self, prefix: Bytes, end: Bytes) -> Result<u64, StoreError> {
        let request = DeleteRangeRequest { key: prefix, range_end: end, prev_kv: false };
        let response: DeleteRangeResponse = self.call("/etcdserverpb.KV/DeleteRange", request).await?;
        Ok(response.deleted.cast_unsigned())
    }

    pub(super) async fn watch(&mut self, keys: Watched) -> Result<EventCounts, StoreError> {
        let (key, range_end) = match keys {
            Watched::Key(key) => (key, Bytes::new()),
            Watched::Prefix(prefix, end) => (prefix, end),
        };
        let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        self.grpc.ready().await.map_err(to_store_error)?;
        let request = self.request(stream::iter([WatchRequest { request_union }]));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let mut responses =
            self.grpc.streaming(request, path, codec).await.map_err(to_store_error)?.into_inner();
        match responses.message().await.map_err(to_store_error)? {
            Some(WatchResponse { created: true, canceled: false, .. }) => {
                Ok(responses.map(|response| Ok(response.map_err(to_store_error)?.events.len())).boxed())
            }
            _ => Err(StoreError::unexpected("the watch was not created")),
        }
    }

    pub(super) async fn list_and_watch(&mut self, prefix: Bytes, end: Bytes) -> Result<usize, StoreError> {
        let listed = self.range(range(prefix.clone(), end.clone())).await?.len();
        self.watch(Watched::Prefix(prefix, end)).await.map(|_| listed)
    }
}

impl Store for EtcdStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        self.call("/etcdserverpb.KV/Put", put(key, value)).await
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let value_bytes = rows.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        for chunk in rows.chunks((TXN_BYTES_MAX / value_bytes.max(1)).clamp(1, TXN_OPS_MAX)) {
            self.txn(chunk.to_vec()).await?;
        }
        Ok(())
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let request = TxnRequest { success: rows.into_iter().map(put_op).collect(), ..TxnRequest::default() };
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let mut found = self.range(range(key, Bytes::new())).await?;
        Ok(found.pop().map(|row| row.value))
    }

    async fn append(&mut self, _: Bytes, _: Bytes) -> Result<(), StoreError> {
        Err(StoreError { is_indeterminate: false, message: "etcd does not support append".to_owned() })
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let limit = i64::try_from(rows).unwrap_or(i64::MAX);
        // Rows arrive in key order. With an explicit sort order, etcd would read the whole range first.
        let request = RangeRequest { limit, ..range(start, end) };
        Ok(self.range(request).await?.into_iter().map(|row| (row.key, row.value)).collect())
    }
}
