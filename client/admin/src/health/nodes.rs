//! Finds nodes that are unreachable, misconfigured or not part of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::format::{self, agree};

use crate::health::groups::Groups;
use crate::health::{ClusterView, ProbedNode, Problem, ProblemKind};

/// How long before its expiry a certificate is reported. A node starts to log it at the same time.
const CERTIFICATE_WARNING_MS: u64 = 14 * DAY_MS;
const DAY_MS: u64 = 24 * 3_600_000;
/// A node whose latest heartbeat is at most this old has not missed one.
const HEARTBEAT_AGE_MS_MAX: u64 = 1500;

pub(super) fn problems(view: &ClusterView, groups: &Groups, drainable: &BTreeSet<u64>) -> Vec<Problem> {
    let mut problems = unreachable(view, groups, drainable);
    for probed in &view.nodes {
        let Ok(status) = &probed.status else { continue };
        let node = status.node;
        let address = &probed.address;
        if !status.waiting_reason.is_empty() {
            // Such a node cannot know that the cluster exists, and so suggests `flotilla init`.
            let is_left_out = status.bootstrap == 0 && !view.registry.nodes.is_empty();
            let reason = match is_left_out {
                true => "it has no data of this cluster, and has not reached the controller",
                false => status.waiting_reason.as_str(),
            };
            let message = format!("node {node} ({address}) is waiting: {reason}");
            let next_step = match groups.get(&0) {
                Some(controller) if !controller.has_quorum() => "restore the controller's quorum first",
                _ if is_left_out => {
                    "check that its --controllers lists the peer addresses of the controller's nodes, and \
                     read its log; if it should have data, mount the disk or correct --dir"
                }
                _ => "remove the cause; the node then joins by itself",
            };
            let age_ms = (status.bootstrap == 0).then_some(status.uptime_ms);
            let problem = Problem::new(ProblemKind::NodeWaiting, message, next_step);
            problems.push(problem.on_nodes([node]).aged(view.now_ms, age_ms));
        }
        if status.memory_critical {
            let problem = Problem::new(
                ProblemKind::MemoryLow,
                format!(
                    "node {node} is near its memory limit, and closes the connections that hold the most"
                ),
                "raise --memory-limit-bytes, lower --block-cache-bytes, or move replicas to other nodes",
            );
            problems.push(problem.on_nodes([node]));
        }
        let left_ms = status.certificate_expires_ms.map(|at_ms| at_ms.saturating_sub(status.clock_ms));
        problems.extend(left_ms.and_then(|left_ms| certificate(node, left_ms)));
        let left_ms = status.ca_expires_ms.map(|at_ms| at_ms.saturating_sub(status.clock_ms));
        problems.extend(left_ms.and_then(|left_ms| certificate_authority(node, left_ms)));
        if let Some(reason) = view.relayed.get(&node) {
            let problem = Problem::new(
                ProblemKind::NodeRelayed,
                format!(
                    "node {node} responds only through a relay, and not at the address that it advertises \
                     ({address}: {reason})"
                ),
                "this is expected behind NAT or a forwarded port; otherwise correct the node's \
                 --advertise or the firewall",
            );
            problems.push(problem.on_nodes([node]));
        }
    }
    problems.extend(misconfigured(view));
    problems.extend(mixed_versions(view));
    problems.extend(upgrade_not_finalized(view));
    problems
}

/// Returns the nodes that can be drained now: every group has a quorum, and for each of the node's replicas
/// there is a running node that could take it.
pub(super) fn drainable(view: &ClusterView, groups: &Groups) -> BTreeSet<u64> {
    if !groups.values().all(|group| group.has_quorum()) {
        return BTreeSet::new();
    }
    let running: BTreeSet<u64> = view.statuses().map(|status| status.node).collect();
    let undrained = view.registry.nodes.iter().filter(|record| !record.drained).map(|record| record.node);
    let targets: BTreeSet<u64> = undrained.filter(|node| running.contains(node)).collect();
    let mut nodes: BTreeSet<u64> = view.registry.nodes.iter().map(|record| record.node).collect();
    for record in groups.values().filter_map(|group| group.record) {
        if record.replicas.iter().filter(|it| targets.contains(&it.node)).count() >= targets.len() {
            for replica in &record.replicas {
                nodes.remove(&replica.node);
            }
        }
    }
    nodes
}

