//! A Redis client that we did not write, during a fault of the chaos harness.

use std::process::Stdio;

use flotilla_chaos::{FaultClass, HostCapabilities, ObservedCluster, RunTag};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{binary, ports};
use flotilla_test_support::tools;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::OBSERVED_CLUSTER_LOCK;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/redis/ioredis_isolation.js");

#[tokio::test(flavor = "multi_thread")]
async fn ioredis_cluster_client_leaves_an_isolated_node() {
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

    let mut command = Command::from(binary::command_with_pdeathsig(&node));
    command.arg(SCRIPT).arg(&cluster.redis_endpoints()[0]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = command.kill_on_drop(true).spawn().expect("Node.js starts");
    let mut lines = BufReader::new(client.stdout.take().expect("a pipe")).lines();
    let line = timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("the client uses node 1");
    assert_eq!(line.expect("the client's output").as_deref(), Some("ready"));

    let observe = async {
        drop(client.stdin.take());
        timeout(WAIT_TIMEOUT, client.wait()).await
    };
    let exit = Box::pin(cluster.inject(FaultClass::CutPeers, observe)).await.expect("node 1 is isolated");
    assert!(exit.expect("the client leaves node 1").expect("an exit status").success());
}
