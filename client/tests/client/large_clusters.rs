//! The registry grows with the cluster, so a client must fetch it only when it has changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_admin::Prober;
use flotilla_env::Environment;

use crate::fake::{FakeCluster, closed_port, connect};

#[tokio::test]
async fn client_fetches_the_registry_during_an_outage_only_when_it_has_changed() {
    let (cluster, node) = FakeCluster::single().await;
    cluster.watch_enabled.store(false, Ordering::SeqCst);
    let down = closed_port().await;
    cluster.topology.send_modify(|(_, registry)| registry.nodes[0].address = down);
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(60));
    let put = tokio::spawn(async move { client.put("k", "v").await });
    while node.state.queries.load(Ordering::SeqCst) < 4 {
        assert!(!put.is_finished(), "the client has not looked for a new route: {:?}", put.await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(cluster.registries_sent.load(Ordering::SeqCst), 1);
    cluster.topology.send_modify(|(_, registry)| {
        registry.nodes[0].address = node.address.clone();
        registry.revision += 1;
    });
    put.await.unwrap().unwrap();
}

#[tokio::test]
async fn status_fetches_the_registry_from_few_endpoints_but_finds_the_newest() {
    let cluster = FakeCluster::new();
    let ahead = FakeCluster::new();
    let mut endpoints = Vec::new();
    for id in 1..=12 {
        endpoints.push(cluster.start_node(id).await.address);
    }
    // The last endpoint alone knows the next config.
    endpoints.push(ahead.start_node(13).await.address);
    ahead.topology.send_replace(cluster.topology.borrow().clone());
    ahead.assign_all_shards(1);
    let view = Prober::new(Environment::real(), Duration::from_secs(60)).view(&endpoints).await.unwrap();
    assert_eq!((view.config.unwrap().num, view.nodes.len()), (1, 12));
    assert_eq!(cluster.registries_sent.load(Ordering::SeqCst), 3);
}
