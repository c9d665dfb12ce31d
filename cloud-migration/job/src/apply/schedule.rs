//! The backup schedule and its retention.
//!
//! ```text
//!   due --RunSchedule--> running --job done--> kept --newer ones kept--> expired --BackupDeleted--> gone
//!    ^                      |
//!    `---- after a delay ---' job failed or cancelled
//! ```
//!
//! * One command both checks that a backup is due and creates its job, so a repeated command starts nothing.
//! * The next backup is planned from the end of the last one, so times that were missed are not made up.
//! * A backup expires only in the command that completes a newer one, and never becomes retained again.
//!   Retention works from these records and never lists the target, so it cannot find anything foreign.
//! * The base of a chain takes two `BackupDeleted`, one backup apart. The first only withdraws it.
//! * `now_ms` is the leader's timestamp as it was sent, which can go back. It is 0 if the leader does not
//!   trust its clock.

use std::time::{Duration, UNIX_EPOCH};

use flotilla_types::cluster_version::SECOND;

use crate::apply::{ApplyResult, chain, lifecycle, termination, truncate_utf8};
use crate::command::{BackupDeleted, RunSchedule, SetSchedule};
use crate::job::{Job, JobFailure};
use crate::limits;
use crate::options::JobTarget;
use crate::refusal::{CommandError, Refusal, RefusalKind};
use crate::schedule::{BackupRecord, BackupSchedule, Backups};
use crate::state::JobState;
use crate::store::JobStore;

/// The delay after the first failure. It doubles with each further one, up to the schedule's interval.
const RETRY_DELAY_MS_MIN: u64 = 10_000;
/// The longest delay after a failure.
const RETRY_DELAY_MS_MAX: u64 = 3_600_000;
/// The number of extra backups in a row after which further ones back off, until a regular one is due.
const PROMPT_EXTRAS_MAX: usize = 3;

/// Sets or removes the schedule. The result's `count` is 1 if there was one before.
///
/// A schedule for the same URL keeps its backups under retention. Otherwise the controller forgets them, so
/// they are never deleted, and a job that is running finishes as a manual one.
pub(super) fn set(
    store: &mut impl JobStore,
    request: &SetSchedule,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let old = store.backups();
    if old.cutover_state().is_active() {
        let message =
            "a cutover needs the backup schedule; finish or cancel `flotilla migration cutover` first";
        return Err(Refusal::refused(message).into());
    }
    if old.cutover_state().needs_fence() && request.schedule.is_some() {
        return Err(
            Refusal::refused("a cutover has replaced this cluster; set the schedule on the new one").into()
        );
    }
    let count = u64::from(old.schedule.is_some());
    let mut backups =
        Backups { last_good: old.last_good.clone(), cutover: old.cutover.clone(), ..Backups::default() };
    if let Some(schedule) = &request.schedule {
        schedule.validate()?;
        check_clock(now_ms)?;
        if old.schedule.as_ref().is_some_and(|old| old.url() == schedule.url()) {
            if old.schedule.as_ref().is_some_and(|old| is_encrypted(old) != is_encrypted(schedule)) {
                let message = "encrypted and unencrypted backups cannot share a schedule's URL; check \
                               FLOTILLA_BACKUP_KEY on every node, or choose a new URL";
                return Err(Refusal::refused(message).into());
            }
            backups = Backups { retry_ms: 0, ..old.clone() };
        }
        // The first backup is due at once. So is one that is owed, for example after a failure.
        let planned_ms =
            backups.kept.last().map_or(now_ms, |last| due_after(store, schedule, last.taken_ms, now_ms));
        let is_owed = backups.due_ms > 0 && backups.due_ms <= now_ms;
        backups.due_ms = if is_owed { backups.due_ms } else { planned_ms };
        backups.schedule = Some(schedule.clone());
    }
    chain::follow_schedule(&old, &mut backups, now_ms);
    store.set_backups(backups);
    Ok(ApplyResult { count, ..ApplyResult::default() })
}

fn is_encrypted(schedule: &BackupSchedule) -> bool {
    schedule.target.as_ref().is_some_and(|target| !target.key_id.is_empty())
}

