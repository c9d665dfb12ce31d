//! Each test changes the reports of a healthy cluster, and checks the complete list of problems.

mod refusals;
mod routine;

use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusResponse, GroupRecord, GroupState, NodeRecord, Replica, ReplicaChange, ShardConfig,
};
use flotilla_proto::kv_v1::{
    DiskStatus, FreezeProof, GetStatusResponse, GroupStatus, IntentStatus, MemberStatus, MoveProgress,
    MoveStatus, NodeSetup, ReplicaStatus, ScrubStatus, ShardPhase, ShardStatus,
};
use flotilla_proto::migration_v1::{BackupSchedule, Backups, Cutover, CutoverState, GetBackupsResponse, Job};

use super::ProblemKind::*;
use super::*;
use crate::probe::FailedCall;

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

fn member(gid: u64, node: u64) -> u64 {
    10 * gid + node
}

/// Returns a healthy cluster of four nodes. Node 1 leads every group, and nodes 2 and 3 follow. Group `g`
/// serves shard `g - 1`, which has 5 keys and 100 bytes.
fn cluster(groups: u64) -> ClusterView {
    let replica = |gid: u64, node| {
        let shard = gid.checked_sub(1).map(|shard| ShardStatus {
            shard: shard as u32,
            phase: ShardPhase::Serving.into(),
            config: 1,
            keys: 5,
            bytes: 100,
            ..ShardStatus::default()
        });
        let voter =
            |node| MemberStatus { member: member(gid, node), node, voter: true, ..Default::default() };
        ReplicaStatus {
            gid,
            member: member(gid, node),
            role: if node == 1 { "leader" } else { "follower" }.to_owned(),
            has_quorum: true,
            leader_node: 1,
            applied: 5000,
            committed: 5000,
            members: (1..=3).map(voter).collect(),
            group: shard.map(|shard| GroupStatus { shards: vec![shard], ..GroupStatus::default() }),
            ..ReplicaStatus::default()
        }
    };
    let probed = |node| {
        let replicas = (0..=groups).filter(|_| node <= 3).map(|gid| replica(gid, node)).collect();
        let disk = node;
        let bootstrap = 1;
        let clock_ms = NOW;
        let uptime_ms = HOUR;
        let status =
            GetStatusResponse { node, disk, bootstrap, clock_ms, uptime_ms, replicas, ..Default::default() };
        ProbedNode { node, address: format!("db{node}:7101"), status: Ok(status) }
    };
    let record = |gid| {
        let replicas = (1..=3).map(|node| Replica { node, member: member(gid, node), disk: node }).collect();
        GroupRecord { gid, replicas, initialised: true, ..GroupRecord::default() }
    };
    let config = Some(ShardConfig { num: 1, shards: (1..=groups).collect(), cluster_version: 1 });
    let mut view =
        ClusterView { now_ms: NOW, config, nodes: (1..=4).map(probed).collect(), ..Default::default() };
    view.registry.groups = (0..=groups).map(record).collect();
    view.registry.nodes = (1..=4).map(|node| NodeRecord { node, ..NodeRecord::default() }).collect();
    assert_eq!(assess(&view).problems, []);
    view
}

fn node(view: &mut ClusterView, node: usize) -> &mut GetStatusResponse {
    view.nodes[node - 1].status.as_mut().expect("the node is up")
}

fn replica(view: &mut ClusterView, id: usize, gid: usize) -> &mut ReplicaStatus {
    &mut node(view, id).replicas[gid]
}

/// Returns the state that the leader of group `gid` reports.
fn state(view: &mut ClusterView, gid: usize) -> &mut GroupStatus {
    replica(view, 1, gid).group.as_mut().expect("a shard group")
}

fn kill(view: &mut ClusterView, nodes: &[usize]) {
    let refused = FailedCall { is_refused: true, ..FailedCall::unreachable("connection refused") };
    nodes.iter().for_each(|node| view.nodes[node - 1].status = Err(refused.clone()));
}

/// Makes `replica` report that it has had no quorum, and no answer from the `silent` nodes, for `age_ms`.
fn lose_quorum(replica: &mut ReplicaStatus, silent: &[u64], age_ms: u64) {
    replica.has_quorum = false;
    replica.quorum_missing_ms = age_ms;
    replica.leader_node = 0;
    replica.role = replica.role.replace("leader", "isolated");
    replica.members.iter_mut().filter(|it| silent.contains(&it.node)).for_each(|it| it.silent_ms = age_ms);
}

/// Asserts that `view` has exactly these problems, each given by its kind and a part of its text.
#[track_caller]
fn expect(view: &ClusterView, expected: &[(ProblemKind, &str)]) -> Health {
    let health = assess(view);
    let matches = |(problem, (kind, text)): (&Problem, &(ProblemKind, &str))| {
        problem.kind == *kind && problem.to_string().contains(text) && !problem.next_step.is_empty()
    };
    let problems = &health.problems;
    assert!(problems.len() == expected.len() && problems.iter().zip(expected).all(matches), "{problems:#?}");
    health
}

#[test]
fn fenced_cluster_serves_no_shard_and_names_its_replacement() {
    use flotilla_proto::migration_v1::{self, CutoverState};
    let mut view = cluster(1);
    state(&mut view, 1).fenced = true;
    assert_eq!(expect(&view, &[(Cutover, "has fenced group 1")]).served_count(), 0);
    for (state, text) in [
        (CutoverState::Fenced, "run it again"),
        (CutoverState::Committed, "run `flotilla migration cutover --to ENDPOINTS`"),
        (CutoverState::Done, "cluster b has replaced"),
        (CutoverState::Cancelled, "--cancel --force"),
    ] {
        let cutover =
            migration_v1::Cutover { state: state.into(), standby: "b".into(), ..Default::default() };
        let backups = Some(Backups { cutover: Some(cutover), ..Backups::default() });
        view.backups = Some(GetBackupsResponse { backups, ..GetBackupsResponse::default() });
        expect(&view, &[(Cutover, text)]);
    }
}

