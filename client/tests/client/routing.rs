//! Tests of request routing: redirects, the leader cache, failover and config changes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::fake::{
    Behavior, FakeCluster, FakeNode, closed_port, connect, hinted, ok, options, refuse, try_connect,
};
use flotilla_client::{Client, ErrorKind, ScanOptions, ScanRange};
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_proto::kv_v1::{Code, Hint};

#[tokio::test]
async fn leader_hint_is_followed_and_cached() {
    let (_cluster, follower, leader) = FakeCluster::replicated().await;
    let hint = leader.hint(1);
    follower.on_command(move |_, _| Behavior::Reply(hinted(Code::WrongLeader, 1, hint.clone())));
    let client = connect(&[&follower, &leader]).await;
    for _ in 0..20 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 1);
    }
    assert!(follower.received().len() <= 1, "the follower is tried at most once");
    assert_eq!(leader.received().len(), 20);
}

#[tokio::test]
async fn wrong_leader_without_hint_tries_next_replica() {
    let cluster = FakeCluster::new();
    let nodes = [cluster.start_node(1).await, cluster.start_node(2).await, cluster.start_node(3).await];
    cluster.add_group(1, &[&nodes[0], &nodes[1], &nodes[2]]);
    cluster.assign_all_shards(1);
    for follower in &nodes[..2] {
        follower.on_command(|_, _| Behavior::Reply(refuse(Code::WrongLeader, 1)));
    }
    let client = connect(&[&nodes[0]]).await;
    client.put("k", "v").await.unwrap();
    assert_eq!(nodes[2].received().len(), 1);
}

#[tokio::test]
async fn group_hint_is_followed_and_cached() {
    let (cluster, old_owner, new_owner) = FakeCluster::pair().await;
    cluster.assign_all_shards(2);
    let hint = Hint { gid: 1, ..Hint::default() };
    new_owner.on_command(move |_, _| Behavior::Reply(hinted(Code::NotReady, 2, hint.clone())));
    let client = connect(&[&new_owner]).await;
    for _ in 0..10 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 1, "the old owner serves while the shard moves");
    }
    assert_eq!((new_owner.received().len(), old_owner.received().len()), (1, 10));
    // After the move, the old shard owner redirects and the new owner serves.
    new_owner.on_command(|_, command| Behavior::Reply(ok(command)));
    let hint = Hint { gid: 2, ..Hint::default() };
    old_owner.on_command(move |_, _| Behavior::Reply(hinted(Code::WrongGroup, 1, hint.clone())));
    for _ in 0..10 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    }
    assert_eq!(old_owner.received().len(), 11);
}

#[tokio::test]
async fn redirect_cycle_backs_off() {
    let (cluster, one, two) = FakeCluster::pair().await;
    cluster.assign_all_shards(1);
    one.on_command(|_, _| Behavior::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 2, ..Hint::default() })));
    two.on_command(|_, _| Behavior::Reply(hinted(Code::NotReady, 2, Hint { gid: 1, ..Hint::default() })));
    let client = connect(&[&one]).await.with_timeout(Duration::from_secs(1));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(!error.is_indeterminate() && error.is_retryable(), "refusals write nothing: {error}");
    let requests = one.received().len() + two.received().len();
    assert!((4..200).contains(&requests), "sent {requests} requests");
}

#[tokio::test]
async fn pushed_config_updates_routing() {
    let (cluster, one, _two) = FakeCluster::pair().await;
    cluster.assign_all_shards(1);
    let client = connect(&[&one]).await;
    client.put("k", "v").await.unwrap();
    let mut views = client.admin().watch();
    cluster.assign_all_shards(2);
    views.wait_for(|view| view.config.num == 2).await.unwrap();
    assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(one.received().len(), 1);
}

#[tokio::test]
async fn wrong_group_triggers_config_query_without_watch() {
    let (cluster, one, _two) = FakeCluster::pair().await;
    cluster.watch_enabled.store(false, Ordering::SeqCst);
    cluster.assign_all_shards(1);
    let client = connect(&[&one]).await;
    client.put("k", "v").await.unwrap();
    cluster.assign_all_shards(2);
    one.on_command(|_, _| Behavior::Reply(refuse(Code::WrongGroup, 1)));
    assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(client.config().num, 2);
}

