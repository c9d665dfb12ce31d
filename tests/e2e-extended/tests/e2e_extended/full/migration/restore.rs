//! Restore is atomic: a cluster serves either all of a dump or none of it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{Client, ClientError};
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::migration_fixture::{
    FAST_ARGS, FIVE_GROUPS, MigrationFixture, THREE_GROUPS, TIMEOUT, TestStore,
};
use flotilla_test_support::seaweed::SECRET_KEY;
use serde_json::Value;

const KEYS: u64 = 12_000;

/// Dumps a cluster of three groups and shuts the cluster down. Returns the store and the dumped rows.
async fn create_dump(prefix: &str) -> (TestStore, std::collections::BTreeMap<String, String>) {
    let fixture = MigrationFixture::empty(TestStore::in_memory().await, 8, THREE_GROUPS).await;
    fixture.fill(KEYS).await;
    let client = fixture.cluster.client().await;
    for i in 0..50 {
        client.append(format!("key{i}"), "x").await.expect("appends");
        client.delete(format!("key{}", 100 + i)).await.expect("deletes");
    }
    client.put_with_ttl("expiring", "x", Duration::from_secs(3600)).await.expect("puts");
    let exported = fixture.export().await;
    assert_eq!(exported.len() as u64, KEYS - 50 + 1);
    fixture.try_start(prefix, FAST_ARGS).await.expect(0, &["done"]);
    (fixture.store, exported)
}

/// Polls one key during a restore and returns the sequence of distinct results.
async fn observe_key(client: Client, key: &str, should_stop: impl Fn(&[&str]) -> bool) -> Vec<&'static str> {
    let mut states = Vec::new();
    while !should_stop(&states) {
        let state = match client.get(key.to_owned()).await {
            Ok(None) => "absent",
            Ok(Some(_)) => "present",
            Err(ClientError::Timeout { last_error, .. }) if last_error.contains("being restored") => {
                "refused"
            }
            // A killed or overloaded node gives no information about the key.
            Err(ClientError::Timeout { .. } | ClientError::Unreachable { .. }) => continue,
            Err(error) => panic!("{error}"),
        };
        if states.last() != Some(&state) {
            states.push(state);
        }
    }
    states
}

