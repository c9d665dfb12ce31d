//! Scans: one page of the keys of several shards, merged in key order.
//!
//! Each shard's keys are a separate range of the engine. The merge reads a short run of rows from every shard
//! into one heap, and takes the smallest row until the page is full. When it takes the last row of a run, it
//! reads a run of twice the size from that shard. A page of `n` rows from `s` shards therefore costs about
//! `s` seeks and `n + 2s` rows.
//!
//! A page covers the first of the requested shards, or the scan is refused. It *omits* any other shard that
//! the group does not serve, and those for which it has no capacity. The client asks for them again.
//!
//! A page ends before the first key that a transaction has locked exclusively, which may not have a row yet.
//! The page that starts at such a key waits for the lock, as a get does.
//!
//! A scan ends with the database in which it starts, so it never reaches the pages of collections.
//!
//! [`summary`] adds what a client needs to read a range of several groups at one instant, and counts keys.

mod summary;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::ControlFlow;

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{has_prefix, range_end};
use flotilla_types::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{EngineError, Reader, ShardId};

use crate::api::txn::Intent;
use crate::api::{Code, QueryResult, Reply, ScanOutput, ScanPage, ScanQuery, ScanRow, ShardPhase};
use crate::expiry::Visibility;
use crate::read::must_wait;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace, ShardPrefix};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::{DataRow, or_corrupt};
use crate::write_batch::read_data;

/// The maximum number of expired rows that one page skips. It bounds the cost of a page.
const SKIPPED_ROWS_MAX: usize = 4 * SCAN_ROWS_MAX;
/// The size of the rows taken at which a page ends, including the expired rows and the values that a scan of
/// keys does not return. It also ends when the rows that wait in the heap reach this size.
const READ_BYTES_MAX: usize = 8 * SCAN_BYTES_MAX;
/// The maximum number of shards that one page covers.
const PAGE_SHARDS_MAX: usize = 1024;
/// The size of the first runs at which a page omits the remaining shards. Without this limit, a page that has
/// capacity for one large value would read one from every shard.
const FIRST_RUNS_BYTES_MAX: usize = 2 * SCAN_BYTES_MAX;
/// The maximum number of prefixes of a key set. No user has more grants.
const KEY_SET_PREFIXES_MAX: usize = 1024;

impl ShardKv {
    pub(crate) fn scan(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        if let Some(refusal) = self.refuse_scan(query) {
            return Ok(QueryResult::Reply(refusal));
        }
        let first = query.shards[0];
        let config = self.served_reply(first, Reply::ok()).config;
        let version = self.state(first).counter;
        let page = ScanPage { config, version, ..ScanPage::default() };
        if !query.key_set_prefixes.is_empty() {
            return Ok(self.scan_key_sets(query, page));
        }
        let query = &ScanQuery { end: range_end(&query.start, &query.end), ..query.clone() };
        let mut result = match query.validation.unwrap_or_default().output() {
            ScanOutput::Rows => self.scan_rows(rows, query, now_ms, page)?,
            ScanOutput::Versions | ScanOutput::Count => self.count(rows, query, now_ms, page)?,
        };
        if let (QueryResult::Page(page), Some(_)) = (&mut result, query.validation) {
            self.summarize(query, now_ms, page);
        }
        Ok(result)
    }

    fn scan_rows(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        now_ms: u64,
        mut page: ScanPage,
    ) -> Result<QueryResult, EngineError> {
        let rows_max = if query.rows_max == 0 { SCAN_ROWS_MAX } else { query.rows_max.min(SCAN_ROWS_MAX) };
        let mut merge = Merge::new(rows, query, rows_max);
        for &shard in &query.shards {
            let has_capacity =
                merge.shards.len() < PAGE_SHARDS_MAX && merge.heap_bytes < FIRST_RUNS_BYTES_MAX;
            if !has_capacity || self.refuse_scan_of(shard, query).is_some() {
                page.omitted_shards.push(shard);
            } else if self.state(shard).has_rows() {
                for (database, count) in self.state(shard).databases.counts().enumerate() {
                    page.databases |= u32::from(count.keys > 0) << database;
                }
                merge.add_shard(
                    self.state(shard).prefix(shard),
                    self.served_reply(shard, Reply::ok()).config,
                )?;
            }
        }

        let lock = self.first_lock(query, &page.omitted_shards);
        if let Some((_, shard, intent)) = lock.filter(|(key, ..)| **key == query.start) {
            return self.scan_locked_key(rows, query, shard, intent, page);
        }
        let locked_key = lock.map(|(key, ..)| key);

        let mut bytes = 0;
        let mut taken_bytes = 0;
        let mut skipped = 0;
        let mut needs_tick = BTreeSet::new();
        while let Some(found) = merge.pop_before(locked_key)? {
            let MergedShard { prefix, config, .. } = merge.shards[found.shard_index];
            let state = self.state(prefix.shard);
            let row = or_corrupt(DataRow::decode(&found.value.into()), "data")?;
            match self.visibility_in_scan(query, state, &found.key, &row, now_ms) {
                Visibility::Expired => skipped += 1,
                // The page goes on as it will after the tick, so that one round of ticks is enough.
                Visibility::NeedsTick => {
                    needs_tick.insert(prefix.shard);
                    skipped += 1;
                }
                Visibility::Held { holder } => {
                    return Ok(QueryResult::Held { key: found.key.into(), holder });
                }
                Visibility::Live { .. } => {
                    bytes += found.key.len() + row.value.len();
                    page.rows.push(scan_row(found.key.into(), row, state, config));
                }
            }
            taken_bytes += found.stored_bytes;
            if page.rows.len() >= rows_max
                || bytes >= SCAN_BYTES_MAX
                || taken_bytes.max(merge.heap_bytes) >= READ_BYTES_MAX
                || skipped >= SKIPPED_ROWS_MAX
            {
                break;
            }
        }
        if !needs_tick.is_empty() {
            return Ok(QueryResult::NeedsTick(needs_tick.into_iter().collect()));
        }
        let next_row = merge.heap.pop().map(|Reverse(next)| Bytes::from(next.key));
        page.next = next_row.into_iter().chain(locked_key.cloned()).min();
        Ok(QueryResult::Page(page))
    }

