//! Redis clients that we did not write, during a fault of the chaos harness.

use flotilla_chaos::{FaultClass, HostCapabilities, ObservedCluster, RunTag};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{binary, ports};
use flotilla_test_support::tools;

use super::{LeavingClients, file};
use crate::OBSERVED_CLUSTER_LOCK;

#[tokio::test(flavor = "multi_thread")]
async fn cluster_and_sentinel_clients_leave_an_isolated_node() {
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
    let observe = futures::future::join(of_cluster.leave(), of_sentinels.leave());
    let have_left = Box::pin(cluster.inject(FaultClass::CutPeers, observe)).await;
    assert_eq!(have_left.expect("node 1 is isolated"), (true, true));
}
