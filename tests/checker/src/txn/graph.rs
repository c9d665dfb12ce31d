//! The dependency graph of committed transactions, and the search for a short cycle in it.
//!
//! A transaction depends on every transaction that returned before it was called. To keep the number of these
//! edges linear, each return time is an extra node, and those nodes form a chain.

use std::collections::VecDeque;

use super::index::TxnIndex;
use crate::history::ByteString;

/// The most transactions of a cycle from which a shorter cycle is sought.
const SEARCH_STARTS_MAX: usize = 16;

/// The reason why one transaction must precede another.
#[derive(Clone, Copy, Debug)]
pub(super) enum Dependency<'a> {
    /// The second appended to the key after the first.
    WriteWrite(&'a ByteString),
    /// The second read the first one's append to the key.
    WriteRead(&'a ByteString),
    /// The first read the key without the second one's append.
    ReadWrite(&'a ByteString),
    /// The first returned before the second was called.
    RealTime,
    /// The first was sent before the second in one pipeline.
    ProgramOrder,
}

/// A transaction of a cycle, and the reason why it precedes the next one.
pub(super) type CycleStep<'a> = (usize, Dependency<'a>);

pub(super) struct DependencyGraph<'a> {
    /// The outgoing edges of each node. The transactions come first, and then the return times.
    edges: Vec<Vec<(usize, Dependency<'a>)>>,
    txns: usize,
}

impl<'a> DependencyGraph<'a> {
    /// Creates a graph with the real-time and program-order edges between the committed transactions.
    pub fn new(index: &TxnIndex<'_>) -> Self {
        let returns = index.committed().filter_map(|(txn, entry)| Some((entry.txn.returned_ns?, txn)));
        let mut returns: Vec<(u64, usize)> = returns.collect();
        returns.sort_unstable();
        let txns = index.txns.len();
        let mut graph = Self { edges: vec![Vec::new(); txns + returns.len()], txns };
        for (node, (_, txn)) in (txns..).zip(&returns) {
            graph.add(*txn, node, Dependency::RealTime);
            if node > txns {
                graph.add(node - 1, node, Dependency::RealTime);
            }
        }
        for (txn, entry) in index.committed() {
            let earlier = returns.partition_point(|(returned_ns, _)| *returned_ns < entry.txn.called_ns);
            if earlier > 0 {
                graph.add(txns + earlier - 1, txn, Dependency::RealTime);
            }
        }
        for pipeline in &index.pipelines {
            let committed = pipeline.iter().copied().filter(|txn| index.txns[*txn].visible_ns.is_some());
            for (earlier, later) in committed.clone().zip(committed.skip(1)) {
                graph.add(earlier, later, Dependency::ProgramOrder);
            }
        }
        graph
    }

    /// Adds an edge, unless it leads from a transaction to itself.
    pub fn add(&mut self, from: usize, to: usize, dependency: Dependency<'a>) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    /// Returns a cycle with few transactions, or `None` if the graph has no cycle.
    pub fn short_cycle(&self) -> Option<Vec<CycleStep<'a>>> {
        let starts = self.any_cycle()?.into_iter().filter(|node| *node < self.txns).take(SEARCH_STARTS_MAX);
        starts.filter_map(|start| self.shortest_cycle_through(start)).min_by_key(Vec::len)
    }

    /// Returns the nodes of a cycle, by depth-first search.
    fn any_cycle(&self) -> Option<Vec<usize>> {
        let mut is_visited = vec![false; self.edges.len()];
        let mut is_on_path = vec![false; self.edges.len()];
        for root in 0..self.edges.len() {
            if std::mem::replace(&mut is_visited[root], true) {
                continue;
            }
            let mut path = vec![(root, self.edges[root].iter())];
            while let Some((node, edges)) = path.last_mut() {
                is_on_path[*node] = true;
                match edges.next() {
                    Some(&(next, _)) if is_on_path[next] => {
                        return Some(
                            path.iter().map(|(node, _)| *node).skip_while(|node| *node != next).collect(),
                        );
                    }
                    Some(&(next, _)) if !is_visited[next] => {
                        is_visited[next] = true;
                        path.push((next, self.edges[next].iter()));
                    }
                    Some(_) => {}
                    None => {
                        is_on_path[*node] = false;
                        path.pop();
                    }
                }
            }
        }
        None
    }

    /// Searches breadth first. The nodes of return times do not count toward the length.
    fn shortest_cycle_through(&self, start: usize) -> Option<Vec<CycleStep<'a>>> {
        let mut reached_from: Vec<Option<CycleStep<'a>>> = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while reached_from[start].is_none() {
            let node = queue.pop_front()?;
            for &(next, dependency) in &self.edges[node] {
                if reached_from[next].is_none() {
                    reached_from[next] = Some((node, dependency));
                    if next < self.txns { queue.push_back(next) } else { queue.push_front(next) }
                }
            }
        }
        let predecessor = |(node, _): &CycleStep<'a>| reached_from[*node].filter(|_| *node != start);
        let backwards = std::iter::successors(reached_from[start], predecessor);
        let mut cycle: Vec<_> = backwards.filter(|(node, _)| *node < self.txns).collect();
        cycle.reverse();
        Some(cycle)
    }
}
