//! Runs the backup schedule on the controller's leader: starts each backup when it is due, and deletes the
//! backups that have expired.
//!
//! The controller's state machine makes every decision (`cloud-migration/job/src/apply/schedule.rs`). These
//! loops only tell it the time and do the I/O, so a new leader simply continues.

use std::time::Duration;

use flotilla_cloud_migration::command::{BackupDeleted, Kind, RunSchedule};
use flotilla_cloud_migration::{BackupRecord, BackupSchedule, Backups, Command, Job, JobFailure, JobTarget};
use flotilla_objstore::ObjstoreError;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_types::cluster_version::THIRD;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::claim::{self, ClaimError, Intent};
use super::{archive, preflight, target};
use crate::BackupContext;

/// How often the schedule is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failure to delete a backup.
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The longest delay after the bucket has forbidden a deletion. It may allow it once the objects are older.
const FORBIDDEN_RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// How long the target may keep a scheduled backup from making progress before the schedule fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub async fn run(context: BackupContext) {
    tokio::join!(
        Box::pin(start_backups(&context)),
        Box::pin(delete_backups(&context)),
        Box::pin(archive::run(&context)),
        Box::pin(claim::watch(&context)),
    );
}

/// Allows two successful backups in an interval on the monotonic clock: one out of turn, such as the first,
/// and the one that is due next. Otherwise a wall clock that jumps again and again would start one each time,
/// and retention would delete all older ones.
#[derive(Default)]
struct StartSpacing {
    /// The latest scheduled job that this node has seen running, until it has succeeded.
    running: Option<Start>,
    /// The last two that have succeeded, oldest first.
    succeeded: [Option<Start>; 2],
}

/// When this node first saw a scheduled job running.
#[derive(Clone, Copy)]
struct Start {
    job: u64,
    at: Instant,
    /// The interval at that time. A longer interval that is set later must not delay a backup that is due.
    interval_ms: u64,
}

impl StartSpacing {
    fn on_started(&mut self, job: u64, schedule: &BackupSchedule) {
        self.running = Some(Start { job, at: Instant::now(), interval_ms: schedule.interval_ms });
    }

    /// Notes the running job, and returns whether it is too early to start another one.
    fn is_too_early(&mut self, backups: &Backups) -> bool {
        let Some(schedule) = &backups.schedule else { return false };
        let last = backups.kept.iter().rfind(|it| !it.is_extra).map(|it| it.job);
        if last.is_none() {
            // The schedule is new, or has a new URL.
            self.succeeded = [None; 2];
        } else if let Some(start) = self.running.take_if(|start| Some(start.job) == last) {
            self.succeeded = [self.succeeded[1], Some(start)];
        }
        let is_running = backups.running != 0 && !backups.is_running_extra;
        if is_running && self.running.is_none_or(|start| start.job != backups.running) {
            self.on_started(backups.running, schedule);
        }
        let Some(Start { at, interval_ms, .. }) = self.succeeded[0] else { return false };
        !backups.needs_base() && at.elapsed() < Duration::from_millis(interval_ms.min(schedule.interval_ms))
    }
}

async fn start_backups(context: &BackupContext) {
    let mut spacing = StartSpacing::default();
    loop {
        sleep_until(context.store.aligned_deadline(POLL_INTERVAL)).await;
        let Some(group) = context.replicas.controller() else { continue };
        let backups = group.machine().backups().clone();
        // Followers watch too, so that the spacing holds across a leader change.
        let is_too_early = spacing.is_too_early(&backups);
        let Some(schedule) = backups.schedule.as_ref().filter(|_| group.is_leader()) else { continue };
        let now_ms = group.command_timestamp().await;
        let failed_check = if now_ms > 0 && backups.is_ahead_of_clock(now_ms) {
            warn!("the clock was set back; planning the next scheduled backup again");
            None
        } else if backups.is_due(now_ms) && !is_too_early && is_idle(&group) {
            // Without these checks, each attempt would freeze the healthy groups while another one is down.
            drop(group);
            Box::pin(check_start(context, schedule)).await
        } else {
            continue;
        };
        let kind = Some(Kind::RunSchedule(RunSchedule { failed_check: failed_check.clone() }));
        match (context.job_client.propose(Command { id: 0, epoch: 0, kind }).await, failed_check) {
            (Ok(_), Some(failure)) => {
                let code = failure.code;
                let reason = failure.message;
                warn!(event = "migration_failed", code, "cannot start the scheduled backup: {reason}");
            }
            (Ok(response), None) if response.id > 0 => {
                if now_ms >= backups.due_ms {
                    spacing.on_started(response.id, schedule);
                }
                info!(migration = response.id, "scheduled backup started");
            }
            (Ok(_), None) => {}
            (Err(error), _) => debug!(%error, "cannot run the backup schedule; will retry"),
        }
    }
}