    fn scan_key_sets(&self, query: &ScanQuery, mut page: ScanPage) -> QueryResult {
        let prefixes = &query.key_set_prefixes;
        let are_valid = prefixes.len() <= KEY_SET_PREFIXES_MAX
            && prefixes.is_sorted_by(|previous, next| previous < next && !has_prefix(next, previous));
        // Permissions are checked for the range, and a key set tells of all keys.
        if !are_valid || !query.start.is_empty() || !query.end.is_empty() {
            let message = format!(
                "a scan of key sets takes no range or cursor, and at most {KEY_SET_PREFIXES_MAX} ascending \
                 prefixes of which none starts with another"
            );
            return QueryResult::Reply(self.with_gid(Reply::refused(Code::Invalid, message)));
        }
        for &shard in &query.shards {
            if self.refuse_scan_of(shard, query).is_some() {
                page.omitted_shards.push(shard);
                continue;
            }
            page.key_sets.push(self.key_set(shard, prefixes));
        }
        QueryResult::Page(page)
    }

    // Returns the first exclusively locked key in the range and the shards that the page covers.
    fn first_lock(&self, query: &ScanQuery, omitted: &[ShardId]) -> Option<(&Bytes, ShardId, &Intent)> {
        let is_covered = |shard: &&ShardId| {
            query.shards.binary_search(shard).is_ok() && omitted.binary_search(shard).is_err()
        };
        let locks = self.open_txns.keys().filter(is_covered).filter_map(|&shard| {
            let (key, intent) = self.locks_for_read(shard, query.locks)?.first_exclusive(&query.start)?;
            Some((key, shard, intent))
        });
        locks.min_by_key(|(key, ..)| *key).filter(|(key, ..)| **key < query.end)
    }

    // Completes a page whose first key is locked. It covers that key alone, which is read at an earlier
    // moment than other keys would be.
    fn scan_locked_key(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        shard: ShardId,
        intent: &Intent,
        mut page: ScanPage,
    ) -> Result<QueryResult, EngineError> {
        if must_wait(intent, query.locks) {
            return Ok(QueryResult::Locked(intent.conflict(shard)));
        }
        let state = self.state(shard);
        let key = &query.start;
        let stored = read_data(rows, &state.prefix(shard).key(KeySpace::Data, &[key]))?;
        if let Some(mut row) = stored
            && let Visibility::Live { .. } = self.visibility(state, key, &row, 0, Some(intent))
        {
            if query.keys_only {
                row.value = Bytes::new();
            }
            page.rows.push(scan_row(key.clone(), row, state, self.served_reply(shard, Reply::ok()).config));
        }
        // The smallest valid key after `key`. It is empty if there is none.
        let next = if key.len() < KEY_BYTES_MAX { [&key[..], &[0]].concat() } else { prefix_end(key) };
        let is_in_range = !next.is_empty() && next[..] < query.end[..];
        page.next = is_in_range.then(|| next.into());
        Ok(QueryResult::Page(page))
    }

    fn refuse_scan(&self, query: &ScanQuery) -> Option<Reply> {
        let is_ascending = query.shards.is_sorted_by(|previous, next| previous < next);
        let (Some(first), Some(last), true) = (query.shards.first(), query.shards.last(), is_ascending)
        else {
            let message = "a scan must list at least one shard, in ascending order and without duplicates";
            return Some(self.with_gid(Reply::refused(Code::Invalid, message)));
        };
        // A shard that does not exist is an error, and must not be omitted.
        let exists = self.shards.get(*last).is_some();
        self.refuse_scan_of(if exists { *first } else { *last }, query)
    }

