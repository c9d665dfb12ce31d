//! Packages the binary under test with `scripts/dist.sh`, and runs `scripts/test-package.sh` on the result.

use std::path::Path;

use flotilla_e2e::cluster::binary::{env_vars_to_remove, flotilla_path};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::tools;
use tokio::process::Command;

/// Runs a script, which must succeed.
async fn run_script(name: &str, arguments: &[&Path]) {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts").join(name));
    for name in env_vars_to_remove() {
        command.env_remove(name);
    }
    let output = command.args(arguments).output().await.expect("the script runs");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name} failed:\n{out}{err}");
}

#[tokio::test]
async fn package_installs_runs_under_systemd_and_keeps_data_through_upgrade_and_purge() {
    tools::require_root();
    let _permit = limiter::acquire(Weight::Heavy).await;
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    run_script("dist.sh", &[Path::new("--for-test"), &flotilla_path(), dir.path()]).await;
    run_script("test-package.sh", &[dir.path()]).await;
}
