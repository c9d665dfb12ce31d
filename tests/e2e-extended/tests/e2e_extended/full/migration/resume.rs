//! Resuming after a node dies: uploaded parts are not sent again, and another replica dumps identical files.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::migration_fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{FileMeta, FilesRequest};
use serde_json::Value;

/// The job's owner and the uploading node die together. Only the part that was in flight is sent again.
#[tokio::test(flavor = "multi_thread")]
async fn resumed_upload_via_migration_store_skips_completed_parts() {
    const PART_BYTES: u64 = 5 << 20;
    let store = TestStore::in_memory().await;
    // The proxy counts bytes, and holds back the third part, so that the kill cannot come too late.
    let proxy = store.start_proxy().await;
    proxy.hold_requests_after(2 * PART_BYTES + PART_BYTES / 2);
    // One shard, one file, five parts.
    let cluster = Cluster::builder().shards(1).tiny_ssts().http();
    let store = store.behind_migration_store().encrypted();
    let fixture = MigrationFixture::with_cluster(store, cluster, &[(1, &[1, 2, 3])]).await;
    fixture.fill(24_000).await;
    let one_at_a_time = ["--multipart-bytes=1000000", "--part-bytes=5242880", "--parallel-parts=1"];
    fixture.start("parts", &[&one_at_a_time[..], &["--codec=none"]].concat()).await;
    let has_two_parts = |status: &Value| status["bytes_uploaded"].as_u64() >= Some(2 * PART_BYTES);
    let observed = fixture.wait_status("two parts are recorded", has_two_parts).await;
    let length = observed["bytes_files"].as_u64().expect("dumped");
    assert!(observed["bytes_uploaded"].as_u64() < Some(length - PART_BYTES), "killed too late: {observed}");

    let victims = [&observed["owner"]["node"], &observed["groups"][0]["node"]];
    let mut victims: Vec<u64> = victims.into_iter().filter_map(Value::as_u64).collect();
    victims.dedup();
    fixture.cluster.kill9(&victims);
    proxy.cut_all();
    proxy.heal();
    fixture.cluster.restart(&victims);
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    // Allow for one part in flight, and 500 kB for the plan, the manifest and the request headers.
    let sent = proxy.bytes_sent();
    let limit = length + PART_BYTES + 500_000;
    assert!((length..limit).contains(&sent), "{sent} bytes were sent for a file of {length}");
    let mut resumes = 0.0;
    for node in fixture.cluster.nodes() {
        resumes += fixture.cluster.metric(node, "migration_uploads_resumed_total").await;
    }
    assert!(resumes > 0.0, "no node reports a resumed upload");
    fixture.verify("parts").await;
    fixture.assert_cleaned_up("parts").await;
}

/// Returns the dumped files of group 1 by index, each with its metadata and the number of the assignment that
/// last dumped it.
async fn dumped_files(fixture: &MigrationFixture, node: u64, id: u64) -> BTreeMap<u32, (FileMeta, u32)> {
    let service = fixture.cluster.service(node);
    let request = FilesRequest { id, from: 0, limit: 0, stale: true };
    let response = MigrationServiceClient::new(service).files(request).await.expect("a response");
    let group_files = response.into_inner().files.into_iter().filter(|file| file.gid == 1);
    group_files.filter_map(|file| Some((file.index, (file.meta?, file.dump_assignment)))).collect()
}

