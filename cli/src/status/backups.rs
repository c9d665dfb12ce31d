//! The part of `flotilla status` about backups: the last good one, the schedule and the running job.

use flotilla_proto::duration::format_time;
use flotilla_proto::format::millis as format_span;
use flotilla_proto::migration_v1::{BackupRecord, GetBackupsResponse, Job};
use serde_json::{Value, json};

fn running_job(response: &GetBackupsResponse) -> Option<&Job> {
    response.job.as_ref().filter(|job| !job.state().is_terminal())
}

/// Formats the last good backup, the schedule and the running job, with one line for each.
pub fn text(response: &GetBackupsResponse) -> String {
    let backups = response.backups.clone().unwrap_or_default();
    let now_ms = response.now_ms;
    let mut text = match &backups.last_good {
        None => "last good backup: none\n".to_owned(),
        Some(last) => {
            let age = now_ms.checked_sub(last.taken_ms).map(|age_ms| format!("{} ago", format_span(age_ms)));
            let age = age.unwrap_or_else(|| "age unknown, because the clock was set back".to_owned());
            format!("last good backup: {age}, {}\n", last.url)
        }
    };
    text += &match &backups.schedule {
        None => "backup schedule: none\n".to_owned(),
        Some(schedule) => {
            let next = match backups.next_attempt_ms() {
                _ if backups.running > 0 => "one is running".to_owned(),
                at_ms if at_ms <= now_ms => "the next one is due now".to_owned(),
                at_ms => format!("the next one starts at {}", format_time(at_ms)),
            };
            let every = format_span(schedule.interval_ms);
            let url = schedule.url();
            format!("backup schedule: every {every} to {url}, keeping {}; {next}\n", schedule.keep)
        }
    };
    if let Some(chain) = &backups.chain {
        let point = match chain.restorable_ms {
            0 => "no restorable point yet".to_owned(),
            _ if chain.is_ahead_of_clock(now_ms) => {
                "no restorable point since the clock was set back".to_owned()
            }
            _ => format!("the last restorable point is {} old", format_span(chain.age_ms(now_ms))),
        };
        let note = match chain.error.as_str() {
            "" if chain.base == 0 => "; a new chain waits for its full backup".to_owned(),
            "" => String::new(),
            error => format!("; the last attempt failed: {error}"),
        };
        text += &format!("continuous backup: {point}{note}\n");
    }
    if let Some(job) = response.job.as_ref().filter(|job| !job.state().is_terminal() || job.pauses_moves) {
        let age = format_span(now_ms.saturating_sub(job.created_ms));
        text += &format!("migration {}: {}, {} %, started {age} ago", job.id, job.state(), job.progress);
        if job.pauses_moves {
            text +=
                "; config changes are paused until its freeze ends, which `flotilla migration thaw` forces";
        }
        text.push('\n');
    }
    text
}

/// Returns the same facts as [`text`] as JSON, with the backups that the schedule keeps.
pub fn json(response: &GetBackupsResponse) -> Value {
    let backups = response.backups.clone().unwrap_or_default();
    let now_ms = response.now_ms;
    let record = |record: &BackupRecord| {
        json!({
            "migration": record.job,
            "url": record.url,
            "taken_at": record.taken_ms,
            "age_ms": now_ms.checked_sub(record.taken_ms),
            "bytes": record.bytes,
        })
    };
    let continuous = backups.chain.as_ref().map(|chain| {
        json!({
            "interval_ms": backups.schedule.as_ref().map(|schedule| schedule.point_interval_ms),
            "chain": chain.id,
            "point": chain.number,
            "restorable": chain.base > 0,
            "taken_at": (chain.restorable_ms > 0).then_some(chain.restorable_ms),
            "age_ms": (chain.restorable_ms > 0).then(|| chain.age_ms(now_ms)),
            "error": (!chain.error.is_empty()).then_some(&chain.error),
        })
    });
    let failure = backups.last_failure.as_ref();
    let schedule = backups.schedule.as_ref().map(|schedule| {
        json!({
            "target": schedule.url(),
            "interval_ms": schedule.interval_ms,
            "offset_ms": schedule.offset_ms,
            "keep": schedule.keep,
            "freeze_until": schedule.options.unwrap_or_default().freeze_until().name(),
            "next_at": backups.next_attempt_ms(),
            "overdue_ms": backups.overdue_ms(now_ms, running_job(response).is_some()),
            "failures": backups.failures,
            "last_failure": failure.map(|failure| json!({ "code": failure.code, "message": failure.message })),
            "kept": backups.kept.iter().map(record).collect::<Vec<_>>(),
            "expired": backups.expired.iter().map(record).collect::<Vec<_>>(),
            "delete_error": (!backups.delete_error.is_empty()).then_some(&backups.delete_error),
        })
    });
    let restore = response.restore.as_ref().filter(|restore| restore.is_open());
    let cutover = backups.cutover.as_ref();
    let is_paused = restore.is_some()
        || response.job.as_ref().is_some_and(|job| job.pauses_moves)
        || cutover.is_some_and(|it| it.state().is_active() || it.state().needs_fence());
    json!({
        "last_good": backups.last_good.as_ref().map(record),
        "schedule": schedule,
        "continuous": continuous,
        "running": running_job(response).map(|job| job.id),
        "standby": restore.and_then(|restore| restore.standby.as_ref()).map(|standby| json!({
            "follows": standby.follows,
            "chain": standby.base.chain,
            "point": standby.point,
            "point_at": standby.point_ms,
            "lag_ms": standby.lag_ms(now_ms),
            "base_bytes": standby.base_bytes,
            "base_bytes_total": standby.base.bytes,
            "failure": standby.failure.as_ref().map(|it| json!({ "code": it.code, "message": it.message })),
        })),
        "cutover": cutover.map(|it| json!({ "state": it.state().name(), "standby": it.standby })),
        "config_changes_paused": is_paused,
        "open_restore": restore.map(|restore| json!({ "url": restore.url, "opened_at": restore.opened_ms })),
    })
}
