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

use crate::describe;
use crate::history::Operation;
use crate::text::Text;

use super::Wrong;
use super::places::{Kind, Place};

/// What is wrong with the batches of one shard.
pub(super) fn check<'a>(places: &[Place<'a>]) -> Option<Wrong<'a>> {
    let batches = batches(places);
    if batches.is_empty() {
        return None;
    }
    let changes = Changes::of(places);
    let mut spans: Vec<(u64, u64)> = batches.iter().filter_map(|batch| span(batch)).collect();
    spans.sort_unstable();
    batches.iter().find_map(|batch| changes.interrupt(batch).or_else(|| changes.tear(batch, &spans)))
}

/// The same for all operations of a batch, and for no others.
fn asked(op: &Operation) -> (u64, u64) {
    (op.called_ns, op.client)
}

fn batches<'a>(places: &[Place<'a>]) -> Vec<Vec<Place<'a>>> {
    let exact = places.iter().filter(|place| place.kind != Kind::AtMost);
    // With the stamps at hand: operations lie far apart in memory.
    let mut all: Vec<((u64, u64), &Place<'a>)> = exact.map(|place| (asked(place.op), place)).collect();
    all.sort_by_key(|(asked, _)| *asked);
    let together = all.chunk_by(|one, next| one.0 == next.0);
    let batches = together.map(|batch| batch.iter().map(|(_, place)| **place).collect());
    batches.filter(|batch: &Vec<Place<'a>>| batch.len() > 1 && names_each_once(batch)).collect()
}

fn names_each_once(batch: &[Place<'_>]) -> bool {
    let keys: BTreeSet<&Text> = batch.iter().map(|place| &place.op.key).collect();
    keys.len() == batch.len()
}

/// The first and the last version that a batch left; none: it changed nothing.
fn span(batch: &[Place<'_>]) -> Option<(u64, u64)> {
    let versions = batch.iter().filter(|place| place.kind == Kind::Change).map(|place| place.version);
    Some((versions.clone().min()?, versions.max()?))
}

/// The changes of a shard.
struct Changes<'a> {
    /// By version.
    all: Vec<(u64, &'a Operation)>,
    /// The versions of each key, ascending.
    of_key: BTreeMap<&'a Text, Vec<u64>>,
}

impl<'a> Changes<'a> {
    fn of(places: &[Place<'a>]) -> Self {
        let changes = places.iter().filter(|place| place.kind == Kind::Change);
        let mut all: Vec<_> = changes.map(|place| (place.version, place.op)).collect();
        all.sort_by_key(|(version, _)| *version);
        let mut of_key: BTreeMap<&Text, Vec<u64>> = BTreeMap::new();
        for (version, op) in &all {
            of_key.entry(&op.key).or_default().push(*version);
        }
        Self { all, of_key }
    }

    /// Somebody else's change between two of a batch.
    fn interrupt(&self, batch: &[Place<'a>]) -> Option<Wrong<'a>> {
        let ((first, last), one) = (span(batch)?, batch[0].op);
        let behind = &self.all[self.all.partition_point(|(version, _)| *version <= first)..];
        let mut within = behind.iter().take_while(|(version, _)| *version < last);
        let (version, other) = within.find(|(_, op)| asked(op) != asked(one))?;
        let what = format!("version {version} stands between two changes of one batch");
        let all = batch.iter().map(|place| place.op).chain([*other]);
        Some((*other, format!("{what}:{}", describe::operations(all))))
    }

    /// Reads of a batch that were never true at the same time.
    fn tear(&self, batch: &[Place<'a>], spans: &[(u64, u64)]) -> Option<Wrong<'a>> {
        let reads = || batch.iter().filter(|place| place.kind == Kind::Key);
        let newest = reads().map(|place| place.version).max()?;
        // A batch that writes as well read just before its first change.
        let moment = match span(batch) {
            Some((first, _)) => first.saturating_sub(1),
            None => past(newest, spans),
        };
        let is_over = |place: &&Place<'a>| self.next(place).is_some_and(|next| next <= moment);
        let old = reads().find(is_over).or_else(|| reads().find(|place| place.version > moment))?;
        let what = format!("a batch read what was not there at one moment, version {moment}");
        Some((old.op, format!("{what}:{}", describe::operations(batch.iter().map(|place| place.op)))))
    }

    /// The version of the next change of a key after the one that was read.
    fn next(&self, read: &Place<'a>) -> Option<u64> {
        let versions = self.of_key.get(&read.op.key)?;
        versions.get(versions.partition_point(|version| *version <= read.version)).copied()
    }
}

/// The first moment from this one on that is not in the middle of a batch.
fn past(moment: u64, spans: &[(u64, u64)]) -> u64 {
    let before = spans.partition_point(|(first, _)| *first <= moment);
    before.checked_sub(1).map_or(moment, |at| moment.max(spans[at].1))
}
