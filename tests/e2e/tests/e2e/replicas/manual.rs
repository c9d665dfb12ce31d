//! B28: replicas and leaders by hand, under traffic.

use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, ClusterView, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::kv_v1::ListLeadersRequest;

/// The nodes that host a group, by what the nodes say, and its voters, by what its leader says.
pub fn hosts_and_voters(view: &ClusterView, gid: u64) -> (Vec<u64>, Vec<u64>) {
    let mut hosts: Vec<u64> = view.replicas(gid).map(|entry| entry.node).collect();
    let members = view.leader(gid).map(|leader| leader.replica.members.clone()).unwrap_or_default();
    let mut voters: Vec<u64> =
        members.iter().filter(|member| member.voter).map(|member| member.node).collect();
    let learners = members.iter().filter(|member| !member.voter).count();
    hosts.sort_unstable();
    voters.sort_unstable();
    // A learner is neither here nor there yet.
    if learners > 0 { (hosts, Vec::new()) } else { (hosts, voters) }
}

/// Waits until a group is on exactly these nodes, which all vote.
pub async fn wait_group_on_nodes(cluster: &Cluster, gid: u64, nodes: &[u64]) {
    cluster
        .wait_view(&format!("group {gid} is on {nodes:?}"), |view| {
            let found = hosts_and_voters(view, gid);
            let expected = (nodes.to_vec(), nodes.to_vec());
            if found == expected { Ok(()) } else { Err(format!("hosts and voters are {found:?}")) }
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_added_and_removed_under_load() {
    let cluster = Cluster::builder().nodes(5).shards(4).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let data = make_rows("row-", 300, 50);
    put_all(&client, &data).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.wait_for_acks(30).await;
    cluster
        .flotilla(&["ctl", "add-replica", "1", "4", "--wait"])
        .await
        .expect(0, &["is on nodes 1, 2, 3, 4"]);
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3, 4]).await;
    appenders.wait_for_acks(20).await;
    // Asked again, it is done already; a replica cannot come twice.
    cluster.flotilla(&["ctl", "add-replica", "1", "4"]).await.expect(1, &["on node 4 already"]);
    // The leader itself goes: it hands over first.
    let leader = cluster.wait_leader(1).await;
    let remaining: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|node| *node != leader).collect();
    cluster
        .flotilla(&["ctl", "remove-replica", "1", &leader.to_string(), "--wait"])
        .await
        .expect(0, &["is on nodes"]);
    wait_group_on_nodes(&cluster, 1, &remaining).await;
    appenders.wait_for_acks(20).await;
    // And comes back to the same disk, as a new member, in exchange for another.
    let removed = remaining[0].to_string();
    let run = cluster
        .flotilla(&["ctl", "remove-replica", "1", &removed, "--to", &leader.to_string(), "--wait"])
        .await;
    run.expect(0, &["is on nodes"]);
    let mut final_nodes: Vec<u64> = remaining[1..].to_vec();
    final_nodes.push(leader);
    final_nodes.sort_unstable();
    wait_group_on_nodes(&cluster, 1, &final_nodes).await;
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    assert_get_all(&client, &data).await;
    cluster.finish().await;
}

/// What [`fill_and_purge_log`] writes.
const ROWS: usize = 100;
const ROW_BYTES: usize = 50_000;

/// Fills group 1, which has three replicas and tiny snapshots, with rows that a new replica can only get in a snapshot.
pub async fn fill_and_purge_log(cluster: &Cluster, client: &Client) {
    fill_and_purge_log_on(3, cluster, client).await;
}

/// The same where so many of them run.
async fn fill_and_purge_log_on(running: usize, cluster: &Cluster, client: &Client) {
    // They do not compress.
    let mut data = make_rows("row-", ROWS, ROW_BYTES);
    data.values_mut().for_each(|value| rand::fill(&mut value[..]));
    put_all(client, &data).await;
    let appenders = Appenders::start(cluster, 2).await;
    let applied =
        |view: &ClusterView| view.replicas(1).map(|entry| entry.replica.applied).max().ok_or("no replica");
    let written = cluster.wait_view("how far the log is", |view| Ok(applied(view)?)).await;
    cluster
        .wait_view("no log has the rows any more", |view| {
            let purged: Vec<u64> = view.replicas(1).map(|entry| entry.replica.purged).collect();
            let all = purged.len() == running && purged.iter().all(|purged| *purged >= written);
            if all { Ok(()) } else { Err(format!("purged up to {purged:?} of {written}")) }
        })
        .await;
    appenders.stop_and_verify(client).await;
}

/// Whoever restarts nodes one after the other goes on when this one is ready.
#[tokio::test(flavor = "multi_thread")]
async fn node_is_not_ready_until_replicas_catch_up() {
    let cluster = Cluster::builder().nodes(4).shards(2).tiny_snapshots().http().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4])]).await;
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=1"]).await.expect(0, &[]);
    cluster.stop(&[4]).await;
    fill_and_purge_log_on(2, &cluster, &client).await;
    cluster.restart(&[4]);
    let wait_readyz = async |status, expected_text: &str| {
        cluster
            .wait_view("it follows", |view| {
                let follows = view.replicas(1).any(|entry| entry.node == 4 && entry.replica.leader_node != 0);
                follows.then_some(()).ok_or_else(|| view.describe())
            })
            .await;
        eventually(expected_text, Duration::from_secs(30), async || {
            let response = cluster.http(4, "GET /readyz", "").await;
            (response.0 == status && response.1.contains(expected_text)).then_some(()).ok_or(response.1)
        })
        .await;
    };
    wait_readyz(503, "its replica of group 1 is getting a snapshot").await;
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=default"]).await.expect(0, &[]);
    wait_readyz(200, "ready").await;
    cluster.finish().await;
}

