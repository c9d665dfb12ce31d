//! The operations of unknown outcome on one key: what may have happened besides what was answered.

use crate::byte_string::ByteString;
use crate::expiry;
use crate::history::Operation;

use super::facts::WriteEffect;

/// An operation of unknown outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnknownOp<'a> {
    pub(super) op: &'a Operation,
    pub(super) effect: WriteEffect<'a>,
    /// It has been seen to act, so it cannot act again.
    pub(super) used: bool,
}

/// Those of one key.
pub(super) struct UnknownOps<'a> {
    pub(super) all: Vec<UnknownOp<'a>>,
    /// Whether each written word says who wrote it.
    pub(super) is_unambiguous: bool,
}

impl<'a> UnknownOps<'a> {
    pub(super) fn new(
        unknown: Vec<(&'a Operation, WriteEffect<'a>)>,
        appended: impl Iterator<Item = &'a ByteString>,
    ) -> Self {
        let is_unambiguous = unknown.is_empty() || are_unambiguous(&unknown, appended);
        let all = unknown.into_iter().map(|(op, effect)| UnknownOp { op, effect, used: false }).collect();
        Self { all, is_unambiguous }
    }

    /// Those that may still act, and were called before this moment.
    pub(super) fn before(&self, until: u64) -> impl Iterator<Item = (usize, &UnknownOp<'a>)> {
        self.all.iter().enumerate().filter(move |(_, unknown)| !unknown.used && unknown.op.called_ns <= until)
    }

    /// Whether any may have acted before this moment.
    pub(super) fn any_before(&self, until: u64) -> bool {
        self.before(until).next().is_some()
    }

    /// Whether one that removes the key may have acted before this moment.
    pub(super) fn any_removal_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| unknown.effect == WriteEffect::Remove)
    }

    /// Whether its value may have expired before this moment: the one removal that no version counts.
    pub(super) fn any_expiry_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| expiry::is_expiry(unknown.op))
    }

    /// Whether one that leaves the key there may have acted before this moment.
    pub(super) fn any_write_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| unknown.effect != WriteEffect::Remove)
    }

    /// The only one that can have left this value, used or not; an error counts how many could.
    pub(super) fn writer_of(&self, value: &ByteString, until: u64) -> Result<usize, usize> {
        let could_write = |unknown: &UnknownOp| match unknown.effect {
            WriteEffect::Set(text) => text == value,
            WriteEffect::Append(text) => value.bytes().ends_with(text.bytes()),
            WriteEffect::Remove => false,
        };
        let early = self.all.iter().enumerate().filter(|(_, unknown)| unknown.op.called_ns <= until);
        let found: Vec<usize> = early.filter(|(_, unknown)| could_write(unknown)).map(|(at, _)| at).collect();
        if let [only] = found[..] { Ok(only) } else { Err(found.len()) }
    }
}

/// No written word is there twice, no appended one begins another, and no other one ends like an appended one.
fn are_unambiguous<'a>(
    unknown: &[(&Operation, WriteEffect<'a>)],
    appended: impl Iterator<Item = &'a ByteString>,
) -> bool {
    let (mut set, mut tokens) = (Vec::new(), Vec::new());
    for (_, effect) in unknown {
        match effect {
            WriteEffect::Set(text) => set.push(text.bytes()),
            WriteEffect::Append(text) => tokens.push(text.bytes()),
            WriteEffect::Remove => {}
        }
    }
    if set.iter().any(|value| tokens.iter().any(|token| value.ends_with(token))) {
        return false;
    }
    tokens.extend(appended.map(ByteString::bytes));
    set.sort_unstable();
    tokens.sort_unstable();
    set.windows(2).all(|pair| pair[0] != pair[1])
        && tokens.windows(2).all(|pair| !pair[1].starts_with(pair[0]))
        && tokens.first().is_none_or(|token| !token.is_empty())
}
