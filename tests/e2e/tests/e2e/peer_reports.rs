//! Failures that users of other distributed stores have reported, tried against Flotilla.

use std::process::{Command, Stdio};
use std::time::Duration;

use flotilla_e2e::cluster::binary::{self, DownGuard, run_local};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, ports};
use flotilla_test_support::tools;
use tokio::net::TcpListener;

/// Starts a local cluster of one node in `dir`, and returns the node's address.
async fn up_one_node(dir: &std::path::Path) -> String {
    let base = ports::allocate_base(1);
    let flags = ["--nodes", "1", "--groups", "1", "--shards", "1", "--detach", "--base-port"];
    run_local("up", dir, &[&flags[..], &[&base.to_string()]].concat()).await.expect(0, &[]);
    format!("127.0.0.1:{}", base + 1)
}

mod full {
    use super::*;

    /// Reported against another system: <https://github.com/etcd-io/etcd/issues/10832>.
    #[tokio::test(flavor = "multi_thread")]
    async fn commands_notice_mixed_clusters_and_skip_a_hung_endpoint() {
        let _permit = limiter::acquire(Weight::Light).await;
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let dirs = ["one", "two"].map(|name| temp_dir.path().join(name));
        let _guards = [DownGuard(&dirs[0]), DownGuard(&dirs[1])];
        let (one, two) = tokio::join!(up_one_node(&dirs[0]), up_one_node(&dirs[1]));

        let mixed = format!("{one},{two}");
        for command in [&["status"][..], &["check"], &["get", "k"], &["ctl", "query"], &["backup", "list"]] {
            // The check skips an endpoint that is slow to respond, which happens on a busy host.
            let refused = eventually("the mixed endpoints are refused", WAIT_TIMEOUT, async || {
                let output = binary::run(&[&["--endpoints", &mixed], command].concat()).await;
                if output.stderr.contains("another cluster") {
                    Ok(output)
                } else {
                    Err(format!("{output:?}"))
                }
            });
            refused.await.expect(1, &[&one, &two]);
        }

        // The kernel accepts connections for this listener, and nothing ever responds.
        let hung = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoints = format!("{},{one}", hung.local_addr().expect("a bound address"));
        for command in [&["ctl", "settings"][..], &["backup", "list"]] {
            // The timeout is shorter than the time in which HTTP/2 keepalive detects the hung endpoint.
            eventually("the command succeeds", WAIT_TIMEOUT, async || {
                let output =
                    binary::run(&[&["--endpoints", &endpoints, "--timeout", "2s"], command].concat()).await;
                if output.exit_code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
            })
            .await;
        }

        // `up` explains a failed start by what the node wrote this time, not by the log of its earlier runs.
        run_local("down", &dirs[0], &[]).await.expect(0, &[]);
        std::fs::write(dirs[0].join("node-1/data/identity"), "damaged").expect("the file is writable");
        let failed = run_local("up", &dirs[0], &["--detach"]).await.expect(1, &["corrupt"]);
        let log = std::fs::read_to_string(dirs[0].join("node-1/log")).expect("the node has a log");
        assert!(log.contains("shutting down") && !failed.stderr.contains("shutting down"), "{failed:?}");
    }

