//! Scans whose memory does not depend on the size of the values.
//!
//! A scan merges all groups, so it holds the next rows of each one for as long as its reader takes. With
//! large values that would be gigabytes. The leaders therefore leave out every value above 128 KiB, or less
//! if the scan has many sources, and the scan reads such a key with a get when it reaches it.
//!
//! If the first response of a user's scan holds the whole range, the client validates it and includes the
//! large values, so that it is of one instant.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use flotilla_client::{Code, Op, ScanOptions, ScanRange, ScannedKey, ShardPage, ValueType};
use flotilla_proto::kv_v1::Get;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::v1;
use flotilla_server::auth::Permission;
use flotilla_server::quota::{MemoryPermit, Work};
use flotilla_types::ShardId;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::split_database;
use flotilla_types::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX};
use futures::stream::{self, StreamExt, TryStreamExt};

use crate::call::{Call, WaitFor};
use crate::error::Error;
use crate::gateway::{Gateway, Size};

/// The largest value that a leader includes in a page before cluster version 3.
pub(crate) const SCANNED_VALUE_BYTES_MAX: usize = 4 * 1024;
/// The maximum number of keys in one response.
const PAGE_ROWS_MAX: usize = 1000;
/// The highest limit of a scan that counts as short.
const SHORT_ROWS_MAX: usize = 100;
/// The number of omitted values that one scan reads at a time.
const CONCURRENT_GETS_MAX: usize = 8;
/// The most that one scan or watch counts against its connection's memory. With thousands of shards it may
/// hold more, and must still be able to continue.
pub(crate) const COUNTED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// An entry of a page, and when it expires according to the scan.
pub(crate) struct Row {
    pub entry: v1::Entry,
    pub expires_at_ms: Option<u64>,
}

/// A scan in progress.
pub struct Scan {
    gateway: Gateway,
    call: Call,
    /// The range is `start..end` without `after`. An empty `end` means no bound.
    start: Bytes,
    end: Bytes,
    after: Bytes,
    keys_only: bool,
    /// Whether a first response that holds the whole range must be of one instant.
    is_validated: bool,
    /// The only shard to read, or `None` for all.
    shard: Option<ShardId>,
    /// The number of keys that the request's limit still allows.
    remaining: usize,
    /// The merge of the groups, from the first page on.
    rows: Option<flotilla_client::Scan>,
    /// The rows that have been merged and not returned yet.
    pending: VecDeque<ScannedKey>,
    memory: Option<MemoryPermit>,
    is_finished: bool,
}

impl Gateway {
    /// Starts a scan of database 0. Nothing is read until [`Scan::next_page`] is called.
    ///
    /// # Errors
    /// Fails if a bound is longer than a key, or if the caller may not read the whole range.
    pub fn scan(&self, call: &Call, request: v1::ScanRequest) -> Result<Scan, Error> {
        Ok(self.scan_database(call, 0, request)?.validated())
    }

    /// Like [`Gateway::scan`], for the stored keys of a Redis database. A range that starts in another
    /// database is empty. Not even a single page is of one instant.
    ///
    /// # Errors
    /// The same as [`Gateway::scan`].
    pub fn scan_database(&self, call: &Call, database: u8, request: v1::ScanRequest) -> Result<Scan, Error> {
        let v1::ScanRequest { prefix, start, end, after, limit, keys_only } = request;
        check_bounds([("prefix", &prefix), ("start", &start), ("end", &end), ("after", &after)])?;
        let range = intersect(&prefix, (&start).max(&after), &end)
            .filter(|(start, _)| split_database(start).is_some_and(|(own, _)| own == database));
        let is_empty = range.is_none();
        let (start, end) = range.unwrap_or_default();
        if !is_empty {
            call.caller.check_range(Permission::Read, &start, &end)?;
        }
        Ok(Scan {
            gateway: self.clone(),
            call: call.clone(),
            start,
            end,
            after: Bytes::copy_from_slice(&after),
            keys_only,
            is_validated: false,
            shard: None,
            remaining: usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX),
            rows: None,
            pending: VecDeque::new(),
            memory: None,
            is_finished: is_empty,
        })
    }

    /// Returns the first page of a scan. If it has `more` set, `after` selects the next one. A page that
    /// holds the whole range is of one instant.
    ///
    /// # Errors
    /// The same as [`Gateway::scan`] and [`Scan::next_page`].
    pub async fn scan_page(
        &self,
        call: &Call,
        database: u8,
        request: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Error> {
        let mut scan = self.scan_database(call, database, request)?.validated();
        Ok(Box::pin(scan.next_page()).await?.unwrap_or_default())
    }

    /// Reads up to `limit` stored keys with `prefix` from the first of `shards`, starting at the key `from`,
    /// and then from some of the following ones. `shards` must not be empty.
    ///
    /// # Errors
    /// The same as [`Gateway::scan_page`].
    pub async fn keys_by_shard(
        &self,
        call: &Call,
        prefix: &Bytes,
        shards: Range<u32>,
        from: &[u8],
        limit: usize,
    ) -> Result<ShardPage, Error> {
        check_bounds([("prefix", prefix)])?;
        call.caller.check_range(Permission::Read, prefix, &prefix_end(prefix))?;
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let _permit = call.scan_permit(WaitFor::PermitAndMemory, deadline).await?;
        let client = self.client_for(call, Size::Large, deadline)?;
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        Ok(client.keys_by_shard(&ScanRange::Prefix(prefix.clone()), shards, from, limit).await?)
    }
}

