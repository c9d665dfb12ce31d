//! [`Id`]: the position of an entry in a stream.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::resp::value::Value;

/// Redis parses no longer text, not even one with leading zeros.
const TEXT_BYTES_MAX: usize = 127;

/// A time in milliseconds in the upper half, and a sequence number in the lower half.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct Id(pub u128);

impl Id {
    pub const MIN: Self = Self(0);
    pub const MAX: Self = Self(u128::MAX);
    pub const ALL: RangeInclusive<Self> = Self::MIN..=Self::MAX;

    pub fn new(ms: u64, sequence: u64) -> Self {
        Self((u128::from(ms) << 64) | u128::from(sequence))
    }

    pub fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns the range of all greater ids.
    pub fn later(self) -> RangeInclusive<Self> {
        self.next().map_or(Self::MAX..=Self::MIN, |next| next..=Self::MAX)
    }

    /// Parses `ms-sequence`, or `ms` alone for the sequence number 0.
    pub fn parse(text: &[u8]) -> Result<Self, Value> {
        Self::parse_with_default(text, 0)
    }

    pub fn parse_all(texts: &[Bytes]) -> Result<Vec<Self>, Value> {
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    fn parse_with_default(text: &[u8], sequence: u64) -> Result<Self, Value> {
        let number = |digits: &str| digits.trim_ascii_start().parse::<u64>().ok();
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX);
        let id = text.and_then(|text| match text.split_once('-') {
            Some((ms, sequence)) => Some(Self::new(number(ms)?, number(sequence)?)),
            None => Some(Self::new(number(text)?, sequence)),
        });
        id.ok_or_else(|| Value::error("ERR Invalid stream ID specified as stream command argument"))
    }

    /// Parses an id, `-` or `+`. A time alone gets the number `sequence`.
    pub fn parse_bound(text: &[u8], sequence: u64) -> Result<Self, Value> {
        match text {
            b"-" => Ok(Self::MIN),
            b"+" => Ok(Self::MAX),
            _ => Self::parse_with_default(text, sequence),
        }
    }

    /// Parses the bounds of a range, of which one that begins with `(` is exclusive.
    pub fn parse_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<Self>, Value> {
        let parse = |text: &[u8], sequence: u64, inwards: i128, name: &str| {
            let Some(excluded) = text.strip_prefix(b"(") else { return Self::parse_bound(text, sequence) };
            let included = Self::parse_with_default(excluded, sequence)?.0.checked_add_signed(inwards);
            included.map(Self).ok_or_else(|| Value::error(format!("ERR invalid {name} ID for the interval")))
        };
        Ok(parse(start, 0, 1, "start")?..=parse(end, u64::MAX, -1, "end")?)
    }

    pub fn text(self) -> Bytes {
        let [mut ms, mut sequence] = [itoa::Buffer::new(); 2];
        [ms.format(self.ms()), "-", sequence.format(self.0 as u64)].concat().into()
    }
}

impl From<Id> for Value {
    fn from(id: Id) -> Self {
        Self::Bulk(id.text())
    }
}
