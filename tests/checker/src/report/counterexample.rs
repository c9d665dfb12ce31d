//! Counterexamples: the operations on a key with a violation, with the offending one highlighted.
//!
//! Checkers stamp a violation with the offending operation's return time, or its call time if it never
//! returned, so that timestamp identifies the operation. If no operation matches, the page draws a line at
//! the timestamp instead.

use serde::Serialize;

use super::escaping::truncate;
use super::time::{ms, timestamp};
use crate::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation};
use crate::sorted_history::SortedHistory;

/// The maximum number of keys that get a counterexample.
const KEYS_MAX: usize = 4;
/// The maximum number of operations drawn per key, centred on the offending one.
const OPERATIONS_MAX: usize = 240;
/// The characters kept from the start and the end of a long value. The end shows the latest appends.
const VALUE_HEAD_CHARS: usize = 14;
const VALUE_TAIL_CHARS: usize = 34;
/// The shortest run of one character that is treated as padding.
const PADDING_MIN: usize = 5;
const REASON_CHARS_MAX: usize = 400;

/// The violations on one key, and the operations around them.
#[derive(Serialize)]
pub(super) struct Counterexample {
    key: String,
    shard: Option<u32>,
    findings: Vec<Finding>,
    operations: Vec<OperationBar>,
    /// The number of operations omitted before and after `operations`.
    before: usize,
    after: usize,
}

#[derive(Serialize)]
struct Finding {
    at: f64,
    check: String,
    reason: String,
}

/// An operation, drawn as a bar. Times are in milliseconds.
#[derive(Serialize)]
struct OperationBar {
    client: u64,
    called: f64,
    /// `None` if the outcome is unknown.
    returned: Option<f64>,
    /// `read`, `write`, `fail` or `unknown`.
    class: &'static str,
    /// The short text above the bar.
    label: String,
    /// The full text for the tooltip and the table.
    description: String,
    /// Whether a checker flagged this operation.
    impossible: bool,
}

/// Returns the counterexamples for the first keys with violations.
pub(super) fn counterexamples(history: &SortedHistory<'_>) -> Vec<Counterexample> {
    let mut keys: Vec<&ByteString> = Vec::new();
    for key in history.violations.iter().filter_map(|violation| violation.key.as_ref()) {
        if !keys.contains(&key) && keys.len() < KEYS_MAX {
            keys.push(key);
        }
    }
    keys.into_iter().map(|key| counterexample(history, key)).collect()
}

fn counterexample(history: &SortedHistory<'_>, key: &ByteString) -> Counterexample {
    let violations = history.violations.iter().filter(|violation| violation.key.as_ref() == Some(key));
    let timestamps: Vec<u64> = violations.clone().map(|violation| violation.at_ns).collect();
    let operations: Vec<_> = history.operations.iter().filter(|operation| operation.key == *key).collect();
    let marked = |operation: &Operation| timestamps.contains(&end_ns(operation));
    let first = timestamps.first().copied().unwrap_or_default();
    let middle = operations
        .iter()
        .position(|operation| marked(operation))
        .unwrap_or_else(|| operations.partition_point(|operation| operation.called_ns < first));
    let last_start = operations.len().saturating_sub(OPERATIONS_MAX);
    let from = middle.saturating_sub(OPERATIONS_MAX / 2).min(last_start);
    let to = (from + OPERATIONS_MAX).min(operations.len());
    let found =
        violations.map(|v| Finding { at: ms(v.at_ns), check: v.check.clone(), reason: headline(&v.message) });
    Counterexample {
        key: key.to_string(),
        shard: history.shards.is_some().then(|| history.shard_of(key)),
        findings: found.collect(),
        operations: operations[from..to].iter().map(|operation| bar(operation, marked(operation))).collect(),
        before: from,
        after: operations.len() - to,
    }
}

/// Returns the first line of a violation message. The remaining lines list operations, which are drawn as
/// bars.
fn headline(message: &str) -> String {
    truncate(message.lines().next().unwrap_or_default().trim_end_matches(':'), REASON_CHARS_MAX)
}

fn end_ns(operation: &Operation) -> u64 {
    operation.returned_ns.unwrap_or(operation.called_ns)
}

