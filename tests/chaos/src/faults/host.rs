//! Host faults: clock skew, CPU and memory limits, and overload.

use std::ffi::OsString;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use flotilla_env::Rng;
use flotilla_workload::{WORKERS_PER_KEY_MAX, Workload, WorkloadOptions};

use super::{FaultClass, InjectedFault};
use crate::host::capabilities::clock_skew_library;
use crate::host::cgroup::{Cgroup, CgroupKind};
use crate::run::context::RunContext;

const OVERLOAD_CLIENTS: usize = 60;
/// CPU limit of a starved node: 1% of one CPU, which is less than an idle node uses.
const STARVED_MILLICORES: u64 = 10;
/// Memory limit of the cgroup. Memory that the node allocated before it joined the cgroup is not charged, so
/// this limits only new allocations.
const MEMORY_LIMIT_BYTES: u64 = 256 << 10;

pub(super) async fn inject(
    class: FaultClass,
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    if class == FaultClass::Overload {
        return overload(ctx, rng, hold).await;
    }
    let node = ctx.pick_node(rng);
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    match class {
        FaultClass::ClockSkew => skew_clock(ctx, node, rng, hold).await,
        FaultClass::StarveCpu => limit_resource(ctx, node, CgroupKind::Cpu, STARVED_MILLICORES, hold).await,
        _ => limit_resource(ctx, node, CgroupKind::Memory, MEMORY_LIMIT_BYTES, hold).await,
    }
}

/// Restarts the node with a wall-clock offset, and after `hold` without it. The node's clock therefore jumps
/// twice.
async fn skew_clock(ctx: &RunContext, node: u64, rng: &Rng, hold: Duration) -> Result<Option<InjectedFault>> {
    // Nodes tolerate the smaller offsets without a report.
    let offsets: &[i32] = if ctx.is_observed() { &[60] } else { &[60, 5, 1, -1, -5] };
    let offset_secs = rng.pick(offsets).copied().unwrap_or(5);
    // datefudge shifts only the wall clock. Timers use the monotonic clock, which cannot be set on a real
    // host either.
    let env_vars: Vec<(OsString, OsString)> = vec![
        ("LD_PRELOAD".into(), clock_skew_library()?.into_os_string()),
        ("DATEFUDGE".into(), (-offset_secs).to_string().into()),
    ];
    ctx.nodes.kill(&[node])?;
    ctx.start_node_with_env(node, &env_vars)?;
    ctx.hold(hold).await;
    let log = ctx.nodes.node(node)?.process.log_text();
    let process = &ctx.nodes.node(node)?.process;
    let maps = process.pid().and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/maps")).ok());
    let loaded = maps.is_some_and(|maps| maps.contains("datefudge"));
    if ctx.is_running(node) {
        ctx.nodes.kill(&[node])?;
    }
    ctx.start_node(node)?;
    let last =
        log.lines().last().and_then(|line| line.split_whitespace().next()).unwrap_or_default().to_owned();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let evidence = format!("the node's last log timestamp is {last}; the real Unix time was {now} s");
    Ok(InjectedFault::new(
        [node],
        format!("{offset_secs:+} s"),
        if loaded { evidence } else { String::new() },
    ))
}

/// Runs a burst of additional clients that exceeds the cluster's capacity. The cluster may reject or delay
/// requests, but must not lose acknowledged writes.
async fn overload(ctx: &RunContext, rng: &Rng, hold: Duration) -> Result<Option<InjectedFault>> {
    let seed = rng.next_u64();
    let plan = WorkloadOptions {
        clients: OVERLOAD_CLIENTS,
        workers_per_key: WORKERS_PER_KEY_MAX,
        // Client ids must not collide between bursts.
        first_client: seed >> 8 << 8,
        prefix: format!("burst{seed:x}-"),
        value_bytes: 8..4000,
        think_time: Duration::ZERO..Duration::from_micros(1),
        short_timeout_per_mille: 50,
        uses_gateway: true,
        ..WorkloadOptions::new(seed)
    };
    let load = Workload::start(plan, &ctx.client_factory);
    ctx.hold_fault(hold, async || Ok(load.acked())).await?;
    let mut stats = load.stop().await;
    ctx.add_keys(std::mem::take(&mut stats.keys));
    let summary = format!(
        "{} acknowledged, {} refused, {} with unknown outcome",
        stats.ok, stats.failed, stats.unknown
    );
    Ok(InjectedFault::new([], summary.clone(), if stats.ok == 0 { String::new() } else { summary }))
}

async fn limit_resource(
    ctx: &RunContext,
    node: u64,
    kind: CgroupKind,
    limit: u64,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let cgroup = Cgroup::create(kind, &ctx.tag.node_name(node))?;
    let Some(pid) = ctx.nodes.node(node)?.process.pid() else { return Ok(None) };
    if kind == CgroupKind::Memory {
        // The OOM killer may kill the node.
        ctx.nodes.allow_exit(node);
    }
    let before = cgroup.limit_hits();
    cgroup.add(pid)?;
    cgroup.set_limit(limit)?;
    let limit_hits = ctx.hold_fault(hold, async || Ok(cgroup.limit_hits() - before)).await?;
    cgroup.remove_limit()?;
    if kind == CgroupKind::Memory {
        ctx.force_restart(node).await?;
    }
    let evidence =
        if limit_hits == 0 { String::new() } else { format!("the limit was hit {limit_hits} times") };
    Ok(InjectedFault::new([node], format!("limit {limit}"), evidence))
}
