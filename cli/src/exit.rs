//! Maps errors to exit codes and prints them to stderr.

use std::error::Error;

use flotilla_admin::FailedCall;
use flotilla_client::{ClientError, EndpointErrorKind, ErrorKind};

use crate::output::{self, StdoutError};

/// The nonzero exit codes. Scripts depend on these values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExitStatus {
    /// The command failed or its result is negative, such as a missing key.
    Failure = 1,
    /// The command line, a setting or the input is invalid.
    Usage = 2,
    /// The cluster did not respond before the timeout.
    Unreachable = 3,
    /// A stale scan or export has written its output, but some shards are missing from it.
    Incomplete = 4,
    /// Access control denied a request, which therefore had no effect.
    Denied = 5,
}

/// An error with an explicit exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ExitError {
    code: ExitStatus,
    message: String,
}

/// Returns an error with exit code 1: the command failed or its result is negative.
pub fn failure(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Failure, message: message.into() }.into()
}

/// Returns an error with exit code 1 and no message, for a failure that the command has already printed.
pub(crate) fn silent_failure() -> anyhow::Error {
    failure("")
}

/// Returns an error with exit code 2: the command line, a setting or the input is invalid.
pub fn usage_error(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Usage, message: message.into() }.into()
}

/// Returns an error with exit code 3: the cluster did not respond before the timeout.
pub fn unreachable(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Unreachable, message: message.into() }.into()
}

/// Returns an error with exit code 4: the output was written, but some shards are missing from it.
pub(crate) fn incomplete(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Incomplete, message: message.into() }.into()
}

/// Returns an error with exit code 5: access control denied the request.
pub(crate) fn denied(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Denied, message: message.into() }.into()
}

/// Appends the line `note` to the message of `error`, and keeps its exit code.
pub(crate) fn with_note(error: &anyhow::Error, note: &str) -> anyhow::Error {
    ExitError { code: exit_status(error), message: format!("{}\n{note}", format_chain(error)) }.into()
}

/// Fails with exit code 5 if access control has denied the call.
pub(crate) fn stop_if_denied(failure: &FailedCall) -> anyhow::Result<()> {
    match failure.kind {
        EndpointErrorKind::Denied => Err(denied(&failure.message)),
        _ => Ok(()),
    }
}

/// Prints `error` to stderr and returns its exit code. A broken pipe on stdout, as with `| head`, counts as
/// success.
pub(crate) fn report(error: &anyhow::Error) -> u8 {
    if error.chain().any(|cause| cause.downcast_ref().is_some_and(StdoutError::is_broken_pipe)) {
        return 0;
    }
    let message = format_chain(error);
    if !message.is_empty() {
        output::stderr_line(format_args!("error: {message}"));
    }
    exit_status(error) as u8
}

/// Exits without running C++ static destructors, after a bounded wait for a node's queued output.
///
/// The handler of an aborted connection may still hold a database open. If RocksDB's background threads
/// outlived the statics that they use, the process would die of SIGABRT. No data is lost, because
/// acknowledged writes are already on disk.
pub(crate) fn exit_immediately(code: u8) -> ! {
    flotilla_node::logging::flush();
    signal_hook::low_level::exit(code.into())
}

/// Returns the exit code for `error`.
pub(crate) fn exit_status(error: &anyhow::Error) -> ExitStatus {
    let from_exit_error = |cause: &&(dyn Error + 'static)| cause.downcast_ref().map(|f: &ExitError| f.code);
    let from_client_error = |cause: &&(dyn Error + 'static)| cause.downcast_ref().map(client_exit_status);
    error
        .chain()
        .find_map(|cause| from_exit_error(&cause).or_else(|| from_client_error(&cause)))
        .unwrap_or(ExitStatus::Failure)
}

fn client_exit_status(error: &ClientError) -> ExitStatus {
    use flotilla_proto::{ctrl_v1, kv_v1};
    match error.kind() {
        ErrorKind::Invalid | ErrorKind::Admin(ctrl_v1::Code::Invalid) => ExitStatus::Usage,
        ErrorKind::Refused(kv_v1::Code::Invalid | kv_v1::Code::TooLarge) => ExitStatus::Usage,
        ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown | ErrorKind::NotFlotilla => {
            ExitStatus::Unreachable
        }
        ErrorKind::Denied => ExitStatus::Denied,
        _ => ExitStatus::Failure,
    }
}

/// Formats `error` and its causes on one line, skipping any cause that an outer message already includes.
pub(crate) fn format_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let next = cause.to_string();
        if text.is_empty() {
            text = next;
        } else if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context;

    #[test]
    fn exit_code_survives_added_context() {
        let error = Err::<(), _>(usage_error("shard x is not a number")).context("ctl move").unwrap_err();
        assert_eq!(exit_status(&error), ExitStatus::Usage);
        assert_eq!(format_chain(&error), "ctl move: shard x is not a number");
        assert_eq!(exit_status(&anyhow::anyhow!("disk full")), ExitStatus::Failure);
    }
}
