//! Replica balancing: an empty node receives its share of the replicas.

use std::time::Duration;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_proto::ctrl_v1::Registry;

/// Returns the number of replicas on each of the four nodes.
fn replicas_per_node(registry: &Registry) -> [usize; 4] {
    [1, 2, 3, 4].map(|node| registry.groups.iter().filter(|group| group.has_replica_on(node)).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_rebalance_onto_empty_node_then_stabilize() {
    let builder = Cluster::builder().nodes(4).shards(6).cluster_setting("balance-replicas-after", "1s");
    let cluster = builder.start().await;
    let client = cluster.client().await;
    let nodes: &[u64] = &[1, 2, 3];
    cluster.join(&client, &[(1, nodes), (2, nodes), (3, nodes)]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    // Including the controller's, there are twelve replicas.
    eventually("every node hosts three replicas", Duration::from_secs(60), async || {
        let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
        let is_stable = registry.groups.iter().all(|group| group.change.is_none());
        let hosted = replicas_per_node(&registry);
        if is_stable && hosted == [3; 4] {
            Ok(())
        } else {
            Err(format!("replicas per node: {hosted:?}, stable: {is_stable}"))
        }
    })
    .await;
    let before = cluster.registry(&client).await;
    appenders.wait_for_acks(50).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.registry(&client).await.groups, before.groups);
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}
