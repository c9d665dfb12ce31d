//! Which links a partition cuts.

use std::collections::BTreeSet;

use flotilla_checker::history::NodeView;

use crate::net::{FIRST_CLIENT_HOST, HostId};
use crate::observe::{find_leader, replica_hosts};
use crate::plan::SimPlan;
use flotilla_env::Rng;

/// A partition to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Partition {
    /// Its name.
    pub kind: &'static str,
    /// The directed links that it cuts.
    pub links: Vec<(HostId, HostId)>,
    /// Those of them that are cut a moment earlier, if any: on which the answers to a leader's last entries travel. They stay on
    /// the way, and arrive when it no longer leads.
    pub early_links: Vec<(HostId, HostId)>,
}

impl Partition {
    /// How long it lasts, in milliseconds from and to. Where a leader is to be deposed and not to know it, long enough that the
    /// others elect one and their clients find it.
    pub fn duration_range_ms(&self, election_max_ms: u64) -> (u64, u64) {
        match self.kind {
            "two worlds" | "leader alone" | "leader speaks to nobody" => {
                (2 * election_max_ms, 2 * election_max_ms + 8_000)
            }
            _ => (100, 6_000),
        }
    }

    /// The nodes that it touches.
    pub fn nodes(&self) -> Vec<HostId> {
        let endpoints = self.links.iter().flat_map(|(from, to)| [*from, *to]);
        endpoints.filter(|host| *host < FIRST_CLIENT_HOST).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Draws a partition.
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
        1 => ("leader alone", both_ways(&[leader_node], &others(leader_node))),
        2 => {
            // One node reaches everybody, the two sides do not reach each other.
            let rest = others(nodes[0]);
            let middle = rest.len() / 2;
            ("bridge", both_ways(&rest[..middle], &rest[middle..]))
        }
        3 => ("ring", ring(&nodes)),
        4 => ("leader speaks to nobody", one_way(&[leader_node], &others(leader_node))),
        5 => ("nobody speaks to the leader", one_way(&others(leader_node), &[leader_node])),
        6 => {
            let other = rng.one_of(&gids);
            let (a, b) = (replica_hosts(views, gid), replica_hosts(views, other));
            let b: Vec<_> = b.into_iter().filter(|node| !a.contains(node)).collect();
            ("two groups apart", both_ways(&a, &b))
        }
        7 => {
            let isolated: Vec<_> = clients.iter().copied().filter(|_| rng.permille(500)).collect();
            ("clients from a leader", both_ways(&isolated, &[leader_node]))
        }
        8 => ("clients from everybody but one", both_ways(clients, &others(leader_node))),
        _ => {
            // The world falls into two: a leader goes on with some of its clients and learns nothing of its successor, to
            // whom the others write.
            let (mut leader_side, mut other_side): (Vec<HostId>, Vec<HostId>) =
                (vec![leader_node], others(leader_node));
            for client in clients {
                if rng.permille(500) { leader_side.push(*client) } else { other_side.push(*client) }
            }
            ("two worlds", both_ways(&leader_side, &other_side))
        }
    };
    let may_be_late = matches!(kind, "two worlds" | "leader alone");
    let late = may_be_late && (rng.permille(500) || plan.late_replies);
    let early_links = if late { one_way(&others(leader_node), &[leader_node]) } else { Vec::new() };
    Partition { kind, links, early_links }
}

fn one_way(from: &[HostId], to: &[HostId]) -> Vec<(HostId, HostId)> {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).collect()
}

fn both_ways(a: &[HostId], b: &[HostId]) -> Vec<(HostId, HostId)> {
    let mut links = one_way(a, b);
    links.extend(one_way(b, a));
    links
}

/// Everybody reaches only the two beside them.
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
