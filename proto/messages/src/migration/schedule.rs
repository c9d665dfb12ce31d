//! The backup schedule, and the controller's record of the backups that have succeeded.
//!
//! The record outlives the jobs, of which the controller keeps only the latest. All times are Unix
//! milliseconds on the clock of the controller's leader.

pub use super::generated::{BackupRecord, BackupSchedule, Backups};
use super::limits;
use super::refusal::{Refusal, ensure};

/// The shortest interval between scheduled backups.
const INTERVAL_MS_MIN: u64 = 1000;
/// The longest interval between scheduled backups: 366 days.
const INTERVAL_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// The part of the URL limit that is reserved for the name of each backup.
const NAME_BYTES_MAX: usize = 64;
/// How late a scheduled backup may start before it counts as overdue.
const OVERDUE_AFTER_MS: u64 = 60_000;

impl BackupSchedule {
    /// Returns the URL under which the backups are written, without a trailing slash.
    pub fn url(&self) -> &str {
        self.target.as_ref().map_or("", |target| target.url.trim_end_matches('/'))
    }

    /// Returns the first time after `after_ms` at which a backup is due.
    pub fn next_due_ms(&self, after_ms: u64) -> u64 {
        let interval_ms = self.interval_ms.max(1);
        let due_ms = (after_ms - after_ms % interval_ms).saturating_add(self.offset_ms);
        if due_ms > after_ms { due_ms } else { due_ms.saturating_add(interval_ms) }
    }

    /// Checks the schedule.
    ///
    /// # Errors
    /// Returns an invalid-field [`Refusal`] for the first field that is missing or out of range.
    pub fn validate(&self) -> Result<(), Refusal> {
        self.target.clone().unwrap_or_default().validate()?;
        let url = self.url();
        let max = limits::URL_BYTES_MAX - NAME_BYTES_MAX;
        ensure(url.len() <= max, || format!("target.url: {} bytes, the limit is {max}", url.len()))?;
        ensure(!url.starts_with("http"), || {
            "target.url: a migration store cannot delete old backups; schedule them to a bucket or directory"
                .to_owned()
        })?;
        let options = self.options.unwrap_or_default().with_defaults();
        options.validate()?;
        ensure(!options.keep_objects && !options.keep_files, || {
            "options: a schedule cleans up after a failed backup; remove keep_objects and keep_files"
                .to_owned()
        })?;
        let Self { interval_ms, offset_ms, keep, .. } = *self;
        ensure((INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&interval_ms), || {
            format!("interval_ms: {interval_ms} is out of range; choose from 1 second to 366 days")
        })?;
        ensure(offset_ms < interval_ms, || {
            format!("offset_ms: {offset_ms} is out of range; choose less than the interval, {interval_ms} ms")
        })?;
        ensure((1..=limits::BACKUPS_KEPT_MAX).contains(&(keep as usize)), || {
            format!("keep: {keep} is out of range; choose a value from 1 to {}", limits::BACKUPS_KEPT_MAX)
        })
    }
}

impl Backups {
    /// Returns the earliest time at which the schedule starts its next job.
    pub fn next_attempt_ms(&self) -> u64 {
        self.due_ms.max(self.retry_ms)
    }

    /// Returns whether the schedule should start a job at `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.schedule.is_some() && self.running == 0 && now_ms >= self.next_attempt_ms()
    }

    /// Returns whether the next attempt is further away than it is ever planned, which means that the clock
    /// has been set back.
    pub fn is_ahead_of_clock(&self, now_ms: u64) -> bool {
        let wait_ms = self.next_attempt_ms().saturating_sub(now_ms);
        self.schedule.as_ref().is_some_and(|schedule| wait_ms > 2 * schedule.interval_ms)
    }

    /// Returns for how long the next backup has been due, if that is too long: a minute or, while a job is
    /// running, a whole interval.
    pub fn overdue_ms(&self, now_ms: u64, is_job_running: bool) -> Option<u64> {
        let interval_ms = self.schedule.as_ref()?.interval_ms;
        let limit_ms = if is_job_running { interval_ms.max(OVERDUE_AFTER_MS) } else { OVERDUE_AFTER_MS };
        now_ms.checked_sub(self.due_ms).filter(|late_ms| *late_ms > limit_ms)
    }
}
