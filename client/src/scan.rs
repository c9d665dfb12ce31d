//! Reading keys in order.
//!
//! Keys are spread over all shards by hash, so a scan reads every shard and merges: it holds the next few rows of each
//! and gives out the smallest. Each page of a shard is exact for its moment; pages of different moments may show
//! different states of the cluster, though never a key twice.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use flotilla_proto::kv_v1::{Consistency, ScanRequest, ScanResponse};
use flotilla_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{Bytes, ShardId};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use crate::call::{Request, call_with_retry};
use crate::client::Client;
use crate::context::ClientContext;
use crate::decision::{RetryDecision, classify_reply};
use crate::endpoint_error::EndpointError;
use crate::error::ClientError;
use crate::failover::rpc_to_leader;
use crate::retry::Target;
use crate::validate::validate_key;
use crate::values::VersionedValue;

/// How many shards are read at once.
const CONCURRENT_READS_MAX: usize = 32;
/// A shard is asked for at least so many rows at a time.
const SHARD_ROWS_MIN: usize = 16;
/// A page ends with the row that makes it so long: it has to come within one timeout, and to fit into memory.
const PAGE_BYTES: usize = 16 * SCAN_BYTES_MAX;

/// Which keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanRange {
    /// Every key.
    All,
    /// Keys that begin so.
    Prefix(Bytes),
    /// Keys from `start` on, up to but without `end`; an empty `end` is no end.
    Range {
        /// The first key.
        start: Bytes,
        /// The first key that is out.
        end: Bytes,
    },
}

/// How to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanOptions {
    /// How many rows a page has, 1 to 10000; fewer if they come to more than 16 MiB.
    pub page: usize,
    /// Leave the values out.
    pub keys_only: bool,
    /// End after so many rows; none: read everything.
    pub limit: Option<usize>,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self { page: 1000, keys_only: false, limit: None }
    }
}

/// A scan in progress. It holds a few rows of each shard: at most a page of about 1 MiB, or one row, for each of them.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    range: ScanRange,
    options: ScanOptions,
    /// How many rows may still be given out.
    remaining: usize,
    buffers: Vec<ShardBuffer>,
    /// The first row of each feed that has any.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The next page, as far as it has come. It stays here when a call fails or is given up.
    page: Vec<(Bytes, VersionedValue)>,
    page_bytes: usize,
}

/// One shard's rows.
#[derive(Debug)]
struct ShardBuffer {
    shard: ShardId,
    rows: VecDeque<(Bytes, VersionedValue)>,
    /// Where its next page starts; empty: at the beginning.
    cursor: Bytes,
    exhausted: bool,
}

impl Scan {
    pub(crate) fn new(client: Client, range: ScanRange, options: ScanOptions) -> Self {
        let shards = client.registry().shards;
        let buffer = |shard| ShardBuffer {
            shard: ShardId(shard),
            rows: VecDeque::new(),
            cursor: Bytes::new(),
            exhausted: false,
        };
        Self {
            client,
            range,
            options,
            remaining: options.limit.unwrap_or(usize::MAX),
            buffers: (0..shards).map(buffer).collect(),
            heads: BinaryHeap::new(),
            page: Vec::new(),
            page_bytes: 0,
        }
    }

