//! The object store or a node stays down: writes resume, and the status names the cause.

use flotilla_e2e::cluster::binary::run_with_env;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::migration_fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use serde_json::Value;

async fn start_fixture(store: TestStore, env_vars: &[(&str, &str)]) -> MigrationFixture {
    let cluster = Cluster::builder().shards(4).http().env_vars(env_vars);
    let fixture = MigrationFixture::with_cluster(store, cluster, &[(1, &[1, 2, 3])]).await;
    fixture.fill(4000).await;
    fixture
}

/// Starts a slow dump, then makes the object store unreachable.
async fn start_and_disconnect_store(fixture: &MigrationFixture, prefix: &str, extra_args: &[&str]) {
    let proxy = fixture.store.start_proxy().await;
    fixture.start(prefix, &[&["--dump-bytes-per-second=1000000"], extra_args].concat()).await;
    fixture.wait_state("dump").await;
    drop(proxy);
}

/// Waits until the sum of a metric over `nodes` satisfies `predicate`.
async fn wait_metric(fixture: &MigrationFixture, nodes: &[u64], name: &str, predicate: impl Fn(f64) -> bool) {
    eventually(name, TIMEOUT, async || {
        let mut sum = 0.0;
        for node in nodes {
            sum += fixture.cluster.metric(*node, name).await;
        }
        if predicate(sum) { Ok(()) } else { Err(sum.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_outage_does_not_prolong_the_freeze() {
    let store = TestStore::in_memory().await;
    let fixture = start_fixture(store, &[]).await;
    start_and_disconnect_store(&fixture, "gone", &["--freeze-until=dumped"]).await;
    fixture.wait_writable().await;
    let status = fixture.status().await;
    assert_eq!(status["state"], "dump", "the job must still wait for the store: {status}");
    assert_eq!(status["files_dumped"], status["files"], "{status}");
    fixture.store.write_credentials("keys", SECRET_KEY, &fixture.store.address());
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("gone").await;
    assert_eq!(
        fixture.store.manifest("gone").await["sums"]["data"]["rows"],
        4000,
        "no write after the thaw is dumped"
    );
}

/// Even with `--freeze-until=done` the freeze is bounded. `watch` reports the failure and exits, although the
/// cleanup of the store can never finish.
#[tokio::test(flavor = "multi_thread")]
async fn freeze_until_done_times_out_during_store_outage() {
    let store = TestStore::in_memory().await;
    let fixture = start_fixture(store, &[]).await;
    start_and_disconnect_store(&fixture, "end", &["--freeze-until=done", "--freeze-timeout=10000ms"]).await;
    wait_metric(&fixture, &[1], "migration_read_only_seconds", |seconds| seconds > 0.0).await;
    assert_eq!(fixture.status().await["freeze"]["read_only_ms"], Value::Null, "the freeze has not ended yet");
    let watched =
        tokio::time::timeout(TIMEOUT, fixture.cluster.flotilla(&["migration", "status", "--wait"])).await;
    let reason = "stopped retrying after 10000 ms because writes are blocked";
    let expected_text =
        ["error target_unreachable in dump", reason, "retry` may succeed", "cleanup pending", "object store"];
    watched.expect("the job fails before the usual 2 minutes of retries").expect(1, &expected_text);
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    wait_metric(&fixture, &[1, 2, 3], "migration_errors_total", |errors| errors == 1.0).await;
    wait_metric(&fixture, &[1], "migration_cleanup_pending", |pending| pending == 1.0).await;
}

/// The simplest form of the command, with credentials from the nodes' environment. One node is down and never
/// confirms its cleanup, which must not block `--wait`.
#[tokio::test(flavor = "multi_thread")]
async fn migration_succeeds_with_env_credentials_and_one_node_down() {
    let store = TestStore::in_memory().await;
    let url = store.url("plain");
    let endpoint = format!("http://{}", store.address());
    let credentials = [
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let fixture = start_fixture(store, &credentials).await;
    fixture.cluster.stop(&[3]).await;
    let args = ["backup", "start", &url, "--wait"];
    let waited = tokio::time::timeout(TIMEOUT, fixture.cluster.flotilla(&args)).await;
    waited
        .expect("--wait ignores the stopped node")
        .expect(0, &["done, 100 %", "cleanup pending: delete local files on node 3"]);
    let args = ["backup", "verify", &url, "--deep"];
    run_with_env(&args, std::process::Stdio::null(), &credentials).await.expect(0, &["every byte was read"]);
    assert!(!fixture.cluster.logs().contains(SECRET_KEY));

    let status = fixture.status().await;
    let number = |value: &Value| value.as_f64().filter(|number| *number > 0.0).expect("a positive number");
    let read_only = number(&status["freeze"]["read_only_ms"]) / 1000.0;
    let dumped = number(&status["bytes_dumped"]);
    let uploaded = number(&status["bytes_files"]);
    wait_metric(&fixture, &[1], "migration_read_only_seconds", |seconds| seconds == read_only).await;
    wait_metric(&fixture, &[1, 2], "migration_last_duration_seconds", |seconds| seconds >= read_only).await;
    wait_metric(&fixture, &[1], "migration_progress_ratio", |ratio| ratio == 1.0).await;
    wait_metric(&fixture, &[1, 2], "migration_state{state=\"done\"}", |nodes| nodes == 2.0).await;
    wait_metric(&fixture, &[1, 2], "migration_errors_total", |errors| errors == 0.0).await;
    wait_metric(&fixture, &[1, 2], "migration_dumped_bytes_total", |bytes| bytes >= dumped).await;
    wait_metric(&fixture, &[1, 2], "migration_uploaded_bytes_total", |bytes| bytes >= uploaded).await;
}
