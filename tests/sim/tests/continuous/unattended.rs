//! Cutovers whose command or standby dies while no operator is watching.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::time::Duration;

use flotilla_admin::cutover::{self, CutoverError};
use flotilla_client::ErrorKind;
use flotilla_cloud_migration::CutoverState;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::host::Crash;
use flotilla_sim::schedule_workload::controller_state;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::{Instant, sleep, sleep_until};

use super::scripted::{Cluster, SECOND, assert_cutover_keeps_a_write, restore, source_and_standby};
use crate::scripted::{leader, poll_every};

const MINUTE: Duration = Duration::from_secs(60);

fn state(source: &Cluster) -> CutoverState {
    controller_state(&source.world).0.cutover_state()
}

async fn cut_over(source: &Cluster, standby: &Cluster) -> Result<(), CutoverError> {
    let from = source.client.admin();
    let to = standby.client.admin();
    Box::pin(cutover::run(&from, &to, cutover::Options::default(), |_, _| ())).await.map(drop)
}

async fn reach(source: &Cluster, wanted: CutoverState) {
    poll_every(SECOND / 1000, &wanted.name(), || (state(source) == wanted).then_some(())).await;
}

async fn kill_command_in(wanted: CutoverState, source: &Cluster, standby: &Cluster) {
    tokio::select! {
        biased;
        () = reach(source, wanted) => {}
        result = cut_over(source, standby) => panic!("the cutover ended before {wanted:?}: {result:?}"),
    }
}

fn kill(cluster: &Cluster) {
    for id in cluster.world.host_ids() {
        cluster.world.crash(id, Crash::Kill);
    }
}

fn restart(cluster: &Cluster) {
    cluster.world.host_ids().into_iter().for_each(|id| cluster.world.start(id));
}

async fn assert_fenced(source: &Cluster) {
    let client = source.client.with_timeout(2 * SECOND);
    let refusal = client.put("key", "refused").await.unwrap_err();
    assert!(refusal.kind() == ErrorKind::Timeout && refusal.to_string().contains("has fenced"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn source_cancels_within_a_minute_without_command_or_standby_and_across_failovers() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    for interrupted in [CutoverState::Preparing, CutoverState::Fencing] {
        kill_command_in(interrupted, &source, &standby).await;
        let deadline = Instant::now() + MINUTE;
        kill(&standby);
        for _ in 0..3 {
            sleep(12 * SECOND).await;
            let node = leader(&source.world, 0);
            source.world.crash(node, Crash::Kill);
            sleep(3 * SECOND).await;
            source.world.start(node);
        }
        assert!(state(&source).is_active(), "the operator has time to run the command again");
        sleep_until(deadline).await;
        assert_eq!(state(&source), CutoverState::Cancelled, "after {interrupted:?}");
        source.client.put("key", "old").await.unwrap();
        restart(&standby);
        sleep(10 * SECOND).await;
    }
    Box::pin(assert_cutover_keeps_a_write(&source, &standby)).await;
}

#[tokio::test(start_paused = true)]
async fn command_cancels_if_the_standby_dies_before_the_commit_and_waits_for_it_afterwards() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    let fault = async {
        reach(&source, CutoverState::Fencing).await;
        kill(&standby);
    };
    let (result, ()) = tokio::join!(cut_over(&source, &standby), fault);
    assert!(matches!(result, Err(CutoverError::Standby(_))), "{result:?}");
    assert_eq!(state(&source), CutoverState::Cancelled);
    source.client.put("key", "new").await.unwrap();

    restart(&standby);
    let fault = async {
        reach(&source, CutoverState::Committed).await;
        kill(&standby);
        sleep(2 * MINUTE).await;
        assert_eq!(state(&source), CutoverState::Committed);
        restart(&standby);
    };
    tokio::join!(cut_over(&source, &standby), fault).0.unwrap();
    assert_eq!(standby.client.get("key").await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn source_stays_fenced_if_an_operator_has_promoted_the_standby() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    kill_command_in(CutoverState::Fencing, &source, &standby).await;
    sleep(5 * SECOND).await;
    kill(&source);
    restore(&standby, RunRequest { promote: true, force: true, ..RunRequest::default() }).await.unwrap();
    standby.client.put("key", "new").await.unwrap();
    sleep(MINUTE).await;
    restart(&source);
    for is_unavailable in [true, false] {
        source.world.object_store.set_unavailable(is_unavailable);
        sleep(15 * SECOND).await;
        assert_fenced(&source).await;
    }
    cut_over(&source, &standby).await.unwrap();
}
