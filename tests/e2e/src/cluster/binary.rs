//! Runs the binaries under test, `flotilla_path` and `flotilla-lab`, and captures their output.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tokio::process::Command as AsyncCommand;

/// The path of `flotilla_path`.
pub fn flotilla_path() -> PathBuf {
    binary_path("flotilla")
}

/// The path of `flotilla-lab`.
pub fn flotilla_lab_path() -> PathBuf {
    binary_path("flotilla-lab")
}

/// A binary of the same profile as the running test, which is in `target/<profile>/deps`.
///
/// Cargo cannot make this crate depend on a binary. `cargo test --workspace` builds both because their
/// packages have integration tests; `cargo test -p flotilla-e2e` uses whatever was built last.
fn binary_path(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a running test knows its own path");
    let profile = test.parent().and_then(Path::parent).expect("tests lie in target/<profile>/deps");
    let path = profile.join(name);
    assert!(
        path.is_file(),
        "{} does not exist. Run the tests with `cargo test --workspace`, which builds it",
        path.display()
    );
    path
}

/// A command that dies with this test, however the test dies. Call it from a thread that outlives the
/// process: the kernel looks at the thread that spawned it.
pub fn command_with_pdeathsig(program: &Path) -> Command {
    // util-linux; without it an interrupted test leaves its nodes behind, nothing worse.
    let setpriv = Path::new("/usr/bin/setpriv");
    if !setpriv.is_file() {
        return Command::new(program);
    }
    let mut command = Command::new(setpriv);
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// Environment variables that would change what we test: our settings, and somebody's keys to a store.
pub fn inherited_setting_vars() -> Vec<OsString> {
    let is_setting = |name: &OsString| {
        let name = name.to_string_lossy();
        name.starts_with("FLOTILLA_") || name.starts_with("AWS_")
    };
    std::env::vars_os().map(|(name, _)| name).filter(is_setting).collect()
}

/// What one run of the binary said.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// What was run.
    pub command_line: String,
    /// The exit code; -1 for a signal.
    pub exit_code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Insists on an exit code and on words in what was said (both streams); gives the run back.
    #[track_caller]
    pub fn expect(self, code: i32, expected_text: &[&str]) -> Self {
        let CommandOutput { command_line, stdout, stderr, .. } = &self;
        assert_eq!(self.exit_code, code, "{command_line}\nstdout: {stdout}\nstderr: {stderr}");
        let output = format!("{stdout}{stderr}").to_lowercase();
        for fragment in expected_text {
            assert!(
                output.contains(&fragment.to_lowercase()),
                "{command_line} does not say {fragment:?}\nstdout: {stdout}\nstderr: {stderr}"
            );
        }
        assert!(!output.contains("panicked"), "{command_line} panicked\n{stderr}");
        self
    }

    /// Standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|error| panic!("{}: {error}: {}", self.command_line, self.stdout))
    }
}

/// Runs `flotilla_path` with these arguments, nothing on standard input, and no settings from outside.
pub async fn run<S: AsRef<OsStr>>(arguments: &[S]) -> CommandOutput {
    run_with_stdin(arguments, Stdio::null()).await
}

/// The same, with something on standard input.
pub async fn run_with_stdin<S: AsRef<OsStr>>(arguments: &[S], stdin: Stdio) -> CommandOutput {
    run_with_env(arguments, stdin, &[]).await
}

/// The same, with these variables in its environment.
pub async fn run_with_env<S: AsRef<OsStr>>(
    arguments: &[S],
    stdin: Stdio,
    env_vars: &[(&str, &str)],
) -> CommandOutput {
    run_program(&flotilla_path(), arguments, stdin, env_vars).await
}

/// Runs `flotilla-lab` with these arguments, nothing on standard input, and no settings from outside.
pub async fn run_lab<S: AsRef<OsStr>>(arguments: &[S]) -> CommandOutput {
    run_lab_with_env(arguments, &[]).await
}

/// Like [`run_lab`], with these environment variables.
pub async fn run_lab_with_env<S: AsRef<OsStr>>(arguments: &[S], env_vars: &[(&str, &str)]) -> CommandOutput {
    run_program(&flotilla_lab_path(), arguments, Stdio::null(), env_vars).await
}

async fn run_program<S: AsRef<OsStr>>(
    program: &Path,
    arguments: &[S],
    stdin: Stdio,
    env_vars: &[(&str, &str)],
) -> CommandOutput {
    let shown_args: Vec<_> =
        arguments.iter().map(|arg| arg.as_ref().to_string_lossy().into_owned()).collect();
    // Long values make unreadable messages.
    let shown_args: Vec<String> = shown_args.into_iter().map(|arg| arg.chars().take(60).collect()).collect();
    let mut command = AsyncCommand::new(program);
    command.args(arguments).stdin(stdin).kill_on_drop(true);
    for name in inherited_setting_vars() {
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

/// A command such as `up` or `down`, in a directory.
pub async fn run_local(command: &str, dir: &Path, extra_args: &[&str]) -> CommandOutput {
    let dir = dir.display().to_string();
    let mut arguments = vec![command, "--dir", &dir];
    arguments.extend(extra_args);
    run(&arguments).await
}

/// Stops what `up` started, also when the test fails.
pub struct DownGuard<'a>(pub &'a Path);

impl Drop for DownGuard<'_> {
    fn drop(&mut self) {
        let result = Command::new(flotilla_path()).arg("down").arg("--dir").arg(self.0).output();
        if !result.is_ok_and(|output| output.status.success()) {
            eprintln!("flotilla down --dir {} failed: its nodes may still run", self.0.display());
        }
    }
}
