//! The writes to one key whose outcome is unknown. Each may have taken effect once, or not at all.

use crate::byte_string::ByteString;
use crate::expiry;
use crate::history::Operation;

use super::facts::WriteEffect;

/// A write with an unknown outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnknownOp<'a> {
    pub(super) op: &'a Operation,
    pub(super) effect: WriteEffect<'a>,
    /// Whether the write has been seen to take effect, so that it cannot explain another version.
    pub(super) used: bool,
}

/// The unknown writes to one key.
pub(super) struct UnknownOps<'a> {
    pub(super) all: Vec<UnknownOp<'a>>,
    /// Whether every written value or token identifies a single operation.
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

    /// Returns the unused operations that were called by time `until`, with their indexes.
    pub(super) fn before(&self, until: u64) -> impl Iterator<Item = (usize, &UnknownOp<'a>)> {
        self.all.iter().enumerate().filter(move |(_, unknown)| !unknown.used && unknown.op.called_ns <= until)
    }

    /// Returns whether an unused operation may have taken effect by time `until`.
    pub(super) fn any_before(&self, until: u64) -> bool {
        self.before(until).next().is_some()
    }

    /// Returns whether an unused delete or expiry may have taken effect by time `until`.
    pub(super) fn any_removal_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| unknown.effect == WriteEffect::Remove)
    }

    /// Returns whether the value may have expired by time `until`. Expiry is the only removal that does not
    /// increment the shard's write counter.
    pub(super) fn any_expiry_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| expiry::is_expiry(unknown.op))
    }

    /// Returns whether an unused operation that leaves the key present may have taken effect by time `until`.
    pub(super) fn any_write_before(&self, until: u64) -> bool {
        self.before(until).any(|(_, unknown)| unknown.effect != WriteEffect::Remove)
    }

    /// Returns the index of the only operation, used or not, that can have produced `value` by time `until`.
    /// If there is not exactly one, returns the number of candidates as the error.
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

/// Returns whether values identify their writers: unknown puts have distinct values, none of which ends with
/// the token of an unknown append, and all append tokens are non-empty and prefix-free.
fn are_unambiguous<'a>(
    unknown: &[(&Operation, WriteEffect<'a>)],
    appended: impl Iterator<Item = &'a ByteString>,
) -> bool {
    let mut set = Vec::new();
    let mut tokens = Vec::new();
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