#[tokio::test]
async fn call_waits_for_first_join() {
    let cluster = FakeCluster::new();
    let node = cluster.start_node(1).await;
    let client = connect(&[&node]).await;
    let error = client.with_timeout(Duration::from_millis(200)).put("k", "v").await.unwrap_err();
    assert!(error.to_string().contains("belongs to no group yet"), "{error}");
    let waiting = tokio::spawn(async move { client.put("k", "v").await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.add_group(5, &[&node]);
    cluster.assign_all_shards(5);
    assert_eq!(waiting.await.unwrap().unwrap().gid, 5);
}

/// Returns the leader and the follower of a two-node group, and a client that has cached the leader.
async fn group_with_known_leader() -> (FakeNode, FakeNode, Client) {
    let (_cluster, old, new) = FakeCluster::replicated().await;
    let hint = old.hint(1);
    new.on_command(move |_, _| Behavior::Reply(hinted(Code::WrongLeader, 1, hint.clone())));
    let client = connect(&[&old, &new]).await;
    client.put("k", "v").await.unwrap();
    (old, new, client)
}

#[tokio::test]
async fn fails_over_from_dead_leader() {
    let (old, new, client) = group_with_known_leader().await;
    old.on_command(|_, _| Behavior::BreakStream);
    // The surviving replica refuses a few requests before it becomes the leader.
    new.on_command(|nth, command| {
        if nth < 3 { Behavior::Reply(refuse(Code::WrongLeader, 1)) } else { Behavior::Reply(ok(command)) }
    });
    client.put("k", "w").await.unwrap();
    client.put("k", "x").await.unwrap();
    let id = new.received().last().unwrap().id.unwrap();
    assert_eq!(id.seq, 3, "one lane, three writes");
}

#[tokio::test]
async fn fails_over_from_hung_leader() {
    let (_cluster, old, new) = FakeCluster::replicated().await;
    old.on_command(|_, _| Behavior::Hang);
    let client = connect(&[&old, &new]).await;
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }
    assert!(old.received().len() <= 1, "the hung node is tried at most once");
}

#[tokio::test]
async fn hung_stream_is_reopened() {
    let (_cluster, node) = FakeCluster::single().await;
    node.state.hanging_streams.store(1, Ordering::SeqCst);
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(10));
    client.put("k", "v").await.unwrap();
    assert_eq!(node.state.hanging_streams.load(Ordering::SeqCst), 0, "the hanging stream was used");
}

#[tokio::test]
async fn hung_stream_is_reopened_after_its_callers_cancel() {
    let (_cluster, node) = FakeCluster::single().await;
    node.state.hanging_streams.store(1, Ordering::SeqCst);
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(10));
    let large = vec![0; 512 * 1024];
    let puts = futures::future::join_all((0..16).map(|n| client.put(format!("{n}"), large.clone())));
    let pending = tokio::time::timeout(Duration::from_millis(300), puts).await;
    assert!(pending.is_err(), "the puts must hang");
    client.put("k", "v").await.unwrap();
    assert_eq!(node.state.hanging_streams.load(Ordering::SeqCst), 0, "the hanging stream was used");
}

#[tokio::test]
async fn unreachable_new_owner_falls_back_to_previous_owner() {
    let cluster = FakeCluster::new();
    let node = cluster.start_node(1).await;
    cluster.register_node(2, &closed_port().await);
    cluster.add_group(1, &[&node]);
    cluster.assign_all_shards(1);
    cluster.assign_all_shards(1);
    cluster.assign_all_shards(2);
    cluster.topology.send_modify(|(_, registry)| {
        let mut dead = registry.groups[0].clone();
        dead.gid = 2;
        dead.replicas[0].node = 2;
        registry.groups.push(dead);
        registry.revision += 1;
    });
    let client = connect(&[&node]).await;
    assert_eq!(client.put("k", "v").await.unwrap().gid, 1);

    // The new owner becomes reachable, so it would serve the next write if the client tried it first.
    let new_owner = cluster.start_node(3).await;
    cluster.topology.send_modify(|(_, registry)| {
        registry.groups[1].replicas[0].node = new_owner.id;
        registry.revision += 1;
    });
    let revision = cluster.topology.borrow().1.revision;
    let mut views = client.admin().watch();
    views.wait_for(|view| view.registry.revision == revision).await.unwrap();
    assert_eq!(client.put("k", "v").await.unwrap().gid, 1);
    assert!(new_owner.received().is_empty(), "the previous owner is cached");
}

/// A group that once moved a shard away redirects to that move's target until it has received the shard
/// again, even if that target has since been torn down.
#[tokio::test]
async fn hint_to_torn_down_group_is_ignored() {
    let (cluster, new_owner, old_owner) = FakeCluster::pair().await;
    let gone = cluster.start_node(3).await;
    cluster.add_group(3, &[&gone]);
    [1, 3, 2, 1].into_iter().for_each(|gid| cluster.assign_all_shards(gid));
    cluster.topology.send_modify(|(_, registry)| registry.groups[2].set_state(GroupState::TornDown));
    gone.on_command(|_, _| Behavior::Hang);
    new_owner
        .on_command(|_, _| Behavior::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 3, ..Hint::default() })));
    assert_eq!(connect(&[&old_owner]).await.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(gone.received().len(), 0);
}

#[tokio::test]
async fn previous_owner_search_returns_to_current_owner() {
    let (cluster, earlier, owner) = FakeCluster::pair().await;
    [4, 1, 3, 2].into_iter().for_each(|gid| cluster.assign_all_shards(gid));
    earlier
        .on_command(|_, _| Behavior::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 3, ..Hint::default() })));
    // The shard's owner has no leader for long enough that the client searches for previous owners.
    let leaderless = || hinted(Code::WrongLeader, 2, Hint::default());
    owner.on_command(move |nth, command| Behavior::Reply(if nth < 6 { leaderless() } else { ok(command) }));
    assert_eq!(connect(&[&owner]).await.put("k", "v").await.unwrap().gid, 2);
    assert!(!earlier.received().is_empty());
}

