//! Redis clients that we did not write, during a fault of the chaos harness.

use std::path::Path;

use flotilla_chaos::{FaultClass, HostCapabilities, ObservedCluster, RunTag};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{binary, eventually, ports};
use flotilla_test_support::tools;
use tokio::process::{Child, Command};

use super::{Connection, LeavingClients, file};
use crate::OBSERVED_CLUSTER_LOCK;

/// The usual check for Redis. It omits `QUIT`, whose reply the harness's proxy drops with the connection.
const HAPROXY_CHECK: &str = r"
    option tcp-check
    tcp-check send PING\r\n
    tcp-check expect string +PONG
    tcp-check send info\ replication\r\n
    tcp-check expect string role:master
";

/// Starts HAProxy in front of `nodes`. Returns it and its address.
fn start_haproxy(log: &Path, nodes: &[String]) -> (Child, String) {
    let address = format!("127.0.0.1:{}", ports::allocate());
    let mut config = format!("listen redis\n    bind {address}{HAPROXY_CHECK}");
    for (node, target) in (1..).zip(nodes) {
        config += &format!("    server node{node} {target} check inter 1s\n");
    }
    let file = log.with_extension("cfg");
    std::fs::write(&file, config).expect("the file can be written");
    let mut command = Command::from(binary::command_with_pdeathsig(&tools::pinned("haproxy")));
    command.args(["-db", "-f"]).arg(file).stderr(std::fs::File::create(log).expect("a file"));
    (command.kill_on_drop(true).spawn().expect("HAProxy starts"), address)
}

/// Waits until HAProxy's latest verdict on node 1 is `verdict`.
async fn wait_for_verdict(log: &Path, verdict: &str) {
    eventually(&format!("HAProxy takes node 1 for {verdict}"), WAIT_TIMEOUT, async || {
        let text = std::fs::read_to_string(log).expect("the log exists");
        text.rsplit_once("redis/node1 is ")
            .is_some_and(|(_, rest)| rest.starts_with(verdict))
            .then_some(())
            .ok_or(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_and_cluster_and_sentinel_clients_leave_an_isolated_node() {
    tools::require_root();
    let node = tools::pinned("node");
    let _cluster_guard = OBSERVED_CLUSTER_LOCK.lock().await;
    let _permit = limiter::acquire(Weight::Medium).await;
    let capabilities = HostCapabilities::detect(&RunTag::current());
    let dir = tempfile::tempdir().expect("a directory");
    let http = [(); 4].map(|()| format!("127.0.0.1:{}", ports::allocate()));
    let flotilla = binary::flotilla_path();
    let classes = [FaultClass::CutPeers];
    let cluster = ObservedCluster::start(&flotilla, dir.path(), &http, &classes, &capabilities);
    let cluster = Box::pin(cluster).await.expect("the cluster starts");
    Box::pin(cluster.place_leaders()).await.expect("node 1 leads a group");

    let nodes = cluster.redis_endpoints();
    let of_cluster = LeavingClients::start(&node, &[file("ioredis_isolation.js"), nodes[0].clone()]).await;
    let of_sentinels = LeavingClients::with_sentinels(&nodes).await;
    let log = dir.path().join("haproxy.log");
    let (_haproxy, balanced) = start_haproxy(&log, &nodes[..3]);
    let new_clients = async {
        wait_for_verdict(&log, "DOWN").await;
        for _ in 0..3 {
            Connection::connect(balanced.clone(), None).await.expect("SET balanced 1", "+OK").await;
        }
    };
    let observe = futures::future::join3(of_cluster.leave(), of_sentinels.leave(), new_clients);
    let have_left = Box::pin(cluster.inject(FaultClass::CutPeers, observe)).await;
    assert_eq!(have_left.expect("node 1 is isolated"), (true, true, ()));
    wait_for_verdict(&log, "UP").await;
}
