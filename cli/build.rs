//! Sets `FLOTILLA_VERSION` to the version with the commit, such as `0.1.0+b270948ab`.
//!
//! The commit comes from `FLOTILLA_COMMIT` or else from git. Without either, the version has no suffix. This
//! script is in the topmost crate, so that a new commit does not recompile the server.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 9;

fn main() {
    println!("cargo::rerun-if-env-changed=FLOTILLA_COMMIT");
    let given = std::env::var("FLOTILLA_COMMIT").ok().filter(|commit| !commit.is_empty());
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if let Some(commit) = given.or_else(commit_from_git) {
        assert!(
            commit.chars().all(|c| c.is_ascii_alphanumeric() || c == '.'),
            "FLOTILLA_COMMIT is {commit:?}, but may contain only letters, digits and dots"
        );
        version = format!("{version}+{commit}");
    }
    println!("cargo::rustc-env=FLOTILLA_VERSION={version}");
}

/// Returns the abbreviated id of `HEAD`, and makes cargo run this script again when it changes.
fn commit_from_git() -> Option<String> {
    let commit = git(&["rev-parse", "--verify", "HEAD"])?;
    watch("HEAD");
    // A branch has no file of its own after `git gc`, or in a repository that uses reftables.
    if git(&["symbolic-ref", "--quiet", "HEAD"]).is_some_and(|branch| !watch(&branch)) {
        for name in ["refs/heads", "packed-refs", "reftable"] {
            watch(name);
        }
    }
    commit.get(..COMMIT_DIGITS).map(str::to_owned)
}

/// Watches a path in the git directory and returns whether it exists. Cargo would treat a missing path as
/// changed in every build.
fn watch(name: &str) -> bool {
    let path = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists());
    path.inspect(|path| println!("cargo::rerun-if-changed={path}")).is_some()
}

/// Runs git on this repository. Sources that were unpacked inside another one must not report its commit.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=../.git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
