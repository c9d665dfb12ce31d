//! Finds freezes, an open restore, a promoted standby, and a backup schedule that is missing or fails.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::format;
use flotilla_proto::migration_v1::{Backups, Cutover, GetBackupsResponse, Job, Standby};
use serde::Serialize;

use crate::health::groups::Groups;
use crate::health::{ClusterView, Problem, ProblemKind, Severity};

/// The greatest lag of a healthy standby. The alert `FlotillaStandbyBehind` has the same limit.
const STANDBY_LAG_MS_MAX: u64 = 300_000;

/// A freeze that is active in at least one group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ActiveFreeze {
    /// The freeze id.
    pub id: u64,
    /// The migration in whose name the groups were frozen.
    pub migration: u64,
    /// The frozen groups.
    pub groups: BTreeSet<u64>,
    /// When the first group froze, as Unix milliseconds, or `None` if no leader trusted its clock.
    pub since_ms: Option<u64>,
    /// How long the freeze lasts without a renewal.
    pub lease_ms: u64,
}

pub(super) fn freezes(groups: &Groups) -> Vec<ActiveFreeze> {
    let mut by_id: BTreeMap<u64, ActiveFreeze> = BTreeMap::new();
    for group in groups.values() {
        for proof in group.state().into_iter().flat_map(|state| &state.freezes) {
            let freeze = by_id.entry(proof.freeze).or_default();
            freeze.id = proof.freeze;
            freeze.migration = proof.migration;
            freeze.lease_ms = proof.lease_ms;
            freeze.since_ms =
                freeze.since_ms.into_iter().chain((proof.at_ms > 0).then_some(proof.at_ms)).min();
            freeze.groups.insert(group.gid);
        }
    }
    by_id.into_values().collect()
}

pub(super) fn problems(view: &ClusterView, freezes: &[ActiveFreeze]) -> Vec<Problem> {
    let mut problems: Vec<Problem> = freezes.iter().map(|freeze| freeze_problem(view, freeze)).collect();
    let Some(response) = &view.backups else { return problems };
    if let Some(restore) = response.restore.as_ref().filter(|restore| restore.is_open()) {
        let problem = Problem::new(
            ProblemKind::RestoreOpen,
            format!("a restore from {} is open, and blocks requests and config changes", restore.url),
            "if it is no longer running, run the same `flotilla restore` command to resume it, or `flotilla \
             restore --abandon`",
        );
        let problem =
            restore.standby.as_ref().map_or(problem, |it| standby_problem(&restore.url, it, response.now_ms));
        problems.push(problem.aged(view.now_ms, response.now_ms.saturating_sub(restore.opened_ms)));
    }
    problems.extend(schedule_problems(response, view.now_ms));
    problems
}

/// Describes the restore of a continuous backup. A standby that keeps up is only an advisory warning.
fn standby_problem(url: &str, standby: &Standby, now_ms: u64) -> Problem {
    let role = if standby.follows { "a standby of" } else { "being restored from" };
    let progress = match standby.lag_ms(now_ms) {
        Some(lag_ms) => format!("it is {} behind", format::millis(lag_ms)),
        None => {
            let percent = standby.base_bytes.saturating_mul(100) / standby.base.bytes.max(1);
            format!("it has loaded {percent} % of its base, and holds no point yet")
        }
    };
    let mut message = format!("this cluster is {role} {url}, and serves no requests; {progress}");
    let (severity, next_step) = match &standby.failure {
        Some(failure) => {
            message += &format!("; it is failing: {} ({})", failure.message, failure.code);
            (Severity::Critical, "remove the cause; the cluster retries by itself")
        }
        None if standby.follows && standby.point != 0 && standby.stop_point == 0 => {
            if standby.lag_ms(now_ms) <= Some(STANDBY_LAG_MS_MAX) {
                let next_step = "to open it, run `flotilla migration cutover` on the source, or `flotilla \
                                 restore --promote` if the source is lost";
                return Problem::new(ProblemKind::Standby, message, next_step);
            }
            let next_step = "check the source's backup with `flotilla status`, or run `flotilla restore \
                             --promote` if the source is lost";
            (Severity::Warning, next_step)
        }
        None if standby.is_complete() => (Severity::Critical, "wait; its point is being published"),
        None if standby.follows => (Severity::Critical, "wait, or run `flotilla restore --abandon --force`"),
        None => (Severity::Critical, "wait, or give up with `flotilla restore --abandon`"),
    };
    Problem { severity, ..Problem::new(ProblemKind::RestoreOpen, message, next_step) }
}

