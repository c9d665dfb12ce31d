//! The dashboard in headless Chromium.
//!
//! Each test starts a cluster and runs a Python script of this directory, which drives the browser with
//! Playwright. A script asks for what only the harness can do, such as killing a node, by printing a line of
//! JSON, and reads the reply from its stdin (see `harness.py`).

use std::path::Path;
use std::process::Stdio;

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, binary};
use flotilla_test_support::tools;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

#[tokio::test]
async fn admin_moves_a_shard_and_runs_every_other_action_by_clicking() {
    run_script("actions.py", Cluster::builder().slow_moves(1000)).await;
}

#[tokio::test]
async fn page_reports_a_killed_node_and_keeps_working_without_a_quorum() {
    run_script("outage.py", Cluster::builder()).await;
}

#[tokio::test]
async fn page_is_safe_from_hostile_data_and_usable_by_keyboard_on_any_screen() {
    run_script("page.py", Cluster::single_node().redis()).await;
}

#[tokio::test]
async fn secure_cluster_asks_for_a_token_and_offers_actions_only_to_admins() {
    run_script("secure.py", Cluster::single_node().secure()).await;
}

/// Runs `script` against a cluster with groups 1 and 2 on all nodes, and fails if the script does.
async fn run_script(script: &str, builder: ClusterBuilder) {
    let chromium = tools::system("chromium");
    let python = tools::pinned("python");
    let cluster = builder.http().weight(Weight::Medium).start().await;
    let nodes = cluster.nodes();
    cluster.join(&cluster.client().await, &[(1, &nodes), (2, &nodes)]).await;

    let scheme = if cluster.credentials().tls.is_some() { "https" } else { "http" };
    let url =
        |&node: &u64| format!("{scheme}://{}", cluster.node(node).spec().http.as_ref().expect("HTTP is on"));
    let urls: Vec<String> = nodes.iter().map(url).collect();
    let redis = cluster.node(1).spec().redis.clone();
    let setup = json!({ "chromium": chromium, "redis": redis, "urls": urls, "dir": cluster.dir() });
    let mut command = tokio::process::Command::from(binary::command_with_pdeathsig(&python));
    command.arg("-B").arg(Path::new("tests/e2e_extended/interop/browser").join(script));
    let errors = cluster.dir().join("browser.log");
    command.arg(setup.to_string()).stderr(std::fs::File::create(&errors).expect("a log file"));
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("Python starts");

    let mut replies = child.stdin.take().expect("stdin is piped");
    let mut requests = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    while let Some(line) = requests.next_line().await.expect("the script prints text") {
        let request: Vec<String> = serde_json::from_str(&line).expect(&line);
        let reply = serve(&cluster, &request.iter().map(String::as_str).collect::<Vec<_>>()).await;
        replies
            .write_all(format!("{}\n", json!(reply)).as_bytes())
            .await
            .expect("the script waits for the reply");
    }
    let status = child.wait().await.expect("Python exits");
    assert!(
        status.success(),
        "{script} failed:\n{}",
        std::fs::read_to_string(errors).expect("the log is text")
    );
}

async fn serve(cluster: &Cluster, request: &[&str]) -> String {
    match request {
        ["flotilla", arguments @ ..] => return cluster.flotilla(arguments).await.expect(0, &[]).stdout,
        ["kill", node] => cluster.kill9(&[node.parse().expect("a node id")]),
        ["restart", node] => cluster.restart(&[node.parse().expect("a node id")]),
        _ => panic!("the script's request {request:?} is unknown"),
    }
    String::new()
}