/// Renews the claim on the prefix. Returns why the backup that is due must not start, if there is a reason.
async fn check_start(context: &BackupContext, schedule: &BackupSchedule) -> Option<JobFailure> {
    let target = schedule.target.clone().unwrap_or_default();
    if let Some(failure) = preflight::check_cluster(context, &target).await {
        return Some(failure);
    }
    let renew = async {
        let prefix = target::open(&context.env, target)?;
        claim::claim(context, &prefix, schedule, Intent::Renew).await
    };
    Box::pin(renew).await.err().map(|error| error.to_failure())
}

/// Makes the schedule fail if `job` is its backup, and has been retrying for too long. The job goes on and
/// keeps what it has uploaded, and its success ends the failure. `waited` is the time without progress.
pub fn report_stall(context: &BackupContext, job: &Job, error: &ObjstoreError, waited: Duration) {
    if waited < STALL_TIMEOUT || !target::is_scheduled(job) {
        return;
    }
    let failure =
        JobFailure { message: target::describe_wait(error), ..target::job_failure(error, job.state()) };
    let id = job.id;
    let reporter = context.clone();
    context.env.spawner.spawn(async move {
        let report = async {
            let backups = reporter.job_client.backups().await?.backups.unwrap_or_default();
            let is_known = backups.last_failure.as_ref().is_some_and(|known| known.code == failure.code);
            if backups.running != id || is_known {
                return Ok(());
            }
            claim::fail_schedule(&reporter, &backups, failure).await
        };
        if let Err(error) = Box::pin(report).await {
            debug!(%error, "cannot record that the scheduled backup is stalled; will retry");
        }
    });
}

/// Returns whether neither a job nor a restore is in progress.
fn is_idle(group: &Group<ShardCtrler>) -> bool {
    let machine = group.machine();
    machine.migrations().values().all(|job| job.state().is_terminal())
        && machine.latest_restore().is_none_or(|restore| !restore.is_open())
}

async fn delete_backups(context: &BackupContext) {
    loop {
        sleep_until(context.store.aligned_deadline(POLL_INTERVAL)).await;
        let Some(group) = context.replicas.controller().filter(Group::is_leader) else { continue };
        let backups = group.machine().backups().clone();
        // The deletion may be slow, and must not keep a replica that has stopped from closing.
        drop(group);
        let Some(expired) = backups.next_deletion() else { continue };
        let result = Box::pin(delete_backup(context, &backups, expired)).await;
        let is_forbidden = matches!(result, Err(DeleteError::Target(ObjstoreError::Undeletable { .. })));
        let error = result.err().map(|error| error.to_string());
        let is_withdrawal = expired.needs_withdrawal();
        let kind = Some(Kind::BackupDeleted(BackupDeleted {
            error: error.clone().unwrap_or_default(),
            is_withdrawal,
            is_forbidden: is_forbidden && context.topology.current().config.cluster_version >= THIRD,
        }));
        if let Err(error) = context.job_client.propose(Command { id: expired.job, epoch: 0, kind }).await {
            debug!(url = expired.url, %error, "cannot record the deletion of a backup; will retry");
        }
        match error {
            None if is_withdrawal => info!(url = expired.url, "expired backup withdrawn from its chain"),
            None => info!(url = expired.url, "expired backup deleted"),
            Some(error) => {
                warn!(url = expired.url, error, "cannot delete an expired backup; will retry");
                let schedule = backups.schedule.as_ref().filter(|_| is_forbidden);
                let interval = Duration::from_millis(schedule.map_or(0, |schedule| schedule.interval_ms));
                sleep(interval.clamp(DELETE_RETRY_DELAY, FORBIDDEN_RETRY_DELAY_MAX)).await;
            }
        }
    }
}

