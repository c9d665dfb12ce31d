//! The backup schedule, and the controller's record of the backups that have succeeded.
//!
//! The record outlives the jobs, of which the controller keeps only the latest. All times are Unix
//! milliseconds on the clock of the controller's leader.

use flotilla_types::mutants::{self, Mutant};

pub use super::generated::{
    BackupRecord, BackupSchedule, Backups, ChainRecord, ClaimRecord, PromotionRecord,
};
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
/// The allowed times between the points of a continuous backup, well below the lag of an unhealthy standby.
const POINT_INTERVALS_MS: std::ops::RangeInclusive<u64> = 100..=60_000;
/// The default of `BackupSchedule::backlog_bytes`.
const BACKLOG_BYTES: u64 = 4 << 30;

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

    /// Returns the size of the changes that each group keeps while they cannot be uploaded.
    pub fn backlog_bytes_max(&self) -> u64 {
        if self.backlog_bytes == 0 { BACKLOG_BYTES } else { self.backlog_bytes }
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
        let Self { interval_ms, offset_ms, keep, point_interval_ms, .. } = *self;
        ensure(point_interval_ms == 0 || POINT_INTERVALS_MS.contains(&point_interval_ms), || {
            format!("point_interval_ms: {point_interval_ms} is out of range; choose from 100 ms to 1 minute")
        })?;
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

/// Returns whether `name` begins like that of a scheduled backup, `20261230T050127Z-m7-a1-54058a51`. Nothing
/// else in a backup says that a schedule has taken it.
pub fn is_scheduled_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0").starts_with("00000000T000000Z-m0")
}

impl BackupRecord {
    /// Returns whether the next step of its deletion is to hide it from new restores of its chain.
    pub fn needs_withdrawal(&self) -> bool {
        self.chain > 0 && self.withdrawn_after == 0
    }
}

impl ChainRecord {
    /// Returns what remains of the record when its chain ends.
    pub fn ended(&self) -> Self {
        Self { restorable_ms: self.restorable_ms, since_ms: self.since_ms, ..Self::default() }
    }

    /// Returns the age of the last restorable point or, if there is none, of the continuous backup.
    /// If [`Self::is_ahead_of_clock`], the age is unknown and must not pass for 0, so this is the difference.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        if self.is_ahead_of_clock(now_ms) {
            self.dated_ms() - now_ms
        } else {
            now_ms.saturating_sub(self.dated_ms())
        }
    }

    /// Returns whether the clock has been set back to more than a minute before the last restorable point.
    pub fn is_ahead_of_clock(&self, now_ms: u64) -> bool {
        self.dated_ms().saturating_sub(now_ms) > OVERDUE_AFTER_MS
    }

    fn dated_ms(&self) -> u64 {
        if self.restorable_ms > 0 { self.restorable_ms } else { self.since_ms }
    }
}

impl Backups {
    /// The failure code of a schedule whose prefix has another writer.
    pub const FOREIGN_TARGET_CODE: &str = "target_foreign";

    /// Returns whether there is a schedule, and its URL is `url`.
    pub fn is_scheduled_to(&self, url: &str) -> bool {
        self.schedule.as_ref().is_some_and(|schedule| schedule.url() == url)
    }

    /// Returns this cluster's latest claim on the prefix `url`.
    pub fn claim(&self, url: &str) -> Option<&ClaimRecord> {
        self.claims.iter().find(|claim| claim.url == url)
    }

    /// Returns the promotion of a standby, unless an operator has dismissed it.
    pub fn open_promotion(&self) -> Option<&PromotionRecord> {
        self.promotion.as_ref().filter(|promotion| !promotion.is_dismissed)
    }

    /// Returns whether a promotion at `point` of `chain` is later than the recorded one. Chain ids only grow.
    pub fn is_new_promotion(&self, chain: u64, point: u64) -> bool {
        self.promotion.as_ref().is_none_or(|known| (known.chain, known.point) < (chain, point))
    }

    /// Forgets why an expired backup could not be deleted.
    pub fn clear_delete_error(&mut self) {
        self.delete_error.clear();
        self.is_deletion_forbidden = false;
    }

