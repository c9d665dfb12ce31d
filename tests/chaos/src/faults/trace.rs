//! System calls of a running process that fail, take longer, or are its last: `strace` puts that in.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::host::command::find_program;

/// How long it may take to attach to all threads, and to let go of them.
const ATTACH_DELAY: Duration = Duration::from_millis(500);
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The calls that make data last, in strace's words.
pub(super) const SYNC_SYSCALLS: &str = "fdatasync,fsync";

/// The calls by which a node changes its disk, in strace's words, each with how many of them one thread makes at most before the
/// last one. Syncs and writes come by the hundred a second, the others a few at a time, with snapshots and new files of the log.
pub(super) const DISK_SYSCALLS: [(&str, u64); 6] = [
    ("fdatasync", 100),
    ("fsync", 10),
    ("/^p?write(64)?$", 300),
    ("/^rename", 3),
    ("/^unlink", 5),
    ("/^link", 5),
];

/// What strace notes of a call that it tampered with, and of a thread that it killed.
const INJECTION_MARKERS: [&str; 3] = ["INJECTED", "DELAYED", "killed by SIGKILL"];

/// A tracer at work.
#[derive(Debug)]
pub(super) struct Tracer {
    child: Child,
    output_path: PathBuf,
}

impl Tracer {
    /// Attaches to a process. `inject_spec` is what to do with each of these calls, both in strace's words.
    pub async fn attach(pid: u32, calls: &str, inject_spec: &str, output_path: PathBuf) -> Result<Self> {
        // What an earlier one noted here must not pass for evidence.
        drop(std::fs::remove_file(&output_path));
        let mut command = Command::new(find_program("setpriv").context("setpriv is in util-linux")?);
        command.args(["--pdeathsig", "KILL", "strace", "-f", "-qq", "-o"]).arg(&output_path);
        command.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{inject_spec}")]);
        command.args(["-p", &pid.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().context("cannot start strace")?;
        let mut tracer = Self { child, output_path };
        sleep(ATTACH_DELAY).await;
        // What it did may have ended the process already, and with it the tracer.
        let is_attached = tracer.child.try_wait()?.is_none() || tracer.injected_count() > 0;
        ensure!(is_attached, "strace could not attach to process {pid}");
        Ok(tracer)
    }

    /// How many calls it has tampered with so far, or threads it has killed.
    pub fn injected_count(&self) -> u64 {
        let is_injected = |line: &&str| INJECTION_MARKERS.iter().any(|marker| line.contains(marker));
        self.read_output().lines().filter(is_injected).count() as u64
    }

    /// The call that a killed process did not come to, for people.
    pub fn last_syscall(&self) -> String {
        // It has no result.
        self.read_output().lines().find(|line| line.ends_with("= ?")).unwrap_or_default().to_owned()
    }

    fn read_output(&self) -> String {
        std::fs::read_to_string(&self.output_path).unwrap_or_default()
    }

    /// Lets go; gives how many calls it tampered with.
    pub async fn detach(mut self) -> Result<u64> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw) {
            // It may have ended with its process.
            let _ = kill_process(pid, Signal::INT);
        }
        if timeout(DETACH_TIMEOUT, self.child.wait()).await.is_err() {
            self.child.kill().await?;
        }
        Ok(self.injected_count())
    }
}
