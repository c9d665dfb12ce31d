//! Watches, which the gateway runs with the client library on behalf of its users.
//!
//! ```text
//!   leaders --one poll of each group--> feed --topics--> subscription --> stream of a watcher that keeps up
//!           --polls of its own--------> task ---------------------------> stream of one that is behind
//! ```
//!
//! A watcher that keeps up has no task and no polls. Its stream takes its responses from a [`subscription`]
//! to the node's [`feed`], which matches each event with the ranges of all watchers ([`topics`]).
//!
//! A watcher that lists, resumes, or has lost its subscription reads by itself, in a task that prepares one
//! response ahead of its reader. If the reader does not take that response within [`PAUSE_DELAY`], the task
//! drops its polls and buffers and keeps only the cursor, from which it resumes when the reader returns. The
//! events stay in the shards meanwhile. The task also subscribes, and ends once its cursor has reached the
//! start of that subscription. The cursor is all that passes between the two ways to read, so a change
//! between them is like resuming a watch.

mod feed;
mod index;
mod response;
mod subscription;
#[cfg(test)]
mod tests;
mod topics;

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::shared_watch::Selection;
use flotilla_client::{Client, ScanRange, WatchCursor, WatchOptions};
use flotilla_env::Spawner;
use flotilla_proto::v1;
use flotilla_proto::v1::event::Kind;
use flotilla_resources::resource::{Exhausted, Permit};
use flotilla_server::auth::Permission;
use flotilla_server::quota::{CLIENT_WATCHES_MAX, MemoryPermit, NODE_WATCHES_MAX};
use flotilla_types::keys::{RESERVED_MESSAGE, is_reserved};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) use self::feed::Feeds;
pub use self::index::RangeIndex;
pub(crate) use self::response::Response;
use self::response::{Cursor, Event};
use self::subscription::{Subscription, Taken};
use crate::call::{Call, TIMEOUT_DEFAULT, WaitFor};
use crate::error::{Error, Reason};
use crate::gateway::Gateway;
use crate::scan::{COUNTED_BYTES_MAX, check_bounds, intersect};

/// The maximum number of events in one gRPC response.
pub(crate) const RESPONSE_EVENTS_MAX: usize = 1000;
/// The time between two responses while there are no events. It also bounds how long a watch outlives the
/// permission that it needs.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a watch waits for its reader before it stops polling.
const PAUSE_DELAY: Duration = Duration::from_secs(1);
/// How long a new watch of all shards waits for the feed before it asks the groups itself.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a watch of one shard, since the feed may be waiting for another.
const ONE_SHARD_SUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The least time between two subscriptions of one watcher.
const SUBSCRIBE_INTERVAL: Duration = Duration::from_secs(1);

/// A response, which counts against its connection's memory until the reader takes it.
type Queued = (Response, Option<MemoryPermit>);

fn too_many_watches(exhausted: Exhausted) -> Error {
    let (owner, limit) = match exhausted {
        Exhausted::Connection => ("connection", CLIENT_WATCHES_MAX),
        Exhausted::Share(..) => return Error::new(Reason::Overloaded, exhausted.to_string()),
        Exhausted::Capacity => ("node", NODE_WATCHES_MAX),
    };
    let message = format!(
        "this {owner} has reached its limit of {limit} watches: watch a common prefix instead of many keys, \
         or use another {owner}"
    );
    Error::new(Reason::Overloaded, message)
}

/// The state of one watch.
struct Watcher {
    client: Client,
    spawner: Spawner,
    feeds: Feeds,
    call: Call,
    range: ScanRange,
    selection: Selection,
    keys_only: bool,
    list: bool,
    events_max: usize,
    /// The position after the last response, or `None` during the first list.
    cursor: Option<Arc<Cursor>>,
    subscription: Option<Subscription>,
    /// When the watcher may subscribe again.
    subscribe_at: Instant,
    /// The client's watch, or `None` while the watch is paused or reads from its subscription.
    source: Option<Box<flotilla_client::Watch>>,
    /// The memory that `source` holds.
    memory: Option<MemoryPermit>,
    _permit: Permit,
}

