//! The watchers of one keyspace on one node, and the rules for their responses. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_client::shared_watch::Selection;
use flotilla_etcd_messages::keyspace::Keyspace;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::{ResponseHeader, WatchCreateRequest, WatchResponse};
use flotilla_gateway::RangeIndex;
use flotilla_resources::resource::Permit;
use flotilla_server::quota::{ClientQuota, MemoryPermit, Work};
use flotilla_types::mutants::{self, Mutant};
use futures::FutureExt;
use tokio::sync::Notify;

use super::outbox::{Batch, Delivery, Outbox};
use super::read::{End, History, revision_of};
use super::watcher::{Scope, State, Watcher};
use crate::traffic::Counters;
use crate::uncreated::UNCREATED_ID;

/// The `watch_id` of a response that belongs to no single watcher.
const NO_WATCHER: i64 = -1;
/// Watchers take one of their connection's 4,096 permits of [`Work::Poll`] for this much memory. A connection
/// can thus have about 30,000 with short keys, in half of its memory.
const BLOCK_BYTES: usize = 4096;
/// A start revision that is further ahead than this, and that a deleted keyspace of the same name had
/// reached, is taken for one of that keyspace.
const FUTURE_REVISIONS_MAX: i64 = 100;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const TOO_MANY: &str = "this connection has reached its limit of about 30,000 watchers: watch a common \
                        prefix instead of many keys, or use another connection";
const REPLACED: &str = "the keyspace has been deleted or replaced: read the keys again";
const TOO_LARGE: &str = "the events of one revision exceed the limit of 64 MiB: read the keys again";

pub(super) type StreamId = u64;

pub(super) struct Stream {
    pub outbox: Outbox,
    /// Wakes the session.
    pub wake: Arc<Notify>,
    pub end: Option<End>,
    watchers: BTreeMap<i64, Watcher>,
    /// The ids of the watchers that are [`State::Behind`].
    behind: BTreeSet<i64>,
    next_id: i64,
    watcher_bytes: usize,
    blocks: Vec<(Permit, Option<MemoryPermit>)>,
}

impl Stream {
    /// Counts `bytes` as the memory of the watchers. Returns false if the connection has too many.
    fn charge(&mut self, bytes: usize) -> bool {
        let quota = &self.outbox.quota;
        while self.blocks.len() * BLOCK_BYTES < bytes {
            let Some(permit) = tokio::task::unconstrained(quota.permit(Work::Poll)).now_or_never() else {
                self.blocks.truncate(self.watcher_bytes.div_ceil(BLOCK_BYTES));
                return false;
            };
            self.blocks.push((permit, quota.acquire_memory(BLOCK_BYTES)));
        }
        self.blocks.truncate(bytes.div_ceil(BLOCK_BYTES));
        self.watcher_bytes = bytes;
        true
    }

    pub fn is_behind(&self) -> bool {
        !self.behind.is_empty()
    }

    fn fall_behind(&mut self, id: i64, feed_next: i64) {
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|watcher| watcher.state == State::Synced) {
            watcher.state = State::Behind;
            watcher.next = watcher.next.max(feed_next);
            self.behind.insert(id);
            self.wake.notify_one();
        }
    }
}

/// The events of a batch that are in one range.
struct Matches {
    span: Range<usize>,
    /// The revisions of the last put and the last deletion, or 0.
    last_put: i64,
    last_delete: i64,
}

impl Matches {
    /// Returns the part of `batch` that `watcher` has yet to get, if there is any.
    fn delivery(&self, batch: &Arc<Batch>, watch_id: i64, watcher: &Watcher) -> Option<Delivery> {
        let Watcher { options, next, .. } = *watcher;
        let is_due =
            options.has_puts && self.last_put >= next || options.has_deletes && self.last_delete >= next;
        is_due.then(|| {
            let seen = batch.events[self.span.clone()].partition_point(|event| revision_of(event) < next);
            let span = self.span.start + seen..self.span.end;
            Delivery { batch: batch.clone(), span, watch_id, range: watcher.range.clone(), options }
        })
    }
}