/// Starts the backup that is due, or records why it could not start. `job_time_ms` is the timestamp for the
/// job. If the clock was set back, only plans the next backup again.
pub(super) fn run(
    store: &mut impl JobStore,
    request: &RunSchedule,
    now_ms: u64,
    job_time_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut backups = store.backups();
    let schedule = backups.schedule.clone().ok_or_else(|| Refusal::refused("there is no backup schedule"))?;
    check_clock(now_ms)?;
    if backups.is_ahead_of_clock(now_ms) {
        backups.due_ms = schedule.next_due_ms(now_ms);
        backups.retry_ms = 0;
        store.set_backups(backups);
        return Ok(ApplyResult::default());
    }
    if !backups.is_due(now_ms) {
        return Err(Refusal::refused("no scheduled backup is due").into());
    }
    // A manual backup or a restore only delays the scheduled backup.
    lifecycle::check_idle(store)?;
    let started = match &request.failed_check {
        Some(failure) => Err(termination::validated_failure(failure, JobState::Init)?),
        None => start_job(store, &schedule, now_ms, job_time_ms)?,
    };
    match started {
        Ok(id) => {
            backups.running = id;
            backups.is_running_extra = now_ms < backups.due_ms;
            if let Some(chain) = &mut backups.chain {
                chain.job_after = Some(chain.number);
            }
        }
        Err(failure) => record_failure(&mut backups, &schedule, failure, now_ms),
    }
    let id = backups.running;
    store.set_backups(backups);
    Ok(ApplyResult { id, ..ApplyResult::default() })
}

/// Creates a job for a new name under the schedule's URL. Returns its id, or the reason for a refusal.
fn start_job(
    store: &mut impl JobStore,
    schedule: &BackupSchedule,
    now_ms: u64,
    job_time_ms: u64,
) -> Result<Result<u64, JobFailure>, CommandError> {
    let target = schedule.target.clone().unwrap_or_default();
    let options = schedule.options.unwrap_or_default().with_defaults();
    let id = match lifecycle::start_job(store, target.clone(), options, None, job_time_ms) {
        Ok(result) => result.id,
        Err(CommandError::Refused(Refusal { message, .. })) => {
            return Ok(Err(JobFailure { code: "not_started".to_owned(), message, ..JobFailure::default() }));
        }
        Err(error) => return Err(error),
    };
    let job = super::find_job(store, id)?;
    // The job's directory name makes the name unique, also among the successive writers of the prefix.
    let url = format!("{}/{}-{}", schedule.url(), format_utc(now_ms), job.directory());
    store.put_job(Job { target: Some(JobTarget { url, ..target }), ..job });
    Ok(Ok(id))
}

/// Records the outcome of job `id` if the command that was just applied has ended it.
pub(super) fn record_job_end(store: &mut impl JobStore, id: u64, now_ms: u64) {
    let Some(job) = store.jobs().get(&id).filter(|job| job.state().is_terminal()) else { return };
    let now_ms = if now_ms == 0 { job.updated_ms } else { now_ms };
    let mut backups = store.backups();
    let record = (job.state() == JobState::Done).then(|| backup_record(job, now_ms));
    if let Some(schedule) = backups.schedule.clone().filter(|_| backups.running == id) {
        backups.running = 0;
        match (&record, job.error.clone()) {
            (Some(record), _) => record_success(store, &mut backups, &schedule, record.clone(), now_ms),
            (None, Some(failure)) => record_failure(&mut backups, &schedule, failure, now_ms),
            (None, None) => {
                let code = "cancelled".to_owned();
                let message = format!("migration {id} was cancelled");
                let failure = JobFailure { code, message, ..JobFailure::default() };
                record_failure(&mut backups, &schedule, failure, now_ms);
                // The operator wanted this backup stopped, so skip it instead of freezing the cluster again.
                backups.retry_ms = due_after(store, &schedule, now_ms, now_ms);
            }
        }
    }
    backups.last_good = record.or(backups.last_good);
    store.set_backups(backups);
}

fn backup_record(job: &Job, now_ms: u64) -> BackupRecord {
    let mut url = job.target.clone().unwrap_or_default().url;
    if !job.external_id.is_empty() && !url.contains("/api/v2/migration/") {
        url = format!("{}/api/v2/migration/{}", url.trim_end_matches('/'), job.external_id);
    }
    // A job's timestamps never go back, so they stay ahead after a clock jump. Use only a difference.
    let age_ms = job.freeze.map_or(0, |freeze| job.updated_ms.saturating_sub(freeze.started_ms));
    BackupRecord {
        job: job.id,
        url,
        directory: job.directory(),
        taken_ms: now_ms.saturating_sub(age_ms),
        bytes: job.totals().bytes_files,
        ..BackupRecord::default()
    }
}

