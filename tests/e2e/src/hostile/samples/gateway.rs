//! The requests of the gateway's service.

use bytes::Bytes;
use flotilla_proto::v1::{self, compare_and_set_request as cas, expire_request, operation};

use super::{SampleRequest, UNUSED_ID, sample};

pub fn requests() -> Vec<SampleRequest> {
    let service = "v1.Kv";
    let key = || Bytes::from_static(b"wild");
    let value = || Bytes::from_static(b"7");
    let get = v1::GetRequest { key: key(), stale: false };
    let put = v1::PutRequest { key: key(), value: value(), ttl_ms: 900, idempotency_key: String::new() };
    let append = v1::AppendRequest { key: key(), value: value(), idempotency_key: "once".to_owned() };
    let swap = v1::CompareAndSetRequest {
        key: key(),
        expected: Some(cas::Expected::ExpectedValue(value())),
        write: Some(cas::Write::Value(value())),
        ..Default::default()
    };
    let increment = v1::IncrementRequest { key: key(), delta: Some(i64::MAX), ..Default::default() };
    let change = Some(expire_request::Change::TtlMs(900));
    let operations = [operation::Request::Get(get.clone()), operation::Request::Put(put.clone())];
    let then_ops: Vec<_> = operations.map(|request| v1::Operation { request: Some(request) }).into();
    let expected = Some(v1::compare::Expected::ExpectedValue(value()));
    let compares = vec![v1::Compare { key: "wilder".into(), expected }];
    let txn = v1::TxnRequest { compares, else_ops: then_ops.clone(), then_ops, ..Default::default() };
    let watch = v1::WatchRequest { prefix: "wi".into(), end: key(), list: true, ..Default::default() };
    let scan = v1::ScanRequest { prefix: "wi".into(), after: key(), limit: 9, ..Default::default() };
    let lock = v1::LockRequest { key: "wild".into(), holder: "wild".to_owned(), ttl_ms: 9, wait_ms: 9 };
    vec![
        sample(service, "Get", &get),
        sample(service, "Put", &put),
        sample(service, "Append", &append),
        sample(service, "Delete", &v1::DeleteRequest { key: key(), ..Default::default() }),
        sample(service, "CompareAndSet", &swap),
        sample(service, "Increment", &increment),
        sample(service, "Expire", &v1::ExpireRequest { key: key(), change, ..Default::default() }),
        sample(service, "KeepAlive", &v1::KeepAliveRequest { key: key(), ttl_ms: 9, expected_version: 9 }),
        sample(service, "Txn", &txn),
        sample(service, "Count", &v1::CountRequest { prefix: key() }),
        sample(service, "DeletePrefix", &v1::DeletePrefixRequest { prefix: key() }),
        sample(service, "Watch", &watch),
        sample(service, "Scan", &scan),
        sample(service, "Lock", &lock),
        sample(service, "Unlock", &v1::UnlockRequest { key: "wild".into(), token: UNUSED_ID }),
    ]
}
