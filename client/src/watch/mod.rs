//! Watches: the changes of a key range, without gaps or duplicates.
//!
//! While a shard is watched, it stores an event for each of its versions in a *change feed*. A watch keeps
//! its own position in each feed and long-polls the groups' leaders for the events after it. The cluster
//! keeps no state for a watch, so a failover or a shard move only changes where the next poll is sent.
//!
//! * [`poller`] decides what to request from each group, and [`requests`] sends it.
//! * [`feed`] tracks what was *received* from each shard, and merges a list with the events.
//! * [`Watch`] queues the items of one response, and its [`cursor`] tracks what was *returned*. No request
//!   starts while that queue has items.
//! * [`shared`] reads many ranges with one poller, for the watchers of a gateway.

mod cursor;
mod feed;
mod poller;
mod requests;
pub mod shared;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use flotilla_proto::kv_v1::ValueType;
use flotilla_proto::kv_v1::feed::{Event, EventKind, ShardChanges};
use flotilla_types::{Bytes, ShardId, shard_of_key};
use futures::Stream;
use futures::future::BoxFuture;

pub use self::cursor::WatchCursor;
use self::feed::{Change, Feed};
use self::poller::{Feeds, PollOptions, Poller};
use self::requests::Response;
use crate::client::Client;
use crate::error::ClientError;
use crate::scan::{ScanRange, ScannedKey, row_bytes};

/// The allowed values of [`WatchOptions::progress_interval`]. A poll must fit in the longest attempt timeout.
const PROGRESS_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(5);

/// Options for [`Client::watch`] and [`Client::list_and_watch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchOptions {
    /// The cursor of an earlier watch of the same range, or of one that contains it, to resume from. The
    /// default, `None`, starts from now.
    pub from: Option<WatchCursor>,
    /// Whether to return empty values instead of the stored ones. Default: false.
    pub keys_only: bool,
    /// The time after which a group without matching changes reports [`WatchItem::Progress`], from 10 ms to 5
    /// seconds. A leader that has stopped responding is also noticed only after this time. Default: 5
    /// seconds.
    pub progress_interval: Duration,
    /// Whether the watch fails once a shard has been unavailable for the client's timeout plus
    /// `progress_interval`. It then also checks `from` with every shard when it is opened. By default it
    /// retries for as long as it takes, and goes on with the other shards.
    pub fail_when_unavailable: bool,
}

impl Default for WatchOptions {
    fn default() -> Self {
        let progress_interval = *PROGRESS_INTERVALS.end();
        Self { from: None, keys_only: false, progress_interval, fail_when_unavailable: false }
    }
}

/// What [`Watch::next`] returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchItem {
    /// A key has changed.
    Event(WatchEvent),
    /// A group has no new changes in the range. Store [`Watch::cursor`] now too: it advances past the changes
    /// of other keys, and an old cursor can fall out of the retained history. This says nothing about the
    /// other groups; see [`Watch::sync`]. It is not returned while a list is incomplete.
    Progress,
    /// A key that a list has found. Its later changes follow as events.
    Listed(ScannedKey),
    /// The list is complete. From here on, the items so far add up to each shard's keys at the cursor.
    ListDone,
    /// The changes of a shard were lost, so it is listed again, which ends with another `ListDone`. Discard
    /// every key for which [`Watch::shard_of`] returns this shard, because it may have been deleted. After a
    /// cutover, every shard of the new cluster is reset.
    Reset {
        /// The shard whose changes were lost.
        shard: ShardId,
    },
    /// Every write that was acknowledged before the latest call of [`Watch::sync`] has been returned.
    Synced,
}

