//! Recovery from a lost quorum with the real binary, as the runbook describes it.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::binary::CommandOutput;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_proto::kv_v1::ShardPhase;

const SHARDS: u32 = 4;

fn plan_path(cluster: &Cluster) -> String {
    cluster.dir().join("recovery.plan").display().to_string()
}

/// Runs `flotilla recover plan` or `apply` with the cluster's plan file.
async fn recover(cluster: &Cluster, step: &str, arguments: &[&str]) -> CommandOutput {
    cluster.flotilla(&[&["recover", step, "--plan", &plan_path(cluster)], arguments].concat()).await
}

/// Plans once the survivors have noticed that their leaders are gone.
async fn plan(cluster: &Cluster, arguments: &[&str], expected: &[&str]) {
    eventually("the expected plan", Duration::from_secs(60), async || {
        let planned = recover(cluster, "plan", arguments).await;
        let is_expected = expected.iter().all(|text| planned.stdout.contains(text));
        is_expected.then_some(()).ok_or(format!("{}{}", planned.stdout, planned.stderr))
    })
    .await;
}

/// Writes `value` to one key of each shard, and waits until every replica has it.
async fn write_all(cluster: &Cluster, client: &Client, value: &'static str) {
    for shard in 0..SHARDS {
        client.put(key_in_shard(shard, SHARDS, 0), value).await.expect("the put succeeds");
    }
    cluster.check_digests().await;
}

async fn read(client: &Client, shard: u32) -> Option<String> {
    let found = client.get(key_in_shard(shard, SHARDS, 0)).await.expect("the get succeeds");
    found.map(|found| String::from_utf8_lossy(&found.value).into_owned())
}