#[test]
fn stuck_cutover_blames_the_bucket_only_until_its_last_point_is_written() {
    use flotilla_proto::migration_v1::{self, ChainRecord, CutoverState};
    let view = |point_of| {
        let state = CutoverState::Fenced.into();
        let backups = Some(Backups {
            cutover: Some(migration_v1::Cutover { id: 5, state, standby: "b".into(), ..Default::default() }),
            chain: Some(ChainRecord { base: 1, cutover: point_of, ..ChainRecord::default() }),
            schedule: Some(BackupSchedule::default()),
            due_ms: u64::MAX,
            ..Backups::default()
        });
        let backups = Some(GetBackupsResponse { backups, now_ms: 61_000, ..GetBackupsResponse::default() });
        ClusterView { backups, ..cluster(1) }
    };
    expect(&view(0), &[(Cutover, "is not uploaded yet"), (BackupFailing, "bandwidth")]);
    expect(&view(5), &[(Cutover, "the standby has not confirmed")]);
}

#[test]
fn outage_of_many_groups_is_one_problem_with_the_missing_nodes_and_its_start() {
    let mut view = cluster(128);
    assert_eq!(assess(&view).served_count(), 128);
    kill(&mut view, &[2, 3]);
    node(&mut view, 1).replicas.iter_mut().for_each(|replica| lose_quorum(replica, &[2, 3], 25_000));
    let expected = [
        (NoQuorum, "the controller has no quorum"),
        (NoQuorum, "groups 1-128 have no quorum (1 of 3 voters available, 2 needed): nodes 2, 3 are unreach"),
        (ShardsUnserved, "shards 0-127 are not served: groups 1-128 have no quorum"),
        (NodeUnreachable, "node 2 (db2:7101) is unreachable: connection refused"),
        (NodeUnreachable, "node 3"),
    ];
    let health = expect(&view, &expected);
    assert!(health.problems.iter().all(|problem| problem.since_ms == Some(NOW - 25_000)));
    assert_eq!((health.served_count(), health.key_count()), (0, 5 * 128));
    assert_eq!(health.problems[1].nodes, [2, 3]);
    assert!(!health.problems[3].next_step.contains("drain"), "a drain needs a quorum");
    let group = &health.groups[1];
    let roles: Vec<&str> = group.replicas.iter().map(|replica| replica.role.as_str()).collect();
    assert_eq!(roles, ["isolated", "unreachable", "unreachable"]);
    assert_eq!((group.has_quorum, group.leader, group.shards), (false, None, 0));
}

#[test]
fn missing_replica_is_unhealthy_until_its_replacement_votes_unless_the_operator_wants_none() {
    let mut view = cluster(2);
    let removed = view.registry.groups[1].replicas.pop();
    assert!(expect(&view, &[(NoRedundancy, "group 1 has fewer than 3 replicas")]).is_healthy());
    view.registry.settings.get_or_insert_default().replicas = Some(3);
    assert!(!expect(&view, &[(UnderReplicated, "group 1 has 2 of 3 replicas; wait")]).is_healthy());
    view.registry.groups[1].explicit_replicas = 2;
    expect(&view, &[(UnderReplicated, "ctl add-replica")]);
    view.registry.groups[1].replicas.extend(removed);
    view.registry.groups[1].change = Some(ReplicaChange { adding_node: 3, ..ReplicaChange::default() });
    expect(&view, &[(UnderReplicated, "2 of 3")]);
    view.registry.groups[1].change = None;
    expect(&view, &[]);
    view.registry.settings.get_or_insert_default().replicas = Some(5);
    expect(&view, &[(UnderReplicated, "the controller and groups 1, 2 have 3 of 5 replicas; run 5 nodes")]);
}

#[test]
fn quorum_in_one_of_several_zones_is_unhealthy() {
    let in_zones = |zones: [&str; 4]| {
        let mut view = cluster(1);
        view.registry.nodes.iter_mut().zip(zones).for_each(|(record, zone)| record.zone.push_str(zone));
        view
    };
    expect(&in_zones(["a", "b", "c", "a"]), &[]);
    let text = "the controller and group 1 would stop if zone \"a\" failed";
    let health = expect(&in_zones(["a", "b", "a", "b"]), &[(QuorumInOneZone, text)]);
    assert!(!health.is_healthy() && health.problems[0].nodes == [1, 3]);
    assert!(expect(&in_zones(["a"; 4]), &[(NoRedundancy, "all nodes are in zone")]).is_healthy());
}

#[test]
fn lost_disks_are_not_mistaken_for_an_election() {
    let mut view = cluster(0);
    lose_quorum(replica(&mut view, 1, 0), &[], 100);
    for id in [2, 3] {
        node(&mut view, id).disk = 99;
        node(&mut view, id).replicas = Vec::new();
    }
    let health = expect(&view, &[(NoQuorum, "nodes 2, 3 run with another data directory")]);
    assert!(health.problems[0].next_step.contains("flotilla recover"));
}

