//! Tests of admin calls (redirects, request ids, refusals, locks) and of cluster status.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::fake::{FakeCluster, closed_port, connect};
use flotilla_client::ErrorKind;
use flotilla_client::rpc::LeaderCall;
use flotilla_proto::ctrl_v1::{AdminResponse, Code, LeaderHint, LeaveRequest, NewGroup, Response};
use flotilla_types::{GroupId, ShardId};
use tonic::Status;

fn done(config: u64) -> AdminResponse {
    AdminResponse { leader: None, response: Some(Response { config, token: 4, ..Response::ok() }) }
}

fn refused(code: Code, message: &str) -> AdminResponse {
    let response = Response { code: code.into(), message: message.to_owned(), ..Response::default() };
    AdminResponse { leader: None, response: Some(response) }
}

#[tokio::test]
async fn admin_retries_reach_leader_with_one_request_id() {
    let cluster = FakeCluster::new();
    let follower = cluster.start_node(1).await;
    let leader = cluster.start_node(2).await;
    let address = leader.address.clone();
    follower.on_admin(move |_| {
        let leader = LeaderHint { node: 2, address: address.clone(), ..LeaderHint::default() };
        Ok(AdminResponse { leader: Some(leader), response: None })
    });
    leader.on_admin(|nth| if nth < 2 { Err(Status::unavailable("connection lost")) } else { Ok(done(3)) });
    let client = connect(&[&follower]).await;
    let joined = client.admin().join(vec![NewGroup { gid: 1, nodes: vec![1, 2] }]).await.unwrap();
    assert_eq!(joined.config, 3);
    let ids = leader.state.request_ids.lock().clone();
    assert_eq!(ids.len(), 3);
    assert!(ids.iter().all(|id| *id == ids[0] && *id != 0));
    client.admin().leave([GroupId(1)]).await.unwrap();
    assert_ne!(leader.state.request_ids.lock()[3], ids[0], "each change has its own request id");
}

#[tokio::test]
async fn admin_refusal_carries_code_and_message() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|_| Ok(refused(Code::NotFound, "shard 99 does not exist: there are 0 to 7")));
    let client = connect(&[&node]).await;
    let error = client.admin().move_shard(ShardId(99), GroupId(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Admin(Code::NotFound));
    assert_eq!(error.to_string(), "shard 99 does not exist: there are 0 to 7");
}

#[tokio::test]
async fn lost_admin_request_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|_| Err(Status::unavailable("connection lost")));
    let admin = connect(&[&node]).await.with_timeout(Duration::from_millis(200)).admin();
    assert!(admin.leave([GroupId(1)]).await.unwrap_err().is_indeterminate());
}

#[tokio::test]
async fn request_rejected_by_node_is_a_definite_failure() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|_| Err(Status::resource_exhausted("too many pending requests")));
    let admin = connect(&[&node]).await.with_timeout(Duration::from_secs(1)).admin();
    let busy = admin.leave([GroupId(1)]).await.unwrap_err();
    assert!(!busy.is_indeterminate() && busy.is_retryable(), "{busy}");
    node.on_admin(|_| Err(Status::invalid_argument("the request has no body")));
    let malformed = admin.leave([GroupId(1)]).await.unwrap_err();
    assert_eq!(malformed.kind(), ErrorKind::Admin(Code::Invalid));
}

#[tokio::test]
async fn admin_request_waits_for_a_controller_leader() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|nth| {
        let unknown = AdminResponse { leader: Some(LeaderHint::default()), response: None };
        Ok(if nth < 5 { unknown } else { done(2) })
    });
    let client = connect(&[&node]).await;
    client.admin().leave([GroupId(1)]).await.unwrap();
    node.on_admin(|_| Ok(AdminResponse { leader: Some(LeaderHint::default()), response: None }));
    let admin = client.with_timeout(Duration::from_secs(1)).admin();
    let error = admin.leave([GroupId(1)]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.to_string().contains("no leader"), "{error}");
}

#[tokio::test]
async fn slow_call_outlasts_the_attempt_timeout_on_a_working_leader() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|_| Ok(done(2)));
    let call = LeaderCall::write_with("a slow call", |node, _| {
        Box::pin(async {
            let response = node.call(LeaveRequest::default()).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            response
        })
    });
    let attempt_timeout = Duration::from_millis(50);
    let call = LeaderCall { attempt_timeout, work_time: Duration::from_secs(60), ..call };
    call.run(&connect(&[&node]).await).await.unwrap();
    assert_eq!(node.state.request_ids.lock().len(), 1);
}

