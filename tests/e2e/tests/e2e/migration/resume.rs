//! Resuming after a node dies: uploaded parts are not sent again, and another replica dumps identical files.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{Dumped, FilesRequest};
use serde_json::Value;

use super::fixture::{Fixture, Store, TIMEOUT};
use flotilla_test_support::seaweed::SECRET_KEY;

/// Scenario 7 in upload: the owner and the node that sends die at once. No more is sent again than was in flight.
#[tokio::test(flavor = "multi_thread")]
async fn parts_that_arrived_are_not_sent_again() {
    resumed(|store| store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_that_arrived_through_a_migration_store_are_not_sent_again() {
    resumed(Store::behind_migration_store).await;
}

async fn resumed(way: fn(Store) -> Store) {
    const PART: u64 = 5 << 20;
    let Some(store) = Store::start() else { return };
    // Nothing but a counter.
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    store.write_keys("keys", SECRET_KEY, &proxy.address());
    // One shard, one file, five parts.
    let cluster = Cluster::builder().shards(1).tiny_tables().http();
    let fixture = Fixture::of(way(store), cluster, &[(1, &[1, 2, 3])]).await;
    fixture.fill(24_000).await;
    let one_at_a_time = ["--multipart-bytes=1000000", "--part-bytes=5242880", "--parallel-parts=1"];
    let slow = ["--codec=none", "--upload-bytes-per-second=4000000"];
    fixture.start("parts", &[&one_at_a_time[..], &slow].concat()).await;
    let two = |status: &Value| status["bytes_uploaded"].as_u64() >= Some(2 * PART);
    let caught = fixture.until("two parts are recorded", two).await;
    let length = caught["bytes_files"].as_u64().expect("dumped");
    assert!(caught["bytes_uploaded"].as_u64() < Some(length - PART), "killed too late: {caught}");

    let busy = [&caught["owner"]["node"], &caught["groups"][0]["node"]];
    let mut busy: Vec<u64> = busy.into_iter().filter_map(Value::as_u64).collect();
    busy.dedup();
    fixture.cluster.kill9(&busy);
    fixture.cluster.restart(&busy);
    let over = fixture.over().await;
    assert_eq!(over["state"], "done", "{over}");
    // One part was in flight. The rest is plan, manifest and the heads of requests.
    let (sent, most) = (proxy.bytes_sent(), length + PART + 500_000);
    assert!((length..most).contains(&sent), "{sent} bytes were sent for a file of {length}");
    let mut resumes = 0;
    for node in fixture.cluster.nodes() {
        resumes += fixture.cluster.metric(node, "upload_resumes").await;
    }
    assert!(resumes > 0, "no node says that it took the upload up");
    fixture.verify("parts").await;
    fixture.assert_tidy("parts").await;
}

/// The files of group 1 that are made: of each what it holds, and under which assignment it was made last.
async fn made(fixture: &Fixture, node: u64, id: u64) -> BTreeMap<u32, (Dumped, u32)> {
    let address = &fixture.cluster.node(node).plan().listen;
    let service =
        fixture.cluster.env().network.connect(address, ConnectionClass::Client).expect("an address");
    let request = FilesRequest { id, from: 0, limit: 0, stale: true };
    let answer = MigrationServiceClient::new(service).files(request).await.expect("answers");
    let own = answer.into_inner().files.into_iter().filter(|file| file.gid == 1);
    own.filter_map(|file| Some((file.index, (file.dumped?, file.made_under)))).collect()
}

/// Scenario 8: the node that dumps a group dies, for good, and another replica makes its files again, byte for byte.
#[tokio::test(flavor = "multi_thread")]
async fn another_replica_makes_the_same_files() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.start("again", &["--node-timeout-ms=1000", "--dump-bytes-per-second=1000000"]).await;
    let some = |status: &Value| status["groups"][0]["files_dumped"].as_u64() > Some(0);
    let caught = fixture.until("a file is dumped", some).await;
    let (group, id) = (&caught["groups"][0], caught["id"].as_u64().expect("a number"));
    assert!(group["files_dumped"].as_u64() < group["files"].as_u64(), "killed too late: {caught}");
    let dead = group["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let lives = fixture.cluster.nodes().into_iter().find(|node| *node != dead).expect("there are three");
    let before = eventually("a replica of the controller knows of that file", TIMEOUT, async || {
        let files = made(&fixture, lives, id).await;
        if files.is_empty() { Err(format!("node {lives} does not")) } else { Ok(files) }
    })
    .await;
    let ended = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let over = fixture.until("over", ended).await;
    assert_eq!(over["state"], "done", "{over}");
    assert_ne!(over["groups"][0]["node"], dead, "{over}");
    fixture.cluster.restart(&[dead]);
    fixture.over().await;
    let after = made(&fixture, lives, id).await;
    for (index, (dumped, under)) in before {
        let (again, later) = &after[&index];
        assert_eq!(*again, dumped, "file {index}");
        assert!(*later > under, "file {index} was not made again");
    }
    // What lies in the store is what the dead node had said.
    fixture.verify("again").await;
    fixture.assert_tidy("again").await;
}

/// The same, of a node that had made all its files while another group is still being dumped: they go with it, and once the groups are
/// thawed nobody could make them.
#[tokio::test(flavor = "multi_thread")]
async fn files_are_made_again_while_the_groups_are_frozen() {
    let Some(store) = Store::start() else { return };
    // One group has two shards and takes twice as long.
    let fixture = Fixture::empty(store, 3, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    fixture.fill(8000).await;
    // Nodes dump what they do not lead. Without this one might get both groups, and be done with them at the same moment.
    for (gid, node) in [("1", "1"), ("2", "2")] {
        fixture.cluster.flotilla(&["ctl", "transfer-leader", gid, node]).await.expect(0, &[]);
    }
    fixture.start("made", &["--node-timeout-ms=1000", "--dump-bytes-per-second=300000"]).await;
    let is_whole =
        |group: &Value| group["files"].as_u64() > Some(0) && group["files_dumped"] == group["files"];
    let whole = |status: &Value| status["groups"].as_array()?.iter().find(|group| is_whole(group)).cloned();
    let caught = fixture.until("a group is dumped", |status| whole(status).is_some()).await;
    assert_eq!(caught["state"], "dump", "killed too late: {caught}");
    let dead = whole(&caught).expect("seen")["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[dead]);
    let ended = |status: &Value| status["state"] == "done" || status["state"] == "error";
    let over = fixture.until("over", ended).await;
    assert_eq!(over["state"], "done", "{over}");
    fixture.cluster.restart(&[dead]);
    fixture.over().await;
    fixture.verify("made").await;
    fixture.assert_tidy("made").await;
}

/// What nodes have dumped rots on their disks while it is being sent. It is made again from the frozen state, and what arrives is whole.
#[tokio::test(flavor = "multi_thread")]
async fn files_that_rot_are_made_again() {
    let Some(fixture) = Fixture::new().await else { return };
    fixture.start("rotten", &["--codec=none", "--upload-bytes-per-second=1000000"]).await;
    let caught = fixture.until("on its way", |status| status["state"] == "upload").await;
    assert!(caught["bytes_uploaded"].as_u64() < caught["bytes_files"].as_u64(), "too late: {caught}");
    let mut spoilt = 0;
    for node in fixture.cluster.nodes() {
        // A node that dumped nothing has no such directory.
        let folders =
            std::fs::read_dir(fixture.cluster.node(node).data().join("migration")).into_iter().flatten();
        for folder in folders {
            let files = std::fs::read_dir(folder.expect("an entry").path()).into_iter().flatten().flatten();
            // One may have arrived, and be gone.
            spoilt += files.filter(|file| spoil(&file.path()).is_ok()).count();
        }
    }
    assert!(spoilt > 0, "nothing was there any more");
    let over = fixture.over().await;
    assert_eq!(over["state"], "done", "{over}");
    assert!(
        fixture.logs().contains("a local file is made again"),
        "nobody noticed that {spoilt} files were spoilt"
    );
    fixture.verify("rotten").await;
    fixture.assert_tidy("rotten").await;
}

/// Flips a bit in the middle of a file.
fn spoil(path: &Path) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let (middle, mut byte) = (file.metadata()?.len() / 2, [0]);
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}