#[test]
fn recovery_is_not_suggested_while_silent_nodes_may_have_a_quorum() {
    let mut view = cluster(0);
    lose_quorum(replica(&mut view, 1, 0), &[2, 3], 25_000);
    kill(&mut view, &[2, 3]);
    assert!(assess(&view).problems[0].next_step.contains("flotilla recover"));
    view.nodes[2].status = Err(FailedCall::unreachable("no response within 3s"));
    assert!(
        assess(&view).problems.iter().all(|problem| !problem.next_step.to_lowercase().contains("recover"))
    );
    lose_quorum(replica(&mut view, 1, 0), &[2, 3], 60_000);
    expect(&view, &[(NoQuorum, "Recovery.md"), (NodeUnreachable, "node 2"), (NodeUnreachable, "node 3")]);
}

#[test]
fn majority_that_cannot_elect_without_a_lost_node_is_pointed_to_recovery() {
    let mut view = cluster(0);
    (1..=2).for_each(|id| lose_quorum(replica(&mut view, id, 0), &[3], 20_000));
    kill(&mut view, &[3]);
    expect(&view, &[(NoQuorum, "Recovery.md"), (NodeUnreachable, "node 3")]);
}

#[test]
fn running_voters_that_elect_no_leader_have_no_quorum() {
    let cases: [(&[u64], u64, &str); 2] = [
        (&[], 20_000, "nodes 1, 2, 3 cannot elect a leader"),
        (&[3], 5000, "nodes 1, 2, 3 respond here, but cannot all reach each other"),
    ];
    for (silent, age_ms, text) in cases {
        let mut view = cluster(0);
        (1..=3).for_each(|id| lose_quorum(replica(&mut view, id, 0), silent, age_ms));
        expect(&view, &[(NoQuorum, text)]);
    }
}

#[test]
fn outage_is_dated_by_the_last_voter_that_had_a_quorum_and_not_by_a_restarted_one() {
    let mut view = cluster(0);
    for (id, age_ms) in [(1, 30_000), (2, 900_000), (3, 6000)] {
        lose_quorum(replica(&mut view, id, 0), &[], age_ms);
    }
    node(&mut view, 3).uptime_ms = 6500;
    assert_eq!(expect(&view, &[(NoQuorum, "")]).problems[0].since_ms, Some(NOW - 30_000));
}

#[test]
fn cut_off_node_is_blamed_and_its_group_keeps_serving() {
    let mut view = cluster(1);
    replica(&mut view, 1, 1).members[2].silent_ms = 4000;
    let expected = [(PeerUnreachable, "group 1 on node 3 has no contact with the leader on node 1")];
    let health = expect(&view, &expected);
    assert_eq!((health.served_count(), health.problems[0].since_ms), (1, Some(NOW - 4000)));
    assert!(!health.is_healthy());

    let mut view = cluster(1);
    lose_quorum(replica(&mut view, 3, 1), &[], 4000);
    view.registry.nodes[2].peer_address = "wrong:7401".to_owned();
    let next_step = expect(&view, &expected).problems.remove(0).next_step;
    assert!(next_step.contains("node 3 at wrong:7401") && next_step.contains("--peer-advertise"));
}

#[test]
fn broken_link_is_one_problem_that_names_both_ends() {
    let mut view = cluster(1);
    replica(&mut view, 1, 1).members[2].silent_ms = 9000;
    node(&mut view, 1).broken_links_ms.insert(3, 8000);
    node(&mut view, 3).broken_links_ms.insert(1, 7000);
    let problem =
        expect(&view, &[(PeerUnreachable, "between node 1 and node 3 is broken")]).problems.remove(0);
    assert_eq!((problem.nodes, problem.groups, problem.since_ms), (vec![1, 3], vec![0, 1], Some(NOW - 8000)));
    kill(&mut view, &[3]);
    expect(&view, &[(NodeUnreachable, "node 3")]);
}

#[test]
fn leader_that_only_its_followers_reach_is_not_a_lost_quorum() {
    let mut view = cluster(1);
    kill(&mut view, &[1]);
    let expected = [
        (LeaderUnreachable, "node 1 leads the controller and group 1"),
        (ShardsUnserved, "shard 0 is not served: the leader of group 1 is unreachable"),
        (NodeUnreachable, "node 1"),
    ];
    assert!(expect(&view, &expected).groups[1].has_quorum);
}

#[test]
fn replica_must_run_and_have_caught_up() {
    let with = |change: fn(&mut GetStatusResponse), expected: &[(ProblemKind, &str)]| {
        let mut view = cluster(1);
        replica(&mut view, 1, 1).purged = 2000;
        change(node(&mut view, 2));
        expect(&view, expected);
    };
    with(|it| it.replicas[1].applied = 4000, &[]);
    with(|it| it.replicas[1].applied = 3999, &[(ReplicaLagging, "node 2 is more than 1000 entries behind")]);
    with(|it| it.replicas[1].applied = 1999, &[(ReplicaLagging, "node 2 needs a snapshot")]);
    with(|it| it.replicas.truncate(1), &[(ReplicaMissing, "node 2 has not opened its replica of group 1")]);
    with(|it| (it.disk, it.replicas) = (99, Vec::new()), &[(ReplicaMissing, "another data directory")]);
    with(|it| it.replicas[1].last_error = "corrupt".into(), &[(ReplicaStopped, "has stopped: corrupt")]);
    with(|it| it.replicas[1].diverged = true, &[(ProblemKind::ReplicaDiverged, "the only copy")]);
}

#[test]
fn reverted_voter_that_cannot_be_removed_is_reported() {
    let mut view = cluster(1);
    replica(&mut view, 1, 1).members[1].reverted = true;
    expect(&view, &[(ProblemKind::ReplicaReverted, "on node 2 has lost acknowledged entries")]);
}

