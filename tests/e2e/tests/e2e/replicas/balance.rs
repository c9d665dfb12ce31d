//! B32: a node that hosts nothing gets its share of the replicas.

use std::time::Duration;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_proto::ctrl_v1::Directory;

/// How many replicas each of four nodes has.
fn hosted(directory: &Directory) -> [usize; 4] {
    [1, 2, 3, 4].map(|node| directory.groups.iter().filter(|group| group.is_on(node)).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn b32_an_empty_node_gets_its_share_under_traffic_and_then_nothing_moves() {
    let builder = Cluster::builder().nodes(4).shards(6).setting("balance_replicas_after_ms", 1000);
    let cluster = builder.start().await;
    let client = cluster.client().await;
    let three: &[u64] = &[1, 2, 3];
    cluster.join(&client, &[(1, three), (2, three), (3, three)]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    // With the controller there are twelve replicas.
    eventually("every node hosts three", Duration::from_secs(60), async || {
        let directory = client.admin().directory().await.map_err(|error| error.to_string())?;
        let rests = directory.groups.iter().all(|group| group.change.is_none());
        let hosted = hosted(&directory);
        if rests && hosted == [3; 4] {
            Ok(())
        } else {
            Err(format!("they host {hosted:?}, at rest: {rests}"))
        }
    })
    .await;
    let before = cluster.directory(&client).await;
    appenders.more(50).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.directory(&client).await.groups, before.groups);
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}