fn freeze_problem(view: &ClusterView, freeze: &ActiveFreeze) -> Problem {
    let holds_it =
        |job: &&Job| job.freeze.is_some_and(|held| held.id == freeze.id) && job.id == freeze.migration;
    let job = view.backups.as_ref().map(|response| response.job.as_ref().filter(holds_it));
    let lease = format!("it ends {} after its last renewal", format::millis(freeze.lease_ms));
    let cause = match job {
        Some(Some(job)) if job.needs_freeze() => {
            let until = job.options.unwrap_or_default().freeze_until().name();
            format!("by migration {} ({}, --freeze-until {until})", job.id, job.state())
        }
        Some(Some(job)) => format!("by migration {}, which is ending the freeze", job.id),
        Some(None) => format!("by freeze {}, which has no running migration behind it; {lease}", freeze.id),
        None => format!("by migration {}, whose state is unknown; {lease}", freeze.migration),
    };
    // A migration can end its freeze only while the controller has a quorum.
    let is_routine = !matches!(job, Some(None)) && view.leader(0).is_some();
    let (severity, next_step) = match is_routine {
        true => {
            (Severity::Warning, "wait for the backup, or lift the freeze now with `flotilla migration thaw`")
        }
        false => (Severity::Critical, "lift the freeze with `flotilla migration thaw`"),
    };
    let gids = freeze.groups.iter().copied();
    let verb = if freeze.groups.len() == 1 { "has" } else { "have" };
    let message = format!("{} {verb} been frozen (read-only) {cause}", format::groups(gids.clone()));
    let age_ms = freeze.since_ms.map(|since_ms| view.median_clock_ms().saturating_sub(since_ms));
    let problem =
        Problem { severity, ..Problem::new(ProblemKind::Frozen, message, next_step) }.routine_if(is_routine);
    problem.in_groups(gids).aged(view.now_ms, age_ms)
}

