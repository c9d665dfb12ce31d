//! Idle groups hibernate, and that changes neither their failover nor anything that can be done with them.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft_store::Group;
use flotilla_raft_store::code_probe;
use flotilla_raft_store::test_machine::{PUT, TestKv, command};
use flotilla_types::MemberId;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, MS, SECOND, peer, wait_until};

fn members(nodes: &[u64]) -> BTreeSet<MemberId> {
    nodes.iter().copied().map(MemberId).collect()
}

/// Checks that the groups on `nodes` hibernate for good: there are no Raft messages, and no replica wakes.
async fn assert_stays_hibernating(cluster: &Cluster, nodes: &[u64]) {
    cluster.wait_for_hibernation(nodes).await;
    let activity = || {
        (cluster.messages("StreamAppends"), cluster.messages("Vote"), cluster.hits(code_probe::GROUP_WOKEN))
    };
    let before = activity();
    sleep(12 * SECOND).await;
    assert_eq!(activity(), before, "appends, votes and wake-ups");
}

/// Returns the number of messages and of refused connections in 12 s of hibernation. Node 3 is up, or is down
/// and has missed a write.
async fn idle_traffic(groups: u64, nodes: &[u64]) -> u64 {
    let mut cluster = Cluster::start(groups).await;
    if !nodes.contains(&3) {
        cluster.kill(3).await;
        cluster.write_all("new").await;
    }
    let terms = cluster.terms();
    assert_stays_hibernating(&cluster, nodes).await;
    let traffic = || cluster.messages("CheckLeaders") + cluster.net.counts().get("refused").unwrap_or(&0);
    cluster.wait_for_tick().await;
    let before = traffic();
    sleep(12 * SECOND).await;
    let traffic = traffic() - before;

    for replica in nodes.iter().flat_map(|node| cluster.replicas(*node)) {
        assert!(replica.has_quorum() && !replica.is_leader_silent(), "{replica:?}");
        assert_eq!(replica.leader().map(|(member, _)| member), Some(MemberId(1)), "{replica:?}");
    }
    for leader in cluster.replicas(1) {
        assert_eq!(leader.active_members(leader.member_timeout()), members(nodes));
        let is_right = |it: &flotilla_raft_store::MemberContact| {
            it.silent_for.is_none() == nodes.contains(&it.member.get())
        };
        assert!(leader.contacts().iter().all(is_right), "{:?}", leader.contacts());
    }
    if !nodes.contains(&3) {
        cluster.start_node(3).await;
        let has_write = || cluster.replicas(3).iter().all(|it| it.machine().applied() == 2);
        // The next tick finds the node, and openraft's own backoff, which has grown to a second, follows.
        wait_until("node 3 catches up", 300 * MS + SECOND + 50 * MS, has_write).await;
    }
    assert_eq!(cluster.terms(), terms);
    traffic
}

