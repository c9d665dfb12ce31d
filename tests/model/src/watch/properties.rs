//! The properties of the watch model. Mutation tests use the constants to name the property that must fail.

use stateright::{Model, Property};

use super::{WatchModel, WatchState};

/// Each event that the watcher receives is the oldest change that it has not received. This excludes
/// duplicates, reordering and events of writes that did not happen.
pub const EVENTS_IN_ORDER: &str = "events in order";
/// A watcher that has caught up has received every change in its range.
pub const NO_GAP: &str = "no gap";
/// Every version after `compacted` has an event row, and every poll finds the rows that it needs.
pub const NO_MISSING_ROW: &str = "no missing row";
/// Only a position that retention has dropped is refused with `Compacted`.
pub const COMPACTED_ONLY_AFTER_RETENTION: &str = "compacted only after retention";
/// A reply that reports the latest version without events is not older than the poll.
pub const PROGRESS_IS_CURRENT: &str = "progress is current";
/// Once the watcher has caught up, its list with the events applied equals the shard. It may still hold a key
/// that has expired but has not been removed.
pub const CACHE_EQUALS_SHARD: &str = "cache equals shard";
/// Every move finishes, and the watcher catches up or ends with `Compacted`.
pub const WATCH_CATCHES_UP: &str = "watch catches up";
/// Coverage: the watcher catches up after all commands and moves.
pub const CAUGHT_UP_AT_END: &str = "caught up at the end";
/// Coverage: the watcher is told `Compacted`.
pub const COMPACTED: &str = "compacted";

/// Returns the properties that apply within the bounds of `model`.
pub fn all(model: &WatchModel) -> Vec<Property<WatchModel>> {
    let mut all = vec![
        Property::always(EVENTS_IN_ORDER, |_, state: &WatchState| !state.oracle.wrong_event),
        Property::always(NO_GAP, |model: &WatchModel, state: &WatchState| {
            !model.is_caught_up(state) || state.oracle.undelivered.is_empty()
        }),
        Property::always(NO_MISSING_ROW, |_, WatchState { shard, oracle, .. }: &WatchState| {
            let has_row = |version: u8| shard.events[usize::from(version)].is_some();
            !oracle.missing_row && (shard.compacted() + 1..=shard.counter).all(has_row)
        }),
        Property::always(COMPACTED_ONLY_AFTER_RETENTION, |_, state: &WatchState| {
            !state.oracle.needless_compacted
        }),
        Property::always(PROGRESS_IS_CURRENT, |_, state: &WatchState| !state.oracle.stale_progress),
        Property::always(CACHE_EQUALS_SHARD, cache_equals_shard),
        Property::always(WATCH_CATCHES_UP, is_settled_or_progressing),
        Property::sometimes(CAUGHT_UP_AT_END, |model: &WatchModel, state: &WatchState| {
            usize::from(state.applied) == model.commands.len()
                && state.transfer.finished == model.moves
                && model.is_caught_up(state)
        }),
    ];
    if model.trims || model.feed_ends > 0 {
        all.push(Property::sometimes(COMPACTED, |_, state: &WatchState| state.watcher.compactions > 0));
    }
    all
}

fn cache_equals_shard(model: &WatchModel, state: &WatchState) -> bool {
    let is_equal = |key: &u8| {
        let index = usize::from(*key);
        let stored = state.shard.rows[index].map(|row| row.value);
        [state.shard.get(*key), stored].contains(&state.watcher.cache[index])
    };
    !model.lists || !model.is_caught_up(state) || model.watched.iter().all(is_equal)
}

fn is_settled_or_progressing(model: &WatchModel, state: &WatchState) -> bool {
    let is_watch_settled = model.is_caught_up(state) || model.has_ended(&state.watcher);
    if is_watch_settled && state.transfer.finished == model.moves {
        return true;
    }
    let mut steps = Vec::new();
    model.actions(state, &mut steps);
    steps.into_iter().any(|step| step.is_retried() && model.next_state(state, step).is_some())
}
