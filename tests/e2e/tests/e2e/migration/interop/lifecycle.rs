//! The life cycle of a migration: success, cancellation in every state, and node crashes in every state.

use std::time::{Duration, Instant};

use flotilla_objstore::{Location, RequestOptions, Target};
use serde_json::Value;

use super::fixture::{FAST_ARGS, MigrationFixture, SLOW_ARGS, TestStore, is_in_state};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

/// Makes the dump last at least four seconds, for the tests that fail if they miss that state.
const LONG_DUMP_ARGS: &[&str] = &[
    "--freeze-until=dumped",
    "--dump-bytes-per-second=1000000",
    "--upload-bytes-per-second=1000000",
    "--multipart-bytes=1000",
];
/// Makes the upload last more than half a minute, so that the job does not finish before it is cancelled.
const LONG_UPLOAD_ARGS: &[&str] = &[
    "--freeze-until=dumped",
    "--dump-bytes-per-second=4000000",
    "--upload-bytes-per-second=50000",
    "--multipart-bytes=1000",
];

/// Also checks that no credentials appear in the output or the logs.
#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_states_and_progress_in_order() {
    let fixture = MigrationFixture::new().await;
    fixture.start("whole", LONG_DUMP_ARGS).await;
    let watch_output = fixture.cluster.flotilla(&["--json", "migration", "status", "--wait"]).await;
    let lines: Vec<Value> =
        watch_output.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON lines")).collect();
    let progress: Vec<u64> = lines.iter().filter_map(|line| line["progress"].as_u64()).collect();
    assert!(progress.is_sorted() && progress.last() == Some(&100), "{progress:?}");
    let mut states: Vec<&str> = lines.iter().filter_map(|line| line["state"].as_str()).collect();
    states.dedup();
    // A watcher sees only the current state, so it may miss one that lasts a few milliseconds.
    let mut order = ["init", "setup", "dump", "upload", "done"].into_iter();
    assert!(states.iter().all(|state| order.any(|next| next == *state)), "out of order: {states:?}");
    assert!(states.ends_with(&["dump", "upload", "done"]), "{states:?}");
    for (state, min, max) in [("setup", 1, 19), ("dump", 20, 49), ("upload", 50, 99)] {
        let is_in_range = |line: &&Value| (min..=max).contains(&line["progress"].as_u64().unwrap_or(0));
        assert!(
            lines.iter().filter(|line| line["state"] == state).all(|line| is_in_range(&line)),
            "{state}: {progress:?}"
        );
    }
    fixture.verify("whole").await;
    fixture.assert_cleaned_up("whole").await;
    let logs: String =
        fixture.cluster.nodes().iter().map(|node| fixture.cluster.node(*node).log_text()).collect();
    for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-Signature"] {
        assert!(!watch_output.stdout.contains(secret) && !logs.contains(secret), "{secret} leaked");
    }
    fixture
        .cluster
        .flotilla(&[
            "backup",
            "start",
            &fixture.store.url("whole"),
            "--credentials",
            super::fixture::CREDENTIALS,
        ])
        .await
        .expect(1, &["MANIFEST"]);
}

/// Also checks that a shard move requested during the freeze waits for the thaw.
#[tokio::test(flavor = "multi_thread")]
async fn cancel_in_any_state_thaws_and_cleans_up() {
    let fixture = MigrationFixture::new().await;
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["nothing to cancel"]);
    for state in ["init", "setup", "dump", "upload"] {
        cancel_in_state(&fixture, state).await;
    }
    fixture.start("move", LONG_DUMP_ARGS).await;
    fixture.wait_status("frozen", |status| status["state"] == "dump").await;
    fixture.cluster.flotilla(&["ctl", "move", "0", "2"]).await.expect(0, &["committed"]);
    // Do not check the state here: the thaw happens while it is still `dump`.
    let status = fixture.status().await;
    assert!(status["freeze"]["read_only_ms"].is_u64(), "the move did not wait for the thaw: {status}");
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("move").await;
}

async fn cancel_in_state(fixture: &MigrationFixture, state: &str) {
    fixture.start(state, LONG_UPLOAD_ARGS).await;
    if state == "upload" {
        fixture.wait_multipart_upload(state).await;
    } else if state != "init" {
        fixture.wait_status(state, |status| is_in_state(status, state) || status["state"] == "upload").await;
    }
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["cancelled 1"]);
    let started = Instant::now();
    fixture.wait_writable().await;
    assert!(started.elapsed() < Duration::from_secs(5), "writes waited {:?}", started.elapsed());
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "cancelled", "{final_status}");
    assert_eq!(final_status["paused"], false, "{final_status}");
    fixture.assert_cleaned_up(state).await;
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["nothing to cancel"]);
}

