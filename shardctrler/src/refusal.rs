//! The result of a command handler, which is an output or a refusal, and its conversion to a [`Response`].

use crate::api::{Code, Response};

/// The values that a successful command returns. See the fields of [`Response`] with the same names.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CommandOutput {
    pub(crate) token: u64,
    pub(crate) holder: String,
    pub(crate) expires_at_ms: u64,
    pub(crate) migration: u64,
    pub(crate) count: u64,
}

/// A deterministic rejection of a command. The message is shown to the operator, and usually starts with the
/// name of the offending request field.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The current holder and the expiry time, if the refusal is about another client's lock.
    pub(crate) lock_holder: Option<(String, u64)>,
    /// The id of the cloud migration that the refusal is about, or 0 if there is none.
    pub(crate) migration: u64,
}

pub(crate) type CommandResult = Result<CommandOutput, Refusal>;

impl Refusal {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), lock_holder: None, migration: 0 }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::Invalid, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Code::NotFound, message)
    }

    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self::new(Code::Refused, message)
    }

    pub(crate) fn too_many(message: impl Into<String>) -> Self {
        Self::new(Code::TooMany, message)
    }
}

/// Refuses with [`Code::Invalid`] unless `condition` holds.
pub(crate) fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(Refusal::invalid(message())) }
}

/// Builds the response from a handler's result and the config number and registry revision after the command.
pub(crate) fn response(result: CommandResult, config: u64, revision: u64) -> Response {
    let mut response = Response { config, revision, ..Response::ok() };
    match result {
        Ok(output) => {
            response.token = output.token;
            response.holder = output.holder;
            response.expires_at_ms = output.expires_at_ms;
            response.migration = output.migration;
            response.count = output.count;
        }
        Err(refusal) => {
            response.code = refusal.code.into();
            response.message = refusal.message;
            response.migration = refusal.migration;
            (response.holder, response.expires_at_ms) = refusal.lock_holder.unwrap_or_default();
        }
    }
    response
}
