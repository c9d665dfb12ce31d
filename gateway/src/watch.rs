//! Watches, which the gateway runs with the client library on behalf of its users.
//!
//! Each watch has a task that prepares one response ahead of its reader. If the reader does not take that
//! response within [`PAUSE_DELAY`], the task drops its polls and buffers and keeps only the cursor, from
//! which it resumes when the reader returns. The events stay in the shards meanwhile.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ScanRange, WatchCursor, WatchEventKind, WatchItem, WatchOptions};
use flotilla_proto::v1;
use flotilla_proto::v1::event::Kind;
use flotilla_resources::resource::{Exhausted, Permit};
use flotilla_server::auth::Permission;
use flotilla_server::quota::{CLIENT_WATCHES_MAX, MemoryPermit, NODE_WATCHES_MAX};
use flotilla_types::keys::{RESERVED_MESSAGE, is_reserved};
use futures::FutureExt;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::call::{Call, TIMEOUT_DEFAULT, WaitFor};
use crate::error::{Error, Reason};
use crate::gateway::Gateway;
use crate::scan::{COUNTED_BYTES_MAX, check_bounds, collection_name, intersect};

/// The maximum number of events in one gRPC response.
pub(crate) const RESPONSE_EVENTS_MAX: usize = 1000;
/// The size of the keys and values at which a response ends.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// A response that has reached this fraction of either limit ends with its transaction. Only a transaction
/// that is larger than the remainder is divided.
const FILLED_DIVISOR: usize = 2;
/// The time between two responses while there are no events. It also bounds how long a watch outlives the
/// permission that it needs.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a watch waits for its reader before it stops polling.
const PAUSE_DELAY: Duration = Duration::from_secs(1);

/// The responses of a watch. The last item is always an error. Dropping the stream ends the watch.
pub type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Error>>;

/// A response, which counts against its connection's memory until the reader takes it.
type Queued = (v1::WatchResponse, Option<MemoryPermit>);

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

/// The state of one watch's task.
struct Watcher {
    client: Client,
    call: Call,
    range: ScanRange,
    keys_only: bool,
    list: bool,
    events_max: usize,
    /// The position after the last response, or `None` during the first list.
    cursor: Option<WatchCursor>,
    /// The client's watch, or `None` while the watch is paused.
    source: Option<flotilla_client::Watch>,
    /// The memory that `source` holds.
    memory: Option<MemoryPermit>,
    _permit: Permit,
}

impl Gateway {
    /// Starts a watch whose responses have up to `events_max` events, and returns once it is established.
    ///
    /// # Errors
    /// Fails if the request is invalid, if the caller may not read all of its keys, if the connection or the
    /// node has too many watches, or if a shard is unavailable for 10 seconds. Fails with
    /// [`Reason::Compacted`] if the cursor is too old. The stream ends for the same reasons, and when the
    /// node shuts down.
    pub async fn watch(
        &self,
        call: &Call,
        request: v1::WatchRequest,
        events_max: usize,
    ) -> Result<WatchStream, Error> {
        let range = key_range(&request)?;
        check_permission(call, &range)?;
        let cursor = parse_cursor(&request.cursor)?;
        let _in_flight = self.begin_on_keys(call.deadline()).await?;
        let mut watcher = Box::new(Watcher {
            client: self.watch_client(call.caller.account()),
            call: call.clone(),
            range,
            keys_only: request.keys_only,
            list: request.list,
            events_max,
            cursor,
            source: None,
            memory: None,
            _permit: call.quota.watch_permit(call.caller.account()).map_err(too_many_watches)?,
        });
        // A watch that resumes fetches its first events at once.
        call.wait_for_memory(0, call.deadline()).await?;
        watcher.source().await?;
        watcher.record_source();
        let mut first = vec![watcher.response(Vec::new())];
        // A cursor from another cluster also causes a list, and that cluster may have had more shards.
        if request.list && watcher.cursor.is_none() {
            first.push(watcher.response(vec![marker(Kind::ResetAll)]));
        }
        let (sender, mut queue) = mpsc::channel(1);
        let task = self.env().spawner.run(async move { Box::pin(watcher.run(&sender)).await });
        let responses = stream::poll_fn(move |cx| queue.poll_recv(cx)).map(|(response, _)| response);
        // A shutdown stops the spawner.
        let error = stream::once(task).map(|error| Err(error.unwrap_or_else(Error::shutting_down)));
        Ok(stream::iter(first).chain(responses).map(Ok).chain(error).boxed())
    }
}

