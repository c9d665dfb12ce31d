//! A dump comes back, whole or not at all.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{Client, ClientError};
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use serde_json::Value;

use super::fixture::{FAST, FIVE, Fixture, Store, THREE, TIMEOUT};
use flotilla_test_support::seaweed::SECRET_KEY;

const KEYS: u64 = 12_000;

/// A dump of three groups, and the cluster gone.
async fn dumped(prefix: &str) -> Option<(Store, std::collections::BTreeMap<String, String>)> {
    let fixture = Fixture::empty(Store::start()?, 8, THREE).await;
    fixture.fill(KEYS).await;
    let client = fixture.cluster.client().await;
    for i in 0..50 {
        client.append(format!("key{i}"), "x").await.expect("appends");
        client.delete(format!("key{}", 100 + i)).await.expect("deletes");
    }
    client.put_with_ttl("mortal", "x", Duration::from_secs(3600)).await.expect("puts");
    let all = fixture.export().await;
    assert_eq!(all.len() as u64, KEYS - 50 + 1);
    fixture.try_start(prefix, FAST).await.expect(0, &["done"]);
    Some((fixture.store, all))
}

/// What a client sees of one key while a restore goes on, in order, without repetitions.
async fn watch(client: Client, key: &str, until: impl Fn(&[&str]) -> bool) -> Vec<&'static str> {
    let mut seen = Vec::new();
    while !until(&seen) {
        let word = match client.get(key.to_owned()).await {
            Ok(None) => "absent",
            Ok(Some(_)) => "there",
            Err(ClientError::Timeout { last, .. }) if last.contains("being restored") => "refused",
            // A node was killed, or all are busy: that says nothing of the key.
            Err(ClientError::Timeout { .. } | ClientError::Unreachable { .. }) => continue,
            Err(error) => panic!("{error}"),
        };
        if seen.last() != Some(&word) {
            seen.push(word);
        }
    }
    seen
}

