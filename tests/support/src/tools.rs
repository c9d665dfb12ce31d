//! Third-party clients for tests, installed on first use by `scripts/tool.sh`.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns the path of `grpcurl`. If it is unavailable, reports the test as skipped and returns `None`.
pub fn grpcurl() -> Option<PathBuf> {
    find("grpcurl")
}

/// Returns the path of a Python that has `grpcio`, `grpcio-tools` and `grpcio-status`. If it is unavailable,
/// reports the test as skipped and returns `None`.
pub fn python_with_grpc() -> Option<PathBuf> {
    find("python-grpc")
}

fn find(tool: &str) -> Option<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/tool.sh");
    let run = Command::new("bash").arg(script).arg(tool).stderr(Stdio::inherit()).output().unwrap();
    if !run.status.success() {
        // The test harness would capture `eprintln!`, and hide it for a test that passes.
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        drop(writeln!(std::io::stderr(), "DID NOT RUN: {test} needs {tool}"));
        return None;
    }
    Some(String::from_utf8_lossy(&run.stdout).trim().into())
}