#[test]
fn digest_mismatches_of_a_group_are_one_problem() {
    let mut view = cluster(1);
    for (reporter, node) in [(1, 2), (2, 3)] {
        replica(&mut view, reporter, 1).mismatch =
            Some(flotilla_proto::kv_v1::DigestMismatch { node, ..Default::default() });
    }
    expect(&view, &[(ProblemKind::DigestMismatch, "node 1 differs from node 2, node 2 differs from node 3")]);
}

#[test]
fn replica_of_an_earlier_incarnation_does_not_serve_for_its_successor() {
    let mut view = cluster(1);
    view.registry.groups[1].incarnation = 7;
    expect(&view, &[(NoQuorum, "nodes 1, 2, 3 do not run their replicas"), (ShardsUnserved, "shard 0")]);
}

/// Returns a cluster in which shard 0 is moving from group 1 to group 2.
fn moving(source: ShardPhase, target: ShardPhase, failing_ms: u64) -> ClusterView {
    let mut view = cluster(2);
    view.config = Some(ShardConfig { num: 2, shards: vec![2, 2], cluster_version: 1 });
    let side = |phase: ShardPhase, peer| {
        let moving = MoveStatus { peer, config: 2, bytes_done: 30, bytes_remaining: 10, step: "rows".into() };
        ShardStatus { phase: phase.into(), config: 2, keys: 5, moving: Some(moving), ..Default::default() }
    };
    state(&mut view, 1).shards = vec![side(source, 2)];
    state(&mut view, 2).shards.push(side(target, 1));
    let last_error = "a chunk failed its checksum".to_owned();
    replica(&mut view, 1, 2).moves =
        vec![MoveProgress { config: 2, failing_ms, last_error, ..Default::default() }];
    view
}

#[test]
fn moving_shard_has_one_owner_in_each_phase() {
    let cases = [
        (ShardPhase::BePulling, ShardPhase::Pulling, ("BePulling", "Pulling", 75), (1, true, false)),
        (ShardPhase::Sealed, ShardPhase::Pulling, ("Sealed", "Pulling", 75), (1, false, true)),
        (ShardPhase::Sealed, ShardPhase::Gcing, ("Sealed", "GCing", 100), (2, true, false)),
    ];
    for (source, target, progress, holder) in cases {
        let health = expect(&moving(source, target, 0), &[]);
        let ([found], shard) = (&health.moves[..], &health.shards[0]) else { panic!("{health:?}") };
        assert_eq!((found.from, found.to), (1, 2));
        assert_eq!((found.source_phase, found.target_phase, found.percent.unwrap()), progress);
        assert_eq!((shard.owner, shard.served, shard.in_cutover), holder);
        assert_eq!(health.groups.iter().map(|group| group.keys).sum::<u64>(), 10);
    }
}

#[test]
fn move_is_stuck_after_it_has_failed_for_ten_seconds() {
    expect(&moving(ShardPhase::BePulling, ShardPhase::Pulling, 9999), &[]);
    let stuck =
        (MoveStuck, "the move of shard 0 from group 1 to group 2 is stuck: a chunk failed its checksum");
    let health = expect(&moving(ShardPhase::BePulling, ShardPhase::Pulling, 10_000), &[stuck]);
    assert!(health.problems[0].next_step.contains("`flotilla ctl move --cancel 0`"));
    let sealed = moving(ShardPhase::Sealed, ShardPhase::Pulling, 10_000);
    expect(&sealed, &[(ShardsUnserved, "stuck in its handoff"), stuck]);
}

#[test]
fn sealed_shard_is_unserved_if_its_target_has_no_quorum() {
    let mut view = moving(ShardPhase::Sealed, ShardPhase::Pulling, 0);
    (1..=3).for_each(|id| lose_quorum(replica(&mut view, id, 2), &[], 20_000));
    let expected = [
        (NoQuorum, "group 2"),
        (ShardsUnserved, "shards 0, 1 are not served: group 2 has no quorum"),
        (MoveStuck, "is stuck: group 2 has no quorum"),
    ];
    assert!(!expect(&view, &expected).shards[0].in_cutover);
}

/// Returns a cluster in which a replica of the controller has been moving to node 4 for `age_ms`.
fn changing(age_ms: u64) -> ClusterView {
    let mut view = cluster(0);
    let record = &mut view.registry.groups[0];
    let old = std::mem::replace(&mut record.replicas[2], Replica { node: 4, member: 4, disk: 4 });
    let removing = vec![old, Replica { member: 9, ..old }];
    record.change = Some(ReplicaChange { adding_node: 4, removing, ..ReplicaChange::default() });
    let learner = ReplicaStatus { member: 4, role: "learner".into(), ..replica(&mut view, 2, 0).clone() };
    node(&mut view, 4).replicas.push(learner);
    replica(&mut view, 1, 0).change_ms = Some(age_ms);
    view
}

#[test]
fn replica_change_is_stuck_if_blocked_but_not_while_it_copies() {
    let mut young = changing(9999);
    let mut old = changing(10_000);
    expect(&old, &[]);
    kill(&mut young, &[4]);
    kill(&mut old, &[4]);
    expect(&young, &[(NodeUnreachable, "node 4")]);
    let text = "adding node 4, removing node 3 (requested), is stuck: node 4 is unreachable; repair node 4, \
                or cancel the change with `flotilla ctl remove-replica 0 4`";
    expect(&old, &[(NodeUnreachable, "node 4"), (ReplicaChangeStuck, text)]);

    let mut view = changing(HOUR);
    expect(&view, &[(ReplicaChangeStuck, "its leader has not completed it")]);
    replica(&mut view, 4, 0).applied = 0;
    expect(&view, &[(ReplicaLagging, "node 4")]);
}

