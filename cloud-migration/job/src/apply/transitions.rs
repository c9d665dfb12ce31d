//! The job owner's commands that advance the job's state and progress.

use crate::apply::{check_owner, log_event, truncate_utf8};
use crate::command::SetProgress;
use crate::job::Job;
use crate::limits;
use crate::progress;
use crate::refusal::{Refusal, ensure};
use crate::state::{JobState, Transition};

use flotilla_types::mutants::{self, Mutant};

/// Advances the job's state or progress. The state moves forward one step at a time, and only when the step's
/// prerequisites are met. Progress never decreases.
pub(super) fn set_progress(
    job: &mut Job,
    epoch: u64,
    request: &SetProgress,
    now_ms: u64,
) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    let from = job.state();
    let next = request.state();
    ensure(JobState::try_from(request.state).is_ok(), || format!("state: {} is unknown", request.state))?;
    ensure(!matches!(next, JobState::Error | JobState::Cancelled), || {
        format!("state: {next} cannot be set directly; fail or cancel the migration instead")
    })?;
    match from.transition_to(next) {
        Transition::Repeat => {}
        Transition::Terminal if mutants::is_injected(Mutant::TerminalOverwritten) => {
            enter_state(job, next, now_ms)
        }
        Transition::Forward => {
            check_prerequisites(job, next)?;
            enter_state(job, next, now_ms);
        }
        Transition::OutOfOrder | Transition::Terminal => {
            return Err(Refusal::refused(format!("state: cannot go from {from} to {next}")));
        }
    }
    let (min, max) = progress::range(next);
    ensure(request.progress == 0 || (min..=max).contains(&request.progress), || {
        format!("progress: {} is not in {min} to {max}, the range of {next}", request.progress)
    })?;
    job.progress = job.progress.max(request.progress);
    if !request.detail.is_empty() {
        job.detail = truncate_utf8(&request.detail, limits::DETAIL_BYTES_MAX);
    }
    Ok(epoch)
}

/// Records the id that the external migration store assigned to the job. The id cannot change, because that
/// would orphan data in the store.
pub(super) fn set_external_id(job: &mut Job, epoch: u64, external_id: &str) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    ensure((1..=limits::IDENTIFIER_BYTES_MAX).contains(&external_id.len()), || {
        format!("external_id: {} bytes, must be 1 to {}", external_id.len(), limits::IDENTIFIER_BYTES_MAX)
    })?;
    if !job.external_id.is_empty() && job.external_id != external_id {
        return Err(Refusal::refused(format!("external_id: already set to {:?}", job.external_id)));
    }
    external_id.clone_into(&mut job.external_id);
    Ok(epoch)
}

/// Appends an event from the job owner to the timeline.
pub(super) fn add_event(job: &mut Job, epoch: u64, description: &str, now_ms: u64) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    log_event(job, now_ms, description);
    Ok(epoch)
}

/// Moves the job to `next` and applies the side effects of entering that state.
pub(super) fn enter_state(job: &mut Job, next: JobState, now_ms: u64) {
    job.set_state(next);
    job.detail.clear();
    match next {
        JobState::Setup => job.pauses_moves = true,
        JobState::Done => super::termination::queue_local_cleanup(job),
        _ => {}
    }
    log_event(job, now_ms, next.name());
}

/// Refuses unless the work that must precede state `next` is complete.
fn check_prerequisites(job: &Job, next: JobState) -> Result<(), Refusal> {
    let totals = job.totals();
    let freeze_until = job.options.unwrap_or_default().freeze_until();
    let frozen = job.freeze.is_some() && job.groups.iter().all(|group| group.is_frozen());
    let verified = job.groups.iter().all(|group| group.freeze_verified);
    let planned = job.groups.iter().all(|group| group.plan_complete);
    let thaws_early = freeze_until.thaws_early();
    let missing = match next {
        JobState::Dump if !frozen => "a group has not acknowledged the freeze",
        JobState::Upload if !planned => "a group has not planned its files",
        JobState::Upload if totals.files_dumped < totals.files => "a file has not been dumped",
        JobState::Upload if thaws_early && !verified => "a group has not had its freeze verified",
        JobState::Done if totals.files_done < totals.files => "a file has not been uploaded",
        JobState::Done if !verified => "a group has not had its freeze verified",
        _ => return Ok(()),
    };
    Err(Refusal::refused(format!("state: cannot enter {next} yet: {missing}")))
}