impl Scan {
    /// With `after`, a request continues a longer scan.
    fn validated(self) -> Self {
        Self { is_validated: self.after.is_empty(), ..self }
    }

    /// Returns the range of a scan that has not started, unless it is empty.
    pub(crate) fn range(&self) -> Option<ScanRange> {
        (!self.is_finished).then(|| ScanRange::Range { start: self.start.clone(), end: self.end.clone() })
    }

    /// Returns whether [`Self::next_page`] would return `None` without reading.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Restricts a scan that has not started to the keys of one shard.
    pub fn in_shard(self, shard: ShardId) -> Self {
        Self { shard: Some(shard), ..self }
    }

    /// Returns the next page, or `None` at the end. A page is never empty.
    ///
    /// The future holds a permit that other connections may wait for, so it must be polled whether or not the
    /// user reads the pages.
    ///
    /// # Errors
    /// Fails if a shard is unavailable until the deadline, if the caller has lost the permission, or if the
    /// node shuts down. The scan has ended then.
    pub async fn next_page(&mut self) -> Result<Option<v1::ScanResponse>, Error> {
        let Some((rows, more)) = self.next_rows().await? else { return Ok(None) };
        Ok(Some(v1::ScanResponse { entries: rows.into_iter().map(|row| row.entry).collect(), more }))
    }

    /// Like [`Self::next_page`]. Returns the rows, and whether the range has further ones.
    pub(crate) async fn next_rows(&mut self) -> Result<Option<(Vec<Row>, bool)>, Error> {
        // The flag stays set after an error, and if this future is dropped.
        if std::mem::replace(&mut self.is_finished, true) {
            return Ok(None);
        }
        let call = self.call.clone();
        let deadline = self.call.deadline();
        call.caller.check_range(Permission::Read, &self.start, &self.end)?;
        let _in_flight = self.gateway.begin_on_keys(deadline).await?;
        // Only a new scan needs memory to start.
        let wait_for = if self.rows.is_none() { WaitFor::PermitAndMemory } else { WaitFor::Permit };
        let work = if self.remaining <= SHORT_ROWS_MAX { Work::GatewayShortScan } else { Work::GatewayScan };
        let _permit = call.scan_permit_of(work, wait_for, deadline).await?;
        let mut entries = Vec::new();
        while entries.is_empty() && self.fill().await? {
            entries = self.take_entries().await?;
        }
        let more = !entries.is_empty() && self.fill().await?;
        self.remaining -= entries.len();
        self.is_finished = !more || self.remaining == 0;
        let pending: usize = self.pending.iter().map(|row| size_of_val(row) + inline_bytes(row)).sum();
        let buffered = pending + self.rows.as_ref().map_or(0, flotilla_client::Scan::buffered_bytes);
        self.memory = call.quota.acquire_memory(buffered.min(COUNTED_BYTES_MAX));
        Ok((!entries.is_empty()).then_some((entries, more)))
    }

    /// Merges more rows if none is pending. Returns false at the end of the range.
    async fn fill(&mut self) -> Result<bool, Error> {
        while self.pending.is_empty() {
            let client = self.gateway.client_for(&self.call, Size::Large, self.call.deadline())?;
            let rows = self.rows.get_or_insert_with(|| {
                // One row may be `after`, and one more tells whether the range goes on.
                let page = if self.remaining <= PAGE_ROWS_MAX { self.remaining + 2 } else { PAGE_ROWS_MAX };
                let keys_only = self.keys_only;
                let range = ScanRange::Range { start: self.start.clone(), end: self.end.clone() };
                let rows = client.scan(range, ScanOptions { page, keys_only, ..ScanOptions::default() });
                let rows = rows.with_bounded_memory();
                match self.shard {
                    Some(shard) => rows.in_shard(shard),
                    None if self.is_validated => rows.validated_up_to(self.remaining, SCAN_BYTES_MAX),
                    None => rows.unvalidated(),
                }
            });
            rows.set_client(client);
            let Some(page) = Box::pin(rows.next_page_with_expiry()).await? else { return Ok(false) };
            self.pending.extend(page.into_iter().filter(|row| row.key != self.after));
        }
        Ok(true)
    }