#[test]
fn freeze_is_critical_only_without_a_migration_behind_it() {
    let mut view = cluster(2);
    let proof = FreezeProof { freeze: 3, migration: 7, at_ms: NOW - 8000, ..FreezeProof::default() };
    state(&mut view, 1).freezes.push(proof);
    let unknown = expect(&view, &[(Frozen, "group 1 has been frozen (read-only) by migration 7")]);
    assert_eq!(unknown.problems[0].severity, Severity::Warning);
    assert!(!unknown.is_healthy() && unknown.groups[1].frozen && !unknown.groups[2].frozen);
    view.backups = Some(GetBackupsResponse::default());
    let orphan = expect(&view, &[(Frozen, "no running migration behind it")]).problems.remove(0);
    assert_eq!((orphan.severity, orphan.since_ms), (Severity::Critical, Some(NOW - 8000)));
}

#[test]
fn late_backup_and_open_restore_are_problems() {
    let at = |now_ms, job| {
        let schedule = Some(BackupSchedule { interval_ms: HOUR, ..BackupSchedule::default() });
        let backups = Some(Backups { schedule, due_ms: 1000, ..Backups::default() });
        let backups = Some(GetBackupsResponse { backups, now_ms, job, ..Default::default() });
        ClusterView { backups, ..cluster(1) }
    };
    expect(&at(61_000, None), &[]);
    expect(&at(62_000, None), &[(BackupFailing, "overdue by 1 min 1 s")]);
    let running = || Some(Job { id: 4, ..Job::default() });
    expect(&at(3_601_000, running()), &[]);
    expect(&at(3_602_000, running()), &[(BackupFailing, "migration 4 is still running")]);
    let mut view = at(61_000, None);
    let backups = view.backups.as_mut().unwrap().backups.as_mut().unwrap();
    backups.chain.get_or_insert_default().error = "access denied".to_owned();
    expect(&view, &[(BackupFailing, "no restorable point in the last 1 min 1 s: access denied")]);
    view.backups.as_mut().unwrap().backups.as_mut().unwrap().chain.as_mut().unwrap().restorable_ms = 900_000;
    expect(&view, &[(BackupFailing, "since the clock was set back: access denied")]);
    let mut view = at(5000, None);
    view.backups.as_mut().unwrap().restore.get_or_insert_default().opened_ms = 1000;
    assert_eq!(expect(&view, &[(RestoreOpen, "--abandon")]).problems[0].since_ms, Some(NOW - 4000));
    let standby = view.backups.as_mut().unwrap().restore.as_mut().unwrap().standby.get_or_insert_default();
    standby.follows = true;
    standby.point = 1;
    standby.point_ms = 2000;
    assert!(expect(&view, &[(Standby, "s behind")]).is_healthy());
    let response = view.backups.as_mut().unwrap();
    response.backups = None;
    response.now_ms = 302_001;
    assert_eq!(expect(&view, &[(RestoreOpen, "behind")]).problems[0].severity, Severity::Warning);
    let response = view.backups.as_mut().unwrap();
    response.now_ms = 5000;
    response.restore.as_mut().unwrap().standby.as_mut().unwrap().failure.get_or_insert_default();
    assert!(!expect(&view, &[(RestoreOpen, "it is failing")]).is_healthy());
}

#[test]
fn refused_writer_is_told_once_how_to_get_a_prefix() {
    let mut backups = Backups { schedule: Some(BackupSchedule::default()), ..Backups::default() };
    backups.chain.get_or_insert_default().error = "another writer".to_owned();
    backups.last_failure.get_or_insert_default().code = Backups::FOREIGN_TARGET_CODE.to_owned();
    let backups = Some(GetBackupsResponse { backups: Some(backups), now_ms: HOUR, ..Default::default() });
    expect(&ClusterView { backups, ..cluster(1) }, &[(BackupFailing, "--take-over")]);
}

#[test]
fn cluster_that_has_lost_its_backup_schedule_is_unhealthy() {
    let backups = Some(Backups { unscheduled_since_ms: 1000, ..Backups::default() });
    let backups = Some(GetBackupsResponse { backups, now_ms: 5000, ..Default::default() });
    let health = expect(&ClusterView { backups, ..cluster(1) }, &[(NoBackup, "backup schedule --remove")]);
    assert_eq!(health.worst_problem().unwrap().since_ms, Some(NOW - 4000));
}

#[test]
fn one_wrong_clock_is_blamed_on_its_node_and_not_on_the_shards() {
    let mut view = cluster(1);
    state(&mut view, 1).shards[0].time_ms = NOW + 10_000;
    node(&mut view, 4).clock_ms = NOW + 10_000;
    expect(&view, &[]);
    node(&mut view, 4).clock_ms = NOW + 11_000;
    expect(&view, &[(ClockSkew, "the clock of node 4 is 11.0 s ahead")]);
    node(&mut view, 4).clock_ms = NOW;
    node(&mut view, 1).clock_ms = NOW - HOUR;
    expect(&view, &[(ClockSkew, "the clock of node 1 is 1 h 0 min behind")]);
    node(&mut view, 1).clock_ms = NOW + HOUR;
    node(&mut view, 2).clock_ms = NOW + HOUR;
    expect(&view, &[(ClockSkew, "node 1"), (ClockSkew, "node 2")]);
}