/// Where a stream gets its next response.
enum Reading {
    Subscription(Box<Watcher>),
    /// The task returns the watcher once that has caught up, and `None` if a shutdown has stopped it.
    Task {
        queue: mpsc::Receiver<Queued>,
        task: BoxFuture<'static, Option<Result<Box<Watcher>, Error>>>,
    },
    Ended,
}

impl Gateway {
    /// Starts a watch whose responses have up to `events_max` events, and returns once it is established.
    /// The last item of the stream is always an error. Dropping the stream ends the watch.
    ///
    /// # Errors
    /// Fails if the request is invalid, if the caller may not read all of its keys, if the connection or the
    /// node has too many watches, or if a shard is unavailable for 10 seconds. Fails with
    /// [`Reason::Compacted`] if the cursor is too old. The stream ends for the same reasons, and when the
    /// node shuts down.
    pub(crate) async fn watch(
        &self,
        call: &Call,
        request: v1::WatchRequest,
        events_max: usize,
    ) -> Result<impl Stream<Item = Result<Response, Error>> + Send + use<>, Error> {
        let range = key_range(&request)?;
        check_permission(call, &range)?;
        let cursor = parse_cursor(&request.cursor)?;
        let _in_flight = self.begin_on_keys(call.deadline()).await?;
        let client = self.watch_client(call.caller.account());
        let mut watcher = Box::new(Watcher {
            selection: Selection::new(&client, &range),
            client,
            spawner: self.env().spawner.clone(),
            feeds: self.feeds().clone(),
            call: call.clone(),
            range,
            keys_only: request.keys_only,
            list: request.list,
            events_max,
            cursor: cursor.map(Cursor::new),
            subscription: None,
            subscribe_at: Instant::now(),
            source: None,
            memory: None,
            _permit: call.quota.watch_permit(call.caller.account()).map_err(too_many_watches)?,
        });
        // A watch that resumes fetches its first events at once.
        call.wait_for_memory(0, call.deadline()).await?;
        watcher.open().await?;
        let mut first = vec![Response::at(watcher.cursor.clone())];
        // A cursor from another cluster also causes a list, and that cluster may have had more shards.
        if request.list && watcher.cursor.is_none() {
            let mut reset = Response::default();
            reset.push(Event::marker(Kind::ResetAll));
            first.push(reset);
        }
        let mut reading = match watcher.source {
            Some(_) => Reading::in_task(watcher),
            None => Reading::Subscription(watcher),
        };
        Ok(stream::iter(first).map(Ok).chain(stream::poll_fn(move |cx| reading.poll_next(cx))))
    }
}

impl Reading {
    fn in_task(mut watcher: Box<Watcher>) -> Self {
        let (sender, queue) = mpsc::channel(1);
        let spawner = watcher.spawner.clone();
        let task = spawner.run(async move {
            Box::pin(watcher.catch_up(&sender)).await?;
            Ok(watcher)
        });
        Self::Task { queue, task: task.boxed() }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Response, Error>>> {
        let error = loop {
            match self {
                Self::Subscription(watcher) => match ready!(watcher.poll_subscription(cx)) {
                    Ok(Some(response)) => return Poll::Ready(Some(Ok(response))),
                    Ok(None) => {
                        if let Self::Subscription(watcher) = std::mem::replace(self, Self::Ended) {
                            *self = Self::in_task(watcher);
                        }
                    }
                    Err(error) => break error,
                },
                Self::Task { queue, task } => {
                    if let Some((response, _)) = ready!(queue.poll_recv(cx)) {
                        return Poll::Ready(Some(Ok(response)));
                    }
                    match ready!(task.poll_unpin(cx)).unwrap_or_else(|| Err(Error::shutting_down())) {
                        Ok(watcher) => *self = Self::Subscription(watcher),
                        Err(error) => break error,
                    }
                }
                Self::Ended => return Poll::Ready(None),
            }
        };
        *self = Self::Ended;
        Poll::Ready(Some(Err(error)))
    }
}

impl Watcher {
    /// Establishes the watch. One without a cursor begins at the start of its subscription.
    async fn open(&mut self) -> Result<(), Error> {
        if self.cursor.is_none() {
            self.subscribe();
            if let Some(subscription) = &self.subscription {
                let limit = self.selection.shard.map_or(SUBSCRIBE_TIMEOUT, |_| ONE_SHARD_SUBSCRIBE_TIMEOUT);
                let _ = timeout(limit, subscription.started()).await;
                self.cursor = subscription.start();
            }
            if self.cursor.is_some() {
                if !self.list {
                    return Ok(());
                }
                let source = self.client.list_from(self.range.clone(), self.options());
                self.source = Some(Box::new(Box::pin(source).await?));
            }
        }
        self.open_source().await?;
        self.record_source();
        Ok(())
    }

