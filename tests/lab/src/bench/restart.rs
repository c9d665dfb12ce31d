//! What clients see while leaders change: moved one by one, with a node that is stopped politely, with a node that is killed.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use flotilla_bench::{Gap, Gaps};
use flotilla_cli::{
    ClusterDir, Common, Progress, cluster_health, exit, output, probe, running_node, start_missing_nodes,
    stop_nodes,
};
use flotilla_proto::ctrl_v1::{GroupState, Replica};
use flotilla_types::GroupId;
use serde_json::json;

use super::failed;
use crate::node_binary::NodeBinary;

/// How long the cluster may take to be whole again.
const WHOLE_MAX: Duration = Duration::from_secs(60);
/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// How long nothing is done before each fault, and how long its consequences may take to be seen.
const PEACE: Duration = Duration::from_millis(1500);
/// How long a leader that is moved is watched. So is the end of each peace, no longer: the longer one looks, the longer the longest gap.
const WATCH: Duration = Duration::from_millis(500);

/// What `bench restart` takes.
#[derive(Args, Debug)]
pub struct RestartArgs {
    /// The cluster's directory, as given to `up`
    #[arg(long, default_value = ".flotilla")]
    dir: PathBuf,
    /// Writers in a loop, for each group
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    writers: u32,
    /// How many leaders are moved, one after the other
    #[arg(long, value_name = "N", default_value_t = 10)]
    transfers: u32,
    /// How many times all nodes are restarted, one after the other
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u32,
    /// How many nodes are killed (kill -9) and started again, one after the other
    #[arg(long, value_name = "N", default_value_t = 0)]
    kills: u32,
    #[command(flatten)]
    binary: NodeBinary,
}

/// The gaps of one kind of event, in milliseconds.
#[derive(Default)]
struct Gaped {
    gaps: Vec<f64>,
}

impl Gaped {
    fn add(&mut self, gap: Gap) {
        self.gaps.push(gap.gap_ms);
        self.gaps.sort_by(f64::total_cmp);
    }

    fn json(&self) -> serde_json::Value {
        json!({ "count": self.gaps.len(), "gap_p50_ms": self.middle(), "gap_max_ms": self.worst() })
    }

    fn middle(&self) -> f64 {
        self.gaps.get(self.gaps.len() / 2).copied().unwrap_or(0.0)
    }

    fn worst(&self) -> f64 {
        self.gaps.last().copied().unwrap_or(0.0)
    }

    fn line(&self, what: &str) -> Result<()> {
        if self.gaps.is_empty() {
            return Ok(());
        }
        let (count, middle, worst) = (self.gaps.len(), self.middle(), self.worst());
        output::line(format_args!(
            "{what:<22} {count:>4} times: longest gap {middle:.1} ms (p50), {worst:.1} ms (worst)"
        ))
    }
}

struct Bench<'a> {
    common: &'a Common,
    dir: ClusterDir,
    binary: PathBuf,
    gaps: Gaps,
    progress: Progress,
}

/// `flotilla-lab bench restart`.
pub async fn run(common: &Common, args: RestartArgs) -> Result<()> {
    let missing =
        || exit::misuse(format!("there is no cluster in {}: start one with flotilla up", args.dir.display()));
    let dir = ClusterDir::open(&args.dir)?.ok_or_else(missing)?;
    let binary = args.binary.path()?;
    let gaps = Gaps::start(&common.endpoints.0, args.writers, rand::random(), common.timeout).await;
    let bench = Bench { common, dir, binary, gaps: gaps.map_err(failed)?, progress: Progress::steps() };
    let (mut peace, mut moved, mut drained, mut killed) =
        (Gaped::default(), Gaped::default(), Gaped::default(), Gaped::default());
    for number in 0..args.transfers {
        peace.add(bench.peace().await);
        moved.add(bench.transfer(number).await?);
    }
    let nodes: Vec<u32> = bench.dir.nodes().collect();
    for node in nodes.iter().cycle().take(nodes.len() * args.rounds as usize) {
        peace.add(bench.peace().await);
        drained.add(bench.restart(*node, false).await?);
    }
    for _ in 0..args.kills {
        peace.add(bench.peace().await);
        killed.add(bench.kill_a_leader().await?);
    }
    let seen = bench.gaps.seen();
    let complaints = bench.gaps.end().await;
    drop(bench.progress);
    if common.json {
        output::json(&json!({
            "baseline": peace.json(), "transfer": moved.json(), "restart": drained.json(), "kill": killed.json(),
            "writes": seen.writes, "errors": seen.errors, "violations": complaints.len(),
        }))?;
    } else {
        peace.line("nothing happens")?;
        moved.line("a leader is moved")?;
        drained.line("a node is restarted")?;
        killed.line("a node is killed")?;
        output::line(format_args!("{} writes acknowledged, {} failed", seen.writes, seen.errors))?;
    }
    match complaints.first() {
        Some(first) => Err(exit::no(format!("{} keys are not as acknowledged: {first}", complaints.len()))),
        None => Ok(()),
    }
}