#[tokio::test]
async fn slow_call_leaves_a_silent_leader_once_it_is_replaced() {
    let (_cluster, first, second) = FakeCluster::pair().await;
    // Whichever node gets the first attempt, the other says that it leads the controller.
    for node in [&first, &second] {
        node.on_admin(|_| Ok(done(2)));
        node.state.led_gids.lock().push(0);
    }
    let is_first_attempt = AtomicBool::new(true);
    let call = LeaderCall::write_with("a slow call", move |node, _| {
        match is_first_attempt.swap(false, Ordering::SeqCst) {
            true => Box::pin(std::future::pending()),
            false => node.call(LeaveRequest::default()),
        }
    });
    let client = connect(&[&first, &second]).await.with_timeout(Duration::from_secs(30));
    LeaderCall { work_time: Duration::from_secs(60), ..call }.run(&client).await.unwrap();
}

#[tokio::test]
async fn lock_waits_until_released_or_timeout() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|nth| Ok(if nth < 3 { refused(Code::Refused, "held by b") } else { done(1) }));
    let admin = connect(&[&node]).await.admin();
    let second = Duration::from_secs(1);
    assert_eq!(admin.lock_migrations("a", second, second).await.unwrap().token, 4);
    node.on_admin(|_| Ok(refused(Code::Refused, "held by b")));
    let error = admin.lock_migrations("a", second, Duration::from_millis(100)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Admin(Code::Refused));
    node.on_admin(|_| Ok(done(1)));
    admin.unlock_migrations(4).await.unwrap();
}

#[tokio::test]
async fn lock_keeps_waiting_after_lost_attempt() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|nth| match nth {
        0 => Err(Status::unavailable("connection lost")),
        1 => Ok(refused(Code::Refused, "held by b")),
        _ => Ok(done(1)),
    });
    let long = Duration::from_secs(20);
    connect(&[&node]).await.admin().lock_migrations("a", long, long).await.unwrap();
}

#[tokio::test]
async fn lock_retry_is_marked_as_possible_duplicate() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_admin(|nth| if nth == 0 { Err(Status::unavailable("connection lost")) } else { Ok(done(1)) });
    let admin = connect(&[&node]).await.admin();
    for _ in 0..2 {
        admin.lock_migrations("a", Duration::from_secs(1), Duration::ZERO).await.unwrap();
    }
    assert_eq!(*node.state.lock_duplicate_flags.lock(), [false, true, false], "only the retry is marked");
}

#[tokio::test]
async fn query_returns_config_by_number() {
    let (cluster, node) = FakeCluster::single().await;
    cluster.assign_all_shards(1);
    let admin = connect(&[&node]).await.admin();
    assert_eq!(admin.query(None).await.unwrap().config.unwrap().num, 2);
    assert_eq!(admin.query(Some(1)).await.unwrap().config.unwrap().num, 1);
    let beyond = admin.query(Some(9)).await.unwrap();
    assert_eq!((beyond.config, beyond.latest), (None, 2));
    assert_eq!(admin.registry().await.unwrap().nodes.len(), 1);
}

#[tokio::test]
async fn status_covers_every_node() {
    let (cluster, node) = FakeCluster::single().await;
    let dead = closed_port().await;
    cluster.register_node(2, &dead);
    let client = connect(&[&node]).await;
    let status = client.status().await;
    assert_eq!(status.cluster, crate::fake::CLUSTER);
    assert_eq!(status.nodes.len(), 2);
    assert_eq!(status.nodes[0].response.as_ref().unwrap().version, "fake");
    let failure = status.nodes[1].response.as_ref().unwrap_err();
    assert!(failure.to_string().contains(&dead), "{failure}");
    let digests = client.digests(1).await;
    assert_eq!((digests[0].node, digests[0].response.as_ref().unwrap().digest), (1, 4));
}

#[tokio::test]
async fn missing_or_unknown_admin_code_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    let admin = connect(&[&node]).await.with_timeout(Duration::from_millis(300)).admin();
    for code in [None, Some(0), Some(999)] {
        let response = code.map(|code| Response { code, ..Response::ok() });
        node.on_admin(move |_| Ok(AdminResponse { leader: None, response: response.clone() }));
        let error = admin.leave([GroupId(1)]).await.unwrap_err();
        assert!(error.is_indeterminate(), "{code:?}: {error}");
        let error = admin.lock_migrations("me", Duration::from_secs(1), Duration::ZERO).await.unwrap_err();
        assert!(error.is_indeterminate(), "{code:?}: {error}");
    }
}
