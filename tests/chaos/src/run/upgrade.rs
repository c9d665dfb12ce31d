//! The last phase of a run with two builds: a rollback, a rolling upgrade and `flotilla ctl finalize`.
//!
//! During the faults, every restart picks either build. Chance does not guarantee that each build has taken a
//! snapshot, a leadership and a shard from the other, so this phase also forces those in both directions.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flotilla_proto::ctrl_v1::{GroupState, NewGroup};
use flotilla_types::{GroupId, ShardId};
use flotilla_workload::{Workload, WorkloadOptions};
use tokio::time::{Instant, sleep, timeout};

use super::context::RunContext;
use crate::ChaosOptions;
use crate::faults::crash_points::wait_until_log_purged;
use crate::node::node_set::Build;
use crate::node::process::SHUTDOWN_TIMEOUT;

/// The groups that replace all others in this phase. They run on the nodes of the controller.
const SOURCE: GroupId = GroupId(1001);
const TARGET: GroupId = GroupId(1002);
/// The clients of step `n` have the numbers from `n` times this.
const CLIENT_BASE: u64 = 100_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Replaces the groups that the admin workload has left behind.
    Regroup,
    /// Restarts the nodes one at a time with this build.
    RollTo(Build),
    /// Restarts only one node with this build, and hands it a snapshot, two leaderships and a shard.
    Canary(Build),
    /// Raises the cluster version, after which the old build must refuse to start.
    Finalize,
}

const STEPS: [Step; 7] = [
    Step::Regroup,
    Step::RollTo(Build::Old),
    Step::Canary(Build::New),
    Step::RollTo(Build::New),
    Step::Canary(Build::Old),
    Step::RollTo(Build::New),
    Step::Finalize,
];

/// Runs each step under `load`, and `flotilla check` between the steps. That check needs an idle cluster, so
/// the other workloads must have stopped. An error is a violation.
pub(crate) async fn run(ctx: &RunContext, options: &ChaosOptions, load: WorkloadOptions) -> Result<()> {
    check(ctx, options).await.context("after the faults")?;
    for (number, step) in (1..).zip(STEPS) {
        (options.progress)(&format!("upgrade step {number} of {}: {step:?}", STEPS.len()));
        let load = WorkloadOptions {
            prefix: format!("upgrade-{number}-"),
            first_client: number * CLIENT_BASE,
            ..load.clone()
        };
        let workload = Workload::start(load, &ctx.client_factory);
        let result = Box::pin(async {
            workload.wait_for_acks(100, ctx.recovery_timeout).await?;
            take_step(ctx, options, step).await?;
            anyhow::Ok(workload.wait_for_acks(100, ctx.recovery_timeout).await?)
        })
        .await;
        ctx.add_keys(workload.stop().await.keys);
        result.with_context(|| format!("in step {step:?}"))?;
        check(ctx, options).await.with_context(|| format!("after step {step:?}"))?;
    }
    Ok(())
}

async fn take_step(ctx: &RunContext, options: &ChaosOptions, step: Step) -> Result<()> {
    match step {
        Step::Regroup => regroup(ctx).await,
        Step::RollTo(build) => {
            for node in ctx.nodes.ids() {
                stop(ctx, node).await?;
                start(ctx, node, build).await?;
            }
            Ok(())
        }
        Step::Canary(build) => hand_over_to_canary(ctx, build).await,
        Step::Finalize => finalize(ctx, options).await,
    }
}

async fn finalize(ctx: &RunContext, options: &ChaosOptions) -> Result<()> {
    let admin = ctx.client.admin();
    let before = admin.query(None).await?.config.unwrap_or_default().cluster_version;
    flotilla(ctx, options, &["ctl", "finalize", "--timeout=60s"]).await?;
    if admin.query(None).await?.config.unwrap_or_default().cluster_version == before {
        let nodes = admin.registry().await?.nodes;
        ensure!(nodes.iter().all(|node| node.cluster_version_max == before), "finalize changed nothing");
        (options.progress)("both builds have the same cluster version, so a rollback remains possible");
        return Ok(());
    }
    let node = 1;
    let process = &ctx.nodes.node(node)?.process;
    stop(ctx, node).await?;
    ctx.nodes.set_build(node, Some(Build::Old));
    ctx.start_node(node)?;
    let status = retry(ctx, async || process.exit_status().context("the old build still runs")).await?;
    let log = process.log_tail();
    ensure!(!status.success() && log.contains("upgrade this node"), "the old build ended with:\n{log}");
    (options.progress)("the old build refuses to start");
    start(ctx, node, Build::New).await
}

