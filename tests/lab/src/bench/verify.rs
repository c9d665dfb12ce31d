//! Verifies that the target keeps its acknowledged writes. The throughput of a store that loses writes is
//! meaningless.
//!
//! Every n-th key is *watched*: its operations are recorded, and it is read once more after the run.
//! `flotilla-checker` then checks that its puts and gets are linearizable, or that each of its appends was
//! applied exactly once.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;

use flotilla_checker::history::{Action, OpOutcome, OpReply, Operation};
use flotilla_checker::{CheckLimits, Verdict, check_appends, check_linearizable};
use parking_lot::Mutex;

use crate::bench::value::{DecodedValue, ValueCodec, WriteTag};

/// The number of violation messages to keep. Later ones rarely add information.
const MESSAGES_MAX: usize = 10;
/// The number of consecutive operations on a key that one search for a linearization covers.
const WINDOW_OPS: usize = 200;
/// The number of states at which such a search stops, as it may if very many clients share one key.
const SEARCH_STEPS_MAX: usize = 20_000;

/// The outcome of a write, as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    /// The write was acknowledged.
    Acked,
    /// The write failed but may have been applied.
    Unknown,
    /// The write failed and was not applied.
    Failed,
}

/// An operation on a watched key.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// A put or an append.
    Write(WriteTag, WriteOutcome),
    /// A get, and the value that it found.
    Read(Option<DecodedValue>),
}

/// An operation with its call and return times, in nanoseconds since an arbitrary epoch.
#[derive(Clone, Copy, Debug)]
struct Record {
    access: Access,
    called_ns: u64,
    returned_ns: u64,
}

/// The counts of checks and violations, and the messages of the first violations.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The number of reads and scans that were verified.
    pub checks: u64,
    /// The number of violations found.
    pub violations: u64,
    /// Descriptions of the first few violations.
    pub first_violations: Vec<String>,
}

/// The operations on the watched keys, and the findings of the current run.
#[derive(Debug)]
pub struct Verifier {
    /// A key is watched if its number is a multiple of this.
    stride: u32,
    /// The operations on each watched key, in the order in which they returned.
    histories: Vec<Mutex<Vec<Record>>>,
    findings: Mutex<Findings>,
}

impl Verifier {
    /// Watches up to `watched` of `keys` keys, evenly spaced.
    pub fn new(keys: u32, watched: u32) -> Self {
        let stride = keys.div_ceil(watched.max(1)).max(1);
        let histories = (0..keys.div_ceil(stride).min(watched)).map(|_| Mutex::default()).collect();
        Self { stride, histories, findings: Mutex::default() }
    }

    /// Returns the numbers of the watched keys.
    pub fn watched_keys(&self) -> impl Iterator<Item = u32> {
        (0..self.histories.len() as u32).map(|index| index * self.stride)
    }

    /// Returns whether the operations on `key` are recorded.
    pub fn is_watched(&self, key: u32) -> bool {
        self.history(key).is_some()
    }

    fn history(&self, key: u32) -> Option<&Mutex<Vec<Record>>> {
        self.histories.get((key / self.stride) as usize).filter(|_| key.is_multiple_of(self.stride))
    }

    /// Records an operation that has returned, if `key` is watched.
    pub fn record(&self, key: u32, access: Access, called_ns: u64, returned_ns: u64) {
        if let Some(history) = self.history(key) {
            history.lock().push(Record { access, called_ns, returned_ns });
        }
    }

    /// Counts a check that the caller has made itself.
    pub fn record_check(&self) {
        self.findings.lock().checks += 1;
    }

    /// Counts one violation, and keeps `message` if it is among the first.
    pub fn record_violation(&self, message: impl Display) {
        let mut findings = self.findings.lock();
        findings.violations += 1;
        if findings.first_violations.len() < MESSAGES_MAX {
            findings.first_violations.push(message.to_string());
        }
    }

