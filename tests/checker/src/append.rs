//! The `append` checker: verifies that every append was applied exactly once.
//!
//! Each append adds a unique token to the value, so a read lists the appends in the order they were applied.
//! No search is needed, which makes this checker suitable for hot keys. For each key that is modified only by
//! appends, it checks that:
//!
//! * every value read is a prefix of every longer value read;
//! * the longest value consists of tokens appended to this key, with no duplicate and none from a failed
//!   append;
//! * a read contains every token that was acknowledged or read before the read was called, and no token whose
//!   append was called after the read returned;
//! * if one append was acknowledged before another was called, its token comes first.
//!
//! Limits: keys that a put, delete or swap may have modified are skipped silently and left to the other
//! checkers. Versions are ignored. A key is undecided if no read follows one of its acknowledged appends, or
//! if its tokens are not prefix-free (a terminator such as `;` ensures that they are).

use std::collections::BTreeMap;

use crate::byte_string::ByteString;
use crate::describe;
use crate::history::{Action, OpOutcome, Operation};
use crate::keys::OpsByKey;
use crate::model::{is_relevant, reply_of};
use crate::verdict::Verdict;

/// The name of this checker in verdicts and violations.
pub(crate) const NAME: &str = "append";

/// Checks every key that is modified only by appends.
pub fn check(keys: &OpsByKey<'_>) -> Verdict {
    let mut verdict = Verdict::new(NAME);
    for (key, operations) in keys {
        if !operations.iter().any(|op| is_append(op)) || operations.iter().any(|op| may_reset(op)) {
            continue;
        }
        let Some(tokens) = Tokens::new(operations) else {
            verdict.add_undecided(key, "append tokens are ambiguous: one is a prefix of another");
            continue;
        };
        verdict.keys += 1;
        if let Err((op, message)) = check_key(operations, &tokens) {
            verdict.add_violation(op, message);
            continue;
        }
        let unread = count_unread_appends(operations);
        if unread > 0 {
            verdict.add_undecided(key, format!("{unread} acknowledged appends with no read after them"));
        }
    }
    verdict
}

fn is_append(op: &Operation) -> bool {
    matches!(op.action, Action::Append { .. })
}

/// Returns whether an operation other than an append may have modified the value.
fn may_reset(op: &Operation) -> bool {
    let acted = is_relevant(op) && reply_of(op).is_none_or(|reply| reply.done);
    match &op.action {
        Action::Get | Action::Append { .. } => false,
        Action::Put { .. } => is_relevant(op),
        Action::Delete | Action::Swap { .. } | Action::Increment { .. } | Action::Expire { .. } => acted,
    }
}

/// A violation: the offending operation and a message.
type OpViolation<'a> = (&'a Operation, String);

/// The tokens appended to a key, with their operations, sorted bytewise.
struct Tokens<'a>(Vec<(&'a [u8], &'a Operation)>);

impl<'a> Tokens<'a> {
    /// Returns `None` if a token is empty or is a prefix of another.
    fn new(operations: &[&'a Operation]) -> Option<Self> {
        let token = |op: &&'a Operation| match &op.action {
            Action::Append { value } => Some((value.bytes(), *op)),
            _ => None,
        };
        let mut tokens: Vec<_> = operations.iter().filter_map(token).collect();
        tokens.sort_by_key(|(bytes, _)| *bytes);
        let is_prefix_free = tokens.windows(2).all(|pair| !pair[1].0.starts_with(pair[0].0));
        (is_prefix_free && tokens.first().is_none_or(|(bytes, _)| !bytes.is_empty())).then_some(Self(tokens))
    }

    /// Returns the index of the token that `rest` starts with.
    fn token_at_start(&self, rest: &[u8]) -> Option<usize> {
        // The tokens are prefix-free, so only the greatest token <= `rest` can be a prefix of it.
        let after = self.0.partition_point(|(token, _)| *token <= rest);
        after.checked_sub(1).filter(|at| rest.starts_with(self.0[*at].0))
    }
}

/// A token found in the longest value read.
struct ParsedToken<'a> {
    op: &'a Operation,
    /// The offset in the value just past the token.
    end: usize,
}

fn check_key<'a>(operations: &[&'a Operation], tokens: &Tokens<'a>) -> Result<(), OpViolation<'a>> {
    let mut reads: Vec<(&Operation, &[u8])> = operations.iter().filter_map(|op| read(op)).collect();
    reads.sort_by_key(|(_, value)| value.len());
    for pair in reads.windows(2) {
        if !pair[1].1.starts_with(pair[0].1) {
            return Err((
                pair[1].0,
                format!(
                    "two reads diverge: neither value is a prefix of the other:{}",
                    describe::operations([pair[0].0, pair[1].0])
                ),
            ));
        }
    }
    let Some((longest, value)) = reads.last() else { return Ok(()) };
    let parsed = parse(longest, value, tokens)?;
    check_not_torn(&reads, &parsed)?;
    check_order(&parsed)?;
    check_no_lost_appends(operations, &reads, &parsed)?;
    check_no_future_reads(&reads, &parsed)
}

/// Returns the value of an acknowledged get. A missing key counts as empty, as it does for appends.
fn read<'a>(op: &&'a Operation) -> Option<(&'a Operation, &'a [u8])> {
    let reply = reply_of(op).filter(|_| op.action == Action::Get)?;
    Some((op, reply.value.as_ref().map(ByteString::bytes).unwrap_or_default()))
}

