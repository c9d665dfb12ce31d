//! Applies commands to the job store. Each submodule handles one family of commands. Handlers validate before
//! they write, so a refused command changes nothing.

mod chain;
mod claim;
mod cutover;
mod files;
mod freeze;
mod lifecycle;
mod ownership;
mod restore;
mod reuse_dump;
mod schedule;
mod standby;
mod termination;
mod transitions;
mod uploads;

use crate::command::{Command, Kind};
use crate::job::{Job, JobEvent};
use crate::limits;
use crate::progress;
use crate::refusal::{CommandError, Refusal, RefusalKind};
use crate::store::JobStore;

use flotilla_types::mutants::{self, Mutant};

/// The highest freeze id that `SkipFreezeIds` accepts, which leaves enough ids above it.
const SKIPPED_FREEZE_ID_MAX: u64 = 1 << 62;

/// The result of an applied command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// The id of the affected job, or 0 if there is none.
    pub id: u64,
    /// The new epoch for `Claim`, the assignment number for `Assign`, the freeze id for `PinConfig`, and the
    /// restore's config number for `Restore`. Other commands return their own epoch or 0.
    pub token: u64,
    /// The number of jobs cancelled for `Cancel`. For `Restore`, 1 if the restore is published (completed,
    /// with its data visible) and 0 otherwise.
    pub count: u64,
}

/// Validates `command` and applies it to `store`. `now_ms` is the timestamp that the controller's leader put
/// on the log entry.
///
/// # Errors
/// [`CommandError::Refused`] if the command is malformed, has a stale epoch or is not allowed in the job's
/// state; the store is then unchanged. [`CommandError::Engine`] if the storage engine fails.
pub fn apply(store: &mut impl JobStore, command: &Command, now_ms: u64) -> Result<ApplyResult, CommandError> {
    let active = store.jobs().values().find(|job| !job.state().is_terminal()).map(|job| job.id);
    let result = dispatch(store, command, now_ms)?;
    if let Some(id) = active {
        schedule::record_job_end(store, id, now_ms);
    }
    Ok(result)
}

fn dispatch(store: &mut impl JobStore, command: &Command, now_ms: u64) -> Result<ApplyResult, CommandError> {
    // The schedule follows the leader's clock even when it goes back.
    let clock_ms = now_ms;
    // A leader that does not trust its clock sends 0, so never go below the latest job timestamp. Also avoid
    // 0 itself, which means "not yet" in a job's timestamps.
    let latest_ms = store.jobs().values().map(|job| job.updated_ms).max().unwrap_or(0);
    let now_ms = now_ms.max(latest_ms).max(1);
    let unknown = || Refusal::invalid("kind: unknown command; upgrade the controller's nodes, then retry");
    match command.kind.as_ref().ok_or_else(unknown)? {
        Kind::Create(create) => lifecycle::create(store, create, now_ms),
        Kind::Retry(_) => lifecycle::retry(store, command.id, now_ms),
        Kind::Forget(request) => lifecycle::forget(store, command.id, request.force),
        Kind::Cancel(_) if command.id == 0 => Ok(termination::cancel_all(store, now_ms)),
        Kind::FilesPlanned(plan) => files::record_planned_files(store, command, plan, now_ms),
        Kind::FileDumped(file) => files::record_dumped_file(store, command, file, now_ms),
        Kind::UploadCreated(upload) => uploads::record_upload_created(store, command, upload, now_ms),
        Kind::PartsDone(parts) => uploads::record_parts_done(store, command, parts, now_ms),
        Kind::FileDone(file) => uploads::record_file_done(store, command, file, now_ms),
        Kind::Restore(request) => restore::apply_step(store, request, clock_ms, now_ms),
        Kind::Standby(request) => standby::apply_step(store, request, clock_ms, now_ms),
        Kind::ChangeCutover(request) => cutover::change(store, request, clock_ms),
        Kind::SetSchedule(request) => schedule::set(store, request, clock_ms),
        Kind::RunSchedule(request) => schedule::run(store, request, clock_ms, now_ms),
        Kind::BackupDeleted(request) => schedule::record_deletion(store, command.id, request),
        Kind::RecordPoint(point) => chain::record_point(store, command.epoch, point),
        Kind::ArchivingStopped(_) => Ok(chain::record_stop(store)),
        Kind::RecordPromotion(found) => chain::record_promotion(store, found, clock_ms),
        Kind::DismissPromotion(_) => Ok(chain::dismiss_promotion(store)),
        Kind::RecordClaim(request) => claim::record(store, command.epoch, request, clock_ms),
        Kind::ScheduleRefused(request) => claim::record_refusal(store, command.epoch, request, clock_ms),
        Kind::SkipFreezeIds(id) => {
            store.skip_freeze_ids(SKIPPED_FREEZE_ID_MAX.min(*id));
            Ok(ApplyResult::default())
        }
        kind => apply_to_job(store, command, kind, now_ms),
    }
}