/// Waits until a chain with a greater id than `after` can be restored.
async fn wait_for_chain(cluster: &Cluster, after: u64) {
    eventually("a new chain", Duration::from_secs(60), async || {
        let shown = cluster.flotilla(&["--json", "backup", "schedule"]).await.json();
        let chain = &shown["continuous"];
        let is_new = chain["restorable"] == true && chain["chain"].as_u64() > Some(after);
        is_new.then_some(()).ok_or_else(|| shown.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_survivor_recovers_in_the_middle_of_a_move_and_rejects_the_lost_nodes() {
    let cluster = Cluster::builder().nodes(3).shards(SHARDS).slow_moves(1000).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let moving = shards_of(&cluster.config(&client).await, 1)[0];
    for nth in 1..100 {
        client.put(key_in_shard(moving, SHARDS, nth), vec![b'x'; 20_000]).await.unwrap();
    }
    write_all(&cluster, &client, "kept").await;
    cluster.move_no_wait(&client, moving, 2).await;
    cluster.wait_phase(2, moving, ShardPhase::Pulling).await;
    recover(&cluster, "plan", &["--lost", "2,3"]).await.expect(1, &["node 2 is not lost"]);

    // Node 1 misses a write and a lock, so the recovery really loses both.
    cluster.kill9(&[1]);
    let key = key_in_shard(moving, SHARDS, 0);
    let lost_write = client.put(key.clone(), "lost").await.unwrap();
    let lost_lock =
        client.admin().lock_migrations("before", Duration::from_secs(600), Duration::ZERO).await.unwrap();
    cluster.kill9(&[2, 3]);
    // The power failure that takes the other nodes may also empty this file, which is not fsynced.
    std::fs::write(cluster.node(1).data_dir().join("topology"), "").unwrap();
    cluster.restart(&[1]);
    eventually("a refusal that names node 3", Duration::from_secs(60), async || {
        let planned = recover(&cluster, "plan", &["--lost", "2"]).await;
        planned.stderr.contains("node 3 does not respond").then_some(()).ok_or(planned.stderr)
    })
    .await;
    plan(&cluster, &["--lost", "2,3"], &["continue from node 1", "Shards 0-3: the latest", "Stop node 1"])
        .await;

    let dir = cluster.node(1).data_dir().display().to_string();
    recover(&cluster, "apply", &["--yes"]).await.expect(2, &["stop node 1", "--dir"]);
    recover(&cluster, "apply", &["--dir", &dir]).await.expect(2, &["--yes"]);
    recover(&cluster, "apply", &["--yes", "--dir", &dir]).await.expect(1, &["in use"]);
    cluster.stop(&[1]).await;
    for _ in 0..2 {
        recover(&cluster, "apply", &["--yes", "--dir", &dir]).await.expect(0, &["Start node 1"]);
    }
    cluster.restart(&[1]);
    for shard in 0..SHARDS {
        assert_eq!(read(&client, shard).await.as_deref(), Some("kept"), "shard {shard}");
    }
    assert!(client.put(key, "new").await.unwrap().version > lost_write.version, "a version was reused");
    let lock = client.admin().lock_migrations("after", Duration::from_secs(1), Duration::ZERO).await.unwrap();
    assert!(lock.token > lost_lock.token, "a fencing token was reused");
    cluster.flotilla(&["status"]).await.expect(1, &["lost nodes: 2,3", "flotilla recover verify"]);

    // The lost nodes return together. They are a quorum of every old group, but must exit with their data.
    cluster.restart(&[2, 3]);
    for node in [2, 3].map(|node| cluster.node(node)) {
        let has_exited = async || node.exit_status().ok_or(node.log_tail());
        eventually("the exit of a lost node", Duration::from_secs(60), has_exited).await;
        assert!(node.log_text().contains("was removed from the cluster"), "{}", node.log_tail());
        assert_eq!(
            std::fs::read_dir(node.data_dir().join("data")).unwrap().count(),
            3,
            "replicas were deleted"
        );
        node.wipe();
    }
    cluster.restart(&[2, 3]);
    client.admin().configure("move-bytes-per-second", "0").await.unwrap();
    cluster.wait_phase(2, moving, ShardPhase::Serving).await;
    cluster.flotilla(&["recover", "verify"]).await.expect(0, &["complete"]);
    assert!(cluster.registry(&client).await.groups.iter().all(|group| group.replicas.len() == 3));
    assert_eq!(read(&client, moving).await.as_deref(), Some("new"));
    assert!(client.get(key_in_shard(moving, SHARDS, 99)).await.unwrap().is_some());

    // The old plan does not pass for the answer to a second disaster, which status recognizes.
    cluster.kill9(&[2, 3]);
    [2, 3].into_iter().for_each(|node| cluster.node(node).wipe());
    cluster.restart(&[2, 3]);
    eventually("status reports the empty data directories", Duration::from_secs(60), async || {
        let status = cluster.flotilla(&["status"]).await.stdout;
        (status.contains("nodes 2, 3 run with another data directory") && status.contains("mount the disk"))
            .then_some(())
            .ok_or(status)
    })
    .await;
    recover(&cluster, "apply", &["--yes"]).await.expect(1, &["already carried out"]);
    cluster.stop(&[1]).await;
    recover(&cluster, "apply", &["--yes", "--dir", &dir]).await.expect(1, &["already carried out"]);
    cluster.restart(&[1]);
    plan(&cluster, &["--lost", "2,3"], &["continue from node 1"]).await;
    cluster.stop(&[1]).await;
    recover(&cluster, "apply", &["--yes", "--dir", &dir]).await.expect(0, &["Start node 1"]);
    cluster.restart(&[1]);
    assert_eq!(read(&client, moving).await.as_deref(), Some("new"));
    cluster.flotilla(&["recover", "verify"]).await.expect(0, &["complete"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_are_forced_or_refilled_while_the_others_serve() {
    let cluster = Cluster::builder().nodes(3).controllers(1).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[1, 2, 3]), (3, &[3])]).await;
    let config = cluster.config(&client).await;
    let [healthy, forced, abandoned] = [1, 2, 3].map(|gid| shards_of(&config, gid)[0]);
    write_all(&cluster, &client, "in the backup").await;
    let backup = cluster.backup_url("before");
    cluster.flotilla(&["backup", "start", "--wait", &backup]).await.expect(0, &[]);
    write_all(&cluster, &client, "after the backup").await;
    let points = cluster.backup_url("points");
    cluster.flotilla(&["backup", "schedule", &points, "--continuous", "--every=300d"]).await.expect(0, &[]);
    wait_for_chain(&cluster, 0).await;
    recover(&cluster, "plan", &[]).await.expect(1, &["nothing to recover"]);

    cluster.kill9(&[2, 3]);
    plan(&cluster, &["--lost", "2,3"], &["continue from node 1", "abandon it", "ALL KEYS ARE LOST"]).await;
    let missing = cluster.backup_url("missing");
    recover(&cluster, "plan", &["--lost", "2,3", "--from", &missing])
        .await
        .expect(1, &["cannot read the backup"]);
    plan(&cluster, &["--lost", "2,3", "--from", &backup], &["SINCE THE BACKUP", "holds 4 keys"]).await;
    let apply = async {
        for _ in 0..2 {
            recover(&cluster, "apply", &["--yes"]).await.expect(0, &["all shards are served"]);
        }
    };
    let keep_writing = async {
        loop {
            client.put(key_in_shard(healthy, SHARDS, 1), "served").await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! { () = apply => {}, () = keep_writing => {} }
    assert_eq!(read(&client, healthy).await.as_deref(), Some("after the backup"));
    assert_eq!(read(&client, forced).await.as_deref(), Some("after the backup"));
    assert_eq!(read(&client, abandoned).await.as_deref(), Some("in the backup"));
    wait_for_chain(&cluster, 1).await;
    let verified =
        cluster.flotilla(&["--json", "backup", "verify", &points, "--deep"]).await.expect(0, &[]).json();
    assert_eq!(verified["chains"][0]["chain"], 1, "the lost writes can still be restored");

    cluster.flotilla_with_timeout("3s", &["recover", "verify"]).await.expect(1, &["1 of its 3 replicas"]);
    cluster.flotilla(&["recover", "finish"]).await.expect(0, &["has ended"]);
    cluster.flotilla(&["recover", "verify"]).await.expect(0, &["complete"]);
    let status = cluster.flotilla(&["status", "--json"]).await.expect(0, &[]).json();
    assert_eq!(status["recoveries"][0]["losses"]["missing"], serde_json::json!(shards_of(&config, 3)));
    cluster.flotilla(&["backup", "start", "--wait", &cluster.backup_url("after")]).await.expect(0, &[]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_is_rebuilt_without_any_survivor() {
    let (cluster, client) =
        Cluster::builder().nodes(2).controllers(1).shards(SHARDS).start_with_groups(&[(1, &[2])]).await;
    write_all(&cluster, &client, "kept").await;
    cluster.kill9(&[1]);
    std::fs::write(plan_path(&cluster), "precious").unwrap();
    recover(&cluster, "plan", &["--lost", "1"]).await.expect(2, &["is not a recovery plan"]);
    std::fs::remove_file(plan_path(&cluster)).unwrap();
    plan(&cluster, &["--lost", "1"], &["rebuild it on node 2", "No shard loses a write"]).await;
    cluster.stop(&[2]).await;
    let wrong_dir = cluster.node(1).data_dir().display().to_string();
    recover(&cluster, "apply", &["--yes", "--dir", &wrong_dir]).await.expect(1, &["belongs to node 1"]);
    let dir = cluster.node(2).data_dir().display().to_string();
    recover(&cluster, "apply", &["--yes", "--dir", &dir]).await.expect(0, &["Start node 2"]);
    cluster.restart(&[2]);
    cluster.flotilla(&["recover", "verify"]).await.expect(0, &["complete"]);
    cluster.flotilla(&["status"]).await.expect(1, &["no backup schedule: a recovery"]);
    cluster.join(&client, &[(2, &[2])]).await;
    for shard in 0..SHARDS {
        assert_eq!(read(&client, shard).await.as_deref(), Some("kept"), "shard {shard}");
    }
    cluster.finish().await;
}
