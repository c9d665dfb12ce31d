//! The status of each check in a report: passed (green), failed (red) or not checked (grey).
//!
//! The absence of violations does not prove that a check ran. A check counts as passed only if the run's
//! counters include an entry such as `checked_single-owner`.

use std::collections::BTreeMap;

use super::sorted_history::SortedHistory;
use crate::check::Verdicts;
use crate::history::{RunEnd, Violation};
use crate::{append, porcupine, version, wgl};

/// The prefix of the counters that tell how often a check ran.
pub const CHECKED_PREFIX: &str = "checked_";

/// The checks that run on every view, by their name in [`Violation::check`].
const VIEW_CHECKS: [&str; 8] = [
    "single-owner",
    "config-order",
    "replica-consistency",
    "terms",
    "leaders",
    "reported-quorum",
    "commits",
    "jobs",
];

/// Returns the `checked_*` counters for a history's `end` line, omitting those that are zero.
///
/// Each history checker counts the keys it checked. Each view invariant counts `views`, the number of views
/// passed to [`crate::invariants::Invariants`]. Each of `extra_checks` counts once.
pub fn checked_counts(verdicts: &Verdicts, views: u64, extra_checks: &[&str]) -> BTreeMap<String, u64> {
    let by_checker = verdicts.per_checker.iter().map(|verdict| (verdict.checker, verdict.keys as u64));
    let by_views = VIEW_CHECKS.map(|name| (name, views));
    let counts = by_checker.chain(by_views).chain(extra_checks.iter().map(|name| (*name, 1)));
    counts
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (format!("{CHECKED_PREFIX}{name}"), count))
        .collect()
}

/// One entry in the report's list of checks.
pub(super) struct CheckInfo {
    pub id: &'static str,
    /// The checks that establish it, by their name in [`Violation::check`] and after [`CHECKED_PREFIX`].
    pub reported_by: &'static [&'static str],
    pub description: &'static str,
}

const fn check_info(
    id: &'static str,
    reported_by: &'static [&'static str],
    description: &'static str,
) -> CheckInfo {
    CheckInfo { id, reported_by, description }
}

/// The invariants that every report lists.
pub(super) const INVARIANTS: [CheckInfo; 13] = [
    check_info(
        "linearizability",
        &["linearizability", version::NAME, wgl::NAME, porcupine::NAME],
        "each key's history is linearizable",
    ),
    check_info("durability", &["durability", version::NAME, append::NAME], "no acknowledged write is lost"),
    check_info("exactly-once", &["exactly-once", append::NAME], "each append is applied exactly once"),
    check_info("single-owner", &["single-owner"], "at most one group owns a shard"),
    check_info("config-order", &["config-order"], "config numbers never decrease"),
    check_info("replica-consistency", &["replica-consistency"], "same applied index, same digest"),
    check_info("key-space", &["key-space"], "all shards served, no leftovers"),
    check_info("availability", &["availability"], "stable shards have no outage"),
    check_info("convergence", &["convergence", "liveness"], "the healed cluster converges"),
    check_info("resource-bounds", &["resource-bounds"], "disk and memory stay bounded"),
    check_info("dump-consistency", &["dump-consistency"], "dumps are consistent and restorable"),
    check_info("non-vacuity", &["non-vacuity", "min-throughput"], "faults took effect under traffic"),
    check_info("process-health", &["process-health", "panic"], "no panics or leaks"),
];

/// The history checkers.
pub(super) const CHECKERS: [CheckInfo; 4] = [
    check_info(version::NAME, &[version::NAME], "linearizability by reply versions"),
    check_info(wgl::NAME, &[wgl::NAME], "Wing-Gong-Lowe search on values"),
    check_info(porcupine::NAME, &[porcupine::NAME], "independent search on values"),
    check_info(append::NAME, &[append::NAME], "lost or duplicated appends"),
];

/// The result of one check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum CheckStatus {
    /// The check ran this many times without a violation.
    Passed(u64),
    /// The check found this many violations.
    Failed(u64),
    /// The check did not run.
    NotChecked,
}

/// Derives a check's status from the run's violations and counters.
pub(super) fn check_status(
    check: &CheckInfo,
    violations: &[&Violation],
    end: Option<&RunEnd>,
) -> CheckStatus {
    let is_relevant = |by: &str| check.reported_by.iter().any(|name| name.eq_ignore_ascii_case(by));
    let failures = violations.iter().filter(|violation| is_relevant(&violation.check)).count() as u64;
    let counts = end.map(|end| &end.counts).into_iter().flatten();
    let checks = counts.filter(|(name, _)| name.strip_prefix(CHECKED_PREFIX).is_some_and(is_relevant));
    match (failures, checks.map(|(_, count)| count).sum()) {
        (0, 0) => CheckStatus::NotChecked,
        (0, checks) => CheckStatus::Passed(checks),
        (failures, _) => CheckStatus::Failed(failures),
    }
}

/// Returns the status of each check that the history names but [`INVARIANTS`] does not cover.
pub(super) fn other_statuses(history: &SortedHistory<'_>) -> Vec<(String, CheckStatus)> {
    let known = |by: &str| {
        INVARIANTS.iter().flat_map(|check| check.reported_by).any(|name| name.eq_ignore_ascii_case(by))
    };
    let mut others = BTreeMap::new();
    for (name, count) in history.end.map(|end| &end.counts).into_iter().flatten() {
        let name = name.strip_prefix(CHECKED_PREFIX).filter(|name| !known(name) && *count > 0);
        others.extend(name.map(|name| (name.to_owned(), CheckStatus::Passed(*count))));
    }
    for violation in history.violations.iter().filter(|violation| !known(&violation.check)) {
        let status = others.entry(violation.check.clone()).or_insert(CheckStatus::NotChecked);
        let before = if let CheckStatus::Failed(count) = status { *count } else { 0 };
        *status = CheckStatus::Failed(before + 1);
    }
    others.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executed_checks_are_counted() {
        let counts = checked_counts(&crate::check_history(&[]), 40, &["convergence"]);
        assert_eq!(
            (counts.get("checked_single-owner"), counts.get("checked_convergence")),
            (Some(&40), Some(&1))
        );
        assert_eq!(counts.get("checked_version"), None, "the history has no keys");
        assert!(!checked_counts(&crate::check_history(&[]), 0, &[]).contains_key("checked_single-owner"));
    }

    #[test]
    fn unchecked_invariant_is_not_shown_as_passed() {
        let end = RunEnd { counts: [("checked_single-owner".to_owned(), 7)].into(), ..RunEnd::default() };
        let violation = Violation { at_ns: 1, check: "append".into(), message: String::new(), key: None };
        let status_of = |id: &str| {
            let check = INVARIANTS.iter().find(|check| check.id == id).expect("a known invariant");
            check_status(check, &[&violation], Some(&end))
        };
        assert_eq!(
            ["single-owner", "exactly-once", "config-order"].map(status_of),
            [CheckStatus::Passed(7), CheckStatus::Failed(1), CheckStatus::NotChecked]
        );
    }
}
