//! System calls of a running process that fail, take longer, or are its last: `strace` puts that in.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::host::command::find;

/// How long it may take to attach to all threads, and to let go of them.
const ATTACH: Duration = Duration::from_millis(500);
const DETACH_MAX: Duration = Duration::from_secs(10);

/// The calls that make data last, in strace's words.
pub(super) const SYNCS: &str = "fdatasync,fsync";

/// The calls by which a node changes its disk, in strace's words, each with how many of them one thread makes at most before the
/// last one. Syncs and writes come by the hundred a second, the others a few at a time, with snapshots and new files of the log.
pub(super) const STEPS: [(&str, u64); 6] = [
    ("fdatasync", 100),
    ("fsync", 10),
    ("/^p?write(64)?$", 300),
    ("/^rename", 3),
    ("/^unlink", 5),
    ("/^link", 5),
];

/// What strace notes of a call that it tampered with, and of a thread that it killed.
const MARKS: [&str; 3] = ["INJECTED", "DELAYED", "killed by SIGKILL"];

/// A tracer at work.
#[derive(Debug)]
pub(super) struct Tracer {
    child: Child,
    notes: PathBuf,
}

impl Tracer {
    /// Attaches to a process. `inject` is what to do with each of these calls, both in strace's words.
    pub async fn attach(pid: u32, calls: &str, inject: &str, notes: PathBuf) -> Result<Self> {
        // What an earlier one noted here must not pass for evidence.
        drop(std::fs::remove_file(&notes));
        let mut command = Command::new(find("setpriv").context("setpriv is in util-linux")?);
        command.args(["--pdeathsig", "KILL", "strace", "-f", "-qq", "-o"]).arg(&notes);
        command.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{inject}")]);
        command.args(["-p", &pid.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().context("cannot start strace")?;
        let mut tracer = Self { child, notes };
        sleep(ATTACH).await;
        // What it did may have ended the process already, and with it the tracer.
        let is_there = tracer.child.try_wait()?.is_none() || tracer.tampered() > 0;
        ensure!(is_there, "strace could not attach to process {pid}");
        Ok(tracer)
    }

    /// How many calls it has tampered with so far, or threads it has killed.
    pub fn tampered(&self) -> u64 {
        let is_ours = |line: &&str| MARKS.iter().any(|mark| line.contains(mark));
        self.text().lines().filter(is_ours).count() as u64
    }

    /// The call that a killed process did not come to, for people.
    pub fn last(&self) -> String {
        // It has no result.
        self.text().lines().find(|line| line.ends_with("= ?")).unwrap_or_default().to_owned()
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.notes).unwrap_or_default()
    }

    /// Lets go; gives how many calls it tampered with.
    pub async fn detach(mut self) -> Result<u64> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw) {
            // It may have ended with its process.
            let _ = kill_process(pid, Signal::INT);
        }
        if timeout(DETACH_MAX, self.child.wait()).await.is_err() {
            self.child.kill().await?;
        }
        Ok(self.tampered())
    }
}