impl Watcher {
    /// Sends responses until the watch fails, and returns the reason.
    async fn run(&mut self, sender: &mpsc::Sender<Queued>) -> Error {
        loop {
            let Some(permit) = self.wait_for_reader(sender).await else { return Error::shutting_down() };
            let mut events = Vec::new();
            let collected = self.collect(&mut events).await;
            // This comes last, so that no change that follows a revocation is sent.
            if let Err(denial) = check_permission(&self.call, &self.range) {
                return denial;
            }
            self.record_source();
            if collected.is_ok() || !events.is_empty() {
                let bytes = events.iter().map(|event| size_of_val(event) + data_bytes(event)).sum();
                permit.send((self.response(events), self.call.quota.acquire_memory(bytes)));
            }
            if let Err(error) = collected {
                return error;
            }
        }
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

    /// Waits for an event until the next progress response is due, and adds it and those that are ready after
    /// it to `events`. The events stay valid after an error.
    async fn collect(&mut self, events: &mut Vec<v1::Event>) -> Result<(), Error> {
        let call = self.call.clone();
        let events_max = self.events_max;
        let _permit = match self.is_listing() {
            true => {
                let wait_for = if self.memory.is_none() { WaitFor::PermitAndMemory } else { WaitFor::Permit };
                Some(call.scan_permit(wait_for, Instant::now() + TIMEOUT_DEFAULT).await?)
            }
            false => None,
        };
        let progress_at = Instant::now() + PROGRESS_INTERVAL;
        let source = self.source().await?;
        let mut bytes = 0;
        while events.len() < events_max && bytes < RESPONSE_BYTES_MAX {
            let item = match events.is_empty() {
                true => timeout_at(progress_at, source.next()).await.ok(),
                false => source.next().now_or_never(),
            };
            let Some(item) = item else { break };
            if let Some(event) = to_event(item?, source) {
                bytes += data_bytes(&event);
                let ends_transaction = !event.more && event.kind() != Kind::Listed;
                events.push(event);
                let is_filled = events.len() >= events_max / FILLED_DIVISOR
                    || bytes >= RESPONSE_BYTES_MAX / FILLED_DIVISOR;
                if ends_transaction && is_filled {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the client's watch, after starting it at the cursor if there is none.
    async fn source(&mut self) -> Result<&mut flotilla_client::Watch, Error> {
        let options = || WatchOptions {
            from: self.cursor.clone(),
            keys_only: self.keys_only,
            fail_when_unavailable: true,
            ..WatchOptions::default()
        };
        let source = match self.source.take() {
            Some(source) => source,
            None if self.list => Box::pin(self.client.list_and_watch(self.range.clone(), options())).await?,
            None => Box::pin(self.client.watch(self.range.clone(), options())).await?,
        };
        Ok(self.source.insert(source))
    }

    fn is_listing(&self) -> bool {
        self.source.as_ref().is_some_and(flotilla_client::Watch::is_listing)
    }

    /// Takes the cursor of the client's watch, and counts its buffers against the connection's memory.
    fn record_source(&mut self) {
        if let Some(source) = &self.source {
            self.cursor = source.cursor();
            self.memory = None;
            self.memory = self.call.quota.acquire_memory(source.buffered_bytes().min(COUNTED_BYTES_MAX));
        }
    }

    fn response(&self, events: Vec<v1::Event>) -> v1::WatchResponse {
        v1::WatchResponse {
            events,
            cursor: self.cursor.as_ref().map(ToString::to_string).unwrap_or_default(),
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

fn marker(kind: Kind) -> v1::Event {
    v1::Event { kind: kind.into(), ..Default::default() }
}

/// Converts an item of the client's watch. Returns `None` for one that only advances the cursor.
fn to_event(item: WatchItem, source: &flotilla_client::Watch) -> Option<v1::Event> {
    Some(match item {
        WatchItem::Event(event) => v1::Event {
            kind: match event.kind {
                WatchEventKind::Put => Kind::Put.into(),
                WatchEventKind::Delete => Kind::Delete.into(),
                WatchEventKind::Expired => Kind::Expired.into(),
            },
            key: event.key,
            value: event.value,
            collection: collection_name(event.value_type),
            version: event.version,
            expires_at_ms: event.expires_at_ms.unwrap_or(0),
            shard: event.shard.get(),
            more: event.more,
        },
        WatchItem::Listed(row) => v1::Event {
            kind: Kind::Listed.into(),
            shard: source.shard_of(&row.key).get(),
            key: row.key,
            value: row.found.value,
            collection: collection_name(row.found.value_type),
            version: row.found.version,
            expires_at_ms: row.expires_at_ms.unwrap_or(0),
            more: false,
        },
        WatchItem::ListDone => marker(Kind::ListDone),
        WatchItem::Reset { shard } => v1::Event { shard: shard.get(), ..marker(Kind::ResetShard) },
        WatchItem::Progress | WatchItem::Synced => return None,
    })
}

fn data_bytes(event: &v1::Event) -> usize {
    event.key.len() + event.value.len()
}
