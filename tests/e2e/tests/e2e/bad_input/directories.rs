//! `flotilla node` and `flotilla up` with unusable data directories, occupied ports and full disks.

use std::path::Path;
use std::process::Command;

use flotilla_e2e::cluster::binary::{DownGuard, run_local};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, binary, ports};
use flotilla_test_support::tools;
use tempfile::TempDir;

/// Runs a node and asserts that it exits within 20 s with an error that contains `expected_text`.
async fn assert_node_refuses_to_start(arguments: &[String], expected_text: &[&str]) {
    let run = tokio::time::timeout(std::time::Duration::from_secs(20), binary::run(arguments)).await;
    let run = run.unwrap_or_else(|_| panic!("the node started or hung: {arguments:?}"));
    assert!(run.exit_code == 1 || run.exit_code == 2, "{run:?}");
    let code = run.exit_code;
    run.expect(code, expected_text);
}

/// Replaces the values of some flags in a node's command line.
fn with_flags(mut arguments: Vec<String>, changes: &[(&str, &str)]) -> Vec<String> {
    for (flag, value) in changes {
        let index = arguments.iter().position(|argument| argument == flag).expect("the flag is present");
        arguments[index + 1] = (*value).to_owned();
    }
    arguments
}

#[tokio::test(flavor = "multi_thread")]
async fn node_refuses_locked_foreign_or_corrupt_data_directory() {
    let (cluster, client) = Cluster::builder().shards(4).start_with_groups(&[(1, &[1, 2, 3])]).await;
    client.put("kept", "x").await.unwrap();
    let arguments = cluster.node(1).arguments();
    let dir = cluster.node(1).data_dir().display().to_string();
    let other_address = format!("127.0.0.1:{}", ports::allocate());
    let other_peer = format!("127.0.0.1:{}", ports::allocate());
    let other_address_flags: &[(&str, &str)] = &[
        ("--listen", &other_address),
        ("--advertise", &other_address),
        ("--peer-listen", &other_peer),
        ("--peer-advertise", &other_peer),
    ];

    // While node 1 is running, start a second process on its directory, and then one on each of its ports.
    assert_node_refuses_to_start(&with_flags(arguments.clone(), other_address_flags), &["in use", &dir])
        .await;
    let empty = cluster.dir().join("empty").display().to_string();
    let port = cluster.node(1).spec().listen.clone();
    assert_node_refuses_to_start(
        &with_flags(arguments.clone(), &[("--dir", &empty)]),
        &["cannot listen", &port],
    )
    .await;
    assert_node_refuses_to_start(
        &with_flags(arguments.clone(), &[("--dir", &empty), ("--listen", &other_address)]),
        &["cannot listen", &cluster.peer_address(1), "--peer-listen"],
    )
    .await;

    cluster.stop(&[1]).await;
    assert_node_refuses_to_start(
        &with_flags(arguments.clone(), &[("--node", "2")]),
        &["belongs to node 1", &dir],
    )
    .await;
    let other = "0123456789abcdef0123456789abcdef";
    assert_node_refuses_to_start(
        &with_flags(arguments.clone(), &[("--cluster", other)]),
        &["belongs to", other, &dir],
    )
    .await;
    let identity = Path::new(&dir).join("identity");
    let original = std::fs::read(&identity).expect("every data directory has an identity file");
    std::fs::write(&identity, with_newer_format(&original)).expect("the file is writable");
    assert_node_refuses_to_start(&arguments, &["format 15", "supports only format 14", &dir]).await;
    std::fs::write(&identity, [&original[..1], &[!original[1]], &original[2..]].concat())
        .expect("the file is writable");
    assert_node_refuses_to_start(&arguments, &["corrupt", "identity"]).await;
    std::fs::write(&identity, original).expect("the file is writable");

    cluster.restart(&[1]);
    cluster.wait_settled(&client).await;
    assert_eq!(client.get("kept").await.unwrap().expect("the key exists").value, "x");
    cluster.finish().await;
}

/// Rewrites an identity file to claim format 15. The file is a CRC32C of the file name and the protobuf
/// message, followed by that message, whose first field is the format.
fn with_newer_format(original: &[u8]) -> Vec<u8> {
    let mut message = original[4..].to_vec();
    assert_eq!(message[..2], [0x08, 14], "the message begins with format 14");
    message[1] = 15;
    let mut checksummed = crc32c(&[b"identity", &message[..]].concat()).to_le_bytes().to_vec();
    checksummed.extend(message);
    checksummed
}

fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32, _| if crc & 1 == 1 { crc >> 1 ^ 0x82F6_3B78 } else { crc >> 1 };
    !bytes.iter().fold(!0_u32, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step))
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_refuses_node_of_another_cluster() {
    let cluster = Cluster::builder().shards(4).start().await;
    let [address, peer_address] = [(); 2].map(|()| format!("127.0.0.1:{}", ports::allocate()));
    let fresh = cluster.dir().join("fresh").display().to_string();
    let other = "0123456789abcdef0123456789abcdef";
    let changes: &[(&str, &str)] = &[
        ("--node", "9"),
        ("--cluster", other),
        ("--dir", &fresh),
        ("--listen", &address),
        ("--advertise", &address),
        ("--peer-listen", &peer_address),
        ("--peer-advertise", &peer_address),
    ];
    assert_node_refuses_to_start(&with_flags(cluster.node(1).arguments(), changes), &["cluster", other])
        .await;
    let client = cluster.client().await;
    assert!(cluster.registry(&client).await.node(9).is_none(), "the foreign node was registered");
    cluster.finish().await;
}

