//! Listens for shutdown signals, and stops the nodes of a local cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cluster_dir::ClusterDir;
use crate::process::{self, NodeProcess};
use crate::progress::Progress;

/// The time allowed for a graceful shutdown before the node is killed.
const GRACEFUL_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The time allowed for a killed process to exit. It can take long if the process is blocked on disk I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A listener for SIGTERM, SIGINT and, optionally, SIGHUP.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl ShutdownSignals {
    /// Installs handlers for SIGTERM and SIGINT, which then no longer terminate the process.
    ///
    /// # Errors
    /// Fails if a signal handler cannot be installed.
    pub fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: None,
        })
    }

    /// Also listens for SIGHUP, unless the process ignores it, as it does under `nohup`.
    ///
    /// # Errors
    /// Fails if the signal handler cannot be installed.
    pub fn with_hangup(self) -> Result<Self> {
        if flotilla_resources::platform::is_hangup_ignored() {
            return Ok(self);
        }
        let hangup = signal(SignalKind::hangup()).context("cannot listen for signals")?;
        Ok(Self { hangup: Some(hangup), ..self })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            Some(()) = async { self.hangup.as_mut()?.recv().await } => "SIGHUP",
        }
    }
}

/// Keeps the signals that concern only a node's output from terminating it: SIGHUP, which a closed terminal
/// or a log rotation sends, and SIGXFSZ, which reports that a file has reached its size limit.
pub(crate) fn ignore_harmless_signals() -> Result<()> {
    let listen = |kind| signal(kind).context("cannot listen for signals");
    // The handler stays installed when its listener is dropped. The write that caused the signal then fails.
    drop(listen(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);
    let mut hangup = listen(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::info!("ignoring SIGHUP: node settings are read only at startup; SIGTERM stops the node");
        }
    });
    Ok(())
}

/// Sends SIGTERM to the `running` nodes, and SIGKILL to those that do not exit in time. Returns the ids of
/// the killed nodes.
///
/// # Errors
/// Fails if a process cannot be signalled or survives SIGKILL, or if a pid file cannot be removed.
pub async fn stop(dir: &ClusterDir, running: &[(u32, NodeProcess)]) -> Result<Vec<u32>> {
    let progress = Progress::spinner();
    for (node, process) in running {
        process.terminate().with_context(|| format!("cannot stop node {node} (pid {})", process.pid()))?;
    }
    let mut remaining = wait_for_exit(running.to_vec(), GRACEFUL_STOP_TIMEOUT, &progress).await;
    for (node, process) in &remaining {
        let seconds = GRACEFUL_STOP_TIMEOUT.as_secs();
        progress.println(format_args!(
            "node {node} (pid {}) did not stop within {seconds} s; sending SIGKILL",
            process.pid()
        ));
        process.kill().with_context(|| format!("cannot kill node {node} (pid {})", process.pid()))?;
    }
    let killed = remaining.iter().map(|(node, _)| *node).collect();
    remaining = wait_for_exit(remaining, KILL_TIMEOUT, &progress).await;
    if let Some((node, process)) = remaining.first() {
        anyhow::bail!(
            "node {node} (pid {}) is still running after SIGKILL; it may be blocked on disk I/O",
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
        let nodes = flotilla_proto::format::nodes(remaining.iter().map(|(node, _)| u64::from(*node)));
        progress.set_status(format!("waiting for {nodes} to stop"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
