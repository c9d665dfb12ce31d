//! Change feeds: the recent changes of a watched shard, stored as rows of that shard.
//!
//! While a shard has a feed, each of its versions gets one event row, written atomically with the change. The
//! rows are replicated, included in snapshots and digests, and copied by moves. A watcher is only a position,
//! which it keeps itself. Because *every* version after [`FeedState::compacted`] has a row, a missing one is
//! reported as corruption and can never become a silent gap.
//!
//! ```text
//!        deleted      compacted            mark              counter
//!   --------|-------------|------------------|------------------|------> versions
//!    no rows  being deleted   older segment      newer segment
//! ```
//!
//! # Retention
//!
//! When the newer segment has reached `keep_bytes` or is `keep_ms` old, the next write discards the older one
//! and starts another. That needs no reads and no command of its own. Each new event then deletes a few of
//! the discarded rows. Range GC is not used, because each of its passes may flush, compact and take a
//! snapshot.
//!
//! # Lifetime
//!
//! `RenewFeeds` starts a feed and gives it a lease of twice `keep_ms`. It changes neither the counter nor the
//! time, so a frozen group applies it. The first `Expire` after the lease ends the feed.
//!
//! A position stays valid from one feed to the next only if it equals the counter, so nothing may change in
//! between without a version. Expired keys are removed without one when there is no feed. The end of a feed
//! therefore takes a version itself, unless the shard has no keys.
//!
//! `read` serves watchers, and `install` takes over a feed at the target of a move. `archive` keeps a feed
//! and its events for a continuous backup. Without watchers, such a feed has limits of 0.

mod archive;
mod install;
mod read;

use std::ops::Range;

use flotilla_types::cluster_version::THIRD;
use flotilla_types::{IndexedWriteBatch, ShardId, Wire};

pub use self::archive::ChangedRows;
pub(crate) use self::install::check_moved_events;
pub(crate) use self::read::read_events;
use crate::api::feed::{Event, FeedState, RenewFeeds};
use crate::api::{Code, Reply};
use crate::rows::{KeySpace, RowKey, ShardPrefix};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::write_batch::ShardWriteBatch;

/// The number of discarded events that each new event deletes. The deletion keeps up unless the number of
/// events per segment falls by this factor.
const DELETES_PER_EVENT: u64 = 4;
/// The largest number of events that are deleted one by one. More take a range delete, which first writes the
/// engine's write cache back to RocksDB.
const POINT_DELETES_MAX: u64 = 256;

impl ShardKv {
    /// Returns the state of the shard's change feed, or `None` if it has none in this group.
    pub fn feed(&self, shard: ShardId) -> Option<&FeedState> {
        self.shards.get(shard)?.feed.as_deref()
    }

    /// Returns the shard's write counter if the group serves the shard and it has a feed for watchers.
    pub fn feed_head(&self, shard: ShardId) -> Option<u64> {
        self.shards.get(shard).filter(|state| state.has_watchers())?;
        self.refuse_unless_readable(shard).is_none().then(|| self.state(shard).counter)
    }

    /// Returns each served shard that has a feed for watchers, with the total size of their events.
    pub fn watched_bytes(&self) -> impl Iterator<Item = (ShardId, u64)> {
        self.shards.iter().filter_map(|(shard, state)| {
            let feed = self.feed_head(shard).and(state.feed.as_ref())?;
            Some((shard, feed.older_bytes.saturating_add(feed.newer_bytes)))
        })
    }

    /// Returns whether `renewal` should include `shard`: the group serves it, and it has no feed, a feed with
    /// other limits, or less than `keep_ms` of its lease left.
    pub fn needs_renewal(&self, shard: ShardId, renewal: &RenewFeeds) -> bool {
        let is_current = |feed: &FeedState| {
            let left_ms = feed.until_ms.saturating_sub(self.state(shard).time_at(renewal.now_ms));
            (feed.keep_ms, feed.keep_bytes) == (renewal.keep_ms, renewal.keep_bytes)
                && (renewal.now_ms == 0 || left_ms >= feed.keep_ms)
        };
        !self.feed(shard).is_some_and(is_current) && self.refuse_unless_serving(shard).is_none()
    }

    /// Returns the shards in which an `Expire` at the leader's time `now_ms` would end the feed, or start the
    /// lease of a feed that was created without a timestamp.
    pub fn lapsed_feeds(&self, now_ms: u64) -> impl Iterator<Item = ShardId> {
        let can_expire = now_ms != 0 && !self.is_frozen();
        self.shards.iter().filter_map(move |(shard, state)| {
            let has_lapsed = state.feed.as_ref()?.until_ms <= state.time_at(now_ms);
            (can_expire && has_lapsed && self.feed_head(shard).is_some()).then_some(shard)
        })
    }

