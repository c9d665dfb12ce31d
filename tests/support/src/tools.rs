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

/// Returns the path of a Python that has PyYAML. If it is unavailable, reports the test as skipped and
/// returns `None`.
pub fn python_with_yaml() -> Option<PathBuf> {
    find("python-yaml")
}

/// Returns the path of `helm`. If it is unavailable, reports the test as skipped and returns `None`.
pub fn helm() -> Option<PathBuf> {
    find("helm")
}

/// Returns the path of `docker-compose`. If it is unavailable, reports the test as skipped and returns
/// `None`.
pub fn docker_compose() -> Option<PathBuf> {
    find("docker-compose")
}

/// Returns the path of a Python that has Playwright. If it is unavailable, reports the test as skipped and
/// returns `None`.
pub fn python_with_playwright() -> Option<PathBuf> {
    find("python-playwright")
}

/// Returns the path of Chromium, which `scripts/bootstrap.sh --tests` installs. If it is unavailable, reports
/// the test as skipped and returns `None`.
pub fn chromium() -> Option<PathBuf> {
    find("chromium")
}

/// Returns the path of `prometheus`. If it is unavailable, reports the test as skipped and returns `None`.
pub fn prometheus() -> Option<PathBuf> {
    find("prometheus")
}

/// Returns the path of `promtool`. If it is unavailable, reports the test as skipped and returns `None`.
pub fn promtool() -> Option<PathBuf> {
    find("promtool")
}

/// Returns the path of `redis-server`, `redis-cli` or `redis-benchmark`, which may be Valkey's. If it is
/// unavailable, reports the test as skipped and returns `None`.
pub fn redis(program: &str) -> Option<PathBuf> {
    find(program)
}

/// Returns the path of a Python that has redis-py, Django and `limits`. If it is unavailable, reports the
/// test as skipped and returns `None`.
pub fn python_with_redis() -> Option<PathBuf> {
    find("python-redis")
}

/// Returns the path of a Node.js that has ioredis. If it is unavailable, reports the test as skipped and
/// returns `None`.
pub fn node_with_ioredis() -> Option<PathBuf> {
    find("node-ioredis")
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
