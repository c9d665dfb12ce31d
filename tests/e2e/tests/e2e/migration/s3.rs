//! Backups to an in-memory S3 server: progress, a restore, cancellation in every state, the freeze, and the
//! loss of a node.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use flotilla_client::{Client, ClientError, ClientOptions, ErrorKind, Expected, Ops};
use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::migration_fixture::{MigrationFixture, TestStore, is_frozen, is_in_state};
use flotilla_env::Environment;
use flotilla_proto::kv_v1::Code;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use serde_json::Value;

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

/// Keeps the cluster frozen for several seconds.
const LONG_FREEZE_ARGS: &[&str] = &["--freeze-until=done", "--dump-bytes-per-second=1000000"];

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
    let logs = fixture.cluster.logs();
    for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-Signature"] {
        assert!(!watch_output.stdout.contains(secret) && !logs.contains(secret), "{secret} leaked");
    }
    fixture.try_start("whole", &[]).await.expect(1, &["MANIFEST"]);
}

/// A full backup and restore through a migration store, without multipart uploads.
#[tokio::test(flavor = "multi_thread")]
async fn dump_round_trips_via_migration_store() {
    let store = TestStore::in_memory().await;
    let fixture = MigrationFixture::with_store(store.behind_migration_store()).await;
    fixture.start("whole", &[]).await;
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("whole").await;
    let exported = fixture.export().await;
    let MigrationFixture { store, cluster } = fixture;
    drop(cluster);
    let fixture = MigrationFixture::empty(store, 3, &[(1, &[1, 2, 3])]).await;
    fixture.restore("whole").await.expect(0, &["the cluster is serving"]);
    assert_eq!(fixture.export().await, exported);
}

async fn cancel_in_state(fixture: &MigrationFixture, state: &str) {
    fixture.start(state, LONG_UPLOAD_ARGS).await;
    if state == "upload" {
        fixture.wait_multipart_upload(state).await;
        assert_staged_files_are_private(&fixture.cluster);
    } else if state != "init" {
        fixture.wait_status(state, |status| is_in_state(status, state) || status["state"] == "upload").await;
    }
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["cancelled 1"]);
    fixture.wait_writable().await;
    fixture.assert_no_freeze_expired();
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "cancelled", "{final_status}");
    assert_eq!(final_status["paused"], false, "{final_status}");
    fixture.assert_cleaned_up(state).await;
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["nothing to cancel"]);
}

fn assert_staged_files_are_private(cluster: &Cluster) {
    let entries = |dir| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let modes: Vec<_> = (cluster.nodes().into_iter())
        .flat_map(|node| entries(cluster.node(node).data_dir().join("migration")))
        .flat_map(|job| entries(job.path()))
        .filter_map(|file| Some(file.metadata().ok()?.permissions().mode() & 0o777))
        .collect();
    assert!(!modes.is_empty() && modes.iter().all(|mode| *mode == 0o600), "{modes:?}");
}

/// Connects a client whose only configured endpoint is `node`.
async fn client_for_node(cluster: &Cluster, node: u64) -> Client {
    let endpoint = cluster.node(node).spec().listen.clone();
    let options = ClientOptions::new(vec![endpoint]).timeout(Duration::from_secs(10));
    Client::connect_with(options, &Environment::real()).await.expect("connects")
}

fn assert_read_only<T: std::fmt::Debug>(operation: &str, node: u64, response: Result<T, ClientError>) {
    let kind = response.as_ref().map_err(ClientError::kind).map(drop);
    assert_eq!(kind, Err(ErrorKind::Refused(Code::ReadOnly)), "{operation} at node {node}: {response:?}");
}

