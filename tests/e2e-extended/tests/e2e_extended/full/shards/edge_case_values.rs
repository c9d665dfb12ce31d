//! Keys and values whose sizes are at and beyond the limits.

use bytes::Bytes;
use flotilla_client::{ClientError, ErrorKind};
use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::raw_requests::{put, write_id};
use flotilla_proto::kv_v1::Code;
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
use tokio::task::JoinSet;

use super::CONTROLLER_NODES;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_large_values_are_stored_intact() {
    const CLIENTS: usize = 64;
    let _permit = limiter::acquire(Weight::Heavy).await;
    let (cluster, client) = Cluster::builder().shards(8).start_with_groups(&[(1, CONTROLLER_NODES)]).await;
    let term = cluster.view().await.leader(1).map(|entry| entry.replica.term);
    let mut puts = JoinSet::new();
    for index in 0..CLIENTS {
        let client = cluster.client().await;
        puts.spawn(async move {
            let value = Bytes::from(vec![index as u8; 1_000_000]);
            client.put(format!("large-{index}"), value).await.map(drop)
        });
    }
    for result in puts.join_all().await {
        result.unwrap_or_else(|error| panic!("a large put: {error}"));
    }
    for index in 0..CLIENTS {
        let found = client.get(format!("large-{index}")).await.unwrap().expect("the key exists");
        assert!(
            found.value.len() == 1_000_000 && found.value.iter().all(|byte| *byte == index as u8),
            "large-{index}"
        );
    }
    println!(
        "leader's term before and after: {term:?}, {:?}",
        cluster.view().await.leader(1).map(|s| s.replica.term)
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_requests_are_refused_naming_the_limit() {
    let (cluster, client) = Cluster::builder().shards(1).start_with_groups(&[(1, CONTROLLER_NODES)]).await;
    let key = |bytes: usize| Bytes::from(vec![b'k'; bytes]);
    let value = |bytes: usize| Bytes::from(vec![b'v'; bytes]);
    client.put(key(KEY_BYTES_MAX), value(VALUE_BYTES_MAX)).await.expect("exactly at both limits");
    let found = client.get(key(KEY_BYTES_MAX)).await.unwrap().expect("the key exists");
    assert_eq!(found.value.len(), VALUE_BYTES_MAX);

    // Send directly to a node, bypassing the client library's own checks.
    let long_key = put(write_id(1, 1), key(KEY_BYTES_MAX + 1), "x");
    let long_value = put(write_id(2, 1), "key", value(VALUE_BYTES_MAX + 1));
    for (command, field, limit) in [(long_key, "key", KEY_BYTES_MAX), (long_value, "value", VALUE_BYTES_MAX)]
    {
        let reply = cluster.command(&[1], &command).await;
        assert_eq!(reply.code(), Code::TooLarge, "{reply:?}");
        assert!(
            reply.message.contains(field) && reply.message.contains(&limit.to_string()),
            "{}",
            reply.message
        );
    }
    // An append may not grow a value past the limit.
    let grown = client.append(key(KEY_BYTES_MAX), "x").await.expect_err("the value is full");
    assert_eq!(grown.kind(), ErrorKind::Refused(Code::TooLarge), "{grown}");

    // The client library reports the limits too.
    for error in [
        client.put(key(KEY_BYTES_MAX + 1), "x").await.expect_err("a long key"),
        client.put("key", value(VALUE_BYTES_MAX + 1)).await.expect_err("a long value"),
        client.txn(too_many_ops()).await.expect_err("a long transaction"),
    ] {
        let is_rejected =
            matches!(error, ClientError::Invalid(_) | ClientError::Refused { code: Code::TooLarge, .. });
        let limits = [KEY_BYTES_MAX, VALUE_BYTES_MAX, TXN_OPS_MAX].map(|limit| limit.to_string());
        let names_limit = limits.iter().any(|limit| error.to_string().contains(limit));
        assert!(is_rejected && names_limit, "{error}");
    }
    assert_eq!(client.get("key").await.unwrap(), None, "a refusal writes nothing");
    cluster.finish().await;
}

fn too_many_ops() -> flotilla_client::Ops {
    (0..=TXN_OPS_MAX).fold(flotilla_client::Ops::new(), |ops, _| ops.put("key", "x"))
}
