//! A node process and its directory. Tests can kill, stop, pause, restart and wipe it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::binary;

/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of log lines printed when a test fails.
const TAIL_LINES: usize = 40;

/// The arguments, settings and environment of a node process.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// The node id.
    pub node: u64,
    /// The cluster id, as 32 hex digits.
    pub cluster: String,
    /// The gRPC listen address for clients.
    pub listen: String,
    /// The address that clients use: the listen address, or a proxy in front of it.
    pub advertise: String,
    /// The gRPC listen address for other nodes.
    pub peer_listen: String,
    /// The address that other nodes use: the peer listen address, or a proxy in front of it.
    pub peer_advertise: String,
    /// The HTTP listen address, if HTTP is enabled.
    pub http: Option<String>,
    /// The listen address for Redis clients, if the node serves them.
    pub redis: Option<String>,
    /// The node ids and peer addresses of the controller's initial replicas.
    pub controllers: Vec<(u64, String)>,
    /// The number of shards, for `flotilla init`.
    pub shards: u32,
    /// The failure domain, or empty for none.
    pub zone: String,
    /// The contents of the TOML settings file.
    pub settings: String,
    /// Additional environment variables.
    pub env_vars: Vec<(String, String)>,
}

/// A node process, running or not. Dropping it kills the process.
pub struct NodeProcess {
    spec: NodeSpec,
    dir: PathBuf,
    child: Mutex<Option<Child>>,
}

impl NodeProcess {
    /// Creates the node's directory under `parent` and writes its settings file. Does not start the node.
    pub fn new(spec: NodeSpec, parent: &Path) -> Self {
        let dir = parent.join(format!("node-{}", spec.node));
        fs::create_dir_all(&dir).expect("the node directory can be created");
        fs::write(dir.join("settings.toml"), &spec.settings).expect("the settings file can be written");
        Self { spec, dir, child: Mutex::new(None) }
    }

    /// Returns the spec that the node was created with.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the file that receives the node's stdout and stderr, across restarts.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Starts the process.
    pub fn start(&self) {
        self.start_with_env(&[]);
    }

    /// Starts the process with additional environment variables, for this run only.
    pub fn start_with_env(&self, env_vars: &[(&str, &str)]) {
        let mut child = self.child.lock().expect("the lock is not poisoned");
        assert!(child.is_none(), "node {} is already running", self.spec.node);
        let log =
            File::options().create(true).append(true).open(self.log_path()).expect("a log can be opened");
        let mut command = binary::command_with_pdeathsig(&binary::flotilla_path());
        command.args(self.arguments());
        for name in binary::env_vars_to_remove() {
            command.env_remove(name);
        }
        command.envs(self.spec.env_vars.iter().cloned()).envs(env_vars.iter().copied());
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log handle can be cloned"))
            .stderr(log);
        *child = Some(command.spawn().expect("the binary can be started"));
    }

    /// Returns the arguments to `flotilla` that start this node.
    pub fn arguments(&self) -> Vec<String> {
        let spec = &self.spec;
        let controllers: Vec<_> =
            spec.controllers.iter().map(|(node, address)| format!("{node}={address}")).collect();
        let pairs = [
            ("--node", spec.node.to_string()),
            ("--cluster", spec.cluster.clone()),
            ("--dir", self.data_dir().display().to_string()),
            ("--listen", spec.listen.clone()),
            ("--advertise", spec.advertise.clone()),
            ("--peer-listen", spec.peer_listen.clone()),
            ("--peer-advertise", spec.peer_advertise.clone()),
            ("--controllers", controllers.join(",")),
            ("--settings", self.dir.join("settings.toml").display().to_string()),
        ];
        let mut arguments = vec!["node".to_owned()];
        arguments.extend(pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        if let Some(redis) = &spec.redis {
            arguments.extend(["--redis".to_owned(), redis.clone()]);
        }
        if let Some(http) = &spec.http {
            arguments.extend(["--http".to_owned(), http.clone()]);
        }
        if !spec.zone.is_empty() {
            arguments.extend(["--zone".to_owned(), spec.zone.clone()]);
        }
        arguments
    }

    /// Returns whether the process is alive. A paused process counts as running.
    pub fn is_running(&self) -> bool {
        self.exit_status().is_none() && self.pid().is_some()
    }

    /// Returns the exit status if the process has exited on its own. A node ended by [`Self::kill9`] or
    /// [`Self::stop`] has none.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        let mut child = self.child.lock().expect("the lock is not poisoned");
        child.as_mut().and_then(|child| child.try_wait().expect("the child can be waited for"))
    }

    /// Returns the process id, if the node has been started and not killed or stopped since.
    pub fn pid(&self) -> Option<Pid> {
        self.child.lock().expect("the lock is not poisoned").as_ref().map(Pid::from_child)
    }

    fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("node {} was not started", self.spec.node));
        assert!(self.is_running(), "node {} exited unexpectedly:\n{}", self.spec.node, self.log_tail());
        kill_process(pid, signal).expect("the signal can be sent");
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill9(&self) {
        self.signal(Signal::KILL);
        let child = self.child.lock().expect("the lock is not poisoned").take();
        let status = child.expect("the node was running").wait().expect("the child can be waited for");
        assert!(!status.success(), "node {} was killed but exited successfully", self.spec.node);
    }

    /// Sends SIGTERM, waits until the process has exited, and asserts that it exited successfully.
    pub async fn stop(&self) {
        // A node answers status requests before it has finished starting, and a signal then makes it fail.
        let started = self.pid().map(|pid| format!("\"pid\":{}}}", pid.as_raw_nonzero())).unwrap_or_default();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.log_text().contains(&started) && self.is_running() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.signal(Signal::TERM);
        let deadline = Instant::now() + STOP_TIMEOUT;
        let status = loop {
            if let Some(status) = self.exit_status() {
                break status;
            }
            let node = self.spec.node;
            assert!(
                Instant::now() < deadline,
                "node {node} did not stop in {STOP_TIMEOUT:?}:\n{}",
                self.log_tail()
            );
            sleep(POLL_INTERVAL).await;
        };
        assert!(status.success(), "node {} stopped with {status}:\n{}", self.spec.node, self.log_tail());
        self.clear_child();
    }

    /// Sends SIGSTOP and waits until the process is in the stopped state.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let state = self.process_state();
        for _ in 0..500 {
            if self.process_state() == Some('T') {
                return;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        panic!("node {} was sent SIGSTOP but is in state {state:?}", self.spec.node);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Returns the state from `/proc/<pid>/stat`: R, S, D, T (stopped) or Z.
    fn process_state(&self) -> Option<char> {
        let pid = self.pid()?.as_raw_nonzero();
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// Forgets an exited process, so that the node can be started again.
    fn clear_child(&self) {
        *self.child.lock().expect("the lock is not poisoned") = None;
    }

    /// Starts the node again after it was stopped or killed.
    pub fn restart(&self) {
        assert!(!self.is_running(), "node {} is still running", self.spec.node);
        self.clear_child();
        self.start();
    }

    /// Removes the data directory. The node must not be running.
    pub fn wipe(&self) {
        assert!(!self.is_running(), "cannot wipe node {} while it is running", self.spec.node);
        fs::remove_dir_all(self.data_dir()).expect("a data directory can be removed");
    }

    /// Returns the whole log, including earlier runs of the node.
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log_text();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of node {} ---\n{}", self.spec.node, self.log_tail());
        }
        let child = self.child.get_mut().ok().and_then(Option::take);
        if let Some(mut child) = child {
            // Killing fails only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
