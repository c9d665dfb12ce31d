//! System call injection with `strace -e inject`: fails or delays a call of a running process, or kills the
//! process at that call.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::host::command::find_program;

/// Time allowed for strace to attach to all threads.
const ATTACH_DELAY: Duration = Duration::from_millis(500);
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The system calls that make data durable, in strace syntax.
pub(super) const SYNC_SYSCALLS: &str = "fdatasync,fsync";

/// The system calls that modify a node's disk, in strace syntax.
///
/// Each has an upper bound for `when=N`, which kills the process at the Nth such call of any one thread. The
/// bounds reflect how frequent the calls are: a node makes hundreds of writes and syncs per second, but makes
/// the other calls only for snapshots and new log files.
pub(super) const DISK_SYSCALLS: [(&str, u64); 6] = [
    ("fdatasync", 100),
    ("fsync", 10),
    ("/^p?write(64)?$", 300),
    ("/^rename", 3),
    ("/^unlink", 5),
    ("/^link", 5),
];

/// Substrings of strace output that mark a failed call, a delayed call and a killed thread.
const INJECTION_MARKERS: [&str; 3] = ["INJECTED", "DELAYED", "killed by SIGKILL"];

/// A running strace process.
#[derive(Debug)]
pub(super) struct Tracer {
    child: Child,
    output_path: PathBuf,
}

impl Tracer {
    /// Attaches to process `pid` and applies `inject_spec` to the system calls in `calls`. Both use strace
    /// syntax.
    pub async fn attach(pid: u32, calls: &str, inject_spec: &str, output_path: PathBuf) -> Result<Self> {
        Self::attach_to_paths(pid, calls, &[], inject_spec, output_path).await
    }

    /// Like [`Self::attach`], but affects only the calls on `paths`, unless that list is empty.
    pub async fn attach_to_paths(
        pid: u32,
        calls: &str,
        paths: &[PathBuf],
        inject_spec: &str,
        output_path: PathBuf,
    ) -> Result<Self> {
        // Output from an earlier tracer must not count as evidence.
        drop(std::fs::remove_file(&output_path));
        let mut command =
            Command::new(find_program("setpriv").context("setpriv not found: install util-linux")?);
        command.args(["--pdeathsig", "KILL", "strace", "-f", "-qq", "-o"]).arg(&output_path);
        command.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{inject_spec}")]);
        for path in paths {
            command.arg("-P").arg(path);
        }
        command.args(["-p", &pid.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().context("cannot start strace")?;
        let mut tracer = Self { child, output_path };
        sleep(ATTACH_DELAY).await;
        // The injection may already have killed the process, in which case strace has exited too.
        let is_attached = tracer.child.try_wait()?.is_none() || tracer.injected_count() > 0;
        ensure!(is_attached, "strace could not attach to process {pid}");
        Ok(tracer)
    }

    /// Returns the number of calls affected and threads killed so far.
    pub fn injected_count(&self) -> u64 {
        let is_injected = |line: &&str| INJECTION_MARKERS.iter().any(|marker| line.contains(marker));
        self.read_output().lines().filter(is_injected).count() as u64
    }

    /// Returns the number of [`SYNC_SYSCALLS`] that have started, whether or not they have returned.
    pub fn started_sync_count(&self) -> u64 {
        self.read_output().matches("sync(").count() as u64
    }

    /// Returns the strace line of the call at which the process was killed.
    pub fn killed_syscall(&self) -> String {
        // strace prints `= ?` for a call that never returned.
        self.read_output().lines().find(|line| line.ends_with("= ?")).unwrap_or_default().to_owned()
    }

    fn read_output(&self) -> String {
        std::fs::read_to_string(&self.output_path).unwrap_or_default()
    }

    /// Detaches and returns the final [`Self::injected_count`].
    pub async fn detach(mut self) -> Result<u64> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw) {
            // strace may have exited along with the traced process.
            let _ = kill_process(pid, Signal::INT);
        }
        if timeout(DETACH_TIMEOUT, self.child.wait()).await.is_err() {
            self.child.kill().await?;
        }
        Ok(self.injected_count())
    }
}
