//! Three replicas over real gRPC and real RocksDB: writes, reads, failover, restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_raft_store::test_machine::{APPEND, Command, PUT, Query, QueryResponse, command, round_trips};
use flotilla_raft_store::{Disk, GroupLimits, MembershipError, ProposeError, ReadError, code_probe};
use flotilla_types::{MemberId, NodeId};

use crate::common::disk::HookedDisk;
use crate::common::{Cluster, TEST_TIMEOUT, eventually, found};

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_readable_and_followers_return_leader_hint() {
    let cluster = Cluster::start(3, GroupLimits::default()).await;
    assert!(round_trips(&command(APPEND, "a", "1")));
    assert_eq!(cluster.propose(command(APPEND, "a", "1")).await.applied, 1);
    assert_eq!(cluster.propose(command(APPEND, "a", "2")).await.bytes, 2);
    assert_eq!(cluster.read(Query::Get("a")).await, found("12"));
    let leader = cluster.leader().await;
    let leader_hint = Some((MemberId(leader.n), leader.peer()));
    for node in cluster.nodes.values().filter(|node| node.n != leader.n) {
        node.group.wait_for_leader(TEST_TIMEOUT).await.expect("a leader");
        let refused = node.group.propose(command(PUT, "a", "x")).await;
        assert_eq!(refused, Err(ProposeError::NotLeader { leader: leader_hint.clone() }));
        let refused = node.group.read(Query::Get("a")).await;
        assert_eq!(refused, Err(ReadError::NotLeader { leader: leader_hint.clone() }));
        cluster.wait_caught_up(node.n, leader.n).await;
        assert_eq!(node.group.read_local(Query::Get("a")), Ok(found("12")));
    }
    let batch = vec![command(APPEND, "b", "1"), command(APPEND, "b", "2"), command(APPEND, "b", "3")];
    let responses = leader.group.propose_many(batch).await.expect("a batch");
    assert_eq!(responses.iter().map(|response| response.bytes).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(leader.group.read(Query::Get("b")).await, Ok(found("123")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_never_reports_more_applied_than_committed() {
    let cluster = Cluster::start(1, GroupLimits::default()).await;
    let group = cluster.leader().await.group.clone();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let poller = std::thread::spawn(move || {
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            let state = group.status().raft_state;
            assert!(state.applied <= state.committed, "{state:?}");
        }
    });
    for _ in 0..1000 {
        cluster.propose(command(PUT, "a", "1")).await;
    }
    drop(stop);
    poller.join().expect("every status is consistent");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_proposals_share_log_entries() {
    let cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "warm", "up")).await;
    let group = cluster.leader().await.group.clone();
    let before = group.status().last_log.expect("entries");
    let clients = (0..64).map(|client| {
        let group = group.clone();
        tokio::spawn(async move {
            for _ in 0..20 {
                let key = format!("key-{client}");
                group.propose(command(APPEND, &key, "x")).await.expect("a write");
                group.read(Query::Get("key-7")).await.expect("a read");
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.expect("a client");
    }
    assert_eq!(cluster.read(Query::Get("key-7")).await, found("xxxxxxxxxxxxxxxxxxxx"));
    let entries = group.status().last_log.expect("entries") - before;
    assert!(entries < 64 * 20 / 2, "{entries} entries for {} writes", 64 * 20);
    drop(group);
    cluster.stop().await;
}

/// Heartbeats must not wait for an fsync on the leader or on a follower. Otherwise slow disks would cause
/// repeated elections.
#[tokio::test(flavor = "multi_thread")]
async fn slow_fsync_causes_no_election() {
    let is_blocked = Arc::new(AtomicBool::new(false));
    let waiting = Arc::new(AtomicU64::new(0));
    let sync = {
        let (is_blocked, waiting) = (is_blocked.clone(), waiting.clone());
        move || {
            waiting.fetch_add(1, Ordering::SeqCst);
            let started = Instant::now();
            // The limit lets a failed test end.
            while is_blocked.load(Ordering::SeqCst) && started.elapsed() < 2 * TEST_TIMEOUT {
                std::thread::sleep(Duration::from_millis(10));
            }
            waiting.fetch_sub(1, Ordering::SeqCst);
            Ok(())
        }
    };
    let disk: Arc<dyn Disk> = Arc::new(HookedDisk::new(sync));
    let cluster = Cluster::start_on(Some(disk), 3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "warm", "up")).await;
    let leader = cluster.leader().await;
    cluster.wait_all_caught_up(leader.n).await;
    let terms = || cluster.nodes.values().map(|node| node.group.watch().borrow().term).collect::<Vec<u64>>();
    let before = terms();
    is_blocked.store(true, Ordering::SeqCst);
    let count_heartbeats = async {
        eventually("every node is in an fsync", || waiting.load(Ordering::SeqCst) == 3).await;
        for _ in 0..3 {
            let since = Instant::now();
            let have_replied = || leader.group.active_members(since.elapsed()).len() == 3;
            eventually("both followers acknowledge another heartbeat", have_replied).await;
        }
        assert_eq!(waiting.load(Ordering::SeqCst), 3, "an fsync has ended early");
        is_blocked.store(false, Ordering::SeqCst);
    };
    let (written, ()) = tokio::join!(leader.group.propose(command(PUT, "key", "x")), count_heartbeats);
    written.expect("the write is committed after the fsync");
    assert_eq!(terms(), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_is_replaced_and_catches_up() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(APPEND, "a", "1")).await;
    let first = cluster.leader().await.n;
    cluster.kill(first).await;
    cluster.propose(command(APPEND, "a", "2")).await;
    assert_eq!(cluster.read(Query::Get("a")).await, found("12"));
    cluster.start_node(first).await;
    cluster.propose(command(APPEND, "a", "3")).await;
    let leader = cluster.leader().await.n;
    cluster.wait_caught_up(first, leader).await;
    assert_eq!(cluster.nodes[&first].group.read_local(Query::Get("a")), Ok(found("123")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_cluster_restart_keeps_all_writes() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    for n in 0..50 {
        cluster.propose(command(APPEND, "a", "x")).await;
        cluster.propose(command(PUT, &format!("key-{n}"), vec![n; 1000])).await;
    }
    cluster.restart().await;
    assert_eq!(cluster.read(Query::Count("key-")).await, QueryResponse::Count(50));
    assert_eq!(cluster.propose(command(APPEND, "a", "x")).await.bytes, 51);
    cluster.stop().await;
}

/// Changes the address of one follower, then of all nodes at once. The Raft membership keeps the old
/// addresses.
#[tokio::test(flavor = "multi_thread")]
async fn replication_resumes_after_address_change() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let follower = if cluster.leader().await.n == 1 { 2 } else { 1 };
    for moved in [vec![follower], vec![1, 2, 3]] {
        for n in &moved {
            cluster.kill(*n).await;
            cluster.addresses.remove(n);
        }
        for n in &moved {
            cluster.start_node(*n).await;
        }
        for node in cluster.nodes.values() {
            node.store.update_addresses(cluster.addresses.iter().map(|(n, at)| (NodeId(*n), at.clone())));
        }
        cluster.propose(command(APPEND, "a", "2")).await;
        cluster.wait_all_caught_up(cluster.leader().await.n).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_transfers_leadership() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let old = cluster.leader().await.n;
    let leader = cluster.nodes.remove(&old).expect("the leader");
    leader.group.shutdown().await;
    let probes = leader.env.failpoints.probes();
    assert_eq!(probes.get(code_probe::LEADER_TRANSFERRED), Some(&1), "no leader transfer: {probes:?}");
    cluster.propose(command(PUT, "a", "2")).await;
    leader.stop().await;
    let next = cluster.leader().await;
    let other = *cluster.nodes.keys().find(|n| **n != next.n).expect("a follower");
    eventually("the leader sees the follower caught up", || {
        next.group.lag().get(&MemberId(other)).copied().flatten() == Some(0)
    })
    .await;
    assert_eq!(next.group.transfer_leader(MemberId(next.n)).await, Ok(true));
    assert!(next.group.is_leader(), "a transfer to the current leader changes nothing");
    let refused = next.group.transfer_leader(MemberId(99)).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    assert_eq!(next.group.transfer_leader(MemberId(other)).await, Ok(true));
    assert_eq!(cluster.leader().await.n, other);
    cluster.stop().await;
}

/// Also covers a replica that was the leader, or became the leader while the others were being killed. Raft
/// leaves such a replica in the leader role.
#[tokio::test(flavor = "multi_thread")]
async fn isolated_replica_reports_no_leader() {
    for was_leader in [false, true] {
        let mut cluster = Cluster::start(3, GroupLimits::default()).await;
        cluster.propose(command(PUT, "a", "1")).await;
        let leader = cluster.leader().await.n;
        let isolated = *cluster.nodes.keys().find(|n| (**n == leader) == was_leader).expect("one of three");
        eventually("the replica knows the leader", || cluster.nodes[&isolated].group.leader().is_some())
            .await;
        for n in (1..=3).filter(|n| *n != isolated) {
            cluster.kill(n).await;
        }
        let group = &cluster.nodes[&isolated].group;
        eventually("the replica reports no leader", || {
            group.leader().is_none() && group.status().raft_state.leader.is_none()
        })
        .await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undecodable_command_is_refused() {
    let cluster = Cluster::start(1, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let nested = |depth: usize| {
        let wrap = |inner, _| Command { inner: Some(Box::new(inner)), ..command(PUT, "a", "2") };
        (0..depth).fold(command(PUT, "a", "2"), wrap)
    };
    let group = cluster.leader().await.group.clone();
    group.propose(nested(50)).await.expect("a command within the nesting limit");
    let refused = group.propose(nested(150)).await;
    assert!(matches!(refused, Err(ProposeError::Invalid(_))), "{refused:?}");
    assert!(!refused.expect_err("refused").is_indeterminate());
    group.propose(command(PUT, "a", "3")).await.expect("the group still accepts writes");
    drop(group);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_joint_membership_change_is_completed() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    // A membership change is refused until the initial membership is committed.
    cluster.propose(command(PUT, "a", "1")).await;
    let (leader, group) = {
        let leader = cluster.leader().await;
        (leader.n, leader.group.clone())
    };
    let other = cluster.nodes.keys().copied().find(|n| *n != leader).expect("a follower");
    // Sets of voters whose quorums all overlap would need no joint phase.
    let alone = [MemberId(other)].into();
    // The new configuration has no quorum without this member, so the membership change stalls in the joint
    // phase.
    cluster.kill(other).await;
    let change = tokio::spawn({
        let group = group.clone();
        async move { group.change_members(alone).await }
    });
    // Abort the caller between the two steps of the joint consensus.
    while !group.members().is_joint {
        assert!(!change.is_finished(), "the change finished before the joint phase was observed");
        tokio::task::yield_now().await;
    }
    change.abort();
    cluster.start_node(other).await;
    eventually("the group leaves the joint configuration", || {
        let members = cluster.nodes[&other].group.members();
        members.is_stable && members.voters.len() == 1
    })
    .await;
    drop(group);
    cluster.stop().await;
}
