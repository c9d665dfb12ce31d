//! Plans Raft leader transfers that spread leaders evenly over the nodes.
//!
//! Each step takes the first of these that applies:
//!
//! 1. Move a leader off a drained node.
//! 2. Balance by count: move a leader to a node that leads at least two groups fewer.
//! 3. Balance by load: move a leader to a node that leads exactly one group fewer, if that lowers the higher
//!    load of the two nodes by more than an eighth.
//! 4. Swap two leaders between two nodes, under the same condition on load.
//! 5. Move leaders along a chain of nodes, from the one with the most leaders to one that meets the condition
//!    of step 2 or 3. With more nodes than replicas, the two often share no group.
//!
//! A step by count strictly lowers the sum of squares of the nodes' leader counts. A step by load keeps that
//! sum and strictly lowers the highest load of its nodes. While loads are constant, balancing therefore
//! terminates and does not oscillate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::api::{GroupRecord, GroupState, Registry};

/// The current leader of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupLeader {
    /// The node that hosts the leader.
    pub node: u64,
    /// The load of leading the group, in any unit that all groups share. `None` means not measured yet, and
    /// excludes the node from balancing by load.
    pub load: Option<u64>,
}

/// A planned transfer of one group's leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderTransfer {
    /// The group whose leadership moves.
    pub gid: u64,
    /// The node of the current leader.
    pub from: u64,
    /// The node of the new leader.
    pub to: u64,
}

/// A transfer by load must lower the source node's load by more than `1 / GAIN_DIVISOR`.
const GAIN_DIVISOR: u64 = 8;
/// The most transfers in a chain. They run concurrently.
const CHAIN_LENGTH_MAX: usize = 4;

/// Returns up to `transfers_max` transfers that improve the leader balance, best first. Each is for a
/// different group, so they can run concurrently.
///
/// `leaders` is keyed by gid. `can_lead` returns whether a node could lead a group now, that is, whether it
/// is alive and its replica has caught up. `pinned` lists the groups whose leaders must stay where they are,
/// unless their node is drained.
pub fn plan_transfers(
    registry: &Registry,
    leaders: &BTreeMap<u64, GroupLeader>,
    pinned: &BTreeSet<u64>,
    can_lead: impl Fn(&GroupRecord, u64) -> bool,
    transfers_max: usize,
) -> Vec<LeaderTransfer> {
    let mut balancer = LeaderBalancer { registry, leaders: leaders.clone(), pinned, can_lead };
    let mut transfers: Vec<LeaderTransfer> = Vec::new();
    while transfers.len() < transfers_max
        && let Some(next) =
            balancer.next_transfers().filter(|next| transfers.len() + next.len() <= transfers_max)
        && next.iter().all(|transfer| transfers.iter().all(|earlier| earlier.gid != transfer.gid))
    {
        for transfer in next {
            balancer.leaders.entry(transfer.gid).and_modify(|leader| leader.node = transfer.to);
            transfers.push(transfer);
        }
    }
    transfers
}

struct LeaderBalancer<'a, F> {
    registry: &'a Registry,
    leaders: BTreeMap<u64, GroupLeader>,
    pinned: &'a BTreeSet<u64>,
    can_lead: F,
}

impl<F: Fn(&GroupRecord, u64) -> bool> LeaderBalancer<'_, F> {
    /// Returns the best next step: one transfer, two that swap leaders between two nodes, or a chain.
    fn next_transfers(&self) -> Option<Vec<LeaderTransfer>> {
        let loads = self.node_loads();
        let candidates: Vec<_> = self.candidates().collect();
        let off_drained = candidates.iter().filter(|(transfer, _)| self.is_drained(transfer.from));
        let off_drained =
            off_drained.min_by_key(|(transfer, _)| (loads.get(transfer.to), transfer.gid, transfer.to));
        let movable = || candidates.iter().filter(|(transfer, _)| !self.pinned.contains(&transfer.gid));
        let by_count = || {
            let gain = |transfer: &LeaderTransfer| {
                loads.get(transfer.from).0.saturating_sub(loads.get(transfer.to).0)
            };
            let worthwhile = movable().filter(|(transfer, _)| gain(transfer) >= 2);
            worthwhile.max_by_key(|(transfer, load)| {
                let after = loads.get(transfer.to).1.saturating_add(load.saturating_mul(2));
                let after = loads.get(transfer.from).1.abs_diff(after);
                (gain(transfer), std::cmp::Reverse((after, transfer.gid, transfer.to)))
            })
        };
        let unmeasured: BTreeSet<u64> =
            self.leaders.values().filter(|leader| leader.load.is_none()).map(|leader| leader.node).collect();
        let measured = || {
            movable().filter(|(transfer, _)| {
                !unmeasured.contains(&transfer.from) && !unmeasured.contains(&transfer.to)
            })
        };
        let by_load = || {
            let keeps_counts_even =
                |transfer: &LeaderTransfer| loads.get(transfer.from).0 == loads.get(transfer.to).0 + 1;
            let worthwhile = measured().filter(|(transfer, load)| {
                keeps_counts_even(transfer) && loads.is_improvement(transfer, *load)
            });
            worthwhile
                .min_by_key(|(transfer, load)| (loads.peak_after(transfer, *load), transfer.gid, transfer.to))
        };
        let single = off_drained.or_else(by_count).or_else(by_load).map(|(transfer, _)| vec![*transfer]);
        single
            .or_else(|| loads.best_swap(measured()).map(Vec::from))
            .or_else(|| loads.shortest_chain(movable(), &unmeasured))
    }

    /// Returns every possible transfer, each with the load of its group.
    fn candidates(&self) -> impl Iterator<Item = (LeaderTransfer, u64)> {
        let groups = self.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        groups.filter_map(|group| Some((group, *self.leaders.get(&group.gid)?))).flat_map(
            move |(group, leader)| {
                let nodes = group.replicas.iter().map(|replica| replica.node);
                let eligible = nodes.filter(move |node| {
                    *node != leader.node && !self.is_drained(*node) && (self.can_lead)(group, *node)
                });
                let load = leader.load.unwrap_or_default();
                eligible.map(move |to| (LeaderTransfer { gid: group.gid, from: leader.node, to }, load))
            },
        )
    }

    fn is_drained(&self, node: u64) -> bool {
        self.registry.node(node).is_some_and(|record| record.drained)
    }

    fn node_loads(&self) -> NodeLoads {
        let mut loads = BTreeMap::new();
        for leader in self.leaders.values() {
            let sum: &mut (u64, u64) = loads.entry(leader.node).or_default();
            *sum = (sum.0 + 1, sum.1.saturating_add(leader.load.unwrap_or_default()));
        }
        NodeLoads(loads)
    }
}