    pub(crate) fn renew_feeds(&mut self, rows: &mut IndexedWriteBatch<'_>, renewal: RenewFeeds) -> Reply {
        let RenewFeeds { shards, now_ms, keep_ms, keep_bytes } = renewal;
        if keep_ms == 0 || keep_bytes == 0 || shards.len() > self.options.shards as usize {
            let message = "a feed's keep_ms and keep_bytes must be greater than 0, and no shard may repeat";
            return Reply::refused(Code::Invalid, message);
        }
        for shard in shards.into_iter().map(ShardId) {
            if self.refuse_unless_serving(shard).is_some() {
                continue;
            }
            let mut state = self.state(shard).clone();
            let time_ms = state.time_at(now_ms);
            let feed = state.start_feed();
            if feed.keep_ms == 0 {
                feed.mark_ms = time_ms;
            }
            feed.keep_ms = keep_ms;
            feed.keep_bytes = keep_bytes;
            // Without a timestamp the shard's time may be hours old, and the lease would end too early.
            if now_ms != 0 {
                feed.until_ms = lease_end_ms(feed, time_ms);
            }
            self.store_shard(rows, shard, state);
        }
        Reply::ok()
    }

    /// Ends all feeds without taking versions. Only for a group whose shards have never been written to.
    pub(crate) fn discard_feeds(&mut self, rows: &mut IndexedWriteBatch<'_>) {
        let watched = self.shards.iter().filter(|(_, state)| state.feed.is_some());
        for shard in watched.map(|(shard, _)| shard).collect::<Vec<_>>() {
            let mut batch = self.shard_batch(rows, shard);
            batch.discard_feed();
            let state = batch.state;
            self.store_shard(rows, shard, state);
        }
    }
}

impl ShardState {
    // Returns the feed, which starts at the present version if there was none.
    fn start_feed(&mut self) -> &mut FeedState {
        let counter = self.counter;
        let empty = FeedState { deleted: counter, compacted: counter, mark: counter, ..FeedState::default() };
        self.feed.get_or_insert_with(|| Box::new(empty))
    }

    /// Returns whether the shard has a feed that watchers have asked for.
    pub(crate) fn has_watchers(&self) -> bool {
        self.feed.as_ref().is_some_and(|feed| feed.keep_ms != 0)
    }

    /// Returns the version up to which neither a watcher nor a backup can ask for events. It never decreases.
    pub(crate) fn retained(&self) -> u64 {
        self.feed.as_deref().map_or(self.counter, FeedState::retained)
    }

    /// Returns the version up to which no watcher can ask for events.
    pub(crate) fn compacted(&self) -> u64 {
        self.feed.as_ref().map_or(self.counter, |feed| feed.compacted)
    }

