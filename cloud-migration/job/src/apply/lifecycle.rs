//! How records come and go.

use crate::apply::{Done, adopt, event};
use crate::command::Create;
use crate::limits;
use crate::options::{Options, Target};
use crate::record::Record;
use crate::refusal::{Refusal, Stop, Why};
use crate::state::State;
use crate::store::JobStore;

/// A new migration, if no other one is going on.
pub(super) fn create(store: &mut impl JobStore, wish: &Create, now_ms: u64) -> Result<Done, Stop> {
    let missing = || Refusal::invalid("target: missing; name where the migration goes");
    let target = wish.target.clone().ok_or_else(missing)?;
    target.check()?;
    let options = wish.options.clone().unwrap_or_default().filled();
    options.check()?;
    begin(store, target, options, None, now_ms)
}

/// The same again, as a new migration: nothing leaves a terminal state.
pub(super) fn retry(store: &mut impl JobStore, id: u64, now_ms: u64) -> Result<Done, Stop> {
    let old = super::find(store, id)?;
    if !matches!(old.state(), State::Error | State::Cancelled) {
        let message = format!(
            "id: migration {id} is {}; only one that failed or was cancelled is retried",
            old.state()
        );
        return Err(Refusal::refused(message).into());
    }
    let target = old.target.clone().unwrap_or_default();
    let options = old.options.clone().unwrap_or_default();
    begin(store, target, options, Some(&old), now_ms)
}

/// Removes a record that nobody has anything to do for; by force also another one that is over. What was to be tidied up
/// then stays behind: groups thaw by themselves, nodes that come back remove their files, and what is in the store a
/// search for orphans finds.
pub(super) fn forget(store: &mut impl JobStore, id: u64, force: bool) -> Result<Done, Stop> {
    let record = super::find(store, id)?;
    if !record.state().is_terminal() {
        let message = format!("id: migration {id} is not over ({}); cancel it first", record.state());
        return Err(Refusal::refused(message).into());
    }
    if record.cleanup_pending() && !force {
        let left = crate::view::pending(&record).join("; ");
        let message = format!(
            "id: migration {id} is to be tidied up yet: {left}; retry when status shows nothing, or leave that behind by force"
        );
        return Err(Refusal::refused(message).into());
    }
    store.remove(id);
    Ok(Done { id, ..Done::default() })
}

fn begin(
    store: &mut impl JobStore,
    target: Target,
    options: Options,
    retried: Option<&Record>,
    now_ms: u64,
) -> Result<Done, Stop> {
    if let Some(active) = store.records().values().find(|record| !record.state().is_terminal()) {
        let (id, state) = (active.id, active.state());
        let message = format!("migration {id} is not over ({state}); wait for it, or cancel it");
        return Err(Refusal::new(Why::Conflict(id), message).into());
    }
    super::restoring::check_none_open(store)?;
    // Before room is made: it may be the oldest.
    let dump = retried.filter(|old| old.kept).map(|old| adopt::files(store, old)).transpose()?;
    make_room(store)?;
    let cluster = store.cluster();
    if cluster.groups.is_empty() {
        return Err(Refusal::refused("no group has joined: there is nothing to carry; join one first").into());
    }
    let id = store.new_id();
    let mut record = Record {
        id,
        attempt: retried.map_or(1, |old| old.attempt.saturating_add(1)),
        retry_of: retried.map_or(0, |old| old.id),
        target: Some(target),
        options: Some(options),
        created_ms: now_ms,
        cluster: cluster.id,
        shards: cluster.shards,
        ..Record::default()
    };
    event(&mut record, now_ms, "created");
    if let Some((old, files)) = retried.zip(dump) {
        adopt::take_over(store, &mut record, old, files, now_ms);
    }
    adopt::let_go(store, now_ms);
    super::save(store, record, now_ms);
    Ok(Done { id, ..Done::default() })
}

/// The oldest record that nobody needs goes for the new one.
fn make_room(store: &mut impl JobStore) -> Result<(), Refusal> {
    if store.records().len() < limits::RECORDS_MAX {
        return Ok(());
    }
    let oldest = store.records().values().find(|record| !record.is_owed()).map(|record| record.id);
    let full = || {
        let most = limits::RECORDS_MAX;
        Refusal::new(
            Why::TooMany,
            format!("{most} migrations are still to be tidied up, which is the limit; see the list"),
        )
    };
    store.remove(oldest.ok_or_else(full)?);
    Ok(())
}
