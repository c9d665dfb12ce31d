//! Finds broken links: pairs of running nodes that reach each other only through a third one.

use std::collections::BTreeMap;

use flotilla_proto::format;

use crate::health::groups::{Groups, Statuses};
use crate::health::{ClusterView, Problem, ProblemKind};

/// Returns whether both nodes respond, and either reports their link as broken.
pub(super) fn is_broken(statuses: &Statuses, node: u64, peer: u64) -> bool {
    statuses.get(&node).zip(statuses.get(&peer)).is_some_and(|(first, second)| {
        first.broken_links_ms.contains_key(&peer) || second.broken_links_ms.contains_key(&node)
    })
}

/// Returns one problem for each node that has broken links to nodes with higher ids.
pub(super) fn problems(view: &ClusterView, groups: &Groups, statuses: &Statuses) -> Vec<Problem> {
    let mut links: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
    for (&node, status) in statuses {
        for (&peer, &age_ms) in status.broken_links_ms.iter().filter(|(peer, _)| statuses.contains_key(*peer))
        {
            let oldest_ms = links.entry(node.min(peer)).or_default().entry(node.max(peer)).or_default();
            *oldest_ms = age_ms.max(*oldest_ms);
        }
    }
    let problem = |(node, peers): (u64, BTreeMap<u64, u64>)| {
        let records = groups.values().filter_map(|group| group.record);
        let affected =
            records.filter(|it| it.has_replica_on(node) && peers.keys().any(|peer| it.has_replica_on(*peer)));
        let gids: Vec<u64> = affected.map(|record| record.gid).collect();
        let risk = match gids.is_empty() {
            true => String::new(),
            false => {
                format!(", but {} may not survive the loss of a node", format::groups(gids.iter().copied()))
            }
        };
        let link = format::broken_links(node, peers.keys().copied());
        let problem = Problem::new(
            ProblemKind::PeerUnreachable,
            format!("{link}; other nodes relay their calls{risk}"),
            "repair the network or the firewall between their peer addresses, which `flotilla ctl nodes` lists",
        );
        let ends = peers.keys().copied().chain([node]);
        problem.on_nodes(ends).in_groups(gids).aged(view.now_ms, peers.values().copied().max())
    };
    links.into_iter().map(problem).collect()
}
