//! Error replies. Each means that the command was not carried out, because clients understand it so.

use flotilla_gateway::{Error, Reason};
use flotilla_types::keys::DATABASES;

use super::parser::parse_integer;
use super::value::Value;

/// How much of an unknown command, and of its arguments, the error quotes.
pub(crate) const QUOTED_BYTES_MAX: usize = 128;
/// Precedes the cause in the reply to an `EXEC` that has failed as a whole.
pub(crate) const DISCARDED: &str = "EXECABORT Transaction discarded because of: ";

/// A write may have been applied although it failed. The protocol cannot say so, and the connection is closed
/// instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutcomeUnknown;

/// Returns the reply to an error that had no effect, with the code on which Redis clients act.
pub(crate) fn reply(error: impl Into<Error>) -> Value {
    let Error { reason, message, .. } = error.into();
    let code = match reason {
        Reason::Unauthenticated => "NOAUTH",
        Reason::PermissionDenied => "NOPERM",
        Reason::DiskFull => "OOM",
        Reason::ReadOnly => "READONLY",
        Reason::Overloaded => "TRYAGAIN",
        Reason::NotInitialized | Reason::ShuttingDown | Reason::Unavailable | Reason::Fenced => "CLUSTERDOWN",
        _ => "ERR",
    };
    // A Redis client cannot choose the node's timeout.
    let message = message.strip_suffix(", or increase the timeout").unwrap_or(&message);
    Value::error(format!("{code} {message}"))
}

/// Returns the reply to the error of a write.
///
/// # Errors
/// Fails if the write may have been applied.
pub(crate) fn outcome(error: Error) -> Result<Value, OutcomeUnknown> {
    if error.is_outcome_unknown() { Err(OutcomeUnknown) } else { Ok(reply(error)) }
}

/// Returns whether `reply` says that a request failed because a group was unavailable, busy, frozen or full.
pub(crate) fn is_transient(reply: &Value) -> bool {
    let Value::Error(text) = reply else { return false };
    let cause = text.strip_prefix(DISCARDED.as_bytes()).unwrap_or(text);
    ["CLUSTERDOWN ", "TRYAGAIN ", "READONLY ", "OOM "].iter().any(|code| cause.starts_with(code.as_bytes()))
}

/// Returns the reply to an unknown or contradictory option.
pub(crate) fn syntax() -> Value {
    Value::error("ERR syntax error")
}

/// Returns the reply to a command on a key of another type.
pub(crate) fn wrong_type() -> Value {
    Value::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

/// Parses the index of a database.
///
/// # Errors
/// Returns the error reply if there is no such database.
pub(crate) fn database(text: &[u8]) -> Result<u8, Value> {
    let index = i32::try_from(integer(text)?).map_err(|_| {
        Value::error(format!("ERR value is out of range, value must between {} and {}", i32::MIN, i32::MAX))
    })?;
    let index = u8::try_from(index).ok().filter(|index| *index < DATABASES);
    index.ok_or_else(|| Value::error("ERR DB index is out of range"))
}

/// Returns the reply to an argument or a value that is not a signed 64-bit integer.
pub(crate) fn not_an_integer() -> Value {
    Value::error("ERR value is not an integer or out of range")
}

/// Returns the reply to the command `name` with too few or too many arguments.
pub(crate) fn arity(name: &str) -> Value {
    Value::error(format!("ERR wrong number of arguments for '{name}' command"))
}

/// Parses a signed 64-bit integer.
///
/// # Errors
/// Returns [`not_an_integer`] for anything else.
pub(crate) fn integer(text: &[u8]) -> Result<i64, Value> {
    parse_integer(text).ok_or_else(not_an_integer)
}

/// Returns the start of `text` for an error message. Like Redis, it stops at a zero byte.
pub(crate) fn quote(text: &[u8], bytes_max: usize) -> String {
    let start: Vec<u8> = text.iter().copied().take(bytes_max).take_while(|byte| *byte != 0).collect();
    String::from_utf8_lossy(&start).into_owned()
}