fn bar(operation: &Operation, impossible: bool) -> OperationBar {
    let class = match (&operation.outcome, &operation.action) {
        (OpOutcome::Fail { .. }, _) => "fail",
        (OpOutcome::Unknown { .. }, _) => "unknown",
        (OpOutcome::Ok(_), Action::Get) => "read",
        (OpOutcome::Ok(_), _) => "write",
    };
    OperationBar {
        client: operation.client,
        called: ms(operation.called_ns),
        returned: operation.returned_ns.map(ms),
        class,
        label: label(operation),
        description: describe_op(operation),
        impossible,
    }
}

/// Returns a compact description of the request and its result.
fn label(operation: &Operation) -> String {
    let reply = match &operation.outcome {
        OpOutcome::Ok(reply) => reply,
        OpOutcome::Fail { .. } => return format!("{} ✗", describe_action(&operation.action)),
        OpOutcome::Unknown { .. } => return format!("{} ?", describe_action(&operation.action)),
    };
    let version = reply.version.map(|version| format!(" @{version}")).unwrap_or_default();
    match &operation.action {
        Action::Get => format!("get → {}{version}", quoted_or_nothing(reply.value.as_ref())),
        action @ Action::Increment { .. } => {
            format!("{} → {}{version}", describe_action(action), quoted_or_nothing(reply.value.as_ref()))
        }
        Action::Delete | Action::Swap { .. } | Action::Expire { .. } if !reply.done => {
            format!("{} → no{version}", describe_action(&operation.action))
        }
        action => format!("{}{version}", describe_action(action)),
    }
}

fn describe_action(action: &Action) -> String {
    match action {
        Action::Get => "get".to_owned(),
        Action::Put { value } => format!("put {}", quoted(value)),
        Action::Append { value } => format!("append {}", quoted(value)),
        Action::Delete => "delete".to_owned(),
        Action::Increment { delta } => format!("increment by {delta}"),
        Action::Expire { ttl_ms } => format!("expire in {ttl_ms} ms"),
        Action::Swap { expected, new } => {
            let expected = match expected {
                Expected::Absent => "nothing".to_owned(),
                Expected::Value(value) => quoted(value),
                Expected::Version(version) => format!("@{version}"),
            };
            format!("swap {expected} for {}", quoted_or_nothing(new.as_ref()))
        }
    }
}

/// Returns a full description: client, request, timing and reply.
fn describe_op(operation: &Operation) -> String {
    let action = describe_action(&operation.action);
    let called = timestamp(operation.called_ns);
    let prefix = format!("client {}: {action}, called at {called}", operation.client);
    let ended = operation.returned_ns.map_or_else(|| "never".to_owned(), timestamp);
    match &operation.outcome {
        OpOutcome::Ok(reply) => format!("{prefix}, returned {ended}: {}", describe_reply(operation, reply)),
        OpOutcome::Fail { reason } => {
            format!("{prefix}, failed ({ended}): {}", truncate(reason, REASON_CHARS_MAX))
        }
        OpOutcome::Unknown { reason } => {
            format!("{prefix}, outcome unknown: {}", truncate(reason, REASON_CHARS_MAX))
        }
    }
}

fn describe_reply(operation: &Operation, reply: &OpReply) -> String {
    let result = match &operation.action {
        Action::Get => quoted_or_nothing(reply.value.as_ref()),
        _ if reply.done => "done".to_owned(),
        _ => "not done".to_owned(),
    };
    let more = [("version", reply.version), ("config", reply.config), ("group", reply.gid)];
    let more = more.iter().filter_map(|(name, number)| Some(format!(", {name} {}", (*number)?)));
    result + &more.collect::<String>()
}

fn quoted_or_nothing(value: Option<&ByteString>) -> String {
    value.map_or_else(|| "nothing".to_owned(), quoted)
}

/// Quotes a value. Folds padding, and elides the middle if the value is still too long.
fn quoted(value: &ByteString) -> String {
    let folded = fold_padding(&value.to_string());
    let length = folded.chars().count();
    if length <= VALUE_HEAD_CHARS + VALUE_TAIL_CHARS {
        return format!("“{folded}”");
    }
    let head: String = folded.chars().take(VALUE_HEAD_CHARS).collect();
    let tail: String = folded.chars().skip(length - VALUE_TAIL_CHARS).collect();
    format!("“{head}…{tail}”")
}

/// Replaces each long run of one character, which workloads use as padding, with `…`.
fn fold_padding(text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let after = rest.trim_start_matches(first);
        let run = &rest[..rest.len() - after.len()];
        kept.push_str(if run.chars().count() >= PADDING_MIN { "…" } else { run });
        rest = after;
    }
    kept
}
