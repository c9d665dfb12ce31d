//! What a process gets of its machine: the time, CPU, memory.

use std::ffi::OsString;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use flotilla_env::Rng;
use flotilla_workload::{WORKERS_PER_KEY_MAX, Workload, WorkloadOptions};
use tokio::time::sleep;

use super::{FaultClass, InjectedFault};
use crate::host::capabilities::clock_skew_library;
use crate::host::cgroup::{Cgroup, CgroupKind};
use crate::run::context::RunContext;

const OVERLOAD_CLIENTS: usize = 60;
/// A hundredth of a CPU, in thousandths: an idle node needs more.
const STARVED_MILLICORES: u64 = 10;
/// What a node may still allocate: next to nothing, since it has most of what it needs.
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

/// The node is restarted with another clock, and after a while with the right one: two jumps.
async fn skew_clock(ctx: &RunContext, node: u64, rng: &Rng, hold: Duration) -> Result<Option<InjectedFault>> {
    let offset_secs = rng.pick(&[60, 5, 1, -1, -5]).copied().unwrap_or(5);
    // Timers go by the monotonic clock, which no administrator can set; this leaves it alone.
    let env_vars: Vec<(OsString, OsString)> = vec![
        ("LD_PRELOAD".into(), clock_skew_library()?.into_os_string()),
        ("DATEFUDGE".into(), (-offset_secs).to_string().into()),
    ];
    ctx.nodes.kill(&[node])?;
    ctx.start_node_with_env(node, &env_vars)?;
    sleep(hold).await;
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
    let evidence = format!("its log's last stamp is {last}, the time was {now} s since 1970");
    Ok(InjectedFault::new(
        [node],
        format!("{offset_secs:+} s"),
        if loaded { evidence } else { String::new() },
    ))
}

/// Far more clients than the cluster can serve at once: it must refuse or delay, and lose nothing.
async fn overload(ctx: &RunContext, rng: &Rng, hold: Duration) -> Result<Option<InjectedFault>> {
    let seed = rng.next_u64();
    let plan = WorkloadOptions {
        clients: OVERLOAD_CLIENTS,
        workers_per_key: WORKERS_PER_KEY_MAX,
        // The clients of different bursts must not be taken for each other.
        first_client: seed >> 8 << 8,
        prefix: format!("burst{seed:x}-"),
        value_bytes: 8..4000,
        think_time: Duration::ZERO..Duration::from_micros(1),
        short_timeout_per_mille: 50,
        ..WorkloadOptions::new(seed)
    };
    let load = Workload::start(plan, &ctx.client_factory);
    ctx.hold_fault(hold, async || Ok(load.acked())).await?;
    let mut stats = load.stop().await;
    ctx.add_keys(std::mem::take(&mut stats.keys));
    let summary =
        format!("{} acknowledged, {} refused, {} of unknown outcome", stats.ok, stats.failed, stats.unknown);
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
        // The kernel may kill it.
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
    let evidence = if limit_hits == 0 { String::new() } else { format!("the limit bit {limit_hits} times") };
    Ok(InjectedFault::new([node], format!("limit {limit}"), evidence))
}
