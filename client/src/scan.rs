//! Ordered scans across all shards.
//!
//! Keys are distributed over shards by hash, so a scan is a k-way merge. It buffers the next rows of every
//! shard and repeatedly emits the smallest key. Each fetch from a shard is a separate linearizable read,
//! unless the scan is stale ([`crate::copies`]).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use flotilla_proto::kv_v1::{Consistency, ScanRequest, ScanResponse};
use flotilla_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::{Bytes, ShardId};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use crate::client::Client;
use crate::context::ClientContext;
use crate::copies::{self, ShardCopy};
use crate::decision::{RetryDecision, classify_reply};
use crate::endpoint_error::EndpointError;
use crate::error::ClientError;
use crate::failover::rpc_to_leader;
use crate::retry::AttemptTarget;
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};
use crate::validate::validate_key;
use crate::values::VersionedValue;

/// The maximum number of shards that one scan fetches from concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// The minimum number of rows requested from a shard, unless the page size is smaller.
const SHARD_ROWS_MIN: usize = 16;
/// The size at which a page is cut off. A page must fit in memory and arrive within one timeout.
const PAGE_BYTES: usize = 16 * SCAN_BYTES_MAX;

/// How often a stale scan looks for a shard's best copy and fails to read it before it gives the shard up.
const STALE_ATTEMPTS_MAX: u32 = 4;
/// The delay between those attempts.
const STALE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A key returned by [`Scan::next_page_with_expiry`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedKey {
    /// The key.
    pub key: Bytes,
    /// The key's value and version.
    pub found: VersionedValue,
    /// When the key expires, in milliseconds since the Unix epoch, or `None` if it has no TTL.
    pub expires_at_ms: Option<u64>,
    /// The size of a value that the node left out. Only the gateway's clients ask for that.
    #[doc(hidden)]
    pub omitted_bytes: usize,
}

/// The keys to scan. A prefix or bound may be up to 4 KiB.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanRange {
    /// Every key.
    All,
    /// The keys that start with this prefix.
    Prefix(Bytes),
    /// The keys in the half-open range `start..end`, in byte order.
    Range {
        /// The inclusive lower bound. Empty means unbounded.
        start: Bytes,
        /// The exclusive upper bound. Empty means unbounded.
        end: Bytes,
    },
}

/// Options for [`Client::scan`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanOptions {
    /// The number of rows per page, from 1 to 10,000. A page ends early once it reaches 16 MiB.
    /// Default: 1000.
    pub page: usize,
    /// Whether to return empty values instead of the stored ones. Default: false.
    pub keys_only: bool,
    /// The maximum number of rows in the whole scan. The default, `None`, means no limit.
    pub limit: Option<usize>,
    /// Whether to read each shard from its newest reachable replica, which needs no quorum in any group or in
    /// the controller. The rows may be arbitrarily old. A shard without a reachable replica is skipped after
    /// the client's timeout, so check [`Scan::missing_shards`] at the end. Default: false.
    pub stale: bool,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self { page: 1000, keys_only: false, limit: None, stale: false }
    }
}

/// A scan in progress, returned by [`Client::scan`].
///
/// Keys are returned in ascending order and at most once. Every key that exists for the whole duration of the
/// scan is returned, even if its shard moves. A scan is not a point-in-time read: it may or may not see
/// concurrent writes, and it may see only part of a concurrent batch.
///
/// Besides the current page, a scan buffers up to about 1 MiB (or one larger row) for each shard. It holds no
/// state on the server.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    range: ScanRange,
    options: ScanOptions,
    /// The number of rows that `options.limit` still allows.
    remaining: usize,
    buffers: Vec<ShardBuffer>,
    /// A min-heap of the first key of each non-empty buffer, with the buffer's index.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The partially built next page. It is stored here so that no rows are lost if `next_page` fails or is
    /// cancelled.
    page: Vec<ScannedKey>,
    page_bytes: usize,
    missing_shards: Vec<ShardId>,
}

/// The rows fetched from one shard and not yet merged.
#[derive(Debug)]
struct ShardBuffer {
    shard: ShardId,
    rows: VecDeque<ScannedKey>,
    /// The replica that a stale scan reads from, until a read fails.
    copy: Option<ShardCopy>,
    /// The cursor for the next fetch. It is empty before the first fetch.
    cursor: Bytes,
    exhausted: bool,
}

impl Scan {
    pub(crate) fn new(client: Client, range: ScanRange, options: ScanOptions) -> Self {
        let shards = client.registry().shards;
        let buffer = |shard| ShardBuffer {
            shard: ShardId(shard),
            rows: VecDeque::new(),
            copy: None,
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
            missing_shards: Vec::new(),
        }
    }

