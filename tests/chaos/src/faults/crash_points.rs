//! Kills a node at specific points that a randomly timed kill rarely hits.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::Rng;
use tokio::time::{sleep, timeout};

use super::strace::{DISK_SYSCALLS, Tracer};
use super::{FaultClass, InjectedFault};
use crate::node::poller::ClusterStatus;
use crate::run::context::RunContext;

/// How long to wait for a leader to purge log entries that the killed node lacks.
const LOG_PURGE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait for the restarted node to begin installing a snapshot.
const INSTALL_START_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay from the start of a snapshot install to the kill. A whole install takes tens of milliseconds.
const KILL_DELAY: Range<Duration> = Duration::ZERO..Duration::from_millis(8);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Sends SIGKILL to a node as it enters a randomly chosen system call that modifies its disk. The call has no
/// effect.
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
    let tracer =
        Tracer::attach(pid, calls, &inject_spec, ctx.nodes.node(node)?.spec.dir.join("strace")).await?;
    let hits = RunContext::wait_for_hits(async || Ok(tracer.injected_count())).await;
    let last_syscall = tracer.killed_syscall();
    if tracer.detach().await?.max(hits?) == 0 {
        // No thread made enough calls before the timeout.
        ctx.nodes.forbid_exit(node);
        return Ok(None);
    }
    ctx.hold(hold).await;
    ctx.force_restart(node).await?;
    Ok(InjectedFault::new(
        [node],
        format!("{calls}, {inject_spec}"),
        format!("{last_syscall}: killed by SIGKILL"),
    ))
}

/// Sends SIGKILL to a node while it installs a snapshot.
///
/// To force a snapshot, the node is first kept down until a leader has purged log entries that the node
/// lacks.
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
    let data = &ctx.nodes.node(node)?.spec.data;
    let mut installed = Vec::new();
    if needs_snapshot && timeout(INSTALL_START_TIMEOUT, wait_for_snapshot_install(data)).await.is_ok() {
        sleep(rng.duration(KILL_DELAY)).await;
        evidence = ctx.nodes.kill(&[node])?;
        installed = replicas_installing_snapshot(data);
        ctx.hold(hold).await;
        ctx.start_node(node)?;
    }
    // If no install started, or it finished before the kill, the fault counts as an ordinary kill.
    let downgraded_to = installed.is_empty().then_some(FaultClass::Kill);
    Ok(Some(InjectedFault { nodes: vec![node], detail: installed.join(", "), evidence, downgraded_to }))
}

/// Waits until a leader has purged entries that were committed after `node` went down.
pub(crate) async fn wait_until_log_purged(ctx: &RunContext, node: u64) {
    let mut committed_at_kill = BTreeMap::new();
    let is_purged = |status: &ClusterStatus| {
        status.committed_on(node).into_iter().any(|(gid, committed)| {
            let committed_at_kill = *committed_at_kill.entry(gid).or_insert(committed);
            status.purged.get(&gid).is_some_and(|purged| *purged > committed_at_kill)
        })
    };
    ctx.wait_for_status(is_purged).await;
}

/// Waits until a replica in the data directory `data` is installing a snapshot.
async fn wait_for_snapshot_install(data: &Path) {
    while replicas_installing_snapshot(data).is_empty() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the replica directories that hold more than one database. An install creates the new database
/// before it removes the old one.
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
        assert_eq!(
            replicas_installing_snapshot(&dir),
            Vec::<String>::new(),
            "the directory does not exist yet"
        );
        for name in ["g1-i1-m1/db-3", "g1-i1-m1/snapshot-7-1", "g2-i1-m4/db-1", "g2-i1-m4/db-2"] {
            fs::create_dir_all(dir.join("data").join(name)).expect("a temporary directory");
        }
        assert_eq!(replicas_installing_snapshot(&dir), ["g2-i1-m4"]);
        fs::remove_dir_all(&dir).expect("remove the temporary directory");
    }
}