    /// Removes the pending rows that fit into one response, and reads their omitted values. A key that has
    /// been deleted since it was scanned is left out.
    async fn take_entries(&mut self) -> Result<Vec<Row>, Error> {
        let mut bytes = 0;
        let rows = self.pending.iter().take(self.remaining.min(PAGE_ROWS_MAX));
        let fitting = rows.take_while(|row| {
            bytes += inline_bytes(row) + row.omitted_bytes;
            bytes <= SCAN_BYTES_MAX
        });
        let count = fitting.count().max(1);
        if self.pending.iter().take(count).all(|row| row.omitted_bytes == 0) {
            return Ok(self.pending.drain(..count).map(|row| included_row(&self.call, row)).collect());
        }
        let reads: Vec<_> = self.pending.iter().take(count).map(|row| self.entry(row)).collect();
        let mut reads = stream::iter(reads).buffered(CONCURRENT_GETS_MAX);
        let mut entries = Vec::new();
        let mut taken = 0_usize;
        let mut bytes = 0;
        // The values may have grown since they were scanned.
        while bytes <= SCAN_BYTES_MAX
            && let Some(entry) = reads.try_next().await?
        {
            let expires_at_ms = self.pending[taken].expires_at_ms;
            taken += 1;
            bytes += entry.as_ref().map_or(0, |entry| entry.key.len() + entry.value.len());
            entries.extend(entry.map(|entry| Row { entry, expires_at_ms }));
        }
        drop(reads);
        self.pending.drain(..taken);
        Ok(entries)
    }

    async fn entry(&self, row: &ScannedKey) -> Result<Option<v1::Entry>, Error> {
        if row.omitted_bytes == 0 {
            return Ok(Some(included_row(&self.call, row.clone()).entry));
        }
        let key = row.key.clone();
        let deadline = self.call.deadline();
        self.call.wait_for_memory(row.omitted_bytes, deadline).await?;
        // The key may have become a collection since it was scanned.
        let get = Op { kind: Some(Kind::Get(Get { key: key.clone(), any_type: true })) };
        let reply = self.gateway.client_for(&self.call, Size::Large, deadline)?.execute(get).await?;
        let exists = reply.code() == Code::Ok;
        let collection = collection_name(reply.value_type());
        let value = self.call.quota.track(reply.value.filter(|_| collection.is_empty()).unwrap_or_default());
        Ok(exists.then_some(v1::Entry { key, value, version: reply.version, collection }))
    }
}

/// Converts a row whose value the leader has included.
fn included_row(call: &Call, ScannedKey { key, found, expires_at_ms, .. }: ScannedKey) -> Row {
    let collection = collection_name(found.value_type);
    let is_large = found.value.len() > SCANNED_VALUE_BYTES_MAX;
    let value = if is_large { call.quota.track(found.value) } else { found.value };
    Row { entry: v1::Entry { key, value, version: found.version, collection }, expires_at_ms }
}

/// Returns the field `collection` of an entry or an event.
pub(crate) fn collection_name(value_type: ValueType) -> String {
    if value_type.is_collection() { value_type.name().to_owned() } else { String::new() }
}

/// Checks that none of the named `bounds` is longer than a key.
pub(crate) fn check_bounds<const N: usize>(bounds: [(&str, &Bytes); N]) -> Result<(), Error> {
    let Some((name, bound)) = bounds.iter().find(|(_, bound)| bound.len() > KEY_BYTES_MAX) else {
        return Ok(());
    };
    Err(Error::invalid(format!("{name} of {} bytes exceeds the limit of {KEY_BYTES_MAX} bytes", bound.len())))
}

/// Returns the range of the keys in `start..end` that have `prefix`, or `None` if it is empty. An empty end
/// means no bound. The bounds are copies, because a slice would keep the whole request in memory.
pub(crate) fn intersect(prefix: &[u8], start: &[u8], end: &[u8]) -> Option<(Bytes, Bytes)> {
    let prefix_end = prefix_end(prefix);
    let end = [end, &prefix_end].into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default();
    let start = prefix.max(start);
    (end.is_empty() || start < end).then(|| (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end)))
}

fn inline_bytes(row: &ScannedKey) -> usize {
    row.key.len() + row.found.value.len()
}
