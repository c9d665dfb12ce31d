//! What a promotion keeps, and how the source and other standbys learn of it.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use flotilla_admin::health::ProblemKind;
use flotilla_admin::users;
use flotilla_client::access::{Grant, Permission};
use flotilla_dump::Point;
use flotilla_proto::migration_v1::{ChangeCode, SetScheduleRequest};
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::availability::{diagnose, wait_until_healthy};
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::schedule_workload::{self, controller_state};
use flotilla_sim::upgrade::PREVIOUS;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::sleep;

use super::scripted::{Cluster, PREFIX, restore, source_and_standby};
use crate::scripted::{SECOND, WAIT_TIMEOUT, wait_until};

async fn promote(standby: &Cluster, force: bool) -> Result<(), String> {
    restore(standby, RunRequest { promote: true, force, ..RunRequest::default() }).await
}

async fn change_schedule(cluster: &Cluster, request: SetScheduleRequest) {
    let response = schedule_workload::send(&MigrationWorkload::new(cluster.world.clone()), request).await;
    assert_eq!(response.unwrap().code(), ChangeCode::Accepted);
}

async fn assert_reports_promotion(source: &Cluster) {
    wait_until("the report", || controller_state(&source.world).0.open_promotion().cloned()).await;
    sleep(SECOND).await;
    let health = diagnose(&source.world).await;
    let problem = health.problems.iter().find(|it| it.kind == ProblemKind::StandbyPromoted);
    assert!(problem.is_some_and(|it| it.next_step.contains("--dismiss-promotion")), "{:?}", health.problems);
    assert!(!health.is_healthy());
}

#[tokio::test(start_paused = true)]
async fn source_that_returns_with_its_bucket_serves_and_is_unhealthy_until_an_operator_decides() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    source.world.kill_all();
    source.world.object_store.set_unavailable(true);
    promote(&standby, true).await.unwrap();
    source.world.object_store.set_unavailable(false);
    source.world.start_all();
    assert_reports_promotion(&source).await;
    source.client.put("key", "a drill must not stop this").await.unwrap();

    change_schedule(&source, SetScheduleRequest { dismiss_promotion: true, ..Default::default() }).await;
    sleep(20 * SECOND).await;
    wait_until_healthy(&source.world, WAIT_TIMEOUT).await.unwrap();
    assert!(controller_state(&source.world).0.schedule.is_some());
}

#[tokio::test(start_paused = true)]
async fn promotion_stops_a_second_standby_and_is_reported_by_the_source_alone_after_a_takeover() {
    let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
    let second = standby.start_second(SimPlan { seed: 3, ..standby.world.plan.clone() }).await;
    restore(&second, RunRequest { url: url(PREFIX), follow: true, ..RunRequest::default() }).await.unwrap();
    let schedule = controller_state(&source.world).0.schedule;
    source.world.kill_all();
    sleep(23 * SECOND).await;
    promote(&standby, false).await.unwrap();
    let refusal = promote(&second, false).await.unwrap_err();
    assert!(refusal.contains("another standby was promoted"), "{refusal}");
    second.world.kill_all();

    change_schedule(&standby, SetScheduleRequest { schedule, take_over: true, ..Default::default() }).await;
    source.world.start_all();
    assert_reports_promotion(&source).await;
    sleep(20 * SECOND).await;
    wait_until_healthy(&standby.world, WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn forced_promotion_applies_every_point_up_to_the_first_damaged_one() {
    for (damaged, expected) in [(None, "newest"), (Some(".json"), "readable"), (Some(".rows"), "readable")] {
        let (source, standby) = Box::pin(source_and_standby([SUPPORTED; 2])).await;
        standby.world.set_store_reachable(false);
        source.client.put("key", "readable").await.unwrap();
        sleep(5 * SECOND).await;
        let before = source.world.object_store.keys().0;
        source.client.put("key", "newest").await.unwrap();
        sleep(3 * SECOND).await;
        source.world.kill_all();
        let store = &source.world.object_store;
        let points = format!("{PREFIX}{}", Point::chain_prefix(1));
        for key in store.keys().0.iter().filter(|key| key.starts_with(&points) && !before.contains(key)) {
            if damaged.is_some_and(|suffix| key.ends_with(suffix)) {
                store.damage(key, |bytes| Some(vec![0; bytes.len()]));
            }
        }
        standby.world.set_store_reachable(true);
        if damaged == Some(".rows") {
            // The request waits for a standby that fails, and a simulated request has only 30 seconds.
            sleep(30 * SECOND).await;
        }
        promote(&standby, true).await.unwrap();
        let found = standby.client.get("key").await.unwrap();
        assert_eq!(found.map(|it| it.value), Some(expected.into()), "with damage to {damaged:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn forced_promotion_before_version_3_is_refused_only_for_a_name_that_collides() {
    for own_role in ["reader", "other"] {
        let (source, standby) = Box::pin(source_and_standby([PREVIOUS; 2])).await;
        let reading = |prefix: &str| vec![Grant::new(Permission::Read, prefix)];
        users::add_role(&standby.client.admin(), own_role, reading("secret/")).await.unwrap();
        users::add_role(&source.client.admin(), "reader", reading("public/")).await.unwrap();
        users::add_user(&source.client.admin(), "ada", &["reader"]).await.unwrap();
        sleep(5 * SECOND).await;
        source.world.kill_all();
        let request = RunRequest { promote: true, force: true, insecure: true, ..RunRequest::default() };
        match restore(&standby, request).await {
            Ok(()) => assert_eq!(own_role, "other"),
            Err(refusal) => {
                assert!(own_role == "reader" && refusal.contains("different role reader"), "{refusal}");
            }
        }
    }
}
