//! Process faults: kills, pauses and rolling restarts.

use std::time::Duration;

use anyhow::{Result, ensure};
use flotilla_env::Rng;
use rustix::process::Signal;
use tokio::time::sleep;

use super::{FaultClass, InjectedFault, crash_points};
use crate::node::process::SHUTDOWN_TIMEOUT;
use crate::run::context::RunContext;

/// The longest pause, about ten election timeouts.
const PAUSE_MAX: Duration = Duration::from_millis(6500);
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// How long a process may take to enter the stopped state after SIGSTOP.
const SIGSTOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) async fn inject(
    class: FaultClass,
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    match class {
        FaultClass::Kill => kill(ctx, vec![ctx.pick_node(rng)], hold).await,
        FaultClass::KillGroup => {
            let Some(gid) = rng.pick(&ctx.cluster_status().groups()).copied() else { return Ok(None) };
            kill(ctx, ctx.cluster_status().nodes_of(gid).into_iter().collect(), hold).await
        }
        FaultClass::KillAll => kill(ctx, ctx.nodes.ids(), hold).await,
        FaultClass::KillControllers => {
            let mut nodes: Vec<u64> = ctx.cluster_status().nodes_of(0).into_iter().collect();
            rng.shuffle(&mut nodes);
            nodes.truncate(nodes.len() / 2 + 1);
            if nodes.is_empty() { Ok(None) } else { kill(ctx, nodes, hold).await }
        }
        FaultClass::KillAtSyscall => crash_points::kill_at_syscall(ctx, rng, hold).await,
        FaultClass::KillDuringInstall => crash_points::kill_during_snapshot_install(ctx, rng, hold).await,
        FaultClass::Pause if ctx.victim.lock().is_some() => pause(ctx, ctx.pick_node(rng), hold).await,
        FaultClass::Pause => pause(ctx, ctx.pick_node(rng), rng.duration(PAUSE_MIN..PAUSE_MAX)).await,
        _ => rolling_restart(ctx).await,
    }
}

async fn kill(ctx: &RunContext, nodes: Vec<u64>, hold: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&nodes) else { return Ok(None) };
    let evidence = ctx.nodes.kill(&nodes)?;
    ctx.hold(hold).await;
    for node in &nodes {
        ctx.start_node(*node)?;
    }
    Ok(InjectedFault::new(nodes, "", evidence))
}

async fn pause(ctx: &RunContext, node: u64, duration: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let process = &ctx.nodes.node(node)?.process;
    process.signal(Signal::STOP)?;
    let mut waited = Duration::ZERO;
    while process.state() != Some('T') && process.state() != Some('t') {
        ensure!(waited < SIGSTOP_TIMEOUT, "node {node} is in state {:?} after SIGSTOP", process.state());
        waited += POLL_INTERVAL;
        sleep(POLL_INTERVAL).await;
    }
    ctx.hold(duration).await;
    let state = process.state();
    process.signal(Signal::CONT)?;
    let evidence = format!("state {} after {} ms", state.unwrap_or('-'), duration.as_millis());
    Ok(InjectedFault::new([node], format!("{} ms", duration.as_millis()), evidence))
}

async fn rolling_restart(ctx: &RunContext) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&ctx.nodes.ids()) else { return Ok(None) };
    let mut evidence = Vec::new();
    for node in ctx.nodes.ids() {
        ctx.nodes.allow_exit(node);
        let stopped = ctx.nodes.node(node)?.process.stop(SHUTDOWN_TIMEOUT).await?;
        ctx.start_node(node)?;
        evidence.push(format!("node {node}: {stopped}"));
        // Like an operator, wait for this node to catch up before restarting the next one.
        ctx.wait_healthy(Duration::from_secs(30)).await;
    }
    Ok(InjectedFault::new(ctx.nodes.ids(), "one at a time", evidence.join(", ")))
}
