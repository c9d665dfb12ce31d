//! Measures how throughput grows with the number of nodes, when the load and the data grow with it.
//!
//! All clusters run at the same time and take turns under load. On one host, the results mean something only
//! if each node is limited to the same share of the CPUs, which `scripts/bench.sh` does.

use serde::{Deserialize, Serialize};

use crate::bench::compare::{BenchTarget, ComparisonRow, summarize};
use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::run::ProgressCallback;
use crate::bench::target::Target;

/// The number of Rust clients that the callers share. Each has a connection to every node.
const RUST_CLIENTS: usize = 4;

/// A cluster and its load.
pub struct ScaledCluster {
    /// The number of nodes.
    pub nodes: usize,
    /// The result of [`scale_plan`].
    pub plan: BenchPlan,
    /// The cluster as a target of load.
    pub target: BenchTarget,
}

/// The results of [`measure_scaling`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ScalingResults {
    /// The number of nodes of each cluster.
    pub nodes: Vec<usize>,
    /// A row for each workload. It has one result per cluster, in the order of `nodes`.
    pub rows: Vec<ComparisonRow>,
}

/// Returns the plan that gives each of `nodes` nodes the clients and the keys of `per_node`.
pub fn scale_plan(per_node: &BenchPlan, target: Target, nodes: usize) -> BenchPlan {
    let clients = per_node.clients.saturating_mul(nodes);
    let connections = if target == Target::Flotilla { RUST_CLIENTS.min(clients) } else { nodes };
    BenchPlan { clients, connections, keys: per_node.keys.saturating_mul(nodes as u32), ..per_node.clone() }
}

/// Runs puts, transactions and gets on each of `clusters`, which must not be empty, `rounds` times.
///
/// # Errors
/// Returns the first error of [`BenchTarget::run`].
pub async fn measure_scaling(
    mut clusters: Vec<ScaledCluster>,
    rounds: usize,
    on_progress: ProgressCallback<'_>,
) -> Result<ScalingResults, BenchError> {
    let mut rows = Vec::new();
    for op in [Op::Put, Op::Txn, Op::Get] {
        let mut completed_rounds = Vec::new();
        for _ in 0..rounds {
            let mut round = Vec::new();
            for cluster in &mut clusters {
                cluster.plan.op = op;
                round.push(cluster.target.run(&cluster.plan, on_progress).await?);
            }
            completed_rounds.push(round);
        }
        rows.push(summarize(&clusters[0].plan, completed_rounds));
    }
    Ok(ScalingResults { nodes: clusters.iter().map(|cluster| cluster.nodes).collect(), rows })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_and_keys_grow_with_the_nodes() {
        let per_node = BenchPlan { clients: 64, keys: 1000, ..BenchPlan::default() };
        for (target, connections) in [(Target::Flotilla, 4), (Target::Etcd, 9)] {
            let plan = scale_plan(&per_node, target, 9);
            assert_eq!((plan.clients, plan.keys, plan.connections), (576, 9000, connections));
        }
    }
}
