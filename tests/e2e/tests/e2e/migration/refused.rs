//! Bad input and bad connections: whoever starts or restores what cannot go well is told why, and writes go on.

use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::binary::Run;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use serde_json::{Value, json};

use super::fixture::{Fixture, Store, TIMEOUT};
use flotilla_test_support::seaweed::SECRET_KEY;

/// Where nobody listens.
const NOWHERE: &str = "127.0.0.1:9";

struct Bad {
    fixture: Fixture,
    client: Client,
    /// Where a dump is, and where none is.
    taken: String,
    free: String,
    /// Files with keys: right, wrong, for a store that is not there, and no file at all.
    good: String,
    wrong: String,
    nowhere: String,
    none: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_go_well_says_why() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture::empty(store, 8, &[(1, &[1, 2, 3])]).await;
    fixture.fill(4000).await;
    through_a_bad_network(&fixture).await;
    let (store, client) = (&fixture.store, fixture.cluster.client().await);
    let bad = Bad {
        taken: store.url("taken"),
        free: store.url("free"),
        good: store.keys(),
        wrong: store.write_keys("wrong", "another-secret", &store.address()),
        nowhere: store.write_keys("nowhere", SECRET_KEY, NOWHERE),
        none: format!("{}-of-nobody", store.keys()),
        client,
        fixture,
    };
    let starting = async {
        bad.starts_are_refused().await;
        bad.without_a_look_first_they_fail().await;
        bad.keys_may_turn_wrong_meanwhile().await;
    };
    // A store that does not answer is asked for 13 s.
    tokio::join!(Box::pin(bad.restores_are_refused()), Box::pin(starting));
}

/// The disk fills up after the look at it. With room again, a retry arrives.
#[tokio::test(flavor = "multi_thread")]
async fn no_room_for_the_dump_ends_it_and_writes_go_on() {
    let Some(fixture) = Fixture::new().await else { return };
    let fill_disks = async |_: &Value| {
        for node in fixture.cluster.nodes() {
            let folder = fixture.cluster.node(node).data().join("migration/m1");
            std::fs::create_dir_all(&folder).expect("a folder");
            std::os::unix::fs::symlink("/dev/full", folder.join("f000000.part")).expect("a link");
        }
    };
    fixture.start_held("full", fill_disks).await;
    failed(&fixture.over().await, "no_space", "dump");
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    fixture.assert_tidy("full").await;
    fixture.cluster.flotilla(&["migration", "retry", "--wait"]).await.expect(0, &["attempt 2", "done"]);
    fixture.verify("full").await;
}

/// With `--keep-files` a retry sends the dump that failed to arrive, not the cluster as it is by then.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_sends_the_files_that_were_kept() {
    let Some(fixture) = Fixture::new().await else { return };
    let store = &fixture.store;
    fixture.start("kept", &["--keep-files", "--dump-bytes-per-second=1000000"]).await;
    fixture.until("dump", |status| status["state"] == "dump").await;
    store.write_keys("keys", "another-secret", &store.address());
    let first = fixture.until("failed", |status| status["state"] == "error").await;
    assert_eq!(first["files_kept"], true, "{first}");
    store.write_keys("keys", SECRET_KEY, &store.address());
    fixture.over().await;
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    fixture.cluster.flotilla(&["migration", "retry", "--wait"]).await.expect(0, &["attempt 2", "done"]);
    assert_eq!(fixture.over().await["files_of"], first["id"]);
    assert_eq!(store.manifest("kept")["sums"]["data"]["rows"], 8000);
    fixture.verify("kept").await;
    fixture.assert_tidy("kept").await;
}

/// A group leaves whose only node is dead: its shards get nowhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_that_is_stuck_is_named_first_and_not_waited_for_for_ever() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture { store, cluster: Cluster::builder().nodes(4).shards(2).start().await };
    let (cluster, client) = (&fixture.cluster, fixture.cluster.client().await);
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[4])]).await;
    let (url, keys) = (fixture.store.url("stuck"), fixture.store.keys());
    let preflight =
        async || cluster.flotilla(&["migration", "preflight", &url, "--credentials-file", &keys]).await;
    preflight().await.expect(0, &["moves    ok"]);
    cluster.kill9(&[4]);
    cluster.leave_only(&client, &[2]).await;
    let named = eventually("preflight names the move", TIMEOUT, async || {
        let run = preflight().await;
        if run.out.contains("moves    NO") { Ok(run) } else { Err(run.out) }
    });
    named.await.expect(1, &["does not get to group 1", "group 2"]);
    fixture.start("stuck", &["--skip-preflight", "--drain-timeout-ms=1000"]).await;
    let over = fixture.over().await;
    assert_eq!(json!([over["error"]["code"], over["paused"]]), json!(["drain_timeout", false]), "{over}");
}

