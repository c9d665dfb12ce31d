//! Exactly-once writes: a retry is never applied twice.

use flotilla_e2e::cluster::{Cluster, key_in_shard};
use flotilla_e2e::raw_requests::{append, get, write_id};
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
    cluster.move_shard(&client, shard, 1).await;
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
        cluster.move_shard(&client, shard, gid).await;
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
