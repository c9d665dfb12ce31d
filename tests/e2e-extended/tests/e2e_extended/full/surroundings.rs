//! A node's surroundings fail: the destination of its log, its limit on open files, and name resolution.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, binary, eventually};
use flotilla_e2e::proxy::LinkFaults;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Returns the command that starts the stopped node 1 after the shell command `setup`.
fn node_command(cluster: &Cluster, setup: &str) -> Command {
    let mut command = Command::from(binary::command_with_pdeathsig(Path::new("sh")));
    command.arg("-c").arg(format!("{setup} && exec \"$@\"")).arg("sh").arg(binary::flotilla_path());
    command.args(cluster.node(1).arguments()).stdin(Stdio::null()).kill_on_drop(true);
    for name in binary::env_vars_to_remove() {
        command.env_remove(name);
    }
    command
}

fn signal(node: &Child, signal: Signal) {
    let pid = node.id().and_then(|pid| Pid::from_raw(pid.cast_signed())).expect("the node is running");
    kill_process(pid, signal).expect("the signal can be sent");
}

async fn assert_stops_gracefully(mut node: Child) {
    signal(&node, Signal::TERM);
    let status = timeout(WAIT_TIMEOUT, node.wait()).await.expect("the node exits").expect("its status");
    assert!(status.success(), "{status}");
}

/// Returns a socket on which every write blocks, and its unread end.
fn stalled_destination() -> (OwnedFd, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().expect("a socket pair");
    writer.set_nonblocking(true).expect("a socket");
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    writer.set_nonblocking(false).expect("a socket");
    (writer.into(), reader)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_serves_and_stops_although_its_output_is_closed_full_or_stalled() {
    let cluster = Cluster::single_node().shards(4).http().start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    cluster.stop(&[1]).await;
    let closed: OwnedFd = std::io::pipe().expect("a pipe").1.into();
    let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full").into();
    let (stalled, _reader) = stalled_destination();
    for (gid, output, fails) in [(1, closed, true), (2, full, true), (3, stalled, false)] {
        let mut command = node_command(&cluster, "true");
        command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
        let node = command.spawn().expect("the node starts");
        // Opening a replica writes to the log.
        cluster.join_no_wait(&client, &[(gid, &[1])]).await;
        cluster.wait_for_success(&["status"]).await;
        client.put("key", gid.to_string()).await.unwrap();
        if fails {
            assert!(cluster.metric(1, "node_dropped_log_lines_total").await > 0.0);
        }
        assert_stops_gracefully(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_is_logged_and_ignored_and_budgets_follow_the_memory_limit() {
    let cluster = Cluster::single_node().shards(4).setting("memory_limit_bytes", "\"512MiB\"").start().await;
    kill_process(cluster.node(1).pid().expect("a process"), Signal::HUP).expect("the signal can be sent");
    cluster.node(1).wait_for_log(&["ignoring SIGHUP"]).await;
    assert!(cluster.node(1).log_text().contains("memory-limit-bytes=512MiB"));
    let budgets = &cluster.flotilla(&["--json", "ctl", "settings"]).await.expect(0, &[]).json()["budgets"];
    assert_eq!(budgets["write-buffer-bytes"]["nodes"], json!({ "1": 64 << 20 }));
    assert_eq!(budgets["block-cache-bytes"]["value"], 8 << 20, "the test cluster sets this budget itself");
    cluster.flotilla(&["ctl", "settings"]).await.expect(0, &["memory-limit-bytes", "open-files-limit"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_open_file_limit_is_refused_at_start_and_explained_in_status() {
    let cluster = Cluster::single_node().shards(4).start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    cluster.stop(&[1]).await;
    let refused = timeout(WAIT_TIMEOUT, node_command(&cluster, "ulimit -n 128").output()).await;
    let refused = refused.expect("the node exits").expect("the node runs");
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("is 128") && stderr.contains("at least 280"), "{stderr}");

    // The node raises the soft limit. The hard limit fits the controller and one group, but not two.
    let mut command = node_command(&cluster, "ulimit -n 310 && ulimit -S -n 64");
    let node = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the node starts");
    cluster.join_no_wait(&client, &[(1, &[1]), (2, &[1])]).await;
    eventually("status names the limit", WAIT_TIMEOUT, async || {
        let status = cluster.flotilla(&["status"]).await.stdout;
        let explains = |line: &str| line.contains("group 2 on node 1") && line.contains("at least 328");
        if status.lines().any(explains) { Ok(()) } else { Err(status) }
    })
    .await;
    assert_stops_gracefully(node).await;
}

/// A node's proxy stands for its name: a connection keeps the target that it was opened with.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_and_client_recover_after_two_nodes_swap_addresses() {
    let cluster = Cluster::builder().shards(4).link_faults(LinkFaults::default()).start().await;
    // A relay would hide whether the client resolves the names again.
    let options = flotilla_client::ClientOptions::new(cluster.endpoints()).timeout(WAIT_TIMEOUT);
    let options = options.relay(flotilla_client::Relay::Never);
    let env = cluster.credentials().environment();
    let client = flotilla_client::Client::connect_with(options, &env).await.unwrap();
    cluster.join(&client, &[(1, &[2, 3])]).await;
    client.put("key", "before").await.unwrap();
    let point = |name: u64, node: u64| {
        cluster.proxy(name).set_target(&cluster.node(node).spec().listen);
        cluster.proxy(name).set_peer_target(&cluster.peer_address(node));
    };
    for (name, node) in [(2, 3), (3, 2)] {
        point(name, node);
        cluster.proxy(name).cut_all();
    }
    let short_timeout = client.with_timeout(std::time::Duration::from_secs(1));
    eventually("the client and the nodes have connected to the wrong node", WAIT_TIMEOUT, async || {
        let error = short_timeout.get("key").await.err().map(|error| error.to_string()).unwrap_or_default();
        let has_noticed = |node| cluster.node(node).log_text().contains("the wrong server answered");
        if error.contains("wrong node") && has_noticed(2) && has_noticed(3) { Ok(()) } else { Err(error) }
    })
    .await;

    // The names follow, and no connection breaks.
    point(2, 2);
    point(3, 3);
    client.put("key", "after").await.unwrap();
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_without_relay_that_reaches_only_its_endpoint_is_told_about_advertised_addresses() {
    let cluster = Cluster::single_node().shards(4).link_faults(LinkFaults::default()).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1])]).await;
    // The node advertises its proxy, so from now on only its listen address works.
    cluster.proxy(1).close().await;
    let endpoint = &cluster.node(1).spec().listen;
    let advertised = &cluster.node(1).spec().advertise;
    let run = async |command: &[&str]| {
        binary::run(&[&["--endpoints", endpoint, "--timeout", "2s", "--relay", "never"], command].concat())
            .await
    };
    for (command, code) in [(&["put", "key", "x"][..], 3), (&["status"], 1)] {
        // On a slow host the endpoint itself may miss the short timeout.
        let output = eventually("the error names the cause", WAIT_TIMEOUT, async || {
            let output = run(command).await;
            let text = format!("{}{}", output.stdout, output.stderr);
            if text.contains("--advertise") { Ok(output) } else { Err(text) }
        });
        let output = output.await.expect(code, &[&format!("the endpoint {endpoint}"), advertised]);
        assert!(!output.stderr.contains("check the endpoints"), "{}", output.stderr);
    }
    cluster.stop(&[1]).await;
    let down = run(&["get", "key"]).await.expect(3, &["check the endpoints"]);
    assert!(!down.stderr.contains("--advertise"), "{}", down.stderr);
}
