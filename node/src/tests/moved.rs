//! All nodes restart at new addresses, knowing only the new addresses of the controllers.

use super::cluster::{Cluster, copy};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_has_moved_goes_on() {
    let mut cluster = Cluster::start(1, 4).await;
    cluster.put("key", "value").await;
    cluster.move_all().await;
    assert_eq!(cluster.get("key").await, Some(copy("value")));
    cluster.stop().await;
}
