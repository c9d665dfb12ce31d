//! Reads a range at one instant: a scan whose first page holds all of it, or a count.
//!
//! One fetch from one group is such a read already. Otherwise the client makes *passes* over the range, each
//! an ordinary scan that begins after the previous one has ended. Each key's read is linearizable, so if two
//! passes find every key unchanged, all keys had those values at the instant between them. A read-only
//! transaction works the same way. A range also has keys that neither pass has seen, so each shard must show
//! that none came and went: its key set has kept its version, as for Redis's `KEYS`, or every key that it has
//! removed is older than the first pass. A count compares only the key sets, so its first pass reads no keys.
//!
//! **Expiry.** The later pass reads *as of* the latest time that any shard had in the earlier one. Keys that
//! expire all the time therefore do not make the passes differ, and keys with one deadline vanish together.
//!
//! **Writers.** If two passes differ, the next asks each leader to *hold* the writes of the range. A hold is
//! a reservation that lapses within a second. Only the comparison of the passes decides correctness.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use flotilla_proto::kv_v1::{
    Holder, ListedShards, ScanOutput, ScanRequest, ScanSummary, ScanValidation, ShardVersions,
};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ShardId, shard_of_key};
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep};

use super::{CONCURRENT_READS_MAX, Scan, ScanOptions, ScanRange, Source, fetch_page, row_bytes};
use crate::client::Client;
use crate::error::ClientError;

/// The duration of the first hold, and the longest that a leader grants. It doubles after each that lapses.
const HOLD_TIME_MIN: Duration = Duration::from_millis(250);
const HOLD_TIME_MAX: Duration = Duration::from_secs(1);
/// How often a count is repeated because expired keys were removed while it ran.
const EXPIRY_RETRIES_MAX: u32 = 2;

/// The result of [`Client::count_ranges`].
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    /// The number of keys.
    pub keys: u64,
    /// For how long writers were made to wait, at most.
    pub held: Duration,
}

/// What the fetches of one pass have reported.
#[derive(Debug, Default)]
pub(super) struct Observed {
    fetches: usize,
    /// In the order of the fetches, so a shard may repeat. One that was never written is missing.
    shards: Vec<ShardVersions>,
    /// Those that the first fetch of each shard has reported. 0 is a lower bound for the missing ones.
    first_versions: Vec<ShardVersions>,
    count: u64,
    /// Whether a leader has given up counting.
    is_too_large: bool,
    next_deadline_ms: Option<u64>,
    /// The number of fetches that found a key of the range locked.
    locked_fetches: usize,
    /// Each hold, and a shard by which its end is routed.
    holds: Vec<(ShardId, Holder)>,
}

impl Observed {
    pub(super) fn add(&mut self, first_shard: ShardId, is_first_fetch: bool, mut summary: ScanSummary) {
        self.fetches += 1;
        if is_first_fetch {
            self.first_versions.extend(&summary.shards);
        }
        self.shards.append(&mut summary.shards);
        self.count += summary.count;
        self.is_too_large |= summary.is_too_large;
        let deadline_ms = Some(summary.next_deadline_ms).filter(|at_ms| *at_ms != 0);
        self.next_deadline_ms = self.next_deadline_ms.into_iter().chain(deadline_ms).min();
        self.locked_fetches += usize::from(summary.is_locked);
        self.holds.extend(summary.hold.map(|holder| (first_shard, holder)));
    }

    fn time_ms(&self) -> u64 {
        self.shards.iter().map(|it| it.time_ms).max().unwrap_or(0)
    }

    /// Returns whether the pass needs no other. Even the shards of one group have different times.
    fn is_of_one_instant(&self) -> bool {
        let has_one_time = self.next_deadline_ms.is_none_or(|at_ms| at_ms > self.time_ms());
        self.fetches == 1 && self.locked_fetches == 0 && has_one_time
    }
}