/// Finds the watched ranges that have any of `events`.
fn find<'a>(index: &'a RangeIndex, events: &[Event]) -> BTreeMap<&'a Selection, Matches> {
    let mut found = BTreeMap::new();
    for (at, event) in events.iter().enumerate() {
        let Some(kv) = &event.kv else { continue };
        index.find(&kv.key, &mut |range| {
            let matches = found.entry(range).or_insert(Matches { span: at..at, last_put: 0, last_delete: 0 });
            matches.span.end = at + 1;
            match event.r#type() {
                EventType::Put => matches.last_put = kv.mod_revision,
                EventType::Delete => matches.last_delete = kv.mod_revision,
            }
        });
    }
    found
}

/// One read for watchers that are behind.
pub(super) struct CatchUp {
    pub ids: Vec<i64>,
    pub from: i64,
    pub scope: Scope,
}

/// What a node remembers of a keyspace's name while no one watches it.
#[derive(Clone, Copy, Default)]
pub(super) struct Lineage {
    id: u64,
    revision: i64,
    /// The highest revision that an earlier keyspace of the name is known to have reached.
    predecessor_revision: i64,
}

impl Lineage {
    /// Returns whether the watchers so far can continue in `keyspace`.
    fn continues_in(self, keyspace: &Keyspace) -> bool {
        self.id == keyspace.id || self.id == UNCREATED_ID
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// The header of the feed's latest read. Its revision is 0 before the first.
    header: ResponseHeader,
    compacted: i64,
    /// The feed's position. Synced watchers have all their events before this revision in their outboxes.
    pub next: i64,
    /// What the feed must read. `None` while there are no watchers.
    pub scope: Option<Scope>,
    pub lineage: Lineage,
    pub streams: BTreeMap<StreamId, Stream>,
    last_stream: StreamId,
    /// The watchers that have not ended.
    ranges: BTreeMap<Selection, BTreeSet<(StreamId, i64)>>,
    /// The index of `ranges`, unless they have changed.
    index: Option<RangeIndex>,
    /// The streams that have requested progress, and the revision that the reply must reach.
    progress: BTreeMap<StreamId, i64>,
    counters: Arc<Counters>,
}

impl Table {
    pub fn open(&mut self, quota: ClientQuota, wake: Arc<Notify>) -> StreamId {
        self.last_stream += 1;
        let stream = Stream {
            outbox: Outbox::new(quota),
            wake,
            end: None,
            watchers: BTreeMap::new(),
            behind: BTreeSet::new(),
            next_id: 0,
            watcher_bytes: 0,
            blocks: Vec::new(),
        };
        self.streams.insert(self.last_stream, stream);
        self.last_stream
    }

    /// Removes the watchers of a stream that is ending, without a reply.
    pub fn remove_watchers(&mut self, stream_id: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        stream.behind.clear();
        stream.charge(0);
        self.progress.remove(&stream_id);
        for (id, watcher) in std::mem::take(&mut stream.watchers) {
            if watcher.state != State::Ended {
                self.unlist(&watcher.range, stream_id, id);
            }
        }
    }

    pub fn close(&mut self, stream_id: StreamId) -> Option<Outbox> {
        self.remove_watchers(stream_id);
        Some(self.streams.remove(&stream_id)?.outbox)
    }

    fn unlist(&mut self, range: &Selection, stream_id: StreamId, id: i64) {
        self.counters.watchers.fetch_sub(1, Ordering::Relaxed);
        let members = self.ranges.get_mut(range);
        if members.is_some_and(|members| members.remove(&(stream_id, id)) && members.is_empty()) {
            self.ranges.remove(range);
            self.index = None;
            self.scope.take_if(|_| self.ranges.is_empty());
        }
    }