fn record_success(
    store: &impl JobStore,
    backups: &mut Backups,
    schedule: &BackupSchedule,
    mut record: BackupRecord,
    now_ms: u64,
) {
    if let Some(chain) = &backups.chain
        && let Some(after) = chain.job_after
    {
        record.chain = chain.id;
        record.after_point = after;
    }
    record.is_extra = backups.is_running_extra;
    if !record.is_extra {
        backups.due_ms = due_after(store, schedule, record.taken_ms, now_ms);
    }
    backups.retry_ms = 0;
    backups.failures = 0;
    backups.last_failure = None;
    backups.kept.push(record);
    let extras = backups.kept.iter().rev().take_while(|record| record.is_extra).count();
    if let Some(excess) = extras.checked_sub(PROMPT_EXTRAS_MAX) {
        backups.retry_ms = now_ms.saturating_add(RETRY_DELAY_MS_MIN << excess.min(16)).min(backups.due_ms);
    }
    // Extra backups do not count, or a chain that breaks again and again would expire the whole history.
    let mut counted = (0..backups.kept.len()).filter(|index| !backups.kept[*index].is_extra);
    let oldest = counted.nth_back((schedule.keep as usize).saturating_sub(1)).unwrap_or(0);
    let surplus = oldest.max(backups.kept.len().saturating_sub(limits::BACKUPS_KEPT_MAX));
    for _ in 0..surplus {
        let mut record = backups.kept.remove(0);
        // As a part of the chain it would wait for a newer base, and dumps would pile up while points fail.
        if backups.awaits_point(&record) {
            record.chain = 0;
        }
        backups.expired.push(record);
    }
    // If deletions keep failing, the list stays bounded and further backups remain at the target.
    backups.expired.truncate(limits::BACKUPS_KEPT_MAX);
}

/// Returns when the backup after the one of `last_ms` is due, which is the schedule's next time. In cluster
/// version 1, a time within half an interval of `last_ms` is skipped.
fn due_after(store: &impl JobStore, schedule: &BackupSchedule, last_ms: u64, now_ms: u64) -> u64 {
    if store.cluster_version() >= SECOND {
        return schedule.next_due_ms(now_ms);
    }
    schedule.next_due_ms(last_ms.min(now_ms).saturating_add(schedule.interval_ms / 2).max(now_ms))
}

pub(super) fn record_failure(
    backups: &mut Backups,
    schedule: &BackupSchedule,
    failure: JobFailure,
    now_ms: u64,
) {
    let delay_ms = (RETRY_DELAY_MS_MIN << backups.failures.min(16)).min(RETRY_DELAY_MS_MAX);
    backups.retry_ms = now_ms.saturating_add(delay_ms.min(schedule.interval_ms));
    backups.failures = backups.failures.saturating_add(1);
    backups.last_failure = Some(failure);
}

/// Records the outcome of deleting an expired backup. After a failure, the others are tried first.
pub(super) fn record_deletion(
    store: &mut impl JobStore,
    id: u64,
    request: &BackupDeleted,
) -> Result<ApplyResult, CommandError> {
    let mut backups = store.backups();
    let missing = || Refusal::new(RefusalKind::NotFound, format!("id: backup {id} is not being deleted"));
    let index = backups.expired.iter().position(|record| record.job == id).ok_or_else(missing)?;
    let mut record = backups.expired.remove(index);
    if !request.error.is_empty() {
        let message = format!("{}: {}", record.url, request.error);
        backups.delete_error = truncate_utf8(&message, limits::MESSAGE_BYTES_MAX);
        backups.is_deletion_forbidden = request.is_forbidden;
        backups.expired.push(record);
    } else if request.is_withdrawal {
        record.withdrawn_after = backups.kept.last().map_or(id, |newest| newest.job);
        backups.expired.insert(index, record);
    }
    if backups.next_deletion().is_none() {
        backups.clear_delete_error();
    }
    store.set_backups(backups);
    Ok(ApplyResult { id, ..ApplyResult::default() })
}

pub(super) fn check_clock(now_ms: u64) -> Result<(), Refusal> {
    let message = "the clock of the controller's leader differs from its followers'; correct it, then retry";
    if now_ms == 0 { Err(Refusal::refused(message)) } else { Ok(()) }
}

/// Formats a Unix time as `20261230T050127Z`.
fn format_utc(unix_ms: u64) -> String {
    /// The end of the year 9999. `humantime` cannot format a later time.
    const UNIX_MS_MAX: u64 = 253_402_300_799_999;
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(UNIX_MS_MAX));
    humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "")
}

#[cfg(test)]
mod tests {
    use super::format_utc;

    #[test]
    fn any_time_can_name_a_backup() {
        assert_eq!(format_utc(0), "19700101T000000Z");
        assert_eq!(format_utc(951_782_400_999), "20000229T000000Z");
        assert_eq!(format_utc(u64::MAX), "99991231T235959Z");
    }
}
