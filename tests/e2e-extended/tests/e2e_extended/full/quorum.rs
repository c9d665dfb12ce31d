//! What readiness checks, the log and every kind of client say while a quorum is missing.

use std::time::Duration;

use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_line};
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_proto::kv_v1::{Code, CommandRequest, Get, Op, op};
use flotilla_proto::v1::GetRequest;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const READY: &str = "GET /readyz";
const SERVING: &str = "GET /readyz?check=serving";

/// Waits until the gRPC health of the node and of its gateway are as `expected`.
async fn wait_for_grpc_health(cluster: &Cluster, node: u64, expected: [ServingStatus; 2]) {
    for (service, expected) in ["", "flotilla.v1.Kv"].into_iter().zip(expected) {
        eventually(&format!("{service:?} on node {node} is {expected:?}"), WAIT_TIMEOUT, async || {
            let request = HealthCheckRequest { service: service.to_owned() };
            let response = HealthClient::new(cluster.service(node)).check(request).await;
            let status = response.map_err(|status| status.to_string())?.get_ref().status();
            (status == expected).then_some(()).ok_or(format!("{status:?}"))
        })
        .await;
    }
}

/// Waits until the node has logged `event` with `text`, after the first `skip` bytes of its log.
async fn wait_for_event(cluster: &Cluster, node: u64, skip: usize, event: &str, text: &str) {
    wait_for_line(|| cluster.node(node).log_text().split_off(skip), &[event, text]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_is_reported_to_probes_in_the_log_and_to_every_kind_of_client() {
    let cluster = Cluster::builder().nodes(4).shards(1).http().start().await;
    for request in [READY, SERVING] {
        cluster.wait_for_page(1, request, 503, "no group has joined").await;
    }
    assert_eq!(cluster.http(1, "GET /readyz?check=typo", "").await.0, 400);
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    for node in 1..=4 {
        cluster.wait_for_page(node, READY, 200, "ready").await;
    }
    wait_for_event(&cluster, 1, 0, "leader_elected", "leads group 1 in term").await;

    let get = Op { kind: Some(op::Kind::Get(Get { key: "key".into(), any_type: false })) };
    let response = cluster.kv_client(1).command(CommandRequest { op: Some(get), ..Default::default() }).await;
    let reply = response.expect("a response").into_inner().reply.expect("a reply");
    assert!(reply.code() == Code::Invalid && reply.message.contains("names no group"), "{reply:?}");

    // The survivor is a leader here. The simulator's tests also cover a follower.
    for gid in ["0", "1"] {
        cluster.flotilla(&["ctl", "transfer-leader", gid, "1"]).await.expect(0, &[]);
    }
    let before = cluster.node(1).log_text().len();
    cluster.kill9(&[2, 3]);
    let cause = "node 1 gets no answer from nodes 2, 3";
    cluster.wait_for_page(1, READY, 503, cause).await;
    // Node 4 hosts no replica, and can reach only a controller replica without a quorum.
    for node in [1, 4] {
        cluster.wait_for_page(node, SERVING, 503, "no quorum of any group").await;
    }
    wait_for_grpc_health(&cluster, 1, [ServingStatus::NotServing; 2]).await;
    wait_for_event(&cluster, 1, before, "quorum_lost", "group 1 has had no quorum").await;
    wait_for_event(&cluster, 1, before, "leader_lost", "group 1").await;
    wait_for_event(&cluster, 1, before, "peer_unreachable", "node 2 has not answered").await;

    let cli = async |group: &str, arguments: &[&str]| {
        eventually(&format!("{arguments:?} names the cause"), WAIT_TIMEOUT, async || {
            let stderr = cluster.flotilla_with_timeout("3s", arguments).await.stderr;
            let is_named =
                stderr.contains(&format!("{group} has had no quorum for")) && stderr.contains(cause);
            is_named.then_some(()).ok_or(stderr)
        })
        .await;
    };
    let grpc = eventually("the gRPC gateway names the cause", WAIT_TIMEOUT, async || {
        let mut request = tonic::Request::new(GetRequest { key: "key".into(), stale: false });
        request.set_timeout(Duration::from_secs(3));
        let status = cluster.gateway(4).get(request).await.expect_err("there is no quorum");
        let is_named = status.code() == tonic::Code::Unavailable && status.message().contains(cause);
        is_named.then_some(()).ok_or(status.to_string())
    });
    tokio::join!(
        cli("group 1", &["put", "key", "value"]),
        cli("group 1", &["scan"]),
        cli("the controller", &["ctl", "move", "0", "1"]),
        cli("the controller", &["backup", "list"]),
        cli("the controller", &["user", "list"]),
        cli("the controller", &["ctl", "transfer-leader", "1", "1"]),
        cluster.wait_for_page(1, "GET /v1/kv/key", 503, cause),
        grpc,
    );

    let before = cluster.node(1).log_text().len();
    cluster.restart(&[2]);
    wait_for_event(&cluster, 1, before, "quorum_restored", "group 1 has a quorum again").await;
    wait_for_event(&cluster, 1, before, "peer_reachable", "node 2 is reachable again").await;
    wait_for_grpc_health(&cluster, 1, [ServingStatus::Serving; 2]).await;
    cluster.wait_for_page(4, SERVING, 200, "ready").await;
    let log = cluster.node(1).log_text().split_off(before);
    assert!(!log.contains("node 3 is reachable"), "node 3 is still down: {log}");
    cluster.restart(&[3]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_is_not_ready_and_one_groups_outage_does_not_stop_load_balancers() {
    let cluster = Cluster::builder().controllers(1).shards(2).http().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[1, 2, 3])]).await;
    cluster.wait_for_page(2, READY, 200, "ready").await;

    cluster.kill9(&[2, 3]);
    cluster.node(2).wipe();
    let before = cluster.node(2).log_text().len();
    cluster.restart(&[2]);
    wait_for_event(&cluster, 2, before, "node_started", "").await;
    cluster.wait_for_page(1, READY, 503, "group 2 has had no quorum").await;
    wait_for_grpc_health(&cluster, 1, [ServingStatus::NotServing, ServingStatus::Serving]).await;
    cluster.wait_for_page(1, SERVING, 200, "ready").await;
    cluster.wait_for_page(2, READY, 503, "group 2").await;

    // Once the node is ready, a rolling restart may stop the next one.
    cluster.restart(&[3]);
    cluster.wait_for_page(2, READY, 200, "ready").await;
    let view = cluster.view().await;
    let replaced = view.replicas(2).find(|entry| entry.node == 2).expect("the node has a replica again");
    let members = &replaced.replica.members;
    assert!(members.iter().any(|it| it.member == replaced.replica.member && it.voter), "{members:?}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_caller_of_a_secure_node_gets_no_reason() {
    let cluster = Cluster::single_node().secure().http().start().await;
    let anonymous = cluster.anonymous_tls();
    for request in [READY, SERVING] {
        let page = cluster.http_as(1, &anonymous, None, request, "").await;
        assert_eq!(page, (503, "not ready; see flotilla status\n".to_owned()));
    }
    cluster.join(&cluster.client().await, &[(1, &[1])]).await;
    cluster.wait_for_page(1, READY, 200, "ready").await;
    cluster.finish().await;
}
