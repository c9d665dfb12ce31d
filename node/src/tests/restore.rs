//! Tests restoring a dump: into different group and shard counts, into a cluster in use, and after
//! abandoning.

use std::collections::VecDeque;

use flotilla_dump::{DumpReader, Manifest};
use flotilla_node_backup::freeze::FreezeSpec;
use flotilla_node_backup::restore::{DumpItemSource, RestoreError, RestoreRun};
use flotilla_objstore::{DumpItem, ObjstoreError};
use flotilla_proto::kv_v1::{Code, Get, ValueType, op};
use flotilla_shardctrler::api::command::{Command, Kind, Move};
use flotilla_types::keys::page_key;
use flotilla_types::{GroupId, ShardId, slot_of_key};

use super::cluster::{TestCluster, now_ms, put, to_bytes, wait_until};
use super::dump::{Dump, dump_on_node};

const SPEC: FreezeSpec = FreezeSpec { freeze: 1, migration: 1, lease_ms: 60_000, writes_wait: false };
const KEYS: usize = 300;

/// A dump file in memory. Reading it fails after `fail_after` items.
struct InMemoryFile {
    items: VecDeque<DumpItem>,
    fail_after: usize,
}

impl DumpItemSource for InMemoryFile {
    async fn next(&mut self) -> Result<Option<DumpItem>, ObjstoreError> {
        match self.fail_after.checked_sub(1) {
            None => Err(ObjstoreError::Cancelled),
            Some(remaining) => {
                self.fail_after = remaining;
                Ok(self.items.pop_front())
            }
        }
    }
}

fn open_file(dump: &Dump, key: &str, fail_after: usize) -> InMemoryFile {
    let mut reader = DumpReader::new(&dump[key].0[..], key).expect("a dump file");
    let mut items = VecDeque::from([DumpItem::Header(Box::new(reader.header().clone()))]);
    while let Some(block) = reader.next_block().expect("a valid block") {
        items.push_back(DumpItem::Rows(block));
    }
    items.push_back(DumpItem::End(reader.summary().cloned().expect("the file was read to its end")));
    InMemoryFile { items, fail_after }
}

const URL: &str = "s3://dumps/test";

async fn restore_into(
    cluster: &TestCluster,
    node: usize,
    manifest: &Manifest,
) -> Result<RestoreRun, RestoreError> {
    RestoreRun::open(&cluster.nodes[node].restorer, manifest.clone(), URL).await
}

async fn import_all_files(restore: &RestoreRun, manifest: &Manifest, dump: &Dump) {
    for (index, file) in manifest.files.iter().enumerate() {
        let index = u32::try_from(index).expect("fits in a u32");
        restore
            .importer()
            .import_file(index, file, || open_file(dump, &file.key, usize::MAX))
            .await
            .expect("import the file");
    }
}