/// The leader count and the total leader load of each node.
struct NodeLoads(BTreeMap<u64, (u64, u64)>);

impl NodeLoads {
    fn get(&self, node: u64) -> (u64, u64) {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Returns the higher load of the two nodes after `transfer` has moved `load`.
    fn peak_after(&self, transfer: &LeaderTransfer, load: u64) -> u64 {
        let from = self.get(transfer.from).1;
        let to = self.get(transfer.to).1;
        from.saturating_sub(load).max(to.saturating_add(load))
    }

    /// Returns whether moving `load` leaves both nodes below the source's current load by the required
    /// margin.
    fn is_improvement(&self, transfer: &LeaderTransfer, load: u64) -> bool {
        let from = self.get(transfer.from).1;
        self.peak_after(transfer, load).saturating_add(from / GAIN_DIVISOR) < from
    }

    /// Returns the shortest chain of transfers that relieves the node with the most leaders, by breadth-first
    /// search. Each node inside the chain gains one leader and loses another.
    fn shortest_chain<'o>(
        &self,
        candidates: impl Iterator<Item = &'o (LeaderTransfer, u64)>,
        unmeasured: &BTreeSet<u64>,
    ) -> Option<Vec<LeaderTransfer>> {
        let mut by_source: BTreeMap<u64, Vec<(LeaderTransfer, u64)>> = BTreeMap::new();
        // The controller's leader runs the transfers, so it is not part of a chain.
        for candidate in candidates.filter(|(transfer, _)| transfer.gid != 0) {
            by_source.entry(candidate.0.from).or_default().push(*candidate);
        }
        let source = by_source.keys().copied().max_by_key(|node| self.get(*node))?;
        let mut visited = BTreeSet::from([source]);
        let mut queue = VecDeque::from([(source, Vec::<(LeaderTransfer, u64)>::new())]);
        while let Some((node, prefix)) = queue.pop_front() {
            for &(transfer, load) in by_source.get(&node).into_iter().flatten() {
                if !visited.insert(transfer.to) {
                    continue;
                }
                let mut chain = prefix.clone();
                chain.push((transfer, load));
                let gain = self.get(source).0.saturating_sub(self.get(transfer.to).0);
                if gain >= 2 || (gain == 1 && self.chain_lowers_load(&chain, unmeasured)) {
                    return Some(chain.into_iter().map(|(transfer, _)| transfer).collect());
                }
                if chain.len() < CHAIN_LENGTH_MAX {
                    queue.push_back((transfer.to, chain));
                }
            }
        }
        None
    }

    /// Returns whether `chain` leaves all its nodes below the current load of the first,
    /// by the required margin.
    fn chain_lowers_load(&self, chain: &[(LeaderTransfer, u64)], unmeasured: &BTreeSet<u64>) -> bool {
        let mut after = BTreeMap::<u64, u64>::new();
        for &(transfer, load) in chain {
            let from = after.entry(transfer.from).or_insert(self.get(transfer.from).1);
            *from = from.saturating_sub(load);
            after.insert(transfer.to, self.get(transfer.to).1.saturating_add(load));
        }
        let before = self.get(chain[0].0.from).1;
        let limit = before - before / GAIN_DIVISOR;
        after.iter().all(|(node, load)| *load < limit && !unmeasured.contains(node))
    }

    /// Returns the pair of opposite transfers with the lowest resulting peak load, among those that are an
    /// improvement together.
    fn best_swap<'o>(
        &self,
        candidates: impl Iterator<Item = &'o (LeaderTransfer, u64)>,
    ) -> Option<[LeaderTransfer; 2]> {
        let mut by_direction: BTreeMap<(u64, u64), Vec<(LeaderTransfer, u64)>> = BTreeMap::new();
        candidates.for_each(|candidate| {
            by_direction.entry((candidate.0.from, candidate.0.to)).or_default().push(*candidate)
        });
        // A swap gains at most the load of the heavier group. Few groups of a node can exceed the required
        // gain, so this keeps the search linear.
        let can_gain =
            |(forward, heavy): &&(LeaderTransfer, u64)| *heavy > self.get(forward.from).1 / GAIN_DIVISOR;
        let pairs = by_direction.values().flatten().filter(can_gain).flat_map(|(forward, heavy)| {
            let back = by_direction.get(&(forward.to, forward.from)).into_iter().flatten();
            back.map(|(back, light)| ([*forward, *back], heavy.saturating_sub(*light)))
        });
        let worthwhile = pairs.filter(|([forward, _], load)| self.is_improvement(forward, *load));
        let best = worthwhile
            .min_by_key(|([forward, back], load)| (self.peak_after(forward, *load), forward.gid, back.gid));
        best.map(|(pair, _)| pair)
    }
}