/// Scenario 13: three groups come back as five, with other shards; a node dies meanwhile, and nothing is served before all is.
#[tokio::test(flavor = "multi_thread")]
async fn three_groups_come_back_as_five() {
    let Some((store, all)) = dumped("three").await else { return };
    let source = store.manifest("three")["cluster"].clone();
    // It stands still half-way until a reader was refused and the node is dead, however fast it is.
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    proxy.hold_answers_after(KEYS * 250);
    store.write_keys("keys", SECRET_KEY, &proxy.address());
    let refused = AtomicBool::new(false);
    let fixture = Fixture::empty(store, 11, FIVE).await;
    let over = AtomicBool::new(false);
    let client = fixture.cluster.client().await.with_timeout(Duration::from_millis(300));
    let seeing = watch(client, "key7", |seen| {
        refused.store(seen.contains(&"refused"), Ordering::Relaxed);
        over.load(Ordering::Relaxed)
    });
    let restoring = async {
        let killing = async {
            let began = Instant::now();
            while !refused.load(Ordering::Relaxed) || !fixture.logs().contains("restore begun") {
                assert!(began.elapsed() < TIMEOUT, "the restore does not begin");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // The first endpoint is asked first: it is the one that drives.
            fixture.cluster.kill9(&[1]);
            proxy.calm();
            tokio::time::sleep(Duration::from_millis(500)).await;
            fixture.cluster.restart(&[1]);
        };
        let (run, ()) = tokio::join!(fixture.restore("three"), killing);
        over.store(true, Ordering::Relaxed);
        run
    };
    let (run, seen) = tokio::join!(restoring, seeing);
    let run = run.expect(0, &["restored", "the cluster serves"]);
    assert!(run.err.contains("broke off"), "the node was killed too late: {}", run.err);
    let (absent, rest) = seen.split_at(usize::from(seen[0] == "absent"));
    assert!(absent.len() <= 1 && rest[0] == "refused", "{seen:?}");
    assert!(!rest.contains(&"absent"), "an empty cluster was served after the restore had begun: {seen:?}");

    assert_eq!(fixture.export().await, all, "the same keys and values");
    let client = fixture.cluster.client().await;
    assert_ne!(Value::String(client.cluster().to_string()), source, "a cluster of its own");
    client.put("after", "x").await.expect("it is writable");
    fixture.restore("three").await.expect(0, &["restored here before"]);
    assert_eq!(client.get("after").await.expect("reads").map(|found| found.value), Some("x".into()));
}

/// Files are read where their groups are led. What a node leaves unfinished, the driver finishes.
#[tokio::test(flavor = "multi_thread")]
async fn the_driver_reads_what_a_silent_node_does_not() {
    let Some((store, all)) = dumped("silent").await else { return };
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    proxy.hold_answers_after(KEYS * 10);
    store.write_keys("keys", SECRET_KEY, &proxy.address());
    // Node 1 drives, and only node 2 can lead.
    let fixture = Fixture::empty(store, 8, &[(1, &[2])]).await;
    let pausing = async {
        let reading = async || proxy.is_holding().then_some(()).ok_or("not yet".to_owned());
        eventually("a file is being read", TIMEOUT, reading).await;
        fixture.cluster.node(2).pause();
        let is_missed = || fixture.cluster.node(1).log_text().contains("does not read its files");
        let missed = async || is_missed().then_some(()).ok_or("not yet".to_owned());
        eventually("the driver misses the node", TIMEOUT, missed).await;
        fixture.cluster.node(2).resume();
        proxy.calm();
    };
    let (run, ()) = tokio::join!(fixture.restore("silent"), pausing);
    let run = run.expect(0, &["the cluster serves"]);
    assert!(!run.err.contains("broke off"), "{}", run.err);
    assert!(files_read_by_leaders(&fixture) < 8);
    assert_eq!(fixture.export().await, all);
}

/// Of the restore that was published.
fn files_read_by_leaders(fixture: &Fixture) -> u32 {
    let logs = fixture.logs();
    let (_, rest) = logs.split_once("files_read_by_leaders=").expect("a restore was published");
    rest.split_whitespace().next().and_then(|count| count.parse().ok()).expect("a number")
}

/// Scenario 14, and what else is refused: the file is named, and the cluster is empty and writable at once.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_damaged_is_not_restored() {
    let Some((store, all)) = dumped("bad").await else { return };
    let manifest = store.manifest("bad");
    let files = manifest["files"].as_array().expect("files");
    let key = files[files.len() - 1]["key"].as_str().expect("a key").to_owned();
    let whole = store.read("bad", &key);
    let fixture = Fixture::empty(store, 5, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let client = fixture.cluster.client_with(Duration::from_secs(5)).await;
    let serves = async || {
        let began = Instant::now();
        assert_eq!(client.get("key7").await.expect("reads"), None, "nothing of it is seen");
        assert!(began.elapsed() < Duration::from_secs(2), "not at once: {:?}", began.elapsed());
    };

    // In the last bytes of a block's rows: everything before is restored by then.
    fixture.store.change("bad", &key, |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
    fixture.restore("bad").await.expect(1, &[&key, "(dump_damaged, in restore)"]);
    serves().await;
    let words = [
        "migration",
        "verify",
        &fixture.store.url("bad"),
        "--deep",
        "--credentials-file",
        &fixture.store.keys(),
    ];
    fixture.cluster.flotilla(&words).await.expect(1, &[&key]);

    fixture.store.change("bad", &key, |bytes| bytes.truncate(whole.len() / 2));
    fixture.restore("bad").await.expect(1, &[&key]);
    serves().await;
    fixture.store.change("bad", &key, |bytes| *bytes = whole);

    let newer = |bytes: &mut Vec<u8>| {
        let mut json: Value = serde_json::from_slice(bytes).expect("JSON");
        json["format"] = 99.into();
        *bytes = serde_json::to_vec(&json).expect("JSON");
    };
    fixture.store.change("bad", "MANIFEST.json", newer);
    fixture.restore("bad").await.expect(1, &["99", "(dump_newer, in check)"]);
    serves().await;
    fixture
        .store
        .change("bad", "MANIFEST.json", |bytes| *bytes = serde_json::to_vec(&manifest).expect("JSON"));
    fixture.restore("nothing").await.expect(1, &["MANIFEST.json"]);
    serves().await;

    // Mended, it goes into the very cluster that refused it.
    fixture.restore("bad").await.expect(0, &["the cluster serves"]);
    assert_eq!(fixture.export().await, all);
}

/// The store goes away half-way: the operator hears that nothing is served, and how to get out of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_stays_open_says_so_and_can_be_given_up() {
    let Some((store, all)) = dumped("open").await else { return };
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    proxy.hold_answers_after(KEYS * 250);
    store.write_keys("keys", SECRET_KEY, &proxy.address());
    let fixture = Fixture::empty(store, 4, &[(1, &[1, 2, 3])]).await;
    let leaving = async {
        let begun =
            async || fixture.logs().contains("restore begun").then_some(()).ok_or("not yet".to_owned());
        eventually("the restore begins", TIMEOUT, begun).await;
        drop(proxy);
    };
    let (run, ()) = tokio::join!(fixture.restore("open"), leaving);
    run.expect(1, &["target_unreachable", "stays open", "--abandon", "may help later"]);
    let client = fixture.cluster.client_with(Duration::from_secs(1)).await;
    assert!(client.get("key7").await.is_err(), "something is served");
    fixture.cluster.flotilla(&["migration", "restore", "--abandon"]).await.expect(0, &["given up"]);
    assert!(fixture.export().await.is_empty());
    fixture.store.write_keys("keys", SECRET_KEY, &fixture.store.address());
    fixture.restore("open").await.expect(0, &["the cluster serves"]);
    assert!(files_read_by_leaders(&fixture) > 0, "the driver read all files itself");
    assert_eq!(fixture.export().await, all);
}

/// A cluster in use refuses a restore, and notices nothing of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_use_is_not_restored_into() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    fixture.fill(500).await;
    fixture.try_start("own", FAST).await.expect(0, &["done"]);
    let before = fixture.export().await;
    let client = fixture.cluster.client_with(Duration::from_secs(1)).await;
    let over = AtomicBool::new(false);
    let writing = async {
        let mut writes = 0;
        while !over.load(Ordering::Relaxed) {
            client.put("mine", writes.to_string()).await.expect("no write is refused");
            writes += 1;
        }
        writes
    };
    let restoring = async {
        let run = fixture.restore("own").await;
        over.store(true, Ordering::Relaxed);
        run
    };
    let (writes, run) = tokio::join!(writing, restoring);
    run.expect(1, &["written to", "empty cluster", "(restore_refused, in open)"]);
    assert!(writes > 0, "nothing was written meanwhile");
    let mut after = fixture.export().await;
    after.remove("mine");
    assert_eq!(after, before);
    fixture.cluster.flotilla(&["migration", "restore", "--abandon"]).await.expect(1, &["not open"]);
}