    /// Checks `value`, which a watched key has after its last append. The key must have started empty.
    pub fn check_appended(&self, key: u32, value: &[u8], values: &ValueCodec) {
        let records = std::mem::take(&mut *self.history(key).expect("the key is watched").lock());
        let mut history: Vec<_> = records.iter().map(|record| record.to_operation(key, append)).collect();
        let tokens: String = value.chunks(values.length()).map(|chunk| token(values.decode(chunk))).collect();
        let now_ns = records.iter().map(|record| record.returned_ns).max().unwrap_or(0) + 1;
        let read = Record { access: Access::Read(None), called_ns: now_ns, returned_ns: now_ns };
        history.push(Operation { outcome: reply(Some(tokens)), ..read.to_operation(key, append) });
        if records.is_empty() && !value.is_empty() {
            self.record_violation(format_args!("key {key} has a value, although nothing was appended"));
        }
        self.record_verdict(&check_appends(&history), 1);
    }

    /// Checks the puts and gets of a run, of which none may be in flight, and returns all its findings.
    pub fn finish_run(&self) -> Findings {
        for (key, history) in self.watched_keys().zip(&self.histories) {
            let mut records = history.lock();
            self.check_puts_and_gets(key, &records);
            // The next run may still read any write that no acknowledged one has overwritten.
            let newest_ns = records.iter().filter(|it| it.is_acked_write()).map(|it| it.called_ns).max();
            records.retain(|record| match record.access {
                Access::Write(_, WriteOutcome::Acked) => Some(record.returned_ns) >= newest_ns,
                Access::Write(_, outcome) => outcome == WriteOutcome::Unknown,
                Access::Read(_) => false,
            });
        }
        std::mem::take(&mut self.findings.lock())
    }

    /// Checks one window of operations at a time, because the search cannot handle the whole history of a hot
    /// key. Values are unique, so any part of a linearizable history is linearizable too, provided that it
    /// has the writes whose values it reads.
    fn check_puts_and_gets(&self, key: u32, records: &[Record]) {
        let limits = CheckLimits { search_steps_max: SEARCH_STEPS_MAX, ..CheckLimits::default() };
        let index_of_write: HashMap<WriteTag, usize> = (0..records.len())
            .filter_map(|index| match records[index].access {
                Access::Write(tag, _) => Some((tag, index)),
                Access::Read(_) => None,
            })
            .collect();
        let source = |record: &Record| match record.access {
            Access::Read(Some(DecodedValue::Valid(tag))) => index_of_write.get(&tag).copied(),
            _ => None,
        };
        // A value that no write explains is a violation, even in a window that the search cannot decide.
        let is_unexplained = |record: &Record| {
            matches!(record.access, Access::Read(Some(DecodedValue::Valid(_) | DecodedValue::Corrupt(_))))
                && source(record).is_none()
        };
        for Record { access, .. } in records.iter().filter(|record| is_unexplained(record)) {
            self.record_check();
            self.record_violation(format_args!("key {key}: no current write explains {access:?}"));
        }
        // The newest acknowledged write before the window, without which its reads could return older values.
        let mut previous_write = None;
        for start in (0..records.len()).step_by(WINDOW_OPS) {
            let window = start..records.len().min(start + WINDOW_OPS);
            let sources = records[window.clone()].iter().filter_map(source);
            let indexes: BTreeSet<usize> = window.clone().chain(sources).chain(previous_write).collect();
            let part = indexes.iter().map(|index| &records[*index]).filter(|record| !is_unexplained(record));
            let history: Vec<_> = part.map(|record| record.to_operation(key, put)).collect();
            let reads = history.iter().filter(|operation| operation.action == Action::Get).count();
            if reads > 0 {
                self.record_verdict(&check_linearizable(&history, &limits), reads as u64);
            }
            let acked = window.chain(previous_write).filter(|index| records[*index].is_acked_write());
            previous_write = acked.max_by_key(|index| records[*index].called_ns);
        }
    }

