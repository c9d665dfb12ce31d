//! A cloud migration that is over stays as it is, and states only go forward.
//!
//! Every change of a record has a revision of its own, so two replicas of the controller that say the same revision say the
//! same state, whenever they say it; and what follows a terminal state is that state.
//!
//! What it does not check: progress, files and parts, which the record's own tests judge.

use std::collections::BTreeMap;

use super::{Invariant, running, violation};
use crate::history::{JobView, View, Violation};

/// What was seen of migrations: by id and revision, the state.
#[derive(Default)]
pub struct Jobs {
    seen: BTreeMap<u64, BTreeMap<u64, String>>,
}

impl Invariant for Jobs {
    fn see(&mut self, view: &View) -> Vec<Violation> {
        let jobs = running(view).flat_map(|(_, replica)| &replica.jobs);
        jobs.filter_map(|job| self.one(job)).map(|what| violation("jobs", view, what)).collect()
    }
}

/// The order of states; those that end it are alike.
fn rank(state: &str) -> usize {
    ["init", "setup", "dump", "upload"].iter().position(|known| *known == state).unwrap_or(4)
}

fn is_terminal(state: &str) -> bool {
    rank(state) == 4
}

impl Jobs {
    fn one(&mut self, job: &JobView) -> Option<String> {
        let seen = self.seen.entry(job.id).or_default();
        let (id, state, revision) = (job.id, &job.state, job.revision);
        let wrong = |other: u64, was: &str| {
            format!("migration {id} is {state} at revision {revision} and {was} at revision {other}")
        };
        let before = seen.range(..=revision).next_back();
        if let Some((other, was)) = before
            && ((is_terminal(was) && was != state) || rank(was) > rank(state))
        {
            return Some(wrong(*other, was));
        }
        if let Some((other, will)) = seen.range(revision..).next()
            && ((is_terminal(state) && will != state) || rank(will) < rank(state))
        {
            return Some(wrong(*other, will));
        }
        seen.insert(revision, state.clone());
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, told, view};
    use super::*;
    use crate::history::ReplicaView;

    fn at(revision: u64, state: &str) -> View {
        let job = JobView { id: 7, state: state.to_owned(), revision, ..JobView::default() };
        view(ReplicaView { gid: 0, jobs: vec![job], ..replica() })
    }

    #[test]
    fn views_of_any_moment_agree() {
        let views = [at(9, "cancelled"), at(3, "setup"), at(5, "dump"), at(4, "dump"), at(12, "cancelled")];
        assert_eq!(told(Jobs::default(), &views), "");
    }

    #[test]
    fn what_leaves_a_terminal_state_is_found() {
        assert!(
            told(Jobs::default(), &[at(4, "cancelled"), at(6, "done")]).contains("is done at revision 6")
        );
        assert!(told(Jobs::default(), &[at(6, "dump"), at(4, "error")]).contains("dump at revision 6"));
        assert!(told(Jobs::default(), &[at(6, "error"), at(6, "cancelled")]).contains("error at revision 6"));
        assert!(told(Jobs::default(), &[at(6, "upload"), at(8, "dump")]).contains("upload at revision 6"));
    }
}