    /// Subscribes, unless the watcher has a subscription, is listing, or has just done so.
    fn subscribe(&mut self) {
        self.subscription.take_if(|subscription| subscription.is_ended());
        let now = Instant::now();
        if self.subscription.is_none() && !self.is_listing() && now >= self.subscribe_at {
            let selection = self.selection.clone();
            self.subscription =
                Some(self.feeds.subscribe(&self.client, &self.spawner, selection, self.keys_only));
            self.subscribe_at = now + SUBSCRIBE_INTERVAL;
        }
    }

    /// Returns the next response of the subscription, or `None` if the watcher needs its task.
    fn poll_subscription(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Response>, Error>> {
        while let (Some(subscription), Some(cursor)) = (&mut self.subscription, &mut self.cursor) {
            ready!(subscription.poll_ready(cx));
            // A stream must not wait for memory: it would keep its place in the queue while it is not polled.
            if !self.call.quota.has_memory(0) {
                break;
            }
            let taken = subscription.take(cursor, self.events_max);
            // This comes last, so that no change that follows a revocation is sent.
            check_permission(&self.call, &self.range)?;
            match taken {
                Taken::Response(response) => return Poll::Ready(Ok(Some(response))),
                Taken::Nothing => {}
                Taken::End(None) => self.subscription = None,
                Taken::End(Some(error)) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(None))
    }

    /// Sends responses until the subscription can take over.
    async fn catch_up(&mut self, sender: &mpsc::Sender<Queued>) -> Result<(), Error> {
        let mut progress_at = Instant::now() + PROGRESS_INTERVAL;
        loop {
            let permit = self.wait_for_reader(sender).await.ok_or_else(Error::shutting_down)?;
            if self.has_caught_up() {
                self.source = None;
                self.memory = None;
                return Ok(());
            }
            self.subscribe();
            let mut response = Response::default();
            let collected = self.collect(&mut response, progress_at).await;
            // This comes last, so that no change that follows a revocation is sent.
            check_permission(&self.call, &self.range)?;
            self.record_source();
            if !response.events.is_empty() || (collected.is_ok() && Instant::now() >= progress_at) {
                response.cursor = self.cursor.clone();
                let memory = self.call.quota.acquire_memory(response.bytes());
                permit.send((response, memory));
                progress_at = Instant::now() + PROGRESS_INTERVAL;
            }
            collected?;
        }
    }

    fn has_caught_up(&self) -> bool {
        let start = self.subscription.as_ref().and_then(Subscription::start);
        let cursor = self.cursor.as_ref().filter(|_| !self.is_listing());
        cursor.zip(start).is_some_and(|(cursor, start)| cursor.value.has_reached(&start.value))
    }

    /// Waits until the reader has taken the previous response and its connection has memory for another.
    /// Returns `None` if the reader has gone.
    async fn wait_for_reader<'a>(
        &mut self,
        sender: &'a mpsc::Sender<Queued>,
    ) -> Option<mpsc::Permit<'a, Queued>> {
        // An incomplete list would start again, so it keeps its memory and must not wait for more.
        if self.is_listing() {
            return sender.reserve().await.ok();
        }
        let quota = &self.call.quota;
        let mut ready = std::pin::pin!(async {
            let permit = sender.reserve().await.ok();
            while !quota.wait_for_memory(0).await {}
            permit
        });
        if let Ok(permit) = timeout(PAUSE_DELAY, &mut ready).await {
            return permit;
        }
        self.source = None;
        self.memory = None;
        ready.await
    }

