//! Scenario B17: a move that is interrupted finishes, and goes on from where it was. Representative cases of
//! {source leader, source follower, target leader, target follower, controller leader} x {each step} x {kill, pause}.
//!
//! Each test first sees the step, then strikes, and the harness proves that the process died or stopped.

use flotilla_e2e::cluster::ClusterView;
use flotilla_e2e::move_fixture::{MoveFixture, SOURCE, SOURCE_NODES, TARGET};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_proto::kv_v1::ShardPhase;

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_source_leader_killed_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    let leader = fixture.cluster.wait_leader(SOURCE).await;
    fixture.cluster.kill9(&[leader]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.assert_little_resent(0).await;
    // It finishes without the dead one.
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_target_leader_killed_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    let leader = fixture.cluster.wait_leader(TARGET).await;
    fixture.cluster.kill9(&[leader]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.assert_little_resent(bytes_copied).await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_source_leader_killed_while_sealed() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    fixture.rewrite_rows().await;
    fixture.wait_sealed().await;
    let leader = fixture.cluster.wait_leader(SOURCE).await;
    fixture.cluster.kill9(&[leader]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_target_leader_killed_in_delta_phase() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    fixture.rewrite_rows().await;
    fixture.wait_delta_phase().await;
    let leader = fixture.cluster.wait_leader(TARGET).await;
    fixture.cluster.kill9(&[leader]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_completes_after_controller_leader_killed() {
    let mut fixture = MoveFixture::prepare().await;
    let leader = fixture.cluster.wait_leader(0).await;
    fixture.request_move().await;
    fixture.cluster.kill9(&[leader]);
    fixture.wait_mid_copy().await;
    fixture.rewrite_rows().await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_completes_with_target_follower_paused() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    let follower = fixture.cluster.view().await.followers(TARGET)[0];
    fixture.cluster.node(follower).pause();
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.rewrite_rows().await;
    fixture.wait_settled().await;
    fixture.cluster.node(follower).resume();
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_completes_after_source_follower_killed() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    let follower = fixture.cluster.view().await.followers(SOURCE)[0];
    fixture.cluster.kill9(&[follower]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.rewrite_rows().await;
    fixture.cluster.restart(&[follower]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_both_leaders_killed_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    fixture.wait_for_appends(5).await;
    let leaders = [fixture.cluster.wait_leader(SOURCE).await, fixture.cluster.wait_leader(TARGET).await];
    fixture.cluster.kill9(&leaders);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&leaders);
    let view = fixture.cluster.view().await;
    assert_eq!(view.phase(TARGET, fixture.shard), ShardPhase::Serving, "{}", view.describe());
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_move_reports_unreachable_source() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    fixture.cluster.kill9(SOURCE_NODES);
    let failing = |view: &ClusterView| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        leader
            .replica
            .moves
            .iter()
            .find(|progress| progress.retries > 1)
            .cloned()
            .ok_or_else(|| view.describe())
    };
    let failing = fixture.cluster.wait_view("its attempts fail", failing).await;
    assert!(failing.last_error.contains("group 1") && failing.eta_ms == 0, "{failing:?}");
    fixture.cluster.flotilla(&["status"]).await.expect(1, &["retries: group 1"]);
    fixture.cluster.restart(SOURCE_NODES);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_chunk_is_rejected_and_refetched() {
    let mut fixture =
        MoveFixture::prepare_with(MoveFixture::builder().link_faults(LinkFaults::default())).await;
    let for_source_proxies = |fixture: &MoveFixture, apply: fn(&Proxy)| {
        SOURCE_NODES.iter().for_each(|node| apply(fixture.cluster.proxy(*node)));
    };
    // In the value of one row: nothing but the checksum can tell.
    for_source_proxies(&fixture, |proxy| proxy.corrupt_responses_containing(b"first 20 ."));
    fixture.request_move().await;
    let refused = |view: &ClusterView| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        let found =
            leader.replica.moves.iter().any(|progress| progress.last_error.contains("arrived damaged"));
        found.then_some(()).ok_or_else(|| view.describe())
    };
    fixture.cluster.wait_view("the piece is refused", refused).await;
    for_source_proxies(&fixture, Proxy::heal);
    fixture.finish().await;
}
