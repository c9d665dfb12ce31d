//! The [`ScanSummary`] of a page, with which a client validates its reads of several groups, and counts.
//!
//! `client/src/scan/validation.rs` explains the protocol. A count reads each shard on its own, because it
//! needs no order, and takes that of a whole database from the shard's statistics where it can. If a range
//! has most keys of its database, it reads the others and subtracts them.

use std::ops::ControlFlow;

use bytes::Bytes;
use flotilla_types::keys::{database_prefix, range_end, split_database};
use flotilla_types::{EngineError, Reader, ShardId};

use super::merge::RowBuffer;
use crate::api::{
    KeyCount, ListedShards, LockMode, QueryResult, ScanOutput, ScanPage, ScanQuery, ScanSummary,
    ShardVersions,
};
use crate::expiry::Visibility;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace, ShardPrefix};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::DataRow;

/// The number of rows, and the size of their values, after which a count gives up, so that it does not delay
/// the group's other scans. The client then scans the range page by page.
const COUNT_ROWS_MAX: usize = 500_000;
const COUNT_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The fewest keys of a shard for which reading those outside a range is worth its second seek.
const SUBTRACTED_KEYS_MIN: u64 = 16;

/// The progress of a count.
#[derive(Default)]
struct Tally {
    summary: ScanSummary,
    read_rows: usize,
    read_bytes: usize,
    needs_tick: Vec<ShardId>,
    /// The result that takes the place of the count.
    held: Option<QueryResult>,
    buffer: RowBuffer,
    /// Whether the range had most of the keys of the previous shard. Hashing makes the shards alike.
    has_most_keys: bool,
    /// What has been read outside the range. It has limits of its own, so that it fails no count.
    outside_rows: usize,
    outside_bytes: usize,
}

impl ShardKv {
    /// Like [`Self::visibility`], but a key that outlives the scan's `as_of_ms` exists.
    pub(super) fn visibility_in_scan(
        &self,
        query: &ScanQuery,
        state: &ShardState,
        key: &[u8],
        row: &DataRow,
        now_ms: u64,
    ) -> Visibility {
        let time_ms = state.to_replicated_ms(query.validation.map_or(0, |it| it.as_of_ms));
        if time_ms != 0 && !row.is_expired(time_ms) {
            return Visibility::Live { time_ms };
        }
        self.visibility(state, key, row, now_ms, None)
    }

    /// Adds the versions of the shards that `page` covers to its summary.
    pub(super) fn summarize(&self, query: &ScanQuery, now_ms: u64, page: &mut ScanPage) {
        let summary = page.summary.get_or_insert_default();
        page.rows.iter().for_each(|row| lower_next_deadline(summary, row.expires_at_ms));
        summary.is_locked = self.first_lock(query, &page.omitted_shards).is_some();
        let listed = query.validation.unwrap_or_default().listed();
        let is_cut_short = page.next.is_some() && page.rows.len() == query.rows_limit();
        let is_whole = page.next.is_none() && page.omitted_shards.is_empty();
        let is_of_one_instant = is_whole && !summary.is_locked && summary.next_deadline_ms == 0;
        if listed == ListedShards::IfNeeded && (is_cut_short || is_of_one_instant) {
            return;
        }
        for &shard in query.shards.iter().filter(|shard| page.omitted_shards.binary_search(shard).is_err()) {
            let state = self.state(shard);
            if listed != ListedShards::All && state.counter == 0 && !state.has_rows() {
                continue;
            }
            // An intent writes the versions that it has reserved, which are below the counter.
            let is_locked = summary.is_locked && self.first_lock_in(shard, query, &query.start).is_some();
            let removed_ms = state.removed_deadlines_ms.iter().copied().max().unwrap_or(0);
            summary.shards.push(ShardVersions {
                shard: shard.get(),
                key_set: state.key_set_version(&query.covering_prefix),
                written: if is_locked { 0 } else { state.counter },
                removed: state.removals.iter().map(|removal| removal.version).fold(state.removed, u64::max),
                removed_deadline_ms: removed_ms.saturating_sub(state.clock.offset_ms),
                time_ms: state.unix_time_ms().max(self.read_time_ms(now_ms)),
            });
        }
    }

