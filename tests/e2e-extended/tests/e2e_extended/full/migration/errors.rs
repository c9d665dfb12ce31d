//! A full disk or a stuck shard move fails a backup with an error code.

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::migration_fixture::{CREDENTIALS, MigrationFixture, TIMEOUT, TestStore, assert_failed};
use serde_json::{Value, json};

/// The disk fills up after the preflight check. Once there is space again, a retry succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn full_disk_fails_the_dump_and_retry_succeeds() {
    let fixture = MigrationFixture::new().await;
    let fill_disks = async |_: &Value| {
        for node in fixture.cluster.nodes() {
            let dir = fixture.cluster.node(node).data_dir().join("migration/m1");
            std::fs::create_dir_all(&dir).expect("a directory");
            std::os::unix::fs::symlink("/dev/full", dir.join("f000000.part")).expect("a link");
        }
    };
    fixture.start_with_lock_held("full", fill_disks).await;
    assert_failed(&fixture.wait_finished().await, "no_space", "dump");
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    fixture.assert_cleaned_up("full").await;
    fixture.cluster.flotilla(&["migration", "retry", "--wait"]).await.expect(0, &["attempt 2", "done"]);
    fixture.verify("full").await;
}

/// A group whose only node is dead leaves, so the moves of its shards can never finish.
#[tokio::test(flavor = "multi_thread")]
async fn stuck_move_fails_preflight_and_times_out_the_job() {
    let store = TestStore::in_memory().await;
    let cluster = store.share_with(Cluster::builder()).nodes(4).shards(2).start().await;
    let fixture = MigrationFixture { store, cluster };
    let cluster = &fixture.cluster;
    let client = fixture.cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[4])]).await;
    let url = fixture.store.url("stuck");
    let preflight = async || {
        cluster.flotilla(&["backup", "start", "--dry-run", &url, "--credentials", CREDENTIALS]).await
    };
    preflight().await.expect(0, &["moves    ok"]);
    cluster.kill9(&[4]);
    cluster.leave_no_wait(&client, &[2]).await;
    let preflight_failure = eventually("preflight names the move", TIMEOUT, async || {
        let output = preflight().await;
        if output.stdout.contains("moves    FAILED") { Ok(output) } else { Err(output.stdout) }
    });
    preflight_failure.await.expect(1, &["has not arrived at group 1", "group 2"]);
    fixture.start("stuck", &["--skip-preflight", "--drain-timeout=1000ms"]).await;
    let final_status = fixture.wait_finished().await;
    assert_eq!(
        json!([final_status["error"]["code"], final_status["paused"]]),
        json!(["drain_timeout", false]),
        "{final_status}"
    );
}
