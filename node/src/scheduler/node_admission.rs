//! Keeps a live node from being replaced or removed.
//!
//! The state machine does not know which processes are running, so the controller's leader checks that before
//! it proposes a `Register` or a `RemoveNode`. It has two kinds of evidence: the heartbeats, and the identity
//! of the process that answers at an address. The second needs no waiting, so a new leader refuses a
//! duplicate at once, and a node that was wiped and restarted at its old address rejoins at once.

use flotilla_proto::bootstrap_v1::IdentifyResponse;
use flotilla_proto::ctrl_v1::{Code, NodeRecord, Register, Registry, RemoveNode};
use flotilla_shardctrler::fence_reason;
use futures::future::join_all;

use super::liveness::Liveness;
use crate::controller::client::ControllerClient;
use crate::controller::fencing::describe_copy;
use crate::controller::register::is_recorded;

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
    // The state machine gives the more specific error for another cluster and for a fenced disk.
    let is_refused_anyway = !request.cluster.eq_ignore_ascii_case(&registry.cluster)
        || fence_reason(registry, request.disk).is_some();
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

fn not_heard_yet(node: u64) -> String {
    format!("the controller has a new leader, which is waiting to see whether node {node} is still running")
}
