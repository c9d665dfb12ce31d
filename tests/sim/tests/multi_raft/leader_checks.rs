//! Leader checks confirm the reads of many groups at once, but never those of a replaced leader.

use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::LeaderCheckResult::{Confirmed, Deposed, NoAnswer, OutOfSync};
use flotilla_raft_store::code_probe;
use flotilla_raft_store::test_machine::{PUT, Query, QueryResponse, command};
use flotilla_types::limits::GROUPS_MAX;
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, MS, SECOND, route, wait_until};

fn value(text: &'static str) -> QueryResponse {
    QueryResponse::Value(Some(text.into()))
}

/// Returns the number of messages for 200 reads of each hibernating group.
async fn messages_for_reads(groups: u64) -> u64 {
    let cluster = Cluster::start_hibernating(groups).await;
    let others = || (cluster.messages("StreamAppends"), cluster.hits(code_probe::GROUP_WOKEN));
    let checks_before = cluster.messages("CheckLeaders");
    let others_before = others();
    for _ in 0..200 {
        for result in join_all(cluster.replicas(1).iter().map(|it| it.read(Query::Get("key")))).await {
            assert_eq!(result, Ok(value("old")));
        }
        sleep(3 * MS).await;
    }
    assert_eq!(others(), others_before, "reads have woken a group");
    cluster.messages("CheckLeaders") - checks_before
}

