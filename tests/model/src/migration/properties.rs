//! What must hold, by name. A name is what a test of a mutation expects to see broken.

use flotilla_cloud_migration::{Job, JobState};
use stateright::Property;

use super::MigrationModel;
use super::group::id_bit;
use super::state::ModelState;

/// Nothing follows a terminal state, not even another one.
pub const TERMINAL_STATE_IS_FINAL: &str = "a terminal state stays";
/// States go forward, one at a time, and progress never falls.
pub const MONOTONIC_STATE: &str = "states only go forward";
/// When a job is over and nothing is owed, its freeze is in force nowhere, whatever still arrives.
pub const NO_GROUP_LEFT_FROZEN: &str = "nobody is left frozen";
/// What was thawed in a group is never in force there again.
pub const NO_FREEZE_AFTER_THAW: &str = "a late freeze never outlives its thaw";
/// A thaw ends its own freeze.
pub const THAW_ENDS_ONLY_OWN_FREEZE: &str = "a thaw ends its own freeze only";
/// The manifest names write counters that were all the cluster's at one moment.
pub const CONSISTENT_CUT: &str = "a manifest is one cut";
/// A job is done only if every group was as it had acknowledged when it was pinned.
pub const FROZEN_UNTIL_CHECKPOINT: &str = "done only if frozen until pinned";
/// No manifest names objects that were deleted.
pub const MANIFEST_OBJECTS_EXIST: &str = "a manifest stands over its objects";
/// Only the latest claim changes the record.
pub const SINGLE_OWNER: &str = "one owner's writes count";
/// At most one migration is not over.
pub const SINGLE_ACTIVE_JOB: &str = "one migration at a time";
/// A frozen group applies no write.
pub const FROZEN_IS_READ_ONLY: &str = "frozen is read-only";
/// The job comes to its end, and so do its compensations. Checked as: until then some step is possible that somebody
/// retries; and the state graph has no cycle (asserted at every step).
pub const JOB_TERMINATES: &str = "every job ends";
/// The bounds do reach a finished job.
pub const JOB_DONE: &str = "a job is done";
/// The bounds do reach a job that another node finishes.
pub const JOB_TAKEN_OVER: &str = "a job is taken over and done";
/// The bounds do reach a group that two jobs have frozen.
pub const FROZEN_TWICE: &str = "a group is frozen by two jobs";

/// The properties of the model.
pub fn all(model: &MigrationModel) -> Vec<Property<MigrationModel>> {
    let mut all = job_properties();
    all.extend(group_properties());
    all.push(Property::sometimes(JOB_DONE, |_, w: &ModelState| {
        any_job(w, |r| r.state() == JobState::Done && !r.has_pending_work())
    }));
    if model.epochs > 1 {
        all.push(Property::sometimes(JOB_TAKEN_OVER, |_, w: &ModelState| {
            any_job(w, |job| job.state() == JobState::Done && job.epoch() > 1)
        }));
    }
    if model.jobs > 1 {
        all.push(Property::sometimes(FROZEN_TWICE, |_, w: &ModelState| {
            w.groups.iter().any(|group| group.active_freezes.count_ones() > 1)
        }));
    }
    all
}

fn job_properties() -> Vec<Property<MigrationModel>> {
    vec![
        Property::always(TERMINAL_STATE_IS_FINAL, |_, w: &ModelState| {
            all_jobs(w, |job| w.oracle.terminal.get(&job.id).is_none_or(|first| *first == job.state()))
        }),
        Property::always(MONOTONIC_STATE, |_, w: &ModelState| !w.oracle.state_regressed),
        Property::always(SINGLE_OWNER, |_, w: &ModelState| !w.oracle.stale_write),
        Property::always(SINGLE_ACTIVE_JOB, |_, w: &ModelState| {
            w.job_store.jobs.values().filter(|job| !job.state().is_terminal()).count() <= 1
        }),
        Property::always(JOB_TERMINATES, |model: &MigrationModel, w: &ModelState| {
            all_jobs(w, |job| !job.has_pending_work()) || model.can_make_progress(w)
        }),
    ]
}

fn group_properties() -> Vec<Property<MigrationModel>> {
    vec![
        Property::always(NO_GROUP_LEFT_FROZEN, |_, w: &ModelState| {
            all_jobs(w, |job| job.has_pending_work() || !w.is_frozen_for(job))
        }),
        Property::always(NO_FREEZE_AFTER_THAW, |_, w: &ModelState| {
            w.groups.iter().zip(w.oracle.thawed).all(|(group, thawed)| group.active_freezes & thawed == 0)
        }),
        Property::always(THAW_ENDS_ONLY_OWN_FREEZE, |_, w: &ModelState| !w.oracle.foreign_thaw),
        Property::always(CONSISTENT_CUT, |_, w: &ModelState| {
            w.manifests.values().all(|cut| w.is_consistent_cut(*cut))
        }),
        Property::always(MANIFEST_OBJECTS_EXIST, |_, w: &ModelState| {
            w.manifests.keys().all(|job_id| !w.cleaned_up.contains(job_id))
        }),
        Property::always(FROZEN_UNTIL_CHECKPOINT, |_, w: &ModelState| {
            all_jobs(w, |job| {
                job.state() != JobState::Done || w.oracle.unverified_checkpoints & id_bit(job.id) == 0
            })
        }),
        Property::always(FROZEN_IS_READ_ONLY, |_, w: &ModelState| !w.oracle.frozen_write),
    ]
}

fn all_jobs(state: &ModelState, predicate: impl Fn(&Job) -> bool) -> bool {
    state.job_store.jobs.values().all(predicate)
}

fn any_job(state: &ModelState, predicate: impl Fn(&Job) -> bool) -> bool {
    state.job_store.jobs.values().any(predicate)
}