impl Scan {
    /// Returns a scan of the same range that has not started, in the latest cluster.
    pub(super) fn new_pass(&self, validation: ScanValidation) -> Self {
        let validation = Some(ScanValidation { account: self.client.account, ..validation });
        let pass = Self::new(self.client.pinned(), self.range.clone(), self.options);
        let Self { validated_max, page_bytes_max, omits_large_values, .. } = *self;
        Self { validation, validated_max, page_bytes_max, omits_large_values, ..pass }
    }

    /// Returns whether the page holds the whole range, and is to be validated.
    pub(super) fn is_whole(&self) -> bool {
        self.may_be_validated() && self.sources.iter().all(|source| source.shards.is_empty())
    }

    /// Returns whether only another fetch can tell if a full page [is whole](Self::is_whole).
    pub(super) fn may_be_whole(&self) -> bool {
        !self.page.is_empty() && self.may_be_validated() && self.sources.iter().any(Source::needs_refill)
    }

    fn may_be_validated(&self) -> bool {
        let (rows_max, bytes_max) = self.validated_max;
        let bytes = || self.page.iter().map(|row| row_bytes(row) + row.omitted_bytes).sum::<usize>();
        self.validation.is_some()
            && self.heads.is_empty()
            && self.page.len() <= rows_max
            && (self.page.len() <= 1 || bytes() <= bytes_max)
    }

    /// Replaces a whole page by one that is of one instant. Returns false if the range no longer fits.
    pub(super) fn validate_page(&mut self, limit: Instant) -> BoxFuture<'_, Result<bool, ClientError>> {
        Box::pin(self.repeat_until_unchanged(limit))
    }

    async fn repeat_until_unchanged(&mut self, limit: Instant) -> Result<bool, ClientError> {
        let has_values = self.page.iter().all(|row| row.omitted_bytes == 0);
        if has_values && self.observed.is_of_one_instant()
            || mutants::is_injected(Mutant::ScanSkipsValidation)
        {
            return Ok(true);
        }
        let mut conflicts = Conflicts::new(&self.client, "the scan", limit);
        let mut previous: Option<Self> = None;
        // A pass waits for one lock after another, so among many transactions it is slow and bound to differ.
        let mut hold_ms = if self.observed.locked_fetches > 1 { conflicts.next_hold_ms().await? } else { 0 };
        let page = loop {
            let earlier = previous.as_ref().unwrap_or(self);
            let as_of_ms = earlier.observed.time_ms();
            let mut later = self.new_pass(ScanValidation { as_of_ms, hold_ms, ..Default::default() });
            later.omits_large_values = false;
            // Usually the second pass agrees, so it need not transfer the values again.
            let reuses_values = has_values && previous.is_none();
            later.options.keys_only |= reuses_values;
            later.fill_page(limit).await?;
            conflicts.add_holds(&mut later);
            if !later.is_whole() {
                break None;
            }
            if later.has_same_rows_as(earlier) {
                for row in later.page.iter_mut().filter(|_| reuses_values) {
                    let index = earlier.page.partition_point(|other| other.key < row.key);
                    row.found.value = earlier.page[index].found.value.clone();
                }
                break Some(later.page);
            }
            if !reuses_values && later.observed.is_of_one_instant() {
                break Some(later.page);
            }
            hold_ms = conflicts.next_hold_ms().await?;
            previous = Some(later);
        };
        conflicts.end_holds().await;
        let Some(page) = page else { return Ok(false) };
        self.page = page;
        Ok(true)
    }

    /// Returns whether this pass proves that only expiry has changed the range since the `earlier` one.
    fn has_same_rows_as(&self, earlier: &Self) -> bool {
        let Some(versions) = self.versions_since(earlier) else { return false };
        let shard_count = self.client.registry().shards;
        let as_of_ms = earlier.observed.time_ms();
        let mut rows = self.page.iter().peekable();
        let are_kept = earlier.page.iter().all(|old| match rows.next_if(|row| row.key == old.key) {
            Some(row) => row.found.version == old.found.version,
            // `as_of_ms` may come from a wrong clock, by which a deleted key must not pass for expired.
            None => versions.get(&shard_of_key(&old.key, shard_count).get()).is_some_and(|(_, last)| {
                old.expires_at_ms.is_some_and(|at_ms| at_ms <= as_of_ms.min(last.time_ms))
            }),
        });
        are_kept
            && rows.next().is_none()
            && versions
                .values()
                .all(|(first, last)| first.key_set == last.key_set || last.removed <= first.written)
    }

    /// Returns each shard's first versions in the `earlier` pass and its last in this one, unless the passes
    /// have read different clusters.
    fn versions_since(&self, earlier: &Self) -> Option<BTreeMap<u32, (ShardVersions, ShardVersions)>> {
        if self.client.context().cutovers != earlier.client.context().cutovers {
            return None;
        }
        let first: BTreeMap<_, _> =
            earlier.observed.first_versions.iter().map(|it| (it.shard, *it)).collect();
        let both =
            |last: &ShardVersions| (last.shard, (first.get(&last.shard).copied().unwrap_or_default(), *last));
        Some(self.observed.shards.iter().map(both).collect())
    }
}

