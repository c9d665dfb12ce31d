//! Every operation, through a node that leads a group and through one that hosts no replica.

use bytes::Bytes;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, key_in_shard};
use flotilla_proto::v1::compare_and_set_request::{Expected, Write};
use flotilla_proto::v1::expire_request::Change;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::operation_result::Response;
use flotilla_proto::v1::{self, ErrorReason};
use flotilla_types::limits::{MESSAGE_BYTES_MAX, VALUE_BYTES_MAX};

use super::{Kv, get, lock, ok, put, refused, txn};

#[tokio::test(flavor = "multi_thread")]
async fn any_node_serves_every_operation() {
    let cluster = Cluster::builder().controllers(1).shards(4).weight(Weight::Medium).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[2])]).await;
    let mut leader = cluster.gateway(1);
    let mut outsider = cluster.gateway(3);
    single_keys(&mut leader, "a").await;
    single_keys(&mut outsider, "b").await;
    counters_and_ttls(&mut outsider, &mut leader).await;
    transactions(&mut outsider, &mut leader).await;
    locks(&mut leader, &mut outsider).await;
    large_values(&mut outsider, &mut leader).await;
    let keys = fill_for_scans(&client).await;
    // The gateways have cached the routes that this makes wrong.
    cluster.leave(&client, &[2]).await;
    scans(&mut leader, &keys).await;
    scans(&mut outsider, &keys).await;
    cluster.finish().await;
}

fn cas(key: &str, expected: Expected, write: Write) -> v1::CompareAndSetRequest {
    let key = key.to_owned().into();
    v1::CompareAndSetRequest { key, expected: Some(expected), write: Some(write), ..Default::default() }
}

async fn single_keys(kv: &mut Kv, key: &'static str) {
    assert_eq!(ok(kv.get(get(key)).await), v1::GetResponse::default());
    assert!(ok(kv.put(put(key, "one")).await).created);
    let append = v1::AppendRequest { key: key.into(), value: "+two".into(), ..Default::default() };
    let version = ok(kv.append(append).await).version;
    let expected = v1::GetResponse { found: true, value: "one+two".into(), version, ttl_ms: 0 };
    assert_eq!(ok(kv.get(get(key)).await), expected);
    assert_eq!(ok(kv.get(v1::GetRequest { stale: true, ..get(key) }).await), expected);
    let value = || Write::Value("three".into());
    for (expected, write, succeeds) in [
        (Expected::ExpectedAbsent(true), value(), false),
        (Expected::ExpectedVersion(version - 1), value(), false),
        (Expected::ExpectedVersion(version), value(), true),
        (Expected::ExpectedValue("one".into()), Write::Delete(true), false),
        (Expected::ExpectedValue("three".into()), Write::Delete(true), true),
        (Expected::ExpectedExists(true), value(), false),
        (Expected::ExpectedAbsent(true), Write::Value(Bytes::new()), true),
    ] {
        let request = cas(key, expected, write);
        let response = ok(kv.compare_and_set(request.clone()).await);
        assert_eq!((response.succeeded, response.version > version), (succeeds, succeeds), "{request:?}");
    }
    // A forgotten field must not delete or overwrite the key.
    let complete = cas(key, Expected::ExpectedExists(true), value());
    let no_write = v1::CompareAndSetRequest { write: None, ..complete.clone() };
    for incomplete in [no_write, v1::CompareAndSetRequest { expected: None, ..complete }] {
        refused(kv.compare_and_set(incomplete).await, ErrorReason::InvalidArgument);
    }
    let delete = v1::DeleteRequest { key: key.into(), ..Default::default() };
    assert!(ok(kv.delete(delete.clone()).await).found, "an empty value exists");
    assert_eq!(ok(kv.delete(delete).await), v1::DeleteResponse::default());
    assert!(refused(kv.put(put("", "v")).await, ErrorReason::InvalidArgument).contains("key is empty"));
}