#[test]
fn clock_reset_is_suggested_only_if_it_would_help() {
    let mut view = cluster(1);
    state(&mut view, 1).shards[0].id_time_ms = NOW + HOUR;
    assert_eq!(expect(&view, &[(ClockJump, "for another 1 h 0 min")]).clock_jumps, []);
    state(&mut view, 1).shards[0].time_ms = NOW + HOUR;
    let health = expect(&view, &[(ClockJump, "the time of shard 0 of group 1 is 1 h 0 min ahead")]);
    assert!(health.problems[0].next_step.ends_with("`flotilla ctl reset-clock`"));
}

#[test]
fn stalled_or_delayed_replica_is_one_problem_that_names_the_cause() {
    let mut view = cluster(1);
    replica(&mut view, 1, 1).members[1].delay_ms = 3000;
    expect(&view, &[(ReplicaLagging, "slow link from node 1 to node 2")]);
    for (stall, kind) in [("apply", ReplicaStalled), ("links", ReplicaStalled), ("log", DiskStalled)] {
        replica(&mut view, 2, 1).stall = stall.to_owned();
        assert_eq!(expect(&view, &[(kind, "node 2")]).problems[0].nodes, [2]);
    }
    node(&mut view, 2).disk_status = Some(DiskStatus { stalled_ms: 5000, ..Default::default() });
    expect(&view, &[(DiskStalled, "a write does not finish")]);
}

#[test]
fn quorum_lost_to_stalled_disks_is_not_blamed_on_the_network() {
    let mut view = cluster(1);
    (1..=3).for_each(|node| lose_quorum(replica(&mut view, node, 1), &[1, 2], 9000));
    (1..=2).for_each(|node| replica(&mut view, node, 1).stall = "log".to_owned());
    let first = assess(&view).problems[0].to_string();
    assert!(first.ends_with("nodes 1, 2 have stalled disks; check the disk of nodes 1, 2"), "{first}");
}

#[test]
fn failing_disks_are_critical() {
    let mut view = cluster(1);
    let scrub = Some(ScrubStatus { corrupt: true, error: "an SST is corrupt".into(), ..Default::default() });
    let state = "full".into();
    let state_ms = 7000;
    let stalled_ms = 5000;
    let refused_snapshot_bytes = 1 << 20;
    node(&mut view, 2).disk_status =
        Some(DiskStatus { state, state_ms, stalled_ms, refused_snapshot_bytes, scrub, ..Default::default() });
    let expected = [
        (DiskFull, "nearly full"),
        (DiskStalled, "node 2"),
        (DataCorrupt, "an SST"),
        (SnapshotRefused, "1.0 MiB"),
    ];
    assert_eq!(expect(&view, &expected).problems[0].since_ms, Some(NOW - 7000));
}

#[test]
fn full_disk_is_reported_with_what_would_cure_it() {
    let mut view = cluster(1);
    let full = DiskStatus {
        state: "full".into(),
        shortfall_bytes: 1 << 20,
        delete_bytes: 9 << 20,
        ..Default::default()
    };
    node(&mut view, 2).disk_status = Some(full.clone());
    node(&mut view, 2).storage_bytes = 1 << 30;
    expect(
        &view,
        &[(DiskFull, "add 1.0 MiB, delete keys that take about 9.0 MiB on that disk, or add a node")],
    );
    node(&mut view, 2).storage_bytes = 1 << 19;
    expect(
        &view,
        &[(DiskFull, "add 1.0 MiB; other files fill the disk, and this node's take only 512.0 KiB")],
    );
    node(&mut view, 2).disk_status = Some(DiskStatus { shortfall_inodes: 7, shortfall_bytes: 0, ..full });
    expect(&view, &[(DiskFull, "delete 7 files of other programs")]);
}

#[test]
fn expiring_ca_is_reported_although_the_certificate_lasts() {
    let mut view = cluster(1);
    node(&mut view, 2).certificate_expires_ms = Some(NOW + 300 * 24 * HOUR);
    node(&mut view, 2).ca_expires_ms = Some(NOW + 3 * 24 * HOUR);
    expect(&view, &[(CertificateExpiring, "a CA in the certificate chain of node 2 expires in 3 days")]);
}

#[test]
fn advisory_problems_leave_the_cluster_healthy() {
    let mut view = cluster(1);
    node(&mut view, 2).certificate_expires_ms = Some(NOW + 14 * 24 * HOUR);
    node(&mut view, 2).disk_status =
        Some(DiskStatus { write_median_ms: Some(49), stalled_ms: 4999, ..Default::default() });
    expect(&view, &[]);
    let scrub = Some(ScrubStatus { error: "too many open files".into(), ..Default::default() });
    node(&mut view, 2).disk_status =
        Some(DiskStatus { state: "low".into(), write_median_ms: Some(50), scrub, ..Default::default() });
    node(&mut view, 2).certificate_expires_ms = Some(NOW + 3 * 24 * HOUR);
    node(&mut view, 3).version = "0.2.0".to_owned();
    view.relayed.insert(4, "connection refused".to_owned());
    view.scheduler =
        Some(GetSchedulerStatusResponse { blockers: vec!["no node".into()], ..Default::default() });
    let expected = [
        (DiskLow, "node 2"),
        (DiskSlow, "takes 50 ms"),
        (ScrubFailed, "too many open files"),
        (CertificateExpiring, "node 2 expires in 3 days"),
        (NodeRelayed, "db4:7101: connection refused"),
        (MixedVersions, "node 3 runs 0.2.0"),
        (SchedulerBlocked, "no node"),
    ];
    assert!(expect(&view, &expected).is_healthy());
}

