//! The HTTP API under `/v1`, tested with curl against real nodes.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

mod access;
mod curl;
mod keys;
mod listing;
mod openapi;
mod txn;
mod watch;

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, ClusterBuilder};

/// Starts a cluster with one group on all of its `nodes`.
async fn start(builder: ClusterBuilder, nodes: u64) -> (Cluster, Client) {
    let cluster = builder.nodes(nodes).controllers(nodes).shards(4).http().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &cluster.nodes())]).await;
    cluster.wait_settled(&client).await;
    (cluster, client)
}
