//! The shapes of load that Flotilla and its peers are compared under.

use crate::compare::{BenchTarget, ComparisonRow, compare_targets};
use crate::error::BenchError;
use crate::op::Op;
use crate::plan::BenchPlan;
use crate::run::ProgressCallback;

/// So many clients share a connection, unless each has its own: one HTTP/2 connection for hundreds of clients would be the
/// bottleneck of some peers.
const CLIENTS_PER_CONNECTION: usize = 16;

/// One shape of load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MatrixCell {
    /// What clients do.
    pub op: Op,
    /// How many.
    pub clients: usize,
    /// How many connections they share.
    pub connections: usize,
}

/// Several shapes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Matrix {
    /// In the order in which they are measured.
    pub cells: Vec<MatrixCell>,
}

impl Matrix {
    /// Every operation with every number of clients, and the largest number below 100 once more with a connection for each.
    pub fn new(ops: &[Op], clients: &[usize]) -> Self {
        let mut cells = Vec::new();
        for &op in ops {
            let shared =
                |&clients: &usize| MatrixCell { op, clients, connections: Self::connections(clients) };
            cells.extend(clients.iter().map(shared));
            let dedicated = clients.iter().copied().filter(|clients| (2..100).contains(clients)).max();
            cells.extend(dedicated.map(|clients| MatrixCell { op, clients, connections: clients }));
        }
        Self { cells }
    }

    /// How many connections so many clients share.
    pub fn connections(clients: usize) -> usize {
        clients.div_ceil(CLIENTS_PER_CONNECTION).max(1)
    }

    /// Measures all cells.
    pub async fn run(
        &self,
        targets: &mut [BenchTarget],
        plan: &BenchPlan,
        rounds: usize,
        on_progress: ProgressCallback<'_>,
        on_row: &mut dyn FnMut(&ComparisonRow),
    ) -> Result<Vec<ComparisonRow>, BenchError> {
        let mut rows = Vec::with_capacity(self.cells.len());
        for MatrixCell { op, clients, connections } in self.cells.iter().copied() {
            let plan = BenchPlan { op, clients, connections, ..plan.clone() };
            let result = compare_targets(targets, &plan, rounds, on_progress).await?;
            on_row(&result);
            rows.push(result);
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matrix_shares_connections_except_in_one_cell() {
        let matrix = Matrix::new(&[Op::Put], &[1, 16, 64, 256]);
        let shapes: Vec<_> = matrix.cells.iter().map(|cell| (cell.clients, cell.connections)).collect();
        assert_eq!(shapes, [(1, 1), (16, 1), (64, 4), (256, 16), (64, 64)]);
    }
}