/// Scenario 10: connections to the store break while everything is carried over them. (Other faults: `cloud-migration/objstore/tests/objstore/upload.rs`.)
async fn through_a_bad_network(fixture: &Fixture) {
    let link_faults = LinkFaults { delay_max: Duration::from_millis(5), cut_per_mille: 80 };
    let proxy = Proxy::start(fixture.store.address(), link_faults).await;
    let keys = fixture.store.write_keys("stormy", SECRET_KEY, &proxy.address());
    let url = fixture.store.url("taken");
    let words = ["migration", "start", &url, "--credentials-file", &keys, "--skip-preflight", "--codec=none"];
    fixture.cluster.flotilla(&words).await.expect(0, &["started"]);
    fixture.until("cut three times", |_| proxy.cuts() >= 3).await;
    proxy.calm();
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("taken").await;
    fixture.assert_tidy("taken").await;
}

impl Bad {
    async fn start(&self, url: &str, keys: &str, more: &[&str]) -> Run {
        let words = [&["migration", "start", url, "--credentials-file", keys][..], more].concat();
        self.fixture.cluster.flotilla(&words).await
    }

    /// With the code, and whether trying again helps. No record is made, and nothing is frozen.
    async fn starts_are_refused(&self) {
        let cases: [(&str, &str, &str, i32); 8] = [
            ("ftp://dumps/x", &self.good, "options_invalid", 2),
            ("s3://me:hush@dumps/x", &self.good, "options_invalid", 2),
            ("s3://Dumps/x", &self.good, "target_invalid", 1),
            ("s3://no-such-bucket/x", &self.good, "target_no_bucket", 1),
            (&self.taken, &self.good, "target_exists", 1),
            (&self.free, &self.none, "target_credentials", 1),
            (&self.free, &self.wrong, "target_denied", 1),
            (&self.free, &self.nowhere, "target_unreachable", 1),
        ];
        for (url, keys, code, exit) in cases {
            let run = self.start(url, keys, &[]).await.expect(exit, &[code]);
            let helps = run.err.contains("the same may help later");
            assert_eq!(helps, code == "target_unreachable", "{}", run.err);
            assert!(!run.err.contains("hush"), "{}", run.err);
            self.client.put("mine", "x").await.expect("nothing is frozen");
        }
        let all = self.fixture.cluster.flotilla(&["--json", "migration", "list"]).await.json();
        assert_eq!(all.as_array().map(Vec::len), Some(1), "{all}");
    }

    /// What the record says then.
    async fn without_a_look_first_they_fail(&self) {
        for (url, keys, code) in
            [(&self.free, &self.wrong, "target_denied"), (&self.taken, &self.good, "target_exists")]
        {
            self.start(url, keys, &["--skip-preflight"]).await.expect(0, &["started"]);
            failed(&self.fixture.over().await, code, "init");
            self.client.put("mine", "x").await.expect("nothing is frozen");
        }
    }

    /// Somebody changes the secret while groups are read-only: they serve again, and what is owed to the store waits for the right one.
    async fn keys_may_turn_wrong_meanwhile(&self) {
        let store = &self.fixture.store;
        let keys = store.write_keys("turning", SECRET_KEY, &store.address());
        self.start(&self.free, &keys, &["--dump-bytes-per-second=1000000"]).await.expect(0, &["started"]);
        self.fixture.until("dump", |status| status["state"] == "dump").await;
        store.write_keys("turning", "another-secret", &store.address());
        let over = self.fixture.until("over", |status| status["state"] == "error").await;
        let began = Instant::now();
        self.fixture.writable_again().await;
        assert!(began.elapsed() < Duration::from_secs(5), "writes waited {:?}", began.elapsed());
        failed(&over, "target_denied", "dump");
        let owed = self.fixture.status().await["cleanup_pending"].to_string();
        assert!(owed.contains("object store"), "tidied up without a key: {owed}");
        store.write_keys("turning", SECRET_KEY, &store.address());
        self.fixture.over().await;
        self.fixture.assert_tidy("free").await;
    }

    /// Before anything is changed.
    async fn restores_are_refused(&self) {
        let cases: [(&str, &str, &str); 6] = [
            ("ftp://dumps/x", &self.good, "target_invalid"),
            ("s3://no-such-bucket/x", &self.good, "target_no_bucket"),
            (&self.taken, &self.none, "target_credentials"),
            (&self.taken, &self.wrong, "target_denied"),
            (&self.taken, &self.nowhere, "target_unreachable"),
            (&self.free, &self.good, "object_missing"),
        ];
        let asked = cases.map(|(url, keys, code)| async move {
            let words = ["migration", "restore", url, "--credentials-file", keys];
            let again = if code == "target_unreachable" { "; the same may help later" } else { "" };
            self.fixture.cluster.flotilla(&words).await.expect(1, &[&format!("({code}, in check{again})")]);
        });
        futures::future::join_all(asked).await;
    }
}

fn failed(over: &Value, code: &str, phase: &str) {
    let error = &over["error"];
    let found = json!([over["state"], error["code"], error["phase"], error["retryable"]]);
    assert_eq!(found, json!(["error", code, phase, false]), "{over}");
    assert!(error["message"].as_str().is_some_and(|message| message.len() > 20), "{over}");
}
