//! The queue between a shared feed and one watcher.
//!
//! The feed never waits for a watcher. It queues references to [`Delivery`]s, which all watchers of a range
//! share, and empties the queue of one that falls too far behind. A watcher holds nothing outside its queue,
//! so that frees the memory whatever its reader does.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use flotilla_client::ShardId;
use parking_lot::Mutex;

use super::response::{Cursor, Event, Response};
use crate::error::Error;

/// The changes of one range between two cursors. Without events, it reports progress.
pub(super) struct Delivery {
    pub before: Arc<Cursor>,
    /// In the order of their positions within each shard. No transaction goes on in a later delivery.
    pub events: Vec<Arc<Event>>,
    pub after: Arc<Cursor>,
    /// The size of everything that the feed had published, this delivery included.
    pub published_bytes: usize,
}

#[derive(Default)]
struct Queue {
    /// The position from which the deliveries have every change, once the feed has admitted the watcher.
    start: Option<Arc<Cursor>>,
    deliveries: VecDeque<Arc<Delivery>>,
    /// The number of events that were taken from the first delivery.
    taken: usize,
    is_ended: bool,
    /// Where the watcher goes on, if the feed has ended the subscription after its start.
    end: Option<Arc<Cursor>>,
    /// The error that ends the watch as well.
    error: Option<Error>,
    waker: Option<Waker>,
}

impl Queue {
    /// Frees the deliveries, and sets the end before them. Returns whether there were any.
    fn discard(&mut self) -> bool {
        let Some(oldest) = std::mem::take(&mut self.deliveries).pop_front() else { return false };
        self.end = Some(oldest.before.clone());
        true
    }
}

/// Returns both sides of a subscription that has not started.
pub(super) fn channel() -> (Subscriber, Subscription) {
    let queue = Arc::<Mutex<Queue>>::default();
    (Subscriber(queue.clone()), Subscription { queue, is_ahead: true })
}

/// The feed's side. Dropping it ends the subscription after the queued deliveries.
pub(super) struct Subscriber(Arc<Mutex<Queue>>);

impl Subscriber {
    fn update(&self, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.0.lock();
        change(&mut queue);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub fn start(&self, start: Arc<Cursor>) {
        self.update(|queue| queue.start = Some(start));
    }

    pub fn send(&self, delivery: &Arc<Delivery>) {
        self.update(|queue| queue.deliveries.push_back(delivery.clone()));
    }

    /// Ends the subscription at `end`, before which the watcher has been sent every change. A watcher that
    /// has not taken all of them must fetch the rest itself, because no one would evict it later.
    pub fn end(self, end: Arc<Cursor>, error: Option<Error>) {
        let mut queue = self.0.lock();
        if !queue.discard() {
            queue.end = Some(end);
            queue.error = error;
        }
    }

    /// Returns whether the watcher has taken every delivery.
    pub fn is_idle(&self) -> bool {
        self.0.lock().deliveries.is_empty()
    }

    /// Returns whether the subscriber must be dropped, because its watcher has left or has not taken a
    /// delivery from before `published_bytes_min`. In that case, it discards all deliveries.
    pub fn evict(&self, published_bytes_min: usize) -> bool {
        let mut queue = self.0.lock();
        match queue.deliveries.front() {
            Some(oldest) if oldest.published_bytes < published_bytes_min => return queue.discard(),
            Some(_) => {}
            None => queue.deliveries.shrink_to(4),
        }
        Arc::strong_count(&self.0) == 1
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.update(|queue| queue.is_ended = true);
    }
}

/// The watcher's side.
pub(super) struct Subscription {
    queue: Arc<Mutex<Queue>>,
    /// Whether the watcher's cursor may still be ahead of the feed's in some shard.
    is_ahead: bool,
}

/// What a watcher has taken from its queue.
pub(super) enum Taken {
    Response(Response),
    /// Only events that precede the watcher's cursor.
    Nothing,
    /// The subscription has ended. Unless there is an error, the watcher goes on from its cursor.
    End(Option<Error>),
}

impl Subscription {
    fn poll(&self, cx: &mut Context<'_>, is_ready: impl FnOnce(&Queue) -> bool) -> Poll<()> {
        let mut queue = self.queue.lock();
        if queue.is_ended || is_ready(&queue) {
            return Poll::Ready(());
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Waits until the subscription has started or ended.
    pub async fn started(&self) {
        std::future::poll_fn(|cx| self.poll(cx, |queue| queue.start.is_some())).await;
    }

    /// Returns the position that the watcher must reach by itself, unless the subscription has not started or
    /// has ended.
    pub fn start(&self) -> Option<Arc<Cursor>> {
        let queue = self.queue.lock();
        queue.start.clone().filter(|_| !queue.is_ended)
    }

    pub fn is_ended(&self) -> bool {
        self.queue.lock().is_ended
    }

    /// Waits until there is a delivery, or the subscription has ended.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll(cx, |queue| !queue.deliveries.is_empty())
    }

    /// Takes the next response of up to `events_max` events, and advances `cursor` past it. The cursor must
    /// have reached the start, and must not be changed otherwise from the first call on.
    pub fn take(&mut self, cursor: &mut Arc<Cursor>, events_max: usize) -> Taken {
        let queue = &mut *self.queue.lock();
        let mut response = Response::default();
        let mut is_progress = false;
        while !response.is_full(events_max)
            && let Some(delivery) = queue.deliveries.front()
        {
            is_progress |= delivery.events.is_empty();
            let first = response.events.len();
            while !response.is_full(events_max)
                && let Some(event) = delivery.events.get(queue.taken)
            {
                queue.taken += 1;
                if event.position > cursor.value.position(ShardId(event.message.shard)) {
                    response.push(event.clone());
                }
            }
            if queue.taken < delivery.events.len() {
                let mut inside = cursor.value.merged(&delivery.before.value);
                for event in &response.events[first..] {
                    inside.set(ShardId(event.message.shard), event.position);
                }
                *cursor = Cursor::new(inside);
                break;
            }
            self.is_ahead = self.is_ahead && !delivery.after.value.has_reached(&cursor.value);
            *cursor = match self.is_ahead {
                true => Cursor::new(cursor.value.merged(&delivery.after.value)),
                false => delivery.after.clone(),
            };
            queue.taken = 0;
            queue.deliveries.pop_front();
        }
        if is_progress || !response.events.is_empty() {
            response.cursor = Some(cursor.clone());
            return Taken::Response(response);
        }
        if !queue.is_ended {
            return Taken::Nothing;
        }
        if let Some(end) = &queue.end {
            *cursor = Cursor::new(cursor.value.merged(&end.value));
        }
        Taken::End(queue.error.take())
    }
}
