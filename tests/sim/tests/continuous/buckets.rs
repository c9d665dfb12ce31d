//! A bucket that forbids deletion or stops an upload shows in the cluster's health.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::VecDeque;

use flotilla_admin::health::ProblemKind;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::availability::{diagnose, wait_until_healthy};
use flotilla_sim::migration_workload::url;
use flotilla_sim::schedule_workload::controller_state;
use flotilla_types::cluster_version::SUPPORTED;
use tokio::time::sleep;

use super::scripted::{PREFIX, restore, source_and_target};
use crate::scripted::{SECOND, WAIT_TIMEOUT, wait_until};

/// The prefixes that the manual's lifecycle rule names, for a bucket that forbids deletion.
const LIFECYCLE_PREFIXES: [&str; 4] = ["2", "probe-", "continuous/0", "continuous/bases/"];

#[tokio::test(start_paused = true)]
async fn forbidden_deletion_is_an_advisory_warning_and_the_documented_lifecycle_rule_bounds_the_bucket() {
    let (source, target) = Box::pin(source_and_target(10_000, [SUPPORTED; 2])).await;
    let store = &source.world.object_store;
    store.forbid_deletion();
    // The keys at each of the last `keep` + 2 intervals.
    let mut listings = VecDeque::new();
    for round in 0..12 {
        source.client.put("key", round.to_string()).await.unwrap();
        listings.push_back(store.keys().0);
        sleep(10 * SECOND).await;
        let old = if listings.len() == 3 { listings.pop_front().unwrap() } else { Vec::new() };
        let is_named =
            |key: &str| LIFECYCLE_PREFIXES.iter().any(|it| key.starts_with(&format!("{PREFIX}{it}")));
        for key in old.iter().filter(|key| is_named(key) && store.object(key).is_some()) {
            store.damage(key, |_| None);
        }
    }
    let expired = controller_state(&source.world).0.expired;
    assert!((1..=6).contains(&expired.len()), "retention forgets what the rule has deleted: {expired:?}");
    wait_until_healthy(&source.world, WAIT_TIMEOUT).await.unwrap();
    wait_until("a refusal", || controller_state(&source.world).0.is_deletion_forbidden.then_some(())).await;
    let problems = diagnose(&source.world).await.problems;
    assert!(problems.iter().any(|it| it.kind == ProblemKind::DeletionForbidden), "{problems:?}");
    restore(&target, RunRequest { url: url(PREFIX), ..RunRequest::default() }).await.unwrap();
    assert_eq!(target.client.get("key").await.unwrap().unwrap().value, "11");
}

#[tokio::test(start_paused = true)]
async fn stalled_upload_fails_the_schedule_and_goes_on() {
    let (source, _) = Box::pin(source_and_target(20_000, [SUPPORTED; 2])).await;
    let backups = || controller_state(&source.world).0;
    source.world.object_store.intercept(|request| request.uri().path().ends_with(".kvd")).await;
    source.world.set_store_reachable(false);
    let job = backups().running;
    sleep(60 * SECOND).await;
    let failure = wait_until("the report", || backups().last_failure).await;
    assert!(
        failure.message.contains("keeps what it has uploaded") && backups().running == job,
        "{failure:?}"
    );
    source.world.set_store_reachable(true);
    wait_until("the same job succeeds", || backups().last_good.filter(|record| record.job == job)).await;
    assert_eq!(backups().last_failure, None);
}
