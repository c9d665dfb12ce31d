//! The appends and heartbeats of all groups share messages, and do not hold each other back.

use flotilla_raft_store::RaftTimings;
use flotilla_raft_store::test_machine::{PUT, command};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, MS, SECOND, wait_until};

/// Returns the number of messages, and of fsyncs on each node, for 20 writes to each group.
async fn cost_of_writes(groups: u64) -> [u64; 4] {
    let cluster = Cluster::start(groups).await;
    let fsyncs = |node| cluster.replica(node).store().metrics().fsync.snapshot().count();
    let counts = || [cluster.messages("StreamAppends"), fsyncs(1), fsyncs(2), fsyncs(3)];
    let before = counts();
    for _ in 0..20 {
        cluster.write_all("new").await;
        sleep(10 * MS).await;
    }
    std::array::from_fn(|index| counts()[index] - before[index])
}

#[tokio::test(start_paused = true)]
async fn writes_to_32_groups_need_about_as_many_messages_and_fsyncs_as_to_one() {
    let one = cost_of_writes(1).await;
    let many = cost_of_writes(32).await;
    assert!(one.iter().all(|count| *count >= 20), "{one:?}");
    assert!(
        one.iter().zip(many).all(|(one, many)| many <= 2 * one),
        "{one:?} for one group, {many:?} for 32"
    );
}

/// Returns the number of heartbeats that each follower node gets in 2.4 s, while the groups are awake.
async fn heartbeats(groups: u64, election_ms_max: u64) -> u64 {
    let cluster =
        Cluster::start_with(groups, RaftTimings { election_ms_max, ..RaftTimings::default() }).await;
    sleep(100 * MS).await;
    cluster.wait_for_tick().await;
    let before = cluster.messages("StreamAppends");
    sleep(2400 * MS).await;
    // There are two followers, and each heartbeat has a reply.
    (cluster.messages("StreamAppends") - before) / 4
}

#[tokio::test(start_paused = true)]
async fn awake_groups_share_heartbeats_and_skip_two_of_three_if_the_lease_allows() {
    let default_lease = RaftTimings::default().election_ms_max;
    assert_eq!(heartbeats(1, default_lease).await, 8);
    assert_eq!(heartbeats(8, default_lease).await, 8);
    assert_eq!(heartbeats(1, 600).await, 24);
}

#[tokio::test(start_paused = true)]
async fn followers_learn_of_the_last_commit_before_the_next_heartbeat() {
    let cluster = Cluster::start(1).await;
    cluster.wait_for_tick().await;
    cluster.replica(1).propose(command(PUT, "key", "new")).await.expect("a write");
    let applied = |node| cluster.replica(node).machine().applied();
    wait_until("the followers apply it", 100 * MS, || [applied(2), applied(3)] == [applied(1); 2]).await;
}

#[tokio::test(start_paused = true)]
async fn next_entry_carries_the_commit_index_only_in_a_stream_of_client_writes() {
    let cluster = Cluster::start(1).await;
    let write = async |key: &'static str, count: u32| {
        for _ in 0..count {
            cluster.replica(1).propose(command(PUT, key, "new")).await.expect("a write");
            sleep(5 * MS).await;
        }
    };
    let applied = |node| cluster.replica(node).machine().applied();
    let is_applied_everywhere = || [applied(2), applied(3)] == [applied(1); 2];
    write("may-linger", 5).await;
    let before = cluster.messages("StreamAppends");
    write("may-linger", 100).await;
    // Each follower gets one request for each write and a few heartbeats, and replies to them.
    let messages = cluster.messages("StreamAppends") - before;
    assert!((400..450).contains(&messages), "{messages} messages");

    // No heartbeat is sent during the rest of the test.
    cluster.wait_for_tick().await;
    write("may-linger", 5).await;
    assert!(!is_applied_everywhere());
    wait_until("the followers apply the last write", 100 * MS, is_applied_everywhere).await;
    write("may-linger", 1).await;
    assert!(is_applied_everywhere(), "the commit of an isolated write was delayed");
    write("may-linger", 4).await;
    write("other", 1).await;
    assert!(is_applied_everywhere(), "the commit of a command that may not linger was delayed");
}

#[tokio::test(start_paused = true)]
async fn large_append_does_not_delay_the_writes_of_other_groups() {
    let cluster = Cluster::start(2).await;
    for follower in [2, 3] {
        cluster.net.limit_bandwidth(1, follower, Some(1_000_000));
    }
    let write = async |index: usize, bytes| {
        let started = Instant::now();
        cluster.replicas(1)[index].propose(command(PUT, "key", vec![0; bytes])).await.expect("a write");
        started.elapsed()
    };
    let after_large = async |index| {
        sleep(10 * MS).await;
        write(index, 1).await
    };
    let (large, same_group, other_group) = tokio::join!(write(0, 500_000), after_large(0), after_large(1));
    assert!(large >= 500 * MS && same_group >= 490 * MS, "the link is not slow: {large:?}, {same_group:?}");
    assert!(other_group < 20 * MS, "{other_group:?}");
}

#[tokio::test(start_paused = true)]
async fn missing_replica_does_not_disturb_the_groups_that_share_its_streams() {
    let mut cluster = Cluster::start(2).await;
    // Group 2 now needs node 2 for its quorum, and node 2 refuses everything for group 1.
    cluster.kill(3).await;
    cluster.server(2).unregister(cluster.replica(2).id());
    let [refused, other] = cluster.replicas(1) else { panic!("there are two groups") };
    let mut refused_write = Box::pin(refused.propose(command(PUT, "key", "new")));
    let started = Instant::now();
    while started.elapsed() < 300 * MS {
        assert!(futures::poll!(&mut refused_write).is_pending());
        let begun = Instant::now();
        other.propose(command(PUT, "key", "new")).await.expect("a write");
        let read = other.read_barrier();
        let refused_read = refused.read_barrier();
        tokio::select! {
            biased;
            result = refused_read => panic!("a read without a quorum ended early with {result:?}"),
            result = read => result.expect("a read"),
        }
        assert!(begun.elapsed() < 15 * MS, "{:?}", begun.elapsed());
    }
    cluster.server(2).register(cluster.replica(2));
    refused_write.await.expect("the replica is back");
}

/// The groups share fsyncs, and each must wait for the one that covers its own entry.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_of_all_groups_survive_a_power_cut_of_all_nodes() {
    let mut cluster = Cluster::start(8).await;
    cluster.write_all("new").await;
    for node in 1..=3 {
        cluster.cut_power(node).await;
    }
    cluster.net.heal_all();
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    let has_writes = || (1..=3).flat_map(|node| cluster.replicas(node)).all(|it| it.machine().applied() == 2);
    wait_until("every replica has applied both writes", 20 * SECOND, has_writes).await;
}
