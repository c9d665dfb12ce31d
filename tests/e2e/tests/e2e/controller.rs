//! The shard controller over real gRPC: Join, Leave, Move and Query, rebalancing, invalid requests and
//! restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_client::{Client, ClientError};
use flotilla_e2e::cluster::{AdminRequest, Cluster, eventually, new_groups, shards_of};
use flotilla_proto::ctrl_v1::{Code, GroupState, Join, Leave, Move, NewGroup, ShardConfig};
use flotilla_types::GroupId;
use tokio::time::sleep;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

const ALL_NODES: &[u64] = &[1, 2, 3];

/// Returns the number of shards that each group owns.
fn shard_counts(config: &ShardConfig) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for gid in &config.shards {
        *counts.entry(*gid).or_default() += 1;
    }
    counts
}

/// Asserts that only `gids` own shards and that their shard counts differ by at most one.
#[track_caller]
fn assert_balanced(config: &ShardConfig, gids: &[u64]) {
    let mut counts = shard_counts(config);
    for gid in gids {
        counts.entry(*gid).or_default();
    }
    let named: BTreeSet<u64> = counts.keys().copied().collect();
    assert_eq!(named, gids.iter().copied().collect(), "{config:?}");
    let min = counts.values().min();
    let max = counts.values().max();
    assert!(max.zip(min).is_some_and(|(max, min)| max - min <= 1), "{counts:?}");
}

/// Returns the nodes of a group's replicas, according to the registry.
async fn members(cluster: &Cluster, client: &Client, gid: u64) -> Vec<u64> {
    let registry = cluster.registry(client).await;
    let group = registry.group(gid).unwrap_or_else(|| panic!("no group {gid} in {registry:?}"));
    group.replicas.iter().map(|replica| replica.node).collect()
}

