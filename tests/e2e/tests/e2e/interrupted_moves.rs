//! Scenario B17: a move that is interrupted finishes, and goes on from where it was. Representative cases of
//! {source leader, source follower, target leader, target follower, controller leader} x {each step} x {kill, pause}.
//!
//! Each test first sees the step, then strikes, and the harness proves that the process died or stopped.

use flotilla_e2e::cluster::View;
use flotilla_e2e::move_fixture::{MoveFixture, SOURCE, SOURCE_NODES, TARGET};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_proto::kv_v1::ShardPhase;

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_leader_killed_in_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    let leader = fixture.cluster.wait_leader(SOURCE).await;
    fixture.cluster.kill9(&[leader]);
    fixture.resumes_after(done).await;
    fixture.gets_little_twice(0).await;
    // It finishes without the dead one.
    fixture.arrive().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_leader_killed_in_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    let leader = fixture.cluster.wait_leader(TARGET).await;
    fixture.cluster.kill9(&[leader]);
    fixture.resumes_after(done).await;
    fixture.gets_little_twice(done).await;
    fixture.arrive().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_leader_killed_after_the_seal() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    fixture.rewrite().await;
    fixture.sealed().await;
    let leader = fixture.cluster.wait_leader(SOURCE).await;
    fixture.cluster.kill9(&[leader]);
    fixture.resumes_after(done).await;
    fixture.arrive().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_leader_killed_at_the_delta() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    fixture.rewrite().await;
    fixture.at_delta().await;
    let leader = fixture.cluster.wait_leader(TARGET).await;
    fixture.cluster.kill9(&[leader]);
    fixture.resumes_after(done).await;
    fixture.arrive().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_controller_leader_killed_during_adoption() {
    let mut fixture = MoveFixture::prepare().await;
    let leader = fixture.cluster.wait_leader(0).await;
    fixture.order().await;
    fixture.cluster.kill9(&[leader]);
    fixture.mid_copy().await;
    fixture.rewrite().await;
    fixture.arrive().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_follower_paused_in_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    let follower = fixture.cluster.view().await.followers(TARGET)[0];
    fixture.cluster.node(follower).pause();
    fixture.resumes_after(done).await;
    fixture.rewrite().await;
    fixture.arrive().await;
    fixture.cluster.node(follower).resume();
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_follower_killed_in_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    let follower = fixture.cluster.view().await.followers(SOURCE)[0];
    fixture.cluster.kill9(&[follower]);
    fixture.resumes_after(done).await;
    fixture.rewrite().await;
    fixture.cluster.restart(&[follower]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_both_leaders_killed_in_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    fixture.traffic(5).await;
    let leaders = [fixture.cluster.wait_leader(SOURCE).await, fixture.cluster.wait_leader(TARGET).await];
    fixture.cluster.kill9(&leaders);
    fixture.resumes_after(done).await;
    fixture.arrive().await;
    fixture.cluster.restart(&leaders);
    let view = fixture.cluster.view().await;
    assert_eq!(view.phase(TARGET, fixture.shard), ShardPhase::Serving, "{}", view.words());
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_a_move_whose_source_is_gone_says_why_it_stands_still() {
    let mut fixture = MoveFixture::prepare().await;
    let done = fixture.to_mid_copy().await;
    fixture.cluster.kill9(SOURCE_NODES);
    let failing = |view: &View| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        leader.replica.moves.iter().find(|one| one.retries > 1).cloned().ok_or_else(|| view.words())
    };
    let failing = fixture.cluster.wait_view("its attempts fail", failing).await;
    assert!(failing.last_error.contains("group 1") && failing.eta_ms == 0, "{failing:?}");
    fixture.cluster.flotilla(&["status"]).await.expect(1, &["retries: group 1"]);
    fixture.cluster.restart(SOURCE_NODES);
    fixture.resumes_after(done).await;
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_a_piece_that_arrives_damaged_is_asked_for_again() {
    let mut fixture =
        MoveFixture::prepare_in(MoveFixture::builder().link_faults(LinkFaults::default())).await;
    let proxies = |fixture: &MoveFixture, set: fn(&Proxy)| {
        SOURCE_NODES.iter().for_each(|node| set(fixture.cluster.proxy(*node)));
    };
    // In the value of one row: nothing but the checksum can tell.
    proxies(&fixture, |proxy| proxy.damage_answers_with(b"first 20 ."));
    fixture.order().await;
    let refused = |view: &View| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        let found = leader.replica.moves.iter().any(|one| one.last_error.contains("arrived damaged"));
        found.then_some(()).ok_or_else(|| view.words())
    };
    fixture.cluster.wait_view("the piece is refused", refused).await;
    proxies(&fixture, Proxy::calm);
    fixture.finish().await;
}
