//! The watcher's side: its first position, polls, delivery, resumption and listing.

use super::state::{Event, Page, WatchState, Watcher};
use super::steps::Replica;
use super::{KEYS, WatchModel, WatchMutation};

/// The number of versions that one poll examines.
const PAGE_VERSIONS: u8 = 2;

impl Watcher {
    /// Returns the position of the next poll, unless the watcher is starting or handing out events.
    fn poll_position(&self) -> Option<u8> {
        self.cursor.filter(|_| self.page.is_none())
    }

    /// Returns whether the cursor has reached the version of the latest page of the list.
    fn has_reached_list(&self) -> bool {
        self.listed_at.iter().all(|version| *version <= self.cursor)
    }

    fn forget_list_versions(&mut self) {
        self.listed_at = self.listed_at.map(|version| version.and(Some(0)));
    }
}

impl WatchModel {
    /// Returns whether the watch has ended with `Compacted`. A watcher that lists starts again instead.
    pub(super) fn has_ended(&self, watcher: &Watcher) -> bool {
        watcher.compactions > 0 && !self.lists
    }

    /// Returns whether the watcher has listed all its keys, or does not list.
    fn is_listed(&self, watcher: &Watcher) -> bool {
        !self.lists || self.watched.iter().all(|key| watcher.listed_at[usize::from(*key)].is_some())
    }

    /// Returns whether the leader would tell the watcher that it has consumed every version.
    pub(super) fn is_caught_up(&self, state: &WatchState) -> bool {
        let WatchState { shard, watcher, .. } = state;
        shard.feed.is_some() && self.is_listed(watcher) && watcher.poll_position() == Some(shard.counter)
    }

    /// Starts the watch from now: a linearizable read of the write counter, once no intent is open.
    pub(super) fn start_watch(&self, state: &mut WatchState) -> Option<()> {
        let shard = state.served()?;
        let has_feed = shard.feed.is_some() || self.has_mutation(WatchMutation::StartWithoutFeed);
        let is_starting = state.watcher.cursor.is_none() && !self.has_ended(&state.watcher);
        (is_starting && has_feed && shard.intent.is_none()).then_some(())?;
        state.watcher.cursor = Some(state.shard.counter);
        if !self.lists {
            self.watched.iter().for_each(|key| state.oracle.is_tracked[usize::from(*key)] = true);
        }
        Some(())
    }

    /// Reads the next page of the list, which has one key. The watcher remembers only the latest page.
    pub(super) fn list_next_key(&self, state: &mut WatchState) -> Option<()> {
        let shard = *state.served()?;
        let watcher = &mut state.watcher;
        let key = *self.watched.iter().find(|key| watcher.listed_at[usize::from(**key)].is_none())?;
        let may_list = match watcher.cursor {
            None => self.has_mutation(WatchMutation::ListBeforeStart),
            Some(_) => watcher.has_reached_list() || self.has_mutation(WatchMutation::NextPageBeforeCatchUp),
        };
        (may_list && watcher.page.is_none() && !shard.is_locked(key)).then_some(())?;
        watcher.forget_list_versions();
        let index = usize::from(key);
        watcher.listed_at[index] = Some(shard.counter);
        watcher.cache[index] = shard.get(key);
        state.oracle.is_tracked[index] = true;
        Some(())
    }

    /// Polls a replica. Any replica may return events, but only the leader can confirm that it leads.
    pub(super) fn poll(&self, state: &mut WatchState, replica: Replica) -> Option<()> {
        let after = state.watcher.poll_position()?;
        let is_leader = replica == Replica::Leader;
        let view = if is_leader { *state.served()? } else { state.lagging?.0 };
        let is_compacted = match (view.feed, self.mutation) {
            (None, Some(WatchMutation::CompactedWithoutReadIndex)) => true,
            (None, _) => is_leader.then_some(true)?,
            (Some(feed), Some(WatchMutation::CompactedTooLate)) => after + 1 < feed.compacted,
            (Some(feed), Some(WatchMutation::CompactedTooEarly)) => after <= feed.compacted,
            (Some(feed), _) => after < feed.compacted,
        };
        if is_compacted {
            Self::receive_compacted(state, after);
            return Some(());
        }
        let rows =
            if self.has_mutation(WatchMutation::ViewsDiffer) { state.shard.events } else { view.events };
        let last = view.counter.min(after + PAGE_VERSIONS);
        let mut events = Vec::new();
        for version in after + 1..=last {
            let row = rows[usize::from(version)];
            state.oracle.missing_row |= row.is_none();
            let is_watched = |event: &Event| event.key().is_some_and(|key| self.watched.contains(&key));
            events.extend(row.filter(is_watched).map(|event| (version, event)));
        }
        let through = if self.has_mutation(WatchMutation::ThroughIsCounter) { view.counter } else { last };
        if events.is_empty() && through == view.counter {
            (is_leader || self.has_mutation(WatchMutation::ProgressWithoutReadIndex)).then_some(())?;
            state.oracle.stale_progress |= !state.oracle.undelivered.is_empty();
        }
        if events.is_empty() || self.has_mutation(WatchMutation::CursorBeforeDelivery) {
            state.watcher.cursor = Some(through.max(after));
        }
        state.watcher.page = (!events.is_empty()).then_some(Page { events, through });
        Some(())
    }

    fn receive_compacted(state: &mut WatchState, after: u8) {
        state.watcher = Watcher { compactions: state.watcher.compactions + 1, ..Watcher::default() };
        let oracle = &mut state.oracle;
        oracle.needless_compacted |= after >= oracle.retained_from;
        oracle.is_tracked = [false; KEYS];
        oracle.undelivered.clear();
    }

    /// Hands out the page's next event, or its progress after the last one.
    pub(super) fn deliver(&self, state: &mut WatchState) -> Option<()> {
        let mut page = state.watcher.page.take()?;
        let mut consumed = page.through;
        if !page.events.is_empty() {
            let (version, event) = page.events.remove(0);
            consumed = version;
            self.receive_event(state, version, event);
        }
        state.watcher.cursor = state.watcher.cursor.max(Some(consumed));
        state.watcher.page = (consumed < page.through).then_some(page);
        Some(())
    }

    fn receive_event(&self, state: &mut WatchState, version: u8, event: Event) {
        let key = usize::from(event.key().expect("a poll returns no skipped version"));
        let WatchState { watcher, oracle, .. } = state;
        // The list shows the change if the key is still to be listed, or was listed at its version or later.
        let is_shown =
            |listed_at| version <= listed_at && !self.has_mutation(WatchMutation::ListKeepsOldEvents);
        if self.lists && watcher.listed_at[key].is_none_or(is_shown) {
            return;
        }
        if oracle.undelivered.first() == Some(&event) {
            oracle.undelivered.remove(0);
        } else {
            oracle.wrong_event = true;
        }
        if self.lists {
            watcher.cache[key] = if let Event::Put(_, value) = event { Some(value) } else { None };
        }
    }

    /// Stops the watcher and resumes it. Only its cursor and the effects of what it handed out survive.
    pub(super) fn resume(&self, state: &mut WatchState) -> Option<()> {
        let watcher = &mut state.watcher;
        watcher.page = None;
        let has_cursor =
            watcher.has_reached_list() || self.has_mutation(WatchMutation::CursorBeforeListVersion);
        (has_cursor && self.is_listed(watcher)).then(|| watcher.forget_list_versions())
    }
}