/// Only "no faster" is asked: a busy machine makes it slower, never wrong.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_transfer_respects_rate_limit() {
    const BYTES_PER_SECOND: usize = 600_000;
    // The last chunk is not waited for.
    const CHUNK_BYTES: usize = 512 * 1024;
    let cluster = Cluster::builder().nodes(4).shards(2).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let limit = format!("snapshot-bytes-per-second={BYTES_PER_SECOND}");
    cluster.flotilla(&["ctl", "settings", &limit]).await.expect(0, &[]);
    fill_and_purge_log(&cluster, &client).await;

    let started = Instant::now();
    cluster.flotilla(&["ctl", "add-replica", "1", "4"]).await.expect(0, &[]);
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3, 4]).await;
    let min_elapsed = Duration::from_secs(((ROWS * ROW_BYTES - CHUNK_BYTES) / BYTES_PER_SECOND) as u64);
    assert!(
        started.elapsed() >= min_elapsed,
        "it took {:?}, and at that rate {min_elapsed:?} at least",
        started.elapsed()
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_change_survives_leader_crash() {
    let cluster = Cluster::builder().nodes(4).shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    put_all(&client, &make_rows("row-", 200, 50)).await;
    let appenders = Appenders::start(&cluster, 2).await;
    appenders.wait_for_acks(10).await;
    // The new replica's node is away: the change is decided and cannot be made yet.
    cluster.kill9(&[4]);
    client
        .admin()
        .change_replicas(1.into(), 4, 0)
        .await
        .expect("decided; its silence has not been noticed yet");
    let leader = cluster.wait_leader(1).await;
    cluster.kill9(&[leader]);
    cluster.restart(&[4]);
    wait_voters(&cluster, 4).await;
    cluster.restart(&[leader]);
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3, 4]).await;
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}

async fn wait_voters(cluster: &Cluster, count: usize) {
    cluster
        .wait_view("every member votes", |view| {
            let voters = hosts_and_voters(view, 1).1;
            if voters.len() == count { Ok(()) } else { Err(format!("voters are {voters:?}")) }
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_replica_can_be_moved() {
    let cluster = Cluster::builder().nodes(4).shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let leader = cluster.wait_leader(0).await;
    let run =
        cluster.flotilla(&["ctl", "remove-replica", "0", &leader.to_string(), "--to", "4", "--wait"]).await;
    run.expect(0, &["is on nodes"]);
    let nodes: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|node| *node != leader).collect();
    wait_group_on_nodes(&cluster, 0, &nodes).await;
    // It works without the one that went, and after a restart of all.
    cluster.join_no_wait(&client, &[(2, &[1, 2, 3])]).await;
    cluster.wait_settled(&client).await;
    cluster.stop(&[1, 2, 3, 4]).await;
    cluster.restart(&[1, 2, 3, 4]);
    wait_group_on_nodes(&cluster, 0, &nodes).await;
    client.put("key", "value").await.expect("the cluster works");
    cluster.finish().await;
}

/// The nodes that answer a client whose leader is silent that they lead a group.
async fn reported_leaders(cluster: &Cluster, gid: u64) -> Vec<u64> {
    let mut leaders = Vec::new();
    for node in cluster.nodes() {
        let reported = cluster.kv_client(node).list_leaders(ListLeadersRequest {}).await.expect("it runs");
        if reported.get_ref().gids.contains(&gid) {
            leaders.push(node);
        }
    }
    leaders
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfers_to_the_requested_node() {
    let cluster = Cluster::builder().shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 2).await;
    for gid in [1, 0] {
        for node in cluster.view().await.followers(gid) {
            let run =
                cluster.flotilla(&["ctl", "transfer-leader", &gid.to_string(), &node.to_string()]).await;
            run.expect(0, &[&format!("node {node} leads group {gid}")]);
            assert_eq!(cluster.wait_leader(gid).await, node);
            eventually("it alone says so to clients", Duration::from_secs(10), async || {
                let reported = reported_leaders(&cluster, gid).await;
                if reported == [node] { Ok(()) } else { Err(format!("{reported:?} do")) }
            })
            .await;
        }
    }
    // Also in a group that is only beginning.
    cluster.join_no_wait(&client, &[(2, &[1, 2, 3])]).await;
    let run = eventually("group 2 has begun", Duration::from_secs(30), async || {
        let started = Instant::now();
        let run = cluster.flotilla(&["ctl", "transfer-leader", "2", "3"]).await;
        if run.exit_code == 0 {
            return Ok(run);
        }
        assert!(started.elapsed() >= Duration::from_secs(1), "it was not waited for: {}", run.stderr);
        Err(run.stderr)
    })
    .await;
    run.expect(0, &["node 3 leads group 2"]);
    appenders.wait_for_acks(10).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}
