//! Plans Raft leader transfers that spread leaders evenly over the nodes.
//!
//! Each step takes the first of these that applies:
//!
//! 1. Move a leader off a drained node, or off a node that is slow for its group.
//! 2. Balance by count: move a leader if that brings the counts of the two nodes closer. The controller's
//!    leader counts half, so that no node leads two shard groups while another leads only the controller.
//! 3. Move leaders along the shortest chain of nodes that balances by count, or that balances by load: it
//!    leaves the counts as even as they are, and all its nodes more than an eighth below the load of the
//!    first. A chain may be a single transfer, or return to its first node. Longer ones are needed because,
//!    with more nodes than replicas, two nodes often share no group.
//!
//! A step by count strictly lowers the sum of squares of the nodes' leader counts. A step by load keeps that
//! sum and strictly lowers the highest load of its nodes. Neither gives a leader to a slow node. While loads
//! are constant, balancing therefore terminates and does not oscillate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::api::{GroupRecord, Registry};
use crate::registry::{is_drained, present_groups};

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

/// The nodes that leaders avoid.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Speeds {
    /// The gid and the node of each replica that is much slower than another of its group.
    pub slow: BTreeSet<(u64, u64)>,
    /// The nodes that were or may be slow. They get leaders only from drained nodes.
    pub backing_off: BTreeSet<u64>,
}

/// A possible transfer, and the load of its group.
type Candidate = (LeaderTransfer, u64);

/// A step by load must lower the first node's load by more than `1 / GAIN_DIVISOR`.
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
    speeds: &Speeds,
    can_lead: impl Fn(&GroupRecord, u64) -> bool,
    transfers_max: usize,
) -> Vec<LeaderTransfer> {
    let mut balancer = LeaderBalancer { registry, leaders: leaders.clone(), pinned, speeds, can_lead };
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
    speeds: &'a Speeds,
    can_lead: F,
}

impl<F: Fn(&GroupRecord, u64) -> bool> LeaderBalancer<'_, F> {
    /// Returns the transfers of the best next step.
    fn next_transfers(&self) -> Option<Vec<LeaderTransfer>> {
        let loads = NodeLoads::new(&self.leaders);
        let is_slow = |gid, node| self.speeds.slow.contains(&(gid, node));
        let avoidance =
            |it: &LeaderTransfer| (is_slow(it.gid, it.to), self.speeds.backing_off.contains(&it.to));
        let mut candidates: Vec<_> = self.candidates().collect();
        let is_allowed =
            |it: &LeaderTransfer| !self.pinned.contains(&it.gid) && avoidance(it) == (false, false);
        // A group whose load slows down any leader would circle for ever if it ignored the backoff.
        let evictions = candidates
            .iter()
            .map(|(transfer, _)| *transfer)
            .filter(|it| is_drained(self.registry, it.from) || (is_slow(it.gid, it.from) && is_allowed(it)));
        // The controller goes last, because its new leader waits again before it moves any other.
        let eviction = evictions.min_by_key(|it| {
            (!is_drained(self.registry, it.from), avoidance(it), it.gid == 0, loads.get(it.to), it.gid, it.to)
        });
        if let Some(eviction) = eviction {
            return Some(vec![eviction]);
        }
        candidates.retain(|(it, _)| is_allowed(it));
        let step = loads.transfer_by_count(&candidates).map(|candidate| vec![candidate]).or_else(|| {
            let graph = TransferGraph::new(&candidates);
            loads.chain_by_count(&graph).into_iter().chain(loads.chain_by_load(&graph)).min_by_key(Vec::len)
        });
        Some(step?.into_iter().map(|(transfer, _)| transfer).collect())
    }

    /// Returns every possible transfer.
    fn candidates(&self) -> impl Iterator<Item = Candidate> {
        let groups = present_groups(self.registry);
        groups.filter_map(|group| Some((group, *self.leaders.get(&group.gid)?))).flat_map(
            move |(group, leader)| {
                let nodes = group.replicas.iter().map(|replica| replica.node);
                let eligible = nodes.filter(move |node| {
                    *node != leader.node && !is_drained(self.registry, *node) && (self.can_lead)(group, *node)
                });
                let load = leader.load.unwrap_or_default();
                eligible.map(move |to| (LeaderTransfer { gid: group.gid, from: leader.node, to }, load))
            },
        )
    }
}

/// Returns what the leader of a group adds to its node's count.
fn weight(gid: u64) -> u64 {
    if gid == 0 { 1 } else { 2 }
}

/// The possible transfers from each node, the lightest first.
struct TransferGraph(BTreeMap<u64, Vec<Candidate>>);

impl TransferGraph {
    fn new(candidates: &[Candidate]) -> Self {
        let mut by_source = BTreeMap::<u64, Vec<Candidate>>::new();
        candidates.iter().for_each(|it| by_source.entry(it.0.from).or_default().push(*it));
        by_source.values_mut().for_each(|transfers| transfers.sort_by_key(|(_, load)| *load));
        Self(by_source)
    }

