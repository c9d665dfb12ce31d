//! Helpers to generate, write, read back and compare many rows.

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, ScanRange};
use futures::{StreamExt, stream};

use crate::datasets::Rows;

/// The most requests in flight at a time.
const IN_FLIGHT_MAX: usize = 256;

/// Returns `count` rows whose keys start with `prefix` and whose values are padded to `bytes` bytes. The rows
/// spread over all shards unless `prefix` contains a hashtag.
pub fn make_rows(prefix: &str, count: usize, bytes: usize) -> Rows {
    let value = |index: usize| {
        let mut value = format!("{prefix}{index}:").into_bytes();
        value.resize(value.len().max(bytes), b'.');
        value
    };
    (0..count).map(|index| (format!("{prefix}{index:06}").into_bytes(), value(index))).collect()
}

/// Writes all rows; each must be acknowledged.
pub async fn put_all(client: &Client, rows: &Rows) {
    let puts = rows.iter().map(async |(key, value)| {
        let result = client.put(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)).await;
        result.map(drop).map_err(|error| format!("put {:?}: {error}", String::from_utf8_lossy(key)))
    });
    let mut puts = stream::iter(puts).buffer_unordered(IN_FLIGHT_MAX);
    while let Some(result) = puts.next().await {
        result.unwrap_or_else(|reason| panic!("{reason}"));
    }
}

/// Reads every row by its key and asserts that it has the expected value.
pub async fn assert_get_all(client: &Client, rows: &Rows) {
    let gets = rows.iter().map(async |(key, value)| {
        let shown = String::from_utf8_lossy(key);
        match client.get(Bytes::copy_from_slice(key)).await {
            Ok(Some(found)) if found.value == value[..] => Ok(()),
            Ok(Some(found)) => Err(format!("{shown:?} is {:?}", found.value)),
            Ok(None) => Err(format!("{shown:?} is missing")),
            Err(error) => Err(format!("get {shown:?}: {error}")),
        }
    });
    let mut gets = stream::iter(gets).buffer_unordered(IN_FLIGHT_MAX);
    while let Some(result) = gets.next().await {
        result.unwrap_or_else(|reason| panic!("{reason}"));
    }
}

/// Scans all rows with this prefix, asserting that the keys are strictly increasing.
pub async fn scan_all(client: &Client, prefix: &str) -> Rows {
    let range = ScanRange::Prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    let mut scan = client.scan(range, ScanOptions { page: 5000, ..ScanOptions::default() });
    let mut rows = Rows::new();
    while let Some(page) = scan.next_page().await.unwrap_or_else(|error| panic!("scan: {error}")) {
        for (key, found) in page {
            let is_ordered = rows.last_key_value().is_none_or(|(last, _)| last[..] < key[..]);
            assert!(is_ordered, "{key:?} is out of order or duplicated");
            rows.insert(key.to_vec(), found.value.to_vec());
        }
    }
    rows
}

/// Asserts that a scan of `prefix` returns exactly the `expected` rows.
pub async fn assert_scan(client: &Client, prefix: &str, expected: &Rows) {
    assert_rows(&scan_all(client, prefix).await, expected);
}

/// Asserts that `found` equals `expected`. A failure names the first differences instead of all rows.
#[track_caller]
pub fn assert_rows(found: &Rows, expected: &Rows) {
    let missing = expected.iter().find(|(key, value)| found.get(*key) != Some(value));
    let unexpected = found.keys().find(|key| !expected.contains_key(*key));
    let shown = |key: &Vec<u8>| String::from_utf8_lossy(key).into_owned();
    assert!(
        missing.is_none() && unexpected.is_none(),
        "{} rows instead of {}: missing or different: {:?}, unexpected: {:?}",
        found.len(),
        expected.len(),
        missing.map(|(key, _)| shown(key)),
        unexpected.map(shown)
    );
}
