//! The matrix of workloads and client counts on which targets are compared.

use crate::bench::compare::{BenchTarget, ComparisonRow, compare_targets};
use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::run::ProgressCallback;

/// The default number of clients per connection. A single HTTP/2 connection for hundreds of clients would be
/// the bottleneck of some targets.
const CLIENTS_PER_CONNECTION: usize = 16;

/// One combination of workload and concurrency.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MatrixCell {
    /// The workload.
    pub op: Op,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of connections that the clients share.
    pub connections: usize,
    /// The number of rows per scan, if the workload is [`Op::Scan`].
    pub scan_rows: Option<usize>,
}

impl MatrixCell {
    /// Returns `base` with this cell's workload and concurrency.
    pub fn plan(self, base: &BenchPlan) -> BenchPlan {
        let Self { op, clients, connections, scan_rows } = self;
        BenchPlan { op, clients, connections, scan_rows: scan_rows.unwrap_or(base.scan_rows), ..base.clone() }
    }
}

/// A list of load configurations to measure.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Matrix {
    /// The configurations, in the order in which they run.
    pub cells: Vec<MatrixCell>,
}

impl Matrix {
    /// Combines every operation with every client count, using shared connections, and scans also with every
    /// length in `scan_rows`. For puts and gets, the largest client count from 2 to 99 gets a second cell
    /// with one connection per client.
    pub fn new(ops: &[Op], clients: &[usize], scan_rows: &[usize]) -> Self {
        let mut cells = Vec::new();
        for &op in ops {
            let lengths =
                if op == Op::Scan { scan_rows.iter().copied().map(Some).collect() } else { vec![None] };
            for scan_rows in lengths {
                let cell = |clients, connections| MatrixCell { op, clients, connections, scan_rows };
                cells.extend(clients.iter().map(|&clients| cell(clients, Self::connections(clients))));
                if matches!(op, Op::Put | Op::Get) {
                    let dedicated =
                        clients.iter().copied().filter(|clients| (2..100).contains(clients)).max();
                    cells.extend(dedicated.map(|clients| cell(clients, clients)));
                }
            }
        }
        Self { cells }
    }

    /// Returns the default number of connections for `clients` clients.
    pub fn connections(clients: usize) -> usize {
        clients.div_ceil(CLIENTS_PER_CONNECTION).max(1)
    }

    /// Compares the targets on every cell, calling `on_row` as each cell finishes.
    ///
    /// # Errors
    /// Returns the first error of [`compare_targets`].
    pub async fn run(
        &self,
        targets: &mut [BenchTarget],
        plan: &BenchPlan,
        rounds: usize,
        on_progress: ProgressCallback<'_>,
        on_row: &mut dyn FnMut(&ComparisonRow),
    ) -> Result<Vec<ComparisonRow>, BenchError> {
        let mut rows = Vec::with_capacity(self.cells.len());
        for cell in &self.cells {
            let result = compare_targets(targets, &cell.plan(plan), rounds, on_progress).await?;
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
        let matrix = Matrix::new(&[Op::Put], &[1, 16, 64, 256], &[10, 100]);
        let shapes: Vec<_> = matrix.cells.iter().map(|cell| (cell.clients, cell.connections)).collect();
        assert_eq!(shapes, [(1, 1), (16, 1), (64, 4), (256, 16), (64, 64)]);
    }

    #[test]
    fn only_scans_have_a_cell_for_each_length() {
        let matrix = Matrix::new(&[Op::Mixed, Op::Scan], &[64], &[10, 100]);
        let lengths: Vec<_> = matrix.cells.iter().map(|cell| cell.scan_rows).collect();
        assert_eq!(lengths, [None, Some(10), Some(100)]);
    }
}
