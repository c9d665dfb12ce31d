//! The node's identity, readiness, clock and certificates, and its view of the cluster.

use std::collections::BTreeMap;
use std::fmt;

use flotilla_proto::ctrl_v1::{GroupState, Registry, Weakness};
use flotilla_proto::kv_v1::GetStatusResponse;

use super::Sources;
use super::page::{Page, label, load, ms_to_seconds};

pub fn encode(
    page: &mut Page<'_>,
    sources: &Sources,
    report: &GetStatusResponse,
    now_ms: u64,
) -> fmt::Result {
    let context = &sources.context;
    let (version, commit) = report.version.split_once('+').unwrap_or((&report.version, "unknown"));
    page.gauges(
        "flotilla_build_info",
        "Always 1. The labels identify the binary.",
        [([("version", version.into()), ("commit", commit.into())], 1)],
    )?;
    page.gauges(
        "flotilla_node_info",
        "Always 1. The labels are the ids of the node and of its cluster.",
        [([("node", report.node.to_string()), ("cluster", report.cluster.clone())], 1)],
    )?;
    page.gauge(
        "flotilla_node_ready",
        "1 if /readyz reports that the node is ready.",
        u64::from(context.not_ready_reason().is_none()),
    )?;
    page.gauge(
        "flotilla_node_waiting",
        "1 if the node is not part of a cluster yet.",
        u64::from(!report.waiting_reason.is_empty()),
    )?;
    let members = report.replicas.iter().flat_map(|replica| &replica.members);
    let mut links: BTreeMap<u64, u64> =
        members.filter(|it| it.node != report.node).map(|it| (it.node, 0)).collect();
    links.extend(&report.broken_links_ms);
    page.gauges(
        "flotilla_node_link_broken_seconds",
        "Time for which the peer has answered this node only through a third one, or 0.",
        links.into_iter().map(|(peer, ms)| (label("peer", peer), ms_to_seconds(ms))),
    )?;
    page.gauge("flotilla_node_time_seconds", "The node's clock, as Unix time.", ms_to_seconds(now_ms))?;
    page.gauge(
        "flotilla_node_memory_limit_bytes",
        "Memory for which the node has sized its caches and queues.",
        report.budgets.get("memory-limit-bytes").copied().unwrap_or(0),
    )?;
    page.counter(
        "flotilla_node_dropped_log_lines_total",
        "Log lines that could not be written.",
        load(&crate::logging::DROPPED_LINES),
    )?;
    let certificates = [("node", report.certificate_expires_ms), ("ca", report.ca_expires_ms)].into_iter();
    page.gauges(
        "flotilla_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate expires.",
        certificates.filter_map(|(name, at_ms)| Some((label("certificate", name), ms_to_seconds(at_ms?)))),
    )?;
    let cached = context.topology.current();
    let groups = cached.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    page.gauge("flotilla_cluster_shards", "Shards of the cluster.", cached.registry.shards)?;
    page.gauge("flotilla_cluster_nodes", "Registered nodes.", cached.registry.nodes.len())?;
    page.gauge(
        "flotilla_cluster_groups",
        "Shard groups, including those that are leaving.",
        groups.filter(|group| group.gid != 0).count(),
    )?;
    encode_redundancy(page, &cached.registry)?;
    page.gauge("flotilla_cluster_config_number", "Latest config that this node knows.", cached.config.num)
}

fn encode_redundancy(page: &mut Page<'_>, registry: &Registry) -> fmt::Result {
    let weaknesses: Vec<_> = registry.groups.iter().filter_map(|group| registry.weakness(group)).collect();
    let too_small = weaknesses.iter().filter(|it| matches!(it, Weakness::UnderReplicated(_))).count();
    let in_one_zone = weaknesses.iter().filter(|it| matches!(it, Weakness::DependsOnZone(_))).count();
    page.gauges(
        "flotilla_cluster_groups_at_risk",
        "Groups, including the controller, that have too few replicas or whose quorum depends on one zone.",
        [
            (label("reason", "under_replicated"), too_small),
            (label("reason", "quorum_in_one_zone"), in_one_zone),
        ],
    )
}
