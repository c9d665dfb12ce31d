//! Runs all four history checkers and cross-checks their verdicts.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;

use crate::byte_string::ByteString;
use crate::history::{OpOutcome, Operation, Violation};
use crate::keys::group_by_key;
use crate::verdict::{CheckLimits, Verdict};
use crate::{append, porcupine, version, wgl};

/// The names of the history checkers, in the order of [`Verdicts::per_checker`].
pub const CHECKER_NAMES: [&str; 4] = [version::NAME, wgl::NAME, porcupine::NAME, append::NAME];
/// The names of the checkers that search for a linearization, and skip keys that exceed [`CheckLimits`].
pub const SEARCH_CHECKER_NAMES: [&str; 2] = [wgl::NAME, porcupine::NAME];

/// The number of undecided keys that is always tolerated.
const UNDECIDED_KEYS_MAX: usize = 20;
/// Above [`UNDECIDED_KEYS_MAX`], the highest tolerated ratio of undecided to decided keys. Typical runs leave
/// 1% of the keys undecided.
const UNDECIDED_RATIO_MAX: usize = 3;

/// The verdicts of all checkers.
#[derive(Clone, PartialEq, Debug)]
pub struct Verdicts {
    /// One verdict per checker, in the order of [`CHECKER_NAMES`].
    pub per_checker: Vec<Verdict>,
    /// Keys on which two checkers contradict each other. Each indicates a bug in a checker.
    pub disagreements: Vec<Violation>,
}

impl Verdicts {
    /// Returns whether there is no violation and no disagreement.
    pub fn all_passed(&self) -> bool {
        self.violations().next().is_none()
    }

    /// Returns the violations from all checkers, followed by the disagreements.
    pub fn violations(&self) -> impl Iterator<Item = &Violation> {
        self.per_checker.iter().flat_map(|verdict| &verdict.violations).chain(&self.disagreements)
    }

    /// Returns the names of the checkers that found a violation, in the order of [`CHECKER_NAMES`].
    pub fn failed_checkers(&self) -> Vec<&'static str> {
        self.per_checker.iter().filter(|verdict| !verdict.passed()).map(|verdict| verdict.checker).collect()
    }
}

/// Returns a `non-vacuity` violation for each search checker that left nearly all keys undecided, since its
/// pass then proves nothing. Call it with the verdicts of a whole run, not of a part.
pub fn check_enough_decided(verdicts: &[Verdict]) -> Vec<Violation> {
    let searching = verdicts.iter().filter(|verdict| SEARCH_CHECKER_NAMES.contains(&verdict.checker));
    let vacuous = searching.filter(|verdict| {
        let undecided = verdict.undecided.len();
        undecided > UNDECIDED_KEYS_MAX && undecided > UNDECIDED_RATIO_MAX * verdict.keys
    });
    let message = |verdict: &Verdict| {
        let Verdict { checker, keys, undecided, .. } = verdict;
        let reason = undecided.first().map_or("", |(_, reason)| reason);
        format!("{checker} decided only {keys} keys and left {} undecided: {reason}", undecided.len())
    };
    let violation = |message| Violation { at_ns: 0, check: "non-vacuity".to_owned(), message, key: None };
    vacuous.map(message).map(violation).collect()
}

/// Runs all checkers on `history` with the default limits.
pub fn check_history(history: &[Operation]) -> Verdicts {
    check_history_with_limits(history, &CheckLimits::default())
}

/// Runs all checkers on `history`. `porcupine` runs on a second thread, the others on the calling thread.
pub fn check_history_with_limits(history: &[Operation], limits: &CheckLimits) -> Verdicts {
    let keys = group_by_key(history);
    let per_checker = thread::scope(|scope| {
        let porcupine = scope.spawn(|| porcupine::check(&keys, limits));
        let version = version::check(&keys, limits);
        let wgl = wgl::check(&keys, limits);
        let append = append::check(&keys);
        vec![version, wgl, porcupine.join().unwrap_or_else(|panic| resume_unwind(panic)), append]
    });
    let disagreements = disagreements(history, &per_checker);
    Verdicts { per_checker, disagreements }
}

/// Runs only the `append` checker, which needs neither versions nor a search.
pub fn check_appends(history: &[Operation]) -> Verdict {
    append::check(&group_by_key(history))
}

/// Runs only the `wgl` checker, which needs no versions.
pub fn check_linearizable(history: &[Operation], limits: &CheckLimits) -> Verdict {
    wgl::check(&group_by_key(history), limits)
}

fn flagged_keys(verdict: &Verdict) -> BTreeSet<&ByteString> {
    verdict.violations.iter().filter_map(|violation| violation.key.as_ref()).collect()
}

fn undecided_keys(verdict: &Verdict) -> BTreeSet<&ByteString> {
    verdict.undecided.iter().map(|(key, _)| key).collect()
}

/// Finds keys on which the verdicts break one of these rules (undecided keys are exempt):
///
/// - `wgl` and `porcupine` use the same model, so they flag the same keys.
/// - `version` has more information than `wgl`, so it flags every key that `wgl` flags, unless the key has an
///   unknown operation.
/// - A key that `append` flags is not linearizable, so `wgl` flags it too.
fn disagreements(history: &[Operation], per_checker: &[Verdict]) -> Vec<Violation> {
    let [version, wgl, porcupine, append] = per_checker else { return Vec::new() };
    let unknown: BTreeSet<&ByteString> = history
        .iter()
        .filter(|op| matches!(op.outcome, OpOutcome::Unknown { .. }))
        .map(|op| &op.key)
        .collect();
    let in_version = flagged_keys(version);
    let in_wgl = flagged_keys(wgl);
    let in_porcupine = flagged_keys(porcupine);
    let in_append = flagged_keys(append);
    let undecided_version = undecided_keys(version);
    let undecided_wgl = undecided_keys(wgl);
    let undecided_porcupine = undecided_keys(porcupine);
    let decided = |key: &&&ByteString| !undecided_wgl.contains(**key) && !undecided_porcupine.contains(**key);
    let mut found = Vec::new();
    found.extend(
        in_wgl.symmetric_difference(&in_porcupine).filter(decided).map(|key| ("wgl and porcupine", *key)),
    );
    let is_determinate = |key: &&&ByteString| !unknown.contains(**key) && !undecided_version.contains(**key);
    found.extend(in_wgl.difference(&in_version).filter(is_determinate).map(|key| ("version and wgl", *key)));
    found.extend(in_append.difference(&in_wgl).filter(decided).map(|key| ("wgl and append", *key)));
    found.into_iter().map(|(checkers, key)| disagreement(checkers, key)).collect()
}

fn disagreement(checkers: &str, key: &ByteString) -> Violation {
    let message = format!("key {key}: {checkers} disagree, so one of these checkers has a bug");
    Violation { at_ns: 0, check: checkers.to_owned(), message, key: Some(key.clone()) }
}
