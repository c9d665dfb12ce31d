//! The rate limits of the dump and of the upload.

use flotilla_e2e::migration_fixture::{MigrationFixture, TestStore};
use serde_json::Value;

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
    let fixture = MigrationFixture::empty(TestStore::in_memory().await, 4, &[(1, &[1, 2, 3])]).await;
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