    /// Returns the total [size](Event::size) of the events that watchers or a backup can read.
    pub(crate) fn feed_bytes(&self) -> u64 {
        let watched = self.feed.as_ref().map_or(0, |feed| feed.older_bytes.saturating_add(feed.newer_bytes));
        watched.max(self.archive().map_or(0, |archive| archive.bytes))
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Returns whether the shard has a feed, so that every change needs a version and an event.
    pub(crate) fn is_watched(&self) -> bool {
        self.state.feed.is_some()
    }

    /// Writes a row for each version after `previous` up to the counter, if the shard has a feed. A version
    /// that is not among `events` is recorded as skipped. Each event says where the last of `events` is, so
    /// that a watcher can tell where a transaction ends.
    pub(crate) fn record_events(&mut self, previous: u64, mut events: Vec<Event>) {
        events.sort_unstable_by_key(|event| event.version);
        if self.cluster_version >= THIRD {
            let last = events.last().map_or(0, |event| event.version);
            events.iter_mut().for_each(|event| event.distance_to_last = last - event.version);
        }
        self.attach_rows(&mut events);
        let prefix = self.prefix();
        let counter = self.state.counter;
        let time_ms = self.state.time_ms;
        let Some(feed) = self.state.feed.as_deref_mut().filter(|_| counter > previous) else { return };
        if feed.newer_bytes >= feed.keep_bytes || time_ms.saturating_sub(feed.mark_ms) >= feed.keep_ms {
            delete_events(self.rows, prefix, feed.deleted..feed.retained());
            feed.deleted = feed.retained();
            feed.compacted = feed.mark;
            feed.mark = previous;
            feed.older_bytes = feed.newer_bytes;
            feed.newer_bytes = 0;
            feed.mark_ms = time_ms;
        }
        let mut events = events.into_iter().peekable();
        for version in previous + 1..=counter {
            let event = events.next_if(|event| event.version == version);
            let event = event.unwrap_or_else(|| Event { version, ..Event::default() });
            let bytes = event.size() as u64;
            feed.newer_bytes = feed.newer_bytes.saturating_add(bytes);
            if let Some(archive) = &mut feed.archive {
                archive.bytes = archive.bytes.saturating_add(bytes);
            }
            put_event(self.rows, prefix, &event);
        }
        let deletes = (feed.retained() - feed.deleted).min((counter - previous) * DELETES_PER_EVENT);
        delete_each_event(self.rows, prefix, feed.deleted..feed.deleted + deletes);
        feed.deleted += deletes;
        if feed.archive.is_some_and(|archive| archive.bytes > archive.bytes_max) {
            self.stop_archiving();
        }
    }

    // Deletes all events that are no longer needed.
    fn trim_feed(&mut self) {
        let prefix = self.prefix();
        let counter = self.state.counter;
        let Some(feed) = self.state.feed.as_deref_mut() else { return };
        if feed.keep_ms == 0 {
            let FeedState { deleted, archive, .. } = *feed;
            *feed = FeedState { deleted, compacted: counter, mark: counter, archive, ..FeedState::default() };
        }
        delete_events(self.rows, prefix, feed.deleted..feed.retained());
        feed.deleted = feed.retained();
    }

    /// Ends the feed if its lease is over. The feed of an archived shard ends only for watchers.
    pub(crate) fn end_lapsed_feed(&mut self) {
        let Some(feed) = self.state.feed.as_deref_mut().filter(|feed| feed.keep_ms != 0) else { return };
        if feed.until_ms == 0 {
            if self.has_timestamp {
                feed.until_ms = lease_end_ms(feed, self.state.time_ms);
            }
        } else if feed.until_ms <= self.state.time_ms && feed.archive.is_some() {
            feed.keep_ms = 0;
            self.trim_feed();
        } else if feed.until_ms <= self.state.time_ms {
            self.discard_feed();
            self.state.counter = self.state.counter.saturating_add(u64::from(self.state.has_rows()));
        }
    }

    /// Removes the feed and its rows, or the rows that an incoming move has copied. Before any key can expire
    /// or appear without an event, the caller must raise the counter above every watcher's position.
    pub(crate) fn discard_feed(&mut self) {
        let prefix = self.prefix();
        if let Some(feed) = self.state.feed.take() {
            delete_events(self.rows, prefix, feed.deleted..self.state.counter);
        }
        let copied = self.take_copied_events();
        delete_events(self.rows, prefix, copied);
    }
}

fn lease_end_ms(feed: &FeedState, time_ms: u64) -> u64 {
    time_ms.saturating_add(feed.keep_ms.saturating_mul(2))
}

/// Returns the key of the event that follows version `previous`.
fn key_after(prefix: ShardPrefix, previous: u64) -> Vec<u8> {
    match previous.checked_add(1) {
        Some(version) => RowKey::Event { prefix, version }.encode(),
        None => prefix.key_space_end(KeySpace::Event),
    }
}

fn put_event(rows: &mut IndexedWriteBatch<'_>, prefix: ShardPrefix, event: &Event) {
    rows.put(RowKey::Event { prefix, version: event.version }.encode(), event.to_bytes());
}

/// Deletes the events after version `positions.start`, up to and including version `positions.end`.
///
/// A range delete is safe in the middle of an apply batch, because `apply` never reads an event and later
/// commands write only higher versions.
fn delete_events(rows: &mut IndexedWriteBatch<'_>, prefix: ShardPrefix, positions: Range<u64>) {
    if positions.end.saturating_sub(positions.start) > POINT_DELETES_MAX {
        rows.discard_and_delete_range(key_after(prefix, positions.start), key_after(prefix, positions.end));
    } else {
        delete_each_event(rows, prefix, positions);
    }
}

fn delete_each_event(rows: &mut IndexedWriteBatch<'_>, prefix: ShardPrefix, positions: Range<u64>) {
    positions.for_each(|previous| rows.delete(key_after(prefix, previous)));
}