/// The node that dumps a group dies and stays down. Another replica dumps the same files, byte for byte.
#[tokio::test(flavor = "multi_thread")]
async fn another_replica_dumps_identical_files() {
    let fixture = MigrationFixture::with_store(TestStore::in_memory().await.encrypted()).await;
    fixture
        .start(
            "again",
            &["--freeze-until=dumped", "--node-timeout=1000ms", "--dump-bytes-per-second=1000000"],
        )
        .await;
    let has_dumped_file = |status: &Value| status["groups"][0]["files_dumped"].as_u64() > Some(0);
    let observed = fixture.wait_status("a file is dumped", has_dumped_file).await;
    let group = &observed["groups"][0];
    let id = observed["id"].as_u64().expect("a number");
    assert!(group["files_dumped"].as_u64() < group["files"].as_u64(), "killed too late: {observed}");
    let dead = group["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let survivor = fixture.cluster.nodes().into_iter().find(|node| *node != dead).expect("three nodes");
    let before = eventually("the survivor's controller replica lists the file", TIMEOUT, async || {
        let files = dumped_files(&fixture, survivor, id).await;
        if files.is_empty() { Err(format!("node {survivor} lists no file")) } else { Ok(files) }
    })
    .await;
    let is_finished = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let final_status = fixture.wait_status("finished", is_finished).await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert_ne!(final_status["groups"][0]["node"], dead, "{final_status}");
    fixture.cluster.restart(&[dead]);
    fixture.wait_finished().await;
    let after = dumped_files(&fixture, survivor, id).await;
    for (index, (dumped, assignment)) in before {
        let (redumped, later_assignment) = &after[&index];
        assert_eq!(*redumped, dumped, "file {index}");
        assert!(*later_assignment > assignment, "file {index} was not dumped again");
    }
    // The uploaded files must match the checksums that the dead node had recorded.
    fixture.verify("again").await;
    fixture.assert_cleaned_up("again").await;
}

/// A node dies after dumping all its files, while another group is still being dumped. Its files must be
/// dumped again before the thaw, because the frozen state is gone afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn lost_files_are_dumped_again_before_thaw() {
    let store = TestStore::in_memory().await;
    // One group has two shards and takes twice as long.
    let fixture = MigrationFixture::empty(store, 3, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    fixture.fill(8000).await;
    // A node dumps groups that it does not lead. Without distinct leaders, one node might dump both groups
    // and finish them at the same moment.
    for (gid, node) in [("1", "1"), ("2", "2")] {
        fixture.cluster.flotilla(&["ctl", "transfer-leader", gid, node]).await.expect(0, &[]);
    }
    fixture
        .start("lost", &["--freeze-until=dumped", "--node-timeout=1000ms", "--dump-bytes-per-second=300000"])
        .await;
    let is_dumped =
        |group: &Value| group["files"].as_u64() > Some(0) && group["files_dumped"] == group["files"];
    let dumped_group =
        |status: &Value| status["groups"].as_array()?.iter().find(|group| is_dumped(group)).cloned();
    let observed = fixture.wait_status("a group is dumped", |status| dumped_group(status).is_some()).await;
    assert_eq!(observed["state"], "dump", "killed too late: {observed}");
    let dead = dumped_group(&observed).expect("seen")["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let is_finished = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let final_status = fixture.wait_status("finished", is_finished).await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    fixture.cluster.restart(&[dead]);
    fixture.wait_finished().await;
    fixture.verify("lost").await;
    fixture.assert_cleaned_up("lost").await;
}

/// Dump files are corrupted on the local disks during the upload. They must be dumped again, so that the
/// uploaded backup is intact.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_local_files_are_dumped_again() {
    let fixture = MigrationFixture::new().await;
    // No file of 1 MB gets past the proxy, so a worker reads at most two of its four files until the proxy
    // is healed. Corrupting a file that is already in memory has no effect.
    let proxy = fixture.store.start_proxy().await;
    proxy.hold_requests_after(500_000);
    fixture.start("corrupt", &["--codec=none", "--parallel-parts=1"]).await;
    fixture.wait_state("upload").await;
    let mut corrupted = 0;
    for node in fixture.cluster.nodes() {
        // A node that dumped nothing has no such directory.
        let dirs =
            std::fs::read_dir(fixture.cluster.node(node).data_dir().join("migration")).into_iter().flatten();
        for dir in dirs {
            let files = std::fs::read_dir(dir.expect("an entry").path()).into_iter().flatten().flatten();
            corrupted += files.filter(|file| flip_bit(&file.path()).is_ok()).count();
        }
    }
    assert!(corrupted > 0, "no local file was left to corrupt");
    proxy.heal();
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert!(
        fixture.cluster.logs().contains("local dump file is corrupt"),
        "no node detected the {corrupted} corrupt files"
    );
    fixture.verify("corrupt").await;
    fixture.assert_cleaned_up("corrupt").await;
}

/// Flips a bit in the middle of a file.
fn flip_bit(path: &Path) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let middle = file.metadata()?.len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}