    /// Returns the next page of keys and values, or `None` at the end of the scan. A page is never empty.
    ///
    /// The client's timeout applies to each call. The method is cancel-safe: after an error, or if its future
    /// is dropped, calling it again resumes the scan without losing or repeating rows.
    ///
    /// # Errors
    /// * [`ClientError::Invalid`] if the page size is out of range, or a bound is longer than 4 KiB.
    /// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if any shard that must be read is
    ///   unavailable for the whole timeout. A stale scan skips such a shard instead, and the timeout applies
    ///   to each of its steps.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, VersionedValue)>>, ClientError> {
        let page = self.next_page_with_expiry().await?;
        Ok(page.map(|page| page.into_iter().map(|row| (row.key, row.found)).collect()))
    }

    /// Returns the shards, in ascending order, that a stale scan has skipped so far. Some or all of their
    /// keys are missing from the scan. A linearizable scan never skips a shard.
    pub fn missing_shards(&self) -> &[ShardId] {
        &self.missing_shards
    }

    /// Sets the time limit of later calls for a page.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.client = self.client.with_timeout(timeout);
    }

    /// Returns the approximate memory that the scan holds between pages.
    pub fn buffered_bytes(&self) -> usize {
        let rows = self.buffers.iter().flat_map(|buffer| &buffer.rows);
        size_of_val(&self.buffers[..]) + rows.map(|row| size_of_val(row) + row_bytes(row)).sum::<usize>()
    }

    /// Like [`Scan::next_page`], but also returns when each key expires.
    ///
    /// # Errors
    /// The same as [`Scan::next_page`].
    pub async fn next_page_with_expiry(&mut self) -> Result<Option<Vec<ScannedKey>>, ClientError> {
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
                "the page size is {page} rows: it must be 1 to {SCAN_ROWS_MAX}"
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

    /// Moves rows into the page in key order until the page is full or a buffer needs a refill. Returns
    /// `false` when all shards are exhausted.
    fn merge(&mut self) -> bool {
        while self.page_has_capacity() {
            let Some(Reverse((_, index))) = self.heads.pop() else { return false };
            let buffer = &mut self.buffers[index];
            self.page_bytes += buffer.rows.front().map_or(0, row_bytes);
            self.page.extend(buffer.rows.pop_front());
            match buffer.rows.front() {
                Some(row) => self.heads.push(Reverse((row.key.clone(), index))),
                None if buffer.exhausted => {}
                // This shard's next key may be the smallest, so refill before merging further.
                None => return true,
            }
        }
        true
    }

    /// Fetches more rows for every shard whose buffer is empty or low.
    async fn refill(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let rows =
            (self.options.page.min(self.remaining) * 2 / self.buffers.len().max(1)).max(SHARD_ROWS_MIN);
        let rows = rows.min(self.options.page);
        let is_low = |buffer: &ShardBuffer| {
            let is_short = || buffer.rows.iter().map(row_bytes).sum::<usize>() <= SCAN_BYTES_MAX / 4;
            !buffer.exhausted && buffer.rows.len() <= rows / 4 && is_short()
        };
        let due: Vec<usize> = (0..self.buffers.len()).filter(|index| is_low(&self.buffers[*index])).collect();
        if self.options.stale {
            return Box::pin(self.refill_stale(due, rows)).await;
        }
        let this = &*self;
        let pages = due.into_iter().map(|index| async move {
            let page = this.fetch_page(&this.buffers[index], rows, deadline).await?;
            Ok::<_, ClientError>((index, page))
        });
        // Update the buffers only after every fetch has succeeded, so that an error leaves the scan
        // unchanged.
        let pages: Vec<_> = stream::iter(pages).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await?;
        for (index, (rows, cursor)) in pages {
            self.store_page(index, rows, cursor);
        }
        Ok(())
    }

    /// Refills the buffers with the indexes `due` from the best copies of their shards, or gives the shards
    /// up. Fails only if access is denied.
    async fn refill_stale(&mut self, mut due: Vec<usize>, rows: usize) -> Result<(), ClientError> {
        for attempt in 1..=STALE_ATTEMPTS_MAX {
            self.locate_copies(&due).await?;
            let this = &*self;
            let pages = due.into_iter().filter(|index| !this.buffers[*index].exhausted);
            let pages: Vec<_> = pages
                .map(|index| async move { (index, this.fetch_stale_page(&this.buffers[index], rows).await) })
                .collect();
            let pages: Vec<_> = stream::iter(pages).buffer_unordered(CONCURRENT_READS_MAX).collect().await;
            due = Vec::new();
            for (index, page) in pages {
                match page? {
                    Some((rows, cursor)) => self.store_page(index, rows, cursor),
                    None if attempt == STALE_ATTEMPTS_MAX => self.give_up(index),
                    None => {
                        self.buffers[index].copy = None;
                        due.push(index);
                    }
                }
            }
            if due.is_empty() {
                break;
            }
            tokio::time::sleep(STALE_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Chooses a copy for each of the buffers `due` that has none, or gives its shard up.
    async fn locate_copies(&mut self, due: &[usize]) -> Result<(), ClientError> {
        let due: Vec<usize> =
            due.iter().copied().filter(|index| self.buffers[*index].copy.is_none()).collect();
        if due.is_empty() {
            return Ok(());
        }
        let shards: Vec<ShardId> = due.iter().map(|index| self.buffers[*index].shard).collect();
        let mut found = copies::locate(self.client.context(), &shards, self.client.deadline()).await?;
        for (index, shard) in due.into_iter().zip(shards) {
            match found.remove(&shard) {
                Some(copy) => self.buffers[index].copy = Some(copy),
                None => self.give_up(index),
            }
        }
        Ok(())
    }

    fn give_up(&mut self, index: usize) {
        let buffer = &mut self.buffers[index];
        buffer.exhausted = true;
        let at = self.missing_shards.partition_point(|shard| *shard < buffer.shard);
        self.missing_shards.insert(at, buffer.shard);
    }

    /// Like [`Self::fetch_page`], but makes one attempt at the buffer's copy. Returns `None` if that fails,
    /// and an error only if access is denied.
    async fn fetch_stale_page(
        &self,
        buffer: &ShardBuffer,
        rows: usize,
    ) -> Result<Option<(Vec<ScannedKey>, Bytes)>, ClientError> {
        let Some(ShardCopy { gid, address, .. }) = buffer.copy.clone() else { return Ok(None) };
        let context = self.client.context();
        let consistency = Consistency::Stale.into();
        let mut request =
            ScanRequest { gid, consistency, include_sealed: true, ..self.request(buffer, rows) };
        let Ok(mut kv) = context.connections.kv(&address) else { return Ok(None) };
        loop {
            let deadline = self.client.deadline();
            let target = AttemptTarget { gid, address: address.clone(), deadline, maybe_duplicate: false };
            let call = kv.scan(context.connections.request(request.clone(), target.remaining()));
            let response = match rpc(&target, call).await {
                Ok(response) => response,
                Err(error) => return error.denial().map_or(Ok(None), Err),
            };
            match response.refusal {
                Some(refusal) if refusal.code() == flotilla_proto::kv_v1::Code::PermissionDenied => {
                    return Err(ClientError::Denied {
                        endpoint: address.to_string(),
                        detail: refusal.message,
                    });
                }
                Some(_) => return Ok(None),
                None => {}
            }
            if !response.rows.is_empty() || response.cursor.is_empty() {
                return Ok(Some((to_versioned_rows(gid, response.config, response.rows), response.cursor)));
            }
            request.cursor = response.cursor;
        }
    }

    fn store_page(&mut self, index: usize, rows: Vec<ScannedKey>, cursor: Bytes) {
        let buffer = &mut self.buffers[index];
        if let (true, Some(row)) = (buffer.rows.is_empty(), rows.first()) {
            self.heads.push(Reverse((row.key.clone(), index)));
        }
        buffer.rows.extend(rows);
        buffer.exhausted = cursor.is_empty();
        buffer.cursor = cursor;
    }

    /// Fetches a shard's next rows and the cursor after them. Returns no rows only at the end of the shard.
    async fn fetch_page(
        &self,
        buffer: &ShardBuffer,
        rows: usize,
        deadline: Instant,
    ) -> Result<(Vec<ScannedKey>, Bytes), ClientError> {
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
            include_sealed: false,
        }
    }
}

impl ShardBuffer {
    /// Returns whether the shard's next key is unknown, which blocks the merge.
    fn needs_refill(&self) -> bool {
        self.rows.is_empty() && !self.exhausted
    }
}

fn row_bytes(row: &ScannedKey) -> usize {
    row.key.len() + row.found.value.len()
}

fn to_versioned_rows(gid: u64, config: u64, rows: Vec<flotilla_proto::kv_v1::ScanRow>) -> Vec<ScannedKey> {
    let versioned = |row: flotilla_proto::kv_v1::ScanRow| ScannedKey {
        key: row.key,
        found: VersionedValue { value: row.value, version: row.version, config, gid },
        expires_at_ms: (row.expires_at_ms != 0).then_some(row.expires_at_ms),
        omitted_bytes: usize::try_from(row.omitted_bytes).unwrap_or(usize::MAX),
    };
    rows.into_iter().map(versioned).collect()
}

/// The `Scan` RPC for one page of one shard.
struct ScanPageCall {
    shard: ShardId,
    request: ScanRequest,
}

impl RetryableRequest for ScanPageCall {
    /// The gid of the group that responded, and its response.
    type Response = (u64, ScanResponse);

    fn describe(&self) -> String {
        format!("the scan of shard {}", self.shard)
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> RetryDecision<(u64, ScanResponse)> {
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
    async fn send(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<ScanResponse, EndpointError> {
        let mut client = context.connections.kv(&target.address)?;
        let timeout_ms = target.server_timeout_ms(Instant::now());
        let request = ScanRequest { gid: target.gid, timeout_ms, ..self.request.clone() };
        rpc_to_leader(context, target, client.scan(context.connections.request(request, target.remaining())))
            .await
    }
}
