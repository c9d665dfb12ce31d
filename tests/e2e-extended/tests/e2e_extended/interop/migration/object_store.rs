//! An upload continues after the object store has been killed and restarted.

use std::time::Duration;

use flotilla_e2e::migration_fixture::{MigrationFixture, TestStore, is_in_state};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_object_store_restart() {
    const BYTES_BEFORE_KILL: u64 = 5_000_000;
    let mut fixture = MigrationFixture::with_store(TestStore::seaweed()).await;
    // The proxy holds back the rest of the upload, so the kill cannot come too late.
    let proxy = fixture.store.start_proxy().await;
    proxy.hold_requests_after(BYTES_BEFORE_KILL);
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
