//! The counters that tell which checks a run has made, such as `checked_single-owner`. The absence of
//! violations does not prove that a check ran.

use std::collections::BTreeMap;

use crate::check::Verdicts;

/// The prefix of the counters that tell how often a check ran.
pub const CHECKED_PREFIX: &str = "checked_";

/// The checks that run on every view, by their name in [`crate::history::Violation::check`].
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
