//! After a cutover or a promotion, the new cluster is backed up or else unhealthy, and the old one
//! stays fenced.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use flotilla_admin::cutover;
use flotilla_admin::health::ProblemKind;
use flotilla_cloud_migration::CutoverState;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::availability::{diagnose, wait_until_healthy};
use flotilla_sim::migration_workload::url;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::schedule_workload::controller_state;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::sleep;

use super::scripted::{Cluster, PREFIX, cut_over, cut_over_until, restore, source_and_standby};
use crate::scripted::{SECOND, WAIT_TIMEOUT, poll_every, wait_until};

async fn lacks_backup(cluster: &Cluster) -> bool {
    diagnose(&cluster.world).await.worst_problem().is_some_and(|it| it.kind == ProblemKind::NoBackup)
}

/// Checks that a restore from the source's URL has a write that `successor` accepts now.
async fn assert_backed_up(successor: &Cluster) {
    let backups = || controller_state(&successor.world).0;
    wait_until("the successor's first base", || backups().chain.filter(|chain| chain.base != 0)).await;
    successor.client.put("after", "cutover").await.unwrap();
    sleep(3 * SECOND).await;
    wait_until_healthy(&successor.world, WAIT_TIMEOUT).await.unwrap();
    let third = successor.start_second(SimPlan { seed: 3, ..successor.world.plan.clone() }).await;
    restore(&third, RunRequest { url: url(PREFIX), ..RunRequest::default() }).await.unwrap();
    assert_eq!(third.client.get("after").await.unwrap().unwrap().value, "cutover");
    assert!(lacks_backup(&third).await);
}

#[tokio::test(start_paused = true)]
async fn repeated_cutover_hands_over_what_a_killed_one_has_not() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    for (cluster, name, value) in
        [(&source, "watch-keep", "2h"), (&source, "moves-max", "9"), (&standby, "moves-max", "2")]
    {
        cluster.client.admin().configure(name, value).await.unwrap();
    }
    let schedule = controller_state(&source.world).0.schedule;
    cut_over_until(&source, &standby, CutoverState::Committed).await;
    let is_open = || (controller_state(&standby.world).0.unscheduled_since_ms != 0).then_some(());
    tokio::select! {
        biased;
        () = poll_every(SECOND / 1000, "the standby is open", is_open) => {}
        result = cut_over(&source, &standby) => panic!("the cutover was not killed: {result:?}"),
    }
    standby.world.kill_all();
    standby.world.start_all();
    sleep(20 * SECOND).await;
    assert!(lacks_backup(&standby).await);

    cut_over(&source, &standby).await.unwrap();
    let settings = standby.client.admin().registry().await.unwrap().settings.unwrap();
    assert_eq!((settings.watch_keep_seconds, settings.moves_max), (Some(7200), Some(2)));
    assert_eq!(controller_state(&standby.world).0.schedule, schedule);
    Box::pin(assert_backed_up(&standby)).await;
}

#[tokio::test(start_paused = true)]
async fn successor_without_its_bucket_serves_and_is_unhealthy() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    cut_over_until(&source, &standby, CutoverState::Committed).await;
    source.world.object_store.set_unavailable(true);
    cut_over(&source, &standby).await.unwrap();
    assert_eq!(source.cutover_state(), CutoverState::Done);
    standby.client.put("after", "cutover").await.unwrap();
    assert!(lacks_backup(&standby).await);
}

#[tokio::test(start_paused = true)]
async fn cancellation_without_the_standby_finds_its_promotion_in_the_bucket() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    cut_over_until(&source, &standby, CutoverState::Fencing).await;
    sleep(5 * SECOND).await;
    restore(&standby, RunRequest { promote: true, force: true, ..RunRequest::default() }).await.unwrap();
    let refusal = cutover::cancel(&source.client.admin(), None, false).await.unwrap_err();
    assert!(refusal.to_string().contains("the standby was promoted"), "{refusal}");
    assert_eq!(source.cutover_state(), CutoverState::Fenced);
    assert!(cutover::cancel(&source.client.admin(), None, true).await.unwrap());
}
