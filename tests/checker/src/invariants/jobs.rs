//! The `jobs` invariant: a cloud migration job's state only moves forward, and a terminal state never
//! changes.
//!
//! Every update of a job increments its revision. States are compared in revision order, so it does not
//! matter which controller replica reported them, or when.
//!
//! Progress, files and parts are left to the job state machine's own tests.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{JobView, NodeView, Violation};

/// Checks that job states only move forward.
#[derive(Default)]
pub struct JobStateOrder {
    /// The reported states, by job id and revision.
    states: BTreeMap<u64, BTreeMap<u64, String>>,
}

impl Invariant for JobStateOrder {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let jobs = running_replicas(view).flat_map(|(_, replica)| &replica.jobs);
        jobs.filter_map(|job| self.check_job(job)).map(|message| violation("jobs", view, message)).collect()
    }
}

/// Returns the position of a state in the job's life cycle. All terminal states have the same rank.
fn rank(state: &str) -> usize {
    ["init", "setup", "dump", "upload"].iter().position(|known| *known == state).unwrap_or(4)
}

fn is_terminal(state: &str) -> bool {
    rank(state) == 4
}

impl JobStateOrder {
    fn check_job(&mut self, job: &JobView) -> Option<String> {
        let states = self.states.entry(job.id).or_default();
        let id = job.id;
        let state = &job.state;
        let revision = job.revision;
        let conflict = |other: u64, other_state: &str| {
            format!("migration {id} is {state} at revision {revision} and {other_state} at revision {other}")
        };
        let before = states.range(..=revision).next_back();
        if let Some((other, other_state)) = before
            && ((is_terminal(other_state) && other_state != state) || rank(other_state) > rank(state))
        {
            return Some(conflict(*other, other_state));
        }
        if let Some((other, later_state)) = states.range(revision..).next()
            && ((is_terminal(state) && later_state != state) || rank(later_state) < rank(state))
        {
            return Some(conflict(*other, later_state));
        }
        states.insert(revision, state.clone());
        None
    }
}
