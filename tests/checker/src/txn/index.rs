//! Attributes every token that was read to the transaction that wrote it, and finds the anomalies that need
//! no order of transactions.
//!
//! These are reads of tokens that no client wrote, aborted reads (G1a in Adya, "Weak consistency", 1999),
//! intermediate reads (G1b), transactions that do not see their own writes, and requests that commit twice.

use std::collections::{BTreeMap, HashMap};

use super::records::{Access, Transaction, TxnOutcome};
use crate::describe;
use crate::history::ByteString;

/// Receives an anomaly: the key, the transaction that shows it, and a message.
pub(super) type OnAnomaly<'f> = dyn FnMut(&ByteString, &Transaction, String) + 'f;

/// What one transaction did to one key. An absent key is represented by the empty value.
#[derive(Default, Debug)]
pub(super) struct KeyEffect<'a> {
    /// The value before the transaction, if its reads reveal it.
    pub before: Option<&'a [u8]>,
    /// The version of that value, if the key existed and the version is known.
    pub version_before: Option<u64>,
    /// Whether the transaction writes the key.
    pub writes: bool,
    /// Whether `written` replaces the value. Otherwise it is appended.
    pub replaces: bool,
    pub written: Vec<u8>,
    /// The version of the last write, if it is known.
    pub version_after: Option<u64>,
}

impl<'a> KeyEffect<'a> {
    /// Returns the value after the transaction, if it is known.
    pub fn after(&self) -> Option<Vec<u8>> {
        let kept = if self.replaces { &[] } else { self.before? };
        Some([kept, &self.written[..]].concat())
    }

    /// Returns whether the transaction leaves the key deleted.
    pub fn deletes(&self) -> bool {
        self.replaces && self.written.is_empty()
    }

    /// Applies one step. Returns false if it is a read that contradicts the earlier steps.
    fn apply(&mut self, access: &'a Access, version: Option<u64>) -> bool {
        match access {
            Access::Read(value) => {
                let value = value.as_ref().map_or(&[][..], ByteString::bytes);
                if self.replaces {
                    return value == self.written;
                }
                let Some(before) = value.strip_suffix(&self.written[..]) else { return false };
                if !self.writes && !value.is_empty() {
                    self.version_before = self.version_before.or(version);
                }
                return *self.before.get_or_insert(before) == before;
            }
            Access::Append(token) => self.written.extend(token.bytes()),
            Access::Put(token) => (self.replaces, self.written) = (true, token.bytes().to_vec()),
            Access::Delete => (self.replaces, self.written) = (true, Vec::new()),
        }
        self.writes = true;
        self.version_after = version;
        true
    }
}

/// A transaction, and what the history reveals about it.
pub(super) struct IndexedTxn<'a> {
    pub txn: &'a Transaction,
    pub effects: BTreeMap<&'a ByteString, KeyEffect<'a>>,
    /// Set if the transaction has committed: the earliest time at which a client learned that, from its reply
    /// or by reading one of its tokens.
    pub visible_ns: Option<u64>,
}

impl IndexedTxn<'_> {
    pub fn is_aborted(&self) -> bool {
        matches!(self.txn.outcome, TxnOutcome::Aborted { .. })
    }

    pub fn writes(&self) -> bool {
        self.effects.values().any(|effect| effect.writes)
    }
}

/// The transactions of a history. They are identified by their position in `txns`.
pub(super) struct TxnIndex<'a> {
    pub txns: Vec<IndexedTxn<'a>>,
    /// The transactions of each pipeline, in the order in which they were sent.
    pub pipelines: Vec<Vec<usize>>,
    writers: HashMap<(&'a [u8], &'a [u8]), usize>,
}