    /// The next page: its keys follow those of the page before. None: there are no more. The client's timeout holds for
    /// each page; after an error, or when the call was dropped, the same page can be asked for again.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, VersionedValue)>>, ClientError> {
        self.validate()?;
        let deadline = self.client.deadline();
        while self.page_has_capacity() {
            if self.buffers.iter().any(ShardBuffer::needs_refill) {
                self.refill(deadline).await?;
            }
            if !self.merge() {
                break;
            }
        }
        let page = std::mem::take(&mut self.page);
        self.remaining -= page.len();
        self.page_bytes = 0;
        Ok((!page.is_empty()).then_some(page))
    }

    fn validate(&self) -> Result<(), ClientError> {
        if !(1..=SCAN_ROWS_MAX).contains(&self.options.page) {
            let page = self.options.page;
            return Err(ClientError::Invalid(format!(
                "the page is {page} rows: it must be 1 to {SCAN_ROWS_MAX}"
            )));
        }
        let bounds = match &self.range {
            ScanRange::All => [&Bytes::new(), &Bytes::new()].map(Bytes::clone),
            ScanRange::Prefix(prefix) => [prefix.clone(), Bytes::new()],
            ScanRange::Range { start, end } => [start.clone(), end.clone()],
        };
        bounds.iter().filter(|bound| !bound.is_empty()).try_for_each(|bound| validate_key(bound))
    }

    fn page_has_capacity(&self) -> bool {
        self.page.len() < self.options.page.min(self.remaining) && self.page_bytes < PAGE_BYTES
    }

    /// Moves rows into the page, smallest key first, until it is full or a shard must be read first; `false` at the end.
    fn merge(&mut self) -> bool {
        while self.page_has_capacity() {
            let Some(Reverse((_, index))) = self.heads.pop() else { return false };
            let buffer = &mut self.buffers[index];
            self.page_bytes += buffer.rows.front().map_or(0, row_bytes);
            self.page.extend(buffer.rows.pop_front());
            match buffer.rows.front() {
                Some((key, _)) => self.heads.push(Reverse((key.clone(), index))),
                None if buffer.exhausted => {}
                // Its next key may be the smallest of all.
                None => return true,
            }
        }
        true
    }

    /// Reads on in every shard that has run out, or is about to.
    async fn refill(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let rows =
            (self.options.page.min(self.remaining) * 2 / self.buffers.len().max(1)).max(SHARD_ROWS_MIN);
        let rows = rows.min(self.options.page);
        let is_low = |buffer: &ShardBuffer| {
            let is_short = || buffer.rows.iter().map(row_bytes).sum::<usize>() <= SCAN_BYTES_MAX / 4;
            !buffer.exhausted && buffer.rows.len() <= rows / 4 && is_short()
        };
        let due: Vec<usize> = (0..self.buffers.len()).filter(|index| is_low(&self.buffers[*index])).collect();
        let this = &*self;
        let pages = due.into_iter().map(|index| async move {
            let page = this.fetch_page(&this.buffers[index], rows, deadline).await?;
            Ok::<_, ClientError>((index, page))
        });
        // Nothing is taken over unless everything came, so that an error leaves the scan where it was.
        let pages: Vec<_> = stream::iter(pages).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await?;
        for (index, (rows, cursor)) in pages {
            self.store_page(index, rows, cursor);
        }
        Ok(())
    }

    fn store_page(&mut self, index: usize, rows: Vec<(Bytes, VersionedValue)>, cursor: Bytes) {
        let buffer = &mut self.buffers[index];
        if let (true, Some((key, _))) = (buffer.rows.is_empty(), rows.first()) {
            self.heads.push(Reverse((key.clone(), index)));
        }
        buffer.rows.extend(rows);
        buffer.exhausted = cursor.is_empty();
        buffer.cursor = cursor;
    }

    /// A shard's next rows and the cursor behind them; no rows only at the shard's end.
    async fn fetch_page(
        &self,
        buffer: &ShardBuffer,
        rows: usize,
        deadline: Instant,
    ) -> Result<(Vec<(Bytes, VersionedValue)>, Bytes), ClientError> {
        let limits = self.client.group_limits(buffer.shard);
        let _permit = self.client.acquire_call_permit(&limits, deadline).await?;
        let mut page = ScanPageCall { request: self.request(buffer, rows), shard: buffer.shard };
        loop {
            let options = self.client.call_options(buffer.shard, deadline);
            let (gid, response) = call_with_retry(self.client.context(), &page, options).await?;
            if !response.rows.is_empty() || response.cursor.is_empty() {
                return Ok((to_versioned_rows(gid, response.config, response.rows), response.cursor));
            }
            page.request.cursor = response.cursor;
        }
    }

    fn request(&self, buffer: &ShardBuffer, rows: usize) -> ScanRequest {
        let (prefix, start, end) = match self.range.clone() {
            ScanRange::All => Default::default(),
            ScanRange::Prefix(prefix) => (prefix, Bytes::new(), Bytes::new()),
            ScanRange::Range { start, end } => (Bytes::new(), start, end),
        };
        ScanRequest {
            gid: 0,
            shard: buffer.shard.get(),
            prefix,
            start,
            end,
            limit: u32::try_from(rows).unwrap_or(u32::MAX),
            keys_only: self.options.keys_only,
            cursor: buffer.cursor.clone(),
            consistency: Consistency::Linearizable.into(),
            timeout_ms: 0,
        }
    }
}

impl ShardBuffer {
    /// Nothing is known of its next key.
    fn needs_refill(&self) -> bool {
        self.rows.is_empty() && !self.exhausted
    }
}

fn row_bytes((key, found): &(Bytes, VersionedValue)) -> usize {
    key.len() + found.value.len()
}

fn to_versioned_rows(
    gid: u64,
    config: u64,
    rows: Vec<flotilla_proto::kv_v1::ScanRow>,
) -> Vec<(Bytes, VersionedValue)> {
    let versioned = |row: flotilla_proto::kv_v1::ScanRow| {
        (row.key, VersionedValue { value: row.value, version: row.version, config, gid })
    };
    rows.into_iter().map(versioned).collect()
}

/// One page of one shard, as an exchange.
struct ScanPageCall {
    shard: ShardId,
    request: ScanRequest,
}

impl Request for ScanPageCall {
    /// The group that answered, too.
    type Response = (u64, ScanResponse);

    fn describe(&self) -> String {
        format!("the scan of shard {}", self.shard)
    }

    async fn attempt(&self, context: &ClientContext, target: &Target) -> RetryDecision<(u64, ScanResponse)> {
        match self.send(context, target).await {
            Err(failure) => RetryDecision::Failed(failure),
            Ok(mut response) => match response.refusal.take().map(classify_reply) {
                None => RetryDecision::Done((target.gid, response)),
                Some(refusal) => refusal.cast_refusal(),
            },
        }
    }
}

impl ScanPageCall {
    async fn send(&self, context: &ClientContext, target: &Target) -> Result<ScanResponse, EndpointError> {
        let mut client = context.connections.kv(&target.address)?;
        let timeout_ms = target.server_timeout_ms(Instant::now());
        let request = ScanRequest { gid: target.gid, timeout_ms, ..self.request.clone() };
        rpc_to_leader(context, target, client.scan(context.connections.request(request, target.remaining())))
            .await
    }
}
