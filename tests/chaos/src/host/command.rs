//! Commands of the system.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

/// Runs a command; gives its standard output, or an error that holds what it said.
pub(crate) async fn run(argv: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::from(build_command(argv)?);
    let output = command.output().await.with_context(|| format!("cannot run {}", argv.join(" ")))?;
    check_output(argv, &output)
}

/// The same, for clean-up, which must also work while everything falls apart.
pub(crate) fn run_blocking(argv: &[&str]) -> Result<String> {
    let output = build_command(argv)?.output().with_context(|| format!("cannot run {}", argv.join(" ")))?;
    check_output(argv, &output)
}

fn build_command(argv: &[&str]) -> Result<Command> {
    let (program, arguments) = argv.split_first().context("an empty command line")?;
    let path =
        find_program(program).with_context(|| format!("there is no program {program} on this machine"))?;
    let mut command = Command::new(path);
    command.args(arguments).stdin(Stdio::null());
    Ok(command)
}

fn check_output(argv: &[&str], output: &Output) -> Result<String> {
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{}: {}: {}", argv.join(" "), output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Where a program is. The system's tools are often outside a user's path.
pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin", "/usr/bin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(program)).find(|path| path.is_file())
}
