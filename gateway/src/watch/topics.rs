//! The subscribers of one feed, grouped by their range into *topics*, and the deliveries to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::shared_watch::{Changes, Selection};
use flotilla_client::{ShardId, WatchCursor, WatchEvent};
use tokio::time::Instant;

use super::index::RangeIndex;
use super::response::{Cursor, Event};
use super::subscription::{Delivery, Subscriber};
use crate::error::Error;

/// A subscriber is evicted once the feed has published this much after a delivery that it has not taken. That
/// bounds the memory of all queues together.
const LAG_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How much is published between two searches for such subscribers.
const EVICTION_INTERVAL_BYTES: usize = LAG_BYTES_MAX / 8;
/// The maximum number of pairs of an event and a topic in one response of a group. Only hundreds of different
/// ranges that overlap reach it.
const MATCHES_MAX: usize = 256 * 1024;
/// The approximate memory of a delivery, with two cursors of one shard.
const DELIVERY_BYTES: usize = 512;

pub(super) struct Topics {
    subscribers: BTreeMap<Selection, Vec<Member>>,
    /// The index of the topics, unless one has been added since it was last needed.
    index: Option<RangeIndex>,
    /// The position up to which every subscriber has been sent its changes.
    cursor: Arc<Cursor>,
    /// The approximate memory of a cursor of all shards, with its text.
    cursor_bytes: usize,
    published_bytes: usize,
    evicted_at_bytes: usize,
}

struct Member {
    subscriber: Subscriber,
    sent_at: Instant,
}

/// Returns the part of `cursor`, which has all shards, that a watcher of `selection` needs.
pub(super) fn cursor_of(cursor: &Arc<Cursor>, selection: &Selection) -> Arc<Cursor> {
    selection.shard.map_or_else(|| cursor.clone(), |shard| Cursor::new(cursor.value.of_shard(shard)))
}

impl Topics {
    pub fn new(cursor: WatchCursor) -> Self {
        Self {
            subscribers: BTreeMap::new(),
            index: None,
            cursor_bytes: 2 * size_of::<u64>() * cursor.positions().len(),
            cursor: Cursor::new(cursor),
            published_bytes: 0,
            evicted_at_bytes: 0,
        }
    }

    /// Returns the ranges that have subscribers, in ascending order.
    pub fn selections(&self) -> Vec<&Selection> {
        self.subscribers.keys().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.subscribers.is_empty()
    }

    /// Replaces the cursor by one that differs only in the shards that the feed has begun or ceased to read.
    pub fn set_cursor(&mut self, cursor: WatchCursor) {
        self.cursor = Cursor::new(cursor);
    }

    pub fn add(&mut self, selection: Selection, subscriber: Subscriber) {
        let members = self.subscribers.entry(selection).or_insert_with(|| {
            self.index = None;
            Vec::new()
        });
        members.push(Member { subscriber, sent_at: Instant::now() });
    }