/// A worker that dies between creating a multipart upload and recording it leaves an orphaned upload behind.
#[tokio::test(flavor = "multi_thread")]
async fn unrecorded_multipart_upload_is_aborted() {
    let fixture = MigrationFixture::new().await;
    fixture.try_start("first", FAST_ARGS).await.expect(0, &[]);
    let first = fixture.store.manifest("first");
    let key = first["files"][0]["key"].as_str().expect("a file").replacen("m1-", "m2-", 1);
    let url = fixture.store.url("second");
    let credentials_file = Some(fixture.store.credentials_file().into());
    let target =
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default());
    let target = target.expect("the credentials are valid");
    let create_orphan = async |_: &Value| {
        target.create_upload(&key, 1).await.expect("the upload is created");
        assert_eq!(target.list_uploads("m2-").await.expect("listing succeeds").len(), 1);
    };
    fixture.start_with_lock_held("second", create_orphan).await;
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("second").await;
    fixture.assert_cleaned_up("second").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_fails_if_an_uploaded_object_is_missing() {
    let fixture = MigrationFixture::new().await;
    let url = fixture.store.url("missing");
    let credentials_file = Some(fixture.store.credentials_file().into());
    let target =
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default());
    let target = target.expect("the credentials are valid");
    // Upload the files one at a time, each taking several seconds.
    fixture.start("missing", &["--upload-bytes-per-second=300000", "--parallel-parts=1"]).await;
    let files_done = |status: &Value| status["files_done"].as_u64().unwrap_or(0);
    let mut deleted = 0;
    fixture.wait_status("a file is uploaded", |status| files_done(status) > 0).await;
    for object in target.list_objects("").await.expect("listing succeeds") {
        target.delete(&object.key).await.expect("the delete succeeds");
        deleted += 1;
    }
    assert!(deleted > 1, "expected at least the plan and one file");
    let final_status = fixture.wait_finished().await;
    assert_eq!(
        (&final_status["state"], &final_status["error"]["code"]),
        (&"error".into(), &"object_missing".into()),
        "{final_status}"
    );
    assert!(!target.has_manifest().await.expect("the store responds"));
}

/// In each state, kills the job's owner or the node that dumps or uploads a group. The job must still finish.
#[tokio::test(flavor = "multi_thread")]
async fn migration_survives_node_crash_in_every_state() {
    let fixture = MigrationFixture::new().await;
    let kill_owner = async |found: &Value| {
        let owner = [found["owner"]["node"].as_u64().expect("the job has an owner")];
        fixture.cluster.kill9(&owner);
        fixture.cluster.restart(&owner);
    };
    fixture.start_with_lock_held("init", kill_owner).await;
    let final_status = fixture.wait_finished().await;
    assert!(
        final_status["state"] == "done" && final_status["owner"]["epoch"].as_u64() > Some(1),
        "{final_status}"
    );
    fixture.verify("init").await;
    for (i, (state, owner)) in
        [("setup", true), ("dump", true), ("dump", false), ("upload", true), ("upload", false)]
            .into_iter()
            .enumerate()
    {
        let prefix = format!("crash{i}");
        fixture.start(&prefix, SLOW_ARGS).await;
        let worker_node = |status: &Value| status["groups"][0]["node"].as_u64().filter(|node| *node > 0);
        let found = fixture
            .wait_status(state, |status| {
                let is_assigned =
                    if owner { status["owner"]["leased"] == true } else { worker_node(status).is_some() };
                is_assigned && (is_in_state(status, state) || status["state"] == "upload")
            })
            .await;
        let node =
            if owner { found["owner"]["node"].as_u64() } else { worker_node(&found) }.expect("found above");
        fixture.cluster.kill9(&[node]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.cluster.restart(&[node]);
        let final_status = fixture.wait_finished().await;
        assert_eq!(final_status["state"], "done", "node {node} killed in {state}: {final_status}");
        fixture.verify(&prefix).await;
        fixture.assert_cleaned_up(&prefix).await;
    }
    drop(fixture.store);
}
