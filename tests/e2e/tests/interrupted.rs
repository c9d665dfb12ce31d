//! Scenario B17: a move that is interrupted finishes, and goes on from where it was. Representative cases of
//! {source leader, source follower, target leader, target follower, controller leader} x {each step} x {kill, pause}.
//!
//! Each test first sees the step, then strikes, and the harness proves that the process died or stopped.

use flotilla_e2e::cluster::View;
use flotilla_e2e::crossing::{Crossing, SOURCE, SOURCE_NODES, TARGET};
use flotilla_e2e::proxy::{Proxy, Weather};
use flotilla_proto::kv_v1::ShardPhase;

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_leader_killed_in_mid_copy() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    let leader = crossing.cluster.wait_leader(SOURCE).await;
    crossing.cluster.kill9(&[leader]);
    crossing.resumes_after(done).await;
    crossing.gets_little_twice(0).await;
    // It finishes without the dead one.
    crossing.arrive().await;
    crossing.cluster.restart(&[leader]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_leader_killed_in_mid_copy() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    let leader = crossing.cluster.wait_leader(TARGET).await;
    crossing.cluster.kill9(&[leader]);
    crossing.resumes_after(done).await;
    crossing.gets_little_twice(done).await;
    crossing.arrive().await;
    crossing.cluster.restart(&[leader]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_leader_killed_after_the_seal() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    crossing.rewrite().await;
    crossing.sealed().await;
    let leader = crossing.cluster.wait_leader(SOURCE).await;
    crossing.cluster.kill9(&[leader]);
    crossing.resumes_after(done).await;
    crossing.arrive().await;
    crossing.cluster.restart(&[leader]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_leader_killed_at_the_delta() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    crossing.rewrite().await;
    crossing.at_delta().await;
    let leader = crossing.cluster.wait_leader(TARGET).await;
    crossing.cluster.kill9(&[leader]);
    crossing.resumes_after(done).await;
    crossing.arrive().await;
    crossing.cluster.restart(&[leader]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_controller_leader_killed_during_adoption() {
    let mut crossing = Crossing::prepare().await;
    let leader = crossing.cluster.wait_leader(0).await;
    crossing.order().await;
    crossing.cluster.kill9(&[leader]);
    crossing.mid_copy().await;
    crossing.rewrite().await;
    crossing.arrive().await;
    crossing.cluster.restart(&[leader]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_target_follower_paused_in_mid_copy() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    let follower = crossing.cluster.view().await.followers(TARGET)[0];
    crossing.cluster.node(follower).pause();
    crossing.resumes_after(done).await;
    crossing.rewrite().await;
    crossing.arrive().await;
    crossing.cluster.node(follower).resume();
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_source_follower_killed_in_mid_copy() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    let follower = crossing.cluster.view().await.followers(SOURCE)[0];
    crossing.cluster.kill9(&[follower]);
    crossing.resumes_after(done).await;
    crossing.rewrite().await;
    crossing.cluster.restart(&[follower]);
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_both_leaders_killed_in_mid_copy() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    crossing.traffic(5).await;
    let leaders = [crossing.cluster.wait_leader(SOURCE).await, crossing.cluster.wait_leader(TARGET).await];
    crossing.cluster.kill9(&leaders);
    crossing.resumes_after(done).await;
    crossing.arrive().await;
    crossing.cluster.restart(&leaders);
    let view = crossing.cluster.view().await;
    assert_eq!(view.phase(TARGET, crossing.shard), ShardPhase::Serving, "{}", view.words());
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_a_move_whose_source_is_gone_says_why_it_stands_still() {
    let mut crossing = Crossing::prepare().await;
    let done = crossing.to_mid_copy().await;
    crossing.cluster.kill9(SOURCE_NODES);
    let failing = |view: &View| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        leader.replica.moves.iter().find(|one| one.retries > 1).cloned().ok_or_else(|| view.words())
    };
    let failing = crossing.cluster.wait_view("its attempts fail", failing).await;
    assert!(failing.last_error.contains("group 1") && failing.eta_ms == 0, "{failing:?}");
    crossing.cluster.flotilla(&["status"]).await.expect(1, &["retries: group 1"]);
    crossing.cluster.restart(SOURCE_NODES);
    crossing.resumes_after(done).await;
    crossing.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b17_a_piece_that_arrives_damaged_is_asked_for_again() {
    let mut crossing = Crossing::prepare_in(Crossing::builder().weather(Weather::default())).await;
    let proxies = |crossing: &Crossing, set: fn(&Proxy)| {
        SOURCE_NODES.iter().for_each(|node| set(crossing.cluster.proxy(*node)));
    };
    // In the value of one row: nothing but the checksum can tell.
    proxies(&crossing, |proxy| proxy.damage_answers_with(b"first 20 ."));
    crossing.order().await;
    let refused = |view: &View| {
        let leader = view.leader(TARGET).ok_or("nobody leads")?;
        let found = leader.replica.moves.iter().any(|one| one.last_error.contains("arrived damaged"));
        found.then_some(()).ok_or_else(|| view.words())
    };
    crossing.cluster.wait_view("the piece is refused", refused).await;
    proxies(&crossing, Proxy::calm);
    crossing.finish().await;
}