    fn refuse_scan_of(&self, shard: ShardId, query: &ScanQuery) -> Option<Reply> {
        // A sealed shard keeps all its rows until the target has them and asks for their deletion.
        let reads_sealed = query.include_sealed && self.phase(shard) == ShardPhase::Sealed;
        if reads_sealed { None } else { self.refuse_unless_readable(shard) }
    }
}

fn scan_row(key: Bytes, row: DataRow, state: &ShardState, config: u64) -> ScanRow {
    // Clients see Unix time, which differs from replicated time after a clock reset.
    let expires_at_ms = row.expires_at_ms.saturating_sub(state.clock.offset_ms);
    let value = if row.value_type.is_collection() { Bytes::new() } else { row.value };
    let value_type = row.value_type.into();
    ScanRow { key, value, value_type, version: row.version, expires_at_ms, omitted_bytes: 0, config }
}

/// A k-way merge of the data rows of shards. The heap always holds the next row of every shard that has one.
struct Merge<'a> {
    rows: &'a dyn Reader,
    query: &'a ScanQuery,
    first_run: RunSize,
    shards: Vec<MergedShard>,
    heap: BinaryHeap<Reverse<FoundRow>>,
    /// The sum of `stored_bytes` over the heap.
    heap_bytes: usize,
}

#[derive(Clone, Copy)]
struct MergedShard {
    prefix: ShardPrefix,
    /// The latest config in which this group owned the shard.
    config: u64,
    next_run: RunSize,
}

/// The limits at which a run ends. A run has at least one row.
#[derive(Clone, Copy)]
struct RunSize {
    rows: usize,
    bytes: usize,
}

/// A row in the heap, which is ordered by `key`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FoundRow {
    /// The client's key.
    key: Vec<u8>,
    /// The encoded [`DataRow`]. In a scan of keys, only its header.
    value: Vec<u8>,
    stored_bytes: usize,
    shard_index: usize,
    /// Whether the shard may have rows after this one that are not in the heap.
    ends_run: bool,
}

impl<'a> Merge<'a> {
    fn new(rows: &'a dyn Reader, query: &'a ScanQuery, rows_max: usize) -> Self {
        let shards = query.shards.len().min(PAGE_SHARDS_MAX);
        // A seek costs as much as several rows, so a run exceeds the shard's expected share of the page by a
        // standard deviation. One more row shows where the shard continues.
        let share = rows_max / shards;
        let run_rows = (share + share.isqrt() + 1).min(rows_max) + 1;
        let first_run = RunSize { rows: run_rows, bytes: SCAN_BYTES_MAX / shards };
        Self {
            rows,
            query,
            first_run,
            shards: Vec::with_capacity(shards),
            heap: BinaryHeap::new(),
            heap_bytes: 0,
        }
    }

    fn add_shard(&mut self, prefix: ShardPrefix, config: u64) -> Result<(), EngineError> {
        self.shards.push(MergedShard { prefix, config, next_run: self.first_run });
        self.read_run(self.shards.len() - 1, &prefix.key(KeySpace::Data, &[&self.query.start]))
    }

    /// Removes the row with the smallest key, unless that key is at or after `end`.
    fn pop_before(&mut self, end: Option<&Bytes>) -> Result<Option<FoundRow>, EngineError> {
        if self.heap.peek().zip(end).is_some_and(|(Reverse(row), end)| row.key[..] >= end[..]) {
            return Ok(None);
        }
        let Some(Reverse(row)) = self.heap.pop() else { return Ok(None) };
        self.heap_bytes -= row.stored_bytes;
        if row.ends_run {
            let successor = self.shards[row.shard_index].prefix.key(KeySpace::Data, &[&row.key, &[0]]);
            self.read_run(row.shard_index, &successor)?;
        }
        Ok(Some(row))
    }

    /// Adds a shard's next run to the heap. `start` is an engine key.
    fn read_run(&mut self, shard_index: usize, start: &[u8]) -> Result<(), EngineError> {
        let MergedShard { prefix, next_run: mut left, .. } = self.shards[shard_index];
        self.shards[shard_index].next_run =
            RunSize { rows: (2 * left.rows).min(SCAN_ROWS_MAX), bytes: (2 * left.bytes).min(SCAN_BYTES_MAX) };
        let end = prefix.key(KeySpace::Data, &[&self.query.end]);
        let value_bytes_max = if self.query.keys_only { DataRow::HEADER_BYTES } else { usize::MAX };
        self.rows.scan_with(start, &end, &mut |key, value| {
            let key = key[KEY_SPACE_PREFIX_BYTES..].to_vec();
            let stored_bytes = key.len() + value.len();
            left = RunSize { rows: left.rows - 1, bytes: left.bytes.saturating_sub(stored_bytes) };
            let ends_run = left.rows == 0 || left.bytes == 0;
            let value = value[..value.len().min(value_bytes_max)].to_vec();
            self.heap_bytes += stored_bytes;
            self.heap.push(Reverse(FoundRow { key, value, stored_bytes, shard_index, ends_run }));
            if ends_run { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }
}
