//! Installs the package in `client/python` with pip, and runs its tests.

use std::path::Path;
use std::process::Stdio;

use flotilla_client::access::{Grant, Permission};
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, binary, secure};
use flotilla_test_support::tools;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../client/python");

/// Returns a command that runs in `site`, and imports the packages that are installed there.
pub(super) fn python(site: &Path) -> Command {
    let mut command = Command::from(binary::command_with_pdeathsig(&tools::pinned("python")));
    for name in binary::env_vars_to_remove() {
        command.env_remove(name);
    }
    command.arg("-B").env("PYTHONPATH", site).current_dir(site).kill_on_drop(true);
    command
}

async fn run(command: &mut Command) {
    let output = command.output().await.expect("Python starts");
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{command:?}:\n{}", String::from_utf8_lossy(&text));
}

/// Installs the package from a source distribution, which must have the version of the workspace.
pub(super) async fn install(site: &Path) {
    run(python(site).args(["-m", "hatchling", "build", "-t", "sdist", "-d"]).arg(site).current_dir(PACKAGE))
        .await;
    let sdist = concat!("flotilla_client-", env!("CARGO_PKG_VERSION"), ".tar.gz");
    let offline =
        ["--no-index", "--no-deps", "--no-cache-dir", "--no-build-isolation", "--check-build-dependencies"];
    run(python(site).args(["-m", "pip", "install", "--target", ".", sdist]).args(offline)).await;
    assert!(site.join("flotilla/py.typed").is_file());
}

#[tokio::test(flavor = "multi_thread")]
async fn package_is_typed_and_applies_each_write_once_while_nodes_are_killed() {
    let dir = tempfile::tempdir().expect("a directory");
    let site = dir.path();
    install(site).await;
    let config = format!("--config-file={PACKAGE}/pyproject.toml");
    run(python(site).args(["-m", "mypy", &config, "flotilla"]).env_remove("PYTHONPATH")).await;
    run(python(site).arg(format!("{PACKAGE}/tests/test_retries.py"))).await;

    let cluster = Cluster::builder().nodes(3).shards(4).secure().http().weight(Weight::Medium).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let token = secure::add_user(&client, "user", vec![Grant::new(Permission::Write, "user/")]).await;
    let log = site.join("tests.log");
    let mut child = python(site)
        .arg(format!("{PACKAGE}/tests/test_cluster.py"))
        .env("FLOTILLA_ENDPOINTS", cluster.endpoints().join(","))
        .env("FLOTILLA_CA_CERT", cluster.certs_dir().join("ca.crt"))
        .env("FLOTILLA_CERT", cluster.certs_dir().join("client-root.crt"))
        .env("FLOTILLA_KEY", cluster.certs_dir().join("client-root.key"))
        .env("USER_TOKEN", token)
        .env("HTTP_ADDRESS", cluster.node(1).spec().http.as_ref().expect("an HTTP port"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(&log).expect("a log file"))
        .spawn()
        .expect("Python starts");
    let mut replies = child.stdin.take().expect("stdin is piped");
    let mut requests = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    while let Some(request) = requests.next_line().await.expect("the tests print text") {
        match request.split_once(' ') {
            Some(("kill", node)) => cluster.kill9(&[node.parse().expect("a node id")]),
            Some(("restart", node)) => {
                cluster.restart(&[node.parse().expect("a node id")]);
                cluster.wait_settled(&client).await;
            }
            _ => panic!("the request {request:?} is unknown"),
        }
        replies.write_all(b"\n").await.expect("the test waits for the reply");
    }
    let status = child.wait().await.expect("Python exits");
    assert!(status.success(), "{}", std::fs::read_to_string(log).expect("the log is text"));
    cluster.finish().await;
}