/// Applies a command that changes only the job, not its files or parts.
fn apply_to_job(
    store: &mut impl JobStore,
    command: &Command,
    kind: &Kind,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut job = find_job(store, command.id)?;
    let epoch = command.epoch;
    let token = match kind {
        Kind::Cancel(_) => return Ok(termination::cancel(store, job, now_ms)),
        Kind::PinConfig(_) => freeze::pin_config(store, &mut job, epoch, now_ms)?,
        Kind::Claim(claim) => ownership::claim(&mut job, claim.node, now_ms)?,
        Kind::Renew(_) => ownership::renew(&mut job, epoch)?,
        Kind::Release(_) => ownership::release(&mut job, epoch)?,
        Kind::SetProgress(progress) => transitions::set_progress(&mut job, epoch, progress, now_ms)?,
        Kind::GroupFrozen(frozen) => freeze::record_freeze_ack(&mut job, epoch, frozen, now_ms)?,
        Kind::FreezeVerified(group) => freeze::record_freeze_verified(&mut job, epoch, group.gid)?,
        Kind::Fail(failure) => termination::fail(&mut job, epoch, failure, now_ms)?,
        Kind::GroupFailed(failed) => termination::record_group_failure(&mut job, epoch, failed, now_ms)?,
        Kind::Assign(assign) => files::assign(&mut job, epoch, assign, now_ms)?,
        Kind::CompensationDone(done) => termination::complete_compensation(&mut job, done, now_ms)?,
        Kind::SetExternalId(name) => transitions::set_external_id(&mut job, epoch, &name.external_id)?,
        Kind::AddEvent(event) => transitions::add_event(&mut job, epoch, &event.description, now_ms)?,
        _ => return Err(Refusal::invalid("kind: this command does not apply to an existing job").into()),
    };
    save_job(store, job, now_ms);
    Ok(ApplyResult { id: command.id, token, count: 0 })
}

/// Returns a copy of job `id`, or a `NotFound` refusal.
fn find_job(store: &impl JobStore, id: u64) -> Result<Job, Refusal> {
    let found = store.jobs().get(&id).cloned();
    found.ok_or_else(|| {
        // Callers use id 0 to mean the latest job.
        let which = if id == 0 {
            "no migration yet".to_owned()
        } else {
            format!("no migration {id}; see `flotilla backup list`")
        };
        Refusal::new(RefusalKind::NotFound, format!("id: there is {which}"))
    })
}

/// Stores `job` if it changed, after updating its freeze state, progress, revision and timestamp.
fn save_job(store: &mut impl JobStore, mut job: Job, now_ms: u64) {
    if store.jobs().get(&job.id) == Some(&job) {
        return;
    }
    freeze::end_freeze_if_due(&mut job, now_ms);
    job.progress = job.progress.max(progress::percent(&job));
    job.revision += 1;
    job.updated_ms = job.updated_ms.max(now_ms);
    store.put_job(job);
}

/// Refuses if the job is in a terminal state.
fn check_active(job: &Job) -> Result<(), Refusal> {
    let state = job.state();
    if !state.is_terminal() || mutants::is_injected(Mutant::TerminalOverwritten) {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalKind::Terminal(state),
        format!("migration {} has already ended ({state}); start a new one", job.id),
    ))
}

/// Refuses unless the job is active and `epoch` is that of its current job owner.
fn check_owner(job: &Job, epoch: u64) -> Result<(), Refusal> {
    check_active(job)?;
    if epoch == job.epoch() && epoch > 0 {
        return Ok(());
    }
    let message = format!("epoch: {epoch} is stale; migration {} is at epoch {}", job.id, job.epoch());
    Err(Refusal::new(RefusalKind::Fenced, message))
}

/// Appends an event to the job's timeline. A full timeline drops an event from the middle, because the first
/// and last events are the most useful.
fn log_event(job: &mut Job, at_ms: u64, description: impl Into<String>) {
    if job.timeline.len() >= limits::EVENTS_MAX {
        job.timeline.remove(limits::EVENTS_MAX / 2);
    }
    job.timeline
        .push(JobEvent { at_ms, description: truncate_utf8(&description.into(), limits::DETAIL_BYTES_MAX) });
}

/// Truncates `text` to at most `bytes_max` bytes, at a character boundary.
fn truncate_utf8(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}
