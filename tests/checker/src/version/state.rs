//! The value of a key at some version, as far as it is known, and what can have become of it since.

use crate::byte_string::ByteString;

use super::facts::WriteEffect;
use super::unknown_ops::UnknownOps;

/// What was there when it was last certain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BaseValue<'a> {
    Absent,
    Known(&'a [u8]),
    /// It was there; nobody read it.
    Unread,
}

/// The value: what was certain once, and the acknowledged appends since.
#[derive(Clone, Debug)]
pub(super) struct KeyState<'a> {
    base: BaseValue<'a>,
    appended: Vec<&'a [u8]>,
}

impl<'a> KeyState<'a> {
    /// A key that was never written.
    pub(super) fn new() -> Self {
        Self { base: BaseValue::Absent, appended: Vec::new() }
    }

    /// Something is there that nobody has read.
    pub(super) fn present_unread() -> Self {
        Self { base: BaseValue::Unread, appended: Vec::new() }
    }

    /// Exactly this is there, or nothing.
    pub(super) fn exactly(value: Option<&'a ByteString>) -> Self {
        Self {
            base: value.map_or(BaseValue::Absent, |text| BaseValue::Known(text.bytes())),
            appended: Vec::new(),
        }
    }

    /// The state after a change.
    pub(super) fn apply(&mut self, effect: WriteEffect<'a>) {
        match effect {
            WriteEffect::Set(text) => *self = Self::exactly(Some(text)),
            WriteEffect::Append(text) => self.appended.push(text.bytes()),
            WriteEffect::Remove => *self = Self::new(),
        }
    }

    /// Whether the key is there if nothing of unknown outcome acted.
    pub(super) fn is_present(&self) -> bool {
        self.base != BaseValue::Absent || !self.appended.is_empty()
    }

    /// Whether it is certain to be this value if nothing of unknown outcome acted.
    pub(super) fn must_equal(&self, value: &ByteString) -> bool {
        self.base != BaseValue::Unread && self.may_equal(value)
    }

    /// Whether this is the value if nothing of unknown outcome acted.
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

    /// Which operations of unknown outcome, called before this moment, make this value of it; none: no such are there.
    pub(super) fn explain(
        &self,
        value: &ByteString,
        unknown_ops: &UnknownOps<'a>,
        until: u64,
    ) -> Option<Vec<usize>> {
        self.possible_starts(value.bytes(), unknown_ops, until)
            .into_iter()
            .find_map(|start| self.parse(&value.bytes()[start.offset..], start, unknown_ops, until))
            // An empty value is no missing key: somebody wrote it.
            .filter(|used| !used.is_empty() || !value.bytes().is_empty())
    }

    /// Where the appends may begin: behind the old value, behind one put anew, or at nothing after a removal.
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

    /// Reads the rest as appends: the acknowledged ones in their order, others between them. After a reset, the
    /// acknowledged ones before it are gone.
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

    /// The acknowledged append that the rest begins with, if it is the next one (none yet: whichever it is).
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

/// A place where the appends may begin.
#[derive(Clone, Copy, Debug)]
struct ParseStart {
    offset: usize,
    /// The operation of unknown outcome that put what stands before it.
    writer: Option<usize>,
    was_reset: bool,
}
