//! The reasons why a job command is rejected.

use flotilla_types::EngineError;

use super::state::JobState;

/// The rejection of a command. The command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The machine-readable reason.
    pub kind: RefusalKind,
    /// A human-readable explanation that names the field, the limit and the next step.
    pub message: String,
}

/// The kinds of [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// A field is malformed or out of range.
    Invalid,
    /// The job, group or file does not exist.
    NotFound,
    /// The job with this id is still active, and only one may be. The id is 0 if a restore is the conflict.
    Conflict(u64),
    /// The job is in this terminal state and cannot change.
    Terminal(JobState),
    /// The sender's epoch or assignment has been superseded.
    Fenced,
    /// The job's current state does not allow the command.
    Refused,
    /// The command would exceed `FILES_MAX` (dump files per job) or `JOBS_MAX` (retained jobs).
    TooMany,
}

/// The reason why a command was not applied.
#[derive(Debug)]
pub enum CommandError {
    /// The command was refused, which becomes its response.
    Refused(Refusal),
    /// The storage engine failed, which stops the replica.
    Engine(EngineError),
}

impl Refusal {
    /// Returns a refusal of the given kind.
    pub fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns a [`RefusalKind::Invalid`] refusal.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Invalid, message)
    }

    /// Returns a [`RefusalKind::Refused`] refusal.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Refused, message)
    }
}

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<EngineError> for CommandError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}

/// Checks a condition on a field of a command.
///
/// # Errors
/// Returns a [`RefusalKind::Invalid`] refusal with `message` if `condition` is false.
pub fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(Refusal::invalid(message())) }
}
