//! Progress reporting: `Watch` and the metrics of an upload.

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{State, WatchRequest};
use futures::TryStreamExt;
use tokio::time::timeout;

use super::fixture::{Fixture, Store, TIMEOUT};
use flotilla_test_support::seaweed::SECRET_KEY;

/// Waits until a metric is above 0 on some node.
async fn rises(fixture: &Fixture, name: &str) {
    eventually(name, TIMEOUT, async || {
        let nodes = fixture.cluster.nodes().into_iter().map(|node| fixture.cluster.metric(node, name));
        let all = futures::future::join_all(nodes).await;
        if all.iter().any(|value| *value > 0) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
}

/// An upload loses its store and is called off. After that shards move again.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_and_metrics_follow_an_upload_to_its_end() {
    let Some(store) = Store::start() else { return };
    let proxy = Proxy::start(store.address(), LinkFaults::default()).await;
    store.write_keys("keys", SECRET_KEY, &proxy.address());
    let fixture = Fixture::of(store, Cluster::builder().shards(2).http(), &[(1, &[1]), (2, &[2])]).await;
    fixture.fill(4000).await;
    // A file takes twenty seconds.
    let slow = ["--upload-bytes-per-second=50000", "--multipart-bytes=1000", "--freeze-until=done"];
    fixture.start("told", &slow).await;
    fixture.until_in_parts("told").await;
    rises(&fixture, "upload_speed_bytes_per_second").await;

    // This node sends, so it knows the record.
    let service = fixture
        .cluster
        .env()
        .network
        .connect(&fixture.cluster.node(1).plan().listen, ConnectionClass::Client);
    let mut grpc = MigrationServiceClient::new(service.expect("an address"));
    let mut stream = grpc.watch(WatchRequest { id: 0 }).await.expect("it may be watched").into_inner();
    let first = stream.message().await.expect("it is told").expect("there is a migration");
    assert!(!first.work.is_empty(), "{first:?}");

    drop(proxy);
    rises(&fixture, "upload_part_retries").await;
    fixture.store.write_keys("keys", SECRET_KEY, &fixture.store.address());
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &["cancelled 1"]);
    let told: Vec<_> = timeout(TIMEOUT, stream.try_collect()).await.expect("it ends").expect("well");
    let records: Vec<_> = [first].into_iter().chain(told).filter_map(|told| told.record).collect();
    let mut states: Vec<State> = records.iter().map(|record| record.state()).collect();
    states.dedup();
    assert_eq!(states, [State::Upload, State::Cancelled]);
    assert!(records.last().is_some_and(|last| !last.is_owed()), "it ended before all was tidied up");
    rises(&fixture, "uploads_aborted").await;

    for gid in ["1", "2"] {
        fixture.cluster.flotilla(&["ctl", "move", "0", gid, "--wait"]).await.expect(0, &[]);
    }
}
