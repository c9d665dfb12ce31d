//! Exactly-once writes: a retry is never applied twice, and one too old to deduplicate is refused.

use flotilla_e2e::cluster::{Cluster, key_in_shard};
use flotilla_e2e::raw_requests::{append, get, now_ms, put, write_id};
use flotilla_proto::kv_v1::{Code, CommandRequest, Reply};
use flotilla_types::slot::shard_of_key;

use super::CONTROLLER_NODES;

const SHARDS: u32 = 4;
const KEY: &str = "retried";

/// Returns the fields that must be equal in every reply to the same write.
fn code_and_version(reply: &Reply) -> (Code, u64) {
    (reply.code(), reply.version)
}

async fn assert_retry_deduplicated(cluster: &Cluster, write: &CommandRequest, first: &Reply, when: &str) {
    let reused = cluster.command(&[1, 2], &append(write.id.expect("a write"), KEY, "other")).await;
    assert_eq!(reused.code(), Code::WriteIdReused, "{when}: {reused:?}");
    assert!(reused.message.contains("different operation"), "{}", reused.message);
    let retry = cluster.command(&[1, 2], write).await;
    assert_eq!(code_and_version(&retry), code_and_version(first), "{when}: {retry:?}");
    let found = cluster.command(&[1, 2], &get(KEY)).await;
    assert_eq!(found.value.as_deref(), Some(&b"once"[..]), "{when}");
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_applies_once_across_failover_move_snapshot_and_restart() {
    let cluster = Cluster::builder().shards(SHARDS).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shard_of_key(KEY.as_bytes(), SHARDS).get();
    cluster.move_no_wait(&client, shard, 1).await;
    cluster.wait_settled(&client).await;
    let write = append(write_id(77, 1), KEY, "once");
    let first = cluster.command(&[1, 2], &write).await;
    assert_eq!(first.code(), Code::Ok, "{first:?}");
    assert_retry_deduplicated(&cluster, &write, &first, "immediately").await;

    let leader = cluster.wait_leader(1).await;
    cluster.kill9(&[leader]);
    cluster.wait_leader_other_than(1, leader).await;
    assert_retry_deduplicated(&cluster, &write, &first, "after the leader died").await;
    cluster.restart(&[leader]);

    for gid in [2, 1] {
        cluster.move_no_wait(&client, shard, gid).await;
        cluster.wait_settled(&client).await;
        assert_retry_deduplicated(&cluster, &write, &first, &format!("after the shard moved to group {gid}"))
            .await;
    }
    for nth in 0..60 {
        client.put(key_in_shard(shard, SHARDS, 3), format!("{nth}")).await.unwrap();
    }
    cluster
        .wait_view("a snapshot is taken", |view| {
            let entry = view.leader(1).ok_or("no leader")?;
            if entry.replica.purged > 0 { Ok(()) } else { Err("nothing is purged".to_owned()) }
        })
        .await;
    assert_retry_deduplicated(&cluster, &write, &first, "after a snapshot").await;

    cluster.kill9(CONTROLLER_NODES);
    cluster.restart(CONTROLLER_NODES);
    assert_retry_deduplicated(&cluster, &write, &first, "after a restart of everything").await;
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_reused_for_another_admin_request_is_refused() {
    use flotilla_e2e::cluster::{AdminRequest, new_groups};
    use flotilla_proto::ctrl_v1::{Code, Join};

    let cluster = Cluster::builder().shards(1).start().await;
    let join = |gid| AdminRequest::Join(Join { groups: new_groups(&[(gid, CONTROLLER_NODES)]) });
    let first = cluster.admin_request_with_id(7, join(1)).await;
    assert_eq!(first.code(), Code::Ok, "{first:?}");
    let reused = cluster.admin_request_with_id(7, join(2)).await;
    assert_eq!((reused.code(), reused.config), (Code::RequestIdReused, first.config), "{reused:?}");
    assert_eq!(cluster.admin_request_with_id(7, join(1)).await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_of_expired_session_is_refused() {
    let cluster = Cluster::builder().shards(1).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
    client.put(KEY, "once").await.unwrap();
    // This write claims to have been issued before the session window. If it was applied back then, its
    // session row is gone, so the group cannot deduplicate it.
    let mut id = write_id(78, 1);
    id.issued_at_ms = now_ms() - 2 * 60 * 60 * 1000;
    for _ in 0..2 {
        let late = cluster.command(&[1], &append(id, KEY, " and again")).await;
        assert_eq!(late.code(), Code::SessionExpired, "{late:?}");
        assert!(late.message.contains("not applied"), "{}", late.message);
    }
    let found = cluster.command(&[1], &get(KEY)).await;
    assert_eq!(found.value.as_deref(), Some(&b"once"[..]), "the late retry was applied");
    // A write that was overtaken by a newer write on the same lane is refused too.
    let old = write_id(79, 1);
    let new = write_id(79, 2);
    assert_eq!(cluster.command(&[1], &put(new, KEY, "newer")).await.code(), Code::Ok);
    assert_eq!(cluster.command(&[1], &put(old, KEY, "older")).await.code(), Code::SessionExpired);
    let found = cluster.command(&[1], &get(KEY)).await;
    assert_eq!(found.value.as_deref(), Some(&b"newer"[..]));
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_with_future_timestamp_is_refused() {
    let cluster = Cluster::builder().shards(1).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
    client.put("other", "x").await.unwrap();
    let mut id = write_id(79, 1);
    id.issued_at_ms = now_ms() + 24 * 60 * 60 * 1000;
    let reply = cluster.command(&[1], &put(id, KEY, "tomorrow")).await;
    assert_eq!(reply.code(), Code::Invalid, "{reply:?}");
    assert!(reply.message.contains("clock"), "{}", reply.message);
    assert_eq!(cluster.command(&[1], &get(KEY)).await.code(), Code::NoKey);
    cluster.finish().await;
}
