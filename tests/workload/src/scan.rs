//! A scan, written down as a read of each key that it should have passed.
//!
//! Each page of a shard is exact for its moment, and different pages may show different moments
//! (`wiki/Architecture.md`, "what is absent"; `client/src/scan.rs`). So every key is read by itself, at some time during the scan, by a
//! client of its own; and a key that the scan passed and did not bring was not there. Keys come in order, none twice.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, ByteString, HistoryLine, OpOutcome, OpReply, Operation, Violation};
use flotilla_client::{Client, ClientError, ScanOptions, ScanRange, VersionedValue};
use tokio::time::timeout;

use crate::context::WorkloadContext;
use crate::execute;
use crate::keys::KeyRange;

/// What takes longer is given up. A scan reads all shards: while it waits for one, the others must not look as if they kept somebody
/// waiting.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads a row of keys, in pages of so many; nothing if it does not get through.
pub(crate) async fn scan(
    client: &Client,
    context: &WorkloadContext,
    range: KeyRange,
    page_size: usize,
) -> Vec<Operation> {
    let called_ns = context.stopwatch().now_ns();
    let found = timeout(SCAN_TIMEOUT, Box::pin(scan_all_pages(client, &range.prefix, page_size))).await;
    let returned_ns = context.stopwatch().now_ns();
    let Ok(Ok(found)) = found else { return Vec::new() };
    if !is_strictly_ascending(&found) {
        let keys: Vec<ByteString> = found.iter().map(|(key, _)| ByteString(key.clone())).collect();
        let message = format!("a scan's keys come out of order, or twice: {keys:?}");
        let violation = Violation { at_ns: returned_ns, check: "scan".to_owned(), message, key: None };
        context.sink().put(HistoryLine::Violation(violation));
    }
    let present: BTreeSet<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
    let missing = range.names.into_iter().map(Bytes::from).filter(|name| !present.contains(name));
    // Of what is not there a scan tells no version.
    let missing = missing.map(|key| (key, OpReply { done: true, ..OpReply::default() }));
    let answers = found.into_iter().map(|(key, row)| (key, execute::from_versioned(row))).chain(missing);
    let operation = |(key, answer)| Operation {
        client: context.new_client_id(),
        key: ByteString(key),
        action: Action::Get,
        called_ns,
        returned_ns: Some(returned_ns),
        outcome: OpOutcome::Ok(answer),
    };
    answers.map(operation).collect()
}

async fn scan_all_pages(
    client: &Client,
    prefix: &str,
    page_size: usize,
) -> Result<Vec<(Bytes, VersionedValue)>, ClientError> {
    let range = ScanRange::Prefix(prefix.to_owned().into());
    let mut scan = client.scan(range, ScanOptions { page: page_size, ..ScanOptions::default() });
    let mut found = Vec::new();
    while let Some(rows) = scan.next_page().await? {
        found.extend(rows);
    }
    Ok(found)
}

/// Ascending, and none twice.
fn is_strictly_ascending(rows: &[(Bytes, VersionedValue)]) -> bool {
    rows.is_sorted_by(|previous, next| previous.0 < next.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unordered_or_duplicate_keys_are_detected() {
        let row = |key: &'static str| {
            let row = VersionedValue { value: Bytes::new(), version: 1, config: 1, gid: 1 };
            (Bytes::from(key), row)
        };
        assert!(is_strictly_ascending(&["a", "b"].map(row)));
        assert!(!is_strictly_ascending(&["b", "a"].map(row)));
        assert!(!is_strictly_ascending(&["a", "a"].map(row)));
    }
}