/// Restores three groups into five with a different number of shards, and kills the driving node midway. No
/// key is served until the whole restore is done.
#[tokio::test(flavor = "multi_thread")]
async fn restore_into_more_groups_is_atomic_despite_a_crash() {
    let (store, exported) = create_dump("three").await;
    let source = store.manifest("three").await["cluster"].clone();
    // Stall the download midway until a read has been refused and the node has been killed, so that the test
    // does not depend on timing.
    let proxy = store.start_proxy().await;
    proxy.hold_responses_after(KEYS * 250);
    let refused = AtomicBool::new(false);
    let fixture = MigrationFixture::empty(store, 11, FIVE_GROUPS).await;
    let stop = AtomicBool::new(false);
    let client = fixture.cluster.client().await.with_timeout(Duration::from_millis(300));
    let observing = observe_key(client, "key7", |states| {
        refused.store(states.contains(&"refused"), Ordering::Relaxed);
        stop.load(Ordering::Relaxed)
    });
    let restoring = async {
        let killing = async {
            let started = Instant::now();
            while !refused.load(Ordering::Relaxed) || !fixture.cluster.logs().contains("restore started") {
                assert!(started.elapsed() < TIMEOUT, "the restore does not begin");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // The CLI tries the first endpoint first, so node 1 drives the restore.
            fixture.cluster.kill9(&[1]);
            proxy.heal();
            tokio::time::sleep(Duration::from_millis(500)).await;
            fixture.cluster.restart(&[1]);
        };
        let (output, ()) = tokio::join!(fixture.restore("three"), killing);
        stop.store(true, Ordering::Relaxed);
        output
    };
    let (output, states) = tokio::join!(restoring, observing);
    let output = output.expect(0, &["restored", "the cluster is serving"]);
    assert!(output.stderr.contains("was interrupted"), "the node was killed too late: {}", output.stderr);
    let (absent, rest) = states.split_at(usize::from(states[0] == "absent"));
    assert!(absent.len() <= 1 && rest[0] == "refused", "{states:?}");
    assert!(!rest.contains(&"absent"), "an empty cluster was served after the restore had begun: {states:?}");

    assert_eq!(fixture.export().await, exported, "the same keys and values");
    let client = fixture.cluster.client().await;
    assert_ne!(Value::String(client.cluster().to_string()), source, "the cluster keeps its own id");
    client.put("after", "x").await.expect("the restored cluster is writable");
    fixture.restore("three").await.expect(0, &["already restored"]);
    assert_eq!(client.get("after").await.expect("reads").map(|found| found.value), Some("x".into()));
}

/// The driver delegates each file to the leader of its group, and reads the file itself if that node stalls.
#[tokio::test(flavor = "multi_thread")]
async fn restore_driver_takes_over_files_of_a_paused_node() {
    let (store, exported) = create_dump("silent").await;
    let proxy = store.start_proxy().await;
    proxy.hold_responses_after(KEYS * 10);
    // Node 1 drives, and only node 2 can lead.
    let fixture = MigrationFixture::empty(store, 8, &[(1, &[2])]).await;
    let pausing = async {
        let reading = async || proxy.is_holding().then_some(()).ok_or("not yet".to_owned());
        eventually("a file is being read", TIMEOUT, reading).await;
        fixture.cluster.node(2).pause();
        let is_timed_out = || fixture.cluster.node(1).log_text().contains("delegated read failed");
        let check_timed_out = async || is_timed_out().then_some(()).ok_or("not yet".to_owned());
        eventually("the delegated read times out", TIMEOUT, check_timed_out).await;
        fixture.cluster.node(2).resume();
        proxy.heal();
    };
    let (output, ()) = tokio::join!(fixture.restore("silent"), pausing);
    let output = output.expect(0, &["the cluster is serving"]);
    assert!(!output.stderr.contains("was interrupted"), "{}", output.stderr);
    assert!(files_read_by_leaders(&fixture) < 8);
    assert_eq!(fixture.export().await, exported);
}

/// Returns the number of files that group leaders read, from the log line of the published (completed)
/// restore.
fn files_read_by_leaders(fixture: &MigrationFixture) -> u32 {
    let logs = fixture.cluster.logs();
    let (_, rest) = logs.split_once("files_read_by_leaders=").expect("a restore was published");
    rest.split_whitespace().next().and_then(|count| count.parse().ok()).expect("a number")
}

/// Covers a corrupt file, a truncated file, a newer format and a missing manifest. The error names the cause,
/// and the cluster serves as empty again.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_dump_is_rejected_and_cluster_stays_empty() {
    let (store, exported) = create_dump("bad").await;
    let manifest = store.manifest("bad").await;
    let files = manifest["files"].as_array().expect("files");
    let key = files[files.len() - 1]["key"].as_str().expect("a key").to_owned();
    let original = store.objects("bad").get(&key).await.expect("the object exists").to_vec();
    let fixture = MigrationFixture::empty(store, 5, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let client = fixture.cluster.client().await;
    let assert_serves_empty = async || {
        assert_eq!(client.get("key7").await.expect("reads"), None, "no partly restored data is visible");
    };

    // Corrupt the middle of the last file, so that other data has been restored before the error is found.
    fixture
        .store
        .modify_object("bad", &key, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        })
        .await;
    fixture.restore("bad").await.expect(1, &[&key, "(dump_damaged, in restore)"]);
    assert_serves_empty().await;
    let args = [
        "backup",
        "verify",
        &fixture.store.url("bad"),
        "--deep",
        "--credentials-file",
        &fixture.store.credentials_file(),
    ];
    fixture.cluster.flotilla(&args).await.expect(1, &[&key]);

    fixture.store.modify_object("bad", &key, |bytes| bytes.truncate(original.len() / 2)).await;
    fixture.restore("bad").await.expect(1, &[&key]);
    assert_serves_empty().await;
    fixture.store.modify_object("bad", &key, |bytes| *bytes = original).await;

    let bump_format = |bytes: &mut Vec<u8>| {
        let mut json: Value = serde_json::from_slice(bytes).expect("JSON");
        json["format"] = 99.into();
        *bytes = serde_json::to_vec(&json).expect("JSON");
    };
    fixture.store.modify_object("bad", "MANIFEST.json", bump_format).await;
    fixture.restore("bad").await.expect(1, &["99", "(dump_newer, in check)"]);
    assert_serves_empty().await;
    fixture
        .store
        .modify_object("bad", "MANIFEST.json", |bytes| *bytes = serde_json::to_vec(&manifest).expect("JSON"))
        .await;
    fixture.restore("nothing").await.expect(1, &["MANIFEST.json"]);
    assert_serves_empty().await;

    // Once repaired, the dump restores into the same cluster that rejected it.
    fixture.restore("bad").await.expect(0, &["the cluster is serving"]);
    assert_eq!(fixture.export().await, exported);
}

