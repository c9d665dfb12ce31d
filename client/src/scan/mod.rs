//! Ordered scans across all shards.
//!
//! Keys are distributed over shards by hash, so a scan is a k-way merge, in two levels. Each group merges the
//! shards that it is asked for, and the client merges those *sources*: it buffers the next rows of each and
//! repeatedly emits the smallest key. Each fetch from a source is a separate linearizable read, unless the
//! scan is stale ([`crate::copies`]).
//!
//! A scan starts with one source per group. A fetch is routed like a get of the source's first shard, and the
//! group names the other shards that its page omits, for example because they have moved. Those shards become
//! new sources at the position before that page. Every shard is thus in one source at all times, and the
//! cached topology affects only the number of requests.
//!
//! If the first page turns out to hold the whole range, [`validation`] makes sure that it is of one instant.

mod fetch;
mod validation;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::{Code, Consistency, ListedShards, ScanRequest, ScanValidation};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::DATABASES;
use flotilla_types::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use flotilla_types::slot::shard_of_range;
use flotilla_types::{Bytes, ShardId, shard_of_key};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use self::fetch::Fetched;
pub(crate) use self::fetch::fetch_page;
pub use self::fetch::{ShardPage, ShardPosition};
pub use self::validation::Counted;
use self::validation::Observed;
use crate::client::Client;
use crate::copies::{self, ShardCopy};
use crate::error::ClientError;
use crate::retry::AttemptTarget;
use crate::retry_loop::large_rpc;
use crate::validate::{validate_bound, validate_key};
use crate::values::VersionedValue;

/// The maximum number of sources that one scan fetches from concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// The minimum number of rows requested from a source after the first page, unless fewer are wanted.
const SOURCE_ROWS_MIN: usize = 16;
/// The size at which a page is cut off. A page must fit in memory and arrive within one timeout.
const PAGE_BYTES: usize = 16 * SCAN_BYTES_MAX;
/// The sizes above which a scan that [omits large values](Scan::with_bounded_memory) leaves one out, with
/// many sources and with few. Large values make pages cover few shards, and so multiply the sources.
const OMITTED_BYTES_MIN: usize = 4 * 1024;
const OMITTED_BYTES_MAX: usize = 128 * 1024;

/// How often a stale scan looks for a shard's best copy and fails to read it before it gives the shard up.
const STALE_ATTEMPTS_MAX: u32 = 4;
/// The delay between those attempts.
const STALE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A key returned by [`Scan::next_page_with_expiry`], or listed by a [`Watch`](crate::Watch).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedKey {
    /// The full key, including any prefix that was scanned.
    pub key: Bytes,
    /// The key's value and version.
    pub found: VersionedValue,
    /// When the key expires, in milliseconds since the Unix epoch, or `None` if it has no TTL.
    pub expires_at_ms: Option<u64>,
    /// The size of a value that the node left out. Only the gateway's clients ask for that.
    #[doc(hidden)]
    pub omitted_bytes: usize,
}

/// The keys to scan or to watch. A key, prefix or bound may be up to 4 KiB.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanRange {
    /// Every key.
    All,
    /// Exactly this key.
    Key(Bytes),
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
/// If the first page holds the whole range, it is a state that the range had at one instant during the call,
/// with whole transactions. That needs cluster version 3, and does not hold for a stale scan.
///
/// A scan of several pages, or one that its limit cuts short, may or may not see concurrent writes, and may
/// see only part of a transaction. It returns keys in ascending order and at most once. Every key that exists
/// for its whole duration is returned, even if its shard moves or a cutover replaces the cluster.
///
/// Besides the current page, a scan buffers up to about 1 MiB (or one larger row) for each group. While
/// shards move, or if values are large, that can grow to as much for each shard. It holds no state on the
/// server.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    range: ScanRange,
    options: ScanOptions,
    /// The number of rows that `options.limit` still allows.
    remaining: usize,
    is_first_page: bool,
    sources: Vec<Source>,
    /// A min-heap of the first buffered key of each source that has one, with the source's index.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The partially built next page. It is stored here so that no rows are lost if `next_page` fails or is
    /// cancelled.
    page: Vec<ScannedKey>,
    page_bytes: usize,
    /// The last key of the previous page, or empty before the first.
    last_key: Vec<u8>,
    missing_shards: Vec<ShardId>,
    /// A bit for each database that has keys.
    databases: u32,
    /// What each fetch asks for, as long as the first page may hold the whole range and need validation.
    validation: Option<ScanValidation>,
    /// What those fetches have reported.
    observed: Observed,
    /// The most rows, and bytes of keys and values, of a first page that is validated.
    validated_max: (usize, usize),
    /// The size at which a page is cut off.
    page_bytes_max: usize,
    omits_large_values: bool,
    /// Whether the cluster has the requests of version 3.
    is_third_version: bool,
}

