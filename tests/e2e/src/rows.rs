//! Rows of a cluster as a whole: written many at a time, read back by scan, compared.

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, ScanRange};
use futures::{StreamExt, stream};

use crate::datasets::Rows;

/// How many writes are under way at a time.
const IN_FLIGHT_MAX: usize = 256;

/// So many rows with keys that begin with `prefix`, spread over all shards; values of `bytes` bytes.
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

/// Reads every row by its key; each must be there with its value.
pub async fn assert_get_all(client: &Client, rows: &Rows) {
    let gets = rows.iter().map(async |(key, value)| {
        let shown = String::from_utf8_lossy(key);
        match client.get(Bytes::copy_from_slice(key)).await {
            Ok(Some(found)) if found.value == value[..] => Ok(()),
            Ok(Some(found)) => Err(format!("{shown:?} is {:?}", found.value)),
            Ok(None) => Err(format!("{shown:?} is not there")),
            Err(error) => Err(format!("get {shown:?}: {error}")),
        }
    });
    let mut gets = stream::iter(gets).buffer_unordered(IN_FLIGHT_MAX);
    while let Some(result) = gets.next().await {
        result.unwrap_or_else(|reason| panic!("{reason}"));
    }
}

/// Reads every row with this prefix, by scan; keys come in order, each once.
pub async fn scan_all(client: &Client, prefix: &str) -> Rows {
    let range = ScanRange::Prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    let mut scan = client.scan(range, ScanOptions { page: 5000, ..ScanOptions::default() });
    let mut rows = Rows::new();
    while let Some(page) = scan.next_page().await.unwrap_or_else(|error| panic!("scan: {error}")) {
        for (key, found) in page {
            let is_ordered = rows.last_key_value().is_none_or(|(last, _)| last[..] < key[..]);
            assert!(is_ordered, "{key:?} comes out of order, or twice");
            rows.insert(key.to_vec(), found.value.to_vec());
        }
    }
    rows
}

/// The rows with this prefix are exactly these.
pub async fn assert_scan(client: &Client, prefix: &str, expected: &Rows) {
    let found = scan_all(client, prefix).await;
    let missing = expected.iter().find(|(key, value)| found.get(*key) != Some(value));
    let unexpected = found.keys().find(|key| !expected.contains_key(*key));
    let shown = |key: &Vec<u8>| String::from_utf8_lossy(key).into_owned();
    assert!(
        missing.is_none() && unexpected.is_none(),
        "{} rows instead of {}: missing or different: {:?}, foreign: {:?}",
        found.len(),
        expected.len(),
        missing.map(|(key, _)| shown(key)),
        unexpected.map(shown)
    );
}
