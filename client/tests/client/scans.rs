//! Tests of ordered scans across shards.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::fake::{Behavior, FakeCluster, FakeNode, SHARDS, connect, ok, refuse};
use flotilla_client::{Client, Code, ErrorKind, Op, Reply, ScanOptions, ScanRange};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::{Bytes, shard_of_key};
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

/// Starts a cluster in which group 1 has the even shards and group 2 the odd ones, both on one node.
async fn two_groups() -> (std::sync::Arc<FakeCluster>, FakeNode, Client) {
    let (cluster, node) = FakeCluster::single().await;
    cluster.add_group(2, &[&node]);
    cluster.assign_shards(|shard| u64::from(1 + shard % 2));
    let client = connect(&[&node]).await;
    (cluster, node, client)
}

/// Returns the gid, shards and limit of the requests that `node` has received since the last call.
fn take_requests(node: &FakeNode) -> Vec<(u64, Vec<u32>, u32)> {
    let mut requests: Vec<_> =
        node.state.scans.lock().drain(..).map(|it| (it.gid, it.shards, it.limit)).collect();
    requests.sort();
    requests
}

#[tokio::test]
async fn short_scan_asks_each_group_once_for_little_more_than_its_share() {
    let (cluster, node, client) = two_groups().await;
    let all = fill(&cluster, 3000);
    for (limit, asked) in [(10, 10), (100, 62)] {
        let options = ScanOptions { limit: Some(limit), ..ScanOptions::default() };
        assert_eq!(keys(&client, ScanRange::All, options).await, all[..limit]);
        assert_eq!(take_requests(&node), [(1, vec![0, 2, 4, 6], asked), (2, vec![1, 3, 5, 7], asked)]);
    }
}

#[tokio::test]
async fn only_a_range_within_one_hashtag_asks_a_single_shard() {
    let (cluster, node, client) = two_groups().await;
    let mut all = ["u{a", "u{ab}1", "u{a}", "u{a}1", "u{a}2", "u{a~", "u{b}1", "u{}1", "u{}{a}1", "u{}{a}2"];
    all.sort_unstable();
    cluster.rows.lock().extend(all.map(|key| (Bytes::from(key), Bytes::new())));
    let prefix = |prefix: &'static str| ScanRange::Prefix(prefix.into());
    let range =
        |start: &'static str, end: &'static str| ScanRange::Range { start: start.into(), end: end.into() };
    let cases = [
        (prefix("u{a}"), 2..5, true),
        (prefix("u{a}2"), 4..5, true),
        (range("u{a}1", "u{a~"), 3..5, true),
        (range("u{a}", "u{a}2"), 2..4, true),
        (prefix("u{a"), 0..6, false),
        (prefix("u{}{a}"), 8..10, false),
        (range("u{a}", "u{a~0"), 2..6, false),
        (range("u{a}", ""), 2..10, false),
    ];
    for (range, expected, is_single) in cases {
        assert_eq!(keys(&client, range.clone(), ScanOptions::default()).await, all[expected], "{range:?}");
        let asked: Vec<u32> = take_requests(&node).into_iter().flat_map(|(_, shards, _)| shards).collect();
        assert_eq!(asked == [shard_of_key(b"a", SHARDS).get()], is_single, "{range:?} asked {asked:?}");
    }
}

#[tokio::test]
async fn shards_that_a_page_omits_lose_and_repeat_no_rows() {
    let (cluster, node, client) = two_groups().await;
    let all = fill(&cluster, 600);
    let mut scan = client.scan(ScanRange::All, ScanOptions { page: 50, ..ScanOptions::default() });
    let mut got = Vec::new();
    while let Some(page) = scan.next_page().await.unwrap() {
        got.extend(page.into_iter().map(|(key, _)| key));
        node.state.page_shards_max.store(if got.len() < 300 { 3 } else { 1 }, Ordering::SeqCst);
    }
    assert_eq!(got, all);
    let requests = take_requests(&node);
    // Shards 0 and 1 come first in their groups, so no page omits them.
    assert!((2..SHARDS).all(|shard| requests.iter().any(|it| it.1 == [shard])), "{requests:?}");
}

#[tokio::test]
async fn rows_of_one_shard_need_few_requests_among_many_groups() {
    let (cluster, node, client) = two_groups().await;
    node.state.page_shards_max.store(1, Ordering::SeqCst);
    let tagged: Vec<Bytes> = (0..1000).map(|n| format!("{{a}}{n:04}").into()).collect();
    let later = (0..100).map(|n| Bytes::from(format!("~{n}")));
    cluster.rows.lock().extend(tagged.iter().cloned().chain(later).map(|key| (key, Bytes::new())));
    let options = ScanOptions { limit: Some(1000), ..ScanOptions::default() };
    assert_eq!(keys(&client, ScanRange::All, options).await, tagged);
    let shard = shard_of_key(b"a", SHARDS).get();
    let fetches = take_requests(&node).iter().filter(|it| it.1[0] == shard).count();
    assert!(fetches <= 4, "{fetches} fetches");
}

#[tokio::test]
async fn failed_or_cancelled_page_loses_no_rows() {
    let (cluster, node) = FakeCluster::single().await;
    let all = fill(&cluster, 500);
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(200));
    for timeout_ms in [10_000, 100] {
        let mut scan = client.scan(ScanRange::All, ScanOptions { page: 120, ..ScanOptions::default() });
        let mut got = Vec::new();
        let mut failed = 0;
        let mut cancelled = 0;
        for iteration in 0.. {
            node.state.refuses_scans.store(iteration % 2 == 1, Ordering::SeqCst);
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

#[tokio::test]
async fn interrupted_deletion_by_prefix_never_claims_that_it_had_no_effect() {
    let (cluster, node) = FakeCluster::single().await;
    fill(&cluster, 1500);
    let client = connect(&[&node]).await;
    // The first page takes one write for each group.
    node.on_command(|index, command| {
        let Some(Op { kind: Some(Kind::Txn(txn)) }) = &command.op else { panic!("{command:?}") };
        let applied = Reply { results: vec![Reply::ok(); txn.then_ops.len()], ..ok(command) };
        Behavior::Reply(if index == 0 { applied } else { refuse(Code::Fenced, 1) })
    });
    let error = client.delete_prefix("key").await.unwrap_err();
    assert!(error.is_indeterminate() && error.to_string().contains("at least 1000 of the keys"), "{error}");
    assert_eq!(client.delete_prefix("key").await.unwrap_err().kind(), ErrorKind::Refused(Code::Fenced));
}

#[tokio::test]
async fn deletion_by_prefix_splits_a_batch_whose_values_are_too_large() {
    let (cluster, node) = FakeCluster::single().await;
    fill(&cluster, 300);
    node.on_command(|_, command| {
        let Some(Op { kind: Some(Kind::Txn(txn)) }) = &command.op else { panic!("{command:?}") };
        let applied = Reply { results: vec![Reply::ok(); txn.then_ops.len()], ..ok(command) };
        Behavior::Reply(if txn.then_ops.len() <= 3 { applied } else { refuse(Code::TooLarge, 1) })
    });
    assert_eq!(connect(&[&node]).await.delete_prefix("key").await.unwrap(), 300);
}