    /// Waits for an event until `progress_at`, and adds it and those that are ready after it to `response`.
    /// It returns early if the watcher may have caught up. The events stay valid after an error.
    async fn collect(&mut self, response: &mut Response, progress_at: Instant) -> Result<(), Error> {
        let _permit = match self.is_listing() {
            true => {
                let wait_for = if self.memory.is_none() { WaitFor::PermitAndMemory } else { WaitFor::Permit };
                Some(self.call.scan_permit(wait_for, Instant::now() + TIMEOUT_DEFAULT).await?)
            }
            false => None,
        };
        self.open_source().await?;
        let Some(source) = &mut self.source else { return Ok(()) };
        let start = self.subscription.as_ref().and_then(Subscription::start);
        if let Some(start) = &start {
            source.catch_up_to(&start.value);
        }
        let pending = self.subscription.as_ref().filter(|_| start.is_none());
        let mut next = tokio::select! {
            biased;
            item = timeout_at(progress_at, source.next()) => item.ok(),
            Some(()) = OptionFuture::from(pending.map(Subscription::started)) => None,
        };
        while let Some(item) = next {
            if let Some(event) = Event::from_item(item?, source) {
                response.push(event);
            }
            if response.events.is_empty() || response.is_full(self.events_max) {
                break;
            }
            next = source.next().now_or_never();
        }
        Ok(())
    }

    /// Starts the client's watch at the cursor, if there is none.
    async fn open_source(&mut self) -> Result<(), Error> {
        if self.source.is_some() {
            return Ok(());
        }
        let options = self.options();
        self.source = Some(Box::new(match self.list {
            true => Box::pin(self.client.list_and_watch(self.range.clone(), options)).await?,
            false => Box::pin(self.client.watch(self.range.clone(), options)).await?,
        }));
        Ok(())
    }

    fn options(&self) -> WatchOptions {
        WatchOptions {
            from: self.cursor.as_ref().map(|cursor| cursor.value.clone()),
            keys_only: self.keys_only,
            fail_when_unavailable: true,
            ..WatchOptions::default()
        }
    }

    fn is_listing(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is_listing())
    }

    /// Takes the cursor of the client's watch, and counts its buffers against the connection's memory.
    fn record_source(&mut self) {
        if let Some(source) = &self.source {
            self.cursor = source.cursor().map(Cursor::new);
            self.memory = None;
            self.memory = self.call.quota.acquire_memory(source.buffered_bytes().min(COUNTED_BYTES_MAX));
        }
    }
}

/// Returns the keys that `request` selects.
fn key_range(request: &v1::WatchRequest) -> Result<ScanRange, Error> {
    let v1::WatchRequest { key, prefix, start, end, .. } = request;
    check_bounds([("key", key), ("prefix", prefix), ("start", start), ("end", end)])?;
    if [key, prefix, start].iter().any(|bound| is_reserved(bound)) {
        return Err(Error::invalid(RESERVED_MESSAGE));
    }
    if !key.is_empty() {
        if [prefix, start, end].iter().any(|bound| !bound.is_empty()) {
            return Err(Error::invalid("the watch has both a key and a prefix, start or end: choose one"));
        }
        return Ok(ScanRange::Key(Bytes::copy_from_slice(key)));
    }
    let (start, end) = intersect(prefix, start, end).ok_or_else(|| {
        Error::invalid("the watch selects no key: start must be less than end, and both must fit the prefix")
    })?;
    Ok(ScanRange::Range { start, end })
}

fn check_permission(call: &Call, range: &ScanRange) -> Result<(), Error> {
    Ok(match range {
        ScanRange::Key(key) => call.caller.check_key(Permission::Read, key),
        ScanRange::Range { start, end } => call.caller.check_range(Permission::Read, start, end),
        ScanRange::All | ScanRange::Prefix(_) => unreachable!("`key_range` returns a key or a range"),
    }?)
}

fn parse_cursor(text: &str) -> Result<Option<WatchCursor>, Error> {
    let invalid =
        |_| Error::invalid("the cursor is not valid: pass one that a watch has returned, unchanged");
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}