/// One committed change of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchEvent {
    /// The kind of the change.
    pub kind: WatchEventKind,
    /// The full key, including any prefix that is watched.
    pub key: Bytes,
    /// The whole new value of a put. Empty for the other kinds, and in a `keys_only` watch.
    pub value: Bytes,
    /// The type of the new value. The event of a Redis collection has an empty `value`.
    pub value_type: ValueType,
    /// The version of the change. No other event of the same shard has it, and those of a key ascend.
    pub version: u64,
    /// The event's position in its shard, which ascends over all of the shard's keys. It equals `version`,
    /// unless a transaction across groups reserved that version before it was applied.
    pub position: u64,
    /// When the new value expires, in milliseconds since the Unix epoch, or `None` if it has no TTL.
    /// [`Client::keep_alive`] postpones that without an event.
    pub expires_at_ms: Option<u64>,
    /// The key's shard.
    pub shard: ShardId,
    /// Whether the next event of this shard belongs to the same transaction. See [`Watch::is_partial`].
    pub more: bool,
}

/// The kind of a [`WatchEvent`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WatchEventKind {
    /// Any write that leaves the key with a value, including an append, an increment and a change of the TTL.
    Put,
    /// A client deleted the key.
    Delete,
    /// The key's TTL passed. The event comes when the key is removed, and reads find it missing before that,
    /// so it may name a key that a list did not show.
    Expired,
}

impl Client {
    /// Watches the keys in `range` for changes.
    ///
    /// Without [`WatchOptions::from`], the call returns once it has a position in every shard. The watch then
    /// reports every write that starts after the call has returned, and none that was acknowledged before it
    /// began. With a cursor, nothing is sent by default until [`Watch::next`] is called.
    ///
    /// One key, or a prefix or range within one complete `{hashtag}`, needs one shard. Any other range needs
    /// all. A shard that is watched stores a second copy of each write for a while.
    ///
    /// # Errors
    /// * [`ClientError::Invalid`] if the range is empty, a bound is longer than 4 KiB, an option is out of
    ///   range, or the cursor lacks a shard that the range needs.
    /// * [`ClientError::Compacted`] if the cursor is from another cluster, such as the one before a restore.
    /// * [`ClientError::Denied`] unless the user may read the whole range.
    /// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if a shard is unavailable for the whole
    ///   timeout.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{ScanRange, WatchItem, WatchOptions};
    ///
    /// let mut watch = client.watch(ScanRange::Prefix("jobs/".into()), WatchOptions::default()).await?;
    /// loop {
    ///     if let WatchItem::Event(event) = watch.next().await? {
    ///         println!("{:?} {:?}", event.kind, event.key);
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn watch(&self, range: ScanRange, options: WatchOptions) -> Result<Watch, ClientError> {
        Watch::open(self, range, options, Mode::Watch).await
    }

    /// Lists the keys in `range` and then watches them, so that a cache that applies every item in order
    /// equals the range. No change is missed, and none is older than what the list has shown for its key.
    ///
    /// The keys come as [`WatchItem::Listed`], in no particular order, followed by [`WatchItem::ListDone`].
    /// Events of keys that have been listed may come before that. Where [`Client::watch`] would fail with
    /// [`ClientError::Compacted`], this watch returns [`WatchItem::Reset`] and lists the shard again. With
    /// [`WatchOptions::from`], it resumes without a first list.
    ///
    /// # Errors
    /// The same as [`Client::watch`], except for [`ClientError::Compacted`].
    pub async fn list_and_watch(
        &self,
        range: ScanRange,
        options: WatchOptions,
    ) -> Result<Watch, ClientError> {
        Watch::open(self, range, options, Mode::ListAndWatch).await
    }

    /// Like [`Client::list_and_watch`] without a cursor, for a caller that has just obtained the current
    /// position and passes it in [`WatchOptions::from`].
    #[doc(hidden)]
    pub async fn list_from(&self, range: ScanRange, options: WatchOptions) -> Result<Watch, ClientError> {
        Watch::open(self, range, options, Mode::ListFrom).await
    }
}

