//! The shapes of network partitions.

use std::collections::BTreeSet;

use flotilla_checker::history::NodeView;

use crate::net::{FIRST_CLIENT_HOST, HostId};
use crate::observe::{find_leader, replica_hosts};
use crate::plan::SimPlan;
use flotilla_env::Rng;

/// A set of links to block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Partition {
    /// The name of the shape.
    pub kind: &'static str,
    /// The directed links to block.
    pub links: Vec<(HostId, HostId)>,
    /// The links towards the leader, if they are to be blocked slightly earlier. The replies to the leader's
    /// last appends are then held back and arrive after it has been deposed.
    pub early_links: Vec<(HostId, HostId)>,
}

impl Partition {
    /// Returns the range of the partition's duration. A partition that should depose a leader without its
    /// knowledge lasts long enough for the other nodes to elect a new one and for clients to find it.
    pub fn duration_range_ms(&self, election_max_ms: u64) -> (u64, u64) {
        match self.kind {
            "leader isolated with clients" | "leader isolated" | "leader cannot send" => {
                (2 * election_max_ms, 2 * election_max_ms + 8_000)
            }
            _ => (100, 6_000),
        }
    }

    /// Returns the nodes at either end of a blocked link, excluding clients.
    pub fn nodes(&self) -> Vec<HostId> {
        let endpoints = self.links.iter().flat_map(|(from, to)| [*from, *to]);
        endpoints.filter(|host| *host < FIRST_CLIENT_HOST).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Draws a random partition.
pub fn random(rng: &Rng, views: &[NodeView], plan: &SimPlan, clients: &[HostId]) -> Partition {
    let mut nodes: Vec<HostId> = (1..=plan.nodes).collect();
    rng.shuffle(&mut nodes);
    let gids: Vec<u64> = (0..=plan.groups.len() as u64).collect();
    let gid = rng.one_of(&gids);
    let leader_node = find_leader(views, gid).map_or(nodes[0], |(node, _)| node);
    let others = |node: HostId| nodes.iter().copied().filter(move |other| *other != node).collect::<Vec<_>>();
    let (kind, links) = match rng.below(12) {
        0 => {
            let middle = nodes.len() / 2;
            ("halves", both_ways(&nodes[..middle], &nodes[middle..]))
        }
        1 => ("leader isolated", both_ways(&[leader_node], &others(leader_node))),
        2 => {
            // One node reaches both sides, which cannot reach each other.
            let rest = others(nodes[0]);
            let middle = rest.len() / 2;
            ("bridge", both_ways(&rest[..middle], &rest[middle..]))
        }
        3 => ("ring", ring(&nodes)),
        4 => ("leader cannot send", one_way(&[leader_node], &others(leader_node))),
        5 => ("leader cannot receive", one_way(&others(leader_node), &[leader_node])),
        6 => {
            let other = rng.one_of(&gids);
            let a = replica_hosts(views, gid);
            let b = replica_hosts(views, other);
            let b: Vec<_> = b.into_iter().filter(|node| !a.contains(node)).collect();
            ("between two groups", both_ways(&a, &b))
        }
        7 => {
            let isolated: Vec<_> = clients.iter().copied().filter(|_| rng.permille(500)).collect();
            ("clients cannot reach a leader", both_ways(&isolated, &[leader_node]))
        }
        8 => ("clients reach only a leader", both_ways(clients, &others(leader_node))),
        _ => {
            // The old leader keeps some clients and does not learn of its successor, to which the other
            // clients write.
            let mut leader_side: Vec<HostId> = vec![leader_node];
            let mut other_side: Vec<HostId> = others(leader_node);
            for client in clients {
                if rng.permille(500) { leader_side.push(*client) } else { other_side.push(*client) }
            }
            ("leader isolated with clients", both_ways(&leader_side, &other_side))
        }
    };
    let may_be_late = matches!(kind, "leader isolated with clients" | "leader isolated");
    let late = may_be_late && (rng.permille(500) || plan.late_replies);
    let early_links = if late { one_way(&others(leader_node), &[leader_node]) } else { Vec::new() };
    Partition { kind, links, early_links }
}

/// Draws the link from `a` to `b`, the reverse link, or both.
pub fn random_directions(rng: &Rng, a: HostId, b: HostId) -> Vec<(HostId, HostId)> {
    match rng.below(4) {
        0 => vec![(a, b)],
        1 => vec![(b, a)],
        _ => vec![(a, b), (b, a)],
    }
}

fn one_way(from: &[HostId], to: &[HostId]) -> Vec<(HostId, HostId)> {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).collect()
}

fn both_ways(a: &[HostId], b: &[HostId]) -> Vec<(HostId, HostId)> {
    let mut links = one_way(a, b);
    links.extend(one_way(b, a));
    links
}

/// Returns the links to block so that each node reaches only its two neighbours.
fn ring(nodes: &[HostId]) -> Vec<(HostId, HostId)> {
    let count = nodes.len();
    let is_adjacent = |a: usize, b: usize| (a + 1) % count == b || (b + 1) % count == a;
    let pairs = (0..count).flat_map(|a| (0..count).map(move |b| (a, b)));
    let blocked = pairs.filter(|(a, b)| a != b && !is_adjacent(*a, *b));
    blocked.map(|(a, b)| (nodes[a], nodes[b])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_blocks_non_adjacent_nodes() {
        let links = ring(&[1, 2, 3, 4, 5]);
        assert_eq!(links.len(), 10);
        assert!(links.contains(&(1, 3)) && !links.contains(&(1, 2)) && !links.contains(&(1, 5)));
        assert!(ring(&[1, 2, 3]).is_empty());
    }

    #[test]
    fn both_ways_blocks_each_direction() {
        let mut links = both_ways(&[1], &[2, 3]);
        links.sort_unstable();
        assert_eq!(links, [(1, 2), (1, 3), (2, 1), (3, 1)]);
    }
}
