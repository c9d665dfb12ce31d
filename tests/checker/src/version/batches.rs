//! Batches: what was asked together was done in one moment.
//!
//! A batch is atomic within its shard (`wiki/Architecture.md`, "what is absent"; `shardkv/api/src/op.rs`). In a history it is one
//! operation for each of its keys, all with one client and one stamp of call. By their versions
//!
//! * nobody else changed the shard between two changes of a batch;
//! * there was a moment, not in the middle of another batch, at which every key had what the batch read of it.
//!
//! What it does not check: reads that found nothing, since in a batch they carry no version; changes of unknown outcome that
//! no answer shows; batches that name a key twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::byte_string::ByteString;
use crate::describe;
use crate::history::Operation;

use super::OpViolation;
use super::positions::{Position, PositionKind};

/// What is wrong with the batches of one shard.
pub(super) fn check<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    let batches = batches(positions);
    if batches.is_empty() {
        return None;
    }
    let changes = ShardWrites::new(positions);
    let mut spans: Vec<(u64, u64)> = batches.iter().filter_map(|batch| span(batch)).collect();
    spans.sort_unstable();
    batches.iter().find_map(|batch| {
        changes.check_not_interleaved(batch).or_else(|| changes.check_not_torn(batch, &spans))
    })
}

/// The same for all operations of a batch, and for no others.
fn batch_id(op: &Operation) -> (u64, u64) {
    (op.called_ns, op.client)
}

fn batches<'a>(positions: &[Position<'a>]) -> Vec<Vec<Position<'a>>> {
    let exact = positions.iter().filter(|position| position.kind != PositionKind::AtMost);
    // With the stamps at hand: operations lie far apart in memory.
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

/// The first and the last version that a batch left; none: it changed nothing.
fn span(batch: &[Position<'_>]) -> Option<(u64, u64)> {
    let versions =
        batch.iter().filter(|position| position.kind == PositionKind::Write).map(|position| position.version);
    Some((versions.clone().min()?, versions.max()?))
}

/// The changes of a shard.
struct ShardWrites<'a> {
    /// By version.
    all: Vec<(u64, &'a Operation)>,
    /// The versions of each key, ascending.
    by_key: BTreeMap<&'a ByteString, Vec<u64>>,
}

impl<'a> ShardWrites<'a> {
    fn new(positions: &[Position<'a>]) -> Self {
        let changes = positions.iter().filter(|position| position.kind == PositionKind::Write);
        let mut all: Vec<_> = changes.map(|position| (position.version, position.op)).collect();
        all.sort_by_key(|(version, _)| *version);
        let mut by_key: BTreeMap<&ByteString, Vec<u64>> = BTreeMap::new();
        for (version, op) in &all {
            by_key.entry(&op.key).or_default().push(*version);
        }
        Self { all, by_key }
    }

    /// Somebody else's change between two of a batch.
    fn check_not_interleaved(&self, batch: &[Position<'a>]) -> Option<OpViolation<'a>> {
        let ((first, last), first_op) = (span(batch)?, batch[0].op);
        let behind = &self.all[self.all.partition_point(|(version, _)| *version <= first)..];
        let mut within = behind.iter().take_while(|(version, _)| *version < last);
        let (version, other) = within.find(|(_, op)| batch_id(op) != batch_id(first_op))?;
        let message = format!("version {version} stands between two changes of one batch");
        let all = batch.iter().map(|position| position.op).chain([*other]);
        Some((*other, format!("{message}:{}", describe::operations(all))))
    }

    /// Reads of a batch that were never true at the same time.
    fn check_not_torn(&self, batch: &[Position<'a>], spans: &[(u64, u64)]) -> Option<OpViolation<'a>> {
        let reads = || batch.iter().filter(|position| position.kind == PositionKind::KeyVersion);
        let newest = reads().map(|position| position.version).max()?;
        // A batch that writes as well read just before its first change.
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
        let message = format!("a batch read what was not there at one moment, version {read_version}");
        Some((
            old.op,
            format!("{message}:{}", describe::operations(batch.iter().map(|position| position.op))),
        ))
    }

    /// The version of the next change of a key after the one that was read.
    fn next_write_version(&self, read: &Position<'a>) -> Option<u64> {
        let versions = self.by_key.get(&read.op.key)?;
        versions.get(versions.partition_point(|version| *version <= read.version)).copied()
    }
}

/// The first moment from this one on that is not in the middle of a batch.
fn skip_past_batch(read_version: u64, spans: &[(u64, u64)]) -> u64 {
    let before = spans.partition_point(|(first, _)| *first <= read_version);
    before.checked_sub(1).map_or(read_version, |at| read_version.max(spans[at].1))
}
