//! A node process and its directory. Tests can kill, stop, pause, restart and wipe it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use flotilla_test_support::node::NodeSpec;
use flotilla_test_support::process::ServerProcess;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use tokio::time::{Instant, sleep};

use super::binary;
use super::wait::wait_for_line;

/// How long a graceful shutdown, or pausing a process, may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to check whether a node has started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A node's [`ServerProcess`] with its arguments and directory. Every failure panics.
pub struct NodeProcess {
    spec: NodeSpec,
    dir: PathBuf,
    process: ServerProcess,
}

impl NodeProcess {
    /// Creates the node's directory under `parent` and writes its settings file. Does not start the node.
    pub fn new(spec: NodeSpec, parent: &Path) -> Self {
        let dir = parent.join(format!("node-{}", spec.node));
        let process = spec.create(&dir).expect("the node directory can be created");
        Self { spec, dir, process }
    }

    /// Returns the spec that the node was created with.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Starts the process.
    pub fn start(&self) {
        self.start_with_env(&[]);
    }

    /// Starts the process with additional environment variables, for this run only.
    pub fn start_with_env(&self, env_vars: &[(&str, &str)]) {
        assert!(self.exit_status().is_none(), "node {} has exited: call `restart`", self.spec.node);
        self.spawn(env_vars);
    }

    fn spawn(&self, env_vars: &[(&str, &str)]) {
        let mut command = binary::command_with_pdeathsig(&binary::flotilla_path());
        command.args(self.arguments());
        let mut all: Vec<_> =
            self.spec.env_vars.iter().map(|(name, value)| (name.into(), value.into())).collect();
        all.extend(env_vars.iter().map(|(name, value)| (name.into(), value.into())));
        self.process.start(command, &all).expect("the node starts");
    }

    /// Returns the arguments to `flotilla` that start this node.
    pub fn arguments(&self) -> Vec<String> {
        self.spec.arguments(&self.dir, &self.data_dir())
    }

    /// Returns whether the process is alive. A paused process counts as running.
    pub fn is_running(&self) -> bool {
        self.process.pid().is_some()
    }

    /// Returns whether the process is in the stopped state.
    pub fn is_paused(&self) -> bool {
        self.process.state() == Some('T')
    }

    /// Returns the exit status if the process has exited on its own. A node ended by [`Self::kill9`] or
    /// [`Self::stop`] has none.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.process.exit_status()
    }

    /// Returns the process id, if the node is running or paused.
    pub fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.process.pid()?.try_into().ok()?)
    }

    /// Lowers the running process's limit of open files.
    pub fn limit_open_files(&self, count: u64) {
        let limit = Rlimit { current: Some(count), maximum: Some(count) };
        let pid = self.pid().expect("the node is running");
        prlimit(Some(pid), Resource::Nofile, limit).expect("a limit can be lowered");
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill9(&self) {
        self.process.kill().expect("the node can be killed");
    }

    /// Sends SIGTERM, waits until the process has exited, and asserts that it exited successfully.
    pub async fn stop(&self) {
        // A node answers status requests before it has finished starting, and a signal then makes it fail.
        let started = self.pid().map(|pid| format!("\"pid\":{}}}", pid.as_raw_nonzero())).unwrap_or_default();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.log_text().contains(&started) && self.is_running() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.process.stop(STOP_TIMEOUT).await.expect("the node stops gracefully");
    }

    /// Sends SIGSTOP and waits until the process is in the stopped state.
    pub fn pause(&self) {
        self.process.signal(Signal::STOP).expect("the signal can be sent");
        let state = self.process.state();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            if self.is_paused() {
                return;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        panic!("node {} was sent SIGSTOP but is in state {state:?}", self.spec.node);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.process.signal(Signal::CONT).expect("the signal can be sent");
    }

    /// Starts the node again after it was stopped or killed.
    pub fn restart(&self) {
        self.spawn(&[]);
    }

    /// Removes the data directory. The node must not be running.
    pub fn wipe(&self) {
        assert!(!self.is_running(), "cannot wipe node {} while it is running", self.spec.node);
        fs::remove_dir_all(self.data_dir()).expect("a data directory can be removed");
    }

    /// Returns the whole log, including earlier runs of the node.
    pub fn log_text(&self) -> String {
        self.process.log_text()
    }

    /// Waits until one line of the log contains all `parts`.
    pub async fn wait_for_log(&self, parts: &[&str]) {
        wait_for_line(|| self.log_text(), parts).await;
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        self.process.log_tail()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of node {} ---\n{}", self.spec.node, self.log_tail());
        }
    }
}
