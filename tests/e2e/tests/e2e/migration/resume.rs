//! Resuming after a node dies: uploaded parts are not sent again, and another replica dumps identical files.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{FileMeta, FilesRequest};
use serde_json::Value;

use super::fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_test_support::seaweed::SECRET_KEY;

/// Scenario 7 in upload: the owner and the node that sends die at once. No more is sent again than was in flight.
#[tokio::test(flavor = "multi_thread")]
async fn resumed_upload_skips_completed_parts() {
    assert_upload_resumes(|store| store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_upload_via_migration_store_skips_completed_parts() {
    assert_upload_resumes(TestStore::behind_migration_store).await;
}

async fn assert_upload_resumes(wrap_store: fn(TestStore) -> TestStore) {
    const PART_BYTES: u64 = 5 << 20;
    let Some(store) = TestStore::start() else { return };
    // Nothing but a counter.
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    store.write_credentials("keys", SECRET_KEY, &proxy.address());
    // One shard, one file, five parts.
    let cluster = Cluster::builder().shards(1).tiny_ssts().http();
    let fixture = MigrationFixture::with_cluster(wrap_store(store), cluster, &[(1, &[1, 2, 3])]).await;
    fixture.fill(24_000).await;
    let one_at_a_time = ["--multipart-bytes=1000000", "--part-bytes=5242880", "--parallel-parts=1"];
    let slow = ["--codec=none", "--upload-bytes-per-second=4000000"];
    fixture.start("parts", &[&one_at_a_time[..], &slow].concat()).await;
    let has_two_parts = |status: &Value| status["bytes_uploaded"].as_u64() >= Some(2 * PART_BYTES);
    let observed = fixture.wait_status("two parts are recorded", has_two_parts).await;
    let length = observed["bytes_files"].as_u64().expect("dumped");
    assert!(observed["bytes_uploaded"].as_u64() < Some(length - PART_BYTES), "killed too late: {observed}");

    let victims = [&observed["owner"]["node"], &observed["groups"][0]["node"]];
    let mut victims: Vec<u64> = victims.into_iter().filter_map(Value::as_u64).collect();
    victims.dedup();
    fixture.cluster.kill9(&victims);
    fixture.cluster.restart(&victims);
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    // One part was in flight. The rest is plan, manifest and the heads of requests.
    let (sent, limit) = (proxy.bytes_sent(), length + PART_BYTES + 500_000);
    assert!((length..limit).contains(&sent), "{sent} bytes were sent for a file of {length}");
    let mut resumes = 0;
    for node in fixture.cluster.nodes() {
        resumes += fixture.cluster.metric(node, "upload_resumes").await;
    }
    assert!(resumes > 0, "no node says that it took the upload up");
    fixture.verify("parts").await;
    fixture.assert_cleaned_up("parts").await;
}

/// The files of group 1 that are made: of each what it holds, and under which assignment it was made last.
async fn dumped_files(fixture: &MigrationFixture, node: u64, id: u64) -> BTreeMap<u32, (FileMeta, u32)> {
    let address = &fixture.cluster.node(node).spec().listen;
    let service =
        fixture.cluster.env().network.connect(address, ConnectionClass::Client).expect("an address");
    let request = FilesRequest { id, from: 0, limit: 0, stale: true };
    let response = MigrationServiceClient::new(service).files(request).await.expect("answers");
    let group_files = response.into_inner().files.into_iter().filter(|file| file.gid == 1);
    group_files.filter_map(|file| Some((file.index, (file.meta?, file.dump_assignment)))).collect()
}

/// Scenario 8: the node that dumps a group dies, for good, and another replica makes its files again, byte for byte.
#[tokio::test(flavor = "multi_thread")]
async fn another_replica_dumps_identical_files() {
    let Some(fixture) = MigrationFixture::new().await else { return };
    fixture.start("again", &["--node-timeout-ms=1000", "--dump-bytes-per-second=1000000"]).await;
    let has_dumped_file = |status: &Value| status["groups"][0]["files_dumped"].as_u64() > Some(0);
    let observed = fixture.wait_status("a file is dumped", has_dumped_file).await;
    let (group, id) = (&observed["groups"][0], observed["id"].as_u64().expect("a number"));
    assert!(group["files_dumped"].as_u64() < group["files"].as_u64(), "killed too late: {observed}");
    let dead = group["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let survivor = fixture.cluster.nodes().into_iter().find(|node| *node != dead).expect("there are three");
    let before = eventually("a replica of the controller knows of that file", TIMEOUT, async || {
        let files = dumped_files(&fixture, survivor, id).await;
        if files.is_empty() { Err(format!("node {survivor} does not")) } else { Ok(files) }
    })
    .await;
    let is_finished = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let final_status = fixture.wait_status("over", is_finished).await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert_ne!(final_status["groups"][0]["node"], dead, "{final_status}");
    fixture.cluster.restart(&[dead]);
    fixture.wait_finished().await;
    let after = dumped_files(&fixture, survivor, id).await;
    for (index, (dumped, assignment)) in before {
        let (redumped, later_assignment) = &after[&index];
        assert_eq!(*redumped, dumped, "file {index}");
        assert!(*later_assignment > assignment, "file {index} was not made again");
    }
    // What lies in the store is what the dead node had said.
    fixture.verify("again").await;
    fixture.assert_cleaned_up("again").await;
}

/// The same, of a node that had made all its files while another group is still being dumped: they go with it, and once the groups are
/// thawed nobody could make them.
#[tokio::test(flavor = "multi_thread")]
async fn lost_files_are_dumped_again_before_thaw() {
    let Some(store) = TestStore::start() else { return };
    // One group has two shards and takes twice as long.
    let fixture = MigrationFixture::empty(store, 3, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    fixture.fill(8000).await;
    // Nodes dump what they do not lead. Without this one might get both groups, and be done with them at the same moment.
    for (gid, node) in [("1", "1"), ("2", "2")] {
        fixture.cluster.flotilla(&["ctl", "transfer-leader", gid, node]).await.expect(0, &[]);
    }
    fixture.start("made", &["--node-timeout-ms=1000", "--dump-bytes-per-second=300000"]).await;
    let is_dumped =
        |group: &Value| group["files"].as_u64() > Some(0) && group["files_dumped"] == group["files"];
    let dumped_group =
        |status: &Value| status["groups"].as_array()?.iter().find(|group| is_dumped(group)).cloned();
    let observed = fixture.wait_status("a group is dumped", |status| dumped_group(status).is_some()).await;
    assert_eq!(observed["state"], "dump", "killed too late: {observed}");
    let dead = dumped_group(&observed).expect("seen")["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let is_finished = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let final_status = fixture.wait_status("over", is_finished).await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    fixture.cluster.restart(&[dead]);
    fixture.wait_finished().await;
    fixture.verify("made").await;
    fixture.assert_cleaned_up("made").await;
}

/// What nodes have dumped rots on their disks while it is being sent. It is made again from the frozen state, and what arrives is whole.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_local_files_are_dumped_again() {
    let Some(fixture) = MigrationFixture::new().await else { return };
    fixture.start("rotten", &["--codec=none", "--upload-bytes-per-second=1000000"]).await;
    let observed = fixture.wait_status("on its way", |status| status["state"] == "upload").await;
    assert!(observed["bytes_uploaded"].as_u64() < observed["bytes_files"].as_u64(), "too late: {observed}");
    let mut corrupted = 0;
    for node in fixture.cluster.nodes() {
        // A node that dumped nothing has no such directory.
        let dirs =
            std::fs::read_dir(fixture.cluster.node(node).data_dir().join("migration")).into_iter().flatten();
        for dir in dirs {
            let files = std::fs::read_dir(dir.expect("an entry").path()).into_iter().flatten().flatten();
            // One may have arrived, and be gone.
            corrupted += files.filter(|file| flip_bit(&file.path()).is_ok()).count();
        }
    }
    assert!(corrupted > 0, "nothing was there any more");
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    assert!(
        fixture.logs().contains("a local file is made again"),
        "nobody noticed that {corrupted} files were spoilt"
    );
    fixture.verify("rotten").await;
    fixture.assert_cleaned_up("rotten").await;
}

/// Flips a bit in the middle of a file.
fn flip_bit(path: &Path) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let (middle, mut byte) = (file.metadata()?.len() / 2, [0]);
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}
