//! A migration that goes well, one that is called off, and one whose nodes die.

use std::time::{Duration, Instant};

use flotilla_objstore::{Location, RequestOptions, Target};
use serde_json::Value;

use super::fixture::{FAST, Fixture, SLOW, Store, is};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

/// Scenarios 1 and 20: states and progress in order; no key anywhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_whole_flow_is_told_in_order() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.start("whole", SLOW).await;
    let told = fixture.cluster.flotilla(&["--json", "migration", "watch"]).await;
    let lines: Vec<Value> =
        told.out.lines().map(|line| serde_json::from_str(line).expect("JSON lines")).collect();
    let progress: Vec<u64> = lines.iter().filter_map(|line| line["progress"].as_u64()).collect();
    assert!(progress.is_sorted() && progress.last() == Some(&100), "{progress:?}");
    let mut states: Vec<&str> = lines.iter().filter_map(|line| line["state"].as_str()).collect();
    states.dedup();
    // A watcher sees the present state; one that lasts for milliseconds it may miss.
    let mut order = ["init", "setup", "dump", "upload", "done"].into_iter();
    assert!(states.iter().all(|state| order.any(|next| next == *state)), "out of order: {states:?}");
    assert!(states.ends_with(&["dump", "upload", "done"]), "{states:?}");
    for (state, least, most) in [("setup", 1, 19), ("dump", 20, 49), ("upload", 50, 99)] {
        let within = |line: &&Value| (least..=most).contains(&line["progress"].as_u64().unwrap_or(0));
        assert!(
            lines.iter().filter(|line| line["state"] == state).all(|line| within(&line)),
            "{state}: {progress:?}"
        );
    }
    fixture.verify("whole").await;
    fixture.assert_tidy("whole").await;
    let logs: String =
        fixture.cluster.nodes().iter().map(|node| fixture.cluster.node(*node).log_text()).collect();
    for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-Signature"] {
        assert!(!told.out.contains(secret) && !logs.contains(secret), "{secret} got out");
    }
    fixture
        .cluster
        .flotilla(&[
            "migration",
            "start",
            &fixture.store.url("whole"),
            "--credentials-file",
            &fixture.store.keys(),
        ])
        .await
        .expect(1, &["MANIFEST"]);
}

/// Scenarios 2 and 16: cancelled in every state, from every node; a move that was asked for waits.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_undoes_everything() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &["nothing to cancel"]);
    for state in ["init", "setup", "dump", "upload"] {
        cancel_in(&fixture, state).await;
    }
    fixture.start("move", SLOW).await;
    fixture.until("frozen", |status| status["state"] == "dump").await;
    fixture.cluster.flotilla(&["ctl", "move", "0", "2"]).await.expect(0, &["committed"]);
    // The thaw comes while the state is still `dump`.
    let status = fixture.status().await;
    assert!(status["freeze"]["read_only_ms"].is_u64(), "the move did not wait for the thaw: {status}");
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("move").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_undoes_everything_at_a_migration_store() {
    let Some(store) = Store::start() else { return };
    cancel_in(&Fixture::with(store.behind_migration_store()).await, "upload").await;
}

async fn cancel_in(fixture: &Fixture, state: &str) {
    fixture.start(state, SLOW).await;
    if state == "upload" {
        fixture.until_in_parts(state).await;
    } else if state != "init" {
        fixture.until(state, |status| is(status, state) || status["state"] == "upload").await;
    }
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &["cancelled 1"]);
    let began = Instant::now();
    fixture.writable_again().await;
    assert!(began.elapsed() < Duration::from_secs(5), "writes waited {:?}", began.elapsed());
    let over = fixture.over().await;
    assert_eq!(over["state"], "cancelled", "{over}");
    assert_eq!(over["paused"], false, "{over}");
    fixture.assert_tidy(state).await;
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &["nothing to cancel"]);
}

/// What a sender leaves that dies between creating an upload and recording it.
#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_nobody_recorded_goes_in_the_end() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.try_start("first", FAST).await.expect(0, &[]);
    let first = fixture.store.manifest("first");
    let key = first["files"][0]["key"].as_str().expect("a file").replacen("m1-", "m2-", 1);
    let (url, credentials_file) = (fixture.store.url("second"), Some(fixture.store.keys().into()));
    let target =
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default());
    let target = target.expect("the keys are right");
    let leave_one = async |_: &Value| {
        target.create_upload(&key, 1).await.expect("the store takes it");
        assert_eq!(target.uploads("m2-").await.expect("the store lists").len(), 1);
    };
    fixture.start_held("second", leave_one).await;
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("second").await;
    fixture.assert_tidy("second").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_that_has_lost_an_object_is_not_done() {
    let Some(fixture) = Fixture::new().await else { return };
    let (url, credentials_file) = (fixture.store.url("robbed"), Some(fixture.store.keys().into()));
    let target =
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default());
    let target = target.expect("the keys are right");
    // Some seconds for each file, one after the other.
    fixture.start("robbed", &["--upload-bytes-per-second=300000", "--parallel-parts=1"]).await;
    let sent = |status: &Value| status["files_done"].as_u64().unwrap_or(0);
    let mut gone = 0;
    fixture.until("a file is sent", |status| sent(status) > 0).await;
    for object in target.objects("").await.expect("the store lists") {
        target.delete(&object.key).await.expect("the store deletes");
        gone += 1;
    }
    assert!(gone > 1, "the plan and a file");
    let over = fixture.over().await;
    assert_eq!(
        (&over["state"], &over["error"]["code"]),
        (&"error".into(), &"object_missing".into()),
        "{over}"
    );
    assert!(!target.has_manifest().await.expect("the store answers"));
}

/// Scenarios 7 and 8: whoever drives it, or dumps or sends a group, dies in every state; it goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_death_does_not_end_it() {
    let Some(fixture) = Fixture::new().await else { return };
    let kill_owner = async |found: &Value| {
        let owner = [found["owner"]["node"].as_u64().expect("it is owned")];
        fixture.cluster.kill9(&owner);
        fixture.cluster.restart(&owner);
    };
    fixture.start_held("init", kill_owner).await;
    let over = fixture.over().await;
    assert!(over["state"] == "done" && over["owner"]["epoch"].as_u64() > Some(1), "{over}");
    fixture.verify("init").await;
    for (i, (state, owner)) in
        [("setup", true), ("dump", true), ("dump", false), ("upload", true), ("upload", false)]
            .into_iter()
            .enumerate()
    {
        let prefix = format!("death{i}");
        fixture.start(&prefix, SLOW).await;
        let busy = |status: &Value| status["groups"][0]["node"].as_u64().filter(|node| *node > 0);
        let found = fixture
            .until(state, |status| {
                let there = if owner { status["owner"]["leased"] == true } else { busy(status).is_some() };
                there && (is(status, state) || status["state"] == "upload")
            })
            .await;
        let node = if owner { found["owner"]["node"].as_u64() } else { busy(&found) }.expect("found above");
        fixture.cluster.kill9(&[node]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.cluster.restart(&[node]);
        let over = fixture.over().await;
        assert_eq!(over["state"], "done", "node {node} killed in {state}: {over}");
        fixture.verify(&prefix).await;
        fixture.assert_tidy(&prefix).await;
    }
    drop(fixture.store);
}