    /// Counts the keys of the range. For [`ScanOutput::Versions`], it only looks for locks.
    pub(super) fn count(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        now_ms: u64,
        mut page: ScanPage,
    ) -> Result<QueryResult, EngineError> {
        let validation = query.validation.unwrap_or_default();
        let shards = self.covered_shards(query, &mut page);
        page.read_shards.clone_from(&shards);
        let lock = self.first_lock(query, &page.omitted_shards);
        if let (Some((_, shard, intent)), LockMode::Wait) = (lock, query.locks) {
            return Ok(QueryResult::Locked(intent.conflict(shard)));
        }
        // Unlike a get, a count cannot precede a later intent, because it sees writes that may follow it.
        if lock.is_some() || validation.output() == ScanOutput::Versions {
            return Ok(QueryResult::Page(page));
        }

        let statistics = self.statistics(query, &shards);
        let exact_max = match (statistics, validation.exact_count_max) {
            (Some(_), max @ 1..) => u64::from(max),
            _ => u64::MAX,
        };
        let stored = |mut page: ScanPage| {
            let count = statistics.unwrap_or_default().keys;
            page.summary = Some(ScanSummary { count, ..ScanSummary::default() });
            Ok(QueryResult::Page(page))
        };
        if statistics.is_some_and(|it| it.expiring == 0 || it.keys.saturating_sub(it.expiring) > exact_max) {
            return stored(page);
        }
        // A long count that found a due key at its end would have to start again, when its hold is over.
        let due_ms = validation.as_of_ms.min(self.read_time_ms(now_ms));
        let due: Vec<ShardId> =
            shards.iter().copied().filter(|it| self.state(*it).may_need_tick(due_ms)).collect();
        if !due.is_empty() {
            return Ok(QueryResult::NeedsTick(due));
        }

        let mut tally = Tally::default();
        for shard in shards {
            self.count_shard(rows, query, shard, now_ms, exact_max, &mut tally)?;
            if let Some(held) = tally.held {
                return Ok(held);
            }
            if tally.summary.count > exact_max {
                return stored(page);
            }
            if tally.summary.is_too_large {
                page.summary = Some(ScanSummary { is_too_large: true, ..ScanSummary::default() });
                return Ok(QueryResult::Page(page));
            }
        }
        if !tally.needs_tick.is_empty() {
            return Ok(QueryResult::NeedsTick(tally.needs_tick));
        }
        page.summary = Some(tally.summary);
        Ok(QueryResult::Page(page))
    }

    /// Returns the number of rows that `shards` store, if the range is a whole database.
    fn statistics(&self, query: &ScanQuery, shards: &[ShardId]) -> Option<KeyCount> {
        let (database, _) = split_database(&query.start)?;
        if query.start != database_prefix(database) || query.end != range_end(&query.start, &Bytes::new()) {
            return None;
        }
        let mut total = KeyCount::default();
        for count in shards.iter().filter_map(|it| self.state(*it).databases.counts().nth(database.into())) {
            total.keys += count.keys;
            total.expiring += count.expiring;
        }
        Some(total)
    }

