//! Corner cases of shard moves: status accuracy, a return during range GC, and stale requests.

use std::time::Duration;

use flotilla_client::ReadResult;
use flotilla_e2e::cluster::{Cluster, ClusterView, key_in_shard, shards_of, verify};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::move_fixture::{MoveFixture, SOURCE, TARGET, hashtag_for_shard};
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::kv_v1::{
    Code, DeleteShardsDataRequest, DeleteShardsDataResponse, GetShardsDataRequest, GetShardsDataResponse,
    ShardPhase,
};
use tokio::time::sleep;

use super::CONTROLLER_NODES;

/// Returns the config number that group `gid` would put in a reply for `shard`, or `None` if it does not
/// serve the shard.
fn serving_config(view: &ClusterView, gid: u64, shard: u32) -> Option<u64> {
    let status = view.shard(gid, shard)?;
    // A `BePulling` shard is still served, but as of the previous config.
    match status.phase() {
        ShardPhase::Serving | ShardPhase::Gcing => Some(status.config),
        ShardPhase::BePulling => Some(status.config - 1),
        _ => None,
    }
}

fn assert_read_matches_status(before: &ClusterView, after: &ClusterView, shard: u32, response: &ReadResult) {
    let serving = |view: &ClusterView| {
        [SOURCE, TARGET].map(|gid| serving_config(view, gid, shard).map(|config| (gid, config)))
    };
    if serving(before) != serving(after) {
        // Ownership changed between the two views, so the read may match either.
        return;
    }
    let reported: Vec<_> = serving(before).into_iter().flatten().collect();
    let served_by = (response.gid, response.config);
    assert!(
        reported.contains(&served_by),
        "(gid, config) {served_by:?} served the read, but the status reports {reported:?}\n{}",
        before.describe()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn status_matches_reads_throughout_a_move() {
    let mut fixture = MoveFixture::prepare().await;
    let shard = fixture.shard;
    let key = fixture.early_key("watched");
    fixture.client.put(key.clone(), "x").await.unwrap();
    fixture.request_move().await;
    let mut phases = Vec::new();
    let mut bytes = Vec::new();
    let mut rewritten = false;
    loop {
        let before = fixture.cluster.view().await;
        verify::check_single_owner(&before).unwrap_or_else(|reason| panic!("{reason}"));
        // A read of a sealed shard (one that the source has stopped serving) waits for the handoff, in which
        // case the two views differ.
        let response = fixture.client.read(key.clone()).await.unwrap();
        assert_read_matches_status(&before, &fixture.cluster.view().await, shard, &response);
        let phase = (before.phase(SOURCE, shard), before.phase(TARGET, shard));
        if phases.last() != Some(&phase) {
            phases.push(phase);
        }
        bytes.extend(MoveFixture::progress(&before, shard).map(|moving| moving.bytes_done));
        if bytes.len() > 5 && !rewritten {
            fixture.rewrite_rows().await;
            rewritten = true;
        }
        if phase == (ShardPhase::Absent, ShardPhase::Serving) {
            break;
        }
    }
    println!("phases (source, target): {phases:?}; {} progress samples", bytes.len());
    assert!(phases.contains(&(ShardPhase::BePulling, ShardPhase::Pulling)), "{phases:?}");
    assert!(bytes.is_sorted() && bytes.first() < bytes.last(), "progress only grows: {bytes:?}");

    let tag = hashtag_for_shard(shard, 4);
    let found = flotilla_e2e::rows::scan_all(&fixture.client, &tag).await;
    let view = fixture.cluster.view().await;
    assert_eq!(view.shard(TARGET, shard).map(|status| status.keys), Some(found.len() as u64), "keys");
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_returning_during_range_gc_keeps_its_data() {
    let cluster = Cluster::builder().shards(2).setting("chunk_bytes", 20_000).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let tag = hashtag_for_shard(shard, 2);
    let mut data = make_rows(&tag, 2000, 100);
    put_all(&client, &data).await;
    let appenders =
        Appenders::start_on_keys(&cluster, [format!("{tag}appended")], Duration::from_millis(5)).await;
    for round in 0..3 {
        for gid in [2, 1] {
            cluster.move_no_wait(&client, shard, gid).await;
            cluster
                .wait_view("the shard has arrived", |view| match view.phase(gid, shard) {
                    ShardPhase::Serving | ShardPhase::Gcing => Ok(()),
                    phase => Err(format!("the phase is {phase:?}")),
                })
                .await;
            // Overwrite old keys while range GC is deleting the shard's earlier copies.
            let rewritten = make_rows(&tag, 100 * (round + 1), 100 + round);
            put_all(&client, &rewritten).await;
            data.extend(rewritten);
        }
    }
    cluster.wait_settled(&client).await;
    sleep(Duration::from_secs(1)).await;
    assert_get_all(&client, &data).await;
    // Under continuous writes, followers are always an entry behind.
    let pause = appenders.pause().await;
    cluster.check_digests().await;
    drop(pause);
    appenders.wait_for_acks(1).await;
    cluster.kill9(CONTROLLER_NODES);
    cluster.restart(CONTROLLER_NODES);
    assert_get_all(&client, &data).await;
    appenders.wait_for_acks(10).await;
    appenders.stop_and_verify(&client).await;
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

/// Sends `DeleteShardsData` to a group, as the target of the move at `config` would.
async fn request_delete(cluster: &Cluster, gid: u64, shard: u32, config: u64) -> DeleteShardsDataResponse {
    let leader = cluster.wait_leader(gid).await;
    let request = DeleteShardsDataRequest { gid, shard, config };
    cluster.peer_kv_client(leader).delete_shards_data(request).await.expect("a response").into_inner()
}

/// Sends `GetShardsData` with `seal` set to a group, as the target of the move at `config` would.
async fn request_seal(cluster: &Cluster, gid: u64, shard: u32, config: u64) -> GetShardsDataResponse {
    let leader = cluster.wait_leader(gid).await;
    let request = GetShardsDataRequest { gid, shard, config, seal: true, ..GetShardsDataRequest::default() };
    let mut responses =
        cluster.peer_kv_client(leader).get_shards_data(request).await.expect("a response").into_inner();
    responses.message().await.expect("a chunk").expect("at least one")
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_move_requests_have_no_effect() {
    let (cluster, client) =
        Cluster::builder().shards(2).start_with_groups(&[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let data = make_rows(&hashtag_for_shard(shard, 2), 50, 50);
    put_all(&client, &data).await;
    let outbound_config = cluster.move_shard(&client, shard, 2).await;
    let return_config = cluster.move_shard(&client, shard, 1).await;

    for _ in 0..2 {
        // Both moves have finished. Late requests for them get a reply that says so and have no effect.
        for (gid, config) in [(1, outbound_config), (2, return_config)] {
            let deleted = request_delete(&cluster, gid, shard, config).await;
            assert_eq!(deleted.code(), Code::Ok, "group {gid}, config {config}: {deleted:?}");
            let sealed = request_seal(&cluster, gid, shard, config).await;
            assert_eq!(sealed.code(), Code::OutDated, "group {gid}, config {config}: {}", sealed.message);
        }
        // Requests for a future config must not be reported as done.
        let early = request_delete(&cluster, 1, shard, return_config + 5).await;
        assert_eq!(early.code(), Code::NotReady, "{early:?}");
        let early = request_seal(&cluster, 1, shard, return_config + 5).await;
        assert_eq!(early.code(), Code::NotReady, "{}", early.message);
    }
    cluster.wait_phase(1, shard, ShardPhase::Serving).await;
    assert_get_all(&client, &data).await;
    client.put(key_in_shard(shard, 2, 0), "still writable").await.unwrap();
    cluster.finish().await;
}
