//! Reads events for watchers (`Query::Changes`) and for moves.
//!
//! A query examines a bounded number of events, whether or not they match. `through` is the last version that
//! it examined, so progress can never overtake an event.

use std::ops::Range;

use bytes::Bytes;
use flotilla_types::keys::is_reserved;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Reader, ShardId, Wire};

use super::key_after;
use crate::api::feed::{ChangesQuery, Event, EventKind, FeedPosition, ShardChanges};
use crate::api::{Code, Reply};
use crate::rows::{KeySpace, ShardPrefix};
use crate::state_machine::ShardKv;

/// The largest backlog, over all shards of a query, that is fetched by point reads. Recent events are in the
/// engine's write cache, which a scan would first write back to RocksDB.
const POINT_READ_BACKLOG_MAX: u64 = 4096;
/// What a query may examine by point reads, for which apply waits.
const POINT_READ_BUDGET: Budget = Budget { events: 512, bytes: 1024 * 1024, result_bytes: 0 };
/// What a query may examine by scans.
const SCAN_BUDGET: Budget = Budget { events: 16 * 1024, bytes: 4 * 1024 * 1024, result_bytes: 0 };

/// What a query may still examine and return. It ends when any of these is 0.
struct Budget {
    events: usize,
    bytes: usize,
    result_bytes: usize,
}

impl Budget {
    fn is_spent(&self) -> bool {
        self.events == 0 || self.bytes == 0 || self.result_bytes == 0
    }
}

impl ShardKv {
    /// Returns whether the positions of `query` are so recent that it needs only point reads.
    pub(crate) fn is_near_feed_heads(&self, query: &ChangesQuery) -> bool {
        let backlogs = query.positions.iter().map(|position| self.backlog(position));
        backlogs.fold(0, u64::saturating_add) <= POINT_READ_BACKLOG_MAX
    }

    fn backlog(&self, position: &FeedPosition) -> u64 {
        match (self.shards.get(ShardId(position.shard)), position.after) {
            (Some(state), Some(after)) if after >= state.compacted() => state.counter.saturating_sub(after),
            _ => 0,
        }
    }

    pub(crate) fn changes(
        &self,
        rows: &dyn Reader,
        query: &ChangesQuery,
    ) -> Result<Vec<ShardChanges>, EngineError> {
        let use_point_reads = self.is_near_feed_heads(query);
        let limits = if use_point_reads { POINT_READ_BUDGET } else { SCAN_BUDGET };
        let mut budget = Budget { result_bytes: query.bytes_max.max(1), ..limits };
        let mut all: Vec<_> = query.positions.iter().map(|position| self.locate_position(position)).collect();
        // The shortest backlog goes first, so that a busy shard does not delay the events of a quiet one.
        let mut behind: Vec<_> = all.iter_mut().filter(|changes| changes.through < changes.latest).collect();
        behind.sort_by_key(|changes| changes.latest - changes.through);
        for changes in behind {
            if budget.is_spent() {
                break;
            }
            let shard = ShardId(changes.shard);
            let prefix = self.state(shard).prefix(shard);
            let positions = changes.through..changes.latest;
            examine(read_events(rows, prefix, positions, use_point_reads), query, &mut budget, changes)?;
            if mutants::is_injected(Mutant::ThroughSkipsEvents) {
                changes.through = changes.latest;
            }
        }
        Ok(all)
    }

    // Returns the result for a shard before any event is examined.
    fn locate_position(&self, position: &FeedPosition) -> ShardChanges {
        let FeedPosition { shard, after } = *position;
        match self.check_position(ShardId(shard), after) {
            Ok(latest) => {
                ShardChanges { shard, through: after.unwrap_or(latest), latest, ..Default::default() }
            }
            Err(refusal) => ShardChanges { shard, refusal: Some(refusal), ..Default::default() },
        }
    }

    // Returns the shard's write counter if its feed has every event after `after`.
    fn check_position(&self, shard: ShardId, after: Option<u64>) -> Result<u64, Reply> {
        if let Some(refusal) = self.refuse_unless_readable(shard) {
            return Err(refusal);
        }
        let state = self.state(shard);
        let counter = state.counter;
        let compacted = state.compacted();
        let refusal = match after {
            None if !state.has_watchers() => Reply::refused(
                Code::NotReady,
                format!("the change feed of shard {shard} has not started; retry"),
            ),
            Some(after) if after > counter => {
                let message = format!(
                    "position {after} is ahead of shard {shard}, which is at version {counter}; use a cursor \
                     that a watch of this cluster returned"
                );
                Reply::refused(Code::Invalid, message)
            }
            Some(after) if after < compacted || !state.has_watchers() => {
                let message = format!(
                    "shard {shard} retains events only after version {compacted}, and the watcher is at \
                     {after}; list the keys again, or raise watch-keep and watch-keep-bytes"
                );
                Reply { version: compacted, ..Reply::refused(Code::Compacted, message) }
            }
            _ => return Ok(counter),
        };
        Err(self.served_reply(shard, refusal))
    }
}

// Adds the events that `query` asks for to `changes`, until they or the budget run out.
fn examine(
    events: impl Iterator<Item = Result<Event, EngineError>>,
    query: &ChangesQuery,
    budget: &mut Budget,
    changes: &mut ShardChanges,
) -> Result<(), EngineError> {
    for event in events {
        let mut event = event?;
        changes.through = event.version;
        budget.events -= 1;
        budget.bytes = budget.bytes.saturating_sub(event.size());
        let is_in_range = event.key >= query.start
            && (query.end.is_empty() || event.key < query.end)
            && !query.shared.as_ref().is_some_and(|shared| shared.skips(&event.key));
        if is_in_range && event.kind() != EventKind::Skipped && !is_reserved(&event.key) {
            event.rows = Vec::new();
            if query.keys_only || event.value_type().is_collection() {
                // The key is copied, because it shares its memory with the value.
                event.key = Bytes::copy_from_slice(&event.key);
                event.value = Bytes::new();
            }
            budget.result_bytes = budget.result_bytes.saturating_sub(event.size());
            changes.events.push(event);
        }
        if budget.is_spent() {
            break;
        }
    }
    Ok(())
}

/// Returns the events after version `positions.start`, up to and including version `positions.end`. The feed
/// must retain them all, so a missing row is a corruption error.
pub(crate) fn read_events(
    rows: &dyn Reader,
    prefix: ShardPrefix,
    positions: Range<u64>,
    use_point_reads: bool,
) -> impl Iterator<Item = Result<Event, EngineError>> {
    let mut scan = (!use_point_reads && !positions.is_empty())
        .then(|| rows.scan(&key_after(prefix, positions.start), &prefix.key_space_end(KeySpace::Event)));
    positions.map(move |previous| {
        let stored = match &mut scan {
            Some(scan) => scan.next().transpose()?.map(|(_, value)| value),
            None => rows.get(&key_after(prefix, previous))?,
        };
        let shard = prefix.shard;
        let version = previous + 1;
        let event = stored.map(Event::decode_from).transpose()?.filter(|event| event.version == version);
        event.ok_or_else(|| EngineError::corrupt(format!("event {version} of shard {shard} is missing")))
    })
}