impl Bench<'_> {
    async fn peace(&self) -> Gap {
        tokio::time::sleep(PEACE.saturating_sub(WATCH)).await;
        self.gaps.open();
        tokio::time::sleep(WATCH).await;
        self.gaps.seen()
    }

    /// Moves the leader of one group after the other.
    async fn transfer(&self, number: u32) -> Result<Gap> {
        let view = probe::view(&self.common.endpoints.0, self.common.timeout).await?;
        let live =
            view.directory.groups.iter().filter(|group| group.gid != 0 && group.state() == GroupState::Live);
        let groups: Vec<_> = live.collect();
        let group = groups.get(number as usize % groups.len().max(1)).context("the cluster has no group")?;
        let leader = view.leader(group.gid).map_or(0, |(node, _)| node);
        let others: Vec<&Replica> = group.replicas.iter().filter(|replica| replica.node != leader).collect();
        let to = others
            .get(number as usize % others.len().max(1))
            .context("a group of one replica has one leader")?;
        self.progress.say(format!("group {}: from node {leader} to node {}", group.gid, to.node));
        self.gaps.open();
        self.gaps.client().admin().transfer_leader(GroupId(group.gid), to.node).await?;
        tokio::time::sleep(WATCH).await;
        Ok(self.gaps.seen())
    }

    /// Stops a node and starts it again. The gap is that of the stop.
    async fn restart(&self, node: u32, kill: bool) -> Result<Gap> {
        let running =
            running_node(&self.dir.node(node)).with_context(|| format!("node {node} does not run"))?;
        self.progress.say(format!("node {node} is {}", if kill { "killed" } else { "restarted" }));
        self.gaps.open();
        if kill {
            running.kill()?;
            tokio::time::sleep(PEACE).await;
        } else {
            stop_nodes(&self.dir, &[(node, running)]).await?;
        }
        let seen = self.gaps.seen();
        start_missing_nodes(&self.dir, &self.binary).await?;
        self.until_whole().await?;
        // A gap that had not ended when it was looked at is longer by now.
        let after = self.gaps.seen();
        Ok(if after.gap_ms > seen.gap_ms { after } else { seen })
    }

    async fn kill_a_leader(&self) -> Result<Gap> {
        let view = probe::view(&self.common.endpoints.0, self.common.timeout).await?;
        let groups = view.directory.groups.iter().filter(|group| group.gid != 0);
        let leader = groups.filter_map(|group| view.leader(group.gid)).map(|(node, _)| node).next();
        let node = u32::try_from(leader.context("no group has a leader")?).context("a node id of `up`")?;
        self.restart(node, true).await
    }

    /// Waits until every replica follows a leader again.
    async fn until_whole(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            let view = probe::view(&self.common.endpoints.0, self.common.timeout).await;
            let whole = view.is_ok_and(|view| cluster_health(&view).problems.is_empty());
            if whole {
                return Ok(());
            }
            if started.elapsed() >= WHOLE_MAX {
                return Err(exit::unreachable(
                    "the cluster is not whole again after a minute: see flotilla status",
                ));
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}
