//! The etcd adapter, which calls etcd's gRPC API through tonic. It uses etcd's default reads, which are
//! linearizable.
//!
//! The messages have the names and tags of etcd's `rpc.proto`, `kv.proto` and `v3lock.proto`, and only the
//! fields that the benchmark uses.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::{Store, StoreError};

/// The most puts in a transaction, which is etcd's default for `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;
/// The most bytes of values in a transaction. etcd rejects requests above 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;

#[derive(Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    request_put: Option<PutRequest>,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

#[derive(Message)]
struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

#[derive(Message)]
struct UnlockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// A connection to one member.
#[derive(Clone)]
pub struct EtcdStore(Box<Grpc<Channel>>);

/// Connects to the leader, or to any reachable member if no leader is found. The leader is etcd's best case,
/// because followers forward requests to it.
pub(super) async fn open(endpoints: &[String], timeout: Duration) -> Result<EtcdStore, String> {
    let mut follower = None;
    let mut last_error = "no endpoint is given".to_owned();
    for address in endpoints {
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
        let channel = endpoint.timeout(timeout).connect_timeout(timeout).connect_lazy();
        let mut member = EtcdStore(Box::new(Grpc::new(channel)));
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

impl EtcdStore {
    /// Makes a unary call. The message type `()` has no fields, and ignores those of a response.
    async fn call<R: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        request: impl Message + 'static,
    ) -> Result<R, StoreError> {
        self.0.ready().await.map_err(to_store_error)?;
        let path = PathAndQuery::from_static(method);
        let response = self.0.unary(tonic::Request::new(request), path, ProstCodec::default()).await;
        response.map(tonic::Response::into_inner).map_err(to_store_error)
    }

    async fn is_leader(&mut self) -> Result<bool, StoreError> {
        let status: StatusResponse = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }

    async fn range(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>, StoreError> {
        let response: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs)
    }

    pub(super) async fn grant_lease(&mut self, ttl: Duration) -> Result<i64, StoreError> {
        let request = LeaseGrantRequest { ttl: ttl.as_secs().cast_signed() };
        let response: LeaseGrantResponse = self.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(response.id)
    }

    pub(super) async fn with_lock(
        &mut self,
        name: Bytes,
        lease: i64,
        work: impl Future<Output = ()>,
    ) -> Result<(), StoreError> {
        let LockResponse { key } = self.call("/v3lockpb.Lock/Lock", LockRequest { name, lease }).await?;
        work.await;
        self.call("/v3lockpb.Lock/Unlock", UnlockRequest { key }).await
    }
}

impl Store for EtcdStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        self.call("/etcdserverpb.KV/Put", PutRequest { key, value }).await
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let value_bytes = rows.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        for chunk in rows.chunks((TXN_BYTES_MAX / value_bytes.max(1)).clamp(1, TXN_OPS_MAX)) {
            self.txn(chunk.to_vec()).await?;
        }
        Ok(())
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let put = |(key, value)| RequestOp { request_put: Some(PutRequest { key, value }) };
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success: rows.into_iter().map(put).collect() }).await
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let mut found = self.range(RangeRequest { key, ..RangeRequest::default() }).await?;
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
        let request = RangeRequest { key: start, range_end: end, limit };
        Ok(self.range(request).await?.into_iter().map(|row| (row.key, row.value)).collect())
    }
}
