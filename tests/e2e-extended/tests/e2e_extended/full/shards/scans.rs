//! Scans on real storage, where one iterator reads all shards of a group.

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::rows::{assert_scan, make_rows, put_all};
use futures::{StreamExt, TryStreamExt, stream};

/// The runs of deleted keys are longer than the shared iterator skips. They lie before, inside and after the
/// scanned ranges.
#[tokio::test(flavor = "multi_thread")]
async fn scan_is_exact_around_long_runs_of_deleted_keys() {
    let (cluster, client) = Cluster::single_node().shards(4).start_with_groups(&[(1, &[1])]).await;
    let mut rows = make_rows("k", 3000, 10);
    put_all(&client, &rows).await;
    assert_scan(&client, "k", &rows).await;

    let is_deleted = |index: &usize| !(600..700).contains(index) && !(1300..1400).contains(index);
    let deleted: Vec<Vec<u8>> =
        (0..3000).filter(is_deleted).map(|index| format!("k{index:06}").into()).collect();
    rows.retain(|key, _| deleted.binary_search(key).is_err());
    let deletes = stream::iter(deleted).map(|key| client.delete(key)).buffer_unordered(256);
    deletes.try_collect::<Vec<_>>().await.expect("the deletes");
    for (prefix, count) in [("", 200), ("k000", 100), ("k0006", 100), ("k001", 100), ("k002", 0)] {
        let mut expected = rows.clone();
        expected.retain(|key, _| key.starts_with(prefix.as_bytes()));
        assert_eq!(expected.len(), count);
        assert_scan(&client, prefix, &expected).await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_returns_large_values_from_more_shards_than_one_page_covers() {
    let (cluster, client) = Cluster::single_node().shards(16).start_with_groups(&[(1, &[1])]).await;
    let mut rows = make_rows("large", 24, 700 << 10);
    rows.extend(make_rows("small", 200, 10));
    put_all(&client, &rows).await;
    assert_scan(&client, "", &rows).await;
    cluster.finish().await;
}