/// A watch in progress, returned by [`Client::watch`] and [`Client::list_and_watch`]. Dropping it ends it.
///
/// Every committed change in the range is returned exactly once, through leader changes, restarts and shard
/// moves, or the watch fails with [`ClientError::Compacted`]. The events of one shard, and so those of one
/// key, come in the order of their changes. There is no order between shards, so the events of a transaction
/// across shards arrive separately. [`Watch::is_partial`] tells where a transaction ends in a shard.
///
/// A watch fetches events only on demand, and buffers 1 to 2 MiB (or larger values) for each group. A slow
/// consumer does not slow down writers. It falls behind, and fails once the shard has dropped the events that
/// it needs.
pub struct Watch {
    poller: Poller,
    feeds: Feeds,
    /// The number of shards in the cluster.
    shards: u32,
    /// The position after the items that were returned. It is meaningless unless `is_resumable` is set.
    cursor: WatchCursor,
    /// Whether the first list, if there is one, is complete.
    is_resumable: bool,
    /// The shards that are being listed again. The cursor stays at their lost positions until the list is
    /// complete, so a watch that resumes from it resets them again.
    reset_shards: BTreeSet<ShardId>,
    /// The shards whose last returned event had [`WatchEvent::more`].
    partial_shards: BTreeSet<ShardId>,
    /// The rest of the latest response. It never ends with a `Step::Advance`, so the cursor changes only
    /// when an item is returned.
    steps: VecDeque<Step>,
    /// Whether a shard whose changes were lost is listed again.
    relists: bool,
    /// Whether a `ListDone` is still to be returned.
    is_listing: bool,
    /// Whether a `Synced` is still to be returned.
    is_syncing: bool,
    /// The error that has ended the watch.
    error: Option<ClientError>,
}

/// What a watch returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    /// Only changes.
    Watch,
    /// The current keys first, and again for a shard whose changes were lost.
    ListAndWatch,
    /// The same, but a cursor does not replace the first list.
    ListFrom,
}

enum Step {
    /// Moves the cursor in one shard, together with the next item.
    Advance(ShardId, u64),
    Return(WatchItem),
}

/// Returns the resets for a change of the cluster. A consumer may have stored the `old` cluster's shards.
fn resets(old: impl Iterator<Item = ShardId>, new: &[ShardId]) -> VecDeque<Step> {
    let shards: BTreeSet<ShardId> = old.chain(new.iter().copied()).collect();
    shards.into_iter().map(|shard| Step::Return(WatchItem::Reset { shard })).collect()
}

impl Watch {
    async fn open(
        client: &Client,
        range: ScanRange,
        options: WatchOptions,
        mode: Mode,
    ) -> Result<Self, ClientError> {
        client
            .start_pinned(move |pinned| Self::open_pinned(pinned, range.clone(), options.clone(), mode))
            .await
    }

