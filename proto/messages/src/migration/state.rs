//! The states of a job and the legal transitions between them.

use std::fmt;
use std::str::FromStr;

pub use super::generated::JobState;

/// The classification of a requested state change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// Legal: the job advances by one state, fails or is cancelled.
    Forward,
    /// Legal: the state stays the same, as in a progress update or a retried command.
    Repeat,
    /// Illegal: the state transition goes back or skips a state.
    OutOfOrder,
    /// Illegal: the job is in a terminal state, which cannot even be repeated.
    Terminal,
}

impl JobState {
    /// All states: those of a successful job in order, then `Error` and `Cancelled`.
    pub const ALL: [JobState; 7] = [
        JobState::Init,
        JobState::Setup,
        JobState::Dump,
        JobState::Upload,
        JobState::Done,
        JobState::Error,
        JobState::Cancelled,
    ];

    /// Returns whether the job has ended.
    pub const fn is_terminal(self) -> bool {
        matches!(self, JobState::Done | JobState::Error | JobState::Cancelled)
    }

    /// Classifies the change from `self` to `next`. This is the only definition of the legal transitions.
    pub const fn transition_to(self, next: JobState) -> Transition {
        use JobState::{Cancelled, Done, Dump, Error, Init, Setup, Upload};
        match (self, next) {
            (Done | Error | Cancelled, _) => Transition::Terminal,
            (Init, Setup) | (Setup, Dump) | (Dump, Upload) | (Upload, Done) => Transition::Forward,
            (_, Error | Cancelled) => Transition::Forward,
            (Init, Init) | (Setup, Setup) | (Dump, Dump) | (Upload, Upload) => Transition::Repeat,
            _ => Transition::OutOfOrder,
        }
    }

    /// Returns the name used in CLI output, JSON and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            JobState::Init => "init",
            JobState::Setup => "setup",
            JobState::Dump => "dump",
            JobState::Upload => "upload",
            JobState::Done => "done",
            JobState::Error => "error",
            JobState::Cancelled => "cancelled",
        }
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error for a string that is not the name of a [`JobState`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownStateError(String);

impl fmt::Display for UnknownStateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = JobState::ALL.map(JobState::name).join(", ");
        write!(f, "unknown migration state {:?}: expected one of {names}", self.0)
    }
}

impl std::error::Error for UnknownStateError {}

impl FromStr for JobState {
    type Err = UnknownStateError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let known = Self::ALL.into_iter().find(|state| state.name() == text);
        known.ok_or_else(|| UnknownStateError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_states_have_no_transitions() {
        for from in JobState::ALL.into_iter().filter(|state| state.is_terminal()) {
            for to in JobState::ALL {
                assert_eq!(from.transition_to(to), Transition::Terminal, "{from} -> {to}");
            }
        }
    }

    #[test]
    fn states_advance_one_at_a_time() {
        let happy_path = &JobState::ALL[..5];
        for (i, from) in happy_path.iter().enumerate() {
            for (j, to) in happy_path.iter().enumerate().filter(|_| !from.is_terminal()) {
                let expected = match j.cast_signed() - i.cast_signed() {
                    0 => Transition::Repeat,
                    1 => Transition::Forward,
                    _ => Transition::OutOfOrder,
                };
                assert_eq!(from.transition_to(*to), expected, "{from} -> {to}");
            }
        }
    }

    #[test]
    fn non_terminal_states_can_fail_or_be_cancelled() {
        for from in JobState::ALL.into_iter().filter(|state| !state.is_terminal()) {
            assert_eq!(from.transition_to(JobState::Error), Transition::Forward, "{from}");
            assert_eq!(from.transition_to(JobState::Cancelled), Transition::Forward, "{from}");
        }
    }

    #[test]
    fn names_round_trip_and_unknown_name_lists_valid_ones() {
        for state in JobState::ALL {
            assert_eq!(state.name().parse(), Ok(state));
        }
        let refused = "paused".parse::<JobState>().expect_err("no such state").to_string();
        assert!(refused.contains("paused") && refused.contains("cancelled"), "{refused}");
    }
}