#[test]
fn unusable_files_and_differing_settings_are_reported_with_their_nodes() {
    let mut view = cluster(1);
    let setup = |heartbeat: &str, errors: &[&str]| {
        let shared_settings = [("--heartbeat".to_owned(), heartbeat.to_owned())].into();
        Some(NodeSetup { shared_settings, errors: errors.iter().map(ToString::to_string).collect() })
    };
    // Node 4 runs a release that reports no setup.
    (1..=3).for_each(|id| node(&mut view, id).setup = setup("100ms", &[]));
    expect(&view, &[]);
    node(&mut view, 2).setup = setup("1s", &["cannot read x"]);
    let expected = [
        (Misconfigured, "on node 2: cannot read x"),
        (Misconfigured, "differ in --heartbeat: nodes 1, 3 have 100ms; node 2 has 1s"),
    ];
    assert!(expect(&view, &expected).is_healthy());
}

#[test]
fn finalize_is_suggested_only_once_every_node_is_upgraded() {
    let mut view = cluster(1);
    view.registry.nodes.iter_mut().for_each(|record| record.cluster_version_max = 2);
    assert!(expect(&view, &[(UpgradeNotFinalized, "cluster version 2")]).is_healthy());
    let mut fenced = view.clone();
    view.registry.nodes[3].cluster_version_max = 1;
    expect(&view, &[]);

    let cutover = Some(Cutover { state: CutoverState::Done.into(), ..Cutover::default() });
    fenced.backups.get_or_insert_default().backups = Some(Backups { cutover, ..Backups::default() });
    assert!(assess(&fenced).problems.iter().all(|problem| problem.kind != UpgradeNotFinalized));
}

#[test]
fn next_step_for_an_unreachable_node_depends_on_what_else_is_known() {
    let mut view = cluster(1);
    kill(&mut view, &[4]);
    expect(&view, &[(NodeUnreachable, "it hosts no replicas")]);
    view.registry.nodes[3].drained = true;
    expect(&view, &[]);
    view.found_at.insert(4, "localhost:9000".to_owned());
    expect(&view, &[(WrongAdvertise, "answers at the endpoint localhost:9000; set --advertise")]);
}

#[test]
fn drain_is_suggested_only_if_the_controller_would_accept_it() {
    let mut view = cluster(1);
    kill(&mut view, &[3]);
    expect(&view, &[(NodeUnreachable, "gone, run `flotilla ctl drain 3 --wait`")]);
    view.registry.nodes[3].drained = true;
    let health = expect(&view, &[(NodeUnreachable, "empty data directory; no other node can take")]);
    assert!(!health.problems[0].next_step.contains("ctl drain"));

    view.registry.nodes[3].drained = false;
    node(&mut view, 2).disk_status = Some(DiskStatus { write_median_ms: Some(500), ..Default::default() });
    let drains = |view: &_| assess(view).problems.iter().filter(|it| it.next_step.contains("drain")).count();
    assert_eq!(drains(&view), 2);
    (1..=2).for_each(|id| lose_quorum(replica(&mut view, id, 0), &[], 20_000));
    assert_eq!(drains(&view), 0);
}

#[test]
fn empty_node_of_a_live_cluster_is_not_told_to_initialise_it() {
    let mut view = cluster(1);
    node(&mut view, 4).bootstrap = 0;
    node(&mut view, 4).waiting_reason = "run flotilla init".to_owned();
    let health = expect(&view, &[(NodeWaiting, "not reached the controller; check that its --controllers")]);
    assert!(!health.problems[0].to_string().contains("flotilla init"));
}

#[test]
fn group_without_any_replica_offers_no_stale_reads_and_makes_the_key_count_partial() {
    let mut view = cluster(1);
    kill(&mut view, &[2, 3]);
    node(&mut view, 1).replicas.iter_mut().for_each(|replica| lose_quorum(replica, &[2, 3], 25_000));
    let facts = |view: &_| {
        let health = assess(view);
        let unserved = health.problems.iter().find(|it| it.kind == ShardsUnserved).expect("no quorum");
        (unserved.next_step.contains("get --stale"), health.key_count(), health.is_key_count_partial())
    };
    assert_eq!(facts(&view), (true, 5, false));
    kill(&mut view, &[1]);
    assert_eq!(facts(&view), (false, 0, true));
}

#[test]
fn time_left_of_a_move_follows_from_its_remaining_bytes_and_rate() {
    let eta_ms = |target, bytes_per_second| {
        let mut view = moving(ShardPhase::Sealed, target, 0);
        let progress = &mut replica(&mut view, 1, 2).moves[0];
        progress.bytes_per_second = bytes_per_second;
        progress.eta_ms = 1;
        assess(&view).moves[0].eta_ms
    };
    assert_eq!(eta_ms(ShardPhase::Pulling, 4), Some(2500));
    assert_eq!(eta_ms(ShardPhase::Pulling, 0), None);
    assert_eq!(eta_ms(ShardPhase::Gcing, 4), None);
}

#[test]
fn missing_controller_and_missing_groups_are_explained() {
    let mut view = cluster(0);
    view.config = Some(ShardConfig { num: 0, shards: vec![0; 64], cluster_version: 1 });
    expect(&view, &[(ShardsUnserved, "shards 0-63 are not served: no group has joined yet")]);
    let mut view = ClusterView { config: None, registry: Default::default(), ..cluster(1) };
    assert_eq!(expect(&view, &[(ControllerUnreachable, "unknown")]).groups.len(), 2);
    view.nodes.drain(..3);
    node(&mut view, 1).bootstrap = 0;
    node(&mut view, 1).waiting_reason = "not initialised".to_owned();
    expect(&view, &[(NodeWaiting, "node 4 (db4:7101) is waiting: not initialised")]);
}