    fn open_pinned(
        client: &Client,
        range: ScanRange,
        options: WatchOptions,
        mode: Mode,
    ) -> BoxFuture<'_, Result<Self, ClientError>> {
        Box::pin(async move {
            let relists = mode != Mode::Watch;
            let registry = client.registry();
            let shards = range.shards(registry.shards);
            validate(&range, &options, &shards)?;
            let WatchOptions { from, keys_only, progress_interval: wait, fail_when_unavailable } = options;
            let failure_time_max = fail_when_unavailable.then(|| client.timeout().saturating_add(wait));
            let options = PollOptions { range, shared: None, keys_only, wait, failure_time_max };
            let mut cursor = WatchCursor::new(&registry, &shards);
            let mut steps = VecDeque::new();
            let resumed = from.as_ref().filter(|from| from.has_same_cluster(&cursor));
            if from.is_some() && resumed.is_none() {
                if !relists {
                    // The cursor may be from this cluster's successor, for which the request waits.
                    if registry.fence.is_some() {
                        Poller::current_positions(client, &options, shards).await?;
                    }
                    let detail = "the cursor is from another cluster, or from before a restore or a cutover"
                        .to_owned();
                    return Err(ClientError::Compacted { detail });
                }
                steps = resets(from.iter().flat_map(|from| from.positions().into_keys()), &shards);
            }
            let positions = match resumed {
                Some(from) => from.positions(),
                None => Poller::current_positions(client, &options, shards.clone()).await?,
            };
            let is_listing = mode == Mode::ListFrom || (relists && resumed.is_none());
            let mut feeds = Feeds::new();
            for shard in &shards {
                let position = *positions.get(shard).ok_or_else(|| {
                    ClientError::Invalid(format!(
                        "the cursor has no position in shard {shard}: resume with the range that it came from"
                    ))
                })?;
                feeds.insert(
                    *shard,
                    if is_listing { Feed::unlisted(Some(position)) } else { Feed::at(position) },
                );
                cursor.set(*shard, position);
            }
            // A watch has no time limit, so an event may take long to arrive.
            let poller = Poller::new(client.with_idle_timeout(client.timeout()), options, shards);
            let shards = registry.shards;
            let mut watch = Self {
                poller,
                feeds,
                shards,
                cursor,
                is_resumable: !is_listing,
                reset_shards: BTreeSet::new(),
                partial_shards: BTreeSet::new(),
                steps,
                relists,
                is_listing,
                is_syncing: false,
                error: None,
            };
            if fail_when_unavailable && resumed.is_some() && !is_listing {
                watch.check_positions().await?;
            }
            Ok(watch)
        })
    }

    /// Polls each shard once, to learn whether it can be read from its position.
    async fn check_positions(&mut self) -> Result<(), ClientError> {
        let feeds = self.cursor.positions().into_iter().map(|(shard, at)| (shard, Feed::at(at))).collect();
        let changes = Poller::poll_once(self.poller.client(), self.poller.options(), feeds).await?;
        let mut compacted = changes.into_iter().filter(|(_, changes)| changes.refusal.is_some());
        compacted.try_for_each(|(shard, _)| self.on_compacted(shard))
    }

    /// Lists the range again in the cluster that has replaced the watch's, whose shards and feeds are new.
    fn move_to_successor(&mut self) -> Result<(), ClientError> {
        if !self.relists {
            let detail =
                "a cutover has replaced the cluster, which ends the cursors of its watches".to_owned();
            return Err(ClientError::Compacted { detail });
        }
        let client = self.poller.client().pinned();
        let options = self.poller.options().clone();
        let registry = client.registry();
        let shards = options.range.shards(registry.shards);
        self.shards = registry.shards;
        self.cursor = WatchCursor::new(&registry, &shards);
        self.steps = resets(self.feeds.keys().copied(), &shards);
        self.feeds = shards.iter().map(|shard| (*shard, Feed::unlisted(None))).collect();
        self.reset_shards.clear();
        self.is_resumable = false;
        self.is_listing = true;
        self.poller = Poller::new(client, options, shards);
        Ok(())
    }

    /// Waits for the next item, without a time limit. The method is cancel-safe: if its future is dropped, no
    /// item is lost and the cursor does not change.
    ///
    /// # Errors
    /// An error ends the watch, and later calls return it again. [`Watch::cursor`] remains valid.
    ///
    /// * [`ClientError::Compacted`] if a shard no longer has the changes after the cursor, or a cutover has
    ///   replaced the cluster.
    /// * [`ClientError::Denied`] if the user may not read the whole range, or no longer may.
    /// * [`ClientError::Refused`] with [`Code::Invalid`](crate::Code::Invalid) if the cursor is ahead of a
    ///   shard.
    /// * [`ClientError::Timeout`] or [`ClientError::Unreachable`], but only with
    ///   [`WatchOptions::fail_when_unavailable`].
    pub async fn next(&mut self) -> Result<WatchItem, ClientError> {
        loop {
            if let Some(error) = &self.error {
                return Err(error.clone());
            }
            if let Some(item) = self.take_item() {
                return Ok(item);
            }
            let result = match self.poller.next(&self.feeds).await {
                Ok(response) => self.on_response(response),
                Err(_) if self.poller.client().has_successor() => self.move_to_successor(),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                self.poller.stop();
                self.error = Some(error);
            }
        }
    }

    /// Returns the position after the items that [`Watch::next`] has returned, or `None` while the first
    /// list in a cluster is incomplete. A consumer that stores it atomically with the effects of those items
    /// processes each change exactly once. If it resumes while a shard is listed again, that shard is reset
    /// again.
    pub fn cursor(&self) -> Option<WatchCursor> {
        self.is_resumable.then(|| self.cursor.clone())
    }

    /// Returns whether a list is incomplete, so that a [`WatchItem::ListDone`] is still to come.
    pub fn is_listing(&self) -> bool {
        self.is_listing
    }

    /// Returns whether the items so far end inside a list or a transaction. Otherwise, they add up to a state
    /// that each shard had. A cache that shows its changes only then never shows half of a transaction within
    /// one `{hashtag}`.
    ///
    /// A watch does not know that its first cursor is inside a transaction, so such a cache stores none then.
    pub fn is_partial(&self) -> bool {
        self.is_listing || !self.partial_shards.is_empty()
    }

    /// Makes [`Watch::next`] return [`WatchItem::Synced`] once it has returned every write that was
    /// acknowledged before this call, and any list is complete. A cache can use this to read its own writes.
    ///
    /// The call only asks each shard for its current version. Calls whose `Synced` has not been returned yet
    /// share one.
    ///
    /// # Errors
    /// The errors of [`Client::watch`] without a cursor. They do not end the watch.
    pub fn sync(&mut self) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let client = self.poller.client();
            let shards = self.feeds.keys().copied().collect();
            match Poller::current_positions(client, self.poller.options(), shards).await {
                Ok(positions) => {
                    self.feeds.iter_mut().for_each(|(shard, feed)| feed.sync_version = positions[shard])
                }
                // The new list satisfies the sync.
                Err(_) if self.poller.client().has_successor() => self.move_to_successor()?,
                Err(error) => return Err(error),
            }
            self.is_syncing = true;
            self.poller.interrupt(&self.feeds);
            Ok(())
        })
    }

    /// Makes the polls wait for no event until the watch has reached `target`, a cursor of its range.
    #[doc(hidden)]
    pub fn catch_up_to(&mut self, target: &WatchCursor) {
        for (shard, feed) in &mut self.feeds {
            feed.sync_version = feed.sync_version.max(target.position(*shard));
        }
        self.poller.interrupt(&self.feeds);
    }

    /// Returns the shard of `key`, which tells a cache whether a [`WatchItem::Reset`] discards the key.
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        shard_of_key(key, self.shards)
    }

    /// Returns the approximate size of the keys and values that were received and not returned yet.
    pub fn buffered_bytes(&self) -> usize {
        let step_bytes = |step: &Step| match step {
            Step::Return(WatchItem::Event(event)) => event.key.len() + event.value.len(),
            Step::Return(WatchItem::Listed(row)) => row_bytes(row),
            _ => 0,
        };
        let held_bytes: usize = self.feeds.values().map(Feed::held_bytes).sum();
        self.steps.iter().map(step_bytes).sum::<usize>() + held_bytes + self.poller.buffered_bytes()
    }

    /// Converts the watch into a stream of the results of [`Watch::next`], which ends after an error. Use the
    /// watch itself if you need its cursor.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchItem, ClientError>> + Send + Unpin {
        Box::pin(futures::stream::try_unfold(self, |mut watch| async move {
            Ok(Some((watch.next().await?, watch)))
        }))
    }

    /// Returns the next item that needs no request.
    fn take_item(&mut self) -> Option<WatchItem> {
        while let Some(step) = self.steps.pop_front() {
            match step {
                Step::Advance(shard, _) if self.reset_shards.contains(&shard) => {}
                Step::Advance(shard, version) => self.cursor.set(shard, version),
                Step::Return(item) => {
                    match &item {
                        WatchItem::Event(event) if event.more => _ = self.partial_shards.insert(event.shard),
                        WatchItem::Event(WatchEvent { shard, .. }) | WatchItem::Reset { shard } => {
                            self.partial_shards.remove(shard);
                        }
                        _ => {}
                    }
                    return Some(item);
                }
            }
        }
        if self.is_listing {
            if !self.feeds.values().all(Feed::is_listed) {
                return None;
            }
            for (shard, feed) in &self.feeds {
                self.cursor.set(*shard, feed.released().expect("a listed shard has a position"));
            }
            self.is_listing = false;
            self.is_resumable = true;
            self.reset_shards.clear();
            return Some(WatchItem::ListDone);
        }
        if self.is_syncing && !self.feeds.values().any(Feed::is_behind) {
            self.is_syncing = false;
            return Some(WatchItem::Synced);
        }
        None
    }

    fn on_response(&mut self, response: Response) -> Result<(), ClientError> {
        match response {
            Response::Page { versions, rows, next } => {
                for (shard, version) in versions {
                    self.feed(shard).on_page(version, next.clone());
                }
                self.steps.extend(rows.into_iter().map(|row| Step::Return(WatchItem::Listed(row))));
            }
            Response::Changes(changes) => {
                let (compacted, changes): (BTreeMap<_, _>, _) =
                    changes.into_iter().partition(|(_, changes)| changes.refusal.is_some());
                compacted.into_keys().try_for_each(|shard| self.on_compacted(shard))?;
                self.on_changes(changes);
            }
        }
        Ok(())
    }

    fn on_compacted(&mut self, shard: ShardId) -> Result<(), ClientError> {
        if !self.relists {
            let after = self.feed(shard).position.unwrap_or_default();
            let detail = format!("shard {shard} no longer has the changes after version {after}");
            return Err(ClientError::Compacted { detail });
        }
        // This also satisfies a pending sync, because the shard's new position is requested after it.
        *self.feed(shard) = Feed::unlisted(None);
        self.is_listing = true;
        self.reset_shards.insert(shard);
        self.steps.push_back(Step::Return(WatchItem::Reset { shard }));
        Ok(())
    }

    fn on_changes(&mut self, changes: BTreeMap<ShardId, ShardChanges>) {
        let mut has_events = false;
        for (shard, changes) in changes {
            let feed = self.feed(shard);
            let mut events: Vec<_> =
                feed.on_changes(changes).into_iter().filter_map(|change| to_event(shard, change)).collect();
            let through = Step::Advance(shard, feed.released().expect("the shard has responded"));
            // The cursor passes the versions after the shard's last event only together with that event.
            let Some(last) = events.pop() else {
                self.steps.push_front(through);
                continue;
            };
            for event in events {
                let advance = Step::Advance(shard, event.position);
                self.steps.extend([advance, Step::Return(WatchItem::Event(event))]);
            }
            self.steps.extend([through, Step::Return(WatchItem::Event(last))]);
            has_events = true;
        }
        if self.is_listing && !has_events {
            self.steps.retain(|step| matches!(step, Step::Return(_)));
        } else if !has_events {
            self.steps.push_back(Step::Return(WatchItem::Progress));
        }
    }

    fn feed(&mut self, shard: ShardId) -> &mut Feed {
        self.feeds.get_mut(&shard).expect("a response has only requested shards")
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("range", &self.poller.options().range)
            .field("cursor", &self.cursor())
            .finish_non_exhaustive()
    }
}

