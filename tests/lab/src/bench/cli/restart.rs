//! `flotilla-lab bench restart`: measures write gaps during leader transfers, graceful restarts and crashes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use flotilla_cli::{
    ClusterDir, GlobalArgs, Progress, cluster_health, exit, output, probe, running_node, start_missing_nodes,
    stop_nodes,
};
use flotilla_proto::ctrl_v1::{GroupState, Replica};
use flotilla_types::GroupId;
use serde_json::json;

use super::to_exit_error;
use crate::bench::write_gaps::{GapMonitor, WriteGapStats};
use crate::node_binary::NodeBinary;

/// The time that the cluster gets to become healthy after a restart.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the cluster's health is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The quiet period before each event. A killed node also stays down for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(1500);
/// The time for which gaps are measured after a leader transfer. The baseline uses only this much of each
/// quiet period, because the longest gap grows with the length of the window.
const OBSERVATION_WINDOW: Duration = Duration::from_millis(500);

/// How a node is stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Shutdown {
    /// With SIGTERM.
    Graceful,
    /// With SIGKILL.
    Kill,
}

/// The flags of `bench restart`.
#[derive(Args, Debug)]
pub struct RestartArgs {
    /// Directory of the cluster, as passed to `flotilla up`
    #[arg(long, default_value = ".flotilla")]
    dir: PathBuf,
    /// Number of closed-loop writers per group
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    writers: u32,
    /// Number of leader transfers
    #[arg(long, value_name = "N", default_value_t = 10)]
    transfers: u32,
    /// Number of rolling restarts; each restarts every node gracefully, one at a time
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u32,
    /// Number of times to kill a leader's node with SIGKILL and start it again
    #[arg(long, value_name = "N", default_value_t = 0)]
    kills: u32,
    #[command(flatten)]
    binary: NodeBinary,
}

/// The longest gap of each event of one kind, in milliseconds and in ascending order.
#[derive(Default)]
struct GapStats {
    gaps: Vec<f64>,
}

impl GapStats {
    fn add(&mut self, gap: WriteGapStats) {
        self.gaps.push(gap.gap_ms);
        self.gaps.sort_by(f64::total_cmp);
    }

    fn json(&self) -> serde_json::Value {
        json!({ "count": self.gaps.len(), "gap_p50_ms": self.median(), "gap_max_ms": self.max() })
    }

    fn median(&self) -> f64 {
        self.gaps.get(self.gaps.len() / 2).copied().unwrap_or(0.0)
    }

    fn max(&self) -> f64 {
        self.gaps.last().copied().unwrap_or(0.0)
    }

    fn print(&self, label: &str) -> Result<()> {
        if self.gaps.is_empty() {
            return Ok(());
        }
        let count = self.gaps.len();
        let median = self.median();
        let max = self.max();
        output::line(format_args!(
            "{label:<22} {count:>4} samples: longest gap {median:.1} ms (p50), {max:.1} ms (worst)"
        ))
    }
}

struct RestartBench<'a> {
    global: &'a GlobalArgs,
    dir: ClusterDir,
    binary: PathBuf,
    gaps: GapMonitor,
    progress: Progress,
}

/// Runs `flotilla-lab bench restart`.
pub async fn run(global: &GlobalArgs, args: RestartArgs) -> Result<()> {
    let missing = || {
        exit::usage_error(format!(
            "there is no cluster in {}: start one with `flotilla up`",
            args.dir.display()
        ))
    };
    let dir = ClusterDir::open(&args.dir)?.ok_or_else(missing)?;
    let binary = args.binary.path()?;
    let GlobalArgs { endpoints, credentials, timeout, .. } = global;
    let gaps = GapMonitor::start(&endpoints.0, credentials, args.writers, rand::random(), *timeout).await;
    let bench = RestartBench {
        global,
        dir,
        binary,
        gaps: gaps.map_err(to_exit_error)?,
        progress: Progress::spinner(),
    };
    let mut baseline = GapStats::default();
    let mut transferred = GapStats::default();
    let mut restarted = GapStats::default();
    let mut killed = GapStats::default();
    for number in 0..args.transfers {
        baseline.add(bench.measure_baseline().await);
        transferred.add(bench.transfer(number).await?);
    }
    let nodes: Vec<u32> = bench.dir.nodes().collect();
    for node in nodes.iter().cycle().take(nodes.len() * args.rounds as usize) {
        baseline.add(bench.measure_baseline().await);
        restarted.add(bench.restart(*node, Shutdown::Graceful).await?);
    }
    for _ in 0..args.kills {
        baseline.add(bench.measure_baseline().await);
        killed.add(bench.kill_leader().await?);
    }
    let totals = bench.gaps.stats();
    let violations = bench.gaps.finish().await;
    drop(bench.progress);
    if global.json {
        output::json(&json!({
            "baseline": baseline.json(), "transfer": transferred.json(),
            "restart": restarted.json(), "kill": killed.json(),
            "writes": totals.writes, "errors": totals.errors, "violations": violations.len(),
        }))?;
    } else {
        baseline.print("baseline")?;
        transferred.print("leader transfer")?;
        restarted.print("graceful restart")?;
        killed.print("crash (SIGKILL)")?;
        output::line(format_args!("{} writes acknowledged, {} failed", totals.writes, totals.errors))?;
    }
    match violations.first() {
        Some(first) => Err(exit::failure(format!(
            "{} keys failed verification; first violation: {first}",
            violations.len()
        ))),
        None => Ok(()),
    }
}