async fn counters_and_ttls(kv: &mut Kv, other: &mut Kv) {
    const HOUR_MS: u64 = 3_600_000;
    let increment = v1::IncrementRequest { key: "n".into(), ..Default::default() };
    assert_eq!(ok(kv.increment(increment.clone()).await).value, 1);
    let once = v1::IncrementRequest { delta: Some(-5), idempotency_key: "once".into(), ..increment.clone() };
    let first = ok(kv.increment(once.clone()).await);
    assert_eq!(
        (first.value, ok(other.increment(once.clone()).await)),
        (-4, first),
        "a repeat on another node"
    );
    let changed = v1::IncrementRequest { delta: Some(5), ..once };
    refused(other.increment(changed).await, ErrorReason::IdempotencyKeyReused);
    let expire =
        |key: &'static str, change| v1::ExpireRequest { key: key.into(), change, ..Default::default() };
    assert!(ok(kv.expire(expire("n", Some(Change::TtlMs(HOUR_MS)))).await).found);
    assert!((1..=HOUR_MS).contains(&ok(other.expire(expire("n", None)).await).ttl_ms));
    let keep_alive = |ttl_ms| v1::KeepAliveRequest { key: "n".into(), ttl_ms, expected_version: 0 };
    assert_eq!(ok(kv.keep_alive(keep_alive(HOUR_MS)).await).ttl_ms, HOUR_MS);
    refused(kv.keep_alive(keep_alive(0)).await, ErrorReason::InvalidArgument);
    refused(kv.expire(expire("n", Some(Change::TtlMs(0)))).await, ErrorReason::InvalidArgument);
    let too_long = 3650 * 24 * HOUR_MS + 1;
    refused(kv.expire(expire("n", Some(Change::TtlMs(too_long)))).await, ErrorReason::InvalidArgument);
    let request = v1::PutRequest { ttl_ms: too_long, ..put("n", "0") };
    assert!(refused(kv.put(request).await, ErrorReason::InvalidArgument).contains("3650 days"));
    assert!(ok(kv.expire(expire("n", Some(Change::Clear(true)))).await).found);
    let found = ok(kv.get(get("n")).await);
    assert_eq!((&found.value[..], found.ttl_ms), (&b"-4"[..], 0));
    assert!(!ok(kv.expire(expire("missing", Some(Change::TtlMs(1)))).await).found);
    ok(kv.put(put("n", "text")).await);
    refused(kv.increment(increment).await, ErrorReason::NotAnInteger);
}

async fn transactions(kv: &mut Kv, other: &mut Kv) {
    use v1::compare::Expected::{ExpectedAbsent, ExpectedExists, ExpectedValue, ExpectedVersion};
    // Two groups cannot share four shards without separating some of these keys.
    let keys = [0, 1, 2, 3].map(|shard| key_in_shard(shard, 4, 0));
    let puts = |value: &'static str| keys.iter().map(|key| Request::Put(put(key, value))).collect::<Vec<_>>();
    let gets = || keys.iter().map(|key| Request::Get(get(key))).collect();
    let create = txn(&keys[0], ExpectedVersion(0), puts("first"), gets());
    let once = v1::TxnRequest { idempotency_key: "once".into(), ..create.clone() };
    let done = ok(kv.txn(once.clone()).await);
    let is_created =
        |result: &v1::OperationResult| matches!(result.response, Some(Response::Put(put)) if put.created);
    assert!(done.succeeded && done.results.iter().filter(|it| is_created(it)).count() == 4, "{done:?}");
    assert_eq!(ok(other.txn(once).await), done, "a repeat on another node");
    let mut results = Vec::new();
    for key in &keys {
        results.push(v1::OperationResult { response: Some(Response::Get(ok(kv.get(get(key)).await))) });
    }
    for (written, read) in done.results.iter().zip(&results) {
        let (Some(Response::Put(put)), Some(Response::Get(get))) = (&written.response, &read.response) else {
            panic!("{written:?}, {read:?}");
        };
        assert_eq!(put.version, get.version, "a put reports its version in every shard");
    }
    let failed = v1::TxnResponse { succeeded: false, results };
    assert_eq!(ok(other.txn(create).await), failed);

    let version = ok(kv.get(get(&keys[1])).await).version;
    for (expected, holds) in [
        (ExpectedVersion(version), true),
        (ExpectedVersion(version + 1), false),
        (ExpectedValue("first".into()), true),
        (ExpectedValue(Bytes::new()), false),
        (ExpectedExists(true), true),
        (ExpectedAbsent(true), false),
    ] {
        let request = txn(&keys[1], expected, gets(), gets());
        let expected = v1::TxnResponse { succeeded: holds, ..failed.clone() };
        assert_eq!(ok(kv.txn(request.clone()).await), expected, "{request:?}");
    }

    let with_else = |request| txn(&keys[0], ExpectedExists(true), puts("second"), vec![request]);
    let keyed = Request::Put(v1::PutRequest { idempotency_key: "inner".into(), ..put("k", "") });
    for (request, text) in [
        (v1::TxnRequest::default(), "0 comparisons and operations"),
        (txn("k", ExpectedAbsent(false), puts("second"), puts("second")), "compares[0] is invalid"),
        (with_else(keyed), "else_ops[0] is invalid: it has an idempotency_key"),
        (with_else(Request::Get(v1::GetRequest { stale: true, ..get("k") })), "stale"),
    ] {
        let message = refused(kv.txn(request).await, ErrorReason::InvalidArgument);
        assert!(message.contains(text), "{message}");
    }
    assert_eq!(ok(kv.get(get(&keys[3])).await).value, "first");
}

