//! Tests of ordered scans across shards.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::fake::{FakeCluster, connect};
use flotilla_client::{Client, ScanOptions, ScanRange};
use flotilla_types::Bytes;
use tokio::time::timeout;

async fn keys(client: &Client, range: ScanRange, options: ScanOptions) -> Vec<Bytes> {
    let mut scan = client.scan(range, options);
    let mut keys = Vec::new();
    while let Some(page) = scan.next_page().await.unwrap() {
        assert!(!page.is_empty() && page.len() <= options.page, "a page of {}", page.len());
        keys.extend(page.into_iter().map(|(key, _)| key));
    }
    assert!(scan.next_page().await.unwrap().is_none(), "a finished scan keeps returning None");
    keys
}

fn fill(cluster: &FakeCluster, count: usize) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..count).map(|n| format!("key{n:05}").into()).collect();
    cluster.rows.lock().extend(keys.iter().map(|key| (key.clone(), Bytes::from("value"))));
    keys
}

#[tokio::test]
async fn rows_are_ordered_for_any_page_size() {
    let (cluster, node) = FakeCluster::single().await;
    let all = fill(&cluster, 1500);
    let client = connect(&[&node]).await;
    for page in [1, 7, 64, 1000, 10_000] {
        let options = ScanOptions { page, ..ScanOptions::default() };
        if page == 1 {
            let some = ScanOptions { limit: Some(40), ..options };
            assert_eq!(keys(&client, ScanRange::All, some).await, all[..40]);
        } else {
            assert_eq!(keys(&client, ScanRange::All, options).await, all, "pages of {page}");
        }
    }
}

#[tokio::test]
async fn page_is_limited_by_bytes() {
    let (cluster, node) = FakeCluster::single().await;
    let value = Bytes::from(vec![7; 1 << 18]);
    cluster.rows.lock().extend((0..150).map(|n| (format!("key{n:05}").into(), value.clone())));
    let mut scan = connect(&[&node]).await.scan(ScanRange::All, ScanOptions::default());
    let mut pages = Vec::new();
    while let Some(page) = scan.next_page().await.unwrap() {
        pages.push(page.len());
    }
    assert_eq!(pages, [64, 64, 22]);
}

#[tokio::test]
async fn scan_respects_range_prefix_and_limit() {
    let (cluster, node) = FakeCluster::single().await;
    let all = fill(&cluster, 300);
    let client = connect(&[&node]).await;
    let options = ScanOptions { page: 10, ..ScanOptions::default() };
    let range = ScanRange::Range { start: "key00017".into(), end: "key00123".into() };
    assert_eq!(keys(&client, range, options).await, all[17..123]);
    let open = ScanRange::Range { start: "key00290".into(), end: Bytes::new() };
    assert_eq!(keys(&client, open, options).await, all[290..]);
    assert_eq!(keys(&client, ScanRange::Prefix("key001".into()), options).await, all[100..200]);
    assert!(keys(&client, ScanRange::Prefix("other".into()), options).await.is_empty());
    for limit in [0, 1, 10, 11, 299, 300, 301] {
        let limited = ScanOptions { limit: Some(limit), ..options };
        assert_eq!(keys(&client, ScanRange::All, limited).await, all[..limit.min(300)]);
    }
}

#[tokio::test]
async fn keys_only_omits_values() {
    let (cluster, node) = FakeCluster::single().await;
    fill(&cluster, 5);
    let client = connect(&[&node]).await;
    let mut scan = client.scan(ScanRange::All, ScanOptions { keys_only: true, ..ScanOptions::default() });
    let page = scan.next_page().await.unwrap().unwrap();
    assert!(page.iter().all(|(_, row)| row.value.is_empty() && row.version == 1 && row.gid == 1));
}

#[tokio::test]
async fn small_limit_reads_each_shard_once() {
    let (cluster, node) = FakeCluster::single().await;
    fill(&cluster, 3000);
    let client = connect(&[&node]).await;
    let options = ScanOptions { limit: Some(5), ..ScanOptions::default() };
    assert_eq!(keys(&client, ScanRange::All, options).await.len(), 5);
    assert_eq!(node.state.scans.load(Ordering::SeqCst), crate::fake::SHARDS as usize, "each shard once");
}

#[tokio::test]
async fn failed_or_cancelled_page_loses_no_rows() {
    let (cluster, node) = FakeCluster::single().await;
    let all = fill(&cluster, 500);
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(200));
    for timeout_ms in [10_000, 100] {
        let mut scan = client.scan(ScanRange::All, ScanOptions { page: 120, ..ScanOptions::default() });
        let mut got = Vec::new();
        let (mut failed, mut cancelled) = (0, 0);
        for turn in 0.. {
            node.state.refuses_scans.store(turn % 2 == 1, Ordering::SeqCst);
            match timeout(Duration::from_millis(timeout_ms), scan.next_page()).await {
                Ok(Ok(Some(page))) => got.extend(page.into_iter().map(|(key, _)| key)),
                Ok(Ok(None)) => break,
                Ok(Err(_)) => failed += 1,
                Err(_) => cancelled += 1,
            }
        }
        assert!(failed + cancelled > 0, "no call failed or was cancelled");
        assert_eq!(cancelled > 0, timeout_ms < 200);
        assert_eq!(got, all);
    }
}
