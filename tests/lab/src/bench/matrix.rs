//! The matrix of workloads and client counts on which targets are compared.

use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;

/// The default number of clients per connection. A single HTTP/2 connection for hundreds of clients would be
/// the bottleneck of some targets.
const CLIENTS_PER_CONNECTION: usize = 16;

/// Returns the plans of a matrix, in the order in which they run.
///
/// Combines every operation with every client count, using shared connections, and scans also with every
/// length in `scan_rows`. For puts and gets, the largest client count from 2 to 99 gets a second cell with
/// one connection per client.
pub fn cells(base: &BenchPlan, ops: &[Op], clients: &[usize], scan_rows: &[usize]) -> Vec<BenchPlan> {
    let mut cells = Vec::new();
    for &op in ops {
        let lengths = if op == Op::Scan { scan_rows } else { std::slice::from_ref(&base.scan_rows) };
        for &scan_rows in lengths {
            let cell =
                |clients, connections| BenchPlan { op, clients, connections, scan_rows, ..base.clone() };
            cells.extend(clients.iter().map(|&clients| cell(clients, default_connections(clients))));
            if matches!(op, Op::Put | Op::Get) {
                let dedicated = clients.iter().copied().filter(|clients| (2..100).contains(clients)).max();
                cells.extend(dedicated.map(|clients| cell(clients, clients)));
            }
        }
    }
    cells
}

/// Returns the default number of connections for `clients` clients.
pub fn default_connections(clients: usize) -> usize {
    clients.div_ceil(CLIENTS_PER_CONNECTION).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matrix_shares_connections_except_in_one_cell() {
        let matrix = cells(&BenchPlan::default(), &[Op::Put], &[1, 16, 64, 256], &[10, 100]);
        let shapes: Vec<_> = matrix.iter().map(|cell| (cell.clients, cell.connections)).collect();
        assert_eq!(shapes, [(1, 1), (16, 1), (64, 4), (256, 16), (64, 64)]);
    }

    #[test]
    fn only_scans_have_a_cell_for_each_length() {
        let matrix = cells(&BenchPlan::default(), &[Op::Mixed, Op::Scan], &[64], &[10, 100]);
        let lengths: Vec<_> = matrix.iter().map(|cell| (cell.op, cell.scan_rows)).collect();
        assert_eq!(lengths, [(Op::Mixed, 100), (Op::Scan, 10), (Op::Scan, 100)]);
    }
}
