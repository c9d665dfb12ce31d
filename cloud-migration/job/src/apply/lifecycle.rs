//! Commands that create, retry and remove jobs.

use crate::apply::{ApplyResult, log_event, reuse_dump};
use crate::command::Create;
use crate::job::Job;
use crate::limits;
use crate::options::{JobOptions, JobTarget};
use crate::refusal::{CommandError, Refusal, RefusalKind};
use crate::state::JobState;
use crate::store::JobStore;

/// Creates a job, unless another job is active or a restore is open.
pub(super) fn create(
    store: &mut impl JobStore,
    request: &Create,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let missing = || Refusal::invalid("target: the migration's destination is required");
    let target = request.target.clone().ok_or_else(missing)?;
    target.validate()?;
    let options = request.options.unwrap_or_default().with_defaults();
    options.validate()?;
    start_job(store, target, options, None, now_ms)
}

/// Creates a new job with the target and options of a failed or cancelled one. The old job stays in its
/// terminal state. An `id` of 0 means the latest job. It is resolved here and not by the proposer, so that
/// every attempt of a request is the same command.
pub(super) fn retry(store: &mut impl JobStore, id: u64, now_ms: u64) -> Result<ApplyResult, CommandError> {
    let id = store.jobs().keys().next_back().copied().filter(|_| id == 0).unwrap_or(id);
    let old = super::find_job(store, id)?;
    if !matches!(old.state(), JobState::Error | JobState::Cancelled) {
        let message = format!(
            "id: migration {id} is {}; only a failed or cancelled migration can be retried",
            old.state()
        );
        return Err(Refusal::refused(message).into());
    }
    let target = old.target.clone().unwrap_or_default();
    let options = old.options.unwrap_or_default();
    start_job(store, target, options, Some(&old), now_ms)
}

/// Removes a finished job. With `force`, also removes one whose cleanup is pending, and skips that cleanup.
/// Groups then thaw when their freeze lease expires, nodes delete their local files when they come back, and
/// objects stay in the object store until `flotilla backup gc` deletes them.
pub(super) fn forget(store: &mut impl JobStore, id: u64, force: bool) -> Result<ApplyResult, CommandError> {
    let job = super::find_job(store, id)?;
    if !job.state().is_terminal() {
        let message = format!("id: migration {id} is still running ({}); cancel it first", job.state());
        return Err(Refusal::refused(message).into());
    }
    if job.is_cleanup_pending() && !force {
        let pending = crate::view::describe_pending_cleanup(&job).join("; ");
        let message = format!(
            "id: migration {id} has pending cleanup: {pending}; wait for it, or skip it with --force"
        );
        return Err(Refusal::refused(message).into());
    }
    store.remove_job(id);
    Ok(ApplyResult { id, ..ApplyResult::default() })
}

/// Refuses if a job is active or a restore is open.
pub(super) fn check_idle(store: &impl JobStore) -> Result<(), Refusal> {
    if let Some(active) = store.jobs().values().find(|job| !job.state().is_terminal()) {
        let id = active.id;
        let state = active.state();
        let message = format!("migration {id} is still running ({state}); wait for it, or cancel it");
        return Err(Refusal::new(RefusalKind::Conflict(id), message));
    }
    super::restore::check_no_open_restore(store)
}

pub(super) fn start_job(
    store: &mut impl JobStore,
    target: JobTarget,
    options: JobOptions,
    retried: Option<&Job>,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    check_idle(store)?;
    // Read the retried job's files first, because the eviction may remove that job.
    let dump =
        retried.filter(|old| old.files_kept).map(|old| reuse_dump::reusable_files(store, old)).transpose()?;
    evict_oldest_job(store)?;
    let cluster = store.cluster();
    if cluster.groups.is_empty() {
        return Err(
            Refusal::refused("no group has joined, so there is nothing to back up; join one first").into()
        );
    }
    let id = store.next_job_id();
    let mut job = Job {
        id,
        attempt: retried.map_or(1, |old| old.attempt.saturating_add(1)),
        retry_of: retried.map_or(0, |old| old.id),
        target: Some(target),
        options: Some(options),
        created_ms: now_ms,
        cluster: cluster.id,
        shards: cluster.shards,
        ..Job::default()
    };
    log_event(&mut job, now_ms, "created");
    if let Some((old, files)) = retried.zip(dump) {
        reuse_dump::inherit_dump(store, &mut job, old, files, now_ms);
    }
    reuse_dump::release_kept_dumps(store, now_ms);
    super::save_job(store, job, now_ms);
    Ok(ApplyResult { id, ..ApplyResult::default() })
}

/// If the job list is full, removes the oldest job that has no pending work or, failing that, the oldest that
/// only waits for nodes to delete their local files. A node that is down must not stop all backups, and it
/// deletes the files of a removed job when it returns.
fn evict_oldest_job(store: &mut impl JobStore) -> Result<(), Refusal> {
    if store.jobs().len() < limits::JOBS_MAX {
        return Ok(());
    }
    let waits_for_nodes = || store.jobs().values().find(|job| crate::tasks::owner_tasks(job).is_empty());
    let oldest = store.jobs().values().find(|job| !job.has_pending_work());
    let oldest = oldest.or_else(waits_for_nodes).map(|job| job.id);
    let full = || {
        let max = limits::JOBS_MAX;
        Refusal::new(
            RefusalKind::TooMany,
            format!(
                "{max} migrations have pending cleanup, which is the limit; wait, or forget one with --force"
            ),
        )
    };
    store.remove_job(oldest.ok_or_else(full)?);
    Ok(())
}
