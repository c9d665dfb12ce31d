//! Clusters with more nodes than controller replicas, up to 15 nodes and 30 groups.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use flotilla_admin::Prober;
use flotilla_admin::health::{ClusterView, assess};
use flotilla_checker::history::OpOutcome;
use flotilla_checker::{CheckLimits, check_history_with_limits};
use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard};
use flotilla_e2e::load::{Appenders, RandomClients};
use flotilla_e2e::rows::{assert_get_all, assert_scan, make_rows, put_all};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{QueryRequest, WatchConfigRequest};

const SHARDS: u32 = 120;
const NODES_FEW: usize = 6;
const NODES_MANY: usize = 15;
const GROUPS_PER_NODE: usize = 2;
/// The nodes that are removed again: one of the controller's, other original ones, and added ones.
const REMOVED: RangeInclusive<u64> = 3..=11;
/// How long one step of growing or shrinking may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread")]
async fn query_returns_the_topology_only_if_it_is_newer_than_the_callers() {
    // Node 1 answers from its controller replica, and node 2 from its cache.
    let (cluster, _) = Cluster::builder().nodes(2).controllers(1).start_with_groups(&[(1, &[1])]).await;
    for node in [1, 2] {
        let grpc = ShardCtrlerServiceClient::new(cluster.service(node));
        let query = async |num, known: Option<(u64, u64)>| {
            let known =
                known.map(|(config, revision)| WatchConfigRequest { config, revision, deltas: false });
            let request = QueryRequest { num, registry: true, stale: true, known };
            grpc.clone().query(request).await.unwrap().into_inner()
        };
        let parts = async |num, config, revision| {
            let response = query(num, Some((config, revision))).await;
            (response.config.is_some(), response.registry.is_some())
        };
        let revision = eventually("the current versions get no topology", WAIT_TIMEOUT, async || {
            let revision = query(None, None).await.registry.ok_or("no registry")?.revision;
            let found = parts(None, 1, revision).await;
            let is_current = found == (false, false) && query(None, None).await.latest == 1;
            is_current.then_some(revision).ok_or(format!("node {node} sends {found:?}"))
        })
        .await;
        assert_eq!(parts(None, 0, u64::MAX).await, (true, true), "node {node} has a newer config");
        assert_eq!(parts(None, 1, revision - 1).await, (true, true), "node {node} has a newer registry");
        assert_eq!(parts(Some(1), 1, u64::MAX).await, (true, true), "a numbered config is always sent");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs 15 nodes for minutes; part of make test-long"]
async fn cluster_grows_to_15_nodes_and_30_groups_and_shrinks_under_load() {
    let builder = Cluster::builder().nodes(NODES_FEW as u64).shards(SHARDS).http().weight(Weight::Heavy);
    let builder = builder
        .cluster_setting("balance-replicas-after", "1s")
        .cluster_setting("balance-leaders-after", "1s");
    let mut cluster = builder.cluster_setting("replica-changes-max", 6).start().await;
    let client = cluster.client().await;
    client.admin().configure("groups-per-node", &GROUPS_PER_NODE.to_string()).await.unwrap();
    wait_balanced(&cluster, NODES_FEW).await;
    let rows = make_rows("row-", 6000, 256);
    put_all(&client, &rows).await;
    let keys = (0..SHARDS).step_by(5).map(|shard| key_in_shard(shard, SHARDS, 0));
    let appenders = Appenders::start_on_keys(&cluster, keys, Duration::from_millis(200)).await;

    let random_clients = start_random_clients(&cluster, "grow").await;
    for _ in NODES_FEW..NODES_MANY {
        cluster.add_node();
    }
    wait_balanced(&cluster, NODES_MANY).await;
    check_linearizable(random_clients).await;
    assert_scan(&client, "row-", &rows).await;

    cluster.kill9(&[8, 14]);
    cluster.restart(&[8, 14]);
    appenders.wait_for_acks(100).await;
    wait_balanced(&cluster, NODES_MANY).await;
    check_tools(&cluster).await;

    let random_clients = start_random_clients(&cluster, "shrink").await;
    shrink(&cluster, &client).await;
    wait_balanced(&cluster, NODES_FEW).await;
    check_linearizable(random_clients).await;

    appenders.wait_for_acks(100).await;
    appenders.stop_and_verify(&client).await;
    assert_get_all(&client, &rows).await;
    assert_scan(&client, "row-", &rows).await;
    cluster.flotilla(&["check"]).await.expect(0, &["all replicas are equal", "exactly its owner"]);
    cluster.finish().await;
}

/// Removes groups and nodes as the documentation says, until the cluster has its first size again.
async fn shrink(cluster: &Cluster, client: &Client) {
    client.admin().configure("groups-per-node", "0").await.expect("the setting is valid");
    let leaving = (1..=(NODES_MANY - NODES_FEW) * GROUPS_PER_NODE).map(|gid| gid.to_string());
    let leaving: Vec<String> = leaving.collect();
    let mut leave = vec!["ctl", "leave", "--wait", "--wait-timeout=10m"];
    leave.extend(leaving.iter().map(String::as_str));
    cluster.flotilla(&leave).await.expect(0, &["settled"]);
    for node in REMOVED {
        client.admin().drain(node).await.expect("the node can be drained");
    }
    for node in REMOVED {
        let drain = ["ctl", "drain", &node.to_string(), "--wait", "--wait-timeout=10m"];
        cluster.flotilla(&drain).await.expect(0, &["safe to stop"]);
        cluster.stop(&[node]).await;
        client.admin().remove_node(node).await.expect("a drained node can be removed");
    }
}

/// Waits until the cluster is healthy and settled with `nodes` nodes, and its replicas are spread evenly.
/// Asserts that no node then has more files open than the documentation allows for.
async fn wait_balanced(cluster: &Cluster, nodes: usize) {
    let started = Instant::now();
    let prober = Prober::new(cluster.env().clone(), Duration::from_secs(10));
    let view = eventually(&format!("{nodes} nodes are balanced"), STEP_TIMEOUT, async || {
        // A view of 15 nodes takes CPU from them.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let view = Box::pin(prober.view(&cluster.endpoints()[..2])).await.map_err(|it| it.to_string())?;
        check_balanced(&view, nodes).map(|()| view)
    })
    .await;
    println!("{nodes} nodes are balanced after {:.0?}", started.elapsed());
    for status in view.statuses() {
        let node = status.node;
        let replicas = status.replicas.len();
        let pid = cluster.node(node).pid().expect("the node runs").as_raw_nonzero();
        let [files, threads] = ["fd", "task"]
            .map(|dir| std::fs::read_dir(format!("/proc/{pid}/{dir}")).expect("this is Linux").count());
        let memory = status.memory_bytes >> 20;
        println!("  node {node}: {replicas} replicas, {files} files, {threads} threads, {memory} MiB");
        assert!(files <= 256 + 24 * replicas, "node {node} has {files} files open for {replicas} replicas");
    }
}

fn check_balanced(view: &ClusterView, nodes: usize) -> Result<(), String> {
    if let Some(problem) = assess(view).worst_problem() {
        return Err(problem.message.clone());
    }
    let config = view.config.as_ref().map_or(0, |config| config.num);
    let groups = || view.active_groups().filter(|group| group.gid != 0);
    let changing = view.active_groups().filter(|group| group.change.is_some()).count();
    let count = groups().count();
    let unsettled = groups().filter(|group| group.settled < config).count();
    let hosted: Vec<usize> = view.statuses().map(|status| status.replicas.len()).collect();
    let is_even = hosted.iter().all(|one| hosted.iter().all(|other| one.abs_diff(*other) <= 1));
    let is_done = (hosted.len(), count, unsettled, changing) == (nodes, nodes * GROUPS_PER_NODE, 0, 0);
    (is_done && is_even).then_some(()).ok_or(format!(
        "{count} groups, {unsettled} unsettled, {changing} changing replicas; replicas per node: {hosted:?}"
    ))
}

/// Checks that the tools see the whole cluster, also from a node without a controller replica.
async fn check_tools(cluster: &Cluster) {
    cluster.wait_for_status(0, "120 of 120 served").await;
    let archive = cluster.dir().join("doctor.tar.gz");
    cluster.flotilla(&["doctor", &archive.to_string_lossy()]).await.expect(0, &["15 of 15 nodes"]);
    let last = NODES_MANY as u64;
    eventually("the dashboard shows every node and group", WAIT_TIMEOUT, async || {
        let (_, body) = cluster.http(last, "GET /api/overview", "").await;
        let overview: serde_json::Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
        let list = |name: &str| overview[name].as_array().cloned().unwrap_or_default();
        let reachable = list("nodes").iter().filter(|node| node["reachable"] == true).count();
        let found = (reachable, list("groups").len());
        (found == (NODES_MANY, NODES_MANY * GROUPS_PER_NODE + 1)).then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
    for shard in 0..SHARDS {
        let request = format!("GET /v1/kv/{}", key_in_shard(shard, SHARDS, 0));
        let (code, body) = cluster.http(last, &request, "").await;
        assert_eq!(code, if shard % 5 == 0 { 200 } else { 404 }, "{request}: {body}");
    }
}

async fn start_random_clients(cluster: &Cluster, prefix: &str) -> RandomClients {
    let keys: Vec<String> = (0..60).map(|index| format!("{prefix}-{index}")).collect();
    RandomClients::start(cluster, 2, &keys, 6000).await
}

async fn check_linearizable(clients: RandomClients) {
    let history = clients.stop().await;
    let acked = history.iter().filter(|op| matches!(op.outcome, OpOutcome::Ok(_))).count();
    println!("{acked} of {} operations on shared keys succeeded", history.len());
    assert!(acked > 100, "only {acked} operations succeeded");
    let limits = CheckLimits { shards: Some(SHARDS), ..CheckLimits::default() };
    let verdicts = check_history_with_limits(&history, &limits);
    let violations: Vec<_> = verdicts.violations().map(|violation| &violation.message[..]).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
