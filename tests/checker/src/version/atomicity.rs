//! Checks that transactions within one shard are atomic. [`crate::txn`] checks those across shards.
//!
//! The history records such a transaction as one operation per key, all with the same client and call time.
//! The versions must show that:
//!
//! * no other write to the shard lies between two writes of the transaction;
//! * all of the transaction's reads were current at a single version, which is not in the middle of another
//!   transaction.
//!
//! Not checked: reads of absent keys, which carry no version in a transaction; unknown writes that no reply
//! reveals; and transactions that name a key twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::byte_string::ByteString;
use crate::describe;
use crate::history::Operation;

use super::OpViolation;
use super::real_time_order::{Position, PositionKind};

/// Returns the first atomicity violation among the transactions of one shard.
pub(super) fn check<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    let txns = txns(positions);
    if txns.is_empty() {
        return None;
    }
    let writes = ShardWrites::new(positions);
    let mut spans: Vec<(u64, u64)> = txns.iter().filter_map(|txn| span(txn)).collect();
    spans.sort_unstable();
    txns.iter()
        .find_map(|txn| writes.check_not_interleaved(txn).or_else(|| writes.check_not_torn(txn, &spans)))
}

/// Returns an id that the operations of one transaction share.
fn txn_id(op: &Operation) -> (u64, u64) {
    (op.called_ns, op.client)
}

fn txns<'a>(positions: &[Position<'a>]) -> Vec<Vec<Position<'a>>> {
    let exact = positions.iter().filter(|position| position.kind != PositionKind::AtMost);
    // Copy the sort keys out of the operations to avoid a cache miss per comparison.
    let mut all: Vec<((u64, u64), &Position<'a>)> =
        exact.map(|position| (txn_id(position.op), position)).collect();
    all.sort_by_key(|(id, _)| *id);
    let grouped = all.chunk_by(|prev, next| prev.0 == next.0);
    let txns = grouped.map(|txn| txn.iter().map(|(_, position)| **position).collect());
    txns.filter(|txn: &Vec<Position<'a>>| txn.len() > 1 && has_distinct_keys(txn)).collect()
}

fn has_distinct_keys(txn: &[Position<'_>]) -> bool {
    let keys: BTreeSet<&ByteString> = txn.iter().map(|position| &position.op.key).collect();
    keys.len() == txn.len()
}

/// Returns the first and last version that a transaction wrote, or `None` if it wrote nothing.
fn span(txn: &[Position<'_>]) -> Option<(u64, u64)> {
    let versions =
        txn.iter().filter(|position| position.kind == PositionKind::Write).map(|position| position.version);
    Some((versions.clone().min()?, versions.max()?))
}

/// The writes to one shard.
struct ShardWrites<'a> {
    /// All writes, sorted by version.
    all: Vec<(u64, &'a Operation)>,
    /// The versions of each key, ascending.
    by_key: BTreeMap<&'a ByteString, Vec<u64>>,
}

impl<'a> ShardWrites<'a> {
    fn new(positions: &[Position<'a>]) -> Self {
        let writes = positions.iter().filter(|position| position.kind == PositionKind::Write);
        let mut all: Vec<_> = writes.map(|position| (position.version, position.op)).collect();
        all.sort_by_key(|(version, _)| *version);
        let mut by_key: BTreeMap<&ByteString, Vec<u64>> = BTreeMap::new();
        for (version, op) in &all {
            by_key.entry(&op.key).or_default().push(*version);
        }
        Self { all, by_key }
    }

    /// Reports a foreign write between two writes of `txn`.
    fn check_not_interleaved(&self, txn: &[Position<'a>]) -> Option<OpViolation<'a>> {
        let (first, last) = span(txn)?;
        let first_op = txn[0].op;
        let later = &self.all[self.all.partition_point(|(version, _)| *version <= first)..];
        let mut within = later.iter().take_while(|(version, _)| *version < last);
        let (version, other) = within.find(|(_, op)| txn_id(op) != txn_id(first_op))?;
        let message = format!("version {version} was written between two writes of one transaction");
        let all = txn.iter().map(|position| position.op).chain([*other]);
        Some((*other, format!("{message}:{}", describe::operations(all))))
    }

    /// Reports reads of `txn` that were never current at the same time. `spans` holds the sorted version
    /// ranges of all transactions.
    fn check_not_torn(&self, txn: &[Position<'a>], spans: &[(u64, u64)]) -> Option<OpViolation<'a>> {
        let reads = || txn.iter().filter(|position| position.kind == PositionKind::KeyVersion);
        let newest = reads().map(|position| position.version).max()?;
        // A transaction that also writes must have read the state just before its first write.
        let read_version = match span(txn) {
            Some((first, _)) => first.saturating_sub(1),
            None => skip_past_txn(newest, spans),
        };
        let is_overwritten = |position: &&Position<'a>| {
            self.next_write_version(position).is_some_and(|next| next <= read_version)
        };
        let old = reads()
            .find(is_overwritten)
            .or_else(|| reads().find(|position| position.version > read_version))?;
        let message = format!("a transaction's reads are not a consistent view of version {read_version}");
        Some((old.op, format!("{message}:{}", describe::operations(txn.iter().map(|position| position.op)))))
    }

    /// Returns the version of the write that overwrote the value seen by `read`.
    fn next_write_version(&self, read: &Position<'a>) -> Option<u64> {
        let versions = self.by_key.get(&read.op.key)?;
        versions.get(versions.partition_point(|version| *version <= read.version)).copied()
    }
}

/// Returns the first version at or after `read_version` that is not in the middle of a transaction.
fn skip_past_txn(read_version: u64, spans: &[(u64, u64)]) -> u64 {
    let before = spans.partition_point(|(first, _)| *first <= read_version);
    before.checked_sub(1).map_or(read_version, |at| read_version.max(spans[at].1))
}