fn unreachable(view: &ClusterView, groups: &Groups, drainable: &BTreeSet<u64>) -> Vec<Problem> {
    let records = groups.values().filter_map(|group| group.record);
    let hosts: BTreeSet<u64> = records.flat_map(|record| &record.replicas).map(|it| it.node).collect();
    // Nodes can be drained and removed only while there are quorums.
    let can_replace = groups.values().all(|group| group.has_quorum());
    // Each observer counts from its own start at the earliest, so the longest silence is the best estimate.
    let mut silences: BTreeMap<u64, u64> = BTreeMap::new();
    let mut alive = BTreeSet::new();
    let members = view.statuses().flat_map(|status| &status.replicas).flat_map(|replica| &replica.members);
    let mut silent: Vec<(u64, u64)> =
        members.filter(|it| it.silent_ms > 0).map(|it| (it.node, it.silent_ms)).collect();
    for liveness in view.scheduler.iter().flat_map(|scheduler| &scheduler.nodes) {
        if liveness.silent_ms > HEARTBEAT_AGE_MS_MAX {
            silent.push((liveness.node, liveness.silent_ms));
        } else if liveness.health == "alive" && !liveness.stopping {
            alive.insert(liveness.node);
        }
    }
    for (node, age_ms) in silent {
        let longest_ms = silences.entry(node).or_default();
        *longest_ms = age_ms.max(*longest_ms);
    }
    let problem = |ProbedNode { node, address, status }: &ProbedNode| {
        let reason = status.as_ref().err()?;
        let name = if *node == 0 { "a node".to_owned() } else { format!("node {node}") };
        let message = format!("{name} ({address}) is unreachable: {reason}");
        if let Some(endpoint) = view.found_at.get(node) {
            let message = format!("{message}; the node answers at the endpoint {endpoint}");
            let next_step = "set --advertise to an address that clients can reach";
            return Some(Problem::new(ProblemKind::WrongAdvertise, message, next_step).on_nodes([*node]));
        }
        let next_step = match view.registry.node(*node) {
            None => "start the node, or correct --endpoints".to_owned(),
            Some(record) if record.drained && !hosts.contains(node) => return None,
            Some(_) if alive.contains(node) => "start it if it has just stopped; if it runs, the controller \
                can reach it, so check its --advertise and the network from here to that address"
                .to_owned(),
            Some(_) if !can_replace => "start it or repair the network to it".to_owned(),
            Some(_) if !hosts.contains(node) => format!(
                "start it; it hosts no replicas, so if it is permanently gone, run `flotilla ctl remove-node \
                 {node}`"
            ),
            Some(_) if drainable.contains(node) => format!(
                "start it or repair the network to it; if it is permanently gone, run `flotilla ctl drain \
                 {node} --wait` and `flotilla ctl remove-node {node}`"
            ),
            Some(_) => format!(
                "start it or repair the network to it; if its data is lost, start it with the same id and an \
                 empty data directory; no other node can take its replicas, so to retire it, first add a \
                 node with a new id (on a secure cluster, with its own certificate), and then drain and \
                 remove node {node}"
            ),
        };
        let problem = Problem::new(ProblemKind::NodeUnreachable, message, next_step);
        Some(problem.on_nodes((*node != 0).then_some(*node)).aged(view.now_ms, silences.get(node).copied()))
    };
    view.nodes.iter().filter_map(problem).collect()
}

/// Formats the remaining lifetime of a certificate, if it is short enough for a warning.
fn short_lifetime(left_ms: u64) -> Option<String> {
    match left_ms / DAY_MS {
        _ if left_ms >= CERTIFICATE_WARNING_MS => None,
        0 | 1 => Some(format::millis(left_ms)),
        days => Some(format!("{days} days")),
    }
}

