//! Processes that die at a chosen point, where a kill at any time hardly ever falls.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::Rng;
use tokio::time::{sleep, timeout};

use super::trace::{DISK_SYSCALLS, Tracer};
use super::{FaultClass, InjectedFault};
use crate::node::watch::ClusterStatus;
use crate::run::context::RunContext;

/// How long the others may take to throw away what a node misses, and the node until it installs their snapshot.
const LOG_PURGE_TIMEOUT: Duration = Duration::from_secs(40);
const INSTALL_START_TIMEOUT: Duration = Duration::from_secs(20);
/// How far into an install the node dies. All of it takes some tens of milliseconds.
const KILL_DELAY: Range<Duration> = Duration::ZERO..Duration::from_millis(8);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// SIGKILL right before some call by which the node changes its disk: the call does nothing any more.
pub(super) async fn kill_at_syscall(
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let node = ctx.pick_node(rng);
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let process = &ctx.nodes.node(node)?.process;
    let Some((pid, (calls, calls_max))) = process.pid().zip(rng.pick(&DISK_SYSCALLS).copied()) else {
        return Ok(None);
    };
    let inject_spec = format!("signal=KILL:when={}", rng.within(1..calls_max + 1));
    ctx.nodes.allow_exit(node);
    let tracer = Tracer::attach(pid, calls, &inject_spec, process.spec().dir.join("strace")).await?;
    let hits = ctx.hold_fault(Duration::ZERO, async || Ok(tracer.injected_count())).await;
    let last_syscall = tracer.last_syscall();
    if tracer.detach().await?.max(hits?) == 0 {
        // No thread came so far in time.
        ctx.nodes.forbid_exit(node);
        return Ok(None);
    }
    sleep(hold).await;
    ctx.force_restart(node).await?;
    Ok(InjectedFault::new(
        [node],
        format!("{calls}, {inject_spec}"),
        format!("{last_syscall}: killed by SIGKILL"),
    ))
}

/// SIGKILL in the middle of the install of a snapshot. The node is away until the others no longer have the entries that it misses.
pub(super) async fn kill_during_snapshot_install(
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let node = ctx.pick_node(rng);
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    let mut evidence = ctx.nodes.kill(&[node])?;
    let needs_snapshot = timeout(LOG_PURGE_TIMEOUT, wait_until_log_purged(ctx, node)).await.is_ok();
    ctx.start_node(node)?;
    let data = &ctx.nodes.node(node)?.process.spec().data;
    let mut installed = Vec::new();
    if needs_snapshot && timeout(INSTALL_START_TIMEOUT, wait_for_snapshot_install(data)).await.is_ok() {
        sleep(rng.duration(KILL_DELAY)).await;
        evidence = ctx.nodes.kill(&[node])?;
        installed = replicas_installing_snapshot(data);
        sleep(hold).await;
        ctx.start_node(node)?;
    }
    // Without an install, or after it, it was a kill as others are.
    let downgraded_to = installed.is_empty().then_some(FaultClass::Kill);
    Ok(Some(InjectedFault { nodes: vec![node], detail: installed.join(", "), evidence, downgraded_to }))
}

/// Returns once some group has thrown away entries that a node has never seen, which is down.
async fn wait_until_log_purged(ctx: &RunContext, node: u64) {
    let mut statuses = ctx.statuses.clone();
    // The next picture may be from before its death.
    statuses.mark_unchanged();
    for _ in 0..2 {
        if statuses.changed().await.is_err() {
            return;
        }
    }
    let mut committed_at_kill = BTreeMap::new();
    let is_purged = |status: &ClusterStatus| {
        status.committed_on(node).into_iter().any(|(gid, committed)| {
            let committed_at_kill = *committed_at_kill.entry(gid).or_insert(committed);
            status.purged.get(&gid).is_some_and(|purged| *purged > committed_at_kill)
        })
    };
    drop(statuses.wait_for(is_purged).await);
}

/// Returns once a node installs a snapshot.
async fn wait_for_snapshot_install(data: &Path) {
    while replicas_installing_snapshot(data).is_empty() {
        sleep(POLL_INTERVAL).await;
    }
}

/// The replicas of a node that have a second database: a snapshot becomes one before the old one goes.
fn replicas_installing_snapshot(data: &Path) -> Vec<String> {
    let names = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<Vec<_>>()
    };
    let replicas = data.join("data");
    let databases = |replica: &String| {
        names(&replicas.join(replica)).iter().filter(|name| name.starts_with("db-")).count()
    };
    names(&replicas).into_iter().filter(|replica| databases(replica) > 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_database_indicates_snapshot_install() {
        let dir = std::env::temp_dir().join(format!("installs-{}", std::process::id()));
        assert_eq!(replicas_installing_snapshot(&dir), Vec::<String>::new(), "nothing is there yet");
        for name in ["g1-i1-m1/db-3", "g1-i1-m1/snapshot-7-1", "g2-i1-m4/db-1", "g2-i1-m4/db-2"] {
            fs::create_dir_all(dir.join("data").join(name)).expect("a temporary directory");
        }
        assert_eq!(replicas_installing_snapshot(&dir), ["g2-i1-m4"]);
        fs::remove_dir_all(&dir).expect("it is ours");
    }
}