impl RestartBench<'_> {
    async fn measure_baseline(&self) -> WriteGapStats {
        tokio::time::sleep(QUIET_PERIOD.saturating_sub(OBSERVATION_WINDOW)).await;
        self.gaps.reset_window();
        tokio::time::sleep(OBSERVATION_WINDOW).await;
        self.gaps.stats()
    }

    /// Transfers the leadership of one group to a follower. `number` selects both, round-robin.
    async fn transfer(&self, number: u32) -> Result<WriteGapStats> {
        let view = probe::cluster_view(self.global).await?;
        let live =
            view.registry.groups.iter().filter(|group| group.gid != 0 && group.state() == GroupState::Live);
        let groups: Vec<_> = live.collect();
        let group = groups.get(number as usize % groups.len().max(1)).context("the cluster has no group")?;
        let leader = view.leader(group.gid).map_or(0, |(node, _)| node);
        let others: Vec<&Replica> = group.replicas.iter().filter(|replica| replica.node != leader).collect();
        let to = others
            .get(number as usize % others.len().max(1))
            .context("cannot transfer leadership in a group with one replica: use --transfers 0")?;
        self.progress.set_status(format!(
            "group {}: transferring leadership from node {leader} to node {}",
            group.gid, to.node
        ));
        self.gaps.reset_window();
        self.gaps.client().admin().transfer_leader(GroupId(group.gid), to.node).await?;
        tokio::time::sleep(OBSERVATION_WINDOW).await;
        Ok(self.gaps.stats())
    }

    /// Stops a node, gracefully or with SIGKILL, and starts it again. Returns the longest gap until the
    /// cluster is healthy.
    async fn restart(&self, node: u32, shutdown: Shutdown) -> Result<WriteGapStats> {
        let running =
            running_node(&self.dir.node_dir(node)).with_context(|| format!("node {node} is not running"))?;
        self.progress.set_status(format!("restarting node {node}"));
        self.gaps.reset_window();
        if shutdown == Shutdown::Kill {
            running.kill()?;
            tokio::time::sleep(QUIET_PERIOD).await;
        } else {
            stop_nodes(&self.dir, &[(node, running)]).await?;
        }
        let during = self.gaps.stats();
        start_missing_nodes(&self.dir, &self.binary).await?;
        self.wait_until_healthy().await?;
        // A gap that was still open when `during` was taken has grown since.
        let after = self.gaps.stats();
        Ok(if after.gap_ms > during.gap_ms { after } else { during })
    }

    async fn kill_leader(&self) -> Result<WriteGapStats> {
        let view = probe::cluster_view(self.global).await?;
        let groups = view.registry.groups.iter().filter(|group| group.gid != 0);
        let leader = groups.filter_map(|group| view.leader(group.gid)).map(|(node, _)| node).next();
        let node = u32::try_from(leader.context("no group has a leader")?)
            .context("the leader's node was not started by `flotilla up`")?;
        self.restart(node, Shutdown::Kill).await
    }

    /// Waits until the cluster's health check reports no problems.
    async fn wait_until_healthy(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            let view = probe::cluster_view(self.global).await;
            let healthy = view.is_ok_and(|view| cluster_health(&view).is_healthy());
            if healthy {
                return Ok(());
            }
            if started.elapsed() >= RECOVERY_TIMEOUT {
                return Err(exit::unreachable(
                    "the cluster did not become healthy within a minute: see `flotilla status`",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
