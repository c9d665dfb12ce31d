//! The part of `flotilla status` about backups: the last good one, the schedule, and whatever a backup or a
//! restore is blocking.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use flotilla_env::Environment;
use flotilla_proto::migration_v1::{BackupRecord, GetBackupsResponse, Job};
use serde_json::{Value, json};

use super::health::active_groups;
use crate::duration;
use crate::probe::ClusterView;

/// The last millisecond of the year 9999, after which RFC 3339 cannot express a time.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// A freeze that is active in at least one group.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct ActiveFreeze {
    pub id: u64,
    /// The migration in whose name the groups were frozen.
    pub migration: u64,
    pub groups: BTreeSet<u64>,
    /// When the first group froze, as Unix milliseconds, or `None` if no leader trusted its clock.
    pub since_ms: Option<u64>,
    pub lease_ms: u64,
}

/// Returns the freezes that each group's leader reports or, without one, its most recent replica.
pub fn freezes(view: &ClusterView) -> Vec<ActiveFreeze> {
    let mut by_id: BTreeMap<u64, ActiveFreeze> = BTreeMap::new();
    let mut gids: BTreeSet<u64> = active_groups(view).map(|group| group.gid).collect();
    if gids.is_empty() {
        // No controller replica responded, so there is no registry.
        let statuses = view.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
        gids = statuses.flat_map(|status| &status.replicas).map(|replica| replica.gid).collect();
    }
    for gid in gids {
        let newest = || view.replicas(gid).max_by_key(|(_, replica)| (replica.incarnation, replica.applied));
        let status = view.leader(gid).or_else(newest).and_then(|(_, replica)| replica.group.as_ref());
        for proof in status.iter().flat_map(|status| &status.freezes) {
            let freeze = by_id.entry(proof.freeze).or_default();
            (freeze.id, freeze.migration, freeze.lease_ms) = (proof.freeze, proof.migration, proof.lease_ms);
            freeze.since_ms =
                freeze.since_ms.into_iter().chain((proof.at_ms > 0).then_some(proof.at_ms)).min();
            freeze.groups.insert(gid);
        }
    }
    by_id.into_values().collect()
}

/// Returns one sentence for each freeze, for an open restore, and for each problem of the schedule.
/// `response` is `None` if no controller replica responded.
pub fn problems(freezes: &[ActiveFreeze], response: Option<&GetBackupsResponse>) -> Vec<String> {
    let mut problems: Vec<String> = freezes.iter().map(|freeze| freeze_problem(freeze, response)).collect();
    let Some(response) = response else { return problems };
    if let Some(restore) = response.restore.as_ref().filter(|restore| restore.is_open()) {
        problems.push(format!(
            "a restore from {} has been open for {}, and blocks requests and config changes; if it is no \
             longer running, run the same `flotilla restore` command to resume it, or `flotilla restore \
             --abandon`",
            restore.url,
            format_span(response.now_ms.saturating_sub(restore.opened_ms))
        ));
    }
    problems.extend(schedule_problems(response));
    problems
}

fn freeze_problem(freeze: &ActiveFreeze, response: Option<&GetBackupsResponse>) -> String {
    let now_ms = response.map_or_else(|| Environment::real().clock.now_ms(), |response| response.now_ms);
    let span = |since_ms| format!(" for {}", format_span(now_ms.saturating_sub(since_ms)));
    let holds_it =
        |job: &&Job| job.freeze.is_some_and(|held| held.id == freeze.id) && job.id == freeze.migration;
    let lease = format!("it ends {} after its last renewal", format_span(freeze.lease_ms));
    let cause = match response.map(|response| response.job.as_ref().filter(holds_it)) {
        Some(Some(job)) if job.needs_freeze() => {
            let until = job.options.clone().unwrap_or_default().freeze_until().name();
            format!("by migration {} ({}, --freeze-until {until})", job.id, job.state())
        }
        Some(Some(job)) => format!("by migration {}, which is ending the freeze", job.id),
        Some(None) => format!("by freeze {}, which has no running migration behind it; {lease}", freeze.id),
        None => format!("by migration {}, whose state is unknown; {lease}", freeze.migration),
    };
    format!(
        "{} {} been frozen (read-only){} {cause}; `flotilla migration thaw` lifts the freeze now",
        group_list(&freeze.groups),
        if freeze.groups.len() == 1 { "has" } else { "have" },
        freeze.since_ms.map(span).unwrap_or_default()
    )
}

