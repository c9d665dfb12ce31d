//! The store: it dies, it is slow on purpose, and it is hidden behind a migration store.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::binary::{bound_to_us, flotilla};
use flotilla_e2e::cluster::ports;
use serde_json::Value;

use super::fixture::{Fixture, Store, TIMEOUT, is};

/// What a migration store wants to be shown.
pub const TOKEN: &str = "store-token-of-the-test";

/// `flotilla migration-store`, as a process.
pub struct MigrationStore {
    pub url: String,
    log: PathBuf,
    child: Child,
    _dir: tempfile::TempDir,
}

impl MigrationStore {
    /// In front of the bucket. Whoever wants something needs the token, which is in the file with the keys from now on.
    pub fn start(store: &Store) -> Self {
        let mut keys = std::fs::read_to_string(store.keys()).expect("reads");
        if !keys.contains(TOKEN) {
            keys += &format!("FLOTILLA_STORE_TOKEN={TOKEN}\n");
            std::fs::write(store.keys(), keys).expect("writes");
        }
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (log, address) = (dir.path().join("log"), format!("127.0.0.1:{}", ports::free()));
        let file = std::fs::File::create(&log).expect("a new file");
        let mut command = bound_to_us(&flotilla());
        command.args(["migration-store", &store.url("stores"), "--listen", &address]);
        command.args(["--credentials-file", &store.keys()]).stdin(Stdio::null());
        command.stdout(file.try_clone().expect("a file can be shared")).stderr(file);
        let child = command.spawn().expect("the binary can be started");
        let began = Instant::now();
        while std::net::TcpStream::connect(&address).is_err() {
            assert!(began.elapsed() < TIMEOUT, "the migration store does not listen");
            std::thread::sleep(Duration::from_millis(20));
        }
        Self { url: format!("http://{address}"), log, child, _dir: dir }
    }

    /// What it has said.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for MigrationStore {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Scenario 1 once more: a whole flow through a migration store, each file in one piece, and back.
#[tokio::test(flavor = "multi_thread")]
async fn a_migration_store_takes_a_dump_and_gives_it_back() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture::with(store.behind_migration_store()).await;
    fixture.start("whole", &[]).await;
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("whole").await;
    let all = fixture.export().await;
    let Fixture { store, cluster } = fixture;
    drop(cluster);
    let fixture = Fixture::empty(store, 3, &[(1, &[1, 2, 3])]).await;
    fixture.restore("whole").await.expect(0, &["the cluster serves"]);
    assert_eq!(fixture.export().await, all);
}

/// Scenario 9: the store is killed in the middle of an upload, and comes back.
#[tokio::test(flavor = "multi_thread")]
async fn the_store_dies_in_mid_upload_and_comes_back() {
    let Some(store) = Store::start_own() else { return };
    let mut fixture = Fixture::with(store).await;
    // Slow enough that files are left when the store has been away for a while.
    fixture.start("killed", &["--codec=none", "--upload-bytes-per-second=500000"]).await;
    let before = fixture.until("upload", |status| is(status, "upload")).await;
    fixture.store.kill();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let without = fixture.status().await;
    assert_eq!(without["state"], "upload", "it is waited for: {without}");
    assert!(without["bytes_uploaded"].as_u64() < without["bytes_files"].as_u64(), "killed too late");
    fixture.store.restart();
    let over = fixture.over().await;
    assert_eq!(over["state"], "done", "{over}");
    assert!(over["bytes_uploaded"].as_u64() >= before["bytes_uploaded"].as_u64());
    fixture.verify("killed").await;
    fixture.assert_tidy("killed").await;
}

/// When the record entered a state, in milliseconds.
fn at(status: &Value, what: &str) -> u64 {
    let timeline = status["timeline"].as_array().expect("events");
    let event = timeline.iter().find(|event| event["what"] == what);
    event.and_then(|event| event["at"].as_u64()).unwrap_or_else(|| panic!("no {what:?} in {status}"))
}

/// Scenario 18: the rates that were asked for hold within a tenth: never faster, and as fast as that.
#[tokio::test(flavor = "multi_thread")]
async fn rates_hold_within_a_tenth() {
    const RATE: f64 = 1_500_000.0;
    let Some(store) = Store::start() else { return };
    // One group, so that one node dumps and sends all.
    let fixture = Fixture::empty(store, 4, &[(1, &[1, 2, 3])]).await;
    fixture.fill(12_000).await;
    let mut found = Vec::new();
    // Slower than asked for is what a machine that has no time is; three in a row, and it is the program.
    for attempt in 0..3 {
        let prefix = format!("rate{attempt}");
        let limits = ["--dump-bytes-per-second=1500000", "--upload-bytes-per-second=1500000", "--codec=none"];
        fixture.start(&prefix, &limits).await;
        let over = fixture.over().await;
        assert_eq!(over["state"], "done", "{over}");
        let rate = |bytes: &str, from: &str, to: &str| {
            let seconds = (at(&over, to) - at(&over, from)) as f64 / 1000.0;
            over[bytes].as_f64().expect("bytes") / seconds / RATE
        };
        let rates = [rate("bytes_planned", "dump", "upload"), rate("bytes_files", "upload", "done")];
        assert!(rates.iter().all(|rate| *rate <= 1.1), "faster than was asked for: {rates:?}");
        found.push(rates);
        if rates.iter().all(|rate| *rate >= 0.9) {
            return;
        }
    }
    panic!("slower than was asked for, again and again: {found:?}");
}
