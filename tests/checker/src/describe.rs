//! Formats operations for violation messages.

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpOutcome, OpReply, Operation};

/// The maximum number of value bytes shown. Most come from the end of the value, where the latest appends
/// are.
const SHOWN_BYTES_MAX: usize = 72;

/// Formats an operation as one line: client, action, outcome, and call and return times.
pub fn operation(op: &Operation) -> String {
    let until = op.returned_ns.map_or_else(|| "?".to_owned(), time);
    format!(
        "client {} {} -> {}  [{} .. {until}]",
        op.client,
        action(&op.action),
        outcome(op),
        time(op.called_ns)
    )
}

/// Formats operations in call order, each on a new, indented line.
pub fn operations<'a>(ops: impl IntoIterator<Item = &'a Operation>) -> String {
    let mut ops: Vec<&Operation> = ops.into_iter().collect();
    ops.sort_by_key(|op| op.called_ns);
    ops.into_iter().map(|op| format!("\n  {}", operation(op))).collect()
}

/// Formats a timestamp as seconds with microsecond precision.
pub fn time(ns: u64) -> String {
    format!("{}.{:06} s", ns / 1_000_000_000, ns / 1000 % 1_000_000)
}

/// Formats a value in quotes, eliding the middle of a long one.
pub fn value(text: &ByteString) -> String {
    let bytes = text.bytes();
    if bytes.len() <= SHOWN_BYTES_MAX {
        return format!("{text:?}");
    }
    let head = &bytes[..SHOWN_BYTES_MAX / 3];
    let tail = &bytes[bytes.len() - 2 * SHOWN_BYTES_MAX / 3..];
    format!("\"{}...{}\" ({} bytes)", head.escape_ascii(), tail.escape_ascii(), bytes.len())
}

/// Formats a value like [`value`], or `None` as `nothing`.
pub fn optional_value(text: Option<&ByteString>) -> String {
    text.map_or_else(|| "nothing".to_owned(), value)
}

fn action(action: &Action) -> String {
    match action {
        Action::Get => "get".to_owned(),
        Action::Put { value: new } => format!("put {}", value(new)),
        Action::Append { value: suffix } => format!("append {}", value(suffix)),
        Action::Delete => "delete".to_owned(),
        Action::Increment { delta } => format!("increment by {delta}"),
        Action::Expire { ttl_ms } => format!("expire in {ttl_ms} ms"),
        Action::Swap { expected, new } => {
            let new = new.as_ref().map_or_else(|| "nothing (remove)".to_owned(), value);
            format!("swap {} for {new}", self::expected(expected))
        }
    }
}

fn expected(expected: &Expected) -> String {
    match expected {
        Expected::Absent => "nothing".to_owned(),
        Expected::Value(text) => value(text),
        Expected::Version(version) => format!("version {version}"),
    }
}

fn outcome(op: &Operation) -> String {
    match &op.outcome {
        OpOutcome::Ok(reply) => describe_reply(&op.action, reply),
        OpOutcome::Fail { reason } => format!("failed ({reason})"),
        OpOutcome::Unknown { reason } => format!("outcome unknown ({reason})"),
    }
}

fn describe_reply(action: &Action, reply: &OpReply) -> String {
    let message = match action {
        Action::Get | Action::Increment { .. } => optional_value(reply.value.as_ref()),
        Action::Delete | Action::Expire { .. } if !reply.done => "not found".to_owned(),
        Action::Swap { .. } if !reply.done => "condition not met".to_owned(),
        _ => "done".to_owned(),
    };
    let version = reply.version.map(|version| format!(", version {version}")).unwrap_or_default();
    let config = reply.config.map(|config| format!(", config {config}")).unwrap_or_default();
    let gid = reply.gid.map(|gid| format!(", group {gid}")).unwrap_or_default();
    format!("{message}{version}{config}{gid}")
}
