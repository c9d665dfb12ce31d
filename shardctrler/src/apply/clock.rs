//! The `ResetClock` command, which undoes the effects of a clock jump on the controller.
//!
//! Two things depend on the controller's time: the lease of the migration lock, and the timestamps of cloud
//! migrations. Request deduplication counts requests, and the leases of freezes and job owners are timed by
//! monotonic clocks.

use flotilla_cloud_migration::{Job, RestoreRecord};
use flotilla_types::clock::{ResetRefusal, check_reset, clock_jump_ms};

use crate::api::Code;
use crate::api::command::ResetClock;
use crate::refusal::{CommandOutput, CommandResult, Refusal};
use crate::rows::LockRecord;
use crate::write_batch::CtrlerWriteBatch;

/// Sets the controller's time back to `now_ms` if it has jumped ahead. Returns the size of the jump as
/// `count`.
pub(crate) fn reset(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &ResetClock,
    now_ms: u64,
) -> CommandResult {
    check_reset(now_ms, request.clock_ms).map_err(|refusal| {
        let code = if refusal == ResetRefusal::Untrusted { Code::Paused } else { Code::Invalid };
        Refusal::new(code, refusal.to_string())
    })?;
    let Some(ahead_ms) = clock_jump_ms(batch.time_ms(), now_ms) else { return Ok(CommandOutput::default()) };
    shift_lock(batch, now_ms);
    let jobs: Vec<Job> = batch.migrations.values().filter(|job| job.updated_ms > now_ms).cloned().collect();
    jobs.into_iter().for_each(|job| batch.put_migration(clamp_job(job, now_ms)));
    if let Some(restore) = batch.latest_restore.as_deref().cloned() {
        let opened_ms = restore.opened_ms.min(now_ms);
        let ended_ms = restore.ended_ms.min(now_ms);
        batch.put_restore(RestoreRecord { opened_ms, ended_ms, ..restore });
    }
    Ok(CommandOutput { count: ahead_ms, ..CommandOutput::default() })
}

/// Moves the time and the lease back together. A held lock keeps the rest of its lease and its token, and an
/// expired lock stays expired.
fn shift_lock(batch: &mut CtrlerWriteBatch<'_, '_, '_>, now_ms: u64) {
    let shift_ms = batch.counters.time_ms.saturating_sub(now_ms);
    batch.counters_mut().time_ms -= shift_ms;
    if let Some(lock) = batch.lock.as_deref().cloned() {
        let expires_at_ms = lock.expires_at_ms.saturating_sub(shift_ms);
        batch.put_lock(LockRecord { expires_at_ms, ..lock });
    }
}

/// Replaces the job's timestamps that are in the future by `now_ms`. Their true values are unknown.
fn clamp_job(mut job: Job, now_ms: u64) -> Job {
    let freeze = job.freeze.iter_mut().flat_map(|freeze| {
        [&mut freeze.started_ms, &mut freeze.complete_ms, &mut freeze.ended_ms, &mut freeze.thawed_ms]
    });
    let events = job.timeline.iter_mut().map(|event| &mut event.at_ms);
    for at_ms in [&mut job.created_ms, &mut job.updated_ms].into_iter().chain(freeze).chain(events) {
        *at_ms = now_ms.min(*at_ms);
    }
    job.revision += 1;
    job
}
