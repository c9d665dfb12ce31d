//! Logs the changes of the topology, and the addresses at which this node cannot reach the controller.

use std::collections::BTreeMap;

use flotilla_node_base::controller::topology::Topology;
use flotilla_node_data::replica::Replicas;
use flotilla_proto::ctrl_v1::{GroupState, Registry};
use flotilla_proto::format;
use tonic::Status;
use tracing::{info, warn};

/// The number of consecutive failed checks that is logged. Nodes that start together miss each other once.
const FAILURES_LOGGED: u32 = 2;

/// Logs each change of the registry while this node leads the controller, so that the cluster logs it once.
pub async fn log_changes(topology: &Topology, replicas: &Replicas) {
    let mut topology_rx = topology.watch();
    let mut before = topology_rx.borrow_and_update().registry.clone();
    while topology_rx.changed().await.is_ok() {
        let after = topology_rx.borrow_and_update().registry.clone();
        if after.revision != before.revision && replicas.controller().is_some_and(|group| group.is_leader()) {
            log_node_changes(&before, &after);
            log_group_changes(&before, &after);
        }
        before = after;
    }
}

fn log_node_changes(before: &Registry, after: &Registry) {
    let mut known: BTreeMap<_, _> = before.nodes.iter().map(|record| (record.node, record)).collect();
    for record in &after.nodes {
        let node = record.node;
        let address = &record.address;
        match known.remove(&node) {
            None => info!(event = "node_added", node, "node {node} has joined the cluster at {address}"),
            Some(old) if record.drained && !old.drained => {
                info!(event = "node_draining", node, "node {node} is being drained");
            }
            Some(old) if old.drained && !record.drained => {
                info!(event = "node_undrained", node, "node {node} may host replicas again");
            }
            Some(_) => {}
        }
    }
    for node in known.into_keys() {
        info!(event = "node_removed", node, "node {node} was removed from the cluster");
    }
}

fn log_group_changes(before: &Registry, after: &Registry) {
    let known: BTreeMap<_, _> = before.groups.iter().map(|it| ((it.gid, it.incarnation), it)).collect();
    for record in &after.groups {
        let gid = record.gid;
        let old = known.get(&(record.gid, record.incarnation));
        if old.is_some_and(|old| *old == record) {
            continue;
        }
        let group = format::group(gid);
        let nodes = format::nodes(record.replicas.iter().map(|it| it.node));
        match (old.map(|old| old.state()), record.state()) {
            (None, GroupState::Live) if gid != 0 => {
                info!(event = "group_joined", gid, "{group} has joined the cluster on {nodes}");
            }
            (Some(GroupState::Live | GroupState::Leaving), GroupState::TornDown) => {
                info!(event = "group_left", gid, "{group} has left the cluster");
            }
            _ => {}
        }
        match (old.and_then(|old| old.change.as_ref()), &record.change) {
            (old, Some(change)) if old.is_none_or(|old| old.revision != change.revision) => {
                let what = format::change(change);
                info!(event = "replica_change_started", gid, "{group} is changing its replicas: {what}");
            }
            (Some(_), None) if record.state() != GroupState::TornDown => {
                info!(event = "replica_change_finished", gid, "{group} now has its replicas on {nodes}");
            }
            _ => {}
        }
    }
}

/// Turns the results of the periodic checks of the controller's nodes into one line per change.
#[derive(Default)]
pub struct ReachabilityLog {
    /// The consecutive failures of the addresses that only `--controllers` knows.
    listed: BTreeMap<String, u32>,
    /// The consecutive checks in which most of the controller's nodes did not answer.
    majority: u32,
}

impl ReachabilityLog {
    /// Records the result of a call to an address in `--controllers` that no registered node has.
    pub fn on_listed(&mut self, address: &str, error: Option<&Status>) {
        let failures = self.listed.entry(address.to_owned()).or_default();
        match (has_changed(failures, error.is_some()), error) {
            (true, Some(status)) => {
                let causes =
                    std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
                let reason = causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string);
                warn!(
                    event = "controller_unreachable",
                    address,
                    "no node of this cluster answers at {address}, which is listed in --controllers: {reason}; \
                     start that node, or correct --controllers"
                );
            }
            (true, None) => {
                info!(event = "controller_reachable", address, "the node at {address} answers now");
            }
            (false, _) => {}
        }
    }

    /// Records whether most of the nodes that host the controller have answered.
    pub fn on_majority(&mut self, has_answered: bool) {
        match (has_changed(&mut self.majority, !has_answered), has_answered) {
            (true, false) => warn!(
                event = "controller_unreachable",
                "this node cannot reach a quorum of the controller's nodes, so it uses its cached topology; \
                 run `flotilla status`"
            ),
            (true, true) => {
                info!(
                    event = "controller_reachable",
                    "this node reaches a quorum of the controller's nodes again"
                );
            }
            (false, _) => {}
        }
    }
}

/// Counts a check, and returns whether it begins or ends a run of failures that is long enough to log.
fn has_changed(failures: &mut u32, has_failed: bool) -> bool {
    let before = std::mem::replace(failures, if has_failed { failures.saturating_add(1) } else { 0 });
    if has_failed { *failures == FAILURES_LOGGED } else { before >= FAILURES_LOGGED }
}
