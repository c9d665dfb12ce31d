//! Finds and signals the node processes that `up` started. A process is identified by its pid file and,
//! because pids are reused, by its command line.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flotilla_resources::platform;
use rustix::process::{Pid, Signal};

/// The process of a node.
#[derive(Clone, Debug)]
pub struct NodeProcess {
    pid: i32,
    data: PathBuf,
}

impl NodeProcess {
    /// Returns a handle for process `pid`, which runs the node with the data directory `data`.
    pub fn new(pid: u32, data: PathBuf) -> Self {
        Self { pid: i32::try_from(pid).unwrap_or(0), data }
    }

    /// Returns the process id.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Returns whether the process is running. A zombie is not.
    pub fn is_alive(&self) -> bool {
        Pid::from_raw(self.pid)
            .is_some_and(|pid| platform::runs_command(pid, "node", "--dir", self.data.as_os_str()))
    }

    /// Returns whether the process has `flag` with `value` among its arguments.
    pub fn has_flag(&self, flag: &str, value: &str) -> bool {
        Pid::from_raw(self.pid).is_some_and(|pid| platform::runs_command(pid, "node", flag, value.as_ref()))
    }

    /// Sends SIGTERM. Succeeds if the process has already exited.
    ///
    /// # Errors
    /// Fails if this process may not signal it.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGKILL. Succeeds if the process has already exited.
    ///
    /// # Errors
    /// Fails if this process may not signal it.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let Some(pid) = Pid::from_raw(self.pid) else { return Ok(()) };
        // The node may have exited since it was found.
        match platform::signal_if(pid, signal, &|| self.is_alive()) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the data directory of the node in `node_dir`.
pub fn data_dir(node_dir: &Path) -> PathBuf {
    node_dir.join("data")
}

fn pid_file(node_dir: &Path) -> PathBuf {
    node_dir.join("pid")
}

/// Returns the process of the node in `node_dir`, if it is running.
pub fn find_running(node_dir: &Path) -> Option<NodeProcess> {
    let pid: u32 = fs::read_to_string(pid_file(node_dir)).ok()?.trim().parse().ok()?;
    let process = NodeProcess::new(pid, data_dir(node_dir));
    process.is_alive().then_some(process)
}

/// Writes the pid file.
pub fn write_pid_file(node_dir: &Path, pid: u32) -> Result<()> {
    let path = pid_file(node_dir);
    crate::cluster_dir::write_atomically(&path, format!("{pid}\n").as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Removes the pid file, which records that the node was stopped deliberately.
pub fn remove_pid_file(node_dir: &Path) -> Result<()> {
    let path = pid_file(node_dir);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Returns whether the node was stopped deliberately or never started.
pub fn has_no_pid_file(node_dir: &Path) -> bool {
    !pid_file(node_dir).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_not_mistaken_for_node() {
        let me = NodeProcess::new(std::process::id(), PathBuf::from("/nowhere/node-1/data"));
        assert!(!me.is_alive());
        assert!(!NodeProcess::new(0, PathBuf::new()).is_alive());
    }

    #[test]
    fn process_that_reused_a_pid_is_not_signalled() {
        use std::process::{Command, Stdio};
        let mut foreign = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        NodeProcess::new(foreign.id(), PathBuf::from("/nowhere/node-1/data")).kill().unwrap();
        // `wait` closes the input, so `cat` exits successfully unless it was killed.
        assert!(foreign.wait().unwrap().success());
    }
}
