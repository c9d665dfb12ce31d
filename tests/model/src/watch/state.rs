//! The state of the watch model.

use super::KEYS;

/// One more than the greatest version that a shard may reach.
pub const VERSIONS: usize = 12;

/// The event rows of a shard, indexed by version.
pub type Events = [Option<Event>; VERSIONS];

/// A data row.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Row {
    /// The value, which no other write uses.
    pub value: u8,
    /// Whether the row expires when the shard's time advances.
    pub has_ttl: bool,
}

/// An event row, or a change that the oracle has observed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// A key was set: (key, value).
    Put(u8, u8),
    /// This key was deleted.
    Delete(u8),
    /// This key expired.
    Expired(u8),
    /// A later operation of the same command replaced this version, or an intent reserved it.
    Skipped,
}

impl Event {
    pub(super) fn key(self) -> Option<u8> {
        match self {
            Self::Put(key, _) | Self::Delete(key) | Self::Expired(key) => Some(key),
            Self::Skipped => None,
        }
    }
}

/// The segments of a feed that is on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Feed {
    /// The last version whose event is garbage.
    pub compacted: u8,
    /// The last version of the older segment.
    pub mark: u8,
}

/// A prepared put.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Intent {
    /// The locked key.
    pub key: u8,
    /// The shard's [`Shard::is_late`] when it applied `Prepare`.
    pub is_late: bool,
    /// The version that it has reserved for the key. The event takes a later one.
    pub version: u8,
}

/// A replica's copy of the shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Shard {
    /// The data rows, including expired ones that have not been removed.
    pub rows: [Option<Row>; KEYS],
    /// The write counter.
    pub counter: u8,
    /// Whether the replicated time has passed the expiry time of the rows with a TTL.
    pub is_late: bool,
    /// The feed, if it is on.
    pub feed: Option<Feed>,
    /// The event rows, including garbage.
    pub events: Events,
    /// The open intent.
    pub intent: Option<Intent>,
}

impl Shard {
    pub(super) fn is_locked(&self, key: u8) -> bool {
        self.intent.is_some_and(|intent| intent.key == key)
    }

    /// Returns whether the key has a row that has expired at the time `is_late`.
    pub(super) fn is_expired(&self, key: u8, is_late: bool) -> bool {
        is_late && self.rows[usize::from(key)].is_some_and(|row| row.has_ttl)
    }

    /// Returns what a get of the key returns.
    pub(super) fn get(&self, key: u8) -> Option<u8> {
        self.rows[usize::from(key)].filter(|_| !self.is_expired(key, self.is_late)).map(|row| row.value)
    }

    /// Returns the last version that needs no event.
    pub(super) fn compacted(&self) -> u8 {
        self.feed.map_or(self.counter, |feed| feed.compacted)
    }
}

/// The shard's moves. The next one begins as soon as the previous one has finished.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Transfer {
    /// The number of finished moves.
    pub finished: u8,
    /// Whether the source has stopped serving.
    pub is_sealed: bool,
    /// The last version that the target has copied or skipped.
    pub cursor: u8,
    /// The target's event rows.
    pub events: Events,
}

/// The part of a poll's reply that the client has not handed out yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Page {
    /// The events with their versions.
    pub events: Vec<(u8, Event)>,
    /// The last version that the poll examined.
    pub through: u8,
}

/// The client's state.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Watcher {
    /// The last version that it has consumed, once the watch has started.
    pub cursor: Option<u8>,
    /// The reply that it is handing out.
    pub page: Option<Page>,
    /// For each listed key, the write counter at which its page was read, or 0 once that is forgotten.
    pub listed_at: [Option<u8>; KEYS],
    /// The list with the later events applied. Empty unless the watcher lists.
    pub cache: [Option<u8>; KEYS],
    /// How often it has been told `Compacted`.
    pub compactions: u8,
}

/// What the watcher must receive, and the violations that steps have observed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Oracle {
    /// The keys whose changes the watcher must receive: from the start of the watch, or from their listing.
    pub is_tracked: [bool; KEYS],
    /// The changes that the watcher has not received yet, oldest first.
    pub undelivered: Vec<Event>,
    /// The lowest position that retention has kept.
    pub retained_from: u8,
    /// The watcher received something other than the oldest undelivered change.
    pub wrong_event: bool,
    /// A poll needed an event row that did not exist.
    pub missing_row: bool,
    /// A position that retention has kept was refused.
    pub needless_compacted: bool,
    /// The watcher was told that it had caught up while changes were undelivered.
    pub stale_progress: bool,
}

impl Oracle {
    /// Queues the changes between two states of the data rows, for a command that ran at the time `is_late`.
    pub(super) fn observe(&mut self, before: &Shard, after: &Shard, is_late: bool) {
        for (key, (old, new)) in (0..).zip(before.rows.into_iter().zip(after.rows)) {
            if old == new || !self.is_tracked[usize::from(key)] {
                continue;
            }
            let had_expired = before.is_expired(key, is_late);
            self.undelivered.extend(had_expired.then_some(Event::Expired(key)));
            self.undelivered.extend(match new {
                Some(row) => Some(Event::Put(key, row.value)),
                None => (!had_expired).then_some(Event::Delete(key)),
            });
        }
    }
}

/// One state of the watch model.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct WatchState {
    /// The shard at its owner's leader.
    pub shard: Shard,
    /// The number of applied commands.
    pub applied: u8,
    /// How often the feed has ended.
    pub feed_ends: u8,
    /// The last version that a running garbage collection will delete.
    pub garbage_through: Option<u8>,
    /// The shard at the lagging replica, and the number of moves that had finished when it stopped applying.
    pub lagging: Option<(Shard, u8)>,
    /// The moves.
    pub transfer: Transfer,
    /// The client.
    pub watcher: Watcher,
    /// The reference that the client is compared with.
    pub oracle: Oracle,
}

impl WatchState {
    /// Returns the shard unless it is sealed.
    pub(super) fn served(&self) -> Option<&Shard> {
        (!self.transfer.is_sealed).then_some(&self.shard)
    }

    /// Returns a measure that every step except a resumption increases, in lexicographic order.
    pub(super) fn progress(&self) -> impl Ord + use<> {
        let Self { shard, transfer, watcher, .. } = self;
        let missing_rows = shard.rows.iter().filter(|row| row.is_none()).count();
        let missing_events = shard.events.iter().filter(|event| event.is_none()).count();
        (
            (self.applied, shard.is_late, missing_rows, self.feed_ends, shard.feed.is_some()),
            self.lagging.is_some(),
            (transfer.finished, transfer.is_sealed, transfer.cursor),
            (missing_events, self.garbage_through.is_some()),
            (
                watcher.compactions,
                watcher.cursor,
                watcher.listed_at.map(|at| at.is_some()),
                watcher.page.is_some(),
            ),
        )
    }
}
