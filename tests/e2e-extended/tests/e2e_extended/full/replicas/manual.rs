//! Manual replica changes and leader transfers under load, and catch-up by snapshot.

use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, ClusterView, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::kv_v1::ListLeadersRequest;

/// Returns the nodes that report a replica of the group, and the voters according to its leader.
pub fn replica_nodes_and_voters(view: &ClusterView, gid: u64) -> (Vec<u64>, Vec<u64>) {
    let mut replica_nodes: Vec<u64> = view.replicas(gid).map(|entry| entry.node).collect();
    let members = view.leader(gid).map(|leader| leader.replica.members.clone()).unwrap_or_default();
    let mut voters: Vec<u64> =
        members.iter().filter(|member| member.voter).map(|member| member.node).collect();
    let learners = members.iter().filter(|member| !member.voter).count();
    replica_nodes.sort_unstable();
    voters.sort_unstable();
    // A learner means that a replica change is in progress, so report no voters until it is done.
    if learners > 0 { (replica_nodes, Vec::new()) } else { (replica_nodes, voters) }
}

/// Waits until a group's replicas are on exactly these nodes and all are voters.
pub async fn wait_group_on_nodes(cluster: &Cluster, gid: u64, nodes: &[u64]) {
    cluster
        .wait_view(&format!("group {gid} is on {nodes:?}"), |view| {
            let found = replica_nodes_and_voters(view, gid);
            let expected = (nodes.to_vec(), nodes.to_vec());
            if found == expected { Ok(()) } else { Err(format!("hosts and voters are {found:?}")) }
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_added_and_removed_under_load() {
    let (cluster, client) =
        Cluster::builder().nodes(5).shards(4).tiny_snapshots().start_with_groups(&[(1, &[1, 2, 3])]).await;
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
    // Repeating the request fails, because a node hosts at most one replica of a group.
    cluster.flotilla(&["ctl", "add-replica", "1", "4"]).await.expect(1, &["on node 4 already"]);
    // Remove the leader's own replica. It transfers leadership first.
    let leader = cluster.wait_leader(1).await;
    let remaining: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|node| *node != leader).collect();
    cluster
        .flotilla(&["ctl", "remove-replica", "1", &leader.to_string(), "--wait"])
        .await
        .expect(0, &["is on nodes"]);
    wait_group_on_nodes(&cluster, 1, &remaining).await;
    appenders.wait_for_acks(20).await;
    // Add that node again, as a new member on the same disk, replacing another replica.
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

/// The number and size of the rows that [`fill_and_purge_log`] writes.
const ROWS: usize = 100;
const ROW_BYTES: usize = 50_000;

/// Writes rows to group 1 and waits until they are purged from every Raft log, so that a new replica needs a
/// snapshot. The group must have three replicas and tiny snapshots.
pub async fn fill_and_purge_log(cluster: &Cluster, client: &Client) {
    fill_and_purge_log_on(3, cluster, client).await;
}

/// Like [`fill_and_purge_log`], for a group with `running` replicas up.
async fn fill_and_purge_log_on(running: usize, cluster: &Cluster, client: &Client) {
    // Random values, so that compression does not shrink the snapshot.
    let mut data = make_rows("row-", ROWS, ROW_BYTES);
    data.values_mut().for_each(|value| rand::fill(&mut value[..]));
    put_all(client, &data).await;
    let appenders = Appenders::start(cluster, 2).await;
    let applied =
        |view: &ClusterView| view.replicas(1).map(|entry| entry.replica.applied).max().ok_or("no replica");
    let written = cluster.wait_view("a replica reports its applied index", |view| Ok(applied(view)?)).await;
    cluster
        .wait_view("every log has purged the rows", |view| {
            let purged: Vec<u64> = view.replicas(1).map(|entry| entry.replica.purged).collect();
            let all = purged.len() == running && purged.iter().all(|purged| *purged >= written);
            if all { Ok(()) } else { Err(format!("purged up to {purged:?} of {written}")) }
        })
        .await;
    appenders.stop_and_verify(client).await;
}

/// A rolling restart relies on `/readyz` to decide when to proceed to the next node.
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
            .wait_view("node 4 knows the leader", |view| {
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
    wait_readyz(503, "the replica of group 1 is receiving a snapshot").await;
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=default"]).await.expect(0, &[]);
    wait_readyz(200, "ready").await;
    cluster.finish().await;
}

/// Asserts only a lower bound on the duration, so a busy host cannot make the test fail.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_transfer_respects_rate_limit() {
    const BYTES_PER_SECOND: usize = 600_000;
    // The rate limiter does not wait after the last chunk.
    const CHUNK_BYTES: usize = 512 * 1024;
    let (cluster, client) =
        Cluster::builder().nodes(4).shards(2).tiny_snapshots().start_with_groups(&[(1, &[1, 2, 3])]).await;
    let limit = format!("snapshot-bytes-per-second={BYTES_PER_SECOND}");
    cluster.flotilla(&["ctl", "settings", &limit]).await.expect(0, &[]);
    fill_and_purge_log(&cluster, &client).await;

    let started = Instant::now();
    cluster.flotilla(&["ctl", "add-replica", "1", "4"]).await.expect(0, &[]);
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3, 4]).await;
    let min_elapsed = Duration::from_secs(((ROWS * ROW_BYTES - CHUNK_BYTES) / BYTES_PER_SECOND) as u64);
    assert!(
        started.elapsed() >= min_elapsed,
        "the transfer took {:?}, but the rate limit requires at least {min_elapsed:?}",
        started.elapsed()
    );
    cluster.finish().await;
}

/// Returns the nodes that claim to lead `gid` in `ListLeaders`, which clients call when a leader does not
/// respond.
async fn reported_leaders(cluster: &Cluster, gid: u64) -> Vec<u64> {
    let mut leaders = Vec::new();
    for node in cluster.nodes() {
        let reported =
            cluster.kv_client(node).list_leaders(ListLeadersRequest {}).await.expect("the node is up");
        if reported.get_ref().gids.contains(&gid) {
            leaders.push(node);
        }
    }
    leaders
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfers_to_the_requested_node() {
    let (cluster, client) = Cluster::builder().shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 2).await;
    for gid in [1, 0] {
        for node in cluster.view().await.followers(gid) {
            let run =
                cluster.flotilla(&["ctl", "transfer-leader", &gid.to_string(), &node.to_string()]).await;
            run.expect(0, &[&format!("node {node} leads group {gid}")]);
            assert_eq!(cluster.wait_leader(gid).await, node);
            eventually("only the new leader lists the group", Duration::from_secs(10), async || {
                let reported = reported_leaders(&cluster, gid).await;
                if reported == [node] { Ok(()) } else { Err(format!("nodes {reported:?} list it")) }
            })
            .await;
        }
    }
    // In a group that is still starting up, the command must wait instead of failing immediately.
    cluster.join_no_wait(&client, &[(2, &[1, 2, 3])]).await;
    let run = eventually("the transfer in group 2 succeeds", Duration::from_secs(30), async || {
        let started = Instant::now();
        let run = cluster.flotilla(&["ctl", "transfer-leader", "2", "3"]).await;
        if run.exit_code == 0 {
            return Ok(run);
        }
        assert!(
            started.elapsed() >= Duration::from_secs(1),
            "the command failed without waiting: {}",
            run.stderr
        );
        Err(run.stderr)
    })
    .await;
    run.expect(0, &["node 3 leads group 2"]);
    appenders.wait_for_acks(10).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}
