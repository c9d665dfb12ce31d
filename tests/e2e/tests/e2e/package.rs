//! Packages the binary under test with `scripts/dist.sh`, and runs `scripts/test-package.sh` on the result.

use std::path::Path;

use flotilla_e2e::cluster::binary::{env_vars_to_remove, flotilla_path};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::report_skipped;
use tokio::process::Command;

/// The scripts exit with this code if the host lacks a tool or a privilege.
const EXIT_UNAVAILABLE: i32 = 3;

/// Runs a script, which must succeed. Returns false if it cannot run on this host.
async fn run_script(name: &str, arguments: &[&Path]) -> bool {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts").join(name));
    for name in env_vars_to_remove() {
        command.env_remove(name);
    }
    let output = command.args(arguments).output().await.expect("the script runs");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.code() == Some(EXIT_UNAVAILABLE) {
        report_skipped(&format!("the package test: {}", err.trim()));
        return false;
    }
    assert!(output.status.success(), "{name} failed:\n{out}{err}");
    true
}

#[tokio::test]
async fn package_installs_runs_under_systemd_and_keeps_data_through_upgrade_and_purge() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    if run_script("dist.sh", &[Path::new("--for-test"), &flotilla_path(), dir.path()]).await {
        run_script("test-package.sh", &[dir.path()]).await;
    }
}
