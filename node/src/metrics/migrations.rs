//! Cloud migrations, restores and the backup schedule.

use std::fmt;

use flotilla_cloud_migration::{Backups, Job, JobState};
use flotilla_node_backup::MigrationCounters;
use flotilla_node_base::controller::job_cache::JobsSnapshot;

use super::Sources;
use super::page::{Page, label, load, ms_to_seconds};

pub fn encode(page: &mut Page<'_>, sources: &Sources, now_ms: u64) -> fmt::Result {
    let cached = sources.context.jobs.current();
    encode_jobs(page, &cached, now_ms)?;
    encode_counters(page, sources.migrations.counters())?;
    let backups = sources.context.replicas.controller().map(|group| group.machine().backups().clone());
    let is_job_running = cached.jobs.values().any(|job| !job.state().is_terminal());
    encode_backups(page, backups.as_deref(), is_job_running, now_ms)
}

fn encode_jobs(page: &mut Page<'_>, cached: &JobsSnapshot, now_ms: u64) -> fmt::Result {
    let latest = cached.jobs.values().next_back();
    let is_in = |state| u64::from(latest.is_some_and(|job| job.state() == state));
    page.gauges(
        "flotilla_migration_state",
        "1 for the current state of the newest migration.",
        JobState::ALL.map(|state| (label("state", state), is_in(state))),
    )?;
    page.gauge(
        "flotilla_migration_progress_ratio",
        "Progress of the newest migration, from 0 to 1.",
        latest.map_or(0.0, |job| f64::from(job.progress) / 100.0),
    )?;
    page.gauge(
        "flotilla_migration_read_only_seconds",
        "Length of the newest migration's freeze. It grows while the freeze lasts.",
        ms_to_seconds(latest.map_or(0, |job| read_only_ms(job, now_ms))),
    )?;
    page.gauge(
        "flotilla_migration_cleanup_pending",
        "Pending cleanup steps of all migrations: thawing groups, deleting objects, removing local files.",
        cached.jobs.values().map(|job| job.compensations.len()).sum::<usize>(),
    )?;
    let restore = cached.latest_restore.as_ref().filter(|restore| restore.is_open());
    let lag_ms = restore.and_then(|restore| {
        let standby = restore.standby.as_ref().filter(|standby| standby.follows)?;
        standby.lag_ms(now_ms).or(now_ms.checked_sub(restore.opened_ms))
    });
    page.gauge(
        "flotilla_standby_lag_seconds",
        "Age of the point that a standby holds, or of the standby while it holds none. 0 in other clusters.",
        ms_to_seconds(lag_ms.unwrap_or(0)),
    )?;
    page.gauge(
        "flotilla_restore_open_seconds",
        "Time for which a restore has been blocking requests, or 0.",
        ms_to_seconds(restore.map_or(0, |restore| now_ms.saturating_sub(restore.opened_ms))),
    )
}

fn read_only_ms(job: &Job, now_ms: u64) -> u64 {
    let Some(freeze) = job.freeze else { return 0 };
    let end_ms = if freeze.thawed_ms > 0 { freeze.thawed_ms } else { now_ms };
    end_ms.saturating_sub(freeze.started_ms)
}

fn encode_counters(page: &mut Page<'_>, counters: &MigrationCounters) -> fmt::Result {
    page.gauge(
        "flotilla_migration_last_duration_seconds",
        "Duration of the last migration that ended while this node owned it.",
        ms_to_seconds(load(&counters.last_duration_ms)),
    )?;
    page.counter(
        "flotilla_migration_errors_total",
        "Migrations that failed while this node owned them.",
        load(&counters.errors),
    )?;
    page.counter(
        "flotilla_migration_dumped_bytes_total",
        "Uncompressed bytes that this node has dumped.",
        load(&counters.bytes_dumped),
    )?;
    page.counter(
        "flotilla_migration_uploaded_bytes_total",
        "Bytes that this node has sent to object stores.",
        load(&counters.bytes_sent),
    )?;
    page.gauge(
        "flotilla_migration_upload_requests_in_flight",
        "Upload requests in flight.",
        load(&counters.in_flight),
    )?;
    page.counter(
        "flotilla_migration_upload_retries_total",
        "Upload requests that were retried.",
        load(&counters.retries),
    )?;
    page.counter(
        "flotilla_migration_uploads_resumed_total",
        "Multipart uploads that were resumed.",
        load(&counters.resumes),
    )?;
    page.counter(
        "flotilla_migration_uploads_aborted_total",
        "Multipart uploads that were aborted.",
        load(&counters.aborted),
    )
}

/// Only a node with a controller replica has `backups`. Any other node exports no series, because a 0 would
/// claim that no backup has ever succeeded.
fn encode_backups(
    page: &mut Page<'_>,
    backups: Option<&Backups>,
    is_job_running: bool,
    now_ms: u64,
) -> fmt::Result {
    let number = |value: &dyn Fn(&Backups) -> Option<u64>| backups.map(|all| ([], value(all).unwrap_or(0)));
    let time =
        |ms: &dyn Fn(&Backups) -> Option<u64>| number(ms).map(|(labels, ms)| (labels, ms_to_seconds(ms)));
    page.gauges(
        "flotilla_backup_last_success_timestamp_seconds",
        "Unix time at which the last good backup was taken, or 0 if there is none.",
        time(&|backups| Some(backups.last_good.as_ref()?.taken_ms)),
    )?;
    page.gauges(
        "flotilla_backup_last_size_bytes",
        "Size of the last good backup.",
        number(&|backups| Some(backups.last_good.as_ref()?.bytes)),
    )?;
    page.gauges(
        "flotilla_backup_schedule_interval_seconds",
        "Time between scheduled backups, or 0 if there is no schedule.",
        time(&|backups| Some(backups.schedule.as_ref()?.interval_ms)),
    )?;
    page.gauges(
        "flotilla_backup_schedule_failures",
        "Scheduled backups that have failed since the last success.",
        number(&|backups| Some(backups.failures.into())),
    )?;
    page.gauges(
        "flotilla_backup_point_interval_seconds",
        "Time between the points of the continuous backup, or 0 if there is none.",
        time(&|backups| Some(backups.schedule.as_ref()?.point_interval_ms)),
    )?;
    page.gauges(
        "flotilla_backup_last_point_age_seconds",
        "Age of the last restorable point, or of the continuous backup until it has one. 0 if it is off.",
        time(&|backups| Some(backups.chain.as_ref()?.age_ms(now_ms))),
    )?;
    page.gauges(
        "flotilla_backup_standby_promoted",
        "1 if a standby of this cluster was promoted without a cutover, until an operator dismisses that.",
        number(&|backups| backups.open_promotion().map(|_| 1)),
    )?;
    page.gauges(
        "flotilla_backup_overdue_seconds",
        "Time by which the scheduled backup is overdue, or since the schedule was lost. Otherwise 0.",
        time(&|backups| match backups.unscheduled_since_ms {
            0 => backups.overdue_ms(now_ms, is_job_running),
            since_ms => now_ms.checked_sub(since_ms),
        }),
    )
}
