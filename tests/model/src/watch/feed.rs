//! The shard's side: commands that write events, retention, garbage collection and moves.

use super::state::{Event, Events, Feed, Intent, Row, Shard, Transfer, VERSIONS, WatchState};
use super::steps::Replica;
use super::{Command, KEYS, WatchModel, WatchMutation};

impl Shard {
    /// Takes the next version, and stores its event if the feed is on.
    fn take_version(&mut self, event: Option<Event>) {
        self.counter += 1;
        if self.feed.is_some() {
            self.events[usize::from(self.counter)] = event;
        }
    }
}

impl Transfer {
    /// Deletes the copied events unless the last of them has this version, so that they stay consecutive.
    fn keep_events_ending_at(&mut self, version: u8) {
        if self.events.iter().rposition(Option::is_some) != Some(usize::from(version)) {
            self.events = Events::default();
        }
    }
}

impl WatchModel {
    pub(super) fn start_feed(state: &mut WatchState) -> Option<()> {
        let counter = state.served()?.counter;
        state.shard.feed.get_or_insert(Feed { compacted: counter, mark: counter });
        Some(())
    }

    pub(super) fn apply_next_command(&self, state: &mut WatchState, trims: bool) -> Option<()> {
        let command = *self.commands.get(usize::from(state.applied))?;
        let before = *state.served()?;
        if trims {
            Self::trim(state)?;
        }
        state.applied += 1;
        let shard = &mut state.shard;
        let value = state.applied;
        let mut is_late = shard.is_late;
        match command {
            Command::Put(key) | Command::PutWithTtl(key) | Command::PutTwice(key) => {
                self.report_replaced_expiry(shard, key, is_late);
                if command == Command::PutTwice(key) {
                    let has_row = !self.has_mutation(WatchMutation::SkippedVersionHasNoRow);
                    shard.take_version(has_row.then_some(Event::Skipped));
                }
                let has_ttl = command == Command::PutWithTtl(key) && !is_late;
                shard.rows[usize::from(key)] = Some(Row { value, has_ttl });
                shard.take_version(Some(Event::Put(key, value)));
            }
            Command::Delete(key) if shard.get(key).is_some() => {
                shard.rows[usize::from(key)] = None;
                shard.take_version(Some(Event::Delete(key)));
            }
            Command::Retry(key) if self.has_mutation(WatchMutation::RetryWritesEvent) => {
                shard.take_version(Some(Event::Put(key, shard.get(key)?)));
            }
            Command::Delete(_) | Command::Retry(_) => {}
            Command::Prepare(key) => {
                shard.take_version(match self.mutation {
                    Some(WatchMutation::PrepareWritesEvent) => Some(Event::Put(key, value)),
                    Some(WatchMutation::ReservedVersionHasNoRow) => None,
                    _ => Some(Event::Skipped),
                });
                shard.intent = Some(Intent { key, is_late, version: shard.counter });
            }
            Command::Finish => {
                let intent = shard.intent.take().expect("a Prepare precedes each Finish");
                is_late = intent.is_late;
                self.report_replaced_expiry(shard, intent.key, is_late);
                shard.rows[usize::from(intent.key)] = Some(Row { value, has_ttl: false });
                let has_event = !self.has_mutation(WatchMutation::FinishWritesNoEvent);
                let event = has_event.then_some(Event::Put(intent.key, value));
                if self.has_mutation(WatchMutation::EventAtReservedVersion) {
                    shard.events[usize::from(intent.version)] = event;
                } else {
                    shard.take_version(event);
                }
            }
        }
        state.oracle.observe(&before, &state.shard, is_late);
        Some(())
    }

    fn report_replaced_expiry(&self, shard: &mut Shard, key: u8, is_late: bool) {
        let is_reported = shard.feed.is_some() && !self.has_mutation(WatchMutation::PutOmitsExpired);
        if is_reported && shard.is_expired(key, is_late) {
            shard.take_version(Some(Event::Expired(key)));
        }
    }

    /// Removes the first expired row that is not locked. Without a feed, this takes no version.
    pub(super) fn expire(&self, state: &mut WatchState, trims: bool) -> Option<()> {
        let before = *state.served()?;
        let is_due = |key: &u8| before.is_expired(*key, before.is_late) && !before.is_locked(*key);
        let key = (0..KEYS as u8).find(is_due)?;
        if trims {
            Self::trim(state)?;
        }
        state.shard.rows[usize::from(key)] = None;
        if before.feed.is_some() && !self.has_mutation(WatchMutation::ExpireTakesNoVersion) {
            state.shard.take_version(Some(Event::Expired(key)));
        }
        state.oracle.observe(&before, &state.shard, before.is_late);
        Some(())
    }