    /// Sends each topic its events.
    pub fn publish(&mut self, Changes { events, through }: Changes) {
        let index = self.index.take().unwrap_or_else(|| RangeIndex::new(self.subscribers.keys().cloned()));
        let Some(matches) = find_matches(&index, &events) else { return self.end(|_| None) };
        let mut after = self.cursor.value.clone();
        through.iter().for_each(|(shard, position)| after.set(*shard, *position));
        let before = std::mem::replace(&mut self.cursor, Cursor::new(after));
        if !matches.is_empty() {
            let event_bytes =
                |(it, _): &(WatchEvent, u64)| size_of::<Event>() + it.key.len() + it.value.len();
            self.published_bytes += events.iter().map(event_bytes).sum::<usize>();
        }
        if matches.keys().any(|selection| selection.shard.is_none()) {
            self.published_bytes += self.cursor_bytes;
        }
        for (selection, indexes) in &matches {
            let references = indexes.len() + self.subscribers.get(*selection).map_or(0, Vec::len);
            self.published_bytes += DELIVERY_BYTES + references * size_of::<usize>();
        }

        // Whether more of its transaction follows an event depends on the range, so it has two forms.
        let mut converted: Vec<[Option<Arc<Event>>; 2]> = vec![[None, None]; events.len()];
        let now = Instant::now();
        for (selection, indexes) in matches {
            let before = cursor_of(&before, selection);
            // The rest of a large transaction is still to come, and may or may not have a key in the range.
            if indexes.iter().map(|index| &events[*index]).any(|(it, last)| *last > through[&it.shard]) {
                let members = self.subscribers.remove(selection).into_iter().flatten();
                members.for_each(|member| member.subscriber.end(before.clone(), None));
                continue;
            }
            let Some(members) = self.subscribers.get_mut(selection) else { continue };
            let convert = |(at, index): (usize, &usize)| {
                let (event, last) = &events[*index];
                let next = indexes.get(at + 1).map(|next| &events[*next].0);
                let more = next.is_some_and(|next| next.shard == event.shard && next.position <= *last);
                let form = &mut converted[*index][usize::from(more)];
                form.get_or_insert_with(|| Event::change(WatchEvent { more, ..event.clone() })).clone()
            };
            let delivery = Arc::new(Delivery {
                before,
                events: indexes.iter().enumerate().map(convert).collect(),
                after: cursor_of(&self.cursor, selection),
                published_bytes: self.published_bytes,
            });
            members.iter_mut().for_each(|member| member.send(&delivery, now));
        }
        self.index = Some(index);
        if self.published_bytes - self.evicted_at_bytes >= EVICTION_INTERVAL_BYTES {
            self.evict();
        }
    }

    /// Sends the cursor to the idle subscribers that have been sent nothing for `time`.
    pub fn send_progress(&mut self, time: Duration) {
        let now = Instant::now();
        let mut holds_cursor = false;
        for (selection, members) in &mut self.subscribers {
            let mut delivery = None;
            for member in members.iter_mut().filter(|it| now - it.sent_at >= time && it.subscriber.is_idle())
            {
                let delivery = delivery.get_or_insert_with(|| {
                    let after = cursor_of(&self.cursor, selection);
                    let published_bytes = self.published_bytes;
                    Arc::new(Delivery { before: after.clone(), events: Vec::new(), after, published_bytes })
                });
                holds_cursor |= selection.shard.is_none();
                member.send(delivery, now);
            }
        }
        self.published_bytes += if holds_cursor { self.cursor_bytes } else { 0 };
    }

    /// Removes the subscribers that have left or are too far behind, and the topics that have no others.
    pub fn evict(&mut self) {
        self.evicted_at_bytes = self.published_bytes;
        let published_bytes_min = self.published_bytes.saturating_sub(LAG_BYTES_MAX);
        self.subscribers.retain(|_, members| {
            members.retain(|member| !member.subscriber.evict(published_bytes_min));
            !members.is_empty()
        });
    }

    /// Ends all subscriptions. The watchers that need one of the `unavailable` shards fail with `error`.
    pub fn fail(&mut self, error: &Error, unavailable: &BTreeSet<ShardId>) {
        self.end(|selection| {
            let is_affected = selection.shard.map_or(!unavailable.is_empty(), |it| unavailable.contains(&it));
            is_affected.then(|| error.clone())
        });
    }

    fn end(&mut self, error: impl Fn(&Selection) -> Option<Error>) {
        for (selection, members) in std::mem::take(&mut self.subscribers) {
            let cursor = cursor_of(&self.cursor, &selection);
            members.into_iter().for_each(|member| member.subscriber.end(cursor.clone(), error(&selection)));
        }
    }
}

impl Member {
    fn send(&mut self, delivery: &Arc<Delivery>, now: Instant) {
        self.subscriber.send(delivery);
        self.sent_at = now;
    }
}

/// Returns the indexes of the events in each range, or `None` if there are too many.
fn find_matches<'a>(
    index: &'a RangeIndex,
    events: &[(WatchEvent, u64)],
) -> Option<BTreeMap<&'a Selection, Vec<usize>>> {
    let mut matches = BTreeMap::<_, Vec<usize>>::new();
    let mut count = 0;
    for (at, (event, _)) in events.iter().enumerate() {
        index.find(&event.key, &mut |selection| {
            matches.entry(selection).or_default().push(at);
            count += 1;
        });
        if count > MATCHES_MAX {
            return None;
        }
    }
    Some(matches)
}
