//! The command line and the directories of one node.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::host::command::find_program;

/// How long a graceful shutdown may take.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters for starting a node's process.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSpec {
    /// The directory for the node's log, settings file and strace output.
    pub dir: PathBuf,
    /// The node's data directory.
    pub data: PathBuf,
    /// The arguments to `flotilla`.
    pub arguments: Vec<String>,
    /// The path of the node's network namespace, if it has one.
    pub netns: Option<PathBuf>,
}

impl ProcessSpec {
    /// Builds the command line. The wrappers (`nsenter`, `setpriv`) `exec` the next program, so the child's
    /// pid is the node's pid.
    pub fn command(&self, binary: &Path) -> Result<Command> {
        let mut line: Vec<OsString> = Vec::new();
        if let Some(netns) = &self.netns {
            let mut net = OsString::from("--net=");
            net.push(netns);
            line.extend(["nsenter".into(), net]);
        }
        // The parent-death signal kills the node if the harness is killed.
        line.extend(["setpriv", "--pdeathsig", "KILL"].map(OsString::from));
        line.push(binary.into());
        let program = find_program(&line[0].to_string_lossy())
            .context("setpriv or nsenter not found: install util-linux")?;
        let mut command = Command::new(program);
        command.args(&line[1..]).args(&self.arguments);
        Ok(command)
    }
}
