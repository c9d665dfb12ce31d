//! Executes a count, or a scan as one read per key in its range.
//!
//! The pages of a scan may be read at different times (see `wiki/Consistency.md`). Each key is therefore an
//! independent read, by its own logical client, that spans the whole scan. The transaction workload joins
//! those of a single page into one. A key that the scan did not return is recorded as absent. The keys must
//! be returned in order and without duplicates.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::{Action, ByteString, HistoryLine, OpOutcome, OpReply, Operation, Violation};
use flotilla_client::{Client, ClientError, ScanOptions, ScanRange};
use tokio::time::timeout;

use crate::context::WorkloadContext;
use crate::execute;
use crate::gateway::GatewayClient;
use crate::keys::KeyRange;

/// The timeout for a whole scan. A scan reads every shard, so one unavailable shard delays the recorded reads
/// of all the others. Without the timeout, the availability check would report those shards as unavailable
/// too.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// Scans `range` in pages of `page_size` rows, through `gateway` if there is one. Returns no operations if
/// the scan fails or times out.
pub(crate) async fn scan(
    client: &Client,
    gateway: Option<&GatewayClient>,
    context: &WorkloadContext,
    range: KeyRange,
    page_size: usize,
) -> Vec<Operation> {
    let called_ns = context.stopwatch().now_ns();
    let scanning = async {
        match gateway {
            Some(gateway) => gateway.scan(&range.prefix, page_size).await.ok(),
            None => scan_all_pages(client, &range.prefix, page_size).await.ok(),
        }
    };
    let found = timeout(SCAN_TIMEOUT, Box::pin(scanning)).await;
    let returned_ns = context.stopwatch().now_ns();
    let Ok(Some(found)) = found else { return Vec::new() };
    if !is_strictly_ascending(&found) {
        let keys: Vec<ByteString> = found.iter().map(|(key, _)| ByteString(key.clone())).collect();
        let message = format!("scan returned unordered or duplicate keys: {keys:?}");
        let violation = Violation { at_ns: returned_ns, check: "scan".to_owned(), message, key: None };
        context.sink().put(HistoryLine::Violation(violation));
    }
    let present: BTreeSet<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
    let missing = range.names.into_iter().map(Bytes::from).filter(|name| !present.contains(name));
    // A scan reports no version for an absent key.
    let missing = missing.map(|key| (key, OpReply { done: true, ..OpReply::default() }));
    let replies = found.into_iter().chain(missing);
    let operation = |(key, reply)| Operation {
        client: context.new_client_id(),
        key: ByteString(key),
        action: Action::Get,
        called_ns,
        returned_ns: Some(returned_ns),
        outcome: OpOutcome::Ok(reply),
    };
    replies.map(operation).collect()
}

/// Counts the keys with `prefix`, through `gateway` if there is one. Returns `None` if that fails.
pub(crate) async fn count(client: &Client, gateway: Option<&GatewayClient>, prefix: &str) -> Option<u64> {
    let counting = async {
        match gateway {
            Some(gateway) => gateway.count(prefix).await.ok(),
            None => client.count(prefix.to_owned()).await.ok(),
        }
    };
    timeout(SCAN_TIMEOUT, Box::pin(counting)).await.ok()?
}

/// Returns the keys with `prefix` and the reply to a read of each.
pub(crate) async fn scan_all_pages(
    client: &Client,
    prefix: &str,
    page_size: usize,
) -> Result<Vec<(Bytes, OpReply)>, ClientError> {
    let range = ScanRange::Prefix(prefix.to_owned().into());
    let mut scan = client.scan(range, ScanOptions { page: page_size, ..ScanOptions::default() });
    let mut found = Vec::new();
    while let Some(rows) = scan.next_page().await? {
        found.extend(rows.into_iter().map(|(key, row)| (key, execute::from_versioned(row))));
    }
    Ok(found)
}

/// Returns whether the keys are sorted and distinct.
fn is_strictly_ascending(rows: &[(Bytes, OpReply)]) -> bool {
    rows.is_sorted_by(|previous, next| previous.0 < next.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unordered_or_duplicate_keys_are_detected() {
        let row = |key: &'static str| (Bytes::from(key), OpReply::default());
        assert!(is_strictly_ascending(&["a", "b"].map(row)));
        assert!(!is_strictly_ascending(&["b", "a"].map(row)));
        assert!(!is_strictly_ascending(&["a", "a"].map(row)));
    }
}