    /// Adds the keys of `shard` to `tally`, until that has more than `count_max` or is too large.
    fn count_shard(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        shard: ShardId,
        now_ms: u64,
        count_max: u64,
        tally: &mut Tally,
    ) -> Result<(), EngineError> {
        let state = self.state(shard);
        if query.start >= query.end {
            return Ok(());
        }
        let [start, end] =
            [&query.start, &query.end].map(|it| state.prefix(shard).key(KeySpace::Data, &[it]));
        let has_ttls = state.databases.counts().any(|count| count.expiring > 0);
        let database = split_database(&query.start).map_or(0, |(database, _)| database);
        let stored = state.databases.counts().nth(database.into()).map_or(0, |count| count.keys);
        if !has_ttls
            && tally.has_most_keys
            && stored >= SUBTRACTED_KEYS_MIN
            && let Some(outside) =
                count_outside(rows, query, state.prefix(shard), database, stored / 2, tally)?
        {
            tally.summary.count += stored - outside;
            return Ok(());
        }
        let count_before = tally.summary.count;
        let mut result = Ok(());
        rows.scan_with(&start, &end, &mut |key, value| {
            if tally.read_rows >= COUNT_ROWS_MAX || tally.read_bytes >= COUNT_BYTES_MAX {
                tally.summary.is_too_large = true;
                return ControlFlow::Break(());
            }
            tally.read_rows += 1;
            tally.read_bytes += value.len();
            if !has_ttls {
                tally.summary.count += 1;
                let is_done = tally.summary.count > count_max;
                return if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            }
            let key = &key[KEY_SPACE_PREFIX_BYTES..];
            let row = match tally.buffer.header(value) {
                Ok(row) => row,
                Err(error) => {
                    result = Err(error);
                    return ControlFlow::Break(());
                }
            };
            match self.visibility_in_scan(query, state, key, &row, now_ms) {
                Visibility::Live { .. } => {
                    tally.summary.count += 1;
                    let deadline_ms = row.expires_at_ms.saturating_sub(state.clock.offset_ms);
                    lower_next_deadline(&mut tally.summary, deadline_ms);
                }
                Visibility::NeedsTick if tally.needs_tick.last() != Some(&shard) => {
                    tally.needs_tick.push(shard)
                }
                Visibility::NeedsTick | Visibility::Expired => {}
                Visibility::Held { holder } => {
                    tally.held = Some(QueryResult::Held { key: Bytes::copy_from_slice(key), holder });
                }
            }
            let is_done = tally.held.is_some() || tally.summary.count > count_max;
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        tally.has_most_keys = tally.summary.count - count_before > stored / 2;
        result
    }
}

/// Returns the number of a shard's rows in `database` that are not in the range, unless it exceeds `rows_max`
/// or the count has read too many such rows.
fn count_outside(
    rows: &dyn Reader,
    query: &ScanQuery,
    prefix: ShardPrefix,
    database: u8,
    rows_max: u64,
    tally: &mut Tally,
) -> Result<Option<u64>, EngineError> {
    let first = database_prefix(database);
    let last = range_end(&first, &Bytes::new());
    let mut count = 0;
    for bounds in [[&first, &query.start], [&query.end, &last]] {
        let [start, end] = bounds.map(|bound| prefix.key(KeySpace::Data, &[bound]));
        let mut is_too_many = false;
        rows.scan_with(&start, &end, &mut |_, value| {
            count += 1;
            tally.outside_rows += 1;
            tally.outside_bytes += value.len();
            is_too_many = count > rows_max
                || tally.outside_rows > COUNT_ROWS_MAX
                || tally.outside_bytes > COUNT_BYTES_MAX;
            if is_too_many { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_too_many {
            return Ok(None);
        }
    }
    Ok(Some(count))
}

impl ShardState {
    /// Returns whether a key may be due at the Unix time `at_ms`.
    fn may_need_tick(&self, at_ms: u64) -> bool {
        let at_ms = self.to_replicated_ms(at_ms);
        self.time_ms < at_ms && (1..=at_ms).contains(&self.next_expiry_ms)
    }
}

fn lower_next_deadline(summary: &mut ScanSummary, deadline_ms: u64) {
    if deadline_ms != 0 && !(1..deadline_ms).contains(&summary.next_deadline_ms) {
        summary.next_deadline_ms = deadline_ms;
    }
}
