//! All checkers on one history, and whether they agree.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::Instant;

use crate::byte_string::ByteString;
use crate::history::{OpOutcome, Operation, Violation};
use crate::keys::group_by_key;
use crate::verdict::{CheckLimits, Verdict};
use crate::{append, porcupine, version, wgl};

/// So many keys may always stay open, ...
const UNDECIDED_KEYS_MAX: usize = 20;
/// ... and of more than that three for each one that is decided. Most runs leave one in a hundred.
const UNDECIDED_RATIO_MAX: usize = 3;

/// The verdicts of all checkers.
#[derive(Clone, PartialEq, Debug)]
pub struct Verdicts {
    /// A, B, C, D.
    pub per_checker: Vec<Verdict>,
    /// Where they contradict each other, which means that one of them is wrong.
    pub disagreements: Vec<Violation>,
}

impl Verdicts {
    /// Whether nothing is wrong.
    pub fn all_passed(&self) -> bool {
        self.violations().next().is_none()
    }

    /// Everything that is wrong.
    pub fn violations(&self) -> impl Iterator<Item = &Violation> {
        self.per_checker.iter().flat_map(|verdict| &verdict.violations).chain(&self.disagreements)
    }

    /// The letters of those who found something.
    pub fn failed_checkers(&self) -> String {
        self.per_checker.iter().filter(|verdict| !verdict.passed()).map(|verdict| verdict.checker).collect()
    }
}

/// The searching checkers that left nearly everything open: what they say then proves nothing (I12). To be asked of a whole run.
pub fn check_enough_decided(verdicts: &[Verdict]) -> Vec<Violation> {
    let searching = verdicts.iter().filter(|verdict| matches!(verdict.checker, "B" | "C"));
    let vacuous = searching.filter(|verdict| {
        let undecided = verdict.undecided.len();
        undecided > UNDECIDED_KEYS_MAX && undecided > UNDECIDED_RATIO_MAX * verdict.keys
    });
    let message = |verdict: &Verdict| {
        let Verdict { checker, keys, undecided, .. } = verdict;
        let reason = undecided.first().map_or("", |(_, reason)| reason);
        format!("{checker} decided {keys} keys only and left {} open: {reason}", undecided.len())
    };
    let violation = |message| Violation { at_ns: 0, check: "non-vacuity".to_owned(), message, key: None };
    vacuous.map(message).map(violation).collect()
}

/// Judges a history.
pub fn check_history(history: &[Operation]) -> Verdicts {
    check_history_with_limits(history, &CheckLimits::default())
}

/// Judges a history within limits. On two threads: C on one, the others on the other.
pub fn check_history_with_limits(history: &[Operation], limits: &CheckLimits) -> Verdicts {
    let keys = group_by_key(history);
    let per_checker = thread::scope(|scope| {
        let porcupine = scope.spawn(|| timed(|| porcupine::check(&keys, limits)));
        let version = timed(|| version::check(&keys, limits));
        let wgl = timed(|| wgl::check(&keys, limits));
        let append = timed(|| append::check(&keys));
        vec![version, wgl, porcupine.join().unwrap_or_else(|panic| resume_unwind(panic)), append]
    });
    let disagreements = disagreements(history, &per_checker);
    Verdicts { per_checker, disagreements }
}

fn timed(check: impl FnOnce() -> Verdict) -> Verdict {
    let started = Instant::now();
    let verdict = check();
    Verdict { elapsed: started.elapsed(), ..verdict }
}

fn flagged_keys(verdict: &Verdict) -> BTreeSet<&ByteString> {
    verdict.violations.iter().filter_map(|violation| violation.key.as_ref()).collect()
}

fn undecided_keys(verdict: &Verdict) -> BTreeSet<&ByteString> {
    verdict.undecided.iter().map(|(key, _)| key).collect()
}

/// B and C know the same, so they say the same. Whom they flag, A flags as well if no outcome is unknown: it knows
/// more. What D flags has no order.
fn disagreements(history: &[Operation], per_checker: &[Verdict]) -> Vec<Violation> {
    let [version, wgl, porcupine, append] = per_checker else { return Vec::new() };
    let unknown: BTreeSet<&ByteString> = history
        .iter()
        .filter(|op| matches!(op.outcome, OpOutcome::Unknown { .. }))
        .map(|op| &op.key)
        .collect();
    let (in_version, in_wgl, in_porcupine, in_append) =
        (flagged_keys(version), flagged_keys(wgl), flagged_keys(porcupine), flagged_keys(append));
    let (undecided_version, undecided_wgl, undecided_porcupine) =
        (undecided_keys(version), undecided_keys(wgl), undecided_keys(porcupine));
    let decided = |key: &&&ByteString| !undecided_wgl.contains(**key) && !undecided_porcupine.contains(**key);
    let mut found = Vec::new();
    found.extend(in_wgl.symmetric_difference(&in_porcupine).filter(decided).map(|key| ("B and C", *key)));
    let is_determinate = |key: &&&ByteString| !unknown.contains(**key) && !undecided_version.contains(**key);
    found.extend(in_wgl.difference(&in_version).filter(is_determinate).map(|key| ("A and B", *key)));
    found.extend(in_append.difference(&in_wgl).filter(decided).map(|key| ("B and D", *key)));
    found.into_iter().map(|(checkers, key)| disagreement(checkers, key)).collect()
}

fn disagreement(checkers: &str, key: &ByteString) -> Violation {
    let message = format!("key {key}: {checkers} disagree, so one of these checkers is wrong");
    Violation { at_ns: 0, check: checkers.to_owned(), message, key: Some(key.clone()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{self, HistoryShape};

    #[test]
    fn mostly_undecided_search_is_reported() {
        let history = generate::history(
            1,
            &HistoryShape { operations: 3_000, operations_per_key: 20, ..HistoryShape::default() },
        );
        let undecided = |limits: &CheckLimits| {
            check_enough_decided(&check_history_with_limits(&history, limits).per_checker)
        };
        assert_eq!(undecided(&CheckLimits::default()), []);
        let found = undecided(&CheckLimits { search_ops_max: 0, ..CheckLimits::default() });
        assert_eq!(found.len(), 2, "both B and C: {found:?}");
        assert!(
            found.iter().all(|violation| violation.check == "non-vacuity"
                && violation.message.contains("too many to search"))
        );
    }
}