async fn locks(kv: &mut Kv, other: &mut Kv) {
    let token = ok(kv.lock(lock("job", "first", 0)).await).token;
    assert_eq!(ok(other.lock(lock("job", "first", 0)).await).token, token, "a renewal keeps the token");
    assert!(refused(other.lock(lock("job", "second", 30)).await, ErrorReason::LockHeld).contains("first"));
    let unlock = v1::UnlockRequest { key: "job".into(), token };
    let (waited, released) =
        tokio::join!(other.lock(lock("job", "second", 60_000)), kv.unlock(unlock.clone()));
    ok(released);
    let next = ok(waited).token;
    assert!(next > token);
    let stored = ok(kv.get(get("job")).await);
    assert_eq!((stored.value, stored.version), ("second".into(), next));
    refused(kv.unlock(unlock).await, ErrorReason::LockNotHeld);
    ok(kv.unlock(v1::UnlockRequest { key: "job".into(), token: next }).await);
}

async fn large_values(kv: &mut Kv, other: &mut Kv) {
    let value = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    ok(kv.put(put("large", value.clone())).await);
    assert!(
        ok(kv.get(get("large")).await).value == value && ok(other.get(get("large")).await).value == value
    );
    let append = v1::AppendRequest { key: "large".into(), value: "x".into(), ..Default::default() };
    refused(kv.append(append).await, ErrorReason::TooLarge);
    for bytes in [VALUE_BYTES_MAX + 1, MESSAGE_BYTES_MAX] {
        let message = refused(kv.put(put("large", vec![0; bytes])).await, ErrorReason::InvalidArgument);
        assert!(message.contains("exceeds the limit"), "{message}");
    }
    ok(kv.delete(v1::DeleteRequest { key: "large".into(), ..Default::default() }).await);
}

/// Writes more keys than fit into a response. Some values are empty, and some too large for a leader's page.
async fn fill_for_scans(client: &flotilla_client::Client) -> Vec<(Bytes, Bytes)> {
    let size = |index: usize| match index {
        1100..1103 => 700_000,
        _ if index.is_multiple_of(100) => 5000,
        _ => index % 3,
    };
    let row = |index| (Bytes::from(format!("s/{index:04}")), Bytes::from(vec![b'v'; size(index)]));
    let rows: Vec<_> = (0..1200).map(row).collect();
    let puts = rows.iter().map(|(key, value)| client.put(key.clone(), value.clone()));
    futures::future::try_join_all(puts).await.expect("the puts succeed");
    rows
}

async fn scans(kv: &mut Kv, rows: &[(Bytes, Bytes)]) {
    let key = |index: usize| rows[index].0.clone();
    let all = || v1::ScanRequest { prefix: "s/".into(), ..Default::default() };
    for (request, range, has_more) in [
        (all(), 0..1200, false),
        (v1::ScanRequest { keys_only: true, limit: 1200, ..all() }, 0..1200, false),
        (v1::ScanRequest { after: key(99), limit: 1000, ..all() }, 100..1100, true),
        (v1::ScanRequest { start: key(5), end: key(8), ..Default::default() }, 5..8, false),
        (v1::ScanRequest { start: "a".into(), end: "z".into(), limit: 1, ..all() }, 0..1, true),
        (v1::ScanRequest { after: key(1199), ..all() }, 0..0, false),
        (v1::ScanRequest { start: "t".into(), ..all() }, 0..0, false),
    ] {
        let mut pages = ok(kv.scan(request.clone()).await);
        let mut found = Vec::new();
        let mut more = false;
        while let Some(page) = pages.message().await.expect("a page") {
            let bytes: usize = page.entries.iter().map(|entry| entry.value.len()).sum();
            assert!(page.entries.len() <= 1000 && bytes <= 1 << 20, "{request:?}");
            assert!(page.entries.iter().all(|entry| entry.version > 0), "{request:?}");
            found.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
            more = page.more;
        }
        let value = |value: &Bytes| if request.keys_only { Bytes::new() } else { value.clone() };
        let expected: Vec<_> = rows[range].iter().map(|row| (row.0.clone(), value(&row.1))).collect();
        assert_eq!((found.len(), more), (expected.len(), has_more), "{request:?}");
        assert!(found == expected, "{request:?}");
    }
}