/// Shards that are fetched with one request, and the rows fetched and not yet merged.
#[derive(Debug, Default)]
struct Source {
    /// In ascending order. Empty once all rows have been fetched.
    shards: Vec<ShardId>,
    /// The cursor for the next fetch. It is empty before the first fetch.
    cursor: Bytes,
    rows: VecDeque<ScannedKey>,
    /// The number of rows that this source has added to the current page.
    merged: usize,
    /// The replica that a stale scan reads from, until a read fails.
    copy: Option<ShardCopy>,
    /// The number of consecutive stale reads that have failed.
    failures: u32,
}

impl Scan {
    pub(crate) fn new(client: Client, range: ScanRange, options: ScanOptions) -> Self {
        let is_third_version = client.config().cluster_version >= THIRD;
        let validation = ScanValidation { listed: ListedShards::IfNeeded.into(), ..Default::default() };
        Self {
            validation: (is_third_version && !options.stale).then_some(validation),
            page_bytes_max: PAGE_BYTES,
            omits_large_values: false,
            is_third_version,
            observed: Observed::default(),
            validated_max: (usize::MAX, usize::MAX),
            sources: Source::for_each_group(&client, &range, &Bytes::new()),
            client,
            range,
            options,
            remaining: options.limit.unwrap_or(usize::MAX),
            is_first_page: true,
            heads: BinaryHeap::new(),
            page: Vec::new(),
            page_bytes: 0,
            last_key: Vec::new(),
            missing_shards: Vec::new(),
            databases: 0,
        }
    }

    /// Makes a scan that has not started skip the validation of its first page.
    #[doc(hidden)]
    pub fn unvalidated(self) -> Self {
        Self { validation: None, ..self }
    }

    /// Makes it validate only a first page of at most `rows` rows that has at most `bytes` of keys and
    /// values, or a single row. Such a page has no omitted values.
    #[doc(hidden)]
    pub fn validated_up_to(self, rows: usize, bytes: usize) -> Self {
        Self { validated_max: (rows, bytes), ..self }
    }

    /// Makes it end a page once that exceeds 1 MiB, and leave out large values.
    #[doc(hidden)]
    pub fn with_bounded_memory(self) -> Self {
        Self { page_bytes_max: SCAN_BYTES_MAX + 1, omits_large_values: true, ..self }
    }

    /// Restricts it to the keys of one shard, and skips the validation.
    #[doc(hidden)]
    pub fn in_shard(mut self, shard: ShardId) -> Self {
        self.sources.iter_mut().for_each(|source| source.shards.retain(|other| *other == shard));
        self.sources.retain(|source| !source.shards.is_empty());
        self.unvalidated()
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
    /// * [`ClientError::Timeout`] if the range fits into one page, and changes during every attempt to read
    ///   it although its writers are made to wait.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, VersionedValue)>>, ClientError> {
        let page = self.next_page_with_expiry().await?;
        Ok(page.map(|page| page.into_iter().map(|row| (row.key, row.found)).collect()))
    }

    /// Returns the shards, in ascending order, that a stale scan has skipped so far. Some or all of their
    /// keys are missing from the scan. A linearizable scan never skips a shard.
    pub fn missing_shards(&self) -> &[ShardId] {
        &self.missing_shards
    }

    /// Returns the Redis databases above 0 in which the shards read so far have keys. A scan omits them.
    pub fn other_databases(&self) -> Vec<u8> {
        (1..DATABASES).filter(|database| self.databases & (1 << database) != 0).collect()
    }

