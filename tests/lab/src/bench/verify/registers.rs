//! Verifies puts and gets by treating each watched key as a register.
//!
//! A read that returns write W is stale if another write began after W was acknowledged, and was itself
//! acknowledged before the read began.

use std::collections::BTreeMap;

use super::watched_keys::WatchedKeys;
use super::{Findings, WriteOutcome};
use crate::bench::value::{DecodedValue, WriteTag};

/// The time after its acknowledgement for which an overwritten write is retained, in nanoseconds. It must
/// exceed the timeout of a read.
const RETENTION_NS: u64 = 30_000_000_000;
/// The number of writes per key below which nothing is pruned.
const RETAINED_WRITES_MIN: usize = 64;

/// Records the puts to watched keys and checks reads against them. Timestamps are nanoseconds since an
/// arbitrary epoch, and must not be 0.
#[derive(Debug)]
pub struct RegisterVerifier {
    keys: WatchedKeys<Register>,
    findings: Findings,
}

/// A write in flight.
#[derive(Clone, Copy, Debug)]
pub struct PendingWrite {
    tag: WriteTag,
    start: u64,
}

/// A read in flight.
#[derive(Clone, Copy, Debug)]
pub struct PendingRead {
    key: u32,
    /// The latest start time of any write that was acknowledged before this read began, or 0 if there was
    /// none.
    newest_acked_start: u64,
}

#[derive(Debug, Default)]
struct Register {
    /// The acknowledgement time of each write, or `None` if it is in flight or its outcome is unknown.
    writes: BTreeMap<WriteTag, Option<u64>>,
    /// The latest start time of any acknowledged write.
    newest_acked_start: u64,
    /// The size of `writes` at which to prune next.
    prune_threshold: usize,
}

impl RegisterVerifier {
    /// Watches about `watched` of `keys` keys.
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

    /// Records a write that is about to be sent. Returns `None` if its key is not watched.
    pub fn begin_write(&self, tag: WriteTag, now: u64) -> Option<PendingWrite> {
        let mut register = self.keys.get(tag.key)?.lock();
        register.writes.insert(tag, None);
        Some(PendingWrite { tag, start: now })
    }

    /// Records the outcome of a write.
    pub fn end_write(&self, pending_write: PendingWrite, outcome: WriteOutcome, now: u64) {
        let PendingWrite { tag, start } = pending_write;
        let Some(state) = self.keys.get(tag.key) else { return };
        let mut register = state.lock();
        match outcome {
            WriteOutcome::Acked => {
                register.writes.insert(tag, Some(now));
                register.newest_acked_start = register.newest_acked_start.max(start);
                register.prune(now);
            }
            WriteOutcome::Failed => drop(register.writes.remove(&tag)),
            WriteOutcome::Unknown => {}
        }
    }

    /// Starts tracking a read that is about to be sent. Returns `None` if `key` is not watched.
    pub fn begin_read(&self, key: u32) -> Option<PendingRead> {
        Some(PendingRead { key, newest_acked_start: self.keys.get(key)?.lock().newest_acked_start })
    }

    /// Checks the result of a read. `observed` is `None` if the key was not found.
    pub fn end_read(&self, pending_read: PendingRead, observed: Option<DecodedValue>) {
        let PendingRead { key, newest_acked_start } = pending_read;
        self.findings.record_check();
        let violation = match observed {
            None | Some(DecodedValue::Foreign) if newest_acked_start == 0 => None,
            None => Some("no value, although a write had been acknowledged".to_owned()),
            Some(DecodedValue::Foreign) => {
                Some("a value from before this run, although a write had been acknowledged".to_owned())
            }
            Some(DecodedValue::Corrupt(tag)) => Some(format!("a corrupt value from {tag}")),
            Some(DecodedValue::Valid(tag)) if tag.key != key => {
                Some(format!("a value of another key: {tag}"))
            }
            Some(DecodedValue::Valid(tag)) => self.check_staleness(tag, newest_acked_start),
        };
        if let Some(violation) = violation {
            self.findings.record_violation(format_args!("a read of key {key} returned {violation}"));
        }
    }

    /// Describes the violation if the write `tag` is stale or unknown to this verifier.
    fn check_staleness(&self, tag: WriteTag, newest_acked_start: u64) -> Option<String> {
        let register = self.keys.get(tag.key)?.lock();
        match register.writes.get(&tag) {
            Some(Some(end)) if *end < newest_acked_start => {
                let ms = (newest_acked_start - end) / 1_000_000;
                Some(format!("stale {tag}, which ended {ms} ms before a newer acknowledged write began"))
            }
            Some(_) => None,
            None => Some(format!("{tag}, which failed, was never sent or was overwritten long ago")),
        }
    }
}

