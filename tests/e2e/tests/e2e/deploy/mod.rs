//! The deployment guide, the Helm chart and the compose file.
//!
//! The guide's commands run as real processes, on hosts that are made of namespaces (`sandbox.py`). That
//! needs root. The other two get only static checks here; `make test-kubernetes` and `make test-docker` run
//! them.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use flotilla_e2e::cluster::binary::{command_with_pdeathsig, flotilla_path};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::tools;
use tokio::process::Command;

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

async fn run_script(name: &str, arguments: &[&Path]) {
    let python = tools::pinned("python");
    let _permit = limiter::acquire(Weight::Medium).await;
    let mut script = Command::from(command_with_pdeathsig(&python));
    script.arg("-B").arg(in_repository("tests/e2e/tests/e2e/deploy").join(name));
    let output = script.args(arguments).stdin(Stdio::null()).output().await.expect("Python runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}\n{stdout}");
}

#[test]
fn chart_and_image_name_the_current_versions() {
    let read = |path| std::fs::read_to_string(in_repository(path)).expect("the file exists");
    let app_version = format!("appVersion: \"{}\"", env!("CARGO_PKG_VERSION"));
    assert!(read("deploy/helm/flotilla/Chart.yaml").contains(&app_version), "set {app_version}");
    let toolchain = read("rust-toolchain.toml");
    let image = format!("/rust:{}-", toolchain.split('"').nth(1).expect("the file names a channel"));
    assert!(read("deploy/docker/Dockerfile").contains(&image), "build from {image}");
}

mod interop {
    use super::*;

    #[tokio::test]
    async fn chart_passes_helm_lint_and_refuses_bad_values() {
        let helm = tools::pinned("helm");
        run_script("chart_lint.py", &[&helm]).await;
    }

    #[tokio::test]
    async fn scale_down_is_refused_or_undone_if_a_remaining_node_has_just_stopped() {
        tools::system("jq");
        for (stop_at, succeeds, drains) in
            [("0", false, ""), ("1", false, "4\n5\n4 --cancel\n5 --cancel\n"), ("9", true, "4\n5\n")]
        {
            let mut command = Command::new("bash");
            command.arg(in_repository("tests/e2e/tests/e2e/deploy/scale_down.sh"));
            command.arg(in_repository("deploy/helm/flotilla/files/hooks.sh")).arg(stop_at);
            let output = command.output().await.expect("bash runs");
            let stdout = String::from_utf8_lossy(&output.stdout);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!((output.status.success(), &*stdout), (succeeds, drains), "{stderr}");
        }
    }

    #[tokio::test]
    async fn docker_compose_accepts_the_compose_file() {
        let compose = tools::pinned("docker-compose");
        let mut command = Command::new(compose);
        command.arg("--file").arg(in_repository("deploy/docker/compose.yaml")).args(["config", "--quiet"]);
        let output = command.output().await.expect("docker-compose runs");
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && warnings.is_empty(), "{warnings}");
    }
}

mod root {
    use super::*;

    #[tokio::test]
    async fn guide_installs_upgrades_and_replaces_a_node_without_losing_a_write() {
        tools::require_root();
        run_script("guide.py", &[&flotilla_path()]).await;
    }
}
