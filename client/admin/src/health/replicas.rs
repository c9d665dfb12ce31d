//! Finds replicas that have stopped or stalled, are cut off from their leader or are far behind it. A rolling
//! restart must wait for these before it stops the next node.

use flotilla_proto::ctrl_v1::Replica;
use flotilla_proto::format::{self, agree};
use flotilla_proto::kv_v1::LAG_MAX;

use crate::health::disks::STALLED_MS_MIN;
use crate::health::groups::{GroupView, Groups, Statuses};
use crate::health::problem::ByCause;
use crate::health::quorum::ELECTION_MS_MAX;
use crate::health::{ClusterView, Problem, ProblemKind, links};

/// What is wrong with a replica on a reachable node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// The replica has stopped or could not be opened, for this reason.
    Stopped(String),
    /// The replica has stopped because of this conflict with a leader's log.
    Diverged(String),
    /// The replica has lost entries that it acknowledged to the leader on this node.
    Reverted(u64),
    Wiped,
    NotOpened,
    /// The replica has no contact with the leader on this node.
    CutOff(u64),
    NeedsSnapshot,
    Behind,
    DiskStalled,
    ApplyStalled,
    SlowLinks,
    /// The entries of the leader on this node take seconds to reach the replica.
    Delayed(u64),
}

/// Returns what is wrong with `replica`, and for how long if that is known. Without a leader there is nothing
/// to compare with, and the group's lack of a quorum is reported instead.
pub(super) fn fault(
    group: &GroupView,
    replica: &Replica,
    statuses: &Statuses,
) -> Option<(Fault, Option<u64>)> {
    let node = statuses.get(&replica.node)?;
    let reported = group.reported(replica.node, replica.member);
    if let Some(diverged) = reported.filter(|it| it.diverged) {
        return Some((Fault::Diverged(diverged.last_error.clone()), None));
    }
    if let Some(stopped) = reported.filter(|it| it.role == "stopped" || !it.last_error.is_empty()) {
        let reason = if stopped.last_error.is_empty() { "no reason given" } else { &stopped.last_error };
        return Some((Fault::Stopped(reason.to_owned()), None));
    }
    // A leader that cannot remove a reverted voter usually has no quorum.
    for (reporter, status) in &group.replicas {
        if status.members.iter().any(|it| it.member == replica.member && it.reverted) {
            return Some((Fault::Reverted(*reporter), None));
        }
    }
    // A leader that cannot commit is reported through the followers that it waits for.
    if let Some(stalled) = reported.filter(|it| !matches!(it.stall.as_str(), "" | "commit")) {
        let fault = match stalled.stall.as_str() {
            "apply" => Fault::ApplyStalled,
            "links" => Fault::SlowLinks,
            _ => Fault::DiskStalled,
        };
        return Some((fault, Some(stalled.stalled_ms)));
    }
    let (leader_node, leader) = group.leader?;
    let silent_ms = group.seen_by_leader(replica.member).map(|it| it.silent_ms).filter(|ms| *ms > 0);
    let Some(reported) = reported else {
        return Some((if node.disk == replica.disk { Fault::NotOpened } else { Fault::Wiped }, silent_ms));
    };
    if silent_ms.is_some() {
        Some((Fault::CutOff(leader_node), silent_ms))
    } else if reported.last_log.max(reported.applied) < leader.purged {
        Some((Fault::NeedsSnapshot, None))
    } else if !reported.has_quorum {
        Some((Fault::CutOff(leader_node), Some(reported.quorum_missing_ms)))
    } else {
        // The two nodes responded at different times. Each of the terms of `bound` is from a single response.
        let unreplicated = group.seen_by_leader(replica.member).and_then(|it| it.lag).unwrap_or(u64::MAX);
        let bound = unreplicated.saturating_add(reported.last_log.saturating_sub(reported.applied));
        let behind = leader.committed.saturating_sub(reported.applied).min(bound);
        let delay_ms = group.seen_by_leader(replica.member).map(|it| it.delay_ms).filter(|ms| *ms > 0);
        let delayed = delay_ms.map(|_| (Fault::Delayed(leader_node), delay_ms));
        (behind > LAG_MAX).then_some((Fault::Behind, None)).or(delayed)
    }
}