/// Returns one sentence if the schedule is failing or overdue, and one if its retention is failing.
pub fn schedule_problems(response: &GetBackupsResponse) -> Vec<String> {
    let Some(backups) = &response.backups else { return Vec::new() };
    let mut problems = Vec::new();
    if let Some(failure) = &backups.last_failure {
        let attempts = if backups.failures == 1 { "attempt" } else { "attempts" };
        problems.push(format!(
            "the backup schedule is failing ({} {attempts}): {} ({}); it is retried automatically",
            backups.failures, failure.message, failure.code
        ));
    } else if let Some(late_ms) = backups.overdue_ms(response.now_ms, running_job(response).is_some()) {
        let cause = match running_job(response) {
            Some(job) => format!("migration {} is still running; see `flotilla migration status`", job.id),
            None if response.restore.as_ref().is_some_and(|restore| restore.is_open()) => {
                "it waits for the restore".to_owned()
            }
            None => "check that the controller has a leader and that the nodes' clocks agree".to_owned(),
        };
        problems.push(format!("the scheduled backup is overdue by {}: {cause}", format_span(late_ms)));
    }
    if !backups.delete_error.is_empty() {
        problems.push(format!("cannot delete the expired backup {}", backups.delete_error));
    }
    problems
}

fn running_job(response: &GetBackupsResponse) -> Option<&Job> {
    response.job.as_ref().filter(|job| !job.state().is_terminal())
}

/// Formats the last good backup, the schedule and the running job, with one line for each.
pub fn text(response: &GetBackupsResponse) -> String {
    let (backups, now_ms) = (response.backups.clone().unwrap_or_default(), response.now_ms);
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
            let (every, url) = (format_span(schedule.interval_ms), schedule.url());
            format!("backup schedule: every {every} to {url}, keeping {}; {next}\n", schedule.keep)
        }
    };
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
    let (backups, now_ms) = (response.backups.clone().unwrap_or_default(), response.now_ms);
    let record = |record: &BackupRecord| {
        json!({
            "migration": record.job,
            "url": record.url,
            "taken_at": record.taken_ms,
            "age_ms": now_ms.checked_sub(record.taken_ms),
            "bytes": record.bytes,
        })
    };
    let failure = backups.last_failure.as_ref();
    let schedule = backups.schedule.as_ref().map(|schedule| {
        json!({
            "target": schedule.url(),
            "interval_ms": schedule.interval_ms,
            "offset_ms": schedule.offset_ms,
            "keep": schedule.keep,
            "freeze_until": schedule.options.clone().unwrap_or_default().freeze_until().name(),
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
    json!({
        "last_good": backups.last_good.as_ref().map(record),
        "schedule": schedule,
        "running": running_job(response).map(|job| job.id),
        "config_changes_paused": restore.is_some() || response.job.as_ref().is_some_and(|job| job.pauses_moves),
        "open_restore": restore.map(|restore| json!({ "url": restore.url, "opened_at": restore.opened_ms })),
    })
}

/// Formats group ids as `group 1` or `groups 1, 2`.
pub fn group_list(gids: &BTreeSet<u64>) -> String {
    let list = gids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    format!("{} {list}", if gids.len() == 1 { "group" } else { "groups" })
}

/// Formats Unix milliseconds as an RFC 3339 time in UTC.
pub fn format_time(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(TIME_MS_MAX)))
        .to_string()
}

fn format_span(ms: u64) -> String {
    duration::format(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::RestoreRecord;
    use flotilla_proto::migration_v1::{BackupSchedule, Backups};

    use super::*;

    #[test]
    fn late_backup_and_open_restore_are_problems() {
        let schedule = Some(BackupSchedule { interval_ms: 3_600_000, ..BackupSchedule::default() });
        let backups = Some(Backups { schedule, due_ms: 1000, ..Backups::default() });
        let at = |now_ms, job, restore| {
            let response =
                GetBackupsResponse { leader: None, backups: backups.clone(), now_ms, job, restore };
            problems(&[], Some(&response)).join("\n")
        };
        assert_eq!(at(61_000, None, None), "");
        assert!(at(62_000, None, None).contains("overdue by 1 min 1 s"));
        let running = || Some(Job { id: 4, ..Job::default() });
        assert_eq!(at(3_601_000, running(), None), "", "a backup may take a whole interval");
        assert!(at(3_602_000, running(), None).contains("migration 4 is still running"));
        let open = at(5000, None, Some(RestoreRecord { opened_ms: 1000, ..RestoreRecord::default() }));
        assert!(open.contains("open for 4.0 s") && open.contains("--abandon"), "{open}");
    }
}