    /// Returns whether the feed has read all revisions that it knows of.
    pub fn is_current(&self) -> bool {
        self.next > self.header.revision
    }

    /// Answers a request for a watcher. The feed must have completed a read that began after the request.
    pub fn create(&mut self, stream_id: StreamId, request: &WatchCreateRequest) {
        let header = Some(self.header);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let created = WatchResponse { header, watch_id: NO_WATCHER, created: true, ..Default::default() };
        let watcher = match Watcher::new(request, self.header.revision) {
            _ if request.start_revision < 0 => Err(COMPACTED),
            None => Err(EMPTY_RANGE),
            Some(_) if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) => {
                Err(DUPLICATE_ID)
            }
            Some(watcher) if !stream.charge(stream.watcher_bytes + watcher.bytes()) => Err(TOO_MANY),
            Some(watcher) => Ok(watcher),
        };
        let watcher = match watcher {
            Ok(watcher) => watcher,
            Err(reason) => {
                return stream.outbox.reply(WatchResponse {
                    canceled: true,
                    cancel_reason: reason.into(),
                    ..created
                });
            }
        };
        let mut id = request.watch_id;
        if id == 0 {
            id = (stream.next_id..).find(|id| !stream.watchers.contains_key(id)).unwrap_or_default();
            stream.next_id = id + 1;
        }
        stream.outbox.reply(WatchResponse { watch_id: id, ..created });
        self.counters.watchers.fetch_add(1, Ordering::Relaxed);
        self.scope = Some(Scope::with(self.scope.take(), &watcher));
        let members = self.ranges.entry(watcher.range.clone()).or_default();
        self.index.take_if(|_| members.is_empty());
        members.insert((stream_id, id));
        let next = watcher.next;
        stream.watchers.insert(id, watcher);
        if next < self.compacted {
            self.end(stream_id, id, self.compacted, "");
        } else if next < self.next {
            stream.fall_behind(id, 0);
        } else if next > self.header.revision + FUTURE_REVISIONS_MAX
            && next <= self.lineage.predecessor_revision + 1
        {
            self.end(stream_id, id, self.compacted, REPLACED);
        }
    }

