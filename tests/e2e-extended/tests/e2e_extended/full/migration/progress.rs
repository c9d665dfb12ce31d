//! Progress reporting: `Watch` and the metrics of an upload.

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::migration_fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{JobState, WatchRequest};
use flotilla_test_support::seaweed::SECRET_KEY;
use futures::TryStreamExt;
use tokio::time::timeout;

/// Waits until a metric is above 0 on some node.
async fn wait_metric_positive(fixture: &MigrationFixture, name: &str) {
    eventually(name, TIMEOUT, async || {
        let nodes = fixture.cluster.nodes().into_iter().map(|node| fixture.cluster.metric(node, name));
        let values = futures::future::join_all(nodes).await;
        if values.iter().any(|value| *value > 0.0) { Ok(()) } else { Err(format!("{values:?}")) }
    })
    .await;
}

/// An upload loses its object store and is cancelled. Afterwards, shard moves work again.
#[tokio::test(flavor = "multi_thread")]
async fn watch_and_metrics_track_an_upload_until_cancelled() {
    let store = TestStore::in_memory().await;
    let proxy = store.start_proxy().await;
    let fixture =
        MigrationFixture::with_cluster(store, Cluster::builder().shards(2).http(), &[(1, &[1]), (2, &[2])])
            .await;
    fixture.fill(4000).await;
    // At this rate each file takes twenty seconds.
    let slow = ["--upload-bytes-per-second=50000", "--multipart-bytes=1000", "--freeze-until=done"];
    fixture.start("watched", &slow).await;
    fixture.wait_multipart_upload("watched").await;
    wait_metric_positive(&fixture, "migration_uploaded_bytes_total").await;
    assert_eq!(fixture.cluster.metric(1, "replica_frozen{gid=\"1\"}").await, 1.0);
    assert!(fixture.cluster.metric(1, "replica_frozen_seconds{gid=\"1\"}").await > 0.0);

    // Node 1 is uploading, so it already knows about the job.
    let mut grpc = MigrationServiceClient::new(fixture.cluster.service(1));
    let mut stream = grpc.watch(WatchRequest { id: 0 }).await.expect("the watch starts").into_inner();
    let first = stream.message().await.expect("an update").expect("there is a migration");
    assert!(!first.workers.is_empty(), "{first:?}");

    drop(proxy);
    wait_metric_positive(&fixture, "migration_upload_retries_total").await;
    fixture.store.write_credentials("keys", SECRET_KEY, &fixture.store.address());
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["cancelled 1"]);
    let updates: Vec<_> =
        timeout(TIMEOUT, stream.try_collect()).await.expect("the stream ends").expect("no stream error");
    let jobs: Vec<_> = [first].into_iter().chain(updates).filter_map(|update| update.job).collect();
    let mut states: Vec<JobState> = jobs.iter().map(|job| job.state()).collect();
    states.dedup();
    assert_eq!(states, [JobState::Upload, JobState::Cancelled]);
    assert!(jobs.last().is_some_and(|last| !last.has_pending_work()), "the stream ended before the cleanup");
    wait_metric_positive(&fixture, "migration_uploads_aborted_total").await;

    for gid in ["1", "2"] {
        fixture.cluster.flotilla(&["ctl", "move", "0", gid, "--wait"]).await.expect(0, &[]);
    }
    assert_eq!(fixture.cluster.metric(1, "replica_frozen{gid=\"1\"}").await, 0.0);
}
