//! Cutovers whose command or standby dies while no operator is watching.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::time::Duration;

use flotilla_admin::cutover::CutoverError;
use flotilla_client::ErrorKind;
use flotilla_cloud_migration::CutoverState;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::host::Crash;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::{Instant, sleep, sleep_until};

use super::scripted::{
    Cluster, assert_cutover_keeps_a_write, cut_over, cut_over_until, restore, source_and_standby,
};
use crate::scripted::{SECOND, leader};

const MINUTE: Duration = Duration::from_secs(60);

async fn assert_fenced(source: &Cluster) {
    let client = source.client.with_timeout(2 * SECOND);
    let refusal = client.put("key", "refused").await.unwrap_err();
    assert!(refusal.kind() == ErrorKind::Timeout && refusal.to_string().contains("has fenced"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn source_cancels_within_a_minute_without_command_or_standby_and_across_failovers() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    for interrupted in [CutoverState::Preparing, CutoverState::Fencing] {
        cut_over_until(&source, &standby, interrupted).await;
        let deadline = Instant::now() + MINUTE;
        standby.world.kill_all();
        for _ in 0..3 {
            sleep(12 * SECOND).await;
            let node = leader(&source.world, 0);
            source.world.crash(node, Crash::Kill);
            sleep(3 * SECOND).await;
            source.world.start(node);
        }
        assert!(source.cutover_state().is_active(), "the operator has time to run the command again");
        sleep_until(deadline).await;
        assert_eq!(source.cutover_state(), CutoverState::Cancelled, "after {interrupted:?}");
        source.client.put("key", "old").await.unwrap();
        standby.world.start_all();
        sleep(10 * SECOND).await;
    }
    Box::pin(assert_cutover_keeps_a_write(&source, &standby)).await;
}

#[tokio::test(start_paused = true)]
async fn command_cancels_if_the_standby_dies_before_the_commit_and_waits_for_it_afterwards() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    let fault = async {
        source.reach(CutoverState::Fencing).await;
        standby.world.kill_all();
    };
    let (result, ()) = tokio::join!(cut_over(&source, &standby), fault);
    assert!(matches!(result, Err(CutoverError::Standby(_))), "{result:?}");
    assert_eq!(source.cutover_state(), CutoverState::Cancelled);
    source.client.put("key", "new").await.unwrap();

    standby.world.start_all();
    let fault = async {
        source.reach(CutoverState::Committed).await;
        standby.world.kill_all();
        sleep(2 * MINUTE).await;
        assert_eq!(source.cutover_state(), CutoverState::Committed);
        standby.world.start_all();
    };
    tokio::join!(cut_over(&source, &standby), fault).0.unwrap();
    assert_eq!(standby.client.get("key").await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn source_stays_fenced_if_an_operator_has_promoted_the_standby() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    cut_over_until(&source, &standby, CutoverState::Fencing).await;
    sleep(5 * SECOND).await;
    source.world.kill_all();
    restore(&standby, RunRequest { promote: true, force: true, ..RunRequest::default() }).await.unwrap();
    standby.client.put("key", "new").await.unwrap();
    sleep(MINUTE).await;
    source.world.start_all();
    for is_unavailable in [true, false] {
        source.world.object_store.set_unavailable(is_unavailable);
        sleep(15 * SECOND).await;
        assert_fenced(&source).await;
    }
    cut_over(&source, &standby).await.unwrap();
}