fn validate(range: &ScanRange, options: &WatchOptions, shards: &[ShardId]) -> Result<(), ClientError> {
    range.validate()?;
    let (start, end) = range.bounds();
    let message = if !end.is_empty() && start >= end {
        "the range is empty, so it would never change: its start must be less than its end".to_owned()
    } else if !PROGRESS_INTERVALS.contains(&options.progress_interval) {
        let (min, max) = PROGRESS_INTERVALS.into_inner();
        format!("progress_interval is {:?}: it must be {min:?} to {max:?}", options.progress_interval)
    } else if shards.is_empty() {
        "the cluster has no shards".to_owned()
    } else {
        return Ok(());
    };
    Err(ClientError::Invalid(message))
}

fn to_event(shard: ShardId, Change { event, more }: Change) -> Option<WatchEvent> {
    let kind = match event.kind() {
        EventKind::Put => WatchEventKind::Put,
        EventKind::Delete => WatchEventKind::Delete,
        EventKind::Expired => WatchEventKind::Expired,
        EventKind::Skipped => return None,
    };
    let expires_at_ms = (event.expires_at_ms != 0).then_some(event.expires_at_ms);
    let value_type = event.value_type();
    let Event { key, value, version: position, key_version, .. } = event;
    let version = if key_version == 0 { position } else { key_version };
    Some(WatchEvent { kind, key, value, value_type, version, position, expires_at_ms, shard, more })
}
