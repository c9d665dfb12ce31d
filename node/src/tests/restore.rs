//! A dump of three groups comes back into a cluster with five groups and other shards.

use std::collections::VecDeque;

use flotilla_dump::{DumpReader, Manifest};
use flotilla_objstore::{Chunk, ObjstoreError};
use flotilla_proto::kv_v1::{Code, Get, op};
use flotilla_shardctrler::api::command::{Command, Kind, Move};
use flotilla_types::{GroupId, ShardId};

use super::cluster::{Cluster, copy, now_ms, put, until};
use super::dump::{Dump, dump_at};
use crate::cloud_migration::freeze::FreezeSpec;
use crate::cloud_migration::restore::{Pieces, Restore, RestoreError};

const SPEC: FreezeSpec = FreezeSpec { freeze: 1, migration: 1, lease_ms: 60_000 };
const KEYS: usize = 300;

/// A file of a dump in memory; breaks off after so many pieces.
struct InMemory {
    pieces: VecDeque<Chunk>,
    breaks_after: usize,
}

impl Pieces for InMemory {
    async fn next(&mut self) -> Result<Option<Chunk>, ObjstoreError> {
        match self.breaks_after.checked_sub(1) {
            None => Err(ObjstoreError::Cancelled),
            Some(left) => {
                self.breaks_after = left;
                Ok(self.pieces.pop_front())
            }
        }
    }
}

fn pieces(dump: &Dump, key: &str, breaks_after: usize) -> InMemory {
    let mut reader = DumpReader::new(&dump[key].0[..], key).expect("a dump file");
    let mut pieces = VecDeque::from([Chunk::Header(Box::new(reader.header().clone()))]);
    while let Some(block) = reader.next_block().expect("whole") {
        pieces.push_back(Chunk::Rows(block));
    }
    pieces.push_back(Chunk::End(reader.summary().cloned().expect("at the end")));
    InMemory { pieces, breaks_after }
}

const URL: &str = "s3://dumps/test";

async fn restore_into(cluster: &Cluster, node: usize, manifest: &Manifest) -> Result<Restore, RestoreError> {
    Restore::open(&cluster.nodes[node].restorer, manifest.clone(), URL).await
}

async fn take_all(restore: &Restore, manifest: &Manifest, dump: &Dump) {
    for (index, file) in manifest.files.iter().enumerate() {
        let index = u32::try_from(index).expect("few");
        restore
            .importer()
            .take(index, file, || pieces(dump, &file.key, usize::MAX))
            .await
            .expect("takes the file");
    }
}

