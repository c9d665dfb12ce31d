//! Losing nodes during a migration. If all nodes of a group die during the dump, the job fails within a
//! bounded time and the other groups thaw. A draining node is not reported safe to stop while it holds files
//! to upload.

use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard};
use flotilla_e2e::migration_fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_types::ShardId;

/// The nodes die during the freeze with `--freeze-until=dumped`, and after the thaw with `pinned`.
#[tokio::test(flavor = "multi_thread")]
async fn migration_fails_when_all_nodes_of_a_group_die() {
    let store = TestStore::in_memory().await;
    let cluster = store.share_with(Cluster::builder()).nodes(5).shards(4).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[4, 5])]).await;
    let config = cluster.config(&client).await;
    let group1_shard = (0..4).find(|shard| config.owner(ShardId(*shard)).get() == 1).expect("a shard");
    let key = key_in_shard(group1_shard, 4, 0);
    let fixture = MigrationFixture { store, cluster };
    fixture.fill(4000).await;
    for freeze_until in ["dumped", "pinned"] {
        let freeze_flag = format!("--freeze-until={freeze_until}");
        let short_timeouts =
            ["--node-timeout=500ms", "--freeze-timeout=4000ms", "--dump-bytes-per-second=100000"];
        fixture.start(freeze_until, &[&[&freeze_flag[..]], &short_timeouts[..]].concat()).await;
        let observed = fixture
            .wait_status("dump", |status| {
                let thawed = status["freeze"]["read_only_ms"].is_u64();
                let planned = status["groups"].as_array().is_some_and(|groups| {
                    groups.len() == 2 && groups.iter().all(|group| group["files"].as_u64() > Some(0))
                });
                planned && (freeze_until == "dumped" || thawed)
            })
            .await;
        let group2_status = &observed["groups"][1];
        assert!(
            group2_status["files_dumped"].as_u64() < group2_status["files"].as_u64(),
            "killed too late: {observed}"
        );
        fixture.cluster.kill9(&[4, 5]);
        let final_status = fixture.wait_state("error").await;
        assert_eq!(final_status["error"]["code"], "node_lost", "{final_status}");
        assert_eq!(
            (&final_status["error"]["phase"], &final_status["error"]["retryable"]),
            (&"dump".into(), &true.into())
        );
        fixture.wait_key_writable(&client, &key).await;
        fixture.cluster.restart(&[4, 5]);
        fixture.wait_finished().await;
        fixture.assert_cleaned_up(freeze_until).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_pending_uploads() {
    let store = TestStore::in_memory().await;
    let fixture =
        MigrationFixture::with_cluster(store, Cluster::builder().nodes(4).shards(2), &[(1, &[1, 2, 3])])
            .await;
    fixture.fill(4000).await;
    fixture
        .start("drained", &["--freeze-until=dumped", "--codec=none", "--upload-bytes-per-second=20000"])
        .await;
    let observed = fixture.wait_state("upload").await;
    let node = observed["groups"][0]["node"].to_string();
    fixture.cluster.flotilla(&["ctl", "drain", &node]).await.expect(0, &["is being drained"]);
    let reason = format!("group 1 stays on node {node} while migration {} needs it", observed["id"]);
    eventually("`ctl nodes` explains why the drain is waiting", TIMEOUT, async || {
        let output = fixture.cluster.flotilla(&["ctl", "nodes"]).await.stdout;
        if output.contains(&reason) { Ok(()) } else { Err(output) }
    })
    .await;
    fixture.cluster.flotilla(&["ctl", "drain", &node]).await.expect(0, &["2 replicas remaining"]);
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &[]);
    fixture
        .cluster
        .flotilla(&["ctl", "drain", &node, "--wait"])
        .await
        .expect(0, &["hosts no replicas", "safe to stop"]);
    fixture.wait_finished().await;
    fixture.assert_cleaned_up("drained").await;
}