/// Returns the process group id and the session id of a process.
fn group_and_session(pid: &str) -> (String, String) {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is running");
    let fields: Vec<_> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
    (fields[2].to_owned(), fields[3].to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_up_is_idempotent_and_rejects_conflicts() {
    let _permit = limiter::acquire(Weight::Light).await;
    let temp_dir = TempDir::new().expect("a temporary directory");
    let first = temp_dir.path().join("first");
    let second = temp_dir.path().join("second");
    let base = ports::allocate_base(3).to_string();
    let port: u16 = base.parse().expect("a port");
    let endpoints = format!("127.0.0.1:{},127.0.0.1:{}", port + 1, port + 2);
    let up: &[&str] = &["--base-port", &base, "--shards", "8", "--detach"];
    let down = DownGuard(&first);
    run_local("up", &first, up).await.expect(0, &[&format!("127.0.0.1:{}", port + 1)]);
    binary::run(&["--endpoints", &endpoints, "put", "kept", "x"]).await.expect(0, &[]);
    let pid = std::fs::read_to_string(first.join("node-1/pid")).expect("`up` wrote the file");
    let (group, session) = group_and_session(pid.trim());
    let (_, own_session) = group_and_session("self");
    assert_eq!(group, pid.trim(), "the node needs its own process group, or terminal signals would reach it");
    assert_eq!(session, own_session, "thread priorities only apply within one session");

    // Same ports, other directory: the error names the port, and no node is left running.
    run_local("up", &second, up).await.expect(1, &[&(port + 1).to_string(), "in use", "--base-port"]);
    run_local("down", &second, &[]).await.expect(0, &["nothing is running"]);
    // Same directory: a no-op with the same options, and an error with conflicting ones.
    run_local("up", &first, up).await.expect(0, &[]);
    run_local("up", &first, &["--nodes", "5", "--detach"]).await.expect(2, &["--nodes", "3"]);
    run_local("up", &first, &["--shards", "9", "--detach"]).await.expect(2, &["--shards", "8"]);
    binary::run(&["--endpoints", &endpoints, "get", "kept"]).await.expect(0, &["x"]);
    binary::run(&["--endpoints", &endpoints, "status"]).await.expect(0, &["healthy"]);

    run_local("down", &first, &[]).await.expect(0, &["stopped 3"]);
    run_local("down", &first, &[]).await.expect(0, &["nothing is running"]);
    let cluster_file = first.join("cluster.toml");
    let original = std::fs::read_to_string(&cluster_file).expect("`up` wrote the file");
    std::fs::write(&cluster_file, original.replace("format = 1", "format = 2"))
        .expect("the file is writable");
    run_local("up", &first, up).await.expect(1, &["newer", "format 2"]);
    std::fs::write(&cluster_file, original).expect("the file is writable");
    // An existing cluster starts without an etcd port that something else has taken.
    let _taken = std::net::TcpListener::bind(("127.0.0.1", port + 401)).expect("the port is reserved");
    let etcdctl = format!("etcdctl --endpoints 127.0.0.1:{} ", port + 402);
    run_local("up", &first, up).await.expect(0, &["node 1 does not serve the etcd API", &etcdctl]);
    binary::run(&["--endpoints", &endpoints, "get", "kept"]).await.expect(0, &["x"]);
    drop(down);
    binary::run(&["--endpoints", &endpoints, "--timeout", "1s", "get", "kept"]).await.expect(3, &[]);
    let full = temp_dir.path().join("full");
    std::fs::create_dir(&full).expect("the directory can be created");
    std::fs::write(full.join("novel.txt"), "x").expect("the file can be written");
    run_local("up", &full, up).await.expect(1, &["novel.txt", "not empty"]);
}

mod root {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn node_reports_full_disk_at_startup() {
        tools::require_root();
        let temp_dir = TempDir::new().expect("a temporary directory");
        let mount = temp_dir.path().join("small");
        std::fs::create_dir(&mount).expect("the directory can be created");
        let script = "mount -t tmpfs -o size=32k tmpfs \"$0\" && exec \"$@\"";
        let node = [
            "node",
            "--node",
            "1",
            "--cluster",
            "0123456789abcdef0123456789abcdef",
            "--listen",
            "127.0.0.1:0",
            "--controllers",
            "1=127.0.0.1:1",
            "--dir",
        ];
        let data = mount.join("data");
        // Mount a tiny tmpfs in a private mount namespace.
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(&mount).args(["timeout", "20"]);
        let output =
            command.arg(binary::flotilla_path()).args(node).arg(&data).output().expect("unshare runs");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.to_lowercase().contains("no space left"), "{stderr}");
        assert!(stderr.contains(&data.display().to_string()) && !stderr.contains("panicked"), "{stderr}");
    }
}
