//! Gets and scans. The caller is responsible for linearizability (ReadIndex); this module reads applied
//! state.

use bytes::Bytes;
use flotilla_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{EngineError, Reader, ShardId, shard_of_key};

use crate::api::{Code, QueryResult, Reply, ScanPage, ScanRow, ShardPhase};
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace};
use crate::shard_txn::read_data;
use crate::state_machine::ShardKv;
use crate::validate::check_key;
use crate::values::{DataRow, or_corrupt};

/// The maximum number of expired rows that one scan page skips. It bounds the cost of a page.
const SKIPPED_ROWS_MAX: usize = 4 * SCAN_ROWS_MAX;

/// The size of the rows read at which a page ends, including the expired rows and the values that a scan of
/// keys does not return.
const READ_BYTES_MAX: usize = 8 * SCAN_BYTES_MAX;

/// The range and page options of a `Query::Scan`.
pub(crate) struct ScanRange {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) rows_max: usize,
    pub(crate) keys_only: bool,
    pub(crate) include_sealed: bool,
}

/// Whether a read may return a data row.
enum Visibility {
    Live,
    Expired,
    /// The key has expired by the leader's clock, but not by the shard's replicated time. A `Tick` must
    /// commit before the read reports the expiry. Otherwise the key could reappear under a leader with a
    /// slower clock.
    NeedsTick,
}

fn visibility(row: &DataRow, time_ms: u64, now_ms: u64) -> Visibility {
    match (row.is_expired(time_ms), row.is_expired(now_ms)) {
        (true, _) => Visibility::Expired,
        (false, true) => Visibility::NeedsTick,
        (false, false) => Visibility::Live,
    }
}

impl ShardKv {
    pub(crate) fn get(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        key: &Bytes,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Ok(QueryResult::Reply(refusal));
        }
        if let Err(refusal) = self.check_key_shard(shard, key) {
            return Ok(QueryResult::Reply(self.with_gid(refusal)));
        }
        let state = self.state(shard);
        let now_ms = state.to_replicated_ms(self.read_time_ms(now_ms));
        let absent = Reply { code: Code::NoKey.into(), version: state.counter, ..Reply::default() };
        let row_key = state.prefix(shard).key(KeySpace::Data, &[key]);
        let row = if state.has_rows() { read_data(rows, &row_key)? } else { None };
        let reply = match row {
            None => absent,
            Some(row) => match visibility(&row, state.time_ms, now_ms) {
                Visibility::NeedsTick => return Ok(QueryResult::NeedsTick(shard)),
                Visibility::Expired => absent,
                Visibility::Live => row.read_at(state.time_ms.max(now_ms)),
            },
        };
        Ok(QueryResult::Reply(self.served_reply(shard, reply)))
    }

    // Returns the clock to check expiry against. A frozen group ignores the leader's clock, so no key
    // expires.
    fn read_time_ms(&self, now_ms: u64) -> u64 {
        if self.is_frozen() { 0 } else { now_ms }
    }

    fn check_key_shard(&self, shard: ShardId, key: &[u8]) -> Result<(), Reply> {
        check_key(key)?;
        let actual = shard_of_key(key, self.options.shards);
        if actual == shard {
            return Ok(());
        }
        Err(Reply::refused(Code::Invalid, format!("the key belongs to shard {actual}, not to shard {shard}")))
    }

    pub(crate) fn scan(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        range: &ScanRange,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        // A sealed shard keeps all its rows until the target has them and asks for their deletion.
        let reads_sealed = range.include_sealed && self.phase(shard) == ShardPhase::Sealed;
        if let Some(refusal) = self.refuse_unless_serving(shard).filter(|_| !reads_sealed) {
            return Ok(QueryResult::Reply(refusal));
        }
        let state = self.state(shard);
        let now_ms = state.to_replicated_ms(self.read_time_ms(now_ms));
        let prefix = state.prefix(shard);
        let start = prefix.key(KeySpace::Data, &[&range.start]);
        let end = if range.end.is_empty() {
            prefix.key_space_end(KeySpace::Data)
        } else {
            prefix.key(KeySpace::Data, &[&range.end])
        };
        let mut page = PageBuilder::new(range, self.served_reply(shard, Reply::ok()).config, state.counter);
        let found = state.has_rows().then(|| rows.scan(&start, &end));
        for row in found.into_iter().flatten() {
            let (key, value) = row?;
            let key = key.slice(KEY_SPACE_PREFIX_BYTES..);
            if page.is_full() {
                page.page.next = Some(key);
                break;
            }
            page.read_bytes += key.len() + value.len();
            let row = or_corrupt(DataRow::decode(&value), "data")?;
            match visibility(&row, state.time_ms, now_ms) {
                Visibility::NeedsTick => return Ok(QueryResult::NeedsTick(shard)),
                Visibility::Expired => page.skipped += 1,
                Visibility::Live => {
                    // Clients see Unix time, which differs from replicated time after a clock reset.
                    let expires_at_ms = row.expires_at_ms.saturating_sub(state.clock.offset_ms);
                    page.add(key, DataRow { expires_at_ms, ..row });
                }
            }
        }
        Ok(QueryResult::Page(page.page))
    }
}

struct PageBuilder {
    page: ScanPage,
    rows_max: usize,
    keys_only: bool,
    bytes: usize,
    read_bytes: usize,
    skipped: usize,
}

impl PageBuilder {
    fn new(range: &ScanRange, config: u64, version: u64) -> Self {
        let page = ScanPage { config, version, ..ScanPage::default() };
        let rows_max = if range.rows_max == 0 { SCAN_ROWS_MAX } else { range.rows_max.min(SCAN_ROWS_MAX) };
        Self { page, rows_max, keys_only: range.keys_only, bytes: 0, read_bytes: 0, skipped: 0 }
    }

    fn is_full(&self) -> bool {
        self.page.rows.len() >= self.rows_max
            || self.bytes >= SCAN_BYTES_MAX
            || self.read_bytes >= READ_BYTES_MAX
            || self.skipped >= SKIPPED_ROWS_MAX
    }

    fn add(&mut self, key: Bytes, row: DataRow) {
        let value = if self.keys_only { Bytes::new() } else { row.value };
        self.bytes += key.len() + value.len();
        let (version, expires_at_ms) = (row.version, row.expires_at_ms);
        self.page.rows.push(ScanRow { key, value, version, expires_at_ms, omitted_bytes: 0 });
    }
}
