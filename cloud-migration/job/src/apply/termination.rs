//! Failure and cancellation of a job, and the compensations (cleanup steps) that follow.

use std::collections::BTreeSet;

use crate::apply::{ApplyResult, check_active, check_owner, log_event, truncate_utf8};
use crate::command::{CompensationDone, GroupFailed};
use crate::job::{Compensation, CompensationKind, Job, JobFailure};
use crate::limits;
use crate::refusal::{Refusal, ensure};
use crate::state::JobState;
use crate::store::JobStore;

use flotilla_types::mutants::{self, Mutant};

/// Cancels `job`. A job that has already ended is unchanged and is not counted in the result.
pub(super) fn cancel(store: &mut impl JobStore, mut job: Job, now_ms: u64) -> ApplyResult {
    let id = job.id;
    if job.state().is_terminal() && !mutants::is_injected(Mutant::TerminalOverwritten) {
        return ApplyResult { id, ..ApplyResult::default() };
    }
    terminate(&mut job, JobState::Cancelled, now_ms);
    super::save_job(store, job, now_ms);
    ApplyResult { id, token: 0, count: 1 }
}

/// Cancels every active job.
pub(super) fn cancel_all(store: &mut impl JobStore, now_ms: u64) -> ApplyResult {
    let active = store.jobs().values().filter(|job| !job.state().is_terminal());
    let active: Vec<Job> = active.cloned().collect();
    let count = active.len() as u64;
    let id = active.last().map_or(0, |job| job.id);
    for job in active {
        cancel(store, job, now_ms);
    }
    ApplyResult { id, token: 0, count }
}

/// Fails the job on behalf of its job owner. A terminal job refuses this, so an error never overwrites a
/// cancellation.
pub(super) fn fail(job: &mut Job, epoch: u64, failure: &JobFailure, now_ms: u64) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    job.error = Some(validated_failure(failure, job.state())?);
    terminate(job, JobState::Error, now_ms);
    Ok(epoch)
}

/// Handles a worker's failure. If the worker only lost its checkpoint (`pin_lost`) and another replica may
/// still have one, the group is left for reassignment. Any other failure fails the job.
pub(super) fn record_group_failure(
    job: &mut Job,
    epoch: u64,
    failed: &GroupFailed,
    now_ms: u64,
) -> Result<u64, Refusal> {
    super::files::check_assigned(job, failed.gid, epoch)?;
    let mut failure = validated_failure(&failed.failure.clone().unwrap_or_default(), job.state())?;
    let group = super::freeze::group_mut(job, failed.gid)?;
    if failure.code == "freeze_broken" && group.freeze_verified {
        // The freeze was verified, so it held for as long as required. The worker merely tried to take its
        // checkpoint after the thaw, which is handled like a lost checkpoint.
        "pin_lost".clone_into(&mut failure.code);
    }
    if failure.code == "pin_lost" {
        let node = std::mem::take(&mut group.node);
        group.lost_nodes.push(node);
        let has_other_reader = group.readers().next().is_some();
        log_event(job, now_ms, format!("node {node} lost its checkpoint of group {}", failed.gid));
        if has_other_reader {
            return Ok(epoch);
        }
    }
    job.error = Some(failure);
    terminate(job, JobState::Error, now_ms);
    Ok(epoch)
}

/// Removes a completed compensation from the queue. Does nothing if it is not queued.
pub(super) fn complete_compensation(
    job: &mut Job,
    done: &CompensationDone,
    now_ms: u64,
) -> Result<u64, Refusal> {
    ensure(CompensationKind::try_from(done.kind).is_ok(), || format!("kind: {} is unknown", done.kind))?;
    let before = job.compensations.len();
    job.compensations.retain(|pending| (pending.kind, pending.id) != (done.kind, done.id));
    if done.thaw_unconfirmed && done.kind() == CompensationKind::Thaw && job.compensations.len() < before {
        let gid = done.id;
        super::freeze::group_mut(job, gid)?.thaw_unconfirmed = true;
        log_event(
            job,
            now_ms,
            format!("group {gid} is unreachable: it will thaw when its freeze lease expires"),
        );
    }
    if job.compensations.is_empty() && before > 0 && job.state().is_terminal() {
        log_event(job, now_ms, "cleanup finished");
    }
    Ok(0)
}

/// Queues a compensation for each node of the job's groups to delete its local files and checkpoints.
pub(super) fn queue_local_cleanup(job: &mut Job) {
    let nodes: BTreeSet<u64> = job.groups.iter().flat_map(|group| group.nodes.iter().copied()).collect();
    job.compensations
        .extend(nodes.into_iter().map(|node| Compensation::new(CompensationKind::CleanNode, node)));
    job.compensations.sort();
}

/// Moves the job to the terminal `state` and queues its cleanup in the same command. The thaws are queued
/// later, by `end_freeze_if_due` when the job is saved.
fn terminate(job: &mut Job, state: JobState, now_ms: u64) {
    check_active(job).expect("callers check that the job is active");
    let from = job.state();
    job.set_state(state);
    // Nothing is written to the object store before `dump`.
    if from >= JobState::Dump {
        job.compensations.push(Compensation::new(CompensationKind::CleanStore, 0));
    }
    job.files_kept = state == JobState::Error && super::reuse_dump::should_keep_dump(job);
    if !job.files_kept {
        queue_local_cleanup(job);
    }
    let reason = job.error.as_ref().map_or(String::new(), |error| format!(": {}", error.code));
    log_event(job, now_ms, format!("{state} in {from}{reason}"));
}

pub(super) fn validated_failure(failure: &JobFailure, phase: JobState) -> Result<JobFailure, Refusal> {
    let code_ok = (1..=64).contains(&failure.code.len());
    ensure(code_ok, || format!("code: {} bytes, must be 1 to 64", failure.code.len()))?;
    let message = truncate_utf8(&failure.message, limits::MESSAGE_BYTES_MAX);
    Ok(JobFailure { phase: phase.into(), message, ..failure.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::{JobFreeze, JobGroup};

    #[test]
    fn unreachable_group_is_not_reported_writable() {
        let group = |gid| JobGroup { gid, ..JobGroup::default() };
        let freeze = JobFreeze { id: 1, started_ms: 1, ended_ms: 2, ..JobFreeze::default() };
        let mut job = Job { freeze: Some(freeze), groups: vec![group(1), group(2)], ..Job::default() };
        job.compensations = [1, 2].map(|gid| Compensation::new(CompensationKind::Thaw, gid)).into();
        for (id, thaw_unconfirmed, now_ms) in [(2, true, 60_000), (1, false, 60_001)] {
            let done = CompensationDone { kind: CompensationKind::Thaw.into(), id, thaw_unconfirmed };
            complete_compensation(&mut job, &done, now_ms).expect("the compensation is valid");
            crate::apply::freeze::end_freeze_if_due(&mut job, now_ms);
        }
        let events: Vec<&str> = job.timeline.iter().map(|event| &event.description[..]).collect();
        let unreachable_event = "group 2 is unreachable: it will thaw when its freeze lease expires";
        assert_eq!(
            events,
            [unreachable_event, "every other group is writable again; read-only for 60000 ms"]
        );
    }
}