    fn trim(state: &mut WatchState) -> Option<()> {
        let mark = state.shard.feed?.mark;
        state.shard.feed = Some(Feed { compacted: mark, mark: state.shard.counter });
        state.oracle.retained_from = state.oracle.retained_from.max(mark);
        Some(())
    }

    /// Ends the feed. A shard without rows needs no version for that, because nothing in it can expire.
    pub(super) fn end_feed(&self, state: &mut WatchState) -> Option<()> {
        state.served()?;
        let shard = &mut state.shard;
        shard.feed.take()?;
        state.feed_ends += 1;
        state.oracle.retained_from = shard.counter + 1;
        if shard.rows.iter().any(Option::is_some) && !self.has_mutation(WatchMutation::FeedEndTakesNoVersion)
        {
            shard.take_version(None);
        }
        Some(())
    }

    /// Finds the garbage. The shard may apply any number of commands before it is deleted.
    pub(super) fn find_garbage(&self, state: &mut WatchState) -> Option<()> {
        let shard = state.served()?;
        let through = match (shard.feed, self.mutation) {
            (Some(feed), Some(WatchMutation::GcDeletesOneMore)) => feed.compacted + 1,
            (None, Some(WatchMutation::GcDeletesAllEvents)) => VERSIONS as u8 - 1,
            _ => shard.compacted(),
        };
        shard.events[..=usize::from(through)].iter().flatten().next()?;
        state.garbage_through.get_or_insert(through);
        Some(())
    }

    pub(super) fn delete_garbage(state: &mut WatchState) -> Option<()> {
        let through = state.garbage_through.take()?;
        state.shard.events[..=usize::from(through)].fill(None);
        Some(())
    }

    /// Reads a chunk with at most one event from a replica of the source, and installs it.
    pub(super) fn copy_event(&self, state: &mut WatchState, replica: Replica) -> Option<()> {
        let source = match replica {
            Replica::Leader => state.shard,
            Replica::Lagging => state.lagging.filter(|(_, moves)| *moves == state.transfer.finished)?.0,
        };
        let transfer = &mut state.transfer;
        let after = transfer.cursor.max(source.compacted());
        if after < source.counter {
            transfer.cursor = after + 1;
            if !self.has_mutation(WatchMutation::EventsNotMoved) {
                transfer.keep_events_ending_at(after);
                let version = usize::from(transfer.cursor);
                transfer.events[version] = source.events[version];
            }
        } else if !self.has_mutation(WatchMutation::MoveWaitsForDroppedEvents) {
            transfer.cursor = after;
        }
        if self.has_mutation(WatchMutation::LaggingReplicaLowersCursor) {
            transfer.cursor = transfer.cursor.min(source.counter);
        }
        if replica == Replica::Lagging && self.has_mutation(WatchMutation::LaggingReplicaSkipsEvents) {
            transfer.cursor = state.shard.counter;
        }
        Some(())
    }

    /// Installs the final chunk. The target takes the source's place.
    pub(super) fn install(&self, state: &mut WatchState) -> Option<()> {
        state.transfer.keep_events_ending_at(state.shard.counter);
        let Transfer { finished, is_sealed, cursor, events } = state.transfer;
        let shard = &mut state.shard;
        let is_complete = cursor == shard.counter || self.has_mutation(WatchMutation::FinalChunkBeforeEvents);
        (is_sealed && is_complete).then_some(())?;
        shard.events = events;
        // The target never claims events that it lacks, so a faulty copy causes `Compacted` and not a gap.
        let lacking = events.iter().position(Option::is_some).map_or(shard.counter, |first| first as u8 - 1);
        shard.feed = shard
            .feed
            .map(|feed| Feed { compacted: feed.compacted.max(lacking), mark: feed.mark.max(lacking) });
        if self.has_mutation(WatchMutation::FeedNotMoved) {
            shard.feed = None;
        }
        if self.has_mutation(WatchMutation::InstallWritesEvents) {
            for (key, row) in (0..).zip(shard.rows) {
                shard.take_version(Some(row.map_or(Event::Skipped, |row| Event::Put(key, row.value))));
            }
        }
        state.transfer = Transfer { finished: finished + 1, ..Transfer::default() };
        // A garbage collection at the source names the source's prefix.
        state.garbage_through = None;
        Some(())
    }
}