    fn record_verdict(&self, verdict: &Verdict, reads: u64) {
        if verdict.undecided.is_empty() {
            self.findings.lock().checks += reads;
        }
        verdict.violations.iter().for_each(|violation| self.record_violation(&violation.message));
    }
}

impl Record {
    fn is_acked_write(&self) -> bool {
        matches!(self.access, Access::Write(_, WriteOutcome::Acked))
    }

    /// Converts the record for the checker. `write` returns the action that writes a value.
    fn to_operation(self, key: u32, write: fn(String) -> Action) -> Operation {
        let (client, action, outcome) = match self.access {
            Access::Write(tag, outcome) => {
                let outcome = match outcome {
                    WriteOutcome::Acked => reply(None),
                    WriteOutcome::Unknown => OpOutcome::Unknown { reason: String::new() },
                    WriteOutcome::Failed => OpOutcome::Fail { reason: String::new() },
                };
                (tag.client, write(token(DecodedValue::Valid(tag))), outcome)
            }
            // The checker's keys start absent, so a value from an earlier benchmark counts as none.
            Access::Read(None | Some(DecodedValue::Foreign)) => (0, Action::Get, reply(None)),
            Access::Read(Some(value)) => (0, Action::Get, reply(Some(token(value)))),
        };
        let returned_ns = (!matches!(outcome, OpOutcome::Unknown { .. })).then_some(self.returned_ns);
        let key = key.to_string().into();
        Operation { client: client.into(), key, action, called_ns: self.called_ns, returned_ns, outcome }
    }
}

/// Returns the short text that stands for a value in the checker's history.
fn token(value: DecodedValue) -> String {
    match value {
        DecodedValue::Valid(tag) => format!("{tag};"),
        DecodedValue::Corrupt(tag) => format!("corrupt {tag};"),
        DecodedValue::Foreign => "foreign;".to_owned(),
    }
}

fn put(value: String) -> Action {
    Action::Put { value: value.into() }
}

fn append(value: String) -> Action {
    Action::Append { value: value.into() }
}

fn reply(value: Option<String>) -> OpOutcome {
    OpOutcome::Ok(OpReply { value: value.map(Into::into), done: true, ..OpReply::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(seq: u32) -> WriteTag {
        WriteTag { key: 0, client: 1, seq }
    }

    /// Returns the violations in two runs on one key. The first has 1,000 puts and the second only gets,
    /// which return the put `seq` and then, long afterwards, `last`.
    fn count_violations(seq: u32, last: Option<DecodedValue>) -> u64 {
        let verifier = Verifier::new(1, 1);
        let record =
            |access, step: u32| verifier.record(0, access, u64::from(2 * step), u64::from(2 * step + 1));
        (1..=1_000).for_each(|seq| record(Access::Write(tag(seq), WriteOutcome::Acked), seq));
        assert_eq!(verifier.finish_run().violations, 0);
        (1_001..2_000).for_each(|step| record(Access::Read(Some(DecodedValue::Valid(tag(seq)))), step));
        record(Access::Read(last), 2_000);
        let findings = verifier.finish_run();
        assert_eq!(findings.checks, 1_000);
        findings.violations
    }

    #[test]
    fn reads_are_checked_against_writes_of_earlier_windows_and_runs() {
        let valid = |seq| Some(DecodedValue::Valid(tag(seq)));
        assert_eq!(count_violations(1_000, valid(1_000)), 0);
        assert_eq!(count_violations(999, valid(999)), 1_000);
        for last in [valid(999), Some(DecodedValue::Corrupt(tag(1_000))), Some(DecodedValue::Foreign), None] {
            assert_eq!(count_violations(1_000, last), 1, "{last:?}");
        }
    }

    #[test]
    fn only_some_keys_are_watched() {
        let verifier = Verifier::new(1000, 10);
        assert_eq!(verifier.watched_keys().count(), 10);
        assert!(verifier.is_watched(100) && !verifier.is_watched(101) && !verifier.is_watched(1000));
        assert!(!Verifier::new(1000, 0).is_watched(0));
    }
}
