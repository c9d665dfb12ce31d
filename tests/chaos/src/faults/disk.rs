//! Disks that lose power, fill up, fail or are slow.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::Rng;
use tokio::time::sleep;

use super::trace::{SYNC_SYSCALLS, Tracer};
use super::{FaultClass, InjectedFault, corruption};
use crate::host::disk::Disk;
use crate::run::context::RunContext;

/// So few bytes left is full.
const FULL_DISK_FREE_BYTES_MAX: u64 = 64 * 1024;
const CANARY: &str = "canary";
/// While all machines are off nothing happens: more of it shows nothing.
const FULL_OUTAGE_DURATION_MAX: Duration = Duration::from_millis(500);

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
            inject_sync_fault(ctx, node, &format!("error=EIO:when={after}+"), hold, true).await
        }
        FaultClass::SlowDisk => inject_sync_fault(ctx, node, "delay_enter=100000", hold, false).await,
        _ => corruption::inject(class, ctx, rng, hold).await,
    }
}

fn disk(ctx: &RunContext, node: u64) -> Result<&Disk> {
    ctx.nodes.node(node)?.disk.as_ref().with_context(|| format!("node {node} has no disk of its own"))
}

/// The power of all these nodes goes at once.
async fn power_loss(ctx: &RunContext, nodes: &[u64], hold: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(nodes) else { return Ok(None) };
    for node in nodes {
        ctx.nodes.allow_exit(*node);
        // Written and not synced, so that its loss shows that unsynced data is lost.
        fs::write(disk(ctx, *node)?.path().join(CANARY), CANARY)?;
    }
    for node in nodes {
        disk(ctx, *node)?.cut_power()?;
    }
    let kill_evidence = ctx.nodes.kill(nodes)?;
    sleep(hold).await;
    let mut lost = Vec::new();
    for node in nodes {
        disk(ctx, *node)?.remount().await?;
        let canary = disk(ctx, *node)?.path().join(CANARY);
        if fs::read_to_string(&canary).unwrap_or_default() != CANARY {
            lost.push(*node);
        }
        // It may be there, empty.
        drop(fs::remove_file(canary));
        ctx.start_node(*node)?;
    }
    let evidence = format!("unsynced data of nodes {lost:?} was lost; {kill_evidence}");
    Ok(InjectedFault::new(nodes, "", if lost.is_empty() { String::new() } else { evidence }))
}

async fn fill_disk(ctx: &RunContext, node: u64, hold: Duration) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let before = ctx.nodes.node(node)?.process.log_text().len();
    // It may well stop, and must not be believed to serve.
    ctx.nodes.allow_exit(node);
    let free_bytes = disk(ctx, node)?.fill().await?;
    sleep(hold).await;
    disk(ctx, node)?.remove_ballast();
    let log = ctx.nodes.node(node)?.process.log_text();
    let enospc_count = log.get(before..).unwrap_or_default().matches("No space left").count();
    ctx.force_restart(node).await?;
    let evidence = format!("{free_bytes} bytes were left, the node's log says so {enospc_count} times");
    Ok(InjectedFault::new(
        [node],
        "",
        if free_bytes < FULL_DISK_FREE_BYTES_MAX { evidence } else { String::new() },
    ))
}

/// Syncs of a node are tampered with. `fatal`: the node may stop, and is started anew afterwards.
async fn inject_sync_fault(
    ctx: &RunContext,
    node: u64,
    inject_spec: &str,
    hold: Duration,
    fatal: bool,
) -> Result<Option<InjectedFault>> {
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let process = &ctx.nodes.node(node)?.process;
    let Some(pid) = process.pid() else { return Ok(None) };
    if fatal {
        ctx.nodes.allow_exit(node);
    }
    let tracer = Tracer::attach(pid, SYNC_SYSCALLS, inject_spec, process.spec().dir.join("strace")).await?;
    let hits = ctx.hold_fault(hold, async || Ok(tracer.injected_count())).await;
    let calls = tracer.detach().await?.max(hits?);
    if fatal {
        ctx.force_restart(node).await?;
    }
    let evidence = if calls == 0 { String::new() } else { format!("{calls} syncs were tampered with") };
    Ok(InjectedFault::new([node], inject_spec, evidence))
}
