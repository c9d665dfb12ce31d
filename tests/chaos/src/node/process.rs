//! Starts, signals and stops the process of one node.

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

use crate::host::command::find_program;

/// How long a graceful shutdown may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of log lines included in error messages.
const TAIL_LINES: usize = 15;

/// The parameters for starting a node's process.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSpec {
    /// The node id.
    pub node: u64,
    /// The path of the `flotilla` binary.
    pub binary: PathBuf,
    /// The directory for the node's log, settings file and strace output.
    pub dir: PathBuf,
    /// The node's data directory.
    pub data: PathBuf,
    /// The arguments after `flotilla node`.
    pub arguments: Vec<String>,
    /// The path of the node's network namespace, if it has one.
    pub netns: Option<PathBuf>,
}

/// A node's process, running or not. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    spec: ProcessSpec,
    child: Mutex<Option<Child>>,
}

impl NodeProcess {
    /// Creates the handle without starting the process.
    pub fn new(spec: ProcessSpec) -> Self {
        Self { spec, child: Mutex::new(None) }
    }

    pub fn spec(&self) -> &ProcessSpec {
        &self.spec
    }

    /// Returns the path of the file that receives the node's stdout and stderr.
    pub fn log_path(&self) -> PathBuf {
        self.spec.dir.join("log")
    }

    /// Starts the process with additional environment variables, and returns its pid.
    pub fn start(&self, env_vars: &[(OsString, OsString)]) -> Result<u32> {
        let node = self.spec.node;
        ensure!(self.pid().is_none(), "node {node} is already running");
        let log = File::options().create(true).append(true).open(self.log_path())?;
        let mut command = self.command()?;
        for name in inherited_env_vars_to_remove() {
            command.env_remove(name);
        }
        command.envs(env_vars.iter().cloned());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start node {node}"))?;
        let pid = child.id();
        *self.lock() = Some(child);
        Ok(pid)
    }

    /// Builds the command line. The wrappers (`nsenter`, `setpriv`) `exec` the next program, so the child's
    /// pid is the node's pid.
    fn command(&self) -> Result<Command> {
        let mut line: Vec<OsString> = Vec::new();
        if let Some(netns) = &self.spec.netns {
            let mut net = OsString::from("--net=");
            net.push(netns);
            line.extend(["nsenter".into(), net]);
        }
        // The parent-death signal kills the node if the harness is killed.
        line.extend(["setpriv", "--pdeathsig", "KILL"].map(OsString::from));
        line.push(self.spec.binary.clone().into());
        line.push("node".into());
        let program = find_program(&line[0].to_string_lossy())
            .context("setpriv or nsenter not found: install util-linux")?;
        let mut command = Command::new(program);
        command.args(&line[1..]).args(&self.spec.arguments);
        Ok(command)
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

    /// Clears the handle of a process that has exited on its own.
    pub fn clear_exited(&self) {
        let mut child = self.lock();
        if child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None))) {
            *child = None;
        }
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let node = self.spec.node;
        let Some(pid) = self.pid() else { bail!("node {node} is not running: {}", self.log_tail()) };
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("pid out of range")?;
        kill_process(pid, signal).with_context(|| format!("cannot signal node {node}"))
    }

    /// Sends SIGKILL, waits for the process to die, and returns the evidence.
    pub fn kill(&self) -> Result<String> {
        self.signal(Signal::KILL)?;
        let mut child = self.lock().take().context("the process handle was taken concurrently")?;
        let status = child.wait()?;
        let node = self.spec.node;
        ensure!(status.signal() == Some(9), "node {node} was sent SIGKILL but exited with {status}");
        Ok(format!("pid {} killed by SIGKILL", child.id()))
    }

    /// Sends SIGTERM and waits for the process to exit. Fails on a timeout or an unsuccessful exit status.
    pub async fn stop(&self) -> Result<String> {
        self.signal(Signal::TERM)?;
        let (node, deadline) = (self.spec.node, Instant::now() + SHUTDOWN_TIMEOUT);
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
                "node {node} did not stop within {SHUTDOWN_TIMEOUT:?}:\n{}",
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
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Returns the last [`TAIL_LINES`] lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log_text();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.lock().take() {
            // The process may already have exited.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Returns the environment variables that a node must not inherit: node settings and the user's AWS
/// credentials. Migrations read their credentials from a file in the run directory.
fn inherited_env_vars_to_remove() -> impl Iterator<Item = OsString> {
    let affects_node = |name: &OsString| {
        let name = name.to_string_lossy();
        name.starts_with("FLOTILLA_") || name.starts_with("AWS_")
    };
    std::env::vars_os().map(|(name, _)| name).filter(affects_node)
}
