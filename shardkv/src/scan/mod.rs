//! Scans: one page of the keys of several shards, merged in key order.
//!
//! Each shard's keys are a separate range of the engine, so a page takes a seek in every shard that is not
//! empty ([`merge`]). A scan *by shard* needs no order, and seeks only in the shards whose keys it returns.
//!
//! A page covers the first of the requested shards, or the scan is refused. It *omits* any other shard that
//! the group does not serve, and those for which it has no capacity. The client asks for them again.
//!
//! A page ends before the first key that a transaction has locked exclusively, which may not have a row yet.
//! The page that starts at such a key waits for the lock, as a get does.
//!
//! A scan ends with the database in which it starts, so it never reaches the pages of collections or the rows
//! of keyspaces. A node can scan their headers as if those were a database.
//!
//! [`summary`] adds what a client needs to read a range of several groups at one instant, and counts keys.

mod merge;
mod summary;

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{has_prefix, range_end};
use flotilla_types::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{EngineError, Reader, ShardId};

use self::merge::Merge;
use crate::api::txn::Intent;
use crate::api::{Code, QueryResult, Reply, ScanOutput, ScanPage, ScanQuery, ScanRow, ShardPhase, ValueType};
use crate::expiry::Visibility;
use crate::read::must_wait;
use crate::rows::KeySpace;
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::DataRow;
use crate::write_batch::read_data;