fn certificate_authority(node: u64, left_ms: u64) -> Option<Problem> {
    let left = short_lifetime(left_ms)?;
    let problem = Problem::new(
        ProblemKind::CertificateExpiring,
        format!("a CA in the certificate chain of node {node} expires in {left}"),
        "replace the intermediate CA in the node's certificate file; if it is the CA in ca.crt, see \
         `flotilla cert rotate-ca --help`",
    );
    Some(problem.on_nodes([node]))
}

fn certificate(node: u64, left_ms: u64) -> Option<Problem> {
    let left = short_lifetime(left_ms)?;
    let problem = Problem::new(
        ProblemKind::CertificateExpiring,
        format!("the certificate of node {node} expires in {left}, which cuts the node off"),
        format!(
            "renew it with `flotilla cert create-node {node} --overwrite` and its --hosts; the node \
             reloads the files by itself"
        ),
    );
    Some(problem.on_nodes([node]))
}

fn upgrade_not_finalized(view: &ClusterView) -> Option<Problem> {
    let current = view.config.as_ref()?.cluster_version;
    let supported = view.registry.nodes.iter().map(|record| record.cluster_version_max).min()?;
    let cutover = view.backups.as_ref().and_then(|it| it.backups.as_ref()?.cutover.as_ref());
    (supported > current && !cutover.is_some_and(|it| it.state().needs_fence())).then(|| {
        Problem::new(
            ProblemKind::UpgradeNotFinalized,
            format!("every node supports cluster version {supported}, but the cluster is still at {current}"),
            "run `flotilla ctl finalize` once you are sure that you will not roll the upgrade back",
        )
    })
}

fn misconfigured(view: &ClusterView) -> Vec<Problem> {
    let mut errors: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<u64>>> = BTreeMap::new();
    for (node, setup) in view.statuses().filter_map(|status| Some((status.node, status.setup.as_ref()?))) {
        setup.errors.iter().for_each(|error| errors.entry(error).or_default().push(node));
        for (name, value) in &setup.shared_settings {
            settings.entry(name).or_default().entry(value).or_default().push(node);
        }
    }
    let unusable = errors.into_iter().map(|(error, nodes)| {
        let message = format!("on {}: {error}", format::nodes(nodes.iter().copied()));
        let next_step = "correct that on the host, or the node's next backup or restart will fail";
        Problem::new(ProblemKind::Misconfigured, message, next_step).on_nodes(nodes)
    });
    let differing = settings.into_iter().filter(|(_, values)| values.len() > 1).map(|(name, values)| {
        let describe = |(value, nodes): (&&str, &Vec<u64>)| {
            format!("{} {} {value}", format::nodes(nodes.iter().copied()), agree(nodes, "has", "have"))
        };
        let described: Vec<String> = values.iter().map(describe).collect();
        let message = format!("the nodes differ in {name}: {}", described.join("; "));
        let next_step = "make it the same on every node, and restart the changed nodes one at a time";
        Problem::new(ProblemKind::Misconfigured, message, next_step).on_nodes(values.into_values().flatten())
    });
    unusable.chain(differing).collect()
}

fn mixed_versions(view: &ClusterView) -> Option<Problem> {
    let mut by_version: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    view.statuses().for_each(|status| by_version.entry(&status.version).or_default().push(status.node));
    let describe = |(version, nodes): (&&str, &Vec<u64>)| {
        format!("{} {} {version}", format::nodes(nodes.iter().copied()), agree(nodes, "runs", "run"))
    };
    (by_version.len() > 1).then(|| {
        let versions: Vec<String> = by_version.iter().map(describe).collect();
        Problem::new(
            ProblemKind::MixedVersions,
            format!("the nodes run different versions: {}", versions.join("; ")),
            "finish the upgrade or roll it back before you use new features",
        )
    })
}