    /// Answers a client's request to cancel a watcher. An unknown id gets no reply.
    pub fn cancel(&mut self, stream_id: StreamId, id: i64) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let Some(watcher) = stream.watchers.remove(&id) else { return };
        stream.behind.remove(&id);
        stream.charge(stream.watcher_bytes - watcher.bytes());
        let header = Some(self.header);
        stream.outbox.reply(WatchResponse { header, watch_id: id, canceled: true, ..Default::default() });
        if watcher.state != State::Ended {
            self.unlist(&watcher.range, stream_id, id);
        }
        self.answer_progress();
    }

    /// Cancels a watcher as compacted, which makes its client read the keys again.
    fn end(&mut self, stream_id: StreamId, id: i64, compacted: i64, reason: &str) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let Some(watcher) = stream.watchers.get_mut(&id).filter(|it| it.state != State::Ended) else {
            return;
        };
        watcher.state = State::Ended;
        stream.behind.remove(&id);
        stream.outbox.reply(WatchResponse {
            header: Some(ResponseHeader { revision: 0, ..self.header }),
            watch_id: id,
            canceled: true,
            compact_revision: compacted.max(1),
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
        let range = watcher.range.clone();
        self.unlist(&range, stream_id, id);
    }

    fn members(&self) -> Vec<(StreamId, i64)> {
        self.ranges.values().flatten().copied().collect()
    }

    /// Cancels all watchers, because their keyspace no longer exists.
    pub fn end_all(&mut self) {
        self.progress.clear();
        for (stream_id, id) in self.members() {
            self.end(stream_id, id, 0, REPLACED);
        }
    }

    /// Ends the streams that have watchers.
    pub fn fail(&mut self, end: &End) {
        for stream in self.streams.values_mut().filter(|stream| !stream.watchers.is_empty()) {
            stream.end = Some(end.clone());
            stream.wake.notify_one();
        }
    }

    /// Records the state of the keyspace in the feed's latest read, whose header is `header`.
    pub fn observe(
        &mut self,
        keyspace: &Keyspace,
        header: ResponseHeader,
        counters: impl FnOnce() -> Arc<Counters>,
    ) {
        let Lineage { revision, mut predecessor_revision, .. } = self.lineage;
        if !self.lineage.continues_in(keyspace) || keyspace.revision < revision {
            self.end_all();
            predecessor_revision = predecessor_revision.max(revision);
        }
        self.lineage = Lineage { id: keyspace.id, revision: keyspace.revision, predecessor_revision };
        self.header = header;
        self.compacted = keyspace.compacted;
        if self.ranges.is_empty() {
            self.next = keyspace.revision + 1;
            self.counters = counters();
        }
    }

    /// Queues what the feed has read from its position on, unless a new watcher needs more than `scope`.
    pub fn publish(&mut self, scope: &Scope, history: History) {
        if self.scope.as_ref() != Some(scope) {
            return;
        }
        let next = match history {
            History::Events { events, next } => {
                self.fan_out(events);
                next
            }
            // Each session finds out what this means for its watchers.
            History::Compacted | History::TooLarge(_) => {
                for (stream_id, id) in self.members() {
                    self.streams.entry(stream_id).and_modify(|stream| stream.fall_behind(id, self.next));
                }
                self.header.revision + 1
            }
        };
        self.next = next;
        self.answer_progress();
    }

    fn fan_out(&mut self, events: Vec<Event>) {
        if events.is_empty() {
            return;
        }
        let batch = Batch::new(events, self.header, true, self.counters.clone());
        let index = self.index.get_or_insert_with(|| RangeIndex::new(self.ranges.keys().cloned()));
        for (range, matches) in find(index, &batch.events) {
            for (stream_id, id) in self.ranges.get(range).into_iter().flatten() {
                let Some(stream) = self.streams.get_mut(stream_id) else { continue };
                let synced = stream.watchers.get_mut(id).filter(|watcher| watcher.state == State::Synced);
                let Some(watcher) = synced else { continue };
                let Some(delivery) = matches.delivery(&batch, *id, watcher) else { continue };
                if stream.outbox.accepts(&batch) {
                    watcher.has_had_event = true;
                    stream.outbox.deliver(delivery);
                } else {
                    stream.fall_behind(*id, self.next);
                }
            }
        }
    }

    /// Plans one read for up to `watchers_max` watchers of a stream that are behind.
    pub fn plan(&self, stream_id: StreamId, watchers_max: usize) -> Option<CatchUp> {
        let stream = self.streams.get(&stream_id)?;
        let ids: Vec<_> = stream.behind.iter().copied().take(watchers_max).collect();
        let watchers = ids.iter().filter_map(|id| stream.watchers.get(id));
        let from = watchers.clone().map(|watcher| watcher.next).min()?;
        let scope = watchers.fold(None, |scope, watcher| Some(Scope::with(scope, watcher)))?;
        Some(CatchUp { ids, from, scope })
    }

    /// Queues the result of the read `plan`. It is `None` if the keyspace has been deleted.
    pub fn catch_up(&mut self, stream_id: StreamId, plan: &CatchUp, read: Option<(Keyspace, History)>) {
        let Some((keyspace, history)) = read.filter(|(keyspace, _)| self.lineage.continues_in(keyspace))
        else {
            return plan.ids.iter().for_each(|id| self.end(stream_id, *id, 0, REPLACED));
        };
        // History that awaits purging is only for the feed.
        let (oldest, reason) = match history {
            History::TooLarge(revision) => (revision + 1, TOO_LARGE),
            History::Compacted => (keyspace.compacted.max(plan.from + 1), ""),
            History::Events { .. } => (keyspace.compacted, ""),
        };
        for id in &plan.ids {
            let watcher = self.streams.get(&stream_id).and_then(|stream| stream.watchers.get(id));
            if watcher.is_some_and(|watcher| watcher.next < oldest) {
                self.end(stream_id, *id, oldest, reason);
            }
        }
        if let History::Events { mut events, next } = history {
            let compacted = events.iter_mut().take_while(|event| revision_of(event) <= keyspace.compacted);
            compacted.for_each(|event| event.prev_kv = None);
            // Some clients resume after the header's revision, so it must not exceed what the page covers.
            let header = ResponseHeader { revision: keyspace.revision.min(next - 1), ..self.header };
            self.advance(stream_id, plan, &Batch::new(events, header, false, self.counters.clone()), next);
        }
        self.answer_progress();
    }

    /// Brings the watchers of `plan` to the revision `next`, before which `batch` has all their events.
    fn advance(&mut self, stream_id: StreamId, plan: &CatchUp, batch: &Arc<Batch>, next: i64) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let index = self.index.get_or_insert_with(|| RangeIndex::new(self.ranges.keys().cloned()));
        let found = find(index, &batch.events);
        for id in &plan.ids {
            let Some(watcher) = stream.watchers.get_mut(id).filter(|it| it.state == State::Behind) else {
                continue;
            };
            if let Some(delivery) = found.get(&watcher.range).and_then(|it| it.delivery(batch, *id, watcher))
            {
                watcher.has_had_event = true;
                stream.outbox.deliver(delivery);
            }
            watcher.next = watcher.next.max(next);
            if watcher.next >= self.next {
                watcher.state = State::Synced;
                stream.behind.remove(id);
            }
        }
    }

    /// Reports the keyspace's revision once all watchers of the stream have their events up to it. The feed
    /// must have completed a read that began after the request.
    pub fn request_progress(&mut self, stream_id: StreamId) {
        self.progress.insert(stream_id, self.header.revision);
        self.answer_progress();
    }

    fn answer_progress(&mut self) {
        let header = ResponseHeader { revision: self.next - 1, ..self.header };
        self.progress.retain(|stream_id, revision_min| {
            let Some(stream) = self.streams.get_mut(stream_id) else { return false };
            let is_waiting = stream.is_behind() || header.revision < *revision_min;
            if is_waiting && !mutants::is_injected(Mutant::ProgressBeforeEvents) {
                return true;
            }
            let watchers = stream.watchers.values().filter(|watcher| watcher.state != State::Ended);
            // Like etcd, say nothing to a stream without watchers, or with one that has not started.
            if watchers.clone().map(|it| it.start).max().is_none_or(|start| start > self.header.revision) {
                return false;
            }
            // A client resumes after the reported revision, which must not precede an event that it has.
            if watchers.clone().any(|watcher| watcher.next > self.next || watcher.start > header.revision) {
                return true;
            }
            stream.outbox.reply(WatchResponse {
                header: Some(header),
                watch_id: NO_WATCHER,
                ..Default::default()
            });
            false
        });
    }

    /// Reports progress to the synced watchers that want it and have had no event since the previous call.
    pub fn notify_progress(&mut self, stream_id: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream_id).filter(|it| !it.outbox.is_full()) else { return };
        let header = Some(ResponseHeader { revision: self.next - 1, ..self.header });
        for (id, watcher) in stream.watchers.iter_mut().filter(|(_, watcher)| watcher.wants_progress) {
            let is_due =
                watcher.state == State::Synced && watcher.start < self.next && watcher.next <= self.next;
            if !std::mem::take(&mut watcher.has_had_event) && is_due {
                stream.outbox.reply(WatchResponse { header, watch_id: *id, ..WatchResponse::default() });
            }
        }
    }
}