    /// Reported against other systems:
    /// * <https://github.com/redis/redis/issues/8032>
    /// * <https://github.com/rqlite/rqlite/issues/1500>
    /// * <https://github.com/etcd-io/etcd/issues/9763>
    /// * <https://github.com/cockroachdb/cockroach/issues/14620>
    #[tokio::test(flavor = "multi_thread")]
    async fn cluster_runs_on_ipv6_ignores_proxies_and_stops_without_quorum() {
        TcpListener::bind("[::1]:0").await.expect("this test needs the address ::1; enable IPv6 on loopback");
        let proxies = ["http_proxy", "HTTP_PROXY", "https_proxy", "HTTPS_PROXY", "ALL_PROXY", "grpc_proxy"];
        let proxies = proxies.map(|name| (name, "http://127.0.0.1:1"));
        let cluster = Cluster::builder().shards(1).host("[::1]").env_vars(&proxies).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3])]).await;
        let endpoints = cluster.endpoints().join(",");
        let put = ["--endpoints", &endpoints, "--timeout", "60s", "put", "k", "v"];
        binary::run_with_env(&put, Stdio::null(), &proxies).await.expect(0, &[]);

        // A TTL whose end does not fit into 64 bits must not wrap around into the past.
        client.put_with_ttl("k", "kept", Duration::MAX).await.expect("the put succeeds");
        client.put("later", "x").await.expect("the put succeeds");
        assert_eq!(client.get("k").await.expect("the get succeeds").expect("the key exists").value, "kept");

        let leader = cluster.wait_leader(1).await;
        cluster.kill9(&cluster.nodes().into_iter().filter(|node| *node != leader).collect::<Vec<_>>());
        cluster.stop(&[leader]).await;
    }
}

mod root {
    use super::*;

    /// Blocks each `syscall` of `node` until the returned process ends.
    fn block(cluster: &Cluster, node: u64, syscall: &str) -> tokio::process::Child {
        let pid = cluster.node(node).pid().expect("the node is running").as_raw_nonzero().to_string();
        let mut strace: Command = binary::command_with_pdeathsig(&tools::system("strace"));
        strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid, "-e", &format!("trace={syscall}")]);
        strace.args(["-e", &format!("inject={syscall}:delay_enter=600000000")]).stderr(Stdio::null());
        tokio::process::Command::from(strace).kill_on_drop(true).spawn().expect("strace starts")
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_disk_of_node_without_replicas_is_reported() {
        tools::require_root();
        let cluster = Cluster::builder().nodes(2).controllers(1).shards(1).http().start().await;
        cluster.join(&cluster.client().await, &[(1, &[1])]).await;
        let mut strace = block(&cluster, 2, "fsync");
        eventually("the status names the disk", WAIT_TIMEOUT, async || {
            assert!(matches!(strace.try_wait(), Ok(None)), "strace has exited; it needs CAP_SYS_PTRACE");
            let status = cluster.flotilla(&["status"]).await;
            status.stdout.contains("node 2 has stalled: a write").then_some(()).ok_or(status.stdout)
        })
        .await;
        assert!(cluster.metric(2, "disk_write_age_seconds").await >= 5.0);
    }

    /// Reported against another system: <https://github.com/cockroachdb/cockroach/issues/41691>.
    #[tokio::test(flavor = "multi_thread")]
    async fn node_with_stalled_disk_exits_and_names_the_cause() {
        tools::require_root();
        let cluster = Cluster::single_node().shards(1).setting("disk_stall", "'8000ms'");
        let (cluster, client) = cluster.start_with_groups(&[(1, &[1])]).await;
        let client = client.with_timeout(Duration::from_secs(1));
        let node = cluster.node(1);
        let mut strace = block(&cluster, 1, "fdatasync");
        let has_exited = eventually("the node exits because of its disk", WAIT_TIMEOUT, async || {
            if node.log_text().contains("the disk has stalled") {
                return Ok(true);
            }
            if strace.try_wait().expect("strace can be waited for").is_some() {
                return Ok(node.exit_status().is_some());
            }
            Err(format!("the last put returned {:?}", client.put("k", "v").await))
        });
        assert!(has_exited.await, "strace cannot attach; a container needs CAP_SYS_PTRACE for this test");
        let status = eventually("the node has exited", WAIT_TIMEOUT, async || {
            // strace holds back the exit of the thread that it delays, as the kernel does for a stalled disk.
            let _ = strace.start_kill();
            node.exit_status().ok_or_else(|| node.log_tail())
        });
        assert_eq!(status.await.code(), Some(1), "{}", node.log_tail());
        let log = node.log_text();
        assert!(log.contains("has not finished after 5") && log.contains("--disk-stall"), "{log}");
    }
}