impl Client {
    /// Counts the keys of disjoint `ranges` at one instant. Returns `None` before cluster version 3, and if
    /// a leader would have to read over 500,000 keys or 128 MiB of values. The caller then scans the ranges.
    ///
    /// Unless `exact_max` is 0, the count of a whole database with more keys than that may include expired
    /// ones. It then takes no longer than a get from each group.
    #[doc(hidden)]
    pub fn count_ranges(
        &self,
        ranges: Vec<ScanRange>,
        exact_max: u32,
    ) -> BoxFuture<'_, Result<Option<Counted>, ClientError>> {
        Box::pin(async move {
            ranges.iter().try_for_each(ScanRange::validate)?;
            if self.config().cluster_version < THIRD {
                return Ok(None);
            }
            let scans: Vec<Scan> =
                ranges.into_iter().map(|it| self.scan(it, ScanOptions::default())).collect();
            count(self, &scans, exact_max).await
        })
    }
}

async fn count(
    client: &Client,
    scans: &[Scan],
    exact_count_max: u32,
) -> Result<Option<Counted>, ClientError> {
    let limit = client.limit(client.deadline());
    let mut conflicts = Conflicts::new(client, "the count", limit);
    let mut counts = matches!(scans, [scan] if scan.sources.len() == 1);
    let mut earlier: Vec<Scan> = Vec::new();
    let mut hold_ms = 0;
    let mut expiry_retries = 0;
    loop {
        let as_of_ms = earlier.iter().map(|pass| pass.observed.time_ms()).max().unwrap_or(0);
        let output = if counts { ScanOutput::Count } else { ScanOutput::Versions }.into();
        let listed =
            if counts && earlier.is_empty() { ListedShards::IfNeeded } else { ListedShards::Written }.into();
        let validation =
            ScanValidation { output, listed, as_of_ms, hold_ms, exact_count_max, ..Default::default() };
        let mut later: Vec<Scan> = scans.iter().map(|scan| scan.new_pass(validation)).collect();
        let fills: Vec<_> = later.iter_mut().map(|pass| pass.fill_page(limit)).collect();
        stream::iter(fills).buffer_unordered(CONCURRENT_READS_MAX).try_collect::<()>().await?;
        later.iter_mut().for_each(|pass| conflicts.add_holds(pass));
        if later.iter().any(|pass| pass.observed.is_too_large) {
            conflicts.end_holds().await;
            return Ok(None);
        }
        hold_ms = 0;
        if counts || scans.is_empty() {
            let is_unchanged = have_same_key_sets(&earlier, &later);
            // The count lacks a key that has expired since `as_of_ms` if its row is gone. Another attempt
            // helps if many keys have one deadline. If keys expire all the time, the count lies between
            // those at `as_of_ms` and at the end of the pass, through which it has gone one key at a time.
            let mut shards = later.iter().flat_map(|pass| &pass.observed.shards);
            let has_one_time = shards.all(|it| it.removed_deadline_ms <= as_of_ms);
            if matches!(&later[..], [pass] if pass.observed.is_of_one_instant())
                || is_unchanged && (has_one_time || expiry_retries == EXPIRY_RETRIES_MAX)
            {
                conflicts.end_holds().await;
                let keys = later.iter().map(|pass| pass.observed.count).sum();
                let held = conflicts.first_held_at.map_or(Duration::ZERO, |at| at.elapsed());
                return Ok(Some(Counted { keys, held }));
            }
            if is_unchanged {
                expiry_retries += 1;
            } else if !earlier.is_empty() {
                hold_ms = conflicts.next_hold_ms().await?;
            }
        }
        // A hold then has to last only until each leader has begun to count.
        counts = hold_ms == 0;
        earlier = later;
    }
}

