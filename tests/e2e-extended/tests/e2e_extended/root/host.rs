//! Faults of the host: a silent name server, other accounts, and settings that differ between nodes.

use std::path::Path;
use std::process::Stdio;

use flotilla_e2e::cluster::binary::{flotilla_path, run_program};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::tools;

/// Runs a function of `host.sh` in namespaces of its own. Its processes end with it.
async fn run_scenario(name: &str) {
    tools::require_root();
    let _permit = limiter::acquire(Weight::Light).await;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e_extended/root/host.sh");
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let unshare =
        ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", script, name];
    let redis_cli = tools::pinned("redis-server").with_file_name("redis-cli");
    let paths = [flotilla_path(), dir.path().to_owned(), tools::pinned("python"), redis_cli];
    let arguments: Vec<&Path> = unshare.iter().map(Path::new).chain(paths.iter().map(|it| &**it)).collect();
    run_program(Path::new("unshare"), &arguments, Stdio::null(), &[]).await.expect(0, &[]);
}

#[tokio::test]
async fn cluster_fails_over_without_dns_and_commands_wait_for_or_name_a_slow_lookup() {
    run_scenario("dns").await;
}

#[tokio::test]
async fn files_of_root_are_refused_at_the_start_and_other_mistakes_are_named_by_status() {
    run_scenario("setup").await;
}

#[tokio::test]
async fn cluster_of_up_serves_only_its_owner_and_root() {
    tools::system("curl");
    run_scenario("accounts").await;
}
