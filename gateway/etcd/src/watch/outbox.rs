//! The queue of one stream's responses.
//!
//! It holds references to [`Batch`]es, which all streams share. The responses of a watcher are built from a
//! batch only when the client is ready for them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use flotilla_client::shared_watch::Selection;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::rpc::{ResponseHeader, WatchResponse};
use flotilla_server::quota::{ClientQuota, MemoryPermit};
use prost::Message;

use super::read::{bytes_of, revision_of};
use super::watcher::Options;
use crate::traffic::Counters;

/// The size from which an outbox takes no further batch, and its session no further request.
pub(super) const OUTBOX_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The steps in which an outbox is counted against its connection's memory.
const CHARGE_BYTES_MIN: usize = 16 * 1024;
/// A synced watcher gets one response for each revision, as from etcd, unless a batch has more than this.
const SEPARATE_REVISIONS_MAX: i64 = 16;
/// The size at which etcd divides a response, if the watcher allows fragments.
pub(super) const FRAGMENT_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The events of one read, in whole revisions.
pub(super) struct Batch {
    pub events: Vec<Event>,
    /// In a session's batch, it has the last revision that the read covers.
    header: ResponseHeader,
    /// Whether the feed has read it.
    is_shared: bool,
    bytes: usize,
    counters: Arc<Counters>,
}

impl Batch {
    pub fn new(
        events: Vec<Event>,
        header: ResponseHeader,
        is_shared: bool,
        counters: Arc<Counters>,
    ) -> Arc<Self> {
        Arc::new(Self { bytes: bytes_of(&events), events, header, is_shared, counters })
    }
}

/// One watcher's part of a batch.
pub(super) struct Delivery {
    pub batch: Arc<Batch>,
    /// The indexes between which the watcher's events lie.
    pub span: Range<usize>,
    pub watch_id: i64,
    pub range: Selection,
    pub options: Options,
}

impl Delivery {
    /// Appends the next response to `responses`, or its fragments. It may skip events and append nothing.
    fn take(&mut self, responses: &mut VecDeque<WatchResponse>) {
        let Self { batch, span, watch_id, range, options } = self;
        let mut rest = &batch.events[span.clone()];
        let (Some(first), Some(last)) = (rest.first().map(revision_of), rest.last().map(revision_of)) else {
            return;
        };
        if batch.is_shared && last - first < SEPARATE_REVISIONS_MAX {
            rest = &rest[..rest.partition_point(|event| revision_of(event) == first)];
        }
        span.start += rest.len();
        let is_wanted = |event: &&Event| {
            let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
            options.allows(event) && *range.start <= *key && (range.end.is_empty() || *key < *range.end)
        };
        let view = |event: &Event| Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.as_ref().filter(|_| options.has_prev_kv).cloned(),
        };
        let mut events: Vec<_> = rest.iter().filter(is_wanted).map(view).collect();
        let Some(last) = events.last() else { return };
        batch.counters.events.fetch_add(events.len() as u64, Ordering::Relaxed);
        let revision = if batch.is_shared { revision_of(last) } else { batch.header.revision };
        let header = Some(ResponseHeader { revision, ..batch.header });
        loop {
            let count = if options.may_fragment { fragment_len(&events) } else { events.len() };
            let later = events.split_off(count);
            let fragment = !later.is_empty();
            let watch_id = *watch_id;
            responses.push_back(WatchResponse { header, watch_id, fragment, events, ..Default::default() });
            if !fragment {
                return;
            }
            events = later;
        }
    }
}

/// Returns how many of `events` the first fragment has.
fn fragment_len(events: &[Event]) -> usize {
    // The response's other fields, and each event's tag and length.
    let mut bytes = 64;
    let fits = |event: &&Event| {
        bytes += event.encoded_len() + 4;
        bytes < FRAGMENT_BYTES_MAX
    };
    events.iter().take_while(fits).count().max(1)
}

enum Item {
    Reply(WatchResponse),
    Events(Delivery),
}

/// What a client has taken from its outbox.
#[derive(Default)]
pub(super) struct Responses {
    items: VecDeque<Item>,
    built: VecDeque<WatchResponse>,
    memory: Vec<MemoryPermit>,
}

impl Iterator for Responses {
    type Item = WatchResponse;

    fn next(&mut self) -> Option<WatchResponse> {
        while self.built.is_empty() {
            if let Some(Item::Events(delivery)) = self.items.front_mut()
                && !delivery.span.is_empty()
            {
                delivery.take(&mut self.built);
                continue;
            }
            match self.items.pop_front() {
                Some(Item::Reply(reply)) => return Some(reply),
                Some(Item::Events(_)) => {}
                None => {
                    *self = Self::default();
                    break;
                }
            }
        }
        self.built.pop_front()
    }
}

pub(super) struct Outbox {
    pub quota: ClientQuota,
    queued: Responses,
    bytes: usize,
    /// The part of `bytes` that no permit counts yet.
    uncharged_bytes: usize,
    waker: Option<Waker>,
}

impl Outbox {
    pub fn new(quota: ClientQuota) -> Self {
        Self { quota, queued: Responses::default(), bytes: 0, uncharged_bytes: 0, waker: None }
    }

    pub fn is_empty(&self) -> bool {
        self.queued.items.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= OUTBOX_BYTES_MAX
    }

    /// Returns whether the session may read another batch. A client that has taken everything always gets
    /// one, so that other streams of its connection cannot stop it.
    pub fn accepts_read(&self) -> bool {
        self.is_empty() || !self.is_full() && self.quota.has_memory(0)
    }

    /// Returns whether the feed may queue a part of `batch`.
    pub fn accepts(&self, batch: &Arc<Batch>) -> bool {
        self.ends_with(batch) || !self.is_full() && self.quota.has_memory(batch.bytes)
    }

    fn ends_with(&self, batch: &Arc<Batch>) -> bool {
        matches!(self.queued.items.back(), Some(Item::Events(last)) if Arc::ptr_eq(&last.batch, batch))
    }

    pub fn reply(&mut self, reply: WatchResponse) {
        self.push(Item::Reply(reply), 0);
    }

    pub fn deliver(&mut self, delivery: Delivery) {
        let bytes = if self.ends_with(&delivery.batch) { 0 } else { delivery.batch.bytes };
        self.push(Item::Events(delivery), bytes);
    }

    fn push(&mut self, item: Item, batch_bytes: usize) {
        self.queued.items.push_back(item);
        self.bytes += size_of::<Item>() + batch_bytes;
        self.uncharged_bytes += size_of::<Item>() + batch_bytes;
        if self.uncharged_bytes >= CHARGE_BYTES_MIN {
            self.queued.memory.extend(self.quota.acquire_memory(std::mem::take(&mut self.uncharged_bytes)));
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub fn take(&mut self) -> Responses {
        (self.bytes, self.uncharged_bytes) = (0, 0);
        std::mem::take(&mut self.queued)
    }

    /// Takes all that is queued, once there is anything.
    pub fn poll_take(&mut self, cx: &Context<'_>) -> Poll<Responses> {
        if self.is_empty() {
            self.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.take())
    }
}