fn parse<'a>(
    read: &'a Operation,
    value: &[u8],
    tokens: &Tokens<'a>,
) -> Result<Vec<ParsedToken<'a>>, OpViolation<'a>> {
    let mut parsed = Vec::new();
    let mut seen = vec![false; tokens.0.len()];
    let mut end = 0;
    while end < value.len() {
        let Some(at) = tokens.token_at_start(&value[end..]) else {
            let rest = ByteString::from(value[end..].to_vec());
            return Err((
                read,
                format!("no append wrote the data at byte {end}: {}", describe::value(&rest)),
            ));
        };
        let (token, op) = tokens.0[at];
        if std::mem::replace(&mut seen[at], true) {
            return Err((read, format!("an append was applied twice:{}", describe::operations([op, read]))));
        }
        if matches!(op.outcome, OpOutcome::Fail { .. }) {
            return Err((
                read,
                format!("a read observed a failed append:{}", describe::operations([op, read])),
            ));
        }
        end += token.len();
        parsed.push(ParsedToken { op, end });
    }
    Ok(parsed)
}

/// Checks that every read ends at a token boundary.
fn check_not_torn<'a>(
    reads: &[(&'a Operation, &[u8])],
    parsed: &[ParsedToken<'a>],
) -> Result<(), OpViolation<'a>> {
    let ends = |len: usize| len == 0 || parsed.binary_search_by_key(&len, |parsed| parsed.end).is_ok();
    match reads.iter().find(|(_, value)| !ends(value.len())) {
        Some((read, _)) => {
            Err((read, format!("a read ends in the middle of a token:{}", describe::operations([*read]))))
        }
        None => Ok(()),
    }
}

/// Checks that no token precedes one whose append was acknowledged before its own append was called.
fn check_order<'a>(parsed: &[ParsedToken<'a>]) -> Result<(), OpViolation<'a>> {
    let mut earliest: Option<&'a Operation> = None;
    for ParsedToken { op, .. } in parsed.iter().rev() {
        if let Some(later) = earliest.filter(|later| acked_at(later) < Some(op.called_ns)) {
            let message =
                format!("appends were applied out of real-time order:{}", describe::operations([later, *op]));
            return Err((op, message));
        }
        if acked_at(op).is_some() && earliest.is_none_or(|other| acked_at(op) < acked_at(other)) {
            earliest = Some(op);
        }
    }
    Ok(())
}

fn acked_at(op: &Operation) -> Option<u64> {
    reply_of(op).and(op.returned_ns)
}

/// Checks that each read contains every token that was acknowledged or read before the read was called.
fn check_no_lost_appends<'a>(
    operations: &[&'a Operation],
    reads: &[(&'a Operation, &[u8])],
    parsed: &[ParsedToken<'a>],
) -> Result<(), OpViolation<'a>> {
    let mut bounds = length_lower_bounds(operations, reads, parsed).into_iter().peekable();
    let mut reads: Vec<_> = reads.to_vec();
    reads.sort_by_key(|(op, _)| op.called_ns);
    let mut furthest: Option<(usize, &Operation)> = None;
    for (read, value) in reads {
        while let Some((_, end, op)) = bounds.next_if(|(returned, ..)| *returned < read.called_ns) {
            if furthest.is_none_or(|(longest, _)| end > longest) {
                furthest = Some((end, op));
            }
        }
        if let Some((_, lost)) = furthest.filter(|(end, _)| *end > value.len()) {
            let message = "a read is missing a token that was acknowledged or read earlier";
            return Err((read, format!("{message}:{}", describe::operations([lost, read]))));
        }
    }
    Ok(())
}

/// Returns `(return time, minimum value length, operation)` for each acknowledged append and read, sorted by
/// return time. The length is `usize::MAX` for an append that no read contains.
fn length_lower_bounds<'a>(
    operations: &[&'a Operation],
    reads: &[(&'a Operation, &[u8])],
    parsed: &[ParsedToken<'a>],
) -> Vec<(u64, usize, &'a Operation)> {
    let ends: BTreeMap<*const Operation, usize> =
        parsed.iter().map(|parsed| (std::ptr::from_ref(parsed.op), parsed.end)).collect();
    let end = |op: &Operation| ends.get(&std::ptr::from_ref(op)).copied().unwrap_or(usize::MAX);
    let appends = operations.iter().filter(|op| is_append(op));
    let acked = appends.filter_map(|op| Some((acked_at(op)?, end(op), *op)));
    let read = reads.iter().filter_map(|(op, value)| Some((op.returned_ns?, value.len(), *op)));
    let mut bounds: Vec<_> = acked.chain(read).collect();
    bounds.sort_by_key(|(returned, ..)| *returned);
    bounds
}

/// Checks that no read contains a token whose append was called after the read returned.
fn check_no_future_reads<'a>(
    reads: &[(&'a Operation, &[u8])],
    parsed: &[ParsedToken<'a>],
) -> Result<(), OpViolation<'a>> {
    let mut latest: Option<&Operation> = None;
    let mut parsed = parsed.iter().peekable();
    // `reads` is sorted by value length.
    for (read, value) in reads {
        while let Some(ParsedToken { op, .. }) = parsed.next_if(|parsed| parsed.end <= value.len()) {
            if latest.is_none_or(|other| op.called_ns > other.called_ns) {
                latest = Some(op);
            }
        }
        if let Some(early) =
            latest.filter(|op| read.returned_ns.is_some_and(|returned| op.called_ns > returned))
        {
            let message =
                format!("an append was read before it was called:{}", describe::operations([early, *read]));
            return Err((read, message));
        }
    }
    Ok(())
}

/// Counts the acknowledged appends that no read follows.
fn count_unread_appends(operations: &[&Operation]) -> usize {
    let last_read = operations.iter().filter_map(read).map(|(op, _)| op.called_ns).max();
    let appends = operations.iter().filter(|op| is_append(op));
    appends
        .filter_map(|op| acked_at(op))
        .filter(|returned| last_read.is_none_or(|read| read <= *returned))
        .count()
}