impl Register {
    /// Removes overwritten writes that are older than [`RETENTION_NS`].
    fn prune(&mut self, now: u64) {
        if self.writes.len() < self.prune_threshold.max(RETAINED_WRITES_MIN) {
            return;
        }
        let newest_acked_start = self.newest_acked_start;
        let is_retained = |end: u64| end >= newest_acked_start || end + RETENTION_NS >= now;
        self.writes.retain(|_, end| end.is_none_or(is_retained));
        // Doubling the threshold keeps the amortized cost per write constant.
        self.prune_threshold = self.writes.len() * 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(seq: u32) -> WriteTag {
        WriteTag { key: 0, client: 1, seq }
    }

    fn write(registers: &RegisterVerifier, number: u32, start: u64, end: u64) {
        let pending_write = registers.begin_write(tag(number), start).unwrap();
        registers.end_write(pending_write, WriteOutcome::Acked, end);
    }

    #[test]
    fn read_may_return_any_concurrent_write_but_no_older_one() {
        let registers = RegisterVerifier::new(10, 10);
        write(&registers, 1, 10, 20);
        write(&registers, 2, 30, 50);
        write(&registers, 3, 40, 60);
        let read = |observed| registers.end_read(registers.begin_read(0).unwrap(), observed);
        read(Some(DecodedValue::Valid(tag(2))));
        read(Some(DecodedValue::Valid(tag(3))));
        assert_eq!(registers.findings().violations(), 0);
        read(Some(DecodedValue::Valid(tag(1))));
        read(Some(DecodedValue::Valid(tag(9))));
        read(Some(DecodedValue::Valid(WriteTag { key: 5, ..tag(3) })));
        read(Some(DecodedValue::Corrupt(tag(3))));
        read(Some(DecodedValue::Foreign));
        read(None);
        assert_eq!(registers.findings().violations(), 6, "{:?}", registers.findings().first_violations());
        assert_eq!(registers.findings().checks(), 8);
    }

    #[test]
    fn read_concurrent_with_a_write_may_return_the_old_value() {
        let registers = RegisterVerifier::new(1, 1);
        write(&registers, 1, 10, 20);
        let early = registers.begin_read(0).unwrap();
        write(&registers, 2, 30, 40);
        registers.end_read(early, Some(DecodedValue::Valid(tag(1))));
        assert_eq!(registers.findings().violations(), 0);
        registers.end_read(registers.begin_read(0).unwrap(), Some(DecodedValue::Valid(tag(1))));
        assert_eq!(registers.findings().violations(), 1);
    }

    #[test]
    fn indeterminate_writes_may_be_read_but_failed_ones_may_not() {
        let registers = RegisterVerifier::new(1, 1);
        write(&registers, 1, 10, 20);
        for (number, outcome) in [(2, WriteOutcome::Unknown), (3, WriteOutcome::Failed)] {
            let pending_write = registers.begin_write(tag(number), 30).unwrap();
            registers.end_write(pending_write, outcome, 40);
        }
        write(&registers, 4, 50, 60);
        let read = |number| {
            registers.end_read(registers.begin_read(0).unwrap(), Some(DecodedValue::Valid(tag(number))))
        };
        read(2);
        assert_eq!(registers.findings().violations(), 0);
        read(3);
        assert_eq!(registers.findings().violations(), 1);
    }

    #[test]
    fn pruning_bounds_memory_and_still_detects_stale_reads() {
        let registers = RegisterVerifier::new(1, 1);
        let second = 1_000_000_000;
        for number in 1..=10_000 {
            let now = u64::from(number) * second;
            write(&registers, number, now, now + 1);
        }
        assert!(registers.keys.get(0).expect("a watched key").lock().writes.len() < 2 * RETAINED_WRITES_MIN);
        registers.end_read(registers.begin_read(0).unwrap(), Some(DecodedValue::Valid(tag(5))));
        assert_eq!(registers.findings().violations(), 1);
        registers.end_read(registers.begin_read(0).unwrap(), Some(DecodedValue::Valid(tag(10_000))));
        assert_eq!(registers.findings().violations(), 1);
    }

    #[test]
    fn only_some_keys_are_watched() {
        let registers = RegisterVerifier::new(1000, 10);
        assert_eq!(registers.watched_keys().len(), 10);
        assert!(registers.begin_read(100).is_some() && registers.begin_read(101).is_none());
        assert!(RegisterVerifier::new(1000, 0).watched_keys().is_empty());
        assert!(RegisterVerifier::new(1000, 0).begin_read(0).is_none());
    }
}
