//! Tests a restart of all nodes at new addresses, where each knows only the new addresses of the controllers.

use super::cluster::{TestCluster, to_bytes};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_after_all_addresses_change() {
    let mut cluster = TestCluster::start(1, 4).await;
    cluster.put("key", "value").await;
    cluster.restart_at_new_addresses().await;
    assert_eq!(cluster.get("key").await, Some(to_bytes("value")));
    cluster.stop().await;
}
