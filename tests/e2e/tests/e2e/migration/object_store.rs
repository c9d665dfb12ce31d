//! The store: it dies, it is slow on purpose, and it is hidden behind a migration store.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::binary::{command_with_pdeathsig, flotilla_path};
use flotilla_e2e::cluster::ports;
use serde_json::Value;

use super::fixture::{MigrationFixture, TIMEOUT, TestStore, is_in_state};

/// What a migration store wants to be shown.
pub const TOKEN: &str = "store-token-of-the-test";

/// `flotilla_path migration-store`, as a process.
pub struct MigrationStore {
    pub url: String,
    log: PathBuf,
    child: Child,
    _dir: tempfile::TempDir,
}

impl MigrationStore {
    /// In front of the bucket. Whoever wants something needs the token, which is in the file with the keys from now on.
    pub fn start(store: &TestStore) -> Self {
        let mut credentials = std::fs::read_to_string(store.credentials_file()).expect("reads");
        if !credentials.contains(TOKEN) {
            credentials += &format!("FLOTILLA_STORE_TOKEN={TOKEN}\n");
            std::fs::write(store.credentials_file(), credentials).expect("writes");
        }
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (log, address) = (dir.path().join("log"), format!("127.0.0.1:{}", ports::allocate()));
        let file = std::fs::File::create(&log).expect("a new file");
        let mut command = command_with_pdeathsig(&flotilla_path());
        command.args(["migration-store", &store.url("stores"), "--listen", &address]);
        command.args(["--credentials-file", &store.credentials_file()]).stdin(Stdio::null());
        command.stdout(file.try_clone().expect("a file can be shared")).stderr(file);
        let child = command.spawn().expect("the binary can be started");
        let started = Instant::now();
        while std::net::TcpStream::connect(&address).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the migration store does not listen");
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
async fn dump_round_trips_via_migration_store() {
    let Some(store) = TestStore::start() else { return };
    let fixture = MigrationFixture::with_store(store.behind_migration_store()).await;
    fixture.start("whole", &[]).await;
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("whole").await;
    let exported = fixture.export().await;
    let MigrationFixture { store, cluster } = fixture;
    drop(cluster);
    let fixture = MigrationFixture::empty(store, 3, &[(1, &[1, 2, 3])]).await;
    fixture.restore("whole").await.expect(0, &["the cluster serves"]);
    assert_eq!(fixture.export().await, exported);
}

/// Scenario 9: the store is killed in the middle of an upload, and comes back.
#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_object_store_restart() {
    let Some(store) = TestStore::start_dedicated() else { return };
    let mut fixture = MigrationFixture::with_store(store).await;
    // Slow enough that files are left when the store has been away for a while.
    fixture.start("killed", &["--codec=none", "--upload-bytes-per-second=500000"]).await;
    let before = fixture.wait_status("upload", |status| is_in_state(status, "upload")).await;
    fixture.store.kill();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let during_outage = fixture.status().await;
    assert_eq!(during_outage["state"], "upload", "it is waited for: {during_outage}");
    assert!(
        during_outage["bytes_uploaded"].as_u64() < during_outage["bytes_files"].as_u64(),
        "killed too late"
    );
    fixture.store.restart();
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert!(final_status["bytes_uploaded"].as_u64() >= before["bytes_uploaded"].as_u64());
    fixture.verify("killed").await;
    fixture.assert_cleaned_up("killed").await;
}

/// When the record entered a state, in milliseconds.
fn event_time_ms(status: &Value, event_name: &str) -> u64 {
    let timeline = status["timeline"].as_array().expect("events");
    let event = timeline.iter().find(|event| event["what"] == event_name);
    event.and_then(|event| event["at"].as_u64()).unwrap_or_else(|| panic!("no {event_name:?} in {status}"))
}

/// Scenario 18: the rates that were asked for hold within a tenth: never faster, and as fast as that.
#[tokio::test(flavor = "multi_thread")]
async fn rate_limits_hold_within_ten_percent() {
    const RATE: f64 = 1_500_000.0;
    let Some(store) = TestStore::start() else { return };
    // One group, so that one node dumps and sends all.
    let fixture = MigrationFixture::empty(store, 4, &[(1, &[1, 2, 3])]).await;
    fixture.fill(12_000).await;
    let mut attempts = Vec::new();
    // Slower than asked for is what a machine that has no time is; three in a row, and it is the program.
    for attempt in 0..3 {
        let prefix = format!("rate{attempt}");
        let limits = ["--dump-bytes-per-second=1500000", "--upload-bytes-per-second=1500000", "--codec=none"];
        fixture.start(&prefix, &limits).await;
        let final_status = fixture.wait_finished().await;
        assert_eq!(final_status["state"], "done", "{final_status}");
        let rate = |bytes: &str, from: &str, to: &str| {
            let seconds =
                (event_time_ms(&final_status, to) - event_time_ms(&final_status, from)) as f64 / 1000.0;
            final_status[bytes].as_f64().expect("bytes") / seconds / RATE
        };
        let rates = [rate("bytes_planned", "dump", "upload"), rate("bytes_files", "upload", "done")];
        assert!(rates.iter().all(|rate| *rate <= 1.1), "faster than was asked for: {rates:?}");
        attempts.push(rates);
        if rates.iter().all(|rate| *rate >= 0.9) {
            return;
        }
    }
    panic!("slower than was asked for, again and again: {attempts:?}");
}
