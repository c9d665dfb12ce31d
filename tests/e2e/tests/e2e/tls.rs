//! Secure clusters: every kind of command, other TLS implementations, CA rotation and stalled handshakes.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions, Environment};
use flotilla_e2e::cluster::binary::{self, CommandOutput, DownGuard};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::secure::{cert, load_tls};
use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_problem};
use flotilla_e2e::cluster::{Cluster, NodeProcess, NodeSpec, eventually, ports};
use flotilla_test_support::tools;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Runs `script` in a shell that has sourced `client.env` in `dir`, and has the binaries on its `PATH`.
async fn shell(dir: &Path, script: &str) -> CommandOutput {
    let binaries = binary::flotilla_path().with_file_name("");
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
    let mut command = tokio::process::Command::new("sh");
    for name in binary::env_vars_to_remove() {
        command.env_remove(name);
    }
    command.args(["-ec", &format!(". ./client.env; {script}")]).current_dir(dir).stdin(Stdio::null());
    let output = command.env("PATH", path).env("FLOTILLA_TIMEOUT", "60s").output().await.expect("sh runs");
    CommandOutput {
        command_line: script.to_owned(),
        exit_code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

async fn wait_for_log(node: &NodeProcess, text: &str, count: usize) {
    let is_logged =
        async || (node.log_text().matches(text).count() >= count).then_some(()).ok_or(node.log_tail());
    eventually(&format!("the log says {text:?}"), WAIT_TIMEOUT, is_logged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_is_rotated_without_a_restart_and_the_old_one_is_then_worthless() {
    let cluster = Cluster::builder().secure().shards(2).start().await;
    let certs = cluster.certs_dir();
    cluster.flotilla(&["ctl", "join", "1=1,2,3", "--wait"]).await.expect(0, &[]);
    let options = ClientOptions::new(cluster.endpoints()).timeout(WAIT_TIMEOUT);
    let tls = load_tls(&certs, "client-root");
    let options = options.tls(tls.clone());
    let first = tls.certificate();
    let client = Client::connect_with(options, &Environment::real()).await.unwrap();
    let old = ["crt", "key"].map(|extension| {
        let copy = cluster.dir().join(format!("old.{extension}"));
        std::fs::copy(certs.join(format!("client-root.{extension}")), &copy).unwrap();
        copy.display().to_string()
    });
    let with_old = async || cluster.flotilla_as(&["--cert", &old[0], "--key", &old[1]], &["get", "k"]).await;
    let reloaded = async |count| {
        for node in cluster.nodes() {
            wait_for_log(cluster.node(node), "reloaded the certificates", count).await;
        }
        client.append("k", count.to_string()).await.unwrap();
    };

    cert(&certs, &["rotate-ca"]).await.expect(0, &[]);
    reloaded(1).await;
    cert(&certs, &["create-client", "root", "--overwrite"]).await.expect(0, &[]);
    for node in ["1", "2", "3"] {
        cert(&certs, &["create-node", node, "--hosts", "127.0.0.1", "--overwrite"]).await.expect(0, &[]);
    }
    let has_renewed = async || (tls.certificate() != first).then_some(()).ok_or(String::new());
    eventually("the client reloads its certificate", WAIT_TIMEOUT, has_renewed).await;
    reloaded(2).await;
    with_old().await.expect(0, &["12"]);
    cert(&certs, &["retire-ca"]).await.expect(0, &[]);
    reloaded(3).await;
    with_old().await.expect(1, &["not signed by a CA that the server trusts"]);
    cluster.flotilla(&["get", "k"]).await.expect(0, &["123"]);
    cluster.flotilla(&["check"]).await.expect(0, &[]);

    std::fs::write(certs.join("node-1.key"), "damaged").unwrap();
    wait_for_log(cluster.node(1), "the previous certificates stay in use", 1).await;
    cluster.flotilla(&["check"]).await.expect(0, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_both_logs_name_a_node_that_was_started_without_certificates() {
    let cluster = Cluster::builder().secure().nodes(2).controllers(2).start_uninitialised().await;
    cluster.kill9(&[2]);
    let spec = cluster.node(2).spec().clone();
    let settings = spec.settings.split_once('\n').expect("the first line sets certs_dir").1.to_owned();
    let open = NodeProcess::new(NodeSpec { settings, ..spec }, &cluster.dir().join("open"));
    open.start();
    cluster.flotilla(&["init"]).await.expect(1, &["node 2", "the server does not use TLS"]);
    wait_for_log(cluster.node(1), "the server does not use TLS", 1).await;
    wait_for_log(&open, "was started without --certs-dir", 1).await;
}

mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn secure_cluster_recovers_from_a_lost_quorum() {
        let cluster = Cluster::builder().secure().nodes(2).controllers(1).shards(2).start().await;
        cluster.flotilla(&["ctl", "join", "1=1,2", "--wait"]).await.expect(0, &[]);
        cluster.flotilla(&["put", "k", "kept"]).await.expect(0, &[]);
        cluster.kill9(&[2]);
        let plan = cluster.dir().join("recovery.plan").display().to_string();
        cluster.wait_for_success(&["recover", "plan", "--plan", &plan, "--lost", "2"]).await;
        cluster.flotilla(&["recover", "apply", "--plan", &plan, "--yes"]).await.expect(0, &[]);
        cluster.flotilla(&["get", "k"]).await.expect(0, &["kept"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_handshakes_count_against_the_connection_limit_and_lock_no_client_out() {
        const OPEN_FILES: u64 = 400;
        let cluster = Cluster::builder().secure().nodes(1).controllers(1).shards(1).start().await;
        let node = cluster.node(1);
        node.limit_open_files(OPEN_FILES);
        let mut stalled = Vec::new();
        for count in 1..=OPEN_FILES {
            let mut socket = TcpStream::connect(&node.spec().listen).await.unwrap();
            // The start of a handshake record whose rest never comes.
            socket.write_all(&[0x16, 3, 1, 1, 0, 1]).await.unwrap();
            stalled.push(socket);
            if count % 50 == 0 {
                drop(cluster.client().await);
            }
        }
        // Without the limit, these connections would have used up the node's file descriptors.
        assert!(!node.log_text().contains("cannot accept connections"), "{}", node.log_tail());
        assert!(stalled[0].read_u8().await.is_err(), "the oldest handshake is closed");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn leader_whose_certificate_expires_is_replaced_and_returns_after_a_renewal() {
        let cluster = Cluster::builder().secure().shards(2).start().await;
        let certs = cluster.certs_dir();
        cluster.flotilla(&["ctl", "join", "1=1,2,3", "--wait"]).await.expect(0, &[]);
        let leader = cluster.wait_leader(1).await;
        let renew = async |lifetime: &str| {
            let id = leader.to_string();
            let flags = ["create-node", &id, "--hosts", "127.0.0.1", "--overwrite", "--lifetime", lifetime];
            cert(&certs, &flags).await.expect(0, &[]);
        };
        // A node does not load a certificate that has already expired, which a slow host can cause.
        for seconds in [4, 16, 64] {
            renew(&format!("{seconds}s")).await;
            tokio::time::sleep(Duration::from_secs(seconds + 1)).await;
            if cluster.node(leader).log_text().contains("reloaded the certificates") {
                break;
            }
        }
        // The client cannot connect to the old leader, so this write needs a new one.
        cluster.flotilla(&["--relay", "never", "put", "k", "v"]).await.expect(0, &[]);
        cluster.flotilla(&["status"]).await.expect(1, &["expired"]);

        renew("1d").await;
        cluster.wait_for_success(&["check"]).await;
        let problem = wait_for_problem(&cluster, "certificate_expiring", "expires in 23 h").await;
        assert_eq!(problem["nodes"], serde_json::json!([leader]));
    }
}

mod interop {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn up_secure_gives_the_cli_the_lab_curl_and_openssl_all_that_they_need() {
        tools::system("curl");
        tools::system("openssl");
        let _permit = limiter::acquire(Weight::Light).await;
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("it's secure");
        let base = ports::allocate_base(1);
        let _down = DownGuard(&dir);
        let flags =
            ["--secure", "--detach", "--nodes", "1", "--shards", "4", "--base-port", &base.to_string()];
        binary::run_local("up", &dir, &flags).await.expect(0, &["client.env"]);
        let [grpc, http, peer] = [1, 101, 301].map(|offset| format!("127.0.0.1:{}", base + offset));

        shell(&dir, "flotilla put k v; flotilla status; flotilla check").await.expect(0, &[]);
        let backup = temporary.path().join("backup").display().to_string();
        shell(&dir, &format!("flotilla backup start {backup}; flotilla migration status --wait"))
            .await
            .expect(0, &[]);
        let bench = "flotilla-lab bench --keys 20 --clients 2 --warm-up 50ms --duration 2s --json";
        let report = shell(&dir, bench).await.expect(0, &[]).json();
        assert!(report["ops"].as_u64() > Some(0) && report["errors"] == 0, "{report}");
        binary::run(&["--endpoints", &grpc, "get", "k"]).await.expect(1, &["requires TLS", "--ca-cert"]);

        shell(&dir, "flotilla cert create-client ada; flotilla cert list").await.expect(0, &["node-1.crt"]);
        let revoke = |file: &str| {
            format!("flotilla user revoke-cert $(openssl x509 -in certs/{file} -noout -serial | cut -d= -f2)")
        };
        shell(&dir, &revoke("ca.crt")).await.expect(2, &["a CA cannot be revoked"]);
        let revoked = shell(&dir, &revoke("client-ada.crt")).await.expect(0, &["is revoked"]);
        assert!(!revoked.stderr.contains("cannot have issued"), "{revoked:?}");

        // The exports must not disturb `down` and `up`, and `up` remembers that the cluster is secure.
        let restart =
            "flotilla down --dir .; flotilla up --dir . --detach; flotilla export kept.tsv; cat kept.tsv";
        shell(&dir, restart).await.expect(0, &["stopped 1", "k\tv"]);

        let curl = r#"curl -sS --noproxy '*' --cacert "$FLOTILLA_CA_CERT""#;
        let as_root =
            format!(r#"{curl} --cert "$FLOTILLA_CERT" --key "$FLOTILLA_KEY" https://{http}/metrics"#);
        shell(&dir, &as_root).await.expect(0, &["flotilla_certificate_expiry_timestamp_seconds{"]);
        shell(&dir, &format!("{curl} -i https://{http}/metrics")).await.expect(0, &["HTTP/1.1 401"]);
        shell(&dir, &format!("{curl} -i http://{http}/healthz"))
            .await
            .expect(0, &["HTTP/1.1 400", "requires TLS"]);
        let wrong_port = format!("flotilla --endpoints {http} status");
        shell(&dir, &wrong_port).await.expect(1, &["if this is a node's HTTP port"]);

        let openssl =
            "openssl s_client -CAfile certs/ca.crt -verify_return_error -x509_strict -verify_ip 127.0.0.1";
        let verified = ["Verify return code: 0", "node:1", "ALPN protocol: h2"];
        for version in ["-tls1_2", "-tls1_3"] {
            shell(&dir, &format!("{openssl} {version} -alpn h2 -connect {grpc}")).await.expect(0, &verified);
        }
        let to_peer = format!("{openssl} -tls1_2 -alpn h2 -connect {peer}");
        shell(&dir, &to_peer).await.expect(1, &["alert"]);
        shell(&dir, &format!("{to_peer} -cert certs/node-1.crt -key certs/node-1.key"))
            .await
            .expect(0, &verified);
        let logged = ["the client sent plaintext", "the client presented no certificate"];
        eventually("the node logs both failures", WAIT_TIMEOUT, async || {
            let log = std::fs::read_to_string(dir.join("node-1/log")).unwrap();
            logged.iter().all(|text| log.contains(text)).then_some(()).ok_or(log)
        })
        .await;
    }
}
