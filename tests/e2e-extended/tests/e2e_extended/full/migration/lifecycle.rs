//! A migration meets orphaned uploads, lost objects, and node crashes in every state.

use std::time::Duration;

use flotilla_e2e::migration_fixture::{FAST_ARGS, MigrationFixture, SLOW_ARGS, is_in_state};
use serde_json::Value;

/// A worker that dies between creating a multipart upload and recording it leaves an orphaned upload behind.
#[tokio::test(flavor = "multi_thread")]
async fn unrecorded_multipart_upload_is_aborted() {
    let fixture = MigrationFixture::new().await;
    fixture.try_start("first", FAST_ARGS).await.expect(0, &[]);
    let first = fixture.store.manifest("first").await;
    let key = first["files"][0]["key"].as_str().expect("a file").replacen("m1-", "m2-", 1);
    let target = fixture.store.objects("second");
    let create_orphan = async |_: &Value| {
        target.bucket().expect("a bucket").create_upload(&key, 1).await.expect("the upload is created");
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
    let target = fixture.store.objects("missing");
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
    fixture.wait_failed("object_missing").await;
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
}
