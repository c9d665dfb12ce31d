//! An interrupted shard move reports its cause, resumes from where it was and finishes. The simulator's fault
//! matrix interrupts each participant at each step.

use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_problem};
use flotilla_e2e::cluster::{ClusterView, eventually};
use flotilla_e2e::move_fixture::{MoveFixture, SOURCE_NODES, TARGET};
use flotilla_e2e::proxy::{LinkFaults, Proxy};

#[tokio::test(flavor = "multi_thread")]
async fn move_resumes_after_target_leader_killed_mid_copy() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    let leader = fixture.cluster.wait_leader(TARGET).await;
    fixture.cluster.kill9(&[leader]);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.assert_no_data_refetched(bytes_copied).await;
    fixture.wait_settled().await;
    fixture.cluster.restart(&[leader]);
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_move_reports_unreachable_source() {
    let mut fixture = MoveFixture::prepare().await;
    let bytes_copied = fixture.move_to_mid_copy().await;
    fixture.cluster.kill9(SOURCE_NODES);
    let failing = |view: &ClusterView| {
        let leader = view.leader(TARGET).ok_or("no leader")?;
        leader
            .replica
            .moves
            .iter()
            .find(|progress| progress.retries > 1)
            .cloned()
            .ok_or_else(|| view.describe())
    };
    let failing = fixture.cluster.wait_view("the move's retries fail", failing).await;
    assert!(failing.last_error.contains("group 1") && failing.eta_ms == 0, "{failing:?}");
    let status = fixture.cluster.flotilla(&["status"]).await.expect(1, &[]).stdout;
    // After a timeout the target backs off, and reports that instead of the connection error.
    let errors = ["retries: group 1", "retries: a recent request to group 1"];
    assert!(errors.iter().any(|error| status.contains(error)), "{status}");
    assert!(status.contains("is stuck: group 1 has no quorum"), "{status}");
    fixture.cluster.restart(SOURCE_NODES);
    fixture.assert_resumes_from(bytes_copied).await;
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_chunk_is_rejected_and_refetched() {
    let mut fixture =
        MoveFixture::prepare_with(MoveFixture::builder().link_faults(LinkFaults::default()).http()).await;
    let for_source_proxies = |fixture: &MoveFixture, apply: fn(&Proxy)| {
        SOURCE_NODES.iter().for_each(|node| apply(fixture.cluster.proxy(*node)));
    };
    // Corrupt the value of one row. The chunk still decodes, so only its checksum can detect this.
    for_source_proxies(&fixture, |proxy| proxy.corrupt_responses_containing(b"first 20 ."));
    fixture.request_move().await;
    let refused = |view: &ClusterView| {
        let leader = view.leader(TARGET).ok_or("no leader")?;
        let found =
            leader.replica.moves.iter().any(|progress| progress.last_error.contains("failed its checksum"));
        found.then_some(()).ok_or_else(|| view.describe())
    };
    fixture.cluster.wait_view("the chunk is rejected", refused).await;
    wait_for_problem(&fixture.cluster, "move_stuck", "failed its checksum").await;
    eventually("the log and the condition of FlotillaShardMoveStuck show it too", WAIT_TIMEOUT, async || {
        let leader = fixture.cluster.wait_leader(TARGET).await;
        let (_, page) = fixture.cluster.http(leader, "GET /metrics", "").await;
        let series = format!("flotilla_move_stalled_seconds{{gid=\"{TARGET}\"}} ");
        let seconds = page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok());
        let is_logged = fixture.cluster.node(leader).log_text().contains("shard_move_failing");
        (seconds > Some(10.0) && is_logged).then_some(()).ok_or(format!("{seconds:?} s, logged: {is_logged}"))
    })
    .await;
    for_source_proxies(&fixture, Proxy::heal);
    fixture.finish().await;
}
