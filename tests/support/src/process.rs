//! Starts, signals and stops a server process. The end-to-end tests and the chaos runs both use it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of log lines included in error messages.
const TAIL_LINES: usize = 40;

/// A node's process, running or not. Dropping it kills the process.
#[derive(Debug)]
pub struct ServerProcess {
    node: u64,
    log_path: PathBuf,
    child: Mutex<Option<Child>>,
}

impl ServerProcess {
    /// Creates the handle without starting the process.
    pub fn new(node: u64, log_path: PathBuf) -> Self {
        Self { node, log_path, child: Mutex::new(None) }
    }

    /// Runs `command` with `env_vars` and without the [`env_vars_to_remove`], and returns its pid.
    ///
    /// # Errors
    /// Fails if the process is already running or cannot be started.
    pub fn start(&self, mut command: Command, env_vars: &[(OsString, OsString)]) -> Result<u32> {
        let node = self.node;
        ensure!(self.pid().is_none(), "node {node} is already running");
        let log = File::options().create(true).append(true).open(&self.log_path)?;
        for name in env_vars_to_remove() {
            command.env_remove(name);
        }
        command.envs(env_vars.iter().cloned());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start node {node}"))?;
        let pid = child.id();
        *self.lock() = Some(child);
        Ok(pid)
    }

    /// Returns the pid if the process is running or paused.
    pub fn pid(&self) -> Option<u32> {
        let mut child = self.lock();
        let child = child.as_mut()?;
        matches!(child.try_wait(), Ok(None)).then(|| child.id())
    }

    /// Returns the exit status if the process has exited on its own.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.lock().as_mut().and_then(|child| child.try_wait().ok().flatten())
    }

    /// Sends `signal`.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let node = self.node;
        let Some(pid) = self.pid() else { bail!("node {node} is not running: {}", self.log_tail()) };
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("pid out of range")?;
        kill_process(pid, signal).with_context(|| format!("cannot signal node {node}"))
    }

    /// Sends SIGKILL, waits for the process to die, and returns the evidence.
    ///
    /// # Errors
    /// Fails if the process is not running, or exits for another reason.
    pub fn kill(&self) -> Result<String> {
        self.signal(Signal::KILL)?;
        let mut child = self.lock().take().context("the process handle was taken concurrently")?;
        let status = child.wait()?;
        let node = self.node;
        ensure!(status.signal() == Some(9), "node {node} was sent SIGKILL but exited with {status}");
        Ok(format!("pid {} killed by SIGKILL", child.id()))
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// Fails on a timeout or an unsuccessful exit status.
    pub async fn stop(&self, timeout: Duration) -> Result<String> {
        self.signal(Signal::TERM)?;
        let node = self.node;
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exit_status() {
                let pid = self.lock().take().map_or(0, |child| child.id());
                ensure!(
                    status.success(),
                    "node {node} exited with {status} during a graceful shutdown:\n{}",
                    self.log_tail()
                );
                return Ok(format!("pid {pid} stopped"));
            }
            ensure!(
                Instant::now() < deadline,
                "node {node} did not stop within {timeout:?}:\n{}",
                self.log_tail()
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the process state from `/proc/<pid>/stat`, such as `R`, `S`, `D` or `T` (stopped).
    pub fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid()?)).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// Returns the node's whole log, across restarts.
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log_path).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log_text();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.lock().take() {
            // The process may already have exited.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Returns the inherited environment variables that must not reach a process under test: Flotilla settings
/// and AWS credentials.
pub fn env_vars_to_remove() -> Vec<OsString> {
    let is_setting = |name: &OsString| {
        let name = name.to_string_lossy();
        name.starts_with("FLOTILLA_") || name.starts_with("AWS_")
    };
    std::env::vars_os().map(|(name, _)| name).filter(is_setting).collect()
}