impl<'a> TxnIndex<'a> {
    pub fn new(txns: &[&'a Transaction], on_anomaly: &mut OnAnomaly<'_>) -> Self {
        let mut index = Self { txns: Vec::new(), pipelines: pipelines(txns), writers: HashMap::new() };
        for (number, txn) in txns.iter().copied().enumerate() {
            let mut effects = BTreeMap::<_, KeyEffect<'a>>::new();
            for step in &txn.steps {
                if let Access::Append(token) | Access::Put(token) = &step.access {
                    index.writers.insert((step.key.bytes(), token.bytes()), number);
                }
                if !effects.entry(&step.key).or_default().apply(&step.access, step.version) {
                    let message = format!("a read of {} contradicts its own transaction:\n  {txn}", step.key);
                    on_anomaly(&step.key, txn, message);
                }
            }
            let visible_ns = txn.returned_ns.filter(|_| txn.outcome == TxnOutcome::Committed);
            index.txns.push(IndexedTxn { txn, effects, visible_ns });
        }
        for reader in 0..txns.len() {
            index.observe_reads(reader, on_anomaly);
        }
        index.check_one_commit_per_request(on_anomaly);
        index
    }

    /// Returns the transaction that wrote `token` to `key`.
    pub fn writer(&self, key: &ByteString, token: &[u8]) -> Option<usize> {
        self.writers.get(&(key.bytes(), token)).copied()
    }

    /// Returns the transactions that are known to have committed, with their numbers.
    pub fn committed(&self) -> impl Iterator<Item = (usize, &IndexedTxn<'a>)> {
        self.txns.iter().enumerate().filter(|(_, entry)| entry.visible_ns.is_some())
    }

    /// Formats transactions, each on a new, indented line.
    pub fn describe(&self, numbers: impl IntoIterator<Item = usize>) -> String {
        numbers.into_iter().map(|number| format!("\n  {}", self.txns[number].txn)).collect()
    }

    /// Returns the transactions whose tokens make up `value`, in order.
    ///
    /// # Errors
    /// Describes why `key` can never have had this value.
    pub fn writers_of(&self, key: &ByteString, value: &[u8]) -> Result<Vec<usize>, String> {
        let mut writers = Vec::new();
        let mut rest = value;
        while let Some(token) = tokens(rest).next() {
            let Some(writer) = self.writer(key, token) else {
                return Err(format!("no transaction wrote {}", quote(token)));
            };
            let entry = &self.txns[writer];
            let problem = |text| Err(format!("{text}{}", self.describe([writer])));
            let effect = &entry.effects[key];
            if entry.is_aborted() {
                return problem("it has a write that was never committed:");
            }
            if writers.contains(&writer) {
                return problem("it has a write twice:");
            }
            if effect.replaces && !writers.is_empty() {
                return problem("it has tokens that this transaction replaced:");
            }
            match rest.strip_prefix(&effect.written[..]).filter(|_| !effect.deletes()) {
                Some(after) => rest = after,
                None => return problem("it has only part of this transaction's writes to the key:"),
            }
            writers.push(writer);
        }
        Ok(writers)
    }

    /// Marks the writers of everything that `reader` has read as committed.
    fn observe_reads(&mut self, reader: usize, on_anomaly: &mut OnAnomaly<'_>) {
        let IndexedTxn { txn, ref effects, .. } = self.txns[reader];
        let mut seen = Vec::new();
        for (key, value) in effects.iter().filter_map(|(key, effect)| Some((*key, effect.before?))) {
            let writers = self.writers_of(key, value).and_then(|writers| match writers.contains(&reader) {
                true => Err("it has the reader's own write, which comes later".to_owned()),
                false => Ok(writers),
            });
            match writers {
                Ok(writers) => seen.extend(writers),
                Err(reason) => {
                    let message =
                        format!("{key} was read as {}, but {reason}\nread by:\n  {txn}", quote(value));
                    on_anomaly(key, txn, message);
                }
            }
        }
        let seen_ns = txn.returned_ns.unwrap_or(u64::MAX);
        for writer in seen {
            let visible_ns = self.txns[writer].visible_ns.get_or_insert(seen_ns);
            *visible_ns = seen_ns.min(*visible_ns);
        }
    }

    fn check_one_commit_per_request(&self, on_anomaly: &mut OnAnomaly<'_>) {
        let mut requests = HashMap::new();
        for (number, IndexedTxn { txn, .. }) in self.committed() {
            if let Some(other) = requests.insert((txn.client, txn.called_ns, txn.position), number)
                && let Some(step) = txn.steps.first()
            {
                on_anomaly(
                    &step.key,
                    txn,
                    format!("one request committed twice:{}", self.describe([other, number])),
                );
            }
        }
    }
}

/// Returns the numbers of the transactions of each pipeline, ordered by their positions.
fn pipelines(txns: &[&Transaction]) -> Vec<Vec<usize>> {
    let mut calls = BTreeMap::<(u64, u64), BTreeMap<usize, usize>>::new();
    for (number, txn) in txns.iter().enumerate() {
        calls.entry((txn.client, txn.called_ns)).or_default().insert(txn.position, number);
    }
    calls.into_values().filter(|call| call.len() > 1).map(|call| call.into_values().collect()).collect()
}

/// Splits a value into its tokens.
pub(super) fn tokens(value: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    value.split_inclusive(|byte| matches!(byte, b';' | b'!'))
}

/// Formats a value for a message.
pub(super) fn quote(value: &[u8]) -> String {
    describe::value(&value.to_vec().into())
}