pub(super) fn problems(view: &ClusterView, groups: &Groups, statuses: &Statuses) -> Vec<Problem> {
    let mut faults = ByCause::new();
    let is_disk_reported = |node: u64| {
        statuses[&node].disk_status.as_ref().is_some_and(|disk| disk.stalled_ms >= STALLED_MS_MIN)
    };
    for group in groups.values() {
        for replica in group.record.into_iter().flat_map(|record| &record.replicas) {
            if let Some((fault, age_ms)) = fault(group, replica, statuses)
                && !(fault == Fault::DiskStalled && is_disk_reported(replica.node))
                && !matches!(fault, Fault::CutOff(leader) if links::is_broken(statuses, replica.node, leader))
            {
                let is_routine = is_routine(group, replica, &fault, age_ms);
                faults.add((replica.node, fault, is_routine), group.gid, age_ms);
            }
        }
    }
    faults.into_problems(view.now_ms, |(node, fault, is_routine), gids| {
        describe(view, *node, fault, gids).routine_if(*is_routine).on_nodes([*node])
    })
}

/// Returns whether `fault` only shows that the replica, or its leader, is new.
fn is_routine(group: &GroupView, replica: &Replica, fault: &Fault, age_ms: Option<u64>) -> bool {
    let change = group.record.and_then(|record| record.change.as_ref());
    let is_added = change.is_some_and(|change| change.adding_node == replica.node);
    let is_recent = age_ms.is_none_or(|age_ms| age_ms < ELECTION_MS_MAX);
    let is_silent = group.seen_by_leader(replica.member).is_some_and(|it| it.silent_ms > 0);
    match fault {
        Fault::NotOpened => is_recent,
        Fault::CutOff(_) => is_recent && (is_added || !is_silent),
        Fault::NeedsSnapshot | Fault::Behind | Fault::Delayed(_) => is_added,
        _ => false,
    }
}

/// Reports the pairs of the group's replicas that the background comparison has found to differ.
pub(super) fn mismatch_problem(group: &GroupView) -> Option<Problem> {
    let pairs = group.replicas.iter().filter_map(|(node, status)| Some([*node, status.mismatch?.node]));
    let pairs: Vec<[u64; 2]> = pairs.collect();
    if pairs.is_empty() {
        return None;
    }
    let gid = group.gid;
    let texts: Vec<String> = pairs.iter().map(|[a, b]| format!("node {a} differs from node {b}")).collect();
    let problem = Problem::new(
        ProblemKind::DigestMismatch,
        format!("the replicas of {} hold different data: {}", format::group(gid), texts.join(", ")),
        format!(
            "copy the data directory of the node that differs from the others (see wiki/Recovery.md), then \
             run `flotilla ctl remove-replica {gid} NODE --force --wait` and, unless the scheduler \
             has added one, `flotilla ctl add-replica {gid} NODE`"
        ),
    );
    Some(problem.on_nodes(pairs.into_iter().flatten()).in_groups([gid]))
}

fn node_at_peer_address(view: &ClusterView, node: u64) -> String {
    match view.registry.node(node).map(|record| &record.peer_address) {
        Some(address) if !address.is_empty() => format!("node {node} at {address}"),
        _ => format!("node {node}"),
    }
}