async fn regroup(ctx: &RunContext) -> Result<()> {
    let admin = ctx.client.with_timeout(ctx.recovery_timeout).admin();
    for setting in ["balance-leaders-after", "balance-replicas-after"] {
        admin.configure(setting, "0").await?;
    }
    for node in ctx.nodes.ids() {
        admin.undrain(node).await?;
    }
    ctx.require_healthy(ctx.recovery_timeout).await?;
    let nodes = Vec::from_iter(ctx.cluster_status().nodes_of(0));
    let mut groups = admin.registry().await?.groups;
    groups.retain(|group| group.gid != 0 && group.state() == GroupState::Live);
    admin.join([SOURCE, TARGET].map(|gid| NewGroup { gid: gid.get(), nodes: nodes.clone() }).into()).await?;
    admin.leave(groups.iter().map(|group| GroupId(group.gid))).await?;
    wait_settled(ctx).await
}

async fn hand_over_to_canary(ctx: &RunContext, build: Build) -> Result<()> {
    let status = ctx.cluster_status();
    let nodes = Vec::from_iter(&status.nodes_of(0) & &status.nodes_of(TARGET.get()));
    let [canary, other, ..] = nodes[..] else { bail!("the controller and the groups share only {nodes:?}") };
    let process = &ctx.nodes.node(canary)?.process;
    let snapshots = || process.log_text().matches("has received a snapshot").count();
    ctx.nodes.kill(&[canary])?;
    let before = snapshots();
    let purged = timeout(ctx.recovery_timeout, wait_until_log_purged(ctx, canary)).await;
    start(ctx, canary, build).await?;
    purged.context("no leader purged its log, so no snapshot was needed: raise --clients or --rate")?;
    retry(ctx, async || (snapshots() > before).then_some(()).context("no snapshot was received")).await?;

    let admin = ctx.client.with_timeout(ctx.recovery_timeout).admin();
    let handovers = [GroupId::CONTROLLER, TARGET].into_iter().flat_map(|gid| [(gid, other), (gid, canary)]);
    for (gid, node) in handovers.chain([(SOURCE, other)]) {
        retry(ctx, async || Ok(admin.transfer_leader(gid, node).await?)).await?;
    }
    let owners = admin.query(None).await?.config.unwrap_or_default().shards;
    let shard =
        owners.iter().position(|gid| *gid == SOURCE.get()).context("the source group has no shard")?;
    admin.move_shard(ShardId(u32::try_from(shard)?), TARGET).await?;
    wait_settled(ctx).await
}

async fn stop(ctx: &RunContext, node: u64) -> Result<()> {
    ctx.nodes.allow_exit(node);
    ctx.nodes.node(node)?.process.stop(SHUTDOWN_TIMEOUT).await.map(drop)
}

async fn start(ctx: &RunContext, node: u64, build: Build) -> Result<()> {
    ctx.nodes.set_build(node, Some(build));
    ctx.start_node(node)?;
    ctx.nodes.wait_until_listening(node).await?;
    ctx.require_healthy(ctx.recovery_timeout).await
}

/// Waits until all shard moves have finished and the groups that left are gone.
async fn wait_settled(ctx: &RunContext) -> Result<()> {
    let admin = ctx.client.admin();
    retry(ctx, async || {
        let config = admin.query(None).await?.config.unwrap_or_default().num;
        for group in admin.registry().await?.groups {
            let is_settled = match group.state() {
                GroupState::Live => group.gid == 0 || group.settled >= config,
                state => state != GroupState::Leaving,
            };
            ensure!(is_settled, "group {} has not settled config {config}", group.gid);
        }
        Ok(())
    })
    .await
}

async fn check(ctx: &RunContext, options: &ChaosOptions) -> Result<()> {
    Box::pin(wait_settled(ctx)).await?;
    ctx.require_healthy(ctx.recovery_timeout).await?;
    flotilla(ctx, options, &["check"]).await
}

/// Runs a command of the new build. It fails unless the command exits with 0.
async fn flotilla(ctx: &RunContext, options: &ChaosOptions, arguments: &[&str]) -> Result<()> {
    let mut command = tokio::process::Command::new(&options.binary);
    command.args(arguments).args(["--endpoints", &ctx.nodes.endpoints().join(",")]).kill_on_drop(true);
    let name = format!("flotilla {}", arguments.join(" "));
    let output = timeout(ctx.recovery_timeout, command.output()).await.context(name.clone())??;
    let text = [output.stderr, output.stdout].concat();
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&text));
    Ok(())
}

/// Repeats `attempt` until it succeeds or the recovery timeout has passed.
async fn retry<T>(ctx: &RunContext, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + ctx.recovery_timeout;
    loop {
        let result = attempt().await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}
