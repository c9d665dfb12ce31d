//! The properties of the cloud migration model. Mutation tests use the constants to name the property that
//! must fail.

use flotilla_cloud_migration::{Job, JobState};

use super::MigrationModel;
use super::group::id_bit;
use super::state::MigrationState;
use crate::search::Property;

/// A job never leaves a terminal state, not even for another terminal state.
pub const TERMINAL_STATE_IS_FINAL: &str = "terminal state is final";
/// A job's state and progress never go backward.
pub const MONOTONIC_STATE: &str = "monotonic state";
/// Once a job has ended and its compensations are done, its freeze is not active in any group, even if
/// delayed messages arrive.
pub const NO_GROUP_LEFT_FROZEN: &str = "no group left frozen";
/// A freeze that a group has thawed never becomes active there again.
pub const NO_FREEZE_AFTER_THAW: &str = "no freeze after thaw";
/// A thaw does not end another job's freeze.
pub const THAW_ENDS_ONLY_OWN_FREEZE: &str = "thaw ends only own freeze";
/// The groups had the write counters in the manifest at the same instant.
pub const CONSISTENT_CUT: &str = "consistent cut";
/// A job reaches `done` only if every checkpoint was taken while its group was frozen at the acknowledged
/// write counter.
pub const FROZEN_UNTIL_CHECKPOINT: &str = "frozen until checkpoint";
/// No manifest refers to deleted objects.
pub const MANIFEST_OBJECTS_EXIST: &str = "manifest objects exist";
/// A job owner's command changes the job only if it has the current epoch.
pub const SINGLE_OWNER: &str = "single owner";
/// At most one job is in a non-terminal state.
pub const SINGLE_ACTIVE_JOB: &str = "single active job";
/// A frozen group applies no write.
pub const FROZEN_IS_READ_ONLY: &str = "frozen is read-only";
/// Every job eventually ends and completes its compensations. The check is that a retried step is enabled
/// while work is pending. That suffices because the state graph is acyclic, which the search checks.
pub const JOB_TERMINATES: &str = "job terminates";
/// Coverage: some execution completes a job.
pub const JOB_DONE: &str = "job done";
/// Coverage: some execution completes a job after a change of job owner.
pub const JOB_TAKEN_OVER: &str = "job taken over and done";
/// Coverage: in some state two jobs have frozen the same group.
pub const FROZEN_TWICE: &str = "group frozen by two jobs";

/// Returns the properties that apply within the bounds of `model`.
pub fn all(model: &MigrationModel) -> Vec<Property<MigrationModel>> {
    let mut all = job_properties();
    all.extend(group_properties());
    all.push(Property::sometimes(JOB_DONE, |_, state: &MigrationState| {
        any_job(state, |job| job.state() == JobState::Done && !job.has_pending_work())
    }));
    if model.epochs > 1 {
        all.push(Property::sometimes(JOB_TAKEN_OVER, |_, state: &MigrationState| {
            any_job(state, |job| job.state() == JobState::Done && job.epoch() > 1)
        }));
    }
    if model.jobs > 1 {
        all.push(Property::sometimes(FROZEN_TWICE, |_, state: &MigrationState| {
            state.groups.iter().any(|group| group.active_freezes.count_ones() > 1)
        }));
    }
    all
}

fn job_properties() -> Vec<Property<MigrationModel>> {
    vec![
        Property::always(TERMINAL_STATE_IS_FINAL, |_, state: &MigrationState| {
            all_jobs(state, |job| {
                state.oracle.terminal.get(&job.id).is_none_or(|first| *first == job.state())
            })
        }),
        Property::always(MONOTONIC_STATE, |_, state: &MigrationState| !state.oracle.state_regressed),
        Property::always(SINGLE_OWNER, |_, state: &MigrationState| !state.oracle.stale_write),
        Property::always(SINGLE_ACTIVE_JOB, |_, state: &MigrationState| {
            state.job_store.jobs.values().filter(|job| !job.state().is_terminal()).count() <= 1
        }),
        Property::always(JOB_TERMINATES, |model: &MigrationModel, state: &MigrationState| {
            all_jobs(state, |job| !job.has_pending_work()) || model.can_make_progress(state)
        }),
    ]
}

fn group_properties() -> Vec<Property<MigrationModel>> {
    vec![
        Property::always(NO_GROUP_LEFT_FROZEN, |_, state: &MigrationState| {
            all_jobs(state, |job| job.has_pending_work() || !state.is_frozen_for(job))
        }),
        Property::always(NO_FREEZE_AFTER_THAW, |_, state: &MigrationState| {
            state
                .groups
                .iter()
                .zip(state.oracle.thawed)
                .all(|(group, thawed)| group.active_freezes & thawed == 0)
        }),
        Property::always(THAW_ENDS_ONLY_OWN_FREEZE, |_, state: &MigrationState| !state.oracle.foreign_thaw),
        Property::always(CONSISTENT_CUT, |_, state: &MigrationState| {
            state.manifests.values().all(|cut| state.is_consistent_cut(*cut))
        }),
        Property::always(MANIFEST_OBJECTS_EXIST, |_, state: &MigrationState| {
            state.manifests.keys().all(|job_id| !state.cleaned_up.contains(job_id))
        }),
        Property::always(FROZEN_UNTIL_CHECKPOINT, |_, state: &MigrationState| {
            all_jobs(state, |job| {
                job.state() != JobState::Done || state.oracle.unverified_checkpoints & id_bit(job.id) == 0
            })
        }),
        Property::always(FROZEN_IS_READ_ONLY, |_, state: &MigrationState| !state.oracle.frozen_write),
    ]
}

fn all_jobs(state: &MigrationState, predicate: impl Fn(&Job) -> bool) -> bool {
    state.job_store.jobs.values().all(predicate)
}

fn any_job(state: &MigrationState, predicate: impl Fn(&Job) -> bool) -> bool {
    state.job_store.jobs.values().any(predicate)
}
