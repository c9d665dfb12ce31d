//! Checks that batches are atomic.
//!
//! A batch is atomic within its shard. The history records it as one operation per key, all with the same
//! client and call time. The versions must show that:
//!
//! * no other write to the shard lies between two writes of the batch;
//! * all of the batch's reads were current at a single version, which is not in the middle of another batch.
//!
//! Not checked: reads of absent keys, which carry no version in a batch; unknown writes that no reply
//! reveals; and batches that name a key twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::byte_string::ByteString;
use crate::describe;
use crate::history::Operation;

use super::OpViolation;
use super::real_time_order::{Position, PositionKind};

/// Returns the first atomicity violation among the batches of one shard.
pub(super) fn check<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    let batches = batches(positions);
    if batches.is_empty() {
        return None;
    }
    let writes = ShardWrites::new(positions);
    let mut spans: Vec<(u64, u64)> = batches.iter().filter_map(|batch| span(batch)).collect();
    spans.sort_unstable();
    batches.iter().find_map(|batch| {
        writes.check_not_interleaved(batch).or_else(|| writes.check_not_torn(batch, &spans))
    })
}

/// Returns an id that the operations of one batch share.
fn batch_id(op: &Operation) -> (u64, u64) {
    (op.called_ns, op.client)
}

fn batches<'a>(positions: &[Position<'a>]) -> Vec<Vec<Position<'a>>> {
    let exact = positions.iter().filter(|position| position.kind != PositionKind::AtMost);
    // Copy the sort keys out of the operations to avoid a cache miss per comparison.
    let mut all: Vec<((u64, u64), &Position<'a>)> =
        exact.map(|position| (batch_id(position.op), position)).collect();
    all.sort_by_key(|(id, _)| *id);
    let grouped = all.chunk_by(|prev, next| prev.0 == next.0);
    let batches = grouped.map(|batch| batch.iter().map(|(_, position)| **position).collect());
    batches.filter(|batch: &Vec<Position<'a>>| batch.len() > 1 && has_distinct_keys(batch)).collect()
}

fn has_distinct_keys(batch: &[Position<'_>]) -> bool {
    let keys: BTreeSet<&ByteString> = batch.iter().map(|position| &position.op.key).collect();
    keys.len() == batch.len()
}

/// Returns the first and last version that a batch wrote, or `None` if it wrote nothing.
fn span(batch: &[Position<'_>]) -> Option<(u64, u64)> {
    let versions =
        batch.iter().filter(|position| position.kind == PositionKind::Write).map(|position| position.version);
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

    /// Reports a foreign write between two writes of `batch`.
    fn check_not_interleaved(&self, batch: &[Position<'a>]) -> Option<OpViolation<'a>> {
        let ((first, last), first_op) = (span(batch)?, batch[0].op);
        let later = &self.all[self.all.partition_point(|(version, _)| *version <= first)..];
        let mut within = later.iter().take_while(|(version, _)| *version < last);
        let (version, other) = within.find(|(_, op)| batch_id(op) != batch_id(first_op))?;
        let message = format!("version {version} was written between two writes of one batch");
        let all = batch.iter().map(|position| position.op).chain([*other]);
        Some((*other, format!("{message}:{}", describe::operations(all))))
    }

    /// Reports reads of `batch` that were never current at the same time. `spans` holds the sorted version
    /// ranges of all batches.
    fn check_not_torn(&self, batch: &[Position<'a>], spans: &[(u64, u64)]) -> Option<OpViolation<'a>> {
        let reads = || batch.iter().filter(|position| position.kind == PositionKind::KeyVersion);
        let newest = reads().map(|position| position.version).max()?;
        // A batch that also writes must have read the state just before its first write.
        let read_version = match span(batch) {
            Some((first, _)) => first.saturating_sub(1),
            None => skip_past_batch(newest, spans),
        };
        let is_overwritten = |position: &&Position<'a>| {
            self.next_write_version(position).is_some_and(|next| next <= read_version)
        };
        let old = reads()
            .find(is_overwritten)
            .or_else(|| reads().find(|position| position.version > read_version))?;
        let message = format!("a batch's reads are not a consistent view of version {read_version}");
        Some((
            old.op,
            format!("{message}:{}", describe::operations(batch.iter().map(|position| position.op))),
        ))
    }

    /// Returns the version of the write that overwrote the value seen by `read`.
    fn next_write_version(&self, read: &Position<'a>) -> Option<u64> {
        let versions = self.by_key.get(&read.op.key)?;
        versions.get(versions.partition_point(|version| *version <= read.version)).copied()
    }
}

/// Returns the first version at or after `read_version` that is not in the middle of a batch.
fn skip_past_batch(read_version: u64, spans: &[(u64, u64)]) -> u64 {
    let before = spans.partition_point(|(first, _)| *first <= read_version);
    before.checked_sub(1).map_or(read_version, |at| read_version.max(spans[at].1))
}
