//! Which links a partition cuts.

use std::collections::BTreeSet;

use flotilla_checker::history::View;

use crate::net::{CLIENTS, MachineId};
use crate::observe::{hosts, leader};
use crate::plan::Plan;
use flotilla_env::Rng;

/// A partition to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// Its name.
    pub kind: &'static str,
    /// The directed links that it cuts.
    pub links: Vec<(MachineId, MachineId)>,
    /// Those of them that are cut a moment earlier, if any: on which the answers to a leader's last entries travel. They stay on
    /// the way, and arrive when it no longer leads.
    pub first: Vec<(MachineId, MachineId)>,
}

impl Cut {
    /// How long it lasts, in milliseconds from and to. Where a leader is to be deposed and not to know it, long enough that the
    /// others elect one and their clients find it.
    pub fn lasts_ms(&self, election_max_ms: u64) -> (u64, u64) {
        match self.kind {
            "two worlds" | "leader alone" | "leader speaks to nobody" => {
                (2 * election_max_ms, 2 * election_max_ms + 8_000)
            }
            _ => (100, 6_000),
        }
    }

    /// The nodes that it touches.
    pub fn nodes(&self) -> Vec<MachineId> {
        let ends = self.links.iter().flat_map(|(from, to)| [*from, *to]);
        ends.filter(|machine| *machine < CLIENTS).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Draws a partition.
pub fn draw(rng: &Rng, views: &[View], plan: &Plan, clients: &[MachineId]) -> Cut {
    let mut nodes: Vec<MachineId> = (1..=plan.nodes).collect();
    rng.shuffle(&mut nodes);
    let gids: Vec<u64> = (0..=plan.groups.len() as u64).collect();
    let gid = rng.of(&gids);
    let lead = leader(views, gid).map_or(nodes[0], |(node, _)| node);
    let others =
        |node: MachineId| nodes.iter().copied().filter(move |other| *other != node).collect::<Vec<_>>();
    let (kind, links) = match rng.below(12) {
        0 => {
            let middle = nodes.len() / 2;
            ("halves", both(&nodes[..middle], &nodes[middle..]))
        }
        1 => ("leader alone", both(&[lead], &others(lead))),
        2 => {
            // One node reaches everybody, the two sides do not reach each other.
            let rest = others(nodes[0]);
            let middle = rest.len() / 2;
            ("bridge", both(&rest[..middle], &rest[middle..]))
        }
        3 => ("ring", ring(&nodes)),
        4 => ("leader speaks to nobody", one_way(&[lead], &others(lead))),
        5 => ("nobody speaks to the leader", one_way(&others(lead), &[lead])),
        6 => {
            let other = rng.of(&gids);
            let (one, two) = (hosts(views, gid), hosts(views, other));
            let two: Vec<_> = two.into_iter().filter(|node| !one.contains(node)).collect();
            ("two groups apart", both(&one, &two))
        }
        7 => {
            let some: Vec<_> = clients.iter().copied().filter(|_| rng.permille(500)).collect();
            ("clients from a leader", both(&some, &[lead]))
        }
        8 => ("clients from everybody but one", both(clients, &others(lead))),
        _ => {
            // The world falls into two: a leader goes on with some of its clients and learns nothing of its successor, to
            // whom the others write.
            let (mut here, mut there): (Vec<MachineId>, Vec<MachineId>) = (vec![lead], others(lead));
            for client in clients {
                if rng.permille(500) { here.push(*client) } else { there.push(*client) }
            }
            ("two worlds", both(&here, &there))
        }
    };
    let may_be_late = matches!(kind, "two worlds" | "leader alone");
    let late = may_be_late && (rng.permille(500) || plan.late_answers);
    let first = if late { one_way(&others(lead), &[lead]) } else { Vec::new() };
    Cut { kind, links, first }
}

fn one_way(from: &[MachineId], to: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).collect()
}

fn both(one: &[MachineId], other: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    let mut links = one_way(one, other);
    links.extend(one_way(other, one));
    links
}

/// Everybody reaches only the two beside them.
fn ring(nodes: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    let count = nodes.len();
    let near = |one: usize, other: usize| (one + 1) % count == other || (other + 1) % count == one;
    let pairs = (0..count).flat_map(|one| (0..count).map(move |other| (one, other)));
    let cut = pairs.filter(|(one, other)| one != other && !near(*one, *other));
    cut.map(|(one, other)| (nodes[one], nodes[other])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_of_five_cuts_who_is_not_beside() {
        let links = ring(&[1, 2, 3, 4, 5]);
        assert_eq!(links.len(), 10);
        assert!(links.contains(&(1, 3)) && !links.contains(&(1, 2)) && !links.contains(&(1, 5)));
        assert!(ring(&[1, 2, 3]).is_empty());
    }

    #[test]
    fn both_cuts_each_pair_in_both_directions() {
        let mut links = both(&[1], &[2, 3]);
        links.sort_unstable();
        assert_eq!(links, [(1, 2), (1, 3), (2, 1), (3, 1)]);
    }
}