/// Moves shard 0 to another group, and waits until every node has the new config.
async fn move_a_shard(cluster: &TestCluster) {
    let owner = cluster.nodes[0].restorer.topology.current().config.owner(ShardId(0));
    let gid = if owner == GroupId(1) { 2 } else { 1 };
    wait_until("a shard moves", || async {
        for controller in cluster.nodes.iter().filter_map(|node| node.replicas().controller()) {
            let kind = Some(Kind::Move(Move { shard: 0, gid }));
            let _ = controller.propose(Command { request_id: 0, now_ms: now_ms(), kind }).await;
        }
        cluster.nodes.iter().all(|node| node.restorer.topology.current().config.num >= 2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_into_different_group_and_shard_counts() {
    let old = TestCluster::start(3, 12).await;
    for number in 0..KEYS {
        assert_eq!(old.put(&format!("key{number}"), &format!("value{number}")).await.code(), Code::Ok);
    }
    old.execute("expires-later", put("expires-later", "x", 3_600_000)).await;
    let value = 1_u128.to_be_bytes().to_vec().into();
    let list =
        op::Put { key: "list".into(), value, value_type: ValueType::List.into(), ..op::Put::default() };
    old.execute("list", op::Kind::Put(list)).await;
    let page = page_key(slot_of_key(b"list"), 1, 0);
    old.execute("list", op::Kind::Put(op::Put { key: page.clone(), ..op::Put::default() })).await;
    let (acks, _) = old.freeze_all(SPEC).await;
    let job = old.frozen_job(SPEC, &acks);
    let dump = dump_on_node(&old, 0, &job).await;
    let files: Vec<_> = dump.values().map(|(_, file)| file.clone()).collect();
    let manifest = Manifest::from_job(&job, &files).expect("a complete dump");
    assert_eq!((manifest.sums.keys(), manifest.sums.pages), (KEYS as u64 + 2, 1));
    let first = old.execute("key7", op::Kind::Get(Get { key: to_bytes("key7"), any_type: false })).await;
    old.thaw_all(SPEC.freeze).await;
    let mut lost = old.put("key7", "lost").await;
    for _ in 0..50 {
        lost = old.put("key7", "lost").await;
    }
    assert!(lost.version > first.version, "{lost:?}");
    old.stop().await;

    let new = TestCluster::start(5, 20).await;
    let restore = restore_into(&new, 0, &manifest).await.expect("open the restore");
    assert!(!restore.was_published());
    let refused =
        new.execute_on(0, "key7", op::Kind::Get(Get { key: to_bytes("key7"), any_type: false })).await;
    assert!(matches!(refused.code(), Code::NotReady | Code::WrongLeader), "{refused:?}");
    // The first attempt fails in the middle of a file, before its end marker.
    let file = &manifest.files[0];
    let broken = restore.importer().import_file(0, file, || open_file(&dump, &file.key, 2)).await;
    assert!(matches!(broken, Err(RestoreError::Dump(ObjstoreError::Cancelled))), "{broken:?}");
    let early = restore.verify().await;
    assert!(
        matches!(early, Err(RestoreError::ChecksumMismatch { .. })),
        "an incomplete import must fail verification: {early:?}"
    );

    let resumed = restore_into(&new, 1, &manifest).await.expect("reopen the restore");
    import_all_files(&resumed, &manifest, &dump).await;
    import_all_files(&resumed, &manifest, &dump).await;
    assert_eq!(resumed.verify().await.expect("the checksums match"), KEYS as u64 + 2);
    resumed.publish().await.expect("publish the restore");
    resumed.publish().await.expect("publishing is idempotent");
    assert!(restore_into(&new, 2, &manifest).await.expect("open the published restore").was_published());
    resumed.abandon("too late").await.expect_err("a published restore cannot be abandoned");

    for number in (0..KEYS).step_by(17) {
        assert_eq!(new.get(&format!("key{number}")).await, Some(to_bytes(&format!("value{number}"))));
    }
    let reply = new.execute("key7", op::Kind::Get(Get { key: to_bytes("key7"), any_type: false })).await;
    assert_eq!(reply.version, first.version, "a restore must preserve versions");
    for (key, code) in [(to_bytes("list"), Code::WrongType), (page, Code::Ok)] {
        assert_eq!(new.execute("list", op::Kind::Get(Get { key, any_type: false })).await.code(), code);
    }
    let written = new.put("key7", "later").await;
    assert!(written.code() == Code::Ok && written.version > lost.version, "{written:?}");
    move_a_shard(&new).await;
    let done = restore_into(&new, 2, &manifest).await.expect("open a restore published at an older config");
    assert!(done.was_published());
    done.importer().await_served().await.expect("every group serves");
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_refuses_non_empty_cluster() {
    let cluster = TestCluster::start(1, 2).await;
    cluster.put("mine", "x").await;
    let (acks, _) = cluster.freeze_all(SPEC).await;
    let job = cluster.frozen_job(SPEC, &acks);
    let files: Vec<_> = dump_on_node(&cluster, 0, &job).await.into_values().map(|(_, file)| file).collect();
    cluster.thaw_all(SPEC.freeze).await;
    let manifest = Manifest::from_job(&job, &files).expect("a complete dump");
    let refused = restore_into(&cluster, 0, &manifest).await.map(drop);
    assert!(refused.expect_err("the cluster is not empty").to_string().contains("empty cluster"));
    assert_eq!(cluster.get("mine").await, Some(to_bytes("x")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_restore_leaves_cluster_empty_and_restorable() {
    let old = TestCluster::start(1, 4).await;
    for number in 0..KEYS {
        old.put(&format!("key{number}"), "value").await;
    }
    let (acks, _) = old.freeze_all(SPEC).await;
    let job = old.frozen_job(SPEC, &acks);
    let dump = dump_on_node(&old, 0, &job).await;
    let files: Vec<_> = dump.values().map(|(_, file)| file.clone()).collect();
    let manifest = Manifest::from_job(&job, &files).expect("a complete dump");
    old.stop().await;

    let new = TestCluster::start(2, 6).await;
    let mut abandoned = Vec::new();
    for _ in 0..2 {
        let restore = restore_into(&new, 0, &manifest).await.expect("open the restore");
        import_all_files(&restore, &manifest, &dump).await;
        restore.abandon("the dump is damaged").await.expect("abandon the restore");
        restore.verify().await.expect_err("the restore is no longer open");
        assert_eq!(new.get("key1").await, None, "abandoned data must not be visible");
        abandoned.push(restore);
    }
    // The drivers of the abandoned attempts can neither publish (complete) nor abandon the new attempt.
    let restore = restore_into(&new, 1, &manifest).await.expect("reopen the restore");
    for late in abandoned {
        late.publish().await.expect_err("a stale driver must not publish the new, empty attempt");
        late.abandon("stale driver").await.expect_err("a stale driver must not abandon the new attempt");
    }
    import_all_files(&restore, &manifest, &dump).await;
    assert_eq!(restore.verify().await.expect("the checksums match"), KEYS as u64);
    restore.publish().await.expect("publish the restore");
    assert_eq!(new.get("key1").await, Some(to_bytes("value")));
    let written = new.put("key1", "later").await;
    assert_eq!(written.code(), Code::Ok);
    new.stop().await;
}
