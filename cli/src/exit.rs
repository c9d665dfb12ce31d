//! How a command ends: the exit code, and the words on stderr.

use std::error::Error;
use std::fmt;

use flotilla_client::{ClientError, ErrorKind};

use crate::output::{self, StdoutError};

/// Exit codes other than 0. Scripts lean on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExitStatus {
    /// The answer is no, or something went wrong.
    Failure = 1,
    /// The command line, a setting or the input makes no sense.
    Usage = 2,
    /// Nobody answered before the deadline.
    Unreachable = 3,
}

/// An error that knows its exit code.
#[derive(Debug)]
pub(crate) struct ExitError {
    code: ExitStatus,
    message: String,
}

impl fmt::Display for ExitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for ExitError {}

/// The answer is no: exit code 1.
pub fn failure(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Failure, message: message.into() }.into()
}

/// The answer is no, and has been given already: exit code 1 without a word.
pub(crate) fn silent_failure() -> anyhow::Error {
    failure("")
}

/// What was asked makes no sense: exit code 2.
pub fn usage_error(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Usage, message: message.into() }.into()
}

/// `command` belongs to `flotilla-lab`: exit code 2.
pub(crate) fn lab_command_error(command: &str) -> anyhow::Error {
    usage_error(format!(
        "this command is in a second program: build it with `make lab`, then run `flotilla-lab {command}`"
    ))
}

/// Nobody answered in time: exit code 3.
pub fn unreachable(message: impl Into<String>) -> anyhow::Error {
    ExitError { code: ExitStatus::Unreachable, message: message.into() }.into()
}

/// Says on stderr what went wrong and gives the exit code. A reader of our stdout that has gone is no error.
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

/// Ends the process without running the exit handlers of the C++ below: a connection that was cut may still hold a
/// database open, and RocksDB's threads must not outlive the statics that they use (the process would die of SIGABRT).
/// What was acknowledged is on disk long before.
pub(crate) fn exit_immediately(code: u8) -> ! {
    // If nobody reads our stdout any more, nothing is lost.
    let _ = std::io::Write::flush(&mut std::io::stdout());
    signal_hook::low_level::exit(code.into())
}

fn exit_status(error: &anyhow::Error) -> ExitStatus {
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
        _ => ExitStatus::Failure,
    }
}

/// The error and its causes in one line, leaving out a cause that the words before it already hold.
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
        let error = Err::<(), _>(usage_error("shard x is no number")).context("ctl move").unwrap_err();
        assert_eq!(exit_status(&error), ExitStatus::Usage);
        assert_eq!(format_chain(&error), "ctl move: shard x is no number");
        assert_eq!(exit_status(&anyhow::anyhow!("disk full")), ExitStatus::Failure);
    }
}
