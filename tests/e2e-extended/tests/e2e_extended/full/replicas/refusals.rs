//! Invalid or unsafe replica changes and moves are refused with a reason and a remedy, and change nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, ClusterView, eventually, key_in_shard, shards_of};
use flotilla_proto::ctrl_v1::Move;

#[tokio::test(flavor = "multi_thread")]
async fn invalid_replica_changes_are_refused_with_a_remedy() {
    let (cluster, client) =
        Cluster::builder().nodes(4).shards(2).start_with_groups(&[(1, &[1, 2, 3]), (2, &[1])]).await;
    let config = cluster.config(&client).await.num;
    // The registry learns that a group has settled (finished its shard moves) only from the group's next
    // report.
    eventually("all groups have reported", Duration::from_secs(30), async || {
        let registry = cluster.registry(&client).await;
        let all = registry.groups.iter().all(|group| group.gid == 0 || group.settled == config);
        all.then_some(()).ok_or_else(|| format!("{registry:?}"))
    })
    .await;
    let before = cluster.registry(&client).await;
    let refusals: &[(&[&str], i32, &[&str])] = &[
        (&["add-replica", "1", "9"], 1, &["node 9", "never registered", "start it"]),
        (&["add-replica", "7", "4"], 1, &["no group 7", "status"]),
        (&["add-replica", "1", "2"], 1, &["on node 2 already", "another node"]),
        (&["remove-replica", "1", "4"], 1, &["no replica on node 4", "1, 2, 3"]),
        (&["remove-replica", "1", "3"], 1, &["would have 2 replicas", "--force"]),
        (&["remove-replica", "2", "1"], 1, &["only replica", "add-replica 2"]),
        (&["remove-replica", "1", "1", "--to", "1"], 2, &["both name node 1"]),
        (&["transfer-leader", "1", "4"], 1, &["no replica on node 4", "add-replica 1 4"]),
        (&["transfer-leader", "9", "1"], 1, &["no group 9"]),
        (&["transfer-leader", "1", "77"], 1, &["77 never registered"]),
        (&["drain", "77"], 1, &["77 never registered"]),
        (&["add-replica", "1", "x"], 2, &["x"]),
    ];
    for (arguments, code, expected_text) in refusals {
        let all: Vec<&str> = ["ctl"].iter().chain(*arguments).copied().collect();
        cluster.flotilla(&all).await.expect(*code, expected_text);
    }
    assert_eq!(cluster.registry(&client).await, before, "a refusal changes nothing");

    // No capacity: with node 4 drained, no node can take over the replicas of node 1.
    cluster.flotilla(&["ctl", "drain", "4"]).await.expect(0, &["hosts no replicas", "safe to stop"]);
    cluster
        .flotilla(&["ctl", "drain", "1"])
        .await
        .expect(1, &["no other node can take", "start another node"]);
    cluster
        .flotilla(&["ctl", "add-replica", "1", "4"])
        .await
        .expect(1, &["node 4 is drained", "drain --cancel 4"]);
    cluster.flotilla(&["ctl", "drain", "--cancel", "4"]).await.expect(0, &["may host replicas again"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_would_lose_quorum_are_refused() {
    let (cluster, client) =
        Cluster::builder().nodes(4).shards(2).start_with_groups(&[(1, &[2, 3, 4]), (2, &[4])]).await;
    let config = cluster.config(&client).await;
    let shard = shards_of(&config, 1)[0];
    cluster.kill9(&[4]);
    // Removing node 3 would leave nodes 2 and 4, of which only one is up.
    wait_missed_heartbeats(&client, 4).await;
    let run = cluster.flotilla(&["ctl", "remove-replica", "1", "3"]).await;
    run.expect(1, &["no quorum", "node 4 has sent no heartbeat", "remove-replica 1 4"]);
    cluster.flotilla(&["ctl", "add-replica", "1", "4"]).await.expect(1, &["already"]);
    // A group without a quorum cannot carry out a replica change, so the replica change would stay pending
    // forever.
    for change in [&["add-replica", "2", "3"][..], &["remove-replica", "2", "4", "--to", "3"]] {
        let run = cluster.flotilla(&[&["ctl"], change].concat()).await;
        run.expect(1, &["group 2 has no quorum", "node 4 has sent no heartbeat", "bring that node back"]);
    }
    cluster.flotilla(&["ctl", "transfer-leader", "1", "4"]).await.expect(1, &["has sent no heartbeat"]);
    cluster.flotilla(&["ctl", "join", "3=4"]).await.expect(1, &["no quorum", "node 4 has sent no heartbeat"]);
    // Shards are not assigned to a group without a quorum either.
    let no_quorum_text = ["group 2", "has no quorum: node 4 has sent no heartbeat", "bring that node back"];
    cluster.flotilla(&["ctl", "move", &shard.to_string(), "2"]).await.expect(1, &no_quorum_text);
    cluster.flotilla(&["ctl", "leave", "1"]).await.expect(1, &no_quorum_text);
    let result = client.admin().move_many(config.num, vec![Move { shard, gid: 2, release: false }]).await;
    let result = result.expect_err("group 2 is dead").to_string();
    assert!(no_quorum_text.iter().all(|expected_text| result.contains(expected_text)), "{result}");
    // Only node 4 could take over the controller replica on node 1.
    let no_capacity_text = [
        "no live node can take",
        "group 0 (the controller) on node 1",
        "node 4 has sent no heartbeat",
        "bring that node back or start a new one",
    ];
    cluster.flotilla(&["ctl", "drain", "1"]).await.expect(1, &no_capacity_text);
    // The remedy that the first refusal suggested works.
    cluster
        .flotilla(&["ctl", "remove-replica", "1", "4", "--force", "--wait"])
        .await
        .expect(0, &["is on nodes 2, 3"]);
    client.put(key_in_shard(shard, 2, 0), "value").await.expect("both remaining replicas are up");
    cluster.restart(&[4]);
    // The restarted node learns that its replica was removed, and deletes it.
    cluster
        .wait_view("node 4 has removed its replica of group 1", |view| {
            let remaining: Vec<u64> = view.replicas(1).map(|entry| entry.node).collect();
            if remaining == [2, 3] { Ok(()) } else { Err(format!("group 1 is on {remaining:?}")) }
        })
        .await;
    cluster.finish().await;
}

async fn wait_missed_heartbeats(client: &Client, node: u64) {
    eventually("the controller notices the missed heartbeats", Duration::from_secs(30), async || {
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        let silent = scheduler_status.nodes.iter().any(|entry| entry.node == node && entry.silent_ms > 5500);
        silent.then_some(()).ok_or_else(|| format!("{:?}", scheduler_status.nodes))
    })
    .await;
}

/// Starts group 1 on nodes 1 to 3 and group 2 on nodes 3 to 5. Also returns a shard of group 1, formatted as
/// a CLI argument.
async fn start_two_groups() -> (Cluster, Client, String) {
    let (cluster, client) =
        Cluster::builder().nodes(5).shards(2).start_with_groups(&[(1, &[1, 2, 3]), (2, &[3, 4, 5])]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0].to_string();
    (cluster, client, shard)
}

#[tokio::test(flavor = "multi_thread")]
async fn join_that_assigns_shards_to_a_dead_group_is_refused() {
    let (cluster, client) =
        Cluster::builder().nodes(4).shards(3).start_with_groups(&[(1, &[1, 2, 3]), (2, &[4])]).await;
    for shard in shards_of(&cluster.config(&client).await, 2) {
        cluster.move_no_wait(&client, shard, 1).await;
    }
    cluster.wait_settled(&client).await;
    cluster.kill9(&[4]);
    wait_missed_heartbeats(&client, 4).await;
    let run = cluster.flotilla(&["ctl", "join", "3=1,2,3"]).await;
    run.expect(
        1,
        &["group 2 would also receive shards", "node 4 has sent no heartbeat", "make the group leave first"],
    );
    cluster.flotilla(&["ctl", "leave", "2"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "join", "3=1,2,3"]).await.expect(0, &[]);
    cluster.restart(&[4]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_to_group_with_wiped_disks_is_refused() {
    let (cluster, client, shard) = start_two_groups().await;
    eventually("group 2 has reported", Duration::from_secs(30), async || {
        let registry = cluster.registry(&client).await;
        let is_initialised = registry.group(2).is_some_and(|group| group.initialised);
        is_initialised.then_some(()).ok_or_else(|| format!("{registry:?}"))
    })
    .await;
    cluster.kill9(&[4, 5]);
    [4, 5].into_iter().for_each(|node| cluster.node(node).wipe());
    cluster.restart(&[4, 5]);
    // The controller accepts one new disk. The other node has to wait, so its heartbeats do not count.
    eventually("one disk is replaced and the other is down", Duration::from_secs(30), async || {
        let registry = cluster.registry(&client).await;
        let lost = registry.group(2).map_or(0, |group| group.removing_replicas().len());
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        let is_down = scheduler_status.nodes.iter().any(|node| node.node >= 4 && node.silent_ms > 5000);
        (lost == 1 && is_down).then_some(()).ok_or_else(|| format!("{registry:?}"))
    })
    .await;
    let run = cluster.flotilla(&["ctl", "move", &shard, "2"]).await;
    run.expect(1, &["group 2 has no quorum", "has lost its disk", "choose another group"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn move_to_group_with_stopped_replicas_is_refused() {
    let (cluster, client, shard) = start_two_groups().await;
    let has_three_replicas =
        |view: &ClusterView| (view.replicas(2).count() == 3).then_some(()).ok_or_else(|| view.describe());
    cluster.wait_view("group 2 has three replicas", has_three_replicas).await;
    cluster.kill9(&[4, 5]);
    [4, 5].into_iter().for_each(|node| corrupt_databases(&cluster.node(node).data_dir().join("data")));
    cluster.restart(&[4, 5]);
    let stopped =
        |view: &ClusterView| view.replicas(2).filter(|entry| entry.replica.role == "stopped").count() == 2;
    cluster
        .wait_view("both replicas have stopped", |view| {
            stopped(view).then_some(()).ok_or_else(|| view.describe())
        })
        .await;
    let since = Instant::now();
    eventually("both nodes have reported it", Duration::from_secs(30), async || {
        let elapsed = since.elapsed();
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        // Allow a margin: a heartbeat received just after the replicas stopped may have been built before.
        let all_reported =
            scheduler_status.nodes.iter().all(|node| Duration::from_millis(node.silent_ms + 1500) < elapsed);
        all_reported.then_some(()).ok_or_else(|| format!("{:?}", scheduler_status.nodes))
    })
    .await;
    let run = cluster.flotilla(&["ctl", "move", &shard, "2"]).await;
    run.expect(1, &["group 2 has no quorum", "on node 4 has stopped", "choose another group"]);
}

/// Overwrites the `CURRENT` file of every RocksDB database under `dir`, so that none can be opened.
pub fn corrupt_databases(dir: &Path) {
    for entry in std::fs::read_dir(dir).expect("a directory").flatten() {
        if entry.path().is_dir() {
            corrupt_databases(&entry.path());
        } else if entry.file_name() == "CURRENT" {
            std::fs::write(entry.path(), "bad").expect("the file is writable");
        }
    }
}