    /// Makes the continuous backup, if there is one, start a new chain.
    pub fn end_chain(&mut self) {
        self.chain = self.chain.as_ref().map(ChainRecord::ended);
    }

    /// Returns whether a chain has started, and no backup has been taken since.
    pub fn needs_base(&self) -> bool {
        let newest = self.kept.last().map_or(0, |record| record.chain);
        self.chain.as_ref().is_some_and(|chain| chain.id > 0 && chain.id != newest)
    }

    /// Returns the backup that becomes a base with the next point, if any.
    pub fn next_base(&self) -> Option<&BackupRecord> {
        let chain = self.chain.as_ref().filter(|chain| chain.id > 0)?;
        let newest = self.kept.last().filter(|record| !self.awaits_point(record));
        newest.filter(|record| record.chain == chain.id && record.job > chain.base)
    }

    /// Returns whether `record` is the second or a later backup since the chain's last point, which happens
    /// while points fail. Such a backup is not offered as a base. No point can therefore refer to it, not
    /// even one that is in flight, and it can be deleted when it expires.
    pub fn awaits_point(&self, record: &BackupRecord) -> bool {
        let Some(chain) = self.chain.as_ref().filter(|chain| chain.id > 0) else { return false };
        let follows_last_point = |it: &BackupRecord| it.chain == chain.id && it.after_point == chain.number;
        let mut earlier = self.kept.iter().chain(&self.expired).filter(|it| it.job < record.job);
        follows_last_point(record) && earlier.any(follows_last_point)
    }

    /// Returns the expired backup to withdraw or delete next. A base is withdrawn once a newer one can be
    /// restored from. It is deleted after the next regular backup, so that a running restore can finish.
    pub fn next_deletion(&self) -> Option<&BackupRecord> {
        let newest_base = self.chain.as_ref().map_or(u64::MAX, |chain| chain.base);
        let newest_base = if mutants::is_injected(Mutant::LastBaseDeleted) { u64::MAX } else { newest_base };
        let newest_regular = self.kept.iter().rfind(|record| !record.is_extra).map_or(0, |record| record.job);
        self.expired.iter().find(|record| match record.withdrawn_after {
            0 => record.chain == 0 || record.job < newest_base,
            job => job < newest_regular,
        })
    }

    /// Returns the last point of `chain` that precedes all its dumps, including the expired ones.
    pub fn last_unused_point(&self, chain: u64) -> u64 {
        let dumps = self.kept.iter().chain(&self.expired).filter(|record| record.chain == chain);
        dumps.map(|record| record.after_point).min().unwrap_or(0)
    }

    /// Returns an id below which every chain has ended and has no dump left, once `deleted` is gone.
    pub fn oldest_used_chain(&self, deleted: &BackupRecord) -> u64 {
        let others = self.kept.iter().chain(&self.expired).filter(|record| record.job != deleted.job);
        let used = others.map(|record| record.chain).chain(self.chain.as_ref().map(|chain| chain.id));
        used.filter(|id| *id > 0).min().unwrap_or(self.newest_chain.saturating_add(1))
    }

    /// Returns the age of the last restorable point, if the next one is more than a minute late.
    pub fn stale_point_ms(&self, now_ms: u64) -> Option<u64> {
        let limit_ms = self.schedule.as_ref()?.point_interval_ms.saturating_add(OVERDUE_AFTER_MS);
        Some(self.chain.as_ref()?.age_ms(now_ms)).filter(|age_ms| *age_ms > limit_ms)
    }

    /// Returns the earliest time at which the schedule starts its next job.
    pub fn next_attempt_ms(&self) -> u64 {
        if self.needs_base() { self.retry_ms } else { self.due_ms.max(self.retry_ms) }
    }

    /// Returns whether the schedule should start a job at `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        // A backup from before the start of a chain could not be its base.
        let is_starting = self.chain.as_ref().is_some_and(|chain| chain.id == 0 && chain.error.is_empty());
        self.schedule.is_some() && !is_starting && self.running == 0 && now_ms >= self.next_attempt_ms()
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
