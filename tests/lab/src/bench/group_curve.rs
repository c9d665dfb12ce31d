//! Measures how the cost of a cluster grows with its number of groups, when it is idle and under load.
//!
//! All clusters run at the same time and take turns under load, so a slow period of the host affects both
//! sides of a ratio. The clusters that wait for their turn use the CPU that [`IdleCost`] reports.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::bench::compare::{BenchTarget, ComparisonRow, compare_targets};
use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::processes::Processes;
use crate::bench::run::ProgressCallback;

/// A Flotilla cluster on this host.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    /// The number of groups.
    pub groups: u32,
    /// The number of shards.
    pub shards: u32,
    /// The process and the directory of each node.
    pub nodes: Vec<(Processes, PathBuf)>,
    /// The cluster as a target of load.
    pub target: BenchTarget,
}

/// The resources that an empty cluster uses without clients.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct IdleCost {
    /// The number of groups.
    pub groups: u32,
    /// The number of shards.
    pub shards: u32,
    /// The CPU usage of all nodes together, in percent of one core.
    pub cpu_percent: f64,
    /// The largest resident memory of any node.
    pub resident_bytes: u64,
    /// The largest disk usage of any node, including preallocated space.
    pub disk_bytes: u64,
}

/// The results of [`measure_group_curve`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GroupCurve {
    /// The length of the idle measurement.
    pub idle_seconds: f64,
    /// The idle cost of each cluster.
    pub idle: Vec<IdleCost>,
    /// The puts and the gets. Each row has one result per cluster, in the order of `idle`.
    pub rows: Vec<ComparisonRow>,
}

/// Measures `clusters` without load for `idle_time`, and then runs `plan` on them with puts and with gets.
///
/// # Errors
/// Returns the first error of [`compare_targets`].
pub async fn measure_group_curve(
    clusters: Vec<LocalCluster>,
    idle_time: Duration,
    plan: &BenchPlan,
    rounds: usize,
    on_progress: ProgressCallback<'_>,
) -> Result<GroupCurve, BenchError> {
    let started = Instant::now();
    let before = clusters.iter().map(LocalCluster::cpu).collect::<Vec<_>>();
    tokio::time::sleep(idle_time).await;
    let after: Vec<_> = clusters.iter().map(LocalCluster::cpu).collect();
    let idle_seconds = started.elapsed().as_secs_f64();
    let cpu_percent = |index: usize| after[index].saturating_sub(before[index]).as_secs_f64() * 100.0;
    let costs = clusters.iter().enumerate();
    let idle = costs.map(|(index, cluster)| cluster.idle_cost(cpu_percent(index) / idle_seconds)).collect();
    let mut targets: Vec<_> = clusters.into_iter().map(|cluster| cluster.target).collect();
    let mut rows = Vec::new();
    for op in [Op::Put, Op::Get] {
        let plan = BenchPlan { op, ..plan.clone() };
        rows.push(compare_targets(&mut targets, &plan, rounds, on_progress).await?);
    }
    Ok(GroupCurve { idle_seconds, idle, rows })
}

impl LocalCluster {
    fn cpu(&self) -> Duration {
        self.nodes.iter().map(|(process, _)| process.usage().cpu).sum()
    }

    fn idle_cost(&self, cpu_percent: f64) -> IdleCost {
        let resident = self.nodes.iter().map(|(process, _)| process.usage().resident_bytes);
        IdleCost {
            groups: self.groups,
            shards: self.shards,
            cpu_percent,
            resident_bytes: resident.max().unwrap_or(0),
            disk_bytes: self.nodes.iter().map(|(_, dir)| allocated_bytes(dir)).max().unwrap_or(0),
        }
    }
}

/// Returns the disk space of `path` and everything below it, as `du` does. Skips files that disappear.
pub fn allocated_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    let children = metadata.is_dir().then(|| fs::read_dir(path).ok()).flatten().into_iter().flatten();
    metadata.blocks() * 512 + children.flatten().map(|child| allocated_bytes(&child.path())).sum::<u64>()
}
