//! What the seeds' restores leave out: an incomplete import, and a repeat after the cluster has changed.

use std::sync::Arc;

use flotilla_client::{Client, GroupId, ShardId};
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_proto::kv_v1::Command;
use flotilla_proto::kv_v1::command::Kind;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_sim::migration_workload::MigrationWorkload;
use flotilla_sim::restore_workload::{last_dump, request_restore};
use flotilla_sim::world::World;

use super::{converge, simulate};
use crate::scripted::{SECOND, leader_replica, poll_every, start_cluster};

/// Returns the URL of a new backup.
async fn back_up(world: &Arc<World>) -> String {
    Box::pin(MigrationWorkload::new(world.clone()).take_backup()).await.expect("a backup");
    last_dump(world).expect("a dump").0
}

/// Replaces the cluster by an empty one, and returns its client.
async fn reset(world: &Arc<World>, shards: u32) -> Client {
    world.reset_cluster(shards);
    let client = start_cluster(world).await;
    converge(world, &client).await;
    client
}

async fn restore(world: &World, url: &str) -> Result<(), String> {
    let request = RunRequest { url: url.to_owned(), ..RunRequest::default() };
    Box::pin(request_restore(&world.client_env(1), 1, request)).await
}

#[test]
fn incomplete_import_is_not_published_and_the_restore_can_be_repeated() {
    simulate(1, &[1, 2, 3], async |world, old| {
        old.put("key", "value").await.expect("a write");
        let url = back_up(&world).await;
        let client = reset(&world, 1).await;
        // An empty batch takes the place of the file's first one, which is then ignored as a duplicate.
        let lose_rows = async {
            let group = leader_replica(&world, 1);
            let open_id = || Some(group.machine().open_restore_id()).filter(|id| *id != 0);
            let restore = poll_every(SECOND / 1000, "the restore is open", open_id).await;
            let batch = RestoreRows { restore, ..RestoreRows::default() };
            group.propose(Command { kind: Some(Kind::RestoreRows(batch)) }).await.expect("a commit");
        };
        let failure = tokio::join!(restore(&world, &url), lose_rows).0.expect_err("a key is missing");
        assert!(failure.contains("does not match the dump"), "{failure}");
        assert_eq!(client.get("key").await.expect("the empty cluster serves"), None);

        converge(&world, &client).await;
        restore(&world, &url).await.expect("the second attempt");
        assert_eq!(client.get("key").await.expect("a read").expect("the key").value, "value");
    });
}

#[test]
fn restore_issues_no_version_again_and_is_still_done_after_a_move() {
    simulate(2, &[1, 2, 3], async |world, old| {
        let dumped = old.put("key", "dumped").await.expect("a write").version;
        let url = back_up(&world).await;
        let mut lost = 0;
        for _ in 0..50 {
            lost = old.put("key", "lost").await.expect("a write").version;
        }
        let client = reset(&world, 3).await;
        restore(&world, &url).await.expect("a restore");
        assert_eq!(client.get("key").await.expect("a read").expect("the key").version, dumped);
        assert!(client.put("key", "later").await.expect("a write").version > lost);

        client.admin().join(vec![NewGroup { gid: 2, nodes: vec![1, 2, 3] }]).await.expect("a join");
        client.admin().move_shard(ShardId(0), GroupId(2)).await.expect("a move");
        converge(&world, &client).await;
        restore(&world, &url).await.expect("the restore was published at an older config");
        assert_eq!(client.get("key").await.expect("a read").expect("the key").value, "later");
    });
}
