//! The figures and the permissions of the dashboard's API. The tests in `browser` cover the page.

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, secure};
use flotilla_proto::ctrl_v1::access::{Grant, Permission};
use serde_json::Value;

/// Polls the overview of node 1 until `is_done` accepts it.
async fn overview_when(cluster: &Cluster, what: &str, is_done: impl Fn(&Value) -> bool) -> Value {
    eventually(what, WAIT_TIMEOUT, async || {
        let (_, body) = cluster.http(1, "GET /api/overview", "").await;
        serde_json::from_str(&body).ok().filter(&is_done).ok_or(body)
    })
    .await
}

fn any(list: &Value, is_match: impl Fn(&Value) -> bool) -> bool {
    list.as_array().is_some_and(|items| items.iter().any(is_match))
}

fn is_positive(number: &Value) -> bool {
    number.as_f64().is_some_and(|number| number > 0.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn overview_shows_the_traffic_and_events_of_another_node_also_after_it_fails() {
    let (cluster, client) =
        Cluster::builder().nodes(2).controllers(1).shards(1).http().start_with_groups(&[(1, &[2])]).await;
    let has_writes = |it: &Value| any(&it["traffic"], |point| is_positive(&point["writes_per_second"]));
    let writing = async {
        loop {
            client.put("key", "value").await.expect("the group serves");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let is_busy = |it: &Value| {
        let rates = [&it["shards"][0]["ops_per_second"], &it["nodes"][1]["requests_per_second"]];
        has_writes(it) && rates.into_iter().all(is_positive)
    };
    let busy = tokio::select! {
        busy = overview_when(&cluster, "the writes are shown", is_busy) => busy,
        () = writing => unreachable!(),
    };
    assert!(any(&busy["traffic"], |point| is_positive(&point["write_p99_ms"])), "{busy}");
    assert!(!any(&busy["traffic"], |point| is_positive(&point["reads_per_second"])), "{busy}");

    cluster.kill9(&[2]);
    let down = overview_when(&cluster, "node 2 is down", |it| it["nodes"][1]["reachable"] == false).await;
    assert!(has_writes(&down), "{down}");
    assert!(any(&down["events"], |it| it["node"] == 2 && it["event"] == "node_started"), "{down}");
    assert!(down["nodes"][1]["requests_per_second"].is_null(), "{down}");
    assert_eq!(down["shards"][0]["served"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_outside_a_cluster_says_what_it_is_waiting_for() {
    let cluster = Cluster::single_node().http().start_uninitialised().await;
    cluster.node(1).wait_for_log(&["event=node_started"]).await;
    let is_waiting = |it: &Value| any(&it["problems"], |problem| problem["kind"] == "node_waiting");
    let overview = overview_when(&cluster, "the node is waiting", is_waiting).await;
    assert!(overview["problems"].to_string().contains("flotilla init"), "{overview}");
    let (status, body) = cluster.http(1, "POST /api/move", r#"{"shard": 0, "gid": 1}"#).await;
    assert!(status == 503 && body.contains("NOT_INITIALIZED"), "{status} {body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_see_errors_events_and_backups_and_their_actions_are_audited() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(1).http().secure().start().await;
    let root = cluster.client().await;
    let reader = secure::add_user(&root, "reader", vec![Grant::new(Permission::Read, "")]).await;
    cluster.join(&root, &[(2, &[2])]).await;
    cluster.join(&root, &[(1, &[1])]).await;
    for (body, status, reason) in [
        (r#"{"shard": 0}"#, 422, "missing field `gid`"),
        (r#"{"shard": 0, "gid": 1, "wait": true}"#, 422, "unknown field `wait`"),
        (r#"{"shard": 7, "gid": 1}"#, 404, "7 does not exist"),
    ] {
        let refusal = cluster.http(1, "POST /api/move", body).await;
        assert!(refusal.0 == status && refusal.1.contains(reason), "{body}: {refusal:?}");
    }
    // Group 1 then fails to pull the shard.
    cluster.kill9(&[2]);
    assert_eq!(cluster.http(1, "POST /api/move", r#"{"shard": 0, "gid": 1}"#).await.0, 200);

    let has_error =
        |it: &Value| it["moves"][0]["last_error"].as_str().is_some_and(|it| it.contains("group 2"));
    let full = overview_when(&cluster, "the move fails", has_error).await;
    assert!(full["user"] == "root" && full["events"].is_array() && full["migrations"].is_array(), "{full}");
    let (_, body) =
        cluster.http_as(1, &cluster.anonymous_tls(), Some(&reader), "GET /api/overview", "").await;
    let seen: Value = serde_json::from_str(&body).expect("the overview is JSON");
    assert_eq!(seen["moves"][0]["last_error"], "an error that only admins can see");
    assert!(seen["admin"] == false && seen["events"].is_null() && seen["migrations"].is_null(), "{seen}");

    let parts = ["admin action", "user=\"root\"", "/api/move", "move shard 0 to group 1", "outcome=\"OK\""];
    cluster.node(1).wait_for_log(&parts).await;
}