    /// Sets the time limit of later calls for a page.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.client = self.client.with_timeout(timeout);
    }

    /// Makes later calls for a page with `client`, which must be a clone of the scan's, and with its timeout.
    #[doc(hidden)]
    pub fn set_client(&mut self, client: Client) {
        self.client = client;
    }

    /// Returns the approximate memory that the scan holds between pages.
    pub fn buffered_bytes(&self) -> usize {
        let source_bytes = |source: &Source| {
            let rows = source.rows.iter().map(|row| size_of_val(row) + row_bytes(row));
            size_of_val(source) + size_of_val(&source.shards[..]) + rows.sum::<usize>()
        };
        self.sources.iter().map(source_bytes).sum()
    }

    /// Like [`Scan::next_page`], but also returns when each key expires.
    ///
    /// # Errors
    /// The same as [`Scan::next_page`].
    pub async fn next_page_with_expiry(&mut self) -> Result<Option<Vec<ScannedKey>>, ClientError> {
        self.validate()?;
        let limit = self.client.limit(self.client.deadline());
        self.fill_page(limit).await?;
        while self.is_whole() && !self.validate_page(limit).await? {
            // The range has outgrown the page, which therefore must not end the scan.
            *self = self.new_pass(ScanValidation::default());
            self.fill_page(limit).await?;
        }
        self.validation = None;
        self.observed = Observed::default();
        self.sources.iter_mut().for_each(|source| source.merged = 0);
        self.is_first_page = false;
        self.record_last_key();
        let page = std::mem::take(&mut self.page);
        self.remaining -= page.len();
        self.page_bytes = 0;
        Ok((!page.is_empty()).then_some(page))
    }

    /// Fetches and merges rows until the page is full or the range ends.
    async fn fill_page(&mut self, limit: Instant) -> Result<(), ClientError> {
        while self.page_has_capacity() || self.may_be_whole() {
            if self.sources.iter().any(Source::needs_refill) {
                let refilled = self.refill(self.client.deadline().min(limit)).await;
                if self.client.has_successor() {
                    self.move_to_successor()?;
                } else {
                    refilled?;
                }
            } else if !self.merge() {
                break;
            }
        }
        Ok(())
    }

    fn record_last_key(&mut self) {
        if let Some(row) = self.page.last() {
            row.key[..].clone_into(&mut self.last_key);
        }
    }

    /// Starts new sources at the last merged key, in the cluster that has replaced the scan's.
    fn move_to_successor(&mut self) -> Result<(), ClientError> {
        if let Some(validation) = self.validation {
            // No row has been returned yet, and a pass must read a single cluster.
            *self = self.new_pass(validation);
            return Ok(());
        }
        self.record_last_key();
        let mut cursor = Vec::new();
        if self.last_key.is_empty() {
            self.missing_shards.clear();
        } else {
            let encoded = ScanCursor { key: self.last_key.clone() }.encode();
            cursor = encoded.map_err(|error| ClientError::Invalid(error.to_string()))?;
        }
        self.client = self.client.pinned();
        self.is_third_version = self.client.config().cluster_version >= THIRD;
        self.sources = Source::for_each_group(&self.client, &self.range, &cursor.into());
        self.heads.clear();
        Ok(())
    }

    fn validate(&self) -> Result<(), ClientError> {
        if !(1..=SCAN_ROWS_MAX).contains(&self.options.page) {
            let page = self.options.page;
            return Err(ClientError::Invalid(format!(
                "the page size is {page} rows: it must be 1 to {SCAN_ROWS_MAX}"
            )));
        }
        self.range.validate()
    }

    fn page_has_capacity(&self) -> bool {
        self.page.len() < self.options.page.min(self.remaining) && self.page_bytes < self.page_bytes_max
    }

    /// Moves rows into the page in key order until the page is full or a source needs a refill. Returns
    /// `false` when all sources are exhausted.
    fn merge(&mut self) -> bool {
        while self.page_has_capacity() {
            let Some(Reverse((_, index))) = self.heads.pop() else { return false };
            let source = &mut self.sources[index];
            self.page_bytes += source.rows.front().map_or(0, row_bytes);
            self.page.extend(source.rows.pop_front());
            source.merged += 1;
            match source.rows.front() {
                Some(row) => self.heads.push(Reverse((row.key.clone(), index))),
                // This source's next key may be the smallest, so refill before merging further.
                None if source.needs_refill() => return true,
                None => {}
            }
        }
        true
    }

    /// Returns the index of every source whose buffer is empty or low, with the number of rows to fetch.
    fn plan_refill(&self) -> Vec<(usize, usize)> {
        // One more row tells whether a full page holds the whole range.
        let spare = usize::from(self.validation.is_some());
        let page = self.options.page + spare;
        let allowed = (self.remaining - self.page.len()).saturating_add(spare);
        // Many scans end after one page. One that has gone on reads ahead.
        let (wanted, rows_min) =
            if self.is_first_page { (page - self.page.len(), 1) } else { (2 * page, SOURCE_ROWS_MIN) };
        let shards: usize = self.sources.iter().map(|source| source.shards.len()).sum();
        let unfinished = self.sources.iter().enumerate().filter(|(_, source)| !source.shards.is_empty());
        let plan = |(index, source): (usize, &Source)| {
            let share = likely_rows_max(wanted.min(allowed), source.shards.len(), shards);
            // A hashtag can put most rows into one source. Its fetches then double in size.
            let rows = share.max(source.merged).max(rows_min).min(page.min(allowed));
            let is_short = || source.rows.iter().map(row_bytes).sum::<usize>() <= SCAN_BYTES_MAX / 4;
            (source.rows.len() <= rows / 4 && is_short()).then_some((index, rows))
        };
        unfinished.filter_map(plan).collect()
    }

    /// Fetches once from every source whose buffer is empty or low. A source may still be empty afterwards.
    fn refill(&mut self, deadline: Instant) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let due = self.plan_refill();
            if self.options.stale {
                return Box::pin(self.refill_stale(due)).await;
            }
            let this = &*self;
            let pages = due.into_iter().map(|(index, rows)| async move {
                Ok::<_, ClientError>((index, this.fetch(&this.sources[index], rows, deadline).await?))
            });
            // Update the sources only after every fetch has succeeded, so that an error leaves the scan
            // unchanged.
            let pages: Vec<_> =
                stream::iter(pages).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await?;
            pages.into_iter().for_each(|(index, fetched)| self.store(index, fetched));
            Ok(())
        })
    }

    /// Takes one step towards refilling the sources `due` from the best copies of their shards. Fails only if
    /// access is denied.
    async fn refill_stale(&mut self, due: Vec<(usize, usize)>) -> Result<(), ClientError> {
        let indexes = due.iter().map(|(index, _)| *index);
        let unlocated: Vec<usize> = indexes.filter(|index| self.sources[*index].copy.is_none()).collect();
        if !unlocated.is_empty() {
            return self.locate_copies(unlocated).await;
        }
        let this = &*self;
        let pages = due
            .into_iter()
            .map(|(index, rows)| async move { (index, this.fetch_stale(&this.sources[index], rows).await) });
        let pages: Vec<_> = stream::iter(pages).buffer_unordered(CONCURRENT_READS_MAX).collect().await;
        let mut should_wait = false;
        for (index, page) in pages {
            if let Some(fetched) = page? {
                self.store(index, fetched);
                continue;
            }
            let source = &mut self.sources[index];
            source.failures += 1;
            let shards = std::mem::take(&mut source.shards);
            if source.failures == STALE_ATTEMPTS_MAX {
                self.give_up(shards);
            } else {
                // The cause may be one shard, for which the scan must not skip the others.
                self.split(index, shards.into_iter().map(|shard| (None, vec![shard])));
                should_wait = true;
            }
        }
        if should_wait {
            tokio::time::sleep(STALE_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Splits the sources with these `indexes` by the replica that has the best copy of each shard, and gives
    /// up the shards that have none.
    async fn locate_copies(&mut self, indexes: Vec<usize>) -> Result<(), ClientError> {
        let shards: Vec<ShardId> =
            indexes.iter().flat_map(|index| self.sources[*index].shards.clone()).collect();
        let found = copies::locate(self.client.context(), &shards, self.client.deadline()).await?;
        for index in indexes {
            let replica = |shard| found.get(&shard).map(|copy| (copy.gid, &copy.address));
            let mut by_replica = group_by(std::mem::take(&mut self.sources[index].shards), replica);
            self.give_up(by_replica.remove(&None).unwrap_or_default());
            self.split(
                index,
                by_replica.into_values().map(|shards| (found.get(&shards[0]).cloned(), shards)),
            );
        }
        Ok(())
    }

    fn give_up(&mut self, shards: Vec<ShardId>) {
        self.missing_shards.extend(shards);
        self.missing_shards.sort_unstable();
    }

    /// Gives the first of `parts` to the source with `index`, and makes each other one a new source at the
    /// same position.
    fn split(&mut self, index: usize, mut parts: impl Iterator<Item = (Option<ShardCopy>, Vec<ShardId>)>) {
        let source = &mut self.sources[index];
        (source.copy, source.shards) = parts.next().unwrap_or_default();
        let cursor = source.cursor.clone();
        let failures = source.failures;
        let new =
            |(copy, shards)| Source { shards, cursor: cursor.clone(), copy, failures, ..Source::default() };
        self.sources.extend(parts.map(new));
    }

    /// Makes one attempt at the source's copy. Returns `None` if that fails, and an error only if access is
    /// denied.
    async fn fetch_stale(&self, source: &Source, rows: usize) -> Result<Option<Fetched>, ClientError> {
        let Some(ShardCopy { gid, address, .. }) = source.copy.clone() else { return Ok(None) };
        let context = self.client.context();
        let consistency = Consistency::Stale.into();
        let request = ScanRequest { gid, consistency, include_sealed: true, ..self.request(source, rows) };
        let Ok(mut kv) = context.connections.kv(&address) else { return Ok(None) };
        let deadline = self.client.deadline();
        let target = AttemptTarget {
            limit: self.client.limit(deadline),
            ..AttemptTarget::new(gid, address, deadline)
        };
        let call = kv.scan(context.connections.streaming_request(request));
        let response = match large_rpc(context, &target, call).await {
            Ok(response) => response,
            Err(error) => return error.denial().map_or(Ok(None), Err),
        };
        match response.refusal {
            Some(refusal) if refusal.code() == Code::PermissionDenied => {
                Err(ClientError::Denied { endpoint: target.address.to_string(), detail: refusal.message })
            }
            Some(_) => Ok(None),
            None => Ok(Some((gid, response))),
        }
    }

    /// Buffers the rows of a response, and advances the source past them.
    fn store(&mut self, index: usize, (gid, mut response): Fetched) {
        // After a cutover, the first fetch may repeat the last merged key.
        if response.rows.first().is_some_and(|row| row.key == self.last_key) {
            response.rows.remove(0);
        }
        if let Some(summary) = response.summary.take() {
            let source = &self.sources[index];
            self.observed.add(source.shards[0], source.cursor.is_empty(), summary);
        }
        self.sources[index].failures = 0;
        self.databases |= response.databases;
        if !response.omitted_shards.is_empty() {
            self.split_off_omitted(index, &response.omitted_shards);
        }
        let source = &mut self.sources[index];
        if let (true, Some(row)) = (source.rows.is_empty(), response.rows.first()) {
            self.heads.push(Reverse((row.key.clone(), index)));
        }
        source.rows.extend(response.rows.into_iter().map(|row| to_scanned_key(gid, row)));
        if response.cursor.is_empty() {
            source.shards = Vec::new();
        }
        source.cursor = response.cursor;
    }

    /// Makes new sources of the shards that a page has omitted. The cursor must not have advanced yet.
    fn split_off_omitted(&mut self, index: usize, omitted: &[u32]) {
        let Source { shards, copy, .. } = &self.sources[index];
        let is_covered =
            |shard: &ShardId| *shard == shards[0] || omitted.binary_search(&shard.get()).is_err();
        let (covered, omitted): (Vec<ShardId>, Vec<ShardId>) = shards.iter().copied().partition(is_covered);
        // If every page covers few shards, halving the rest keeps the number of rounds logarithmic.
        let len_max = covered.len().max(omitted.len().div_ceil(2));
        let by_group = self.client.context().topology.split_by_owner(&omitted);
        let rest = by_group.values().flat_map(|shards| shards.chunks(len_max)).map(<[ShardId]>::to_vec);
        let copy = copy.clone();
        self.split(index, std::iter::once(covered).chain(rest).map(|shards| (copy.clone(), shards)));
    }

    async fn fetch(&self, source: &Source, rows: usize, deadline: Instant) -> Result<Fetched, ClientError> {
        fetch_page(&self.client, self.request(source, rows), deadline).await
    }

    fn request(&self, source: &Source, rows: usize) -> ScanRequest {
        // A hold outlasts the fetch that begins it.
        let hold_ms = self.validation.filter(|_| source.cursor.is_empty()).map_or(0, |it| it.hold_ms);
        // Only a fetch for all shards and from the start can tell that no second pass will follow.
        let is_sole = self.sources.len() == 1 && source.cursor.is_empty();
        let validation = self.validation.map(|validation| {
            let listed = if is_sole && validation.listed() == ListedShards::IfNeeded {
                ListedShards::IfNeeded
            } else {
                ListedShards::Written
            };
            ScanValidation { hold_ms, listed: listed.into(), ..validation }
        });
        let value_bytes_max = match self.omits_large_values {
            _ if !self.is_third_version => 0,
            true => (SCAN_BYTES_MAX / self.sources.len()).clamp(OMITTED_BYTES_MIN, OMITTED_BYTES_MAX),
            false => usize::MAX,
        };
        ScanRequest {
            validation,
            value_bytes_max: u32::try_from(value_bytes_max).unwrap_or(u32::MAX),
            shards: source.shards.iter().map(|shard| shard.get()).collect(),
            limit: u32::try_from(rows).unwrap_or(u32::MAX),
            keys_only: self.options.keys_only,
            cursor: source.cursor.clone(),
            ..self.range.to_request()
        }
    }
}

impl ScanRange {
    /// Checks the length of the key, the prefix or the bounds.
    pub(crate) fn validate(&self) -> Result<(), ClientError> {
        match self {
            Self::All => Ok(()),
            Self::Key(key) => validate_key(key),
            Self::Prefix(prefix) => validate_bound("prefix", prefix),
            Self::Range { start, end } => {
                validate_bound("start key", start).and(validate_bound("end key", end))
            }
        }
    }

    /// Returns the inclusive lower and the exclusive upper bound. An empty bound means unbounded.
    pub(crate) fn bounds(&self) -> (Bytes, Bytes) {
        match self {
            Self::All => Default::default(),
            Self::Key(key) if key.len() < KEY_BYTES_MAX => (key.clone(), [&key[..], &[0]].concat().into()),
            // A key of the maximum length is the prefix of no other key.
            Self::Key(prefix) | Self::Prefix(prefix) => (prefix.clone(), prefix_end(prefix).into()),
            Self::Range { start, end } => (start.clone(), end.clone()),
        }
    }

    /// Returns the shards that can hold keys of this range, in a cluster of `shards` shards.
    pub(crate) fn shards(&self, shards: u32) -> Vec<ShardId> {
        let only = match self {
            _ if shards == 0 => None,
            Self::Key(key) => Some(shard_of_key(key, shards)),
            _ => {
                let (start, end) = self.bounds();
                shard_of_range(&start, &end, shards)
            }
        };
        only.map_or_else(|| (0..shards).map(ShardId).collect(), |shard| vec![shard])
    }

    /// Returns a linearizable request for the first page of this range, without shards.
    pub(crate) fn to_request(&self) -> ScanRequest {
        let request = ScanRequest { consistency: Consistency::Linearizable.into(), ..ScanRequest::default() };
        if let Self::Prefix(prefix) = self {
            return ScanRequest { prefix: prefix.clone(), ..request };
        }
        let (start, end) = self.bounds();
        ScanRequest { start, end, ..request }
    }
}

impl Source {
    /// Returns one source at `cursor` for each group that has shards of `range`.
    fn for_each_group(client: &Client, range: &ScanRange, cursor: &Bytes) -> Vec<Self> {
        let by_group = client.context().topology.split_by_owner(&range.shards(client.registry().shards));
        by_group
            .into_values()
            .map(|shards| Self { shards, cursor: cursor.clone(), ..Self::default() })
            .collect()
    }

    /// Returns whether the source's next key is unknown, which blocks the merge.
    fn needs_refill(&self) -> bool {
        self.rows.is_empty() && !self.shards.is_empty()
    }
}

/// Partitions `shards` by `key`, and keeps their order.
fn group_by<K: Ord>(shards: Vec<ShardId>, key: impl Fn(ShardId) -> K) -> BTreeMap<K, Vec<ShardId>> {
    let mut groups: BTreeMap<K, Vec<ShardId>> = BTreeMap::new();
    shards.into_iter().for_each(|shard| groups.entry(key(shard)).or_default().push(shard));
    groups
}

/// Returns how many of the next `rows` rows to fetch from `shards` of `total` shards, so that a second round
/// trip is rarely needed. Their number is binomial, and this is two standard deviations and two rows above
/// its mean.
fn likely_rows_max(rows: usize, shards: usize, total: usize) -> usize {
    let mean = (rows * shards).div_ceil(total);
    mean + (4 * mean * (total - shards) / total).isqrt() + 2
}

pub(crate) fn row_bytes(row: &ScannedKey) -> usize {
    row.key.len() + row.found.value.len()
}

pub(crate) fn to_scanned_key(gid: u64, row: flotilla_proto::kv_v1::ScanRow) -> ScannedKey {
    let value_type = row.value_type();
    ScannedKey {
        key: row.key,
        found: VersionedValue { value: row.value, value_type, version: row.version, config: row.config, gid },
        expires_at_ms: (row.expires_at_ms != 0).then_some(row.expires_at_ms),
        omitted_bytes: usize::try_from(row.omitted_bytes).unwrap_or(usize::MAX),
    }
}