/// Returns one problem each if a standby was promoted, if the backup schedule is missing, failing or overdue,
/// its last point is old, or its retention is failing. Their start is relative to `now_ms`.
pub fn schedule_problems(response: &GetBackupsResponse, now_ms: u64) -> Vec<Problem> {
    let Some(backups) = &response.backups else { return Vec::new() };
    let running = response.job.as_ref().filter(|job| !job.state().is_terminal());
    let problem = |message: String, next_step| Problem::new(ProblemKind::BackupFailing, message, next_step);
    let mut problems = Vec::from_iter(promotion_problem(backups, response.now_ms, now_ms));
    if backups.unscheduled_since_ms != 0 {
        let cause = match &response.restore {
            Some(restore) => format!(
                "it was restored from {}, and a backup includes no schedule and no cluster settings",
                restore.url
            ),
            None => "a recovery has rebuilt its controller".to_owned(),
        };
        let missing = Problem::new(
            ProblemKind::NoBackup,
            format!("this cluster has no backup schedule: {cause}"),
            "set one with `flotilla backup schedule URL`, adding --take-over for the previous URL, or do \
             without with `flotilla backup schedule --remove`",
        );
        problems.push(missing.aged(now_ms, response.now_ms.checked_sub(backups.unscheduled_since_ms)));
    }
    let is_refused = backups.last_failure.as_ref().is_some_and(|it| it.code == Backups::FOREIGN_TARGET_CODE);
    if let Some(failure) = &backups.last_failure {
        let attempts = if backups.failures == 1 { "attempt" } else { "attempts" };
        let message = format!(
            "the backup schedule is failing ({} {attempts}): {} ({})",
            backups.failures, failure.message, failure.code
        );
        let next_step = match is_refused {
            true => {
                "give the schedule another URL, or run `flotilla backup schedule --take-over` on the one \
                 cluster that should write there"
            }
            false => "remove the cause; the backup is retried automatically",
        };
        let failing = problem(message, next_step);
        problems.push(failing.aged(now_ms, response.now_ms.checked_sub(backups.due_ms)));
    } else if let Some(late_ms) = backups.overdue_ms(response.now_ms, running.is_some()) {
        let (cause, next_step) = match running {
            Some(job) => {
                (format!(": migration {} is still running", job.id), "see `flotilla migration status`")
            }
            None if response.restore.as_ref().is_some_and(|restore| restore.is_open()) => {
                (": it waits for the restore".to_owned(), "finish or abandon the restore")
            }
            None => {
                (String::new(), "check that the controller has a leader and that the nodes' clocks agree")
            }
        };
        let message = format!("the scheduled backup is overdue by {}{cause}", format::millis(late_ms));
        problems.push(problem(message, next_step).aged(now_ms, late_ms));
    }
    // A fenced cluster writes no point after the one that has all its data.
    let has_last_point = |it: &Cutover| it.state().needs_fence() && backups.last_point_of(it).is_some();
    if let (Some(chain), Some(age_ms)) = (&backups.chain, backups.stale_point_ms(response.now_ms))
        && !is_refused
        && !backups.cutover.as_ref().is_some_and(has_last_point)
    {
        let (cause, next_step) = match chain.error.as_str() {
            "" if chain.base == 0 => ("its chain waits for a full backup", "see `flotilla migration status`"),
            "" => ("the next one is not uploaded yet", "check the bandwidth to the backup's location"),
            error => (error, "remove the cause; the backup then catches up automatically"),
        };
        let age_ms = (!chain.is_ahead_of_clock(response.now_ms)).then_some(age_ms);
        let period = match age_ms {
            Some(age_ms) => format!("in the last {}", format::millis(age_ms)),
            None => "since the clock was set back".to_owned(),
        };
        let message = format!("the continuous backup has no restorable point {period}: {cause}");
        problems.push(problem(message, next_step).aged(now_ms, age_ms));
    }
    problems.extend(retention_problem(backups));
    problems
}

/// `controller_ms` is the time on the controller's clock at `now_ms`.
fn promotion_problem(backups: &Backups, controller_ms: u64, now_ms: u64) -> Option<Problem> {
    let promotion = backups.open_promotion().filter(|_| !backups.cutover_state().needs_fence())?;
    let problem = Problem::new(
        ProblemKind::StandbyPromoted,
        format!(
            "a standby of this cluster was promoted from {}, so both may be accepting writes that the other \
             lacks",
            promotion.url
        ),
        "if that cluster has replaced this one, keep clients away from this one and shut it down; if it was \
         a drill or is gone, run `flotilla backup schedule --dismiss-promotion`",
    );
    Some(
        problem
            .aged(now_ms, controller_ms.checked_sub(promotion.found_ms).filter(|_| promotion.found_ms > 0)),
    )
}

fn retention_problem(backups: &Backups) -> Option<Problem> {
    if backups.is_deletion_forbidden {
        let count = backups.expired.len();
        let stay = if count == 1 { "backup stays" } else { "backups stay" };
        return Some(Problem::new(
            ProblemKind::DeletionForbidden,
            format!("the bucket forbids deletion, so {count} expired {stay} there: {}", backups.delete_error),
            "allow the nodes to delete, and they catch up by themselves; if it is on purpose, limit the \
             bucket's growth with a lifecycle rule",
        ));
    }
    (!backups.delete_error.is_empty()).then(|| {
        Problem::new(
            ProblemKind::BackupFailing,
            format!("cannot delete the expired backup {}", backups.delete_error),
            "remove the cause; the deletion is retried automatically",
        )
    })
}