/// The maximum number of expired rows that one page skips. It bounds the cost of a page.
const SKIPPED_ROWS_MAX: usize = 4 * SCAN_ROWS_MAX;
/// The size of the rows taken at which a page ends, including the expired rows and the values that a scan of
/// keys does not return. It also ends when the rows that wait in the merge reach this size.
const READ_BYTES_MAX: usize = 8 * SCAN_BYTES_MAX;
/// The maximum number of shards that one page covers, apart from empty ones.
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
        if let Some(from) = &query.by_shard_from {
            return self.scan_by_shard(rows, query, from.max(&query.start), now_ms, page);
        }
        let mut result = match query.validation.unwrap_or_default().output() {
            ScanOutput::Rows => self.scan_merged(rows, query, now_ms, page)?,
            ScanOutput::Versions | ScanOutput::Count => self.count(rows, query, now_ms, page)?,
        };
        if let (QueryResult::Page(page), Some(_)) = (&mut result, query.validation) {
            self.summarize(query, now_ms, page);
        }
        Ok(result)
    }

    fn scan_merged(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        now_ms: u64,
        mut page: ScanPage,
    ) -> Result<QueryResult, EngineError> {
        let shards = self.covered_shards(query, &mut page);
        let mut merge = Merge::new(rows, query, shards.len().min(PAGE_SHARDS_MAX));
        for shard in shards {
            if page.read_shards.len() < PAGE_SHARDS_MAX && merge.buffered_bytes() < FIRST_RUNS_BYTES_MAX {
                self.add_to_merge(&mut merge, shard, &query.start, &mut page)?;
            } else {
                page.omitted_shards.push(shard);
            }
        }
        // This is two ascending runs, which a stable sort merges.
        page.omitted_shards.sort();

        let lock = self.first_lock(query, &page.omitted_shards);
        if let Some((_, shard, intent)) = lock.filter(|(key, ..)| **key == query.start) {
            return self.scan_locked_key(rows, query, shard, intent, page);
        }
        let locked_key = lock.map(|(key, ..)| key);
        let mut taken = Taken::default();
        if let Some(held) = self.take_rows(&mut merge, locked_key, now_ms, &mut page, &mut taken)? {
            return Ok(held);
        }
        page.next = merge.next_key().into_iter().chain(locked_key.cloned()).min();
        Ok(taken.into_result(page))
    }

    /// Reads one shard after another, the first one from the key `from` on. The page ends before a shard that
    /// the group does not serve, or that has a lock in the range.
    fn scan_by_shard(
        &self,
        rows: &dyn Reader,
        query: &ScanQuery,
        from: &Bytes,
        now_ms: u64,
        mut page: ScanPage,
    ) -> Result<QueryResult, EngineError> {
        let first = query.shards[0];
        if self.first_lock_in(first, query, from).is_some() {
            let second = query.shards.get(1).copied();
            let query = ScanQuery { shards: vec![first], start: from.clone(), ..query.clone() };
            let mut result = self.scan_merged(rows, &query, now_ms, page)?;
            if let QueryResult::Page(page) = &mut result {
                page.next_shard = if page.next.is_some() { Some(first) } else { second };
            }
            return Ok(result);
        }
        let mut merge = Merge::new(rows, query, 1);
        let mut taken = Taken::default();
        for &shard in &query.shards {
            if self.is_known_empty(shard, query) && !self.open_txns.contains_key(&shard) {
                continue;
            }
            let start = if shard == first { from } else { &query.start };
            if taken.fills(&page, query)
                || page.read_shards.len() == PAGE_SHARDS_MAX
                || self.refuse_scan_of(shard, query).is_some()
                || self.first_lock_in(shard, query, start).is_some()
            {
                page.next_shard = Some(shard);
                break;
            }
            if !self.state(shard).has_rows() {
                continue;
            }
            merge.limit_first_runs(query.rows_limit() - page.rows.len());
            self.add_to_merge(&mut merge, shard, start, &mut page)?;
            if let Some(held) = self.take_rows(&mut merge, None, now_ms, &mut page, &mut taken)? {
                return Ok(held);
            }
            page.next = merge.next_key();
            if page.next.is_some() {
                page.next_shard = Some(shard);
                break;
            }
        }
        Ok(taken.into_result(page))
    }

    /// Returns the requested shards that the group serves and that have rows. `page` omits those that it does
    /// not serve.
    fn covered_shards(&self, query: &ScanQuery, page: &mut ScanPage) -> Vec<ShardId> {
        let mut shards = Vec::new();
        for &shard in query.shards.iter().filter(|shard| !self.is_known_empty(**shard, query)) {
            if self.refuse_scan_of(shard, query).is_some() {
                page.omitted_shards.push(shard);
            } else if self.state(shard).has_rows() {
                shards.push(shard);
            }
        }
        shards
    }

    /// Returns true only if the scan may read `shard` and would find no row. It does not touch the shard's
    /// state, and relies on the check of the first shard for what concerns the whole group.
    fn is_known_empty(&self, shard: ShardId, query: &ScanQuery) -> bool {
        !query.include_sealed && self.shards.is_idle(shard)
    }

    fn add_to_merge(
        &self,
        merge: &mut Merge<'_>,
        shard: ShardId,
        start: &[u8],
        page: &mut ScanPage,
    ) -> Result<(), EngineError> {
        let state = self.state(shard);
        for (database, count) in state.databases.counts().enumerate() {
            page.databases |= u32::from(count.keys > 0) << database;
        }
        page.read_shards.push(shard);
        merge.add_shard(state.prefix(shard), self.served_reply(shard, Reply::ok()).config, start)
    }

    /// Moves the live rows before `end` to `page` until it is full. Returns a result if a key is held.
    fn take_rows(
        &self,
        merge: &mut Merge<'_>,
        end: Option<&Bytes>,
        now_ms: u64,
        page: &mut ScanPage,
        taken: &mut Taken,
    ) -> Result<Option<QueryResult>, EngineError> {
        let query = merge.query;
        while let Some(found) = merge.pop_before(end)? {
            let state = self.state(found.shard);
            match self.visibility_in_scan(query, state, &found.key, &found.row, now_ms) {
                Visibility::Expired => taken.skipped += 1,
                // The page goes on as it will after the tick, so that one round of ticks is enough.
                Visibility::NeedsTick => {
                    taken.needs_tick.insert(found.shard);
                    taken.skipped += 1;
                }
                Visibility::Held { holder } => return Ok(Some(QueryResult::Held { key: found.key, holder })),
                Visibility::Live { .. } => {
                    taken.returned_bytes += found.key.len() + found.row.value.len();
                    page.rows.push(scan_row(found.key, found.row, state, found.config));
                }
            }
            taken.stored_bytes += found.stored_bytes;
            if taken.fills(page, query) || merge.buffered_bytes() >= READ_BYTES_MAX {
                break;
            }
        }
        Ok(None)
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
            page.read_shards.extend(self.state(shard).has_rows().then_some(shard));
        }
        QueryResult::Page(page)
    }

    // Returns the first exclusively locked key in the range and the shards that the page covers.
    fn first_lock(&self, query: &ScanQuery, omitted: &[ShardId]) -> Option<(&Bytes, ShardId, &Intent)> {
        let is_covered = |shard: &&ShardId| {
            query.shards.binary_search(shard).is_ok() && omitted.binary_search(shard).is_err()
        };
        let locks = self.open_txns.keys().filter(is_covered).filter_map(|&shard| {
            let (key, intent) = self.first_lock_in(shard, query, &query.start)?;
            Some((key, shard, intent))
        });
        locks.min_by_key(|(key, ..)| *key)
    }

    // Returns the first exclusively locked key of `shard` between `start` and the end of the range.
    fn first_lock_in(&self, shard: ShardId, query: &ScanQuery, start: &Bytes) -> Option<(&Bytes, &Intent)> {
        self.locks_for_read(shard, query.locks)?.first_exclusive(start).filter(|(key, _)| **key < query.end)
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
    // Only a node can scan the headers of keyspaces.
    let is_readable = matches!(row.value_type, ValueType::String | ValueType::Keyspace);
    let value = if is_readable { row.value } else { Bytes::new() };
    let value_type = row.value_type.into();
    ScanRow { key, value, value_type, version: row.version, expires_at_ms, omitted_bytes: 0, config }
}

/// The rows that a page has taken from the merge.
#[derive(Default)]
struct Taken {
    returned_bytes: usize,
    stored_bytes: usize,
    skipped: usize,
    needs_tick: BTreeSet<ShardId>,
}

impl Taken {
    fn fills(&self, page: &ScanPage, query: &ScanQuery) -> bool {
        page.rows.len() >= query.rows_limit()
            || self.returned_bytes >= SCAN_BYTES_MAX
            || self.stored_bytes >= READ_BYTES_MAX
            || self.skipped >= SKIPPED_ROWS_MAX
    }

    fn into_result(self, page: ScanPage) -> QueryResult {
        if self.needs_tick.is_empty() {
            QueryResult::Page(page)
        } else {
            QueryResult::NeedsTick(self.needs_tick.into_iter().collect())
        }
    }
}