/// Shard 0 goes to another group, and every node has heard of it.
async fn move_a_shard(cluster: &Cluster) {
    let owner = cluster.nodes[0].restorer.topology.now().config.owner(ShardId(0));
    let gid = if owner == GroupId(1) { 2 } else { 1 };
    until("a shard moves", || async {
        for controller in cluster.nodes.iter().filter_map(|node| node.replicas().controller()) {
            let kind = Some(Kind::Move(Move { shard: 0, gid }));
            let _ = controller.propose(Command { request_id: 0, now_ms: now_ms(), kind }).await;
        }
        cluster.nodes.iter().all(|node| node.restorer.topology.now().config.num >= 2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_groups_come_back_as_five_with_other_shards() {
    let old = Cluster::start(3, 12).await;
    for number in 0..KEYS {
        assert_eq!(old.put(&format!("key{number}"), &format!("value{number}")).await.code(), Code::Ok);
    }
    old.op("mortal", put("mortal", "x", 3_600_000)).await;
    let (acks, _) = old.freeze_all(SPEC).await;
    let record = old.record(SPEC, &acks);
    let dump = dump_at(&old, 0, &record).await;
    let files: Vec<_> = dump.values().map(|(_, file)| file.clone()).collect();
    let manifest = Manifest::of(&record, &files).expect("a whole dump");
    assert_eq!(manifest.sums.data.rows, KEYS as u64 + 1);
    let first = old.op("key7", op::Kind::Get(Get { key: copy("key7") })).await;
    old.stop().await;

    let new = Cluster::start(5, 20).await;
    let restore = restore_into(&new, 0, &manifest).await.expect("opens");
    assert!(!restore.was_published());
    let refused = new.at(0, "key7", op::Kind::Get(Get { key: copy("key7") })).await;
    assert!(matches!(refused.code(), Code::NotReady | Code::WrongLeader), "{refused:?}");
    // The first attempt breaks off in the middle of a file, before it is known to be whole.
    let file = &manifest.files[0];
    let broken = restore.importer().take(0, file, || pieces(&dump, &file.key, 2)).await;
    assert!(matches!(broken, Err(RestoreError::Dump(ObjstoreError::Cancelled))), "{broken:?}");
    let early = restore.verify().await;
    assert!(matches!(early, Err(RestoreError::Differs { .. })), "not all is there: {early:?}");

    let again = restore_into(&new, 1, &manifest).await.expect("opens again");
    take_all(&again, &manifest, &dump).await;
    take_all(&again, &manifest, &dump).await;
    assert_eq!(again.verify().await.expect("the same rows"), KEYS as u64 + 1);
    again.publish().await.expect("publishes");
    again.publish().await.expect("again");
    assert!(restore_into(&new, 2, &manifest).await.expect("it is published").was_published());
    again.abandon("too late").await.expect_err("what is published stays");

    for number in (0..KEYS).step_by(17) {
        assert_eq!(new.get(&format!("key{number}")).await, Some(copy(&format!("value{number}"))));
    }
    let reply = new.op("key7", op::Kind::Get(Get { key: copy("key7") })).await;
    assert_eq!(reply.version, first.version, "versions came along");
    let written = new.put("key7", "later").await;
    assert!(written.code() == Code::Ok && written.version > first.version, "{written:?}");
    move_a_shard(&new).await;
    let done = restore_into(&new, 2, &manifest).await.expect("it is published under an older configuration");
    assert!(done.was_published());
    done.await_served().await.expect("every group serves");
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_written_to_is_not_restored_into() {
    let cluster = Cluster::start(1, 2).await;
    cluster.put("mine", "x").await;
    let (acks, _) = cluster.freeze_all(SPEC).await;
    let record = cluster.record(SPEC, &acks);
    let files: Vec<_> = dump_at(&cluster, 0, &record).await.into_values().map(|(_, file)| file).collect();
    cluster.thaw_all(SPEC.freeze).await;
    let manifest = Manifest::of(&record, &files).expect("a whole dump");
    let refused = restore_into(&cluster, 0, &manifest).await.map(drop);
    assert!(refused.expect_err("not empty").to_string().contains("empty cluster"));
    assert_eq!(cluster.get("mine").await, Some(copy("x")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_given_up_leaves_an_empty_cluster_that_can_be_restored_into() {
    let old = Cluster::start(1, 4).await;
    for number in 0..KEYS {
        old.put(&format!("key{number}"), "value").await;
    }
    let (acks, _) = old.freeze_all(SPEC).await;
    let record = old.record(SPEC, &acks);
    let dump = dump_at(&old, 0, &record).await;
    let files: Vec<_> = dump.values().map(|(_, file)| file.clone()).collect();
    let manifest = Manifest::of(&record, &files).expect("a whole dump");
    old.stop().await;

    let new = Cluster::start(2, 6).await;
    let mut given_up = Vec::new();
    for _ in 0..2 {
        let restore = restore_into(&new, 0, &manifest).await.expect("opens");
        take_all(&restore, &manifest, &dump).await;
        restore.abandon("the dump is damaged").await.expect("gives up");
        restore.verify().await.expect_err("it is not open any more");
        assert_eq!(new.get("key1").await, None, "nothing of it is seen");
        given_up.push(restore);
    }
    // Whoever comes late with rows of it changes nothing, and does not decide about what is there now.
    let restore = restore_into(&new, 1, &manifest).await.expect("opens again");
    for late in given_up {
        late.publish().await.expect_err("another try is open, with no rows yet");
        late.abandon("it came to nothing").await.expect_err("another try is open");
    }
    take_all(&restore, &manifest, &dump).await;
    assert_eq!(restore.verify().await.expect("all of it, once"), KEYS as u64);
    restore.publish().await.expect("publishes");
    assert_eq!(new.get("key1").await, Some(copy("value")));
    let written = new.put("key1", "later").await;
    assert_eq!(written.code(), Code::Ok);
    new.stop().await;
}
