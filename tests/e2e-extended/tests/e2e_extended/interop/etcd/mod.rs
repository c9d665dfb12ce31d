//! The etcd API, against a real etcd and with etcd's own command line.

mod differential;
mod etcdctl;
mod generator;

use flotilla_e2e::cluster::Cluster;

async fn start_cluster() -> Cluster {
    Cluster::single_node().shards(4).etcd().start_with_groups(&[(1, &[1])]).await.0
}