/// Describes the same fault of the replicas of the groups `gids` on `node`.
pub(super) fn describe(view: &ClusterView, node: u64, fault: &Fault, gids: &[u64]) -> Problem {
    let at_peer_address = |node: u64| node_at_peer_address(view, node);
    let groups = format::groups(gids.iter().copied());
    let replicas = agree(gids, "replica", "replicas");
    let has = agree(gids, "has", "have");
    let is = agree(gids, "is", "are");
    let gid = if let [gid] = gids { gid.to_string() } else { "GID".to_owned() };
    let subject = format!("the {replicas} of {groups} on node {node}");
    let wait =
        "wait, and do not stop another node; if it does not catch up, check the node's disk and network";
    match fault {
        Fault::Stopped(reason) => Problem::new(
            ProblemKind::ReplicaStopped,
            format!("{subject} {has} stopped: {reason}"),
            format!(
                "remove the cause and restart the node, or rebuild the replica with `flotilla ctl \
                 remove-replica {gid} {node} --force`; the scheduler then adds one, up to the setting \
                 replicas"
            ),
        ),
        Fault::Diverged(reason) => Problem::new(
            ProblemKind::ReplicaDiverged,
            format!(
                "{subject} {has} stopped and may hold the only copy of acknowledged writes, probably because \
                 another node was started from an old copy of its disk: {reason}"
            ),
            format!(
                "copy the data directory of node {node} to save those writes (see wiki/Recovery.md); once \
                 the other replicas serve, run `flotilla ctl remove-replica {gid} {node} --force --wait` \
                 and, unless the scheduler has added one, `flotilla ctl add-replica {gid} {node}`"
            ),
        ),
        Fault::Reverted(leader) => Problem::new(
            ProblemKind::ReplicaReverted,
            format!(
                "{subject} {has} lost acknowledged entries, probably because the disk is an old copy, and \
                 too few other voters answer the leader on node {leader} to repair that"
            ),
            format!(
                "keep node {leader} running and start the other voters; if there are none, restart node \
                 {leader}, which then sends the entries again"
            ),
        ),
        Fault::Wiped => Problem::new(
            ProblemKind::ReplicaMissing,
            format!("node {node} runs with another data directory, which lacks its {replicas} of {groups}"),
            "mount the disk or correct --dir; if the disk is lost, wait for the node to copy the data again",
        ),
        Fault::NotOpened => Problem::new(
            ProblemKind::ReplicaMissing,
            format!("node {node} has not opened its {replicas} of {groups} yet"),
            "wait; if this persists, check that the node can reach the controller, and read its log",
        ),
        Fault::CutOff(leader) => Problem::new(
            ProblemKind::PeerUnreachable,
            format!("{subject} {has} no contact with the leader on node {leader}"),
            format!(
                "if this persists, check that {} and {} can reach each other; if a peer address is wrong, \
                 correct that node's --peer-advertise",
                at_peer_address(node),
                at_peer_address(*leader)
            ),
        ),
        Fault::NeedsSnapshot => Problem::new(
            ProblemKind::ReplicaLagging,
            format!("{subject} {} a snapshot", agree(gids, "needs", "need")),
            format!("{wait}, and raise snapshot-bytes-per-second"),
        ),
        Fault::DiskStalled => Problem::new(
            ProblemKind::DiskStalled,
            format!("the disk of node {node} has stalled: reads or writes take seconds, or do not finish"),
            "check the disk, and do not stop another node",
        ),
        Fault::ApplyStalled => Problem::new(
            ProblemKind::ReplicaStalled,
            format!("{subject} {has} stalled: committed entries are not applied to the data on disk"),
            format!("check the disk and the load of node {node}, and do not stop another node"),
        ),
        Fault::SlowLinks => Problem::new(
            ProblemKind::ReplicaStalled,
            format!("the links from node {node} to the other nodes are too slow for it to lead {groups}"),
            format!("check the network of {}", at_peer_address(node)),
        ),
        Fault::Delayed(leader) => Problem::new(
            ProblemKind::ReplicaLagging,
            format!("{subject} {is} seconds behind the leader on node {leader}"),
            format!(
                "do not stop another node; if this persists, check for a slow link from {} to {}",
                at_peer_address(*leader),
                at_peer_address(node)
            ),
        ),
        Fault::Behind => Problem::new(
            ProblemKind::ReplicaLagging,
            format!("{subject} {is} more than {LAG_MAX} entries behind"),
            wait,
        ),
    }
}