#[tokio::test]
async fn overloaded_reply_delays_retry() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| {
        let overloaded =
            flotilla_proto::kv_v1::Reply { retry_after_ms: 150, ..refuse(Code::Overloaded, command.gid) };
        if nth < 2 { Behavior::Reply(overloaded) } else { Behavior::Reply(ok(command)) }
    });
    let client = connect(&[&node]).await;
    let started = Instant::now();
    client.put("k", "v").await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(300), "{:?}", started.elapsed());
    assert_eq!(node.received().len(), 3);
}

#[tokio::test]
async fn stale_reads_use_any_replica() {
    let (_cluster, one, two) = FakeCluster::replicated().await;
    let client = try_connect(options(&[&one])).await.unwrap();
    for _ in 0..60 {
        client.get_stale("k").await.unwrap();
    }
    assert!(!one.received().is_empty() && !two.received().is_empty(), "both replicas serve reads");
}

#[tokio::test]
async fn fails_over_from_stalled_leader_once_new_leader_exists() {
    let (old, new, client) = group_with_known_leader().await;
    old.on_command(|_, _| Behavior::Hang);
    let refused = new.received().len();
    // This is less than the attempt timeout, so the call can succeed only through a leader probe.
    let client = client.with_timeout(Duration::from_millis(1500));
    let waiting = tokio::spawn(async move { client.put("k", "w").await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(
        (old.received().len(), new.received().len()),
        (2, refused),
        "no failover without a new leader"
    );
    new.on_command(|_, command| Behavior::Reply(ok(command)));
    new.state.led_gids.lock().push(1);
    waiting.await.unwrap().unwrap();
    let first = old.received()[1].id;
    let second = new.received().last().unwrap().id;
    assert!(first.is_some() && first == second, "the retry has the same write id");
}

#[tokio::test]
async fn write_pending_before_leader_stalls_fails_over() {
    let (old, new, client) = group_with_known_leader().await;
    old.on_command(|nth, command| if nth == 1 { Behavior::Hang } else { Behavior::Reply(ok(command)) });
    let client = client.with_timeout(Duration::from_millis(1500));
    let pending = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "pending").await }
    });
    while old.received().len() < 2 {
        tokio::task::yield_now().await;
    }
    client.put("k", "answered").await.unwrap();
    new.on_command(|_, command| Behavior::Reply(ok(command)));
    new.state.led_gids.lock().push(1);
    pending.await.unwrap().unwrap();
}

#[tokio::test]
async fn write_to_slow_leader_is_not_resent() {
    let (old, new, client) = group_with_known_leader().await;
    let refused = new.received().len();
    old.on_command(|_, command| Behavior::ReplyAfter(Duration::from_secs(1), ok(command)));
    client.put("k", "w").await.unwrap();
    assert_eq!((old.received().len(), new.received().len()), (2, refused));
    let requests = || new.state.list_leaders_calls.load(Ordering::SeqCst);
    // A probe that was sent just before the reply may still be in flight.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let while_silent = requests();
    assert!((1..20).contains(&while_silent), "sent {while_silent} leader probes");
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(requests(), while_silent, "probing stops after the reply");
}

#[tokio::test]
async fn rpcs_to_a_stalled_leader_share_their_probes() {
    const SCANS: usize = 64;
    let (old, new, client) = group_with_known_leader().await;
    old.state.hangs_in_scans.store(true, Ordering::SeqCst);
    // Until the election, probes fail and leave no result to share.
    let elect = async {
        tokio::time::sleep(Duration::from_millis(600)).await;
        new.state.led_gids.lock().push(1);
    };
    let scans = (0..SCANS).map(|_| async {
        let mut scan = client.scan(ScanRange::All, ScanOptions { page: 1000, ..ScanOptions::default() });
        assert_eq!(scan.next_page().await.unwrap(), None);
    });
    tokio::join!(futures::future::join_all(scans), elect);
    let probes = new.state.list_leaders_calls.load(Ordering::SeqCst);
    assert!((1..SCANS / 2).contains(&probes), "sent {probes} leader probes");
}

#[tokio::test]
async fn scan_fails_over_from_stalled_leader() {
    // A short page uses the command stream, and a long one an RPC of its own.
    for page in [10, 1000] {
        let (old, new, client) = group_with_known_leader().await;
        old.state.hangs_in_scans.store(true, Ordering::SeqCst);
        new.state.led_gids.lock().push(1);
        let mut scan = client
            .with_timeout(Duration::from_millis(1500))
            .scan(ScanRange::All, ScanOptions { page, ..ScanOptions::default() });
        assert_eq!(scan.next_page().await.unwrap(), None);
        assert!(!new.state.scans.lock().is_empty());
    }
}