/// While the groups are frozen, every kind of write is refused at every node. Reads still work.
#[tokio::test(flavor = "multi_thread")]
async fn freeze_refuses_writes_and_serves_reads() {
    let fixture = MigrationFixture::new().await;
    let before = fixture.cluster.client().await.get("key1").await.expect("reads").expect("the key exists");
    fixture.start("frozen", LONG_FREEZE_ARGS).await;
    fixture.wait_status("frozen", is_frozen).await;
    for node in fixture.cluster.nodes() {
        let client = client_for_node(&fixture.cluster, node).await;
        assert_read_only("put", node, client.put("key1", "x").await);
        assert_read_only("a new key", node, client.put("new", "x").await);
        assert_read_only(
            "put with a time to live",
            node,
            client.put_with_ttl("key1", "x", Duration::from_secs(9)).await,
        );
        assert_read_only("append", node, client.append("key1", "x").await);
        assert_read_only("delete", node, client.delete("key1").await);
        let swap = client.compare_and_set("key1", Expected::Version(before.version), Some("x".into())).await;
        assert_read_only("compare-and-set", node, swap);
        assert_read_only("txn", node, client.txn(Ops::new().get("key1").put("key1", "x")).await);
        let read = client.get("key1").await.expect("reads succeed").expect("the key exists");
        assert_eq!((&read.value, read.version), (&before.value, before.version), "at node {node}");
        client.get_stale("key1").await.expect("reads succeed");
        client.txn(Ops::new().get("key1").get("key1")).await.expect("reads succeed");
        assert_read_only("lock", node, client.try_lock("mine", "me", Duration::from_secs(5)).await);
    }
    assert!(is_frozen(&fixture.status().await), "the freeze ended before the checks finished");
    assert_eq!(fixture.wait_finished().await["state"], "done");
    let client = fixture.cluster.client().await;
    let written = client.put("key1", "x").await.expect("writes succeed after the thaw");
    assert!(written.version > before.version);
}

mod full {
    use super::*;

    /// Also checks that a shard move requested during the freeze waits for the thaw.
    #[tokio::test(flavor = "multi_thread")]
    async fn cancel_in_any_state_thaws_and_cleans_up() {
        let fixture = MigrationFixture::new().await;
        fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["nothing to cancel"]);
        for state in ["init", "setup", "dump", "upload"] {
            cancel_in_state(&fixture, state).await;
        }
        fixture.start("move", LONG_DUMP_ARGS).await;
        fixture.wait_state("dump").await;
        fixture.cluster.flotilla(&["ctl", "move", "0", "2"]).await.expect(0, &["committed"]);
        // Do not check the state here: the thaw happens while it is still `dump`.
        let status = fixture.status().await;
        assert!(status["freeze"]["read_only_ms"].is_u64(), "the move did not wait for the thaw: {status}");
        assert_eq!(fixture.wait_finished().await["state"], "done");
        fixture.verify("move").await;
    }

    /// By default, every replica keeps a checkpoint of the frozen state. When a group's worker
    /// dies after the thaw, another replica dumps the files.
    #[tokio::test(flavor = "multi_thread")]
    async fn pinned_checkpoint_survives_loss_of_dumping_node() {
        let fixture = MigrationFixture::new().await;
        let extra_args = ["--node-timeout=1500ms", "--dump-bytes-per-second=500000"];
        fixture.start("pinned", &extra_args).await;
        let thawed =
            fixture.wait_status("dump, thawed", |status| status["freeze"]["read_only_ms"].is_u64()).await;
        assert_eq!(thawed["state"], "dump", "the dump finished before the thaw was observed");
        let node = thawed["groups"][0]["node"].as_u64().expect("assigned");
        fixture.cluster.kill9(&[node]);
        fixture.wait_writable().await;
        let final_status = fixture
            .wait_status("finished", |status| status["state"] == "done" || status["state"] == "error")
            .await;
        assert_eq!(final_status["state"], "done", "{final_status}");
        assert_ne!(final_status["groups"][0]["node"], node, "{final_status}");
        fixture.cluster.restart(&[node]);
        fixture.wait_finished().await;
        fixture.verify("pinned").await;
        assert_eq!(
            fixture.store.manifest("pinned").await["sums"]["data"]["rows"],
            8000,
            "the dump must not contain writes made after the thaw"
        );
        fixture.assert_cleaned_up("pinned").await;
    }
}