#[tokio::test(start_paused = true)]
async fn reads_of_32_groups_share_one_exchange_and_wake_no_group() {
    // One other node completes the quorum, and an exchange with it has two messages.
    for messages in [messages_for_reads(1).await, messages_for_reads(32).await] {
        assert!((400..450).contains(&messages), "{messages}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_preferred_voter_delays_one_read_briefly() {
    let cluster = Cluster::start_hibernating(1).await;
    cluster.net.degrade(1, 3, 2 * MS, 0);
    cluster.wait_for_tick().await;
    cluster.replica(1).read_barrier().await.expect("node 2 answers first");
    cluster.isolate(2);
    for expected_ms in [9..20, 4..9, 4..9] {
        let started = Instant::now();
        cluster.replica(1).read_barrier().await.expect("node 3 answers");
        assert!(expected_ms.contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_leader_that_reaches_all_members_serves_no_read() {
    let cluster = Cluster::start_hibernating(1).await;
    cluster.wait_for_tick().await;
    // Node 2 takes over between two ticks, and no message tells node 1.
    cluster.block_requests(2, 1);
    cluster.block_requests(3, 1);
    let from_leader = Some(pb::Vote { term: cluster.terms()[0], member: 1, committed: true });
    let transfer =
        pb::TransferLeaderRequest { route: Some(route(1, 2)), from_leader, to_leader: 2, last_log_id: None };
    Box::pin(cluster.connect(2).transfer_leader(transfer)).await.expect("a transfer");
    let is_ready =
        || cluster.replica(2).is_leader() && cluster.replica(2).lag().values().any(|it| *it == Some(0));
    wait_until("node 2 leads", 100 * MS, is_ready).await;
    sleep(20 * MS).await;
    cluster.replica(2).propose(command(PUT, "key", "new")).await.expect("a write");

    assert!(cluster.replica(1).is_leader(), "node 1 must not know of its successor");
    let read = cluster.replica(1).read(Query::Get("key")).await;
    assert!(read.is_err(), "{read:?}");
    assert!(cluster.hits(code_probe::READ_CHECK_REFUSED) > 0 && !cluster.replica(1).is_leader());
}

#[tokio::test(start_paused = true)]
async fn first_read_of_a_new_leader_sees_a_write_that_it_did_not_know_to_be_committed() {
    let mut cluster = Cluster::start(1).await;
    // A leader check is now much faster than the new leader's first commit.
    cluster.set_fsync_ms(40);
    cluster.write_all("new").await;
    cluster.kill(1).await;
    let leader = || [2, 3].into_iter().map(|node| cluster.replica(node)).find(|it| it.is_leader());
    wait_until("another node leads", 3 * SECOND, || leader().is_some()).await;
    let leader = leader().expect("a leader");
    assert_eq!(leader.read_local(Query::Get("key")), Ok(value("old")), "it has learned of the commit");
    assert_eq!(leader.read(Query::Get("key")).await, Ok(value("new")));
}

/// Returns two hibernating groups whose leaders have measured round trips of 20 ms.
async fn distant_cluster() -> Cluster {
    let cluster = Cluster::start_hibernating(2).await;
    for node in [2, 3] {
        cluster.net.degrade(1, node, 9 * MS, 0);
        cluster.net.degrade(node, 1, 9 * MS, 0);
    }
    sleep(2 * SECOND).await;
    staggered_reads(&cluster, 2).await;
    cluster
}

/// Starts a read each millisecond, in two groups by turns, and returns the latencies.
async fn staggered_reads(cluster: &Cluster, reads: u32) -> Vec<Duration> {
    let read = |index: u32| async move {
        sleep(index * MS).await;
        let started = Instant::now();
        cluster.replicas(1)[index as usize % 2].read_barrier().await.expect("a read");
        started.elapsed()
    };
    join_all((0..reads).map(read)).await
}

#[tokio::test(start_paused = true)]
async fn read_on_a_long_link_takes_a_whole_round_trip_of_its_own_and_little_more() {
    let cluster = distant_cluster().await;
    let before = cluster.messages("CheckLeaders");
    let latencies = staggered_reads(&cluster, 200).await;
    assert!(latencies.iter().all(|latency| (20 * MS..30 * MS).contains(latency)), "{latencies:?}");
    // There are at most eight exchanges with each node in each of eleven round trips.
    let messages = cluster.messages("CheckLeaders") - before;
    assert!(messages <= 4 * 8 * 11, "{messages}");
}

#[tokio::test(start_paused = true)]
async fn checks_in_flight_on_a_broken_stream_are_sent_again() {
    let cluster = distant_cluster().await;
    cluster.wait_for_tick().await;
    let reset = async {
        sleep(18 * MS).await;
        cluster.net.reset(1, 2);
        cluster.net.reset(1, 3);
    };
    let (latencies, ()) = tokio::join!(staggered_reads(&cluster, 10), reset);
    assert!(latencies.iter().all(|latency| (20 * MS..60 * MS).contains(latency)), "{latencies:?}");
}

/// Returns the check with which the hibernating leader on node 1 keeps `node` from campaigning.
fn hibernation_check(cluster: &Cluster, node: u64) -> pb::LeaderCheck {
    let (term, index) = cluster.replica(node).last_log_id().expect("the log has entries");
    let vote = Some(pb::Vote { term, member: 1, committed: true });
    pb::LeaderCheck { route: Some(route(1, node)), vote, hibernating_at: Some(pb::LogId { term, index }) }
}

/// Returns the results, or `None` if the node ends the stream instead.
async fn send(
    cluster: &Cluster,
    node: u64,
    checks: Vec<pb::LeaderCheck>,
) -> Option<Vec<pb::LeaderCheckResult>> {
    let messages = stream::iter([pb::LeaderChecks { checks }]).chain(stream::pending());
    let replies = Box::pin(cluster.connect(node).check_leaders(messages)).await.expect("a stream");
    Some(replies.into_inner().message().await.expect("no error")?.results().collect())
}

/// Returns altered copies of `good`, which is from member 1, and the answer to each.
fn altered_checks(good: pb::LeaderCheck) -> Vec<(pb::LeaderCheck, pb::LeaderCheckResult)> {
    let to = good.route.expect("a route");
    let last = good.hibernating_at.expect("a log id");
    let vote = |term, member| Some(pb::Vote { term, member, committed: true });
    let from_non_member = Some(pb::Route { from_member: 9, ..to });
    vec![
        (pb::LeaderCheck { hibernating_at: None, ..good }, Confirmed),
        (pb::LeaderCheck { vote: vote(last.term - 1, 1), ..good }, Deposed),
        (pb::LeaderCheck { vote: vote(last.term + 1000, 1), ..good }, OutOfSync),
        (pb::LeaderCheck { route: from_non_member, vote: vote(last.term, 9), ..good }, OutOfSync),
        (pb::LeaderCheck { hibernating_at: Some(pb::LogId { index: u64::MAX, ..last }), ..good }, OutOfSync),
        (pb::LeaderCheck { route: from_non_member, ..good }, NoAnswer),
        (pb::LeaderCheck { vote: vote(u64::MAX, 1), ..good }, NoAnswer),
        (pb::LeaderCheck { vote: None, ..good }, NoAnswer),
        (pb::LeaderCheck { route: Some(pb::Route { cluster_high: 1, ..to }), ..good }, NoAnswer),
        (pb::LeaderCheck { route: Some(pb::Route { incarnation: 2, ..to }), ..good }, NoAnswer),
        (pb::LeaderCheck { route: None, ..good }, NoAnswer),
    ]
}

#[tokio::test(start_paused = true)]
async fn each_forged_check_gets_its_own_answer_and_changes_no_term() {
    let cluster = Cluster::start_hibernating(1).await;
    let good = hibernation_check(&cluster, 2);
    let terms = cluster.terms();
    let (checks, expected): (Vec<_>, Vec<_>) =
        altered_checks(good).into_iter().chain([(good, Confirmed)]).unzip();
    assert_eq!(send(&cluster, 2, checks).await, Some(expected));
    assert!(send(&cluster, 2, vec![good; GROUPS_MAX + 1]).await.is_some(), "one check for each group");
    assert_eq!(send(&cluster, 2, vec![good; GROUPS_MAX + 2]).await, None);
    cluster.write_all("new").await;
    assert_eq!(cluster.terms(), terms);
}

#[tokio::test(start_paused = true)]
async fn only_the_exact_check_of_a_hibernating_leader_postpones_an_election() {
    for is_exact in [true, false] {
        let mut cluster = Cluster::start_hibernating(1).await;
        let good = [2, 3].map(|node| (node, hibernation_check(&cluster, node)));
        cluster.cut_power(1).await;
        let started = Instant::now();
        while started.elapsed() < 3 * SECOND {
            for (node, good) in good {
                let altered = altered_checks(good).into_iter().map(|(check, _)| check);
                send(&cluster, node, altered.chain(is_exact.then_some(good)).collect())
                    .await
                    .expect("a reply");
            }
            sleep(100 * MS).await;
        }
        assert_eq!(cluster.replica(2).is_leader() || cluster.replica(3).is_leader(), !is_exact);
    }
}
