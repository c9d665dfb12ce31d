//! A light for each invariant: green if it was looked at and held, red if not, grey if nobody looked.
//!
//! Green needs a word from whoever ran the checks: the run's counts hold `checked_I4` and the like, how often each was
//! looked at. A record without these has grey lights, because silence proves nothing.

use std::collections::BTreeMap;

use super::sorted_history::SortedHistory;
use crate::check::Verdicts;
use crate::history::{RunEnd, Violation};

/// What a count's name begins with if it says how often something was checked.
pub const CHECKED_PREFIX: &str = "checked_";

/// What views alone can show to be broken, as it is named in [`Violation::by`].
const VIEW_CHECKS: [&str; 7] =
    ["single-owner", "config-order", "replica-consistency", "terms", "leaders", "commits", "jobs"];

/// The counts that say what was looked at, for the end of a record: each verdict by the keys it judged; by the views
/// what they alone can show, if all of them were shown to [`crate::invariants::Invariants`]; once each of `extra_checks`.
pub fn checked_counts(verdicts: &Verdicts, views: u64, extra_checks: &[&str]) -> BTreeMap<String, u64> {
    let by_checker = verdicts.per_checker.iter().map(|verdict| (verdict.checker, verdict.keys as u64));
    let by_views = VIEW_CHECKS.map(|name| (name, views));
    let counts = by_checker.chain(by_views).chain(extra_checks.iter().map(|name| (*name, 1)));
    counts
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (format!("{CHECKED_PREFIX}{name}"), count))
        .collect()
}

/// One promise, who can show that it was broken, and what it says.
pub(super) struct CheckInfo {
    pub id: &'static str,
    /// Names in [`Violation::by`] and behind [`CHECKED_PREFIX`].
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

/// The invariants I1 to I13.
pub(super) const INVARIANTS: [CheckInfo; 13] = [
    check_info("linearizability", &["linearizability", "A", "B", "C"], "each key's history is linearizable"),
    check_info("durability", &["durability", "A", "D"], "no acknowledged write is lost"),
    check_info("exactly-once", &["exactly-once", "D"], "each append acts exactly once"),
    check_info("single-owner", &["single-owner"], "one group at most serves a shard"),
    check_info("config-order", &["config-order"], "configurations come in order"),
    check_info("replica-consistency", &["replica-consistency"], "equal index, equal digest"),
    check_info("key-space", &["key-space"], "key space whole, nothing left behind"),
    check_info("availability", &["availability"], "shards that stay show no gap"),
    check_info("convergence", &["convergence", "liveness"], "once healed, all converges"),
    check_info("resource-bounds", &["resource-bounds"], "disk and memory stay bounded"),
    check_info("dump-consistency", &["dump-consistency"], "a dump is one cut and restores"),
    check_info("non-vacuity", &["non-vacuity", "floor"], "faults fired and there was traffic"),
    check_info("process-health", &["process-health", "panic"], "no panic, nothing leaks"),
];

/// The four verdicts on histories.
pub(super) const CHECKERS: [CheckInfo; 4] = [
    check_info("A", &["A"], "versions, the whole run"),
    check_info("B", &["B"], "search, values only"),
    check_info("C", &["C"], "porcupine, values only"),
    check_info("D", &["D"], "append tokens"),
];

/// What a light shows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum CheckStatus {
    /// Looked at this often, and it held.
    Passed(u64),
    /// Broken this often.
    Failed(u64),
    /// Nobody looked.
    NotChecked,
}

/// The light of one promise.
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

/// Names in `by` that no promise answers to, each with how often it was broken, and what was looked at besides.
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
        assert_eq!(counts.get("checked_A"), None, "it judged no key");
        assert!(!checked_counts(&crate::check_history(&[]), 0, &[]).contains_key("checked_single-owner"));
    }

    #[test]
    fn unchecked_invariant_is_not_shown_as_passed() {
        let end = RunEnd { counts: [("checked_i4".to_owned(), 7)].into(), ..RunEnd::default() };
        let violation = Violation { at_ns: 1, check: "D".into(), message: String::new(), key: None };
        let status_of = |id: &str| {
            let check = INVARIANTS.iter().find(|check| check.id == id).expect("a promise");
            check_status(check, &[&violation], Some(&end))
        };
        assert_eq!(
            ["single-owner", "exactly-once", "config-order"].map(status_of),
            [CheckStatus::Passed(7), CheckStatus::Failed(1), CheckStatus::NotChecked]
        );
    }
}
