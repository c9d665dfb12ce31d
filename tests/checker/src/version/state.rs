//! Tracks what is known about a key's value during replay, and which values unknown operations can explain.

use crate::byte_string::ByteString;

use super::facts::WriteEffect;
use super::unknown_ops::UnknownOps;

/// The value at the last point at which it was set, deleted or read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BaseValue<'a> {
    Absent,
    Known(&'a [u8]),
    /// The key existed, but its value is not known.
    Unread,
}

/// A key's value: a base value, followed by the appends applied since.
#[derive(Clone, Debug)]
pub(super) struct KeyState<'a> {
    base: BaseValue<'a>,
    appended: Vec<&'a [u8]>,
}

impl<'a> KeyState<'a> {
    /// Returns the state of an absent key.
    pub(super) fn new() -> Self {
        Self { base: BaseValue::Absent, appended: Vec::new() }
    }

    /// Returns the state of a key that exists with an unknown value.
    pub(super) fn present_unread() -> Self {
        Self { base: BaseValue::Unread, appended: Vec::new() }
    }

    /// Returns the state of a key with exactly this value, or of an absent key for `None`.
    pub(super) fn exactly(value: Option<&'a ByteString>) -> Self {
        Self {
            base: value.map_or(BaseValue::Absent, |text| BaseValue::Known(text.bytes())),
            appended: Vec::new(),
        }
    }

    /// Applies a write.
    pub(super) fn apply(&mut self, effect: WriteEffect<'a>) {
        match effect {
            WriteEffect::Set(text) => *self = Self::exactly(Some(text)),
            WriteEffect::Append(text) => self.appended.push(text.bytes()),
            WriteEffect::Remove => *self = Self::new(),
        }
    }

    /// Returns whether the key exists, assuming that no further unknown operation took effect.
    pub(super) fn is_present(&self) -> bool {
        self.base != BaseValue::Absent || !self.appended.is_empty()
    }

    /// Returns whether the value must be `value`, assuming that no further unknown operation took effect.
    pub(super) fn must_equal(&self, value: &ByteString) -> bool {
        self.base != BaseValue::Unread && self.may_equal(value)
    }

    /// Returns whether the value can be `value`, assuming that no further unknown operation took effect.
    pub(super) fn may_equal(&self, value: &ByteString) -> bool {
        if !self.is_present() {
            return false;
        }
        let mut rest = value.bytes();
        for token in self.appended.iter().rev() {
            let Some(before) = rest.strip_suffix(*token) else { return false };
            rest = before;
        }
        match self.base {
            BaseValue::Absent => rest.is_empty(),
            BaseValue::Known(bytes) => rest == bytes,
            BaseValue::Unread => true,
        }
    }

    /// Returns the indexes of unknown operations, called by time `until`, that turn this state into `value`.
    /// Returns `None` if there are no such operations.
    pub(super) fn explain(
        &self,
        value: &ByteString,
        unknown_ops: &UnknownOps<'a>,
        until: u64,
    ) -> Option<Vec<usize>> {
        self.possible_starts(value.bytes(), unknown_ops, until)
            .into_iter()
            .find_map(|start| self.parse(&value.bytes()[start.offset..], start, unknown_ops, until))
            // An empty value differs from an absent key, so some write must have created it.
            .filter(|used| !used.is_empty() || !value.bytes().is_empty())
    }

    /// Returns the offsets in `value` at which appended tokens may start: after the base value, after the
    /// value of an unknown put, or at 0 after an unknown delete.
    fn possible_starts(&self, value: &[u8], unknown_ops: &UnknownOps<'a>, until: u64) -> Vec<ParseStart> {
        let mut starts = Vec::new();
        match self.base {
            BaseValue::Known(bytes) if value.starts_with(bytes) => {
                starts.push(ParseStart { offset: bytes.len(), writer: None, was_reset: false });
            }
            BaseValue::Absent => starts.push(ParseStart { offset: 0, writer: None, was_reset: false }),
            _ => {}
        }
        for (writer, unknown) in unknown_ops.before(until) {
            match unknown.effect {
                WriteEffect::Set(text) if value.starts_with(text.bytes()) => {
                    starts.push(ParseStart {
                        offset: text.bytes().len(),
                        writer: Some(writer),
                        was_reset: true,
                    });
                }
                WriteEffect::Remove => starts.push(ParseStart { offset: 0, writer: None, was_reset: true }),
                _ => {}
            }
        }
        starts
    }

    /// Parses `rest` as the acknowledged appends in order, interleaved with unknown appends, and returns the
    /// unknown operations used. After a reset by an unknown put or delete, leading acknowledged appends may
    /// be missing.
    fn parse(
        &self,
        mut rest: &[u8],
        start: ParseStart,
        unknown_ops: &UnknownOps<'a>,
        until: u64,
    ) -> Option<Vec<usize>> {
        let mut used: Vec<usize> = start.writer.into_iter().collect();
        let mut next = if start.was_reset { None } else { Some(0) };
        while !rest.is_empty() {
            if let Some((at, after)) = self.match_acknowledged_append(next, rest) {
                next = Some(at + 1);
                rest = after;
                continue;
            }
            let token = |effect: WriteEffect<'a>| match effect {
                WriteEffect::Append(text) => Some(text.bytes()),
                _ => None,
            };
            let mut free = unknown_ops.before(until).filter(|(at, _)| !used.contains(at));
            let (at, after) =
                free.find_map(|(at, unknown)| Some((at, rest.strip_prefix(token(unknown.effect)?)?)))?;
            used.push(at);
            rest = after;
        }
        let is_complete =
            next.map_or(start.was_reset || self.appended.is_empty(), |at| at == self.appended.len());
        is_complete.then_some(used)
    }

    /// Strips the acknowledged append with index `next` from the start of `rest`, or any acknowledged append
    /// if `next` is `None`. Returns its index and the remainder.
    fn match_acknowledged_append<'v>(
        &self,
        next: Option<usize>,
        rest: &'v [u8],
    ) -> Option<(usize, &'v [u8])> {
        let try_index = |at: usize| Some((at, rest.strip_prefix(*self.appended.get(at)?)?));
        match next {
            Some(at) => try_index(at),
            None => (0..self.appended.len()).find_map(try_index),
        }
    }
}

/// An offset in a value at which appended tokens may start.
#[derive(Clone, Copy, Debug)]
struct ParseStart {
    offset: usize,
    /// The index of the unknown put that wrote the bytes before `offset`, if any.
    writer: Option<usize>,
    was_reset: bool,
}
