//! All checkers on one history, and whether they agree.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::Instant;

use crate::history::{Operation, Outcome, Violation};
use crate::keys::by_key;
use crate::text::Text;
use crate::verdict::{Limits, Verdict};
use crate::{porcupine, search, tokens, versions};

/// So many keys may always stay open, ...
const OPEN_MAX: usize = 20;
/// ... and of more than that three for each one that is decided. Most runs leave one in a hundred.
const OPEN_TIMES_MAX: usize = 3;

/// The verdicts of all checkers.
#[derive(Clone, PartialEq, Debug)]
pub struct Verdicts {
    /// A, B, C, D.
    pub each: Vec<Verdict>,
    /// Where they contradict each other, which means that one of them is wrong.
    pub disagreements: Vec<Violation>,
}

impl Verdicts {
    /// Whether nothing is wrong.
    pub fn hold(&self) -> bool {
        self.violations().next().is_none()
    }

    /// Everything that is wrong.
    pub fn violations(&self) -> impl Iterator<Item = &Violation> {
        self.each.iter().flat_map(|verdict| &verdict.violations).chain(&self.disagreements)
    }

    /// The letters of those who found something.
    pub fn found_by(&self) -> String {
        self.each.iter().filter(|verdict| !verdict.holds()).map(|verdict| verdict.by).collect()
    }
}

/// The searching checkers that left nearly everything open: what they say then proves nothing (I12). To be asked of a whole run.
pub fn undecided(verdicts: &[Verdict]) -> Vec<Violation> {
    let searching = verdicts.iter().filter(|verdict| matches!(verdict.by, "B" | "C"));
    let vain = searching.filter(|verdict| {
        let open = verdict.open.len();
        open > OPEN_MAX && open > OPEN_TIMES_MAX * verdict.keys
    });
    let what = |verdict: &Verdict| {
        let Verdict { by, keys, open, .. } = verdict;
        let why = open.first().map_or("", |(_, why)| why);
        format!("{by} decided {keys} keys only and left {} open: {why}", open.len())
    };
    let wrong = |what| Violation { at_ns: 0, by: "I12".to_owned(), what, key: None };
    vain.map(what).map(wrong).collect()
}

/// Judges a history.
pub fn judge(history: &[Operation]) -> Verdicts {
    judge_within(history, &Limits::default())
}

/// Judges a history within limits. On two threads: C on one, the others on the other.
pub fn judge_within(history: &[Operation], limits: &Limits) -> Verdicts {
    let keys = by_key(history);
    let each = thread::scope(|scope| {
        let c = scope.spawn(|| timed(|| porcupine::check(&keys, limits)));
        let a = timed(|| versions::check(&keys, limits));
        let b = timed(|| search::check(&keys, limits));
        let d = timed(|| tokens::check(&keys));
        vec![a, b, c.join().unwrap_or_else(|panic| resume_unwind(panic)), d]
    });
    let disagreements = disagreements(history, &each);
    Verdicts { each, disagreements }
}

fn timed(check: impl FnOnce() -> Verdict) -> Verdict {
    let began = Instant::now();
    let verdict = check();
    Verdict { took: began.elapsed(), ..verdict }
}

fn flagged(verdict: &Verdict) -> BTreeSet<&Text> {
    verdict.violations.iter().filter_map(|violation| violation.key.as_ref()).collect()
}

fn open(verdict: &Verdict) -> BTreeSet<&Text> {
    verdict.open.iter().map(|(key, _)| key).collect()
}

/// B and C know the same, so they say the same. Whom they flag, A flags as well if no outcome is unknown: it knows
/// more. What D flags has no order.
fn disagreements(history: &[Operation], each: &[Verdict]) -> Vec<Violation> {
    let [a, b, c, d] = each else { return Vec::new() };
    let unknown: BTreeSet<&Text> =
        history.iter().filter(|op| matches!(op.outcome, Outcome::Unknown { .. })).map(|op| &op.key).collect();
    let (in_a, in_b, in_c, in_d) = (flagged(a), flagged(b), flagged(c), flagged(d));
    let (open_a, open_b, open_c) = (open(a), open(b), open(c));
    let decided = |key: &&&Text| !open_b.contains(**key) && !open_c.contains(**key);
    let mut found = Vec::new();
    found.extend(in_b.symmetric_difference(&in_c).filter(decided).map(|key| ("B and C", *key)));
    let plain = |key: &&&Text| !unknown.contains(**key) && !open_a.contains(**key);
    found.extend(in_b.difference(&in_a).filter(plain).map(|key| ("A and B", *key)));
    found.extend(in_d.difference(&in_b).filter(decided).map(|key| ("B and D", *key)));
    found.into_iter().map(|(who, key)| disagreement(who, key)).collect()
}

fn disagreement(who: &str, key: &Text) -> Violation {
    let what = format!("key {key}: {who} disagree, so one of these checkers is wrong");
    Violation { at_ns: 0, by: who.to_owned(), what, key: Some(key.clone()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{self, Shape};

    #[test]
    fn a_search_that_decides_next_to_nothing_is_found() {
        let history =
            generate::history(1, &Shape { operations: 3_000, key_operations: 20, ..Shape::default() });
        let undecided = |limits: &Limits| undecided(&judge_within(&history, limits).each);
        assert_eq!(undecided(&Limits::default()), []);
        let found = undecided(&Limits { search_ops_max: 0, ..Limits::default() });
        assert_eq!(found.len(), 2, "both B and C: {found:?}");
        assert!(found.iter().all(|one| one.by == "I12" && one.what.contains("too many to search")));
    }
}
