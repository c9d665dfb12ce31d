//! Runs the binaries under test, `flotilla` and `flotilla-lab`, and captures their output.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub use flotilla_test_support::process::env_vars_to_remove;
use tokio::process::Command as AsyncCommand;

/// Returns the path of the `flotilla` binary.
pub fn flotilla_path() -> PathBuf {
    binary_path("flotilla")
}

/// Returns the path of the `flotilla-lab` binary.
pub fn flotilla_lab_path() -> PathBuf {
    binary_path("flotilla-lab")
}

/// Finds a binary built with the same profile as the running test, which is in `target/<profile>/deps`.
///
/// Cargo cannot make this crate depend on a binary. `cargo test --workspace` builds both because their
/// packages have integration tests; `cargo test -p flotilla-e2e` uses whatever was built last.
fn binary_path(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the path of the test binary");
    let profile = test.parent().and_then(Path::parent).expect("tests are in target/<profile>/deps");
    let path = profile.join(name);
    assert!(
        path.is_file(),
        "{} does not exist. Run the tests with `cargo test --workspace`, which builds it",
        path.display()
    );
    path
}

/// Returns a command whose process is killed when the test exits, even if the test itself is killed.
///
/// Spawn it from a thread that outlives the process: the kernel sends the parent-death signal when the
/// spawning thread exits.
pub fn command_with_pdeathsig(program: &Path) -> Command {
    // `setpriv` is part of util-linux. Without it, an interrupted test leaves its nodes running.
    let setpriv = Path::new("/usr/bin/setpriv");
    if !setpriv.is_file() {
        return Command::new(program);
    }
    let mut command = Command::new(setpriv);
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// The exit code and output of one run of a binary.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// The command line, for failure messages. Long arguments are truncated.
    pub command_line: String,
    /// The exit code, or -1 if a signal killed the process.
    pub exit_code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the process exited with `code`, did not panic, and printed every fragment of
    /// `expected_text` to stdout or stderr, ignoring case. Returns `self` for further checks.
    #[track_caller]
    pub fn expect(self, code: i32, expected_text: &[&str]) -> Self {
        let CommandOutput { command_line, stdout, stderr, .. } = &self;
        assert_eq!(self.exit_code, code, "{command_line}\nstdout: {stdout}\nstderr: {stderr}");
        let output = format!("{stdout}{stderr}").to_lowercase();
        for fragment in expected_text {
            assert!(
                output.contains(&fragment.to_lowercase()),
                "{command_line} did not print {fragment:?}\nstdout: {stdout}\nstderr: {stderr}"
            );
        }
        assert!(!output.contains("panicked"), "{command_line} panicked\n{stderr}");
        self
    }

    /// Parses standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|error| panic!("{}: {error}: {}", self.command_line, self.stdout))
    }
}

/// Runs `flotilla` with empty standard input and without the [`env_vars_to_remove`].
pub async fn run<S: AsRef<OsStr>>(arguments: &[S]) -> CommandOutput {
    run_with_stdin(arguments, Stdio::null()).await
}

/// Like [`run`], with the given standard input.
pub async fn run_with_stdin<S: AsRef<OsStr>>(arguments: &[S], stdin: Stdio) -> CommandOutput {
    run_with_env(arguments, stdin, &[]).await
}

/// Like [`run_with_stdin`], with additional environment variables.
pub async fn run_with_env<S: AsRef<OsStr>>(
    arguments: &[S],
    stdin: Stdio,
    env_vars: &[(&str, &str)],
) -> CommandOutput {
    run_program(&flotilla_path(), arguments, stdin, env_vars).await
}

/// Runs `flotilla-lab` with empty standard input and without the [`env_vars_to_remove`].
pub async fn run_lab<S: AsRef<OsStr>>(arguments: &[S]) -> CommandOutput {
    run_lab_with_env(arguments, &[]).await
}

/// Like [`run_lab`], with these environment variables.
pub async fn run_lab_with_env<S: AsRef<OsStr>>(arguments: &[S], env_vars: &[(&str, &str)]) -> CommandOutput {
    run_program(&flotilla_lab_path(), arguments, Stdio::null(), env_vars).await
}

/// Like [`run_with_env`], for any program.
pub async fn run_program<S: AsRef<OsStr>>(
    program: &Path,
    arguments: &[S],
    stdin: Stdio,
    env_vars: &[(&str, &str)],
) -> CommandOutput {
    let shown_args: Vec<_> =
        arguments.iter().map(|arg| arg.as_ref().to_string_lossy().into_owned()).collect();
    // Truncate long arguments to keep failure messages readable.
    let shown_args: Vec<String> = shown_args.into_iter().map(|arg| arg.chars().take(60).collect()).collect();
    let mut command = AsyncCommand::new(program);
    command.args(arguments).stdin(stdin).kill_on_drop(true);
    for name in env_vars_to_remove() {
        command.env_remove(name);
    }
    command.envs(env_vars.iter().copied());
    let output = command.output().await.expect("the binary can be started");
    CommandOutput {
        command_line: format!("{} {}", program.display(), shown_args.join(" ")),
        exit_code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs a local-cluster command such as `up` or `down` with `--dir` set to `dir`.
pub async fn run_local(command: &str, dir: &Path, extra_args: &[&str]) -> CommandOutput {
    let dir = dir.display().to_string();
    let mut arguments = vec![command, "--dir", &dir];
    arguments.extend(extra_args);
    run(&arguments).await
}

/// Runs `flotilla down` on a cluster directory when dropped, so that a failing test leaves no nodes running.
pub struct DownGuard<'a>(pub &'a Path);

impl Drop for DownGuard<'_> {
    fn drop(&mut self) {
        let result = Command::new(flotilla_path()).arg("down").arg("--dir").arg(self.0).output();
        if !result.is_ok_and(|output| output.status.success()) {
            eprintln!("flotilla down --dir {} failed: its nodes may still run", self.0.display());
        }
    }
}
