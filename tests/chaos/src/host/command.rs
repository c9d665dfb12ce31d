//! Runs external commands.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

/// Runs a command and returns its stdout. If the command fails, the error includes its stderr. Dropping the
/// future kills the command, so that none outlives a timeout or an interrupted run.
pub(crate) async fn run(argv: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::from(build_command(argv)?);
    command.kill_on_drop(true);
    let output = command.output().await.with_context(|| format!("cannot run {}", argv.join(" ")))?;
    check_output(argv, &output)
}

/// Like [`run`], but needs no async runtime, so that cleanup can call it from `Drop`.
pub(crate) fn run_blocking(argv: &[&str]) -> Result<String> {
    let output = build_command(argv)?.output().with_context(|| format!("cannot run {}", argv.join(" ")))?;
    check_output(argv, &output)
}

fn build_command(argv: &[&str]) -> Result<Command> {
    let (program, arguments) = argv.split_first().context("empty command line")?;
    let path = find_program(program).with_context(|| format!("{program} not found in PATH"))?;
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

/// Looks for `program` in `PATH` and then in the system directories, which are often missing from a user's
/// `PATH`.
pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin", "/usr/bin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(program)).find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn command_does_not_outlive_its_timeout() {
        let dir = std::env::temp_dir().join(format!("flotilla-command-{}", std::process::id()));
        let script = r#"until [ -d "$0" ]; do sleep 0.05; done; rmdir "$0""#;
        let argv = ["sh", "-c", script, dir.to_str().expect("a UTF-8 path")];
        // The first poll starts the command.
        timeout(Duration::ZERO, run(&argv)).await.expect_err("the command waits for the directory");
        std::fs::create_dir(&dir).expect("the directory is new");
        sleep(Duration::from_millis(500)).await;
        std::fs::remove_dir(&dir).expect("the command was killed before it could remove the directory");
    }
}
