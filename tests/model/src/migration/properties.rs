//! What must hold, by name. A name is what a test of a mutation expects to see broken.

use flotilla_cloud_migration::{Record, State};
use stateright::Property;

use super::Migration;
use super::group::bit;
use super::world::World;

/// Nothing follows a terminal state, not even another one.
pub const TERMINAL_STAYS: &str = "a terminal state stays";
/// States go forward, one at a time, and progress never falls.
pub const FORWARD: &str = "states only go forward";
/// When a job is over and nothing is owed, its freeze is in force nowhere, whatever still arrives.
pub const NOBODY_LEFT_FROZEN: &str = "nobody is left frozen";
/// What was thawed in a group is never in force there again.
pub const THAW_STAYS: &str = "a late freeze never outlives its thaw";
/// A thaw ends its own freeze.
pub const OWN_THAW: &str = "a thaw ends its own freeze only";
/// The manifest names write counters that were all the cluster's at one moment.
pub const ONE_CUT: &str = "a manifest is one cut";
/// A job is done only if every group was as it had acknowledged when it was pinned.
pub const FROZEN_UNTIL_PINNED: &str = "done only if frozen until pinned";
/// No manifest names objects that were deleted.
pub const WHOLE: &str = "a manifest stands over its objects";
/// Only the latest claim changes the record.
pub const ONE_OWNER: &str = "one owner's writes count";
/// At most one migration is not over.
pub const ONE_AT_A_TIME: &str = "one migration at a time";
/// A frozen group applies no write.
pub const READ_ONLY: &str = "frozen is read-only";
/// The job comes to its end, and so do its compensations. Checked as: until then some step is possible that somebody
/// retries; and the state graph has no cycle (asserted at every step).
pub const ENDS: &str = "every job ends";
/// The bounds do reach a finished job.
pub const DONE: &str = "a job is done";
/// The bounds do reach a job that another node finishes.
pub const TAKEN_OVER: &str = "a job is taken over and done";
/// The bounds do reach a group that two jobs have frozen.
pub const FROZEN_TWICE: &str = "a group is frozen by two jobs";

/// The properties of the model.
pub fn all(model: &Migration) -> Vec<Property<Migration>> {
    let mut all = of_records();
    all.extend(of_groups());
    all.push(Property::sometimes(DONE, |_, w: &World| any(w, |r| r.state() == State::Done && !r.is_owed())));
    if model.epochs > 1 {
        all.push(Property::sometimes(TAKEN_OVER, |_, w: &World| {
            any(w, |record| record.state() == State::Done && record.epoch() > 1)
        }));
    }
    if model.jobs > 1 {
        all.push(Property::sometimes(FROZEN_TWICE, |_, w: &World| {
            w.groups.iter().any(|group| group.held.count_ones() > 1)
        }));
    }
    all
}

fn of_records() -> Vec<Property<Migration>> {
    vec![
        Property::always(TERMINAL_STAYS, |_, w: &World| {
            every(w, |record| w.witness.terminal.get(&record.id).is_none_or(|first| *first == record.state()))
        }),
        Property::always(FORWARD, |_, w: &World| !w.witness.backward),
        Property::always(ONE_OWNER, |_, w: &World| !w.witness.stale_write),
        Property::always(ONE_AT_A_TIME, |_, w: &World| {
            w.job_store.records.values().filter(|record| !record.state().is_terminal()).count() <= 1
        }),
        Property::always(ENDS, |model: &Migration, w: &World| {
            every(w, |record| !record.is_owed()) || model.can_go_on(w)
        }),
    ]
}

fn of_groups() -> Vec<Property<Migration>> {
    vec![
        Property::always(NOBODY_LEFT_FROZEN, |_, w: &World| {
            every(w, |record| record.is_owed() || !w.is_frozen_for(record))
        }),
        Property::always(THAW_STAYS, |_, w: &World| {
            w.groups.iter().zip(w.witness.thawed).all(|(group, thawed)| group.held & thawed == 0)
        }),
        Property::always(OWN_THAW, |_, w: &World| !w.witness.foreign_thaw),
        Property::always(ONE_CUT, |_, w: &World| w.manifests.values().all(|cut| w.was_cut(*cut))),
        Property::always(WHOLE, |_, w: &World| w.manifests.keys().all(|job| !w.tidied.contains(job))),
        Property::always(FROZEN_UNTIL_PINNED, |_, w: &World| {
            every(w, |record| record.state() != State::Done || w.witness.loose & bit(record.id) == 0)
        }),
        Property::always(READ_ONLY, |_, w: &World| !w.witness.frozen_write),
    ]
}

fn every(world: &World, holds: impl Fn(&Record) -> bool) -> bool {
    world.job_store.records.values().all(holds)
}

fn any(world: &World, holds: impl Fn(&Record) -> bool) -> bool {
    world.job_store.records.values().any(holds)
}