/// The object store fails midway. The error says that the cluster is not serving and how to recover.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_restore_is_reported_and_can_be_abandoned() {
    let (store, exported) = create_dump("open").await;
    let proxy = store.start_proxy().await;
    proxy.hold_responses_after(KEYS * 250);
    let fixture = MigrationFixture::empty(store, 4, &[(1, &[1, 2, 3])]).await;
    let disconnecting = async {
        let check_started = async || {
            fixture.cluster.logs().contains("restore started").then_some(()).ok_or("not yet".to_owned())
        };
        eventually("the restore begins", TIMEOUT, check_started).await;
        drop(proxy);
    };
    let (output, ()) = tokio::join!(fixture.restore("open"), disconnecting);
    output.expect(1, &["target_unreachable", "stays open", "--abandon", "a retry may succeed"]);
    let client = fixture.cluster.client_with_timeout(Duration::from_secs(1)).await;
    assert!(client.get("key7").await.is_err(), "an open restore must not serve reads");
    fixture.cluster.flotilla(&["restore", "--abandon"]).await.expect(0, &["restore abandoned"]);
    assert!(fixture.export().await.is_empty());
    fixture.store.write_credentials("keys", SECRET_KEY, &fixture.store.address());
    fixture.restore("open").await.expect(0, &["the cluster is serving"]);
    assert!(files_read_by_leaders(&fixture) > 0, "the driver read all files itself");
    assert_eq!(fixture.export().await, exported);
}

/// The refused restore must not disturb concurrent writes.
#[tokio::test(flavor = "multi_thread")]
async fn restore_into_non_empty_cluster_is_refused() {
    let store = TestStore::in_memory().await;
    let fixture = MigrationFixture::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    fixture.fill(500).await;
    fixture.try_start("own", FAST_ARGS).await.expect(0, &["done"]);
    let before = fixture.export().await;
    let client = fixture.cluster.client_with_timeout(Duration::from_secs(1)).await;
    let stop = AtomicBool::new(false);
    let writing = async {
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            client.put("mine", writes.to_string()).await.expect("no write is refused");
            writes += 1;
        }
        writes
    };
    let restoring = async {
        let output = fixture.restore("own").await;
        stop.store(true, Ordering::Relaxed);
        output
    };
    let (writes, output) = tokio::join!(writing, restoring);
    output.expect(1, &["written to", "empty cluster", "(restore_refused, in open)"]);
    assert!(writes > 0, "nothing was written meanwhile");
    let mut after = fixture.export().await;
    after.remove("mine");
    assert_eq!(after, before);
    fixture
        .cluster
        .flotilla(&["restore", "--abandon"])
        .await
        .expect(1, &["no open restore to abandon (restore_refused)"]);
}