/// Returns whether no write has created or deleted a key between the passes over each range, or is about to.
fn have_same_key_sets(earlier: &[Scan], later: &[Scan]) -> bool {
    let is_unchanged = |(earlier, later): (&Scan, &Scan)| {
        let versions = later.versions_since(earlier).filter(|_| later.observed.locked_fetches == 0);
        versions.is_some_and(|versions| versions.values().all(|(first, last)| first.key_set == last.key_set))
    };
    earlier.len() == later.len() && earlier.iter().zip(later).all(is_unchanged)
}

/// Decides when a read whose passes differ holds the writers, and when it gives up. If it is dropped, its
/// holds lapse.
struct Conflicts {
    client: Client,
    operation: &'static str,
    started: Instant,
    /// The time after which no pass begins.
    limit: Instant,
    holds: Vec<(ShardId, Holder)>,
    /// When the current hold was requested.
    held_since: Option<Instant>,
    first_held_at: Option<Instant>,
    hold_time: Duration,
}

impl Conflicts {
    fn new(client: &Client, operation: &'static str, limit: Instant) -> Self {
        Self {
            client: client.clone(),
            operation,
            started: Instant::now(),
            limit,
            holds: Vec::new(),
            held_since: None,
            first_held_at: None,
            hold_time: HOLD_TIME_MIN,
        }
    }

    fn add_holds(&mut self, pass: &mut Scan) {
        self.holds.append(&mut pass.observed.holds);
    }

    /// Returns the `hold_ms` of the pass after a conflict, which is 0 if the current hold goes on.
    async fn next_hold_ms(&mut self) -> Result<u32, ClientError> {
        if let Some(since) = self.held_since {
            // The writes that had arrived before the hold still go ahead, and may take several passes.
            if since.elapsed() < self.hold_time {
                return Ok(0);
            }
            self.end_holds().await;
            // The writers get half of the time.
            let pause = self.hold_time;
            if self.started.elapsed() >= self.client.timeout() || Instant::now() + pause >= self.limit {
                return Err(self.error());
            }
            sleep(pause).await;
            self.hold_time = HOLD_TIME_MAX.min(self.hold_time * 2);
        }
        self.held_since = Some(Instant::now());
        self.first_held_at = self.first_held_at.or(self.held_since);
        Ok(u32::try_from(self.hold_time.as_millis()).unwrap_or(u32::MAX))
    }

    /// Ends the holds before the call returns, because its process may exit then.
    async fn end_holds(&mut self) {
        let deadline = Instant::now() + HOLD_TIME_MIN;
        let client = self.client.with_timeout(HOLD_TIME_MIN);
        let mut ends = Vec::new();
        for (shard, holder) in take(&mut self.holds) {
            let validation = Some(ScanValidation { end_hold: Some(holder), ..ScanValidation::default() });
            let shards = vec![shard.get()];
            let request =
                ScanRequest { shards, limit: 1, value_bytes_max: 1, validation, ..ScanRequest::default() };
            ends.push(fetch_page(&client, request, deadline));
        }
        join_all(ends).await;
    }

    fn error(&self) -> ClientError {
        ClientError::Timeout {
            operation: self.operation.to_owned(),
            after: self.started.elapsed(),
            no_quorum: false,
            last_error: "writers changed its keys during every attempt to read them at one instant: retry, \
                         read fewer keys, or scan them in several pages"
                .to_owned(),
        }
    }
}
