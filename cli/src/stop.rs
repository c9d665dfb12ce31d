//! Stopping: which signals ask for it, and how the nodes of a cluster directory are stopped.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cluster_dir::ClusterDir;
use crate::process::{self, NodeProcess};
use crate::progress::Progress;

/// How long a node may take to stop politely.
const GRACEFUL_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the kernel may take to remove a killed process: a disk that hangs.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to look whether a process is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// SIGTERM and SIGINT.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl ShutdownSignals {
    /// From now on these signals do not end the process.
    pub fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: None,
        })
    }

    /// SIGHUP as well, unless it is ignored, as under `nohup`.
    pub fn with_hangup(self) -> Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        // A bit for each signal, and this is the first.
        if ignored.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1)) {
            return Ok(self);
        }
        let hangup = signal(SignalKind::hangup()).context("cannot listen for signals")?;
        Ok(Self { hangup: Some(hangup), ..self })
    }

    /// Waits for the next one, and names it.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            Some(()) = async { self.hangup.as_mut()?.recv().await } => "SIGHUP",
        }
    }
}

/// Stops these processes of a cluster: politely, after a while by force. Says which were killed.
pub async fn stop(dir: &ClusterDir, running: &[(u32, NodeProcess)]) -> Result<Vec<u32>> {
    let progress = Progress::spinner();
    for (node, process) in running {
        process.terminate().with_context(|| format!("cannot stop node {node} (pid {})", process.pid()))?;
    }
    let mut remaining = wait_for_exit(running.to_vec(), GRACEFUL_STOP_TIMEOUT, &progress).await;
    for (node, process) in &remaining {
        let seconds = GRACEFUL_STOP_TIMEOUT.as_secs();
        progress.println(format_args!(
            "node {node} (pid {}) did not stop within {seconds} s: killed",
            process.pid()
        ));
        process.kill().with_context(|| format!("cannot kill node {node} (pid {})", process.pid()))?;
    }
    let killed = remaining.iter().map(|(node, _)| *node).collect();
    remaining = wait_for_exit(remaining, KILL_TIMEOUT, &progress).await;
    if let Some((node, process)) = remaining.first() {
        anyhow::bail!(
            "node {node} (pid {}) is still there after SIGKILL: does its disk hang?",
            process.pid()
        );
    }
    for (node, _) in running {
        process::remove_pid_file(&dir.node_dir(*node))?;
    }
    Ok(killed)
}

async fn wait_for_exit(
    mut remaining: Vec<(u32, NodeProcess)>,
    timeout: Duration,
    progress: &Progress,
) -> Vec<(u32, NodeProcess)> {
    let started = Instant::now();
    loop {
        remaining.retain(|(_, process)| process.is_alive());
        if remaining.is_empty() || started.elapsed() >= timeout {
            return remaining;
        }
        let names: Vec<_> = remaining.iter().map(|(node, _)| node.to_string()).collect();
        progress.set_status(format!("waiting for node {} to stop", names.join(", ")));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
