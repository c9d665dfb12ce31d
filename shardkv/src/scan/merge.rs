//! [`Merge`]: a k-way merge of the data rows of shards.
//!
//! It reads a short *run* of rows from every shard, and keeps the first row of each run in a heap. When it
//! takes the last row of a run, it reads a run of twice the size from that shard. A page of `n` rows from `s`
//! shards therefore costs about `s` seeks and `n + 2s` rows.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use flotilla_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{EngineError, Reader, ShardId};

use crate::api::ScanQuery;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace, ShardPrefix};
use crate::values::{DataRow, or_corrupt};

/// The size of an allocation that small keys and values share, and the largest of those.
const CHUNK_BYTES: usize = 8 * 1024;
const SHARED_BYTES_MAX: usize = CHUNK_BYTES / 8;

/// Copies rows out of the engine without an allocation for each.
#[derive(Default)]
pub(super) struct RowBuffer(BytesMut);

impl RowBuffer {
    /// Decodes the encoded row `stored`, but leaves its value empty.
    pub(super) fn header(&mut self, stored: &[u8]) -> Result<DataRow, EngineError> {
        let header = self.copy(&stored[..stored.len().min(DataRow::HEADER_BYTES)]);
        or_corrupt(DataRow::decode_header(&header), "data")
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() > SHARED_BYTES_MAX {
            return Bytes::copy_from_slice(bytes);
        }
        if self.0.capacity() < bytes.len() {
            self.0 = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.0.extend_from_slice(bytes);
        self.0.split().freeze()
    }
}

pub(super) struct Merge<'a> {
    rows: &'a dyn Reader,
    pub(super) query: &'a ScanQuery,
    first_run: RunSize,
    shards: Vec<MergedShard>,
    /// The rows of all runs, one run after another.
    runs: Vec<RunRow>,
    /// The next key of every shard that has one, and its index in `runs`.
    heap: BinaryHeap<Reverse<(Bytes, usize)>>,
    buffered_bytes: usize,
    buffer: RowBuffer,
}

#[derive(Clone, Copy)]
struct MergedShard {
    prefix: ShardPrefix,
    config: u64,
    next_run: RunSize,
    /// The index in `runs` after its latest run.
    run_end: usize,
    /// Whether it may have rows after that run.
    has_more: bool,
}

/// The limits at which a run ends. A run has at least one row.
#[derive(Clone, Copy)]
struct RunSize {
    rows: usize,
    bytes: usize,
}

/// A row that has been read. Its key moves to the heap, and its value to the caller.
struct RunRow {
    key: Bytes,
    row: DataRow,
    stored_bytes: usize,
    shard_index: usize,
}

/// A row that has left the merge.
pub(super) struct FoundRow {
    pub(super) key: Bytes,
    /// Its value is empty in a scan of keys.
    pub(super) row: DataRow,
    pub(super) stored_bytes: usize,
    pub(super) shard: ShardId,
    /// The latest config in which this group owned the shard.
    pub(super) config: u64,
}

impl<'a> Merge<'a> {
    /// Returns a merge whose runs suit a page from `shards` shards.
    pub(super) fn new(rows: &'a dyn Reader, query: &'a ScanQuery, shards: usize) -> Self {
        let rows_max = query.rows_limit();
        // A seek costs as much as several rows, so a run exceeds the shard's expected share of the page by a
        // standard deviation. One more row shows where the shard continues.
        let share = rows_max / shards.max(1);
        let run_rows = (share + share.isqrt() + 1).min(rows_max) + 1;
        Self {
            rows,
            query,
            first_run: RunSize { rows: run_rows, bytes: SCAN_BYTES_MAX / shards.max(1) },
            shards: Vec::with_capacity(shards),
            runs: Vec::with_capacity(2 * shards),
            heap: BinaryHeap::with_capacity(shards),
            buffered_bytes: 0,
            buffer: RowBuffer::default(),
        }
    }

    /// Makes the shards that are added from now on read no more at first than a page of `rows` needs.
    pub(super) fn limit_first_runs(&mut self, rows: usize) {
        self.first_run.rows = self.first_run.rows.min(rows + 1);
    }

    /// Returns the stored size of the rows that have been read and not taken.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Adds the rows of a shard from the key `start` on.
    pub(super) fn add_shard(
        &mut self,
        prefix: ShardPrefix,
        config: u64,
        start: &[u8],
    ) -> Result<(), EngineError> {
        self.shards.push(MergedShard {
            prefix,
            config,
            next_run: self.first_run,
            run_end: 0,
            has_more: true,
        });
        self.read_run(self.shards.len() - 1, &prefix.key(KeySpace::Data, &[start]))
    }

    /// Returns the smallest key that has not been taken.
    pub(super) fn next_key(&self) -> Option<Bytes> {
        self.heap.peek().map(|Reverse((key, _))| key.clone())
    }

    /// Removes the row with the smallest key, unless that key is at or after `end`.
    pub(super) fn pop_before(&mut self, end: Option<&Bytes>) -> Result<Option<FoundRow>, EngineError> {
        if self.heap.peek().zip(end).is_some_and(|(Reverse((key, _)), end)| key >= end) {
            return Ok(None);
        }
        let Some(Reverse((key, index))) = self.heap.pop() else { return Ok(None) };
        let RunRow { ref mut row, stored_bytes, shard_index, .. } = self.runs[index];
        let row = DataRow { value: take(&mut row.value), ..*row };
        self.buffered_bytes -= stored_bytes;
        let MergedShard { prefix, config, run_end, has_more, .. } = self.shards[shard_index];
        if index + 1 < run_end {
            self.push_key(index + 1);
        } else if has_more {
            self.read_run(shard_index, &prefix.key(KeySpace::Data, &[&key, &[0]]))?;
        }
        Ok(Some(FoundRow { key, row, stored_bytes, shard: prefix.shard, config }))
    }

    fn push_key(&mut self, index: usize) {
        self.heap.push(Reverse((take(&mut self.runs[index].key), index)));
    }

    /// Reads a shard's next run. `start` is an engine key.
    fn read_run(&mut self, shard_index: usize, start: &[u8]) -> Result<(), EngineError> {
        let shard = &mut self.shards[shard_index];
        let mut left = shard.next_run;
        shard.next_run =
            RunSize { rows: (2 * left.rows).min(SCAN_ROWS_MAX), bytes: (2 * left.bytes).min(SCAN_BYTES_MAX) };
        shard.has_more = false;
        let end = shard.prefix.key(KeySpace::Data, &[&self.query.end]);
        let run_start = self.runs.len();
        let mut result = Ok(());
        self.rows.scan_with(start, &end, &mut |key, stored| {
            let mut row = match self.buffer.header(stored) {
                Ok(row) => row,
                Err(error) => {
                    result = Err(error);
                    return ControlFlow::Break(());
                }
            };
            if !self.query.keys_only {
                row.value = self.buffer.copy(&stored[DataRow::HEADER_BYTES..]);
            }
            let key = self.buffer.copy(&key[KEY_SPACE_PREFIX_BYTES..]);
            let stored_bytes = key.len() + stored.len();
            self.buffered_bytes += stored_bytes;
            self.runs.push(RunRow { key, row, stored_bytes, shard_index });
            left = RunSize { rows: left.rows - 1, bytes: left.bytes.saturating_sub(stored_bytes) };
            shard.has_more = left.rows == 0 || left.bytes == 0;
            if shard.has_more { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        shard.run_end = self.runs.len();
        if run_start < self.runs.len() {
            self.push_key(run_start);
        }
        result
    }
}