    /// Returns the shortest chain that begins with one of `firsts` and satisfies `is_goal`, by breadth-first
    /// search. Each node inside it gains one leader and loses another, which `can_exchange` must accept.
    fn shortest_chain(
        &self,
        firsts: &[Candidate],
        can_exchange: impl Fn(&Candidate, &Candidate) -> bool,
        is_goal: impl Fn(&[Candidate]) -> bool,
    ) -> Option<Vec<Candidate>> {
        let mut visited: BTreeSet<u64> = firsts.iter().map(|(transfer, _)| transfer.to).collect();
        let mut queue: VecDeque<_> = firsts.iter().map(|first| vec![*first]).collect();
        while let Some(chain) = queue.pop_front() {
            if is_goal(&chain) {
                return Some(chain);
            }
            let source = chain[0].0.from;
            let last = &chain[chain.len() - 1];
            // The controller's leader runs the transfers, so it is not part of a longer chain.
            if chain.len() == CHAIN_LENGTH_MAX || last.0.to == source || last.0.gid == 0 {
                continue;
            }
            for next in self.0.get(&last.0.to).into_iter().flatten() {
                if next.0.gid != 0
                    && can_exchange(last, next)
                    && (next.0.to == source || visited.insert(next.0.to))
                {
                    queue.push_back([&chain[..], &[*next]].concat());
                }
            }
        }
        None
    }
}

/// What the nodes lead.
struct NodeLoads {
    /// The leader count, by [`weight`], and the total leader load of each node.
    sums: BTreeMap<u64, (u64, u64)>,
    /// The nodes that lead a group whose load is unknown.
    unmeasured: BTreeSet<u64>,
}

impl NodeLoads {
    fn new(leaders: &BTreeMap<u64, GroupLeader>) -> Self {
        let mut sums = BTreeMap::new();
        for (gid, leader) in leaders {
            let sum: &mut (u64, u64) = sums.entry(leader.node).or_default();
            *sum = (sum.0 + weight(*gid), sum.1.saturating_add(leader.load.unwrap_or_default()));
        }
        let unmeasured = leaders.values().filter(|it| it.load.is_none()).map(|it| it.node).collect();
        Self { sums, unmeasured }
    }

    fn get(&self, node: u64) -> (u64, u64) {
        self.sums.get(&node).copied().unwrap_or_default()
    }

    /// Returns by how much the count of the chain's first node exceeds that of its last. The chain makes the
    /// counts more even if that is above the [`weight`] of its groups, and less even if it is below.
    fn count_gap(&self, chain: &[Candidate]) -> u64 {
        self.get(chain[0].0.from).0.saturating_sub(self.get(chain[chain.len() - 1].0.to).0)
    }

    /// Returns the transfer that evens out the counts the most, and among those the loads.
    fn transfer_by_count(&self, candidates: &[Candidate]) -> Option<Candidate> {
        let worthwhile = candidates.iter().copied().filter(|it| self.count_gap(&[*it]) > weight(it.0.gid));
        worthwhile.max_by_key(|&(transfer, load)| {
            let after = self.get(transfer.to).1.saturating_add(load.saturating_mul(2));
            let load_gap = self.get(transfer.from).1.abs_diff(after);
            // A transfer of the controller would delay the others.
            (
                transfer.gid != 0,
                self.count_gap(&[(transfer, load)]),
                Reverse((load_gap, transfer.gid, transfer.to)),
            )
        })
    }

    /// Returns the shortest chain that evens out the counts by relieving a node with the most leaders.
    fn chain_by_count(&self, graph: &TransferGraph) -> Option<Vec<Candidate>> {
        let highest = graph.0.keys().map(|node| self.get(*node).0).max()?;
        let fullest = graph.0.iter().filter(|(node, _)| self.get(**node).0 == highest);
        let firsts: Vec<_> =
            fullest.flat_map(|(_, transfers)| transfers).copied().filter(|it| it.0.gid != 0).collect();
        graph.shortest_chain(&firsts, |_, _| true, |chain| self.count_gap(chain) > weight(chain[0].0.gid))
    }

    /// Returns the shortest chain that balances by load. It prefers to relieve the busiest node, and then the
    /// lowest resulting load.
    fn chain_by_load(&self, graph: &TransferGraph) -> Option<Vec<Candidate>> {
        let chain_from = |first: &Candidate| {
            let source = first.0.from;
            let before = self.get(source).1;
            let limit = before - before / GAIN_DIVISOR;
            let can_exchange = |gained: &Candidate, lost: &Candidate| {
                self.get(gained.0.to).1.saturating_add(gained.1).saturating_sub(lost.1) < limit
            };
            let is_goal = |chain: &[Candidate]| {
                let is_cycle = chain[chain.len() - 1].0.to == source;
                (is_cycle || self.count_gap(chain) >= weight(first.0.gid))
                    && self.peak_after(chain).is_some_and(|peak| peak < limit)
            };
            graph.shortest_chain(&[*first], can_exchange, is_goal)
        };
        // A chain gains at most the load of its first group. Few groups of a node can exceed the required
        // gain.
        let firsts =
            graph.0.values().flatten().filter(|(it, load)| *load > self.get(it.from).1 / GAIN_DIVISOR);
        let rank = |chain: &Vec<Candidate>| {
            (chain.len(), Reverse(self.get(chain[0].0.from).1), self.peak_after(chain))
        };
        firsts.filter_map(chain_from).min_by_key(rank)
    }

    /// Returns the highest load of the chain's nodes after its transfers, or `None` if one is unmeasured.
    fn peak_after(&self, chain: &[Candidate]) -> Option<u64> {
        let mut after = BTreeMap::<u64, u64>::new();
        for &(transfer, load) in chain {
            let from = after.entry(transfer.from).or_insert(self.get(transfer.from).1);
            *from = from.saturating_sub(load);
            let to = after.entry(transfer.to).or_insert(self.get(transfer.to).1);
            *to = to.saturating_add(load);
        }
        let is_measured = after.keys().all(|node| !self.unmeasured.contains(node));
        after.into_values().max().filter(|_| is_measured)
    }
}
