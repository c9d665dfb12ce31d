//! Checks transactions across shards, and the watchers of the keys that they write.
//!
//! The single-key checkers cannot judge these transactions, because they compare no operations of different
//! shards. The transactions therefore have their own keys, which start with [`KEY_PREFIX`], and their own
//! history lines, [`Transaction`] and [`WatchRecord`]. [`check`] runs three checkers on them:
//!
//! | name          | keys               | method                                                          |
//! |---------------|--------------------|-----------------------------------------------------------------|
//! | `list-append` | [`LIST_PREFIX`]    | finds cycles in the dependency graph of the transactions        |
//! | `bank`        | [`ACCOUNT_PREFIX`] | checks that transfers and renames preserve the sum of balances  |
//! | `watch`       | all                | compares the delivered events with the transactions' writes     |
//!
//! Every value is a sequence of *tokens*, each of which ends with `;` or `!`. A write adds one token that no
//! other write uses, so a value identifies the transactions that produced it. A dump counts as one
//! transaction that reads all keys, and a scan of one page as one that reads those of its range.
//!
//! # Limits
//!
//! Without a read after its call, the loss of a write goes unnoticed, so a run must end with a read of every
//! key. Nothing checks that a key with a short TTL does not expire too early.

mod bank;
mod graph;
mod index;
mod list_append;
mod records;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

pub use bank::{ACCOUNTS, OPENING_BALANCE, account_keys, balance};
pub use records::{Access, Change, Step, Transaction, TxnKind, TxnOutcome, WatchRecord, Watched};
pub use watch::WatchView;

use crate::history::{ByteString, HistoryLine, Violation};
use crate::invariants::dump_consistency::DumpContents;
use crate::verdict::Verdict;
use index::TxnIndex;

/// The prefix of all keys that this module checks.
pub const KEY_PREFIX: &str = "txn/";
/// The prefix of the lists, which are only read and appended to.
pub const LIST_PREFIX: &str = "txn/list/";
/// The prefix of the bank's accounts.
pub const ACCOUNT_PREFIX: &str = "txn/bank/";
/// The prefix of the keys with a short TTL, which are the only ones that may expire.
pub const LEASE_PREFIX: &str = "txn/lease/";

/// The most violations that one checker reports. One bug usually causes many.
const VIOLATIONS_MAX: usize = 10;

/// The results of [`check`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct TxnVerdicts {
    /// The verdicts of `list-append`, `bank` and `watch`.
    pub per_checker: Vec<Verdict>,
    /// How often each checker ran, such as `checked_bank`, and what the history covers, such as `txns_else`
    /// and `watch_resumes`. Counters that are zero are omitted.
    pub counts: BTreeMap<String, u64>,
}

impl TxnVerdicts {
    /// Returns the violations from all checkers.
    pub fn violations(&self) -> impl Iterator<Item = &Violation> {
        self.per_checker.iter().flat_map(|verdict| &verdict.violations)
    }
}

/// Checks the transactions and watch records in `lines`, and the rows of `dumps` that have [`KEY_PREFIX`].
/// Each watcher's records must be in the order in which it wrote them.
pub fn check(lines: &[HistoryLine], dumps: &[DumpContents]) -> TxnVerdicts {
    let mut txns = Vec::new();
    let mut records = Vec::new();
    for line in lines {
        match line {
            HistoryLine::Txn(txn) => txns.push(txn),
            HistoryLine::Watch(record) => records.push(record),
            _ => {}
        }
    }
    let keys: BTreeSet<&ByteString> = txns.iter().flat_map(|txn| &txn.steps).map(|step| &step.key).collect();
    let dump_reads: Vec<Transaction> = dumps.iter().map(|dump| as_read(dump, &keys)).collect();
    txns.extend(&dump_reads);

    let [mut lists, mut accounts, mut watches] = ["list-append", "bank", "watch"].map(Findings::new);
    let index = TxnIndex::new(&txns, &mut |key, txn, message| {
        let findings = if has_prefix(key, LIST_PREFIX) { &mut lists } else { &mut accounts };
        findings.violation(txn.end_ns(), message);
    });
    list_append::check(&index, &mut lists);
    bank::check(&index, &mut accounts);
    watch::check(&index, &records, &mut watches);

    let mut verdicts = TxnVerdicts::default();
    for name in (0..txns.len()).flat_map(|txn| coverage(&index, txn)) {
        *verdicts.counts.entry(name.to_owned()).or_default() += 1;
    }
    for Findings { verdict, mut counts } in [lists, accounts, watches] {
        if verdict.keys > 0 {
            counts.insert(format!("checked_{}", verdict.checker), verdict.keys as u64);
        }
        verdicts.counts.append(&mut counts);
        verdicts.per_checker.push(verdict);
    }
    verdicts
}

/// Converts a dump into a transaction that reads `keys`, and any other key of the dump with [`KEY_PREFIX`].
fn as_read(dump: &DumpContents, keys: &BTreeSet<&ByteString>) -> Transaction {
    let mut keys = keys.clone();
    keys.extend(dump.rows.keys().filter(|key| has_prefix(key, KEY_PREFIX)));
    let read = |key: &ByteString| {
        let (version, value) = dump.rows.get(key).cloned().unzip();
        Step { key: key.clone(), access: Access::Read(value), version }
    };
    Transaction {
        client: u64::MAX - dump.migration,
        kind: TxnKind::Dump,
        steps: keys.into_iter().map(read).collect(),
        called_ns: dump.requested_ns,
        position: 0,
        returned_ns: Some(dump.done_ns),
        outcome: TxnOutcome::Committed,
    }
}

/// Returns the coverage counters that a transaction increments.
fn coverage(index: &TxnIndex<'_>, number: usize) -> impl Iterator<Item = &'static str> {
    let entry = &index.txns[number];
    let is_acknowledged = entry.txn.outcome == TxnOutcome::Committed;
    let is_unknown = matches!(entry.txn.outcome, TxnOutcome::Unknown { .. });
    let writes = entry.writes();
    let counters = [
        ("txns_committed", is_acknowledged && writes && entry.effects.len() > 1),
        ("txns_unknown", is_unknown),
        ("txns_unknown_committed", is_unknown && entry.visible_ns.is_some()),
        ("txns_pipelined", is_acknowledged && entry.txn.position > 0),
        ("txns_else", is_acknowledged && entry.txn.kind == TxnKind::Else),
        ("txns_closure", is_acknowledged && entry.txn.kind == TxnKind::Closure),
        ("txns_scanned", entry.txn.kind == TxnKind::Scan),
        ("txns_read_only", is_acknowledged && !writes && entry.txn.kind == TxnKind::Then),
    ];
    counters.into_iter().filter_map(|(name, applies)| applies.then_some(name))
}

fn has_prefix(key: &ByteString, prefix: &str) -> bool {
    key.bytes().starts_with(prefix.as_bytes())
}

/// One checker's verdict and coverage counters.
struct Findings {
    verdict: Verdict,
    counts: BTreeMap<String, u64>,
}

impl Findings {
    fn new(checker: &'static str) -> Self {
        Self { verdict: Verdict::new(checker), counts: BTreeMap::new() }
    }

    fn violation(&mut self, at_ns: u64, message: String) {
        if self.verdict.violations.len() < VIOLATIONS_MAX {
            // The report draws the single-key operations on a violation's key, and these keys have none.
            let check = self.verdict.checker.to_owned();
            self.verdict.violations.push(Violation { at_ns, check, message, key: None });
        }
    }

    fn count(&mut self, name: &str) {
        *self.counts.entry(name.to_owned()).or_default() += 1;
    }
}
