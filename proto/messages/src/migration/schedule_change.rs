//! Changes some settings of a backup schedule, and keeps the others.

use super::refusal::Refusal;
use super::{BackupSchedule, JobOptions, JobTarget};

/// The default of `BackupSchedule::interval_ms`: one day.
const INTERVAL_MS: u64 = 24 * 3_600_000;
/// The default of `BackupSchedule::keep`.
const KEEP: u32 = 7;

impl BackupSchedule {
    /// Returns the schedule that results from `change`, without validating it. A field of `change` that is 0
    /// or empty keeps its value, unless `reset` names it. A new schedule is a change of the default value.
    ///
    /// # Errors
    /// Returns an invalid-field [`Refusal`] if `reset` names anything but a setting.
    pub fn changed(&self, change: &Self, reset: &[String]) -> Result<Self, Refusal> {
        let mut schedule = self.merged(change, reset)?;
        if schedule.interval_ms == 0 {
            schedule.interval_ms = INTERVAL_MS;
        }
        if schedule.keep == 0 {
            schedule.keep = KEEP;
        }
        Ok(schedule)
    }

    /// Returns the change that has this schedule's settings, apart from those in `names`.
    ///
    /// # Errors
    /// Fails as [`Self::changed`] does.
    pub fn without(&self, names: &[String]) -> Result<Self, Refusal> {
        self.merged(&Self::default(), names)
    }

    fn merged(&self, change: &Self, reset: &[String]) -> Result<Self, Refusal> {
        let mut merge = Merge { reset: reset.iter().map(String::as_str).collect() };
        let [old, new] = [self, change].map(|schedule| schedule.target.clone().unwrap_or_default());
        let target = JobTarget {
            url: if new.url.is_empty() { old.url } else { new.url },
            credentials: merge.field("target.credentials", old.credentials, new.credentials),
            key_id: new.key_id,
        };
        let options = merge.options(self.options.unwrap_or_default(), change.options.unwrap_or_default());
        let schedule = Self {
            target: Some(target),
            options: self.options.or(change.options).map(|_| options),
            interval_ms: merge.field("interval_ms", self.interval_ms, change.interval_ms),
            offset_ms: merge.field("offset_ms", self.offset_ms, change.offset_ms),
            keep: merge.field("keep", self.keep, change.keep),
            point_interval_ms: merge.field(
                "point_interval_ms",
                self.point_interval_ms,
                change.point_interval_ms,
            ),
            backlog_bytes: merge.field("backlog_bytes", self.backlog_bytes, change.backlog_bytes),
        };
        match merge.reset.first() {
            Some(name) => Err(Refusal::invalid(format!(
                "reset: {:?} is not a setting of the schedule; name a field such as point_interval_ms",
                &name[..name.floor_char_boundary(64)]
            ))),
            None => Ok(schedule),
        }
    }
}

struct Merge<'a> {
    /// The names that no field has had yet.
    reset: Vec<&'a str>,
}

impl Merge<'_> {
    fn field<T: Default + PartialEq>(&mut self, name: &str, old: T, new: T) -> T {
        let is_reset = self.reset.contains(&name);
        self.reset.retain(|other| *other != name);
        if is_reset || new != T::default() { new } else { old }
    }

    fn options(&mut self, old: JobOptions, new: JobOptions) -> JobOptions {
        macro_rules! merged {
            ($($name:ident),*) => {
                JobOptions { $($name: self.field(concat!("options.", stringify!($name)), old.$name, new.$name)),* }
            };
        }
        merged!(
            freeze_until,
            drain_timeout_ms,
            freeze_timeout_ms,
            node_timeout_ms,
            file_bytes,
            multipart_bytes,
            part_bytes,
            parallel_parts,
            dump_bytes_per_second,
            upload_bytes_per_second,
            uncompressed,
            keep_objects,
            keep_files
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule() -> BackupSchedule {
        BackupSchedule {
            target: Some(JobTarget {
                url: "s3://b/p".into(),
                credentials: "s3".into(),
                key_id: String::new(),
            }),
            options: Some(JobOptions { upload_bytes_per_second: 9, ..JobOptions::default() }),
            interval_ms: 5000,
            offset_ms: 1,
            keep: 30,
            point_interval_ms: 100,
            backlog_bytes: 2,
        }
    }

    #[test]
    fn change_of_one_setting_keeps_the_others() {
        let change = BackupSchedule { interval_ms: 9000, ..BackupSchedule::default() };
        assert_eq!(schedule().changed(&change, &[]), Ok(BackupSchedule { interval_ms: 9000, ..schedule() }));
        let new = BackupSchedule::default();
        assert_eq!(new.changed(&schedule(), &[]), Ok(schedule()));
        assert_eq!(new.changed(&new, &[]).map(|it| (it.interval_ms, it.keep)), Ok((86_400_000, 7)));
    }

    #[test]
    fn setting_is_turned_off_only_by_its_name() {
        let reset = |name: &str| schedule().changed(&BackupSchedule::default(), &[name.to_owned()]);
        assert_eq!(reset("point_interval_ms"), Ok(BackupSchedule { point_interval_ms: 0, ..schedule() }));
        let options = Some(JobOptions::default());
        assert_eq!(reset("options.upload_bytes_per_second"), Ok(BackupSchedule { options, ..schedule() }));
        assert!(reset("continuous").is_err_and(|refusal| refusal.message.contains("\"continuous\"")));
    }
}
