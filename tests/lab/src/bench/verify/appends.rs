//! Verifies the append workload.

use std::collections::{BTreeMap, BTreeSet};

use super::watched_keys::WatchedKeys;
use super::{Findings, WriteOutcome};
use crate::bench::value::{DecodedValue, ValueCodec, WriteTag};

/// Records the appends to watched keys and checks their final values. Timestamps are nanoseconds since an
/// arbitrary epoch.
#[derive(Debug)]
pub struct AppendVerifier {
    keys: WatchedKeys<BTreeMap<WriteTag, AppendInterval>>,
    findings: Findings,
}

/// The times at which an append was sent and acknowledged.
#[derive(Clone, Copy, Debug)]
struct AppendInterval {
    start: u64,
    /// `None` if the outcome is unknown.
    end: Option<u64>,
}

impl AppendVerifier {
    /// Watches about `watched` of `keys` keys, all of which must be empty.
    pub fn new(keys: u32, watched: u32) -> Self {
        Self { keys: WatchedKeys::new(keys, watched), findings: Findings::default() }
    }

    /// Returns the numbers of the watched keys.
    pub fn watched_keys(&self) -> Vec<u32> {
        self.keys.key_numbers()
    }

    /// Returns the results of the checks so far.
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Records a finished append, unless its key is not watched or it definitely failed.
    pub fn record_append(&self, tag: WriteTag, start: u64, outcome: WriteOutcome, end: u64) {
        let Some(state) = self.keys.get(tag.key) else { return };
        let end = match outcome {
            WriteOutcome::Acked => Some(end),
            WriteOutcome::Unknown => None,
            WriteOutcome::Failed => return,
        };
        state.lock().insert(tag, AppendInterval { start, end });
    }

    /// Checks the final value of a watched key. It must contain every acknowledged append exactly once, no
    /// failed append, and no two appends in an order that contradicts real time.
    pub fn verify(&self, key: u32, value: Option<&[u8]>, values: &ValueCodec) {
        let Some(state) = self.keys.get(key) else { return };
        self.findings.record_check();
        let appended = state.lock();
        let chunks = value.unwrap_or_default().chunks(values.length());
        let mut observed = BTreeSet::new();
        // The latest start of any append seen so far in the value. An append at a later position must not
        // have been acknowledged before that time.
        let mut latest_start = 0;
        for chunk in chunks {
            let decoded = values.decode(chunk);
            let DecodedValue::Valid(tag) = decoded else {
                self.findings.record_violation(format_args!(
                    "key {key} contains {decoded:?}, which was never appended"
                ));
                continue;
            };
            let Some(append) = appended.get(&tag).filter(|_| observed.insert(tag)) else {
                self.findings.record_violation(format_args!(
                    "key {key} contains {tag}, which is a duplicate or a failed write"
                ));
                continue;
            };
            if append.end.is_some_and(|end| end < latest_start) {
                self.findings.record_violation(format_args!(
                    "key {key} is out of order: {tag} follows an append that began after it was acknowledged"
                ));
            }
            latest_start = latest_start.max(append.start);
        }
        let missing = appended.iter().filter(|(tag, append)| append.end.is_some() && !observed.contains(tag));
        missing.for_each(|(tag, _)| {
            self.findings
                .record_violation(format_args!("key {key} is missing {tag}, which was acknowledged"));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(seq: u32) -> WriteTag {
        WriteTag { key: 0, client: 1, seq }
    }

    /// Returns the number of violations if the value contains the appends in `order`. Appends 1 and 2 were
    /// acknowledged, 3 has an unknown outcome, and 4 failed.
    fn count_violations(order: &[u32]) -> u64 {
        let verifier = AppendVerifier::new(1, 1);
        let values = ValueCodec::new(3, 24);
        verifier.record_append(tag(1), 10, WriteOutcome::Acked, 20);
        verifier.record_append(tag(2), 30, WriteOutcome::Acked, 40);
        verifier.record_append(tag(3), 50, WriteOutcome::Unknown, 60);
        verifier.record_append(tag(4), 50, WriteOutcome::Failed, 60);
        let value: Vec<u8> = order.iter().flat_map(|number| values.encode(tag(*number))).collect();
        verifier.verify(0, Some(&value), &values);
        verifier.findings().violations()
    }

    #[test]
    fn acknowledged_appends_must_appear_once_and_in_order() {
        assert_eq!(count_violations(&[1, 2]), 0);
        assert_eq!(count_violations(&[1, 2, 3]), 0);
        assert_eq!(count_violations(&[1]), 1, "lost");
        assert_eq!(count_violations(&[]), 2, "both lost");
        assert_eq!(count_violations(&[1, 2, 2]), 1, "duplicated");
        assert_eq!(count_violations(&[2, 1]), 1, "reordered");
        assert_eq!(count_violations(&[1, 2, 4]), 1, "failed but applied");
        assert_eq!(count_violations(&[3, 1, 2]), 2, "3 precedes appends that ended before it began");
    }

    #[test]
    fn truncated_append_is_detected() {
        let verifier = AppendVerifier::new(1, 1);
        let values = ValueCodec::new(3, 24);
        verifier.record_append(tag(1), 10, WriteOutcome::Acked, 20);
        let value = values.encode(tag(1));
        verifier.verify(0, Some(&value[..20]), &values);
        assert_eq!(verifier.findings().violations(), 2, "one corrupt chunk and one missing append");
    }
}
