//! The gateway's gRPC service `flotilla.v1.Kv`, called through its generated stub and with grpcurl.

mod clients;
mod interop;
mod lifecycle;
mod operations;
mod permissions;
mod prefix;
mod watch;

use bytes::Bytes;
use flotilla_env::net::GrpcService;
use flotilla_proto::v1::compare::Expected;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::{self, ErrorReason};
use tonic::{Response, Status};

type Kv = KvClient<GrpcService>;

fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned().into(), stale: false }
}

fn put(key: &str, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

/// Returns a transaction with one comparison.
fn txn(key: &str, expected: Expected, then: Vec<Request>, otherwise: Vec<Request>) -> v1::TxnRequest {
    let compares = vec![v1::Compare { key: key.to_owned().into(), expected: Some(expected) }];
    let [then_ops, else_ops] = [then, otherwise]
        .map(|ops| ops.into_iter().map(|request| v1::Operation { request: Some(request) }).collect());
    v1::TxnRequest { compares, then_ops, else_ops, ..Default::default() }
}

fn lock(name: &str, holder: &str, wait_ms: u64) -> v1::LockRequest {
    v1::LockRequest { key: name.to_owned().into(), holder: holder.to_owned(), ttl_ms: 3_600_000, wait_ms }
}

#[track_caller]
fn ok<T>(result: Result<Response<T>, Status>) -> T {
    result.expect("the call succeeds").into_inner()
}

/// Asserts that a call failed for `reason`, and says that it had no effect. Returns its message.
#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<Response<T>, Status>, reason: ErrorReason) -> String {
    let status = result.expect_err("the call fails");
    let found =
        ["flotilla-reason", "flotilla-outcome"].map(|name| status.metadata().get(name)?.to_str().ok());
    assert_eq!(found, [Some(reason.as_str_name()), Some("not-applied")], "{status:?}");
    status.message().to_owned()
}