/// Why an expired backup is still there.
#[derive(Debug, thiserror::Error)]
enum DeleteError {
    #[error(transparent)]
    Target(#[from] ObjstoreError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("no newer backup is retained")]
    NoNewerBackup,
    #[error("it is kept because the newest backup, {url}, is missing or damaged: {error}")]
    NewestDamaged { url: String, error: ObjstoreError },
}

/// Withdraws `expired` from its chain, or deletes its manifest and then its files. It is safe to repeat.
async fn delete_backup(
    context: &BackupContext,
    backups: &Backups,
    expired: &BackupRecord,
) -> Result<(), DeleteError> {
    let (schedule, newest) =
        backups.schedule.as_ref().zip(backups.kept.last()).ok_or(DeleteError::NoNewerBackup)?;
    let open = |url: &str| {
        let target = JobTarget { url: url.to_owned(), ..schedule.target.clone().unwrap_or_default() };
        target::open(&context.env, target)
    };
    // Someone may have deleted the newest backup, or the target may be a mount that is missing on this node.
    let dump = open(&newest.url)?;
    match Box::pin(async { dump.check_lengths(&dump.get_manifest().await?).await }).await {
        Err(error) if error.is_damage() => {
            return Err(DeleteError::NewestDamaged { url: newest.url.clone(), error });
        }
        checked => checked?,
    }
    let prefix = open(schedule.url())?;
    let claim = Box::pin(claim::claim(context, &prefix, schedule, Intent::Check)).await?;
    // A takeover since `backups` was read has made retention forget this backup.
    let latest = context.job_client.backups().await.map_err(ClaimError::from)?.backups.unwrap_or_default();
    if latest.expired.iter().all(|record| record.job != expired.job) {
        return Ok(());
    }
    if expired.chain > 0 {
        prefix.expire_base(expired.chain, expired.job, backups.last_unused_point(expired.chain)).await?;
        if expired.needs_withdrawal() {
            return Ok(());
        }
        if let Some(claim) = &claim {
            let unused = claim.first_chain..backups.oldest_used_chain(expired);
            unless_forbidden(prefix.delete_unused_chains(unused).await)?;
        }
    }
    let target = open(&expired.url)?;
    target.delete_objects(&expired.directory).await?;
    target.remove_if_empty().await;
    if claim.is_some() {
        unless_forbidden(prefix.delete_old_claims().await)?;
    }
    Ok(())
}

/// Lets retention finish with a backup that a lifecycle rule has deleted. Such a rule must leave the claims
/// and each chain's point 0, and the next deletion tries them again.
fn unless_forbidden(result: Result<(), ObjstoreError>) -> Result<(), ObjstoreError> {
    match result {
        Err(ObjstoreError::Undeletable { .. }) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn successful_backups_are_spaced_on_the_monotonic_clock() {
        let schedule = Some(BackupSchedule { interval_ms: 60_000, ..BackupSchedule::default() });
        let new = Backups { schedule, ..Backups::default() };
        let done =
            |job| Backups { kept: vec![BackupRecord { job, ..BackupRecord::default() }], ..new.clone() };
        let mut spacing = StartSpacing::default();
        assert!(!spacing.is_too_early(&done(6)), "a node that has just started does not delay a backup");
        spacing.is_too_early(&Backups { running: 7, ..done(6) });
        assert!(!spacing.is_too_early(&done(7)), "the schedule's next time may follow at once");
        spacing.is_too_early(&Backups { running: 8, ..done(7) });
        assert!(!spacing.is_too_early(&done(7)), "a failed backup does not count");
        spacing.is_too_early(&Backups { running: 9, ..done(7) });
        sleep(Duration::from_secs(59)).await;
        assert!(spacing.is_too_early(&done(9)));
        sleep(Duration::from_secs(1)).await;
        assert!(!spacing.is_too_early(&done(9)));
        let daily = Some(BackupSchedule { interval_ms: 86_400_000, ..BackupSchedule::default() });
        assert!(!spacing.is_too_early(&Backups { schedule: daily, ..done(9) }));
        spacing.is_too_early(&Backups { running: 10, ..done(9) });
        sleep(Duration::from_secs(60)).await;
        for job in [11, 12] {
            spacing.is_too_early(&Backups { running: job, ..done(job - 1) });
        }
        assert!(spacing.is_too_early(&done(12)) && !spacing.is_too_early(&new));
    }
}
