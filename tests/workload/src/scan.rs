//! A scan, written down as a read of each key that it should have passed.
//!
//! Each page of a shard is exact for its moment, and different pages may show different moments
//! (`wiki/Architecture.md`, "what is absent"; `client/src/scan.rs`). So every key is read by itself, at some time during the scan, by a
//! client of its own; and a key that the scan passed and did not bring was not there. Keys come in order, none twice.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, Answer, Line, Operation, Outcome, Text, Violation};
use flotilla_client::{Client, ClientError, ScanOptions, ScanRange, Versioned};
use tokio::time::timeout;

use crate::keys::Row;
use crate::operate;
use crate::site::Site;

/// What takes longer is given up. A scan reads all shards: while it waits for one, the others must not look as if they kept somebody
/// waiting.
const SCAN_MAX: Duration = Duration::from_secs(1);

/// Reads a row of keys, in pages of so many; nothing if it does not get through.
pub(crate) async fn scan(client: &Client, site: &Site, row: Row, page: usize) -> Vec<Operation> {
    let called_ns = site.stopwatch().now_ns();
    let found = timeout(SCAN_MAX, Box::pin(pages(client, &row.start, page))).await;
    let returned_ns = site.stopwatch().now_ns();
    let Ok(Ok(found)) = found else { return Vec::new() };
    if !in_order(&found) {
        let keys: Vec<Text> = found.iter().map(|(key, _)| Text(key.clone())).collect();
        let what = format!("a scan's keys come out of order, or twice: {keys:?}");
        let violation = Violation { at_ns: returned_ns, by: "scan".to_owned(), what, key: None };
        site.sink().put(Line::Violation(violation));
    }
    let there: BTreeSet<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
    let missing = row.names.into_iter().map(Bytes::from).filter(|name| !there.contains(name));
    // Of what is not there a scan tells no version.
    let missing = missing.map(|key| (key, Answer { done: true, ..Answer::default() }));
    let answers = found.into_iter().map(|(key, row)| (key, operate::found(row))).chain(missing);
    let operation = |(key, answer)| Operation {
        client: site.new_client(),
        key: Text(key),
        action: Action::Get,
        called_ns,
        returned_ns: Some(returned_ns),
        outcome: Outcome::Ok(answer),
    };
    answers.map(operation).collect()
}

async fn pages(client: &Client, start: &str, page: usize) -> Result<Vec<(Bytes, Versioned)>, ClientError> {
    let range = ScanRange::Prefix(start.to_owned().into());
    let mut scan = client.scan(range, ScanOptions { page, ..ScanOptions::default() });
    let mut found = Vec::new();
    while let Some(rows) = scan.next_page().await? {
        found.extend(rows);
    }
    Ok(found)
}

/// Ascending, and none twice.
fn in_order(rows: &[(Bytes, Versioned)]) -> bool {
    rows.is_sorted_by(|one, next| one.0 < next.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_come_out_of_order_or_twice_are_found() {
        let row = |key: &'static str| {
            let row = Versioned { value: Bytes::new(), version: 1, config: 1, gid: 1 };
            (Bytes::from(key), row)
        };
        assert!(in_order(&["a", "b"].map(row)));
        assert!(!in_order(&["b", "a"].map(row)));
        assert!(!in_order(&["a", "a"].map(row)));
    }
}
