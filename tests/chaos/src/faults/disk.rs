//! Disk faults: power loss, a full disk, and fsyncs that fail, are slow or hang.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::Rng;
use tokio::time::sleep;

use super::strace::{SYNC_SYSCALLS, Tracer};
use super::{FaultClass, InjectedFault, corruption};
use crate::host::disk::Disk;
use crate::run::context::RunContext;
use crate::run::liveness;

/// A disk with less free space than this counts as full.
const FULL_DISK_FREE_BYTES_MAX: u64 = 64 * 1024;
const CANARY: &str = "canary";
const SUPERVISOR_INTERVAL: Duration = Duration::from_secs(1);
/// Limits how long all nodes are powered off together. Nothing runs during that time, so a longer outage
/// tests nothing more.
const FULL_OUTAGE_DURATION_MAX: Duration = Duration::from_millis(500);

/// What a fault of fsync does to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Severity {
    /// The node may exit, and is restarted afterwards.
    Fatal,
    /// The node must keep running.
    Tolerated,
}

pub(super) async fn inject(
    class: FaultClass,
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let node = ctx.pick_node(rng);
    match class {
        FaultClass::PowerLoss => power_loss(ctx, &[node], hold).await,
        FaultClass::PowerLossAll => {
            power_loss(ctx, &ctx.nodes.ids(), hold.min(FULL_OUTAGE_DURATION_MAX)).await
        }
        FaultClass::FullDisk => fill_disk(ctx, node, hold).await,
        FaultClass::IoError => {
            let after = rng.within(1..6);
            inject_sync_fault(ctx, node, &format!("error=EIO:when={after}+"), hold, Severity::Fatal).await
        }
        FaultClass::SlowDisk => {
            inject_sync_fault(ctx, node, "delay_enter=100000", hold, Severity::Tolerated).await
        }
        FaultClass::HungDisk | FaultClass::HungDataDisk => hang_syncs(class, ctx, node, hold).await,
        _ => corruption::inject(class, ctx, rng, hold).await,
    }
}

fn disk(ctx: &RunContext, node: u64) -> Result<&Disk> {
    ctx.nodes.node(node)?.disk.as_ref().with_context(|| format!("node {node} has no dedicated disk"))
}

/// Cuts the power of all `nodes` at once and restarts them after `hold`.
async fn power_loss(ctx: &RunContext, nodes: &[u64], hold: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(nodes) else { return Ok(None) };
    for node in nodes {
        ctx.nodes.allow_exit(*node);
        // The canary file is never fsynced. Its loss is the evidence that the power cut dropped unsynced
        // data.
        fs::write(disk(ctx, *node)?.path().join(CANARY), CANARY)?;
    }
    for node in nodes {
        disk(ctx, *node)?.cut_power()?;
    }
    let kill_evidence = ctx.nodes.kill(nodes)?;
    ctx.hold(hold).await;
    let mut lost = Vec::new();
    for node in nodes {
        disk(ctx, *node)?.remount().await?;
        let canary = disk(ctx, *node)?.path().join(CANARY);
        if fs::read_to_string(&canary).unwrap_or_default() != CANARY {
            lost.push(*node);
        }
        // The file may have survived, with or without its contents.
        drop(fs::remove_file(canary));
        ctx.start_node(*node)?;
    }
    let evidence = format!("unsynced data of nodes {lost:?} was lost; {kill_evidence}");
    Ok(InjectedFault::new(nodes, "", if lost.is_empty() { String::new() } else { evidence }))
}

async fn fill_disk(ctx: &RunContext, node: u64, hold: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let before = ctx.nodes.node(node)?.process.log_text().len();
    // A node may exit on ENOSPC or stay up without serving, so it is restarted below in either case.
    ctx.nodes.allow_exit(node);
    let free_bytes = disk(ctx, node)?.fill().await?;
    tokio::select! {
        () = ctx.hold(hold) => {}
        // Otherwise timing would decide whether the observer sees a full disk or a node that is down.
        error = supervise(ctx, node), if ctx.is_observed() => return Err(error),
    }
    disk(ctx, node)?.remove_filler();
    let log = ctx.nodes.node(node)?.process.log_text();
    let enospc_count = log.get(before..).unwrap_or_default().matches("No space left").count();
    // A node that releases its ballast leaves some space free again.
    let has_released = log.get(before..).unwrap_or_default().contains("released reserved disk space");
    ctx.force_restart(node).await?;
    let evidence = format!("{free_bytes} bytes were free; the node logged ENOSPC {enospc_count} times");
    Ok(InjectedFault::new(
        [node],
        "",
        if free_bytes < FULL_DISK_FREE_BYTES_MAX || has_released { evidence } else { String::new() },
    ))
}

/// Starts `node` again whenever it exits, as a service manager does. Returns only if that fails.
async fn supervise(ctx: &RunContext, node: u64) -> anyhow::Error {
    loop {
        sleep(SUPERVISOR_INTERVAL).await;
        if !ctx.is_running(node)
            && let Err(error) = ctx.start_node(node)
        {
            return error;
        }
    }
}

/// Applies the strace injection `inject_spec` to the node's fsync calls.
async fn inject_sync_fault(
    ctx: &RunContext,
    node: u64,
    inject_spec: &str,
    hold: Duration,
    severity: Severity,
) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let process = &ctx.nodes.node(node)?.process;
    let Some(pid) = process.pid() else { return Ok(None) };
    if severity == Severity::Fatal {
        ctx.nodes.allow_exit(node);
    }
    let spec = &ctx.nodes.node(node)?.spec;
    // An observer expects the log to fail. If a snapshot failed first, nothing might write to the log any
    // more.
    let is_log_only = severity == Severity::Fatal && ctx.is_observed();
    let paths = if is_log_only { paths_under(&spec.data.join("log")) } else { Vec::new() };
    let tracer =
        Tracer::attach_to_paths(pid, SYNC_SYSCALLS, &paths, inject_spec, spec.dir.join("strace")).await?;
    let hits = ctx.hold_fault(hold, async || Ok(tracer.injected_count())).await;
    let calls = tracer.detach().await?.max(hits?);
    if severity == Severity::Fatal {
        ctx.force_restart(node).await?;
    }
    let evidence = if calls == 0 { String::new() } else { format!("{calls} fsync calls were affected") };
    Ok(InjectedFault::new([node], inject_spec, evidence))
}

/// Blocks the node's fsync calls until the fault is healed.
async fn hang_syncs(
    class: FaultClass,
    ctx: &RunContext,
    node: u64,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let entry = ctx.nodes.node(node)?;
    let Some(pid) = entry.process.pid() else { return Ok(None) };
    // strace cannot select files that are created later, but every flush also syncs its directory.
    let paths = match class {
        FaultClass::HungDataDisk => paths_under(&entry.spec.data.join("data")),
        _ => Vec::new(),
    };
    let output_path = entry.spec.dir.join("strace");
    let tracer =
        Tracer::attach_to_paths(pid, SYNC_SYSCALLS, &paths, "delay_enter=3600s", output_path).await?;
    let calls = ctx.hold_and_check(class, hold, async || Ok(tracer.started_sync_count())).await?;
    Box::pin(liveness::check_hung_disk(ctx, class.name(), node)).await;
    tracer.detach().await?;
    let evidence = if calls == 0 { String::new() } else { format!("{calls} fsync calls were blocked") };
    Ok(InjectedFault::new([node], "", evidence))
}

/// Returns `path` and everything below it.
fn paths_under(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.flat_map(|entry| paths_under(&entry.path())).chain([path.to_owned()]).collect()
}
