//! The steps of routine operations raise no alarm, and the faults that resemble them do.

use super::*;

/// Like [`expect`], and asserts that the cluster is not healthy yet, but needs no attention.
#[track_caller]
fn expect_in_progress(view: &ClusterView, expected: &[(ProblemKind, &str)]) -> Health {
    let health = expect(view, expected);
    let is_routine = |problem: &Problem| problem.in_progress && problem.severity == Severity::Warning;
    assert!(!health.is_healthy() && health.problems.iter().all(is_routine), "{:#?}", health.problems);
    health
}

/// Returns a cluster whose group 1 has had no leader for `age_ms`.
fn leaderless(age_ms: u64) -> ClusterView {
    let mut view = cluster(1);
    (1..=3).for_each(|id| lose_quorum(replica(&mut view, id, 1), &[], age_ms));
    view
}

#[test]
fn election_becomes_an_outage_after_five_seconds() {
    let health = expect_in_progress(&leaderless(4999), &[(Electing, "group 1 is electing a leader")]);
    assert!(health.groups[1].electing && health.shards[0].waiting && !health.shards[0].served);
    let health = expect(&leaderless(5000), &[(NoQuorum, "group 1"), (ShardsUnserved, "shard 0")]);
    assert!(!health.groups[1].electing && !health.shards[0].waiting);
}

#[test]
fn loss_of_two_voters_is_an_outage_at_once_and_the_group_still_owns_its_shards() {
    let mut view = cluster(1);
    node(&mut view, 1).replicas.iter_mut().for_each(|replica| lose_quorum(replica, &[], 1));
    kill(&mut view, &[2, 3]);
    let health = assess(&view);
    assert_eq!((health.problems[1].kind, health.problems[1].severity), (NoQuorum, Severity::Critical));
    assert!(health.problems.iter().all(|problem| !problem.in_progress));
    assert_eq!((health.groups[1].shards, health.groups[1].owned_shards), (0, 1));
}

#[test]
fn leader_transfer_is_an_election() {
    let mut view = cluster(1);
    replica(&mut view, 1, 1).role = "follower".to_owned();
    expect_in_progress(&view, &[(Electing, "group 1")]);
}

#[test]
fn joined_group_is_starting_until_it_serves_unless_its_replicas_fail() {
    let mut view = leaderless(20);
    view.registry.groups[1].initialised = false;
    let mut failed = view.clone();
    for id in 1..=3 {
        expect_in_progress(&view, &[(Electing, "group 1 is starting")]);
        node(&mut view, id).replicas.truncate(1);
    }
    expect_in_progress(&view, &[(Electing, "group 1 is starting")]);
    (2..=3).for_each(|id| replica(&mut failed, id, 1).role = "stopped".to_owned());
    assert_eq!(assess(&failed).problems[0].kind, NoQuorum);

    let mut view = cluster(1);
    state(&mut view, 1).shards.clear();
    lose_quorum(replica(&mut view, 2, 1), &[], 500);
    node(&mut view, 3).replicas.truncate(1);
    let expected =
        [(ShardsUnserved, "not received"), (PeerUnreachable, "node 2"), (ReplicaMissing, "node 3")];
    expect_in_progress(&view, &expected);
    state(&mut view, 1).config = 1;
    replica(&mut view, 1, 1).members[1..].iter_mut().for_each(|member| member.silent_ms = 5000);
    assert!(expect(&view, &expected).problems.iter().all(|problem| !problem.in_progress));
}

#[test]
fn new_controller_that_knows_no_members_yet_is_electing() {
    let mut view = ClusterView { config: None, registry: Default::default(), ..cluster(0) };
    for id in 1..=3 {
        let replica = replica(&mut view, id, 0);
        *replica =
            ReplicaStatus { member: replica.member, role: "starting".to_owned(), ..Default::default() };
    }
    expect_in_progress(&view, &[(Electing, "the controller")]);
}

#[test]
fn nodes_that_start_together_get_a_moment_to_listen() {
    let worst = |uptime_ms| {
        let mut view = cluster(1);
        (1..=4).for_each(|id| node(&mut view, id).uptime_ms = uptime_ms);
        node(&mut view, 1).replicas.iter_mut().for_each(|replica| lose_quorum(replica, &[], 100));
        kill(&mut view, &[2, 3]);
        assess(&view).problems[0].kind
    };
    assert_eq!([worst(1999), worst(2000)], [Electing, NoQuorum]);
}

#[test]
fn handoff_between_the_responses_of_two_leaders_is_no_outage() {
    let health = expect(&moving(ShardPhase::Absent, ShardPhase::Pulling, 0), &[]);
    assert!(health.shards[0].in_cutover);
}

#[test]
fn only_a_new_replica_is_expected_to_lag() {
    let mut view = changing(0);
    replica(&mut view, 4, 0).applied = 0;
    expect_in_progress(&view, &[(ReplicaLagging, "node 4")]);
    replica(&mut view, 4, 0).applied = 5000;
    replica(&mut view, 2, 0).applied = 0;
    assert!(!expect(&view, &[(ReplicaLagging, "node 2")]).problems[0].in_progress);
}