#[test]
fn long_lists_are_cut_short() {
    let scattered: Vec<u32> = (0..4000).step_by(2).collect();
    assert!(format::shards(&scattered).ends_with("20, 22 and others (2000 in all)"));
}

#[test]
fn every_kind_is_documented_under_its_severity() {
    let page = include_str!("../../../../wiki/Monitoring.md");
    for kind in ProblemKind::ALL {
        let row =
            page.find(&format!("\n| `{}` |", kind.name())).unwrap_or_else(|| panic!("no row: {kind:?}"));
        let heading = page[..row].rsplit("\n**").next().unwrap();
        let expected = match (kind.severity(), kind.is_advisory()) {
            (Severity::Critical, _) => "Critical",
            (Severity::Warning, false) => "Warnings",
            (Severity::Warning, true) => "Advisory",
        };
        assert!(heading.starts_with(expected), "{kind:?} belongs under {expected}");
    }
}

#[test]
fn old_transaction_lock_is_reported_with_its_primary() {
    let mut view = cluster(2);
    let lock = |view: &mut ClusterView, prepared_at_ms| {
        let shard = &mut state(view, 1).shards[0];
        shard.intents = 2;
        shard.oldest_intent = Some(IntentStatus { primary: 1, prepared_at_ms, keys: 3 });
    };
    for (prepared_at_ms, age_ms) in [(NOW - 40, Some(40)), (0, None)] {
        lock(&mut view, prepared_at_ms);
        let group = &expect(&view, &[]).groups[1];
        let oldest = OldestIntent { shard: 0, keys: 3, primary: 1, age_ms };
        assert_eq!((group.intents, group.oldest_intent), (2, Some(oldest)));
    }
    lock(&mut view, NOW - 30_000);
    let text = "in group 1: the oldest, in shard 0, has not applied a decision of its primary shard 1; check";
    assert_eq!(expect(&view, &[(TransactionStuck, text)]).problems[0].since_ms, Some(NOW - 30_000));
    expect(&view, &[(TransactionStuck, "addresses of group 2; if they log `cannot finish a transaction`")]);
    (1..=3).for_each(|node| lose_quorum(replica(&mut view, node, 2), &[], 30_000));
    let expected = [(NoQuorum, "group 2"), (ShardsUnserved, ""), (TransactionStuck, "service of shard 1")];
    expect(&view, &expected);
}

#[test]
fn node_that_is_running_out_of_memory_is_not_healthy() {
    let mut view = cluster(1);
    node(&mut view, 2).memory_critical = true;
    assert!(!expect(&view, &[(MemoryLow, "node 2 is near its memory limit")]).is_healthy());
}

#[test]
fn user_near_its_share_is_named_once_and_the_cluster_stays_healthy() {
    let mut view = cluster(1);
    for (id, held) in [(1, 448), (2, 440), (3, 400)] {
        let usage = flotilla_proto::kv_v1::ShareUsage {
            resource: "sessions".into(),
            user: "ada".into(),
            held,
            share: 448,
        };
        node(&mut view, id).shares.push(usage);
    }
    let health = expect(&view, &[(ShareExhausted, "user ada holds 448 sessions")]);
    assert!(health.is_healthy() && health.problems[0].nodes == [1, 2]);
}

#[test]
fn recent_request_beyond_a_limit_is_named_with_its_user_and_command() {
    let mut view = cluster(1);
    for (id, age_ms) in [(1, 5000), (2, 9000), (3, 3_600_000)] {
        let (user, command) = ("ada".into(), "evalsha".into());
        let requests =
            flotilla_proto::kv_v1::OversizedRequests { user, command, age_ms, ..Default::default() };
        node(&mut view, id).oversized_requests.push(requests);
    }
    let health = expect(&view, &[(ProblemKind::RequestTooLarge, "EVALSHA of user ada failed")]);
    assert!(health.is_healthy() && health.problems[0].nodes == [1, 2]);
}

#[test]
fn hot_shard_is_named_with_the_keys_of_its_leader_and_the_cluster_stays_healthy() {
    let mut view = cluster(2);
    let hot =
        flotilla_proto::ctrl_v1::HotShard { shard: 1, gid: 2, milli_ops: 3_000_000, traffic_percent: 90 };
    view.scheduler = Some(GetSchedulerStatusResponse { hot_shards: vec![hot], ..Default::default() });
    let text = "shard 1 alone overloads group 2 with 90% of the cluster's traffic (3000 operations per";
    assert!(expect(&view, &[(ProblemKind::HotShard, text)]).is_healthy());
    for (id, shard, key, database) in [(1, 0, "cold", 0), (1, 1, "a", 0), (1, 1, "b", 3), (2, 1, "old", 0)] {
        let key = flotilla_proto::kv_v1::BusyKey { shard, key: key.into(), database, percent: 40 };
        node(&mut view, id).busy_keys.push(key);
    }
    let text = r#"keys: "a" (about 40%), "b" in database 3 (about 40%); if"#;
    assert_eq!(expect(&view, &[(ProblemKind::HotShard, text)]).hot_shards[0].busy_keys.len(), 2);
}

#[test]
fn group_that_has_just_been_torn_down_is_not_an_outage() {
    let mut view = cluster(2);
    view.config = Some(ShardConfig { num: 2, shards: vec![1], cluster_version: 1 });
    view.registry.groups[2].set_state(GroupState::Leaving);
    (1..=3).for_each(|id| node(&mut view, id).replicas.truncate(2));
    assert_eq!(assess(&view).problems[0].kind, NoQuorum);
    node(&mut view, 1).revision = view.registry.revision + 1;
    expect(&view, &[]);
}
