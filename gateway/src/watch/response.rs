//! The responses of a watch, made of events and cursors that many watchers may share.

use std::sync::{Arc, OnceLock};

use flotilla_client::{Watch, WatchCursor, WatchEvent, WatchEventKind, WatchItem};
use flotilla_proto::v1;
use flotilla_proto::v1::event::Kind;

use crate::scan::collection_name;

/// The size of the keys and values at which a response ends.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// A response that has reached this fraction of either limit ends with its transaction. Only a transaction
/// that is larger than the remainder is divided.
const FILLED_DIVISOR: usize = 2;

/// A cursor, which is converted to text at most once.
pub(super) struct Cursor {
    pub value: WatchCursor,
    text: OnceLock<String>,
}

impl Cursor {
    pub fn new(value: WatchCursor) -> Arc<Self> {
        Arc::new(Self { value, text: OnceLock::new() })
    }
}

/// An event, which is converted to JSON at most once.
pub(crate) struct Event {
    pub message: v1::Event,
    /// The position of a change in its shard's feed, and otherwise 0.
    pub position: u64,
    /// Its form in the HTTP API.
    pub json: OnceLock<String>,
}

impl Event {
    fn new(message: v1::Event, position: u64) -> Arc<Self> {
        Arc::new(Self { message, position, json: OnceLock::new() })
    }

    pub(super) fn marker(kind: Kind) -> Arc<Self> {
        Self::new(v1::Event { kind: kind.into(), ..Default::default() }, 0)
    }

    pub(super) fn change(event: WatchEvent) -> Arc<Self> {
        let message = v1::Event {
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
        };
        Self::new(message, event.position)
    }

    /// Converts an item of `source`. Returns `None` for one that only advances the cursor.
    pub(super) fn from_item(item: WatchItem, source: &Watch) -> Option<Arc<Self>> {
        let message = match item {
            WatchItem::Event(event) => return Some(Self::change(event)),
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
            WatchItem::ListDone => return Some(Self::marker(Kind::ListDone)),
            WatchItem::Reset { shard } => {
                v1::Event { kind: Kind::ResetShard.into(), shard: shard.get(), ..Default::default() }
            }
            WatchItem::Progress | WatchItem::Synced => return None,
        };
        Some(Self::new(message, 0))
    }
}

/// One response of a watch.
#[derive(Default)]
pub(crate) struct Response {
    pub events: Vec<Arc<Event>>,
    /// The position after the events, or `None` during the first list.
    pub(super) cursor: Option<Arc<Cursor>>,
    /// The size of the keys and values.
    data_bytes: usize,
}

impl Response {
    pub(super) fn at(cursor: Option<Arc<Cursor>>) -> Self {
        Self { cursor, ..Self::default() }
    }

    pub(super) fn push(&mut self, event: Arc<Event>) {
        self.data_bytes += event.message.key.len() + event.message.value.len();
        self.events.push(event);
    }

    /// Returns whether a response of up to `events_max` events ends here.
    pub(super) fn is_full(&self, events_max: usize) -> bool {
        let Some(last) = self.events.last() else { return false };
        let ends_transaction = !last.message.more && last.message.kind() != Kind::Listed;
        let divisor = if ends_transaction { FILLED_DIVISOR } else { 1 };
        self.events.len() >= events_max / divisor || self.data_bytes >= RESPONSE_BYTES_MAX / divisor
    }

    /// Returns the approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        self.data_bytes + self.events.len() * size_of::<Event>()
    }

    /// Returns the cursor as text, which is empty during the first list.
    pub fn cursor_text(&self) -> &str {
        self.cursor
            .as_ref()
            .map_or("", |cursor| cursor.text.get_or_init(|| cursor.value.to_string()).as_str())
    }

    pub fn into_message(self) -> v1::WatchResponse {
        let events = self.events.iter().map(|event| event.message.clone()).collect();
        v1::WatchResponse { events, cursor: self.cursor_text().to_owned() }
    }
}