/// Returns the configs from 1 to `latest`.
async fn config_history(client: &Client, latest: u64) -> Vec<ShardConfig> {
    let mut history = Vec::new();
    for num in 1..=latest {
        let config =
            client.admin().query(Some(num)).await.unwrap_or_else(|error| panic!("query {num}: {error}"));
        history.push(config.config.unwrap_or_else(|| panic!("config {num} of {latest} is missing")));
    }
    history
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_shard_stays_until_it_is_released() {
    let (cluster, client) = Cluster::single_node().shards(2).start_with_groups(&[(1, &[1])]).await;
    let pinned = cluster.flotilla(&["ctl", "move", "1", "1"]).await;
    pinned.expect(0, &["shard 1 is pinned to group 1", "flotilla ctl move 1 --release"]);
    cluster.flotilla(&["ctl", "query"]).await.expect(0, &["pinned shards: 1"]);
    assert_eq!(cluster.flotilla(&["--json", "ctl", "move", "0", "1"]).await.json()["pinned"], true);
    cluster.kill9(&[1]);
    cluster.restart(&[1]);
    cluster.join(&client, &[(2, &[1])]).await;
    assert_eq!(cluster.config(&client).await.shards, [1, 1]);

    cluster.flotilla(&["ctl", "move", "0", "--release"]).await.expect(0, &["shard 0 is released"]);
    assert_eq!(cluster.flotilla(&["--json", "ctl", "query"]).await.json()["pinned"].to_string(), "[1]");
    cluster.join(&client, &[(3, &[1])]).await;
    assert_eq!(cluster.config(&client).await.shards, [2, 1]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_and_leave_rebalance_and_survive_restarts() {
    let cluster = Cluster::builder().start().await;
    let client = cluster.client().await;

    cluster.join_no_wait(&client, &[(1, &[1, 2, 3])]).await;
    assert_balanced(&cluster.config(&client).await, &[1]);
    assert_eq!(members(&cluster, &client, 1).await, [1, 2, 3]);

    cluster.join_no_wait(&client, &[(2, &[3, 1])]).await;
    assert_balanced(&cluster.config(&client).await, &[1, 2]);
    assert_eq!(members(&cluster, &client, 2).await, [3, 1]);

    cluster.leave_no_wait(&client, &[1]).await;
    assert_balanced(&cluster.config(&client).await, &[2]);
    let refused = client.admin().leave([GroupId(2)]).await.expect_err("the last group cannot leave");
    assert!(matches!(refused, ClientError::Admin { code: Code::Refused, .. }), "{refused}");

    let latest = cluster.config(&client).await;
    assert_eq!(latest.num, 3, "a refused request must not create a config");
    cluster.wait_torn_down(&client, 1).await;
    let before = config_history(&client, latest.num).await;
    for node in ALL_NODES {
        cluster.stop(&[*node]).await;
        cluster.restart(&[*node]);
        cluster.wait_leader(0).await;
        assert_eq!(
            config_history(&client, latest.num).await,
            before,
            "after node {node} was stopped and started"
        );
    }
    cluster.kill9(ALL_NODES);
    cluster.restart(ALL_NODES);
    assert_eq!(config_history(&client, latest.num).await, before, "after all were killed and started");
    assert_eq!(
        cluster.registry(&client).await.group(1).map(|group| group.state()),
        Some(GroupState::TornDown)
    );
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_admin_requests_are_refused_and_change_nothing() {
    let (cluster, client) = Cluster::builder().start_with_groups(&[(1, &[1, 2, 3])]).await;
    let before = cluster.config(&client).await;

    for (name, request, code, expected_text) in invalid_requests() {
        let response = cluster.admin_request(request).await;
        assert_eq!(response.code(), code, "{name}: {response:?}");
        for fragment in expected_text {
            assert!(
                response.message.contains(fragment),
                "{name}: {:?} does not contain {fragment:?}",
                response.message
            );
        }
        assert_eq!(response.config, before.num, "{name}: the config changed");
    }
    assert_eq!(cluster.config(&client).await, before);
    assert_eq!(cluster.registry(&client).await.groups.len(), 2, "the controller and group 1");

    cluster.kill9(ALL_NODES);
    cluster.restart(ALL_NODES);
    for (name, request, code, _) in invalid_requests() {
        assert_eq!(cluster.admin_request(request).await.code(), code, "{name}, after a restart");
    }
    assert_eq!(cluster.config(&client).await, before);

    // A retry with the same request id is applied once and gets the same response.
    let join_request = AdminRequest::Join(Join { groups: new_groups(&[(2, &[1, 2, 3])]) });
    let first = cluster.admin_request_with_id(4711, join_request.clone()).await;
    let second = cluster.admin_request_with_id(4711, join_request).await;
    assert_eq!((first.code(), &first), (Code::Ok, &second));
    assert_eq!(cluster.config(&client).await.num, before.num + 1);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

/// Returns the invalid requests as (name, request, expected code, expected fragments of the message).
fn invalid_requests() -> Vec<(&'static str, AdminRequest, Code, &'static [&'static str])> {
    let join = |gid: u64, nodes: &[u64]| {
        AdminRequest::Join(Join { groups: vec![NewGroup { gid, nodes: nodes.to_vec() }] })
    };
    let leave = |gids: &[u64]| AdminRequest::Leave(Leave { gids: gids.to_vec() });
    let twice = AdminRequest::Join(Join { groups: new_groups(&[(8, &[1]), (8, &[2])]) });
    let partly_valid = AdminRequest::Join(Join { groups: new_groups(&[(8, &[1]), (9, &[77])]) });
    vec![
        ("join of an existing gid", join(1, &[1, 2, 3]), Code::AlreadyExists, &["group 1", "gid"]),
        ("join of gid 0", join(0, &[1]), Code::Invalid, &["gid", "0"]),
        ("join without groups", AdminRequest::Join(Join::default()), Code::Invalid, &["groups"]),
        ("join without members", join(8, &[]), Code::Invalid, &["nodes", "group 8"]),
        ("join with a member twice", join(8, &[1, 2, 1]), Code::Invalid, &["nodes", "twice"]),
        ("join with an unknown node", join(8, &[1, 2, 99]), Code::NotFound, &["node 99"]),
        ("join with too many members", join(8, &[1; 10]), Code::TooMany, &["10", "9"]),
        ("join of a gid twice", twice, Code::Invalid, &["group 8", "twice"]),
        ("join of one valid and one invalid group", partly_valid, Code::NotFound, &["node 77"]),
        ("leave of an unknown gid", leave(&[42]), Code::NotFound, &["group 42"]),
        ("leave of gid 0", leave(&[0]), Code::Invalid, &["group 0"]),
        ("leave without gids", leave(&[]), Code::Invalid, &["gids"]),
        ("leave of a known and an unknown gid", leave(&[1, 42]), Code::NotFound, &["group 42"]),
        ("leave of the last group", leave(&[1]), Code::Refused, &["no group would remain"]),
        ("leave of a gid twice", leave(&[1, 1]), Code::Invalid, &["twice"]),
        (
            "move of a shard out of range",
            AdminRequest::Move(Move { shard: 10, gid: 1, release: false }),
            Code::NotFound,
            &["shard", "0 to 9"],
        ),
        (
            "move to an unknown gid",
            AdminRequest::Move(Move { shard: 0, gid: 42, release: false }),
            Code::NotFound,
            &["group 42"],
        ),
        (
            "move to gid 0",
            AdminRequest::Move(Move { shard: 0, gid: 0, release: false }),
            Code::Invalid,
            &["group 0"],
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_and_idle_time_append_no_log_entries() {
    let (cluster, client) = Cluster::builder().stable_leaders().start_with_groups(&[(1, &[1, 2, 3])]).await;
    let leader = cluster.wait_leader(0).await;
    // Groups still send reports for a moment after they have settled (finished their shard moves).
    eventually("group 1 has reported", Duration::from_secs(60), async || {
        let registry = cluster.registry(&client).await;
        let has_reported = registry.group(1).is_some_and(|group| group.initialised && group.settled == 1);
        has_reported.then_some(()).ok_or_else(|| format!("{registry:?}"))
    })
    .await;
    let before = wait_log_stable(&cluster, leader).await;

    let config = cluster.config(&client).await;
    for num in (0..=config.num).cycle().take(500) {
        client.admin().query(Some(num)).await.unwrap_or_else(|error| panic!("query {num}: {error}"));
    }
    sleep(Duration::from_secs(2)).await;
    let after = cluster.ctrl_status(leader).await.expect("the leader responds");
    assert_eq!((after.last_log, after.term), before, "log index and term after 500 queries and 2 s idle");
    assert_eq!(shards_of(&config, 1).len(), 10);
    cluster.finish().await;
}

/// Waits until the controller's last log index and term have not changed for a second, and returns them.
async fn wait_log_stable(cluster: &Cluster, leader: u64) -> (u64, u64) {
    let mut previous = (0, 0);
    for _ in 0..20 {
        let status = cluster.ctrl_status(leader).await.expect("the leader responds");
        let now = (status.last_log, status.term);
        if now == previous && now.0 > 0 {
            return now;
        }
        previous = now;
        sleep(Duration::from_secs(1)).await;
    }
    panic!("the controller's log grew for 20 s, to {previous:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_serves_grpc_health_and_reflection() {
    let (cluster, _) = Cluster::builder().start_with_groups(&[(1, ALL_NODES)]).await;
    let health = || async {
        let request = HealthCheckRequest { service: "flotilla.kv.v1.ShardKvService".to_owned() };
        let response = HealthClient::new(cluster.service(1))
            .check(request)
            .await
            .map_err(|status| status.to_string())?;
        let serving = response.get_ref().status == i32::from(ServingStatus::Serving);
        if serving { Ok(()) } else { Err(format!("{response:?}")) }
    };
    eventually("the node reports SERVING", Duration::from_secs(10), health).await;

    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let response = ServerReflectionClient::new(cluster.service(1))
        .server_reflection_info(futures::stream::iter([request]))
        .await
        .expect("the reflection call succeeds")
        .into_inner()
        .message()
        .await
        .expect("a message");
    let response = format!("{response:?}");
    for name in
        ["flotilla.kv.v1.ShardKvService", "flotilla.ctrl.v1.ShardCtrlerService", "grpc.health.v1.Health"]
    {
        assert!(response.contains(name), "{name} is not among {response}");
    }
    assert!(!response.contains("RaftService"), "the client port offers calls between nodes: {response}");

    // With two of three nodes down there is no quorum, so the remaining node must report itself unhealthy.
    cluster.kill9(&[2, 3]);
    let check_unhealthy =
        || async { if health().await.is_err() { Ok(()) } else { Err("still serving".to_owned()) } };
    eventually("the remaining node is unhealthy", Duration::from_secs(20), check_unhealthy).await;
    cluster.restart(&[2, 3]);
    eventually("the node reports SERVING again", Duration::from_secs(20), health).await;
    cluster.finish().await;
}
