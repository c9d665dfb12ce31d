//! Uploads through a migration store, across an object store restart, and under rate limits.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::binary::{command_with_pdeathsig, flotilla_path};
use flotilla_e2e::cluster::ports;
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_test_support::seaweed::SECRET_KEY;
use serde_json::Value;

use super::fixture::{CREDENTIALS, MigrationFixture, TIMEOUT, TestStore, is_in_state};

/// The token that the migration store requires from its clients.
pub const TOKEN: &str = "store-token-of-the-test";

/// A `flotilla migration store` process. Dropping it kills the process.
pub struct MigrationStore {
    pub url: String,
    log: PathBuf,
    child: Child,
    _dir: tempfile::TempDir,
}

impl MigrationStore {
    /// Starts a migration store in front of the bucket, and adds its token and URL to the default credentials
    /// file.
    pub fn start(store: &TestStore) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let log = dir.path().join("log");
        let address = format!("127.0.0.1:{}", ports::allocate());
        let mut credentials = std::fs::read_to_string(store.credentials_file()).expect("reads");
        credentials += &format!("FLOTILLA_STORE_TOKEN={TOKEN}\nFLOTILLA_STORE_URL=http://{address}\n");
        std::fs::write(store.credentials_file(), credentials).expect("writes");
        let file = std::fs::File::create(&log).expect("a new file");
        let mut command = command_with_pdeathsig(&flotilla_path());
        command.args(["migration", "store", &store.url("stores"), "--listen", &address]);
        command.args(["--credentials-file", &store.credentials_file()]).stdin(Stdio::null());
        command.stdout(file.try_clone().expect("the log handle can be cloned")).stderr(file);
        let child = command.spawn().expect("the binary can be started");
        let started = Instant::now();
        while std::net::TcpStream::connect(&address).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the migration store is not listening");
            std::thread::sleep(Duration::from_millis(20));
        }
        Self { url: format!("http://{address}"), log, child, _dir: dir }
    }

    /// Returns the process's log.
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

/// A full backup and restore through a migration store, without multipart uploads.
#[tokio::test(flavor = "multi_thread")]
async fn dump_round_trips_via_migration_store() {
    let store = TestStore::start();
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

#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_object_store_restart() {
    const BYTES_BEFORE_KILL: u64 = 5_000_000;
    let mut fixture = MigrationFixture::new().await;
    // The proxy holds back the rest of the upload, so the kill cannot come too late.
    let proxy = Proxy::start(fixture.store.address(), LinkFaults::default()).await;
    proxy.hold_requests_after(BYTES_BEFORE_KILL);
    fixture.store.write_credentials(CREDENTIALS, SECRET_KEY, &proxy.address());
    // Each of the two workers has at most two unfinished files of 1 MB, so one file is complete by then.
    fixture.start("killed", &["--codec=none", "--parallel-parts=1"]).await;
    let is_held = |status: &Value| is_in_state(status, "upload") && proxy.bytes_sent() >= BYTES_BEFORE_KILL;
    let before = fixture.wait_status("the upload is held back", is_held).await;
    assert!(before["bytes_files"].as_u64() > Some(BYTES_BEFORE_KILL), "the dump is too small: {before}");
    fixture.store.kill();
    proxy.heal();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let during_outage = fixture.status().await;
    assert_eq!(during_outage["state"], "upload", "{during_outage}");
    assert!(during_outage["bytes_uploaded"].as_u64() < during_outage["bytes_files"].as_u64());
    fixture.store.restart();
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert!(final_status["bytes_uploaded"].as_u64() >= before["bytes_uploaded"].as_u64());
    fixture.verify("killed").await;
    fixture.assert_cleaned_up("killed").await;
}

/// Returns the time of an event in the job's timeline, in milliseconds.
fn event_time_ms(status: &Value, event_name: &str) -> u64 {
    let timeline = status["timeline"].as_array().expect("events");
    let event = timeline.iter().find(|event| event["description"] == event_name);
    event.and_then(|event| event["at"].as_u64()).unwrap_or_else(|| panic!("no {event_name:?} in {status}"))
}

/// Backs up 12 MB with both limits at `bytes_per_second`. Returns the rates of the dump and of the upload, as
/// fractions of that limit.
async fn measure_rates(bytes_per_second: u32) -> [f64; 2] {
    // With one group, a single node dumps and uploads everything.
    let fixture = MigrationFixture::empty(TestStore::start(), 4, &[(1, &[1, 2, 3])]).await;
    fixture.fill(12_000).await;
    let dump_limit = format!("--dump-bytes-per-second={bytes_per_second}");
    let upload_limit = format!("--upload-bytes-per-second={bytes_per_second}");
    fixture.start("rate", &[&dump_limit, &upload_limit, "--codec=none"]).await;
    let status = fixture.wait_finished().await;
    assert_eq!(status["state"], "done", "{status}");
    let rate = |bytes: &str, from: &str, to: &str| {
        let seconds = (event_time_ms(&status, to) - event_time_ms(&status, from)) as f64 / 1000.0;
        status[bytes].as_f64().expect("bytes") / seconds / f64::from(bytes_per_second)
    };
    [rate("bytes_planned", "dump", "upload"), rate("bytes_files", "upload", "done")]
}

/// A busy host only lowers the rates. Unit tests of the dumper and the uploader check both bounds in paused
/// time.
#[tokio::test(flavor = "multi_thread")]
async fn backup_does_not_exceed_its_rate_limits() {
    let rates = measure_rates(1_500_000).await;
    assert!(rates.iter().all(|rate| *rate <= 1.1), "faster than the rate limit: {rates:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures speed, so make test-long runs it alone"]
async fn rate_limits_hold_within_ten_percent() {
    let rates = measure_rates(500_000).await;
    assert!(rates.iter().all(|rate| (0.9..=1.1).contains(rate)), "{rates:?}");
}
