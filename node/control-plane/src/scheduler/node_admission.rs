//! Keeps a live node from being replaced or removed, and an upgrade from being finalized while one is down.
//!
//! The state machine does not know which processes are running, so the controller's leader checks that before
//! it proposes one of these commands. It has two kinds of evidence: the heartbeats, and the identity
//! of the process that answers at an address. The second needs no waiting, so a new leader refuses a
//! duplicate at once, and a node that was wiped and restarted at its old address rejoins at once.

use flotilla_node_base::controller::client::ControllerClient;
use flotilla_proto::bootstrap_v1::IdentifyResponse;
use flotilla_proto::ctrl_v1::{Code, GroupState, NodeRecord, Register, Registry, RemoveNode, Replica};
use flotilla_proto::format;
use flotilla_shardctrler::decommission_reason;
use flotilla_shardctrler::redundancy::is_fully_drained;
use flotilla_types::cluster_version::SupportedVersions;
use futures::future::join_all;

use super::liveness::Liveness;
use crate::controller::register::is_recorded;
use crate::controller::self_checks::describe_copy;

/// The code and the message of a refusal.
pub type Refusal = (Code, String);

/// Checks a registration against the processes that are running.
///
/// # Errors
/// Refuses with the codes that `ctrl.proto` lists for `Register`.
pub async fn check_register(
    liveness: &Liveness,
    client: &ControllerClient,
    registry: &Registry,
    request: &Register,
) -> Result<(), Refusal> {
    if registry.revision == 0 {
        return Err((Code::Paused, "the controller has not committed the bootstrap yet".to_owned()));
    }
    let record = registry.node(request.node);
    let is_unchanged = record.is_some_and(|old| is_recorded(old, request));
    // The state machine gives the more specific error for another cluster and for a decommissioned disk.
    let is_refused_anyway = !request.cluster.eq_ignore_ascii_case(&registry.cluster)
        || decommission_reason(registry, request.disk).is_some();
    if is_unchanged || is_refused_anyway {
        return Ok(());
    }
    let moved_from = record.map(|old| &old.peer_address).filter(|old| **old != request.peer_address);
    let identify = async |address: Option<&String>| client.identify(address?, 0).await.ok();
    let (free, at_new, at_old) = tokio::join!(
        check_addresses_free(client, registry, request),
        identify(record.map(|_| &request.peer_address)),
        identify(moved_from),
    );
    free?;
    let at_old = if moved_from.is_some() { at_old.as_ref() } else { at_new.as_ref() };
    record.map_or(Ok(()), |record| check_takeover(liveness, record, request, at_old, at_new.as_ref()))
}

/// Checks that the node's release can run beside that of the leader, which supports `own`.
///
/// # Errors
/// Refuses with a code at which every release exits.
pub fn check_release(own: SupportedVersions, request: &Register) -> Result<(), Refusal> {
    if request.cluster_version_max >= own.previous() {
        return Ok(());
    }
    let message = format!(
        "node {} supports at most cluster version {}, which is too old to run beside the release of the \
         controller's leader: upgrade this node; its data is left in place",
        request.node, request.cluster_version_max
    );
    Err((Code::Invalid, message))
}

/// Checks that no other node is running at one of the requested addresses. A node that has registered one is
/// asked at its peer address whether it still advertises it.
async fn check_addresses_free(
    client: &ControllerClient,
    registry: &Registry,
    request: &Register,
) -> Result<(), Refusal> {
    let requested = [(request.address.as_str(), "--advertise"), (&request.peer_address, "--peer-advertise")];
    let shares_address = |other: &&NodeRecord| {
        other.node != request.node && requested.iter().any(|(address, _)| other.addresses().contains(address))
    };
    let others: Vec<&NodeRecord> = registry.nodes.iter().filter(shares_address).collect();
    let answers = join_all(others.iter().map(|other| client.identify(&other.peer_address, 0))).await;
    for (other, answer) in others.into_iter().zip(answers) {
        let Some(owner) = answer.ok().filter(|peer| peer.node == other.node) else { continue };
        let taken =
            requested.iter().find(|(address, _)| owner.address == *address || owner.peer_address == *address);
        if let Some((address, flag)) = taken {
            let message = format!(
                "node {} is already running at {address}, the address that node {} advertises; correct {flag}",
                owner.node, request.node
            );
            return Err((Code::AlreadyExists, message));
        }
    }
    Ok(())
}

/// Checks that the process behind `record` is gone. `at_old` and `at_new` are the answers from the registered
/// peer address and from the requested one.
fn check_takeover(
    liveness: &Liveness,
    record: &NodeRecord,
    request: &Register,
    at_old: Option<&IdentifyResponse>,
    at_new: Option<&IdentifyResponse>,
) -> Result<(), Refusal> {
    let NodeRecord { node, address, .. } = record;
    let is_requester = |peer: &IdentifyResponse| {
        (peer.disk, &peer.address, &peer.peer_address)
            == (request.disk, &request.address, &request.peer_address)
    };
    let duplicate = || {
        format!(
            "node {node} is already running at {address} with another data directory; give this node an id \
             of its own with --node and an empty --dir, or stop the other process first if this one is to \
             replace it"
        )
    };
    match at_old {
        Some(peer) if is_requester(peer) => Ok(()),
        Some(peer) if peer.disk == record.disk && record.disk == request.disk => {
            Err((Code::AlreadyExists, describe_copy(*node, address)))
        }
        Some(peer) if peer.disk == record.disk => Err((Code::AlreadyExists, duplicate())),
        // The node has moved with its data. Heartbeats say nothing here, because the requester sends them
        // too.
        _ if record.disk == request.disk => Ok(()),
        _ if liveness.has_recent_heartbeat(*node) => Err((Code::Refused, duplicate())),
        _ if !liveness.is_down(*node) => Err((Code::Paused, not_heard_yet(*node))),
        // This also rejects the delayed registration of a process that has since ended.
        _ if !at_new.is_some_and(is_requester) => Err((
            Code::Paused,
            format!(
                "the controller's leader cannot reach this process at {}, so it cannot replace node {node}; \
                 check --advertise, --peer-advertise and firewalls",
                request.peer_address
            ),
        )),
        _ => Ok(()),
    }
}

