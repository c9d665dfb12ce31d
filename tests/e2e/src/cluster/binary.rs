//! Runs the binaries under test, `flotilla` and `flotilla-lab`, and captures their output.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tokio::process::Command as AsyncCommand;

/// The path of `flotilla`.
pub fn flotilla() -> PathBuf {
    built("flotilla")
}

/// The path of `flotilla-lab`.
pub fn flotilla_lab() -> PathBuf {
    built("flotilla-lab")
}

/// A binary of the same profile as the running test, which is in `target/<profile>/deps`.
///
/// Cargo cannot make this crate depend on a binary. `cargo test --workspace` builds both because their
/// packages have integration tests; `cargo test -p flotilla-e2e` uses whatever was built last.
fn built(name: &str) -> PathBuf {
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
pub fn bound_to_us(program: &Path) -> Command {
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
pub fn outside_settings() -> Vec<OsString> {
    let read = |name: &OsString| {
        let name = name.to_string_lossy();
        name.starts_with("FLOTILLA_") || name.starts_with("AWS_")
    };
    std::env::vars_os().map(|(name, _)| name).filter(read).collect()
}

/// What one run of the binary said.
#[derive(Clone, Debug)]
pub struct Run {
    /// What was run.
    pub line: String,
    /// The exit code; -1 for a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Run {
    /// Insists on an exit code and on words in what was said (both streams); gives the run back.
    #[track_caller]
    pub fn expect(self, code: i32, words: &[&str]) -> Self {
        let Run { line, out, err, .. } = &self;
        assert_eq!(self.code, code, "{line}\nstdout: {out}\nstderr: {err}");
        let said = format!("{out}{err}").to_lowercase();
        for word in words {
            assert!(
                said.contains(&word.to_lowercase()),
                "{line} does not say {word:?}\nstdout: {out}\nstderr: {err}"
            );
        }
        assert!(!said.contains("panicked"), "{line} panicked\n{err}");
        self
    }

    /// Standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{}: {error}: {}", self.line, self.out))
    }
}

/// Runs `flotilla` with these arguments, nothing on standard input, and no settings from outside.
pub async fn run<S: AsRef<OsStr>>(arguments: &[S]) -> Run {
    run_with(arguments, Stdio::null()).await
}

/// The same, with something on standard input.
pub async fn run_with<S: AsRef<OsStr>>(arguments: &[S], stdin: Stdio) -> Run {
    run_in(arguments, stdin, &[]).await
}

/// The same, with these variables in its environment.
pub async fn run_in<S: AsRef<OsStr>>(arguments: &[S], stdin: Stdio, variables: &[(&str, &str)]) -> Run {
    run_program(&flotilla(), arguments, stdin, variables).await
}

/// Runs `flotilla-lab` with these arguments, nothing on standard input, and no settings from outside.
pub async fn lab<S: AsRef<OsStr>>(arguments: &[S]) -> Run {
    lab_in(arguments, &[]).await
}

/// Like [`lab`], with these environment variables.
pub async fn lab_in<S: AsRef<OsStr>>(arguments: &[S], variables: &[(&str, &str)]) -> Run {
    run_program(&flotilla_lab(), arguments, Stdio::null(), variables).await
}

async fn run_program<S: AsRef<OsStr>>(
    program: &Path,
    arguments: &[S],
    stdin: Stdio,
    variables: &[(&str, &str)],
) -> Run {
    let words: Vec<_> = arguments.iter().map(|word| word.as_ref().to_string_lossy().into_owned()).collect();
    // Long values make unreadable messages.
    let words: Vec<String> = words.into_iter().map(|word| word.chars().take(60).collect()).collect();
    let mut command = AsyncCommand::new(program);
    command.args(arguments).stdin(stdin).kill_on_drop(true);
    for name in outside_settings() {
        command.env_remove(name);
    }
    command.envs(variables.iter().copied());
    let output = command.output().await.expect("the binary can be started");
    Run {
        line: format!("{} {}", program.display(), words.join(" ")),
        code: output.status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// A command such as `up` or `down`, in a directory.
pub async fn local(command: &str, dir: &Path, more: &[&str]) -> Run {
    let dir = dir.display().to_string();
    let mut arguments = vec![command, "--dir", &dir];
    arguments.extend(more);
    run(&arguments).await
}

/// Stops what `up` started, also when the test fails.
pub struct Down<'a>(pub &'a Path);

impl Drop for Down<'_> {
    fn drop(&mut self) {
        let done = Command::new(flotilla()).arg("down").arg("--dir").arg(self.0).output();
        if !done.is_ok_and(|output| output.status.success()) {
            eprintln!("flotilla down --dir {} failed: its nodes may still run", self.0.display());
        }
    }
}