#[tokio::test(start_paused = true)]
async fn idle_traffic_does_not_grow_with_the_groups_even_if_a_node_is_down() {
    // There are 40 ticks. At each, a peer gets a request and replies, or refuses a connection.
    for (nodes, expected) in [(&[1, 2, 3][..], 160), (&[1, 2], 120)] {
        assert_eq!([idle_traffic(1, nodes).await, idle_traffic(12, nodes).await], [expected; 2], "{nodes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_write_after_hibernation_needs_one_more_round_trip_and_no_election() {
    let mut cluster = Cluster::start(2).await;
    let terms = cluster.terms();
    for nodes in [&[1, 2, 3][..], &[1, 2]] {
        // The last of these arrives together with the next tick.
        for after_tick in [0, 150, 289, 290] {
            cluster.wait_for_hibernation(nodes).await;
            cluster.wait_for_tick().await;
            sleep(after_tick * MS).await;
            let started = Instant::now();
            cluster.write_all("new").await;
            assert!(started.elapsed() <= 10 * MS, "{:?} on {nodes:?}", started.elapsed());
            assert!(!cluster.replica(1).is_hibernating());
        }
        if nodes.contains(&3) {
            cluster.cut_power(3).await;
        }
    }
    assert_eq!(cluster.terms(), terms);
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Failure {
    Kill,
    PowerCut,
    /// The node stays up, and only its replicas stop.
    ReplicasStop,
    CannotSend,
    CannotReceive,
}

/// The state of the groups at the time of a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Hibernating,
    Awake,
}

/// Returns the median time from a failure of node 1 until a group has a new leader.
async fn failover_time(failure: Failure, activity: Activity) -> Duration {
    const GROUPS: usize = 15;
    let is_hibernating = activity == Activity::Hibernating;
    let mut cluster = Cluster::start(GROUPS as u64).await;
    sleep(if is_hibernating { 6 * SECOND } else { SECOND }).await;
    cluster.wait_for_tick().await;
    assert!(cluster.replicas(2).iter().all(|it| it.is_hibernating() == is_hibernating));
    let started = Instant::now();
    match failure {
        Failure::Kill => cluster.kill(1).await,
        Failure::PowerCut => cluster.cut_power(1).await,
        Failure::ReplicasStop => {
            drop(futures::future::join_all(cluster.replicas(1).iter().map(Group::crash)).await)
        }
        Failure::CannotSend => [2, 3].into_iter().for_each(|other| cluster.net.block(1, other)),
        Failure::CannotReceive => [2, 3].into_iter().for_each(|other| cluster.net.block(other, 1)),
    }
    let leaders =
        || [2, 3].iter().flat_map(|node| cluster.replicas(*node)).filter(|it| it.is_leader()).count();
    wait_until("half of the groups have a leader", 3 * SECOND, || leaders() > GROUPS / 2).await;
    let median = started.elapsed();
    wait_until("all groups have a leader", 4 * SECOND, || leaders() == GROUPS).await;
    median
}

#[tokio::test(start_paused = true)]
async fn failover_of_a_hibernating_group_is_as_fast_as_that_of_an_awake_one() {
    use Failure::{CannotReceive, CannotSend, Kill, PowerCut, ReplicasStop};
    for failure in [Kill, PowerCut, ReplicasStop, CannotSend, CannotReceive] {
        let awake = failover_time(failure, Activity::Awake).await;
        let hibernating = failover_time(failure, Activity::Hibernating).await;
        // Election timeouts are random. After a kill there is none.
        let tolerance = if failure == Kill { 25 * MS } else { 150 * MS };
        println!("{failure:?}: {awake:?} awake, {hibernating:?} hibernating");
        let limit = match failure {
            // The leader sends heartbeats until its lease ends, and it is random which of them arrive.
            CannotReceive => {
                let lease =
                    Duration::from_millis(flotilla_raft_store::RaftTimings::default().election_ms_max);
                failover_time(CannotSend, Activity::Awake).await + lease
            }
            _ => awake + tolerance,
        };
        assert!(hibernating.max(awake) <= limit, "{failure:?}: {hibernating:?}, and {awake:?} if awake");
        assert!(failure == Kill || hibernating > 900 * MS, "{failure:?}: the lease was not awaited");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_wakes_and_reports_no_quorum() {
    let cluster = Cluster::start_hibernating(1).await;
    let leader = cluster.replica(1);
    cluster.isolate(1);
    assert!(leader.read_barrier().await.is_err());
    wait_until("it has no quorum", SECOND, || !leader.has_quorum() && leader.leader().is_none()).await;
    assert!(!leader.is_hibernating() && cluster.hits(code_probe::HIBERNATION_LOST_QUORUM) > 0);
    cluster.net.heal_all();
    wait_until("it follows the new leader", 5 * SECOND, || leader.has_quorum() && !leader.is_leader()).await;
    assert_stays_hibernating(&cluster, &[1, 2, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_does_not_hear_the_hibernating_leader_cannot_depose_it() {
    let cluster = Cluster::start_hibernating(1).await;
    let before = (cluster.terms(), cluster.hits(code_probe::GROUP_WOKEN));
    // Both the leader and the other follower get its requests for votes, and can answer them.
    cluster.block_requests(1, 3);
    let votes = cluster.messages("Vote");
    sleep(20 * SECOND).await;
    assert!(cluster.messages("Vote") > votes + 40, "it has not campaigned");
    cluster.net.heal_all();
    assert_stays_hibernating(&cluster, &[1, 2, 3]).await;
    assert_eq!((cluster.terms(), cluster.hits(code_probe::GROUP_WOKEN)), before);
}

#[tokio::test(start_paused = true)]
async fn hibernating_leader_transfers_its_leadership_at_once() {
    let cluster = Cluster::start_hibernating(1).await;
    let started = Instant::now();
    let term = cluster.terms()[0];
    assert_eq!(cluster.replica(1).transfer_leader(MemberId(2)).await, Ok(true));
    assert!(started.elapsed() < 30 * MS, "{:?}", started.elapsed());
    assert_stays_hibernating(&cluster, &[1, 2, 3]).await;
    cluster.replica(2).propose(command(PUT, "key", "new")).await.expect("a write");
    assert_eq!(cluster.terms(), [term + 1]);
}

/// Such a leader accepts no writes. If it hibernated, its checks would keep the group from replacing it.
#[tokio::test(start_paused = true)]
async fn leader_whose_transfer_has_failed_does_not_hibernate_although_it_serves_reads() {
    let cluster = Cluster::start_hibernating(1).await;
    let leader = cluster.replica(1);
    // The target answers the leader's query, and is cut off before it is told to take over.
    cluster.net.degrade(1, 2, 20 * MS, 0);
    let fail = async {
        sleep(30 * MS).await;
        cluster.isolate(2);
        cluster.block_requests(3, 1);
    };
    assert_eq!(tokio::join!(leader.transfer_leader(MemberId(2)), fail).0, Ok(false));
    let started = Instant::now();
    let mut reads = 0;
    while started.elapsed() < 20 * SECOND {
        reads += u32::from(leader.read_barrier().await.is_ok());
        assert!(!leader.is_hibernating());
        sleep(20 * MS).await;
    }
    assert!(reads > 100, "{reads} reads");
    cluster.net.heal(3, 1);
    wait_until("node 3 leads", 3 * SECOND, || cluster.replica(3).is_leader()).await;
}

#[tokio::test(start_paused = true)]
async fn members_of_a_hibernating_group_can_be_changed_without_retries() {
    let mut cluster = Cluster::start_hibernating(1).await;
    cluster.start_node(4).await;
    let leader = cluster.replica(1).clone();
    let terms = cluster.terms();
    leader.add_learner(MemberId(4), peer(4)).await.expect("add a learner");
    assert_stays_hibernating(&cluster, &[1, 2, 3, 4]).await;
    leader.change_members(members(&[1, 2, 4])).await.expect("replace a voter");
    // The removed member may campaign, because it is not told of its removal.
    cluster.wait_for_hibernation(&[1, 2, 4]).await;
    assert_eq!(cluster.terms(), terms);
    assert_eq!(leader.active_members(leader.member_timeout()), members(&[1, 2, 4]));
    cluster.kill(1).await;
    wait_until("a failover", 300 * MS, || [2, 4].iter().any(|node| cluster.replica(*node).is_leader())).await;
}

#[tokio::test(start_paused = true)]
async fn group_hibernates_again_after_a_follower_restarts() {
    let mut cluster = Cluster::start_hibernating(1).await;
    let terms = cluster.terms();
    for has_just_applied in [false, true] {
        if has_just_applied {
            // Its data now holds an entry that its log does not yet record as committed.
            cluster.write_all("new").await;
            wait_until("node 3 applies it", SECOND, || cluster.replica(3).machine().applied() == 2).await;
            cluster.replica(3).flush();
        }
        cluster.kill(3).await;
        cluster.start_node(3).await;
        wait_until("it hears from the leader", SECOND, || cluster.replica(3).leader().is_some()).await;
        assert_stays_hibernating(&cluster, &[1, 2, 3]).await;
        assert_eq!(cluster.replica(3).apply_lag(), Some(0));
    }
    assert_eq!(cluster.terms(), terms);
}

#[tokio::test(start_paused = true)]
async fn group_hibernates_after_a_member_has_got_its_whole_log_as_a_snapshot() {
    let mut cluster = Cluster::start(1).await;
    let leader: Group<TestKv> = cluster.replica(1).clone();
    sleep(SECOND).await;
    leader.snapshot_now().await.expect("purge the log");
    leader.add_learner(MemberId(4), peer(4)).await.expect("add a learner");
    leader.snapshot_now().await.expect("a snapshot of the whole log");
    cluster.wait_for_hibernation(&[1, 2, 3]).await;
    cluster.start_node(4).await;
    wait_until("node 4 gets it", 2 * SECOND, || cluster.replica(4).status().snapshot.is_some()).await;
    assert_eq!(cluster.replica(4).status().snapshot, leader.status().last_log);
    assert_stays_hibernating(&cluster, &[1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn hibernating_leader_removes_a_member_whose_log_has_reverted() {
    let mut cluster = Cluster::start_hibernating(1).await;
    cluster.kill(3).await;
    let old_image = cluster.disks[&3].image();
    cluster.start_node(3).await;
    cluster.write_all("new").await;
    assert_stays_hibernating(&cluster, &[1, 2, 3]).await;

    cluster.kill(3).await;
    cluster.disks[&3].set_image(old_image);
    cluster.start_node(3).await;
    let voters = || cluster.replica(1).members().voters.into_keys().collect::<BTreeSet<_>>();
    wait_until("member 3 is removed", 8 * SECOND, || voters() == members(&[1, 2])).await;
    cluster.write_all("newer").await;
}

mod full {
    use super::*;

    /// Unlike the tests above, this runs whole nodes with the history checkers.
    #[test]
    fn histories_are_linearizable_when_groups_hibernate_early_under_faults() {
        let flags =
            "--with crash,partition,pause --failpoints early_hibernation --migrates false --clients 2";
        let names = [code_probe::GROUP_WOKEN, code_probe::HIBERNATION_LOST_QUORUM];
        crate::assert_seeds_reach(1..=3, &format!("{flags} --faults-ms 12000"), &names);
    }
}