/// Checks that the node is drained or dead.
///
/// # Errors
/// Refuses if it sends heartbeats, and asks for a retry if a new leader does not know that yet.
pub fn check_remove_node(
    liveness: &Liveness,
    registry: &Registry,
    request: RemoveNode,
) -> Result<(), Refusal> {
    let node = request.node;
    if registry.node(node).is_none_or(|record| record.drained) {
        return Ok(());
    }
    if liveness.has_recent_heartbeat(node) {
        let message = format!(
            "node: node {node} is running (it has sent a heartbeat within 5 s); drain it first: flotilla ctl \
             drain {node} --wait"
        );
        return Err((Code::Refused, message));
    }
    if liveness.is_down(node) { Ok(()) } else { Err((Code::Paused, not_heard_yet(node))) }
}

/// Checks that every replica is running, and every node that is not fully drained. The registry shows only
/// that each node has started with the new release. If that release has failed since, the operator still
/// needs the rollback.
///
/// # Errors
/// Refuses if one of them is down, and asks for a retry if a replica has not been reported yet.
pub async fn check_finalize(
    liveness: &Liveness,
    client: &ControllerClient,
    registry: &Registry,
) -> Result<(), Refusal> {
    let nodes: Vec<_> = registry.nodes.iter().filter(|it| !is_fully_drained(registry, it.node)).collect();
    let answers = join_all(nodes.iter().map(|it| client.identify(&it.peer_address, 0))).await;
    for (NodeRecord { node, disk, peer_address, .. }, answer) in nodes.into_iter().zip(answers) {
        let peer = answer.map_err(|error| {
            let cause = error.message();
            not_finalized(&format!(
                "node {node} at {peer_address} failed a call from the controller's leader ({cause})"
            ))
        })?;
        if peer.disk != *disk {
            let reason = format!("node {node} at {peer_address} runs with another data directory");
            return Err(not_finalized(&reason));
        }
        if liveness.is_stopping(*node) {
            return Err(not_finalized(&format!("node {node} is shutting down")));
        }
    }
    check_replicas_run(liveness, registry)
}

fn check_replicas_run(liveness: &Liveness, registry: &Registry) -> Result<(), Refusal> {
    for group in registry.groups.iter().filter(|group| group.state() != GroupState::TornDown) {
        let gid = group.gid;
        for &Replica { node, member, .. } in &group.replicas {
            let replica = format!("the replica of {} on node {node}", format::group(gid));
            if liveness.has_stopped(node, gid) || liveness.stalled_gids(node).contains(&gid) {
                return Err(not_finalized(&format!("{replica} has stopped or stalled")));
            }
            // A node that has not registered is left to the state machine, which refuses for good.
            if registry.node(node).is_some() && !liveness.has_opened(node, gid, member) {
                return Err((Code::Paused, format!("{replica} is not known to run; see `flotilla status`")));
            }
        }
    }
    Ok(())
}

fn not_finalized(reason: &str) -> Refusal {
    let message = format!(
        "the upgrade was not finalized, because {reason}; repair or remove that node as `flotilla status` \
         describes, or roll the upgrade back"
    );
    (Code::Refused, message)
}

fn not_heard_yet(node: u64) -> String {
    format!("the controller has a new leader, which is waiting to see whether node {node} is still running")
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{GroupRecord, NodeHeartbeat, node_heartbeat};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn finalize_refuses_a_failed_replica_and_waits_for_an_unreported_one() {
        let replicas = vec![Replica { node: 1, member: 4, disk: 1 }];
        let groups = vec![GroupRecord { gid: 7, replicas, ..GroupRecord::default() }];
        let nodes = vec![NodeRecord { node: 1, ..NodeRecord::default() }];
        let registry = Registry { nodes, groups, ..Registry::default() };
        let liveness = Liveness::default();
        let check = || check_replicas_run(&liveness, &registry).map_err(|(code, _)| code);
        assert_eq!(check(), Err(Code::Paused), "a new leader has no heartbeats");
        for (member, stalled, stopped_gids, expected) in [
            (3, false, vec![], Err(Code::Paused)),
            (4, true, vec![], Err(Code::Refused)),
            (4, false, vec![7], Err(Code::Refused)),
            (4, false, vec![], Ok(())),
        ] {
            let groups = vec![node_heartbeat::Group { gid: 7, member, stalled, ..Default::default() }];
            liveness.record_heartbeat(NodeHeartbeat { node: 1, groups, stopped_gids, ..Default::default() });
            assert_eq!(check(), expected);
        }
    }
}
