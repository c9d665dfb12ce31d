//! Turns fuzzer input into a sequence of decisions. Each decision consumes one byte or a few, so a small
//! mutation of the input causes a small change in the test.

/// The unconsumed part of a fuzzer input.
pub struct Choices<'a>(&'a [u8]);

impl<'a> Choices<'a> {
    /// Starts reading at the beginning of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the next byte, or `None` at the end of the input.
    pub fn next_byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// Returns the next byte, or 0 at the end of the input.
    pub fn byte(&mut self) -> u8 {
        self.next_byte().unwrap_or(0)
    }

    /// Returns a number in `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        u64::from(self.byte()) % bound.max(1)
    }

    /// Returns an index in `0..bound`.
    pub fn index(&mut self, bound: usize) -> usize {
        usize::from(self.byte()) % bound.max(1)
    }

    /// Returns a boolean.
    pub fn flag(&mut self) -> bool {
        self.byte() % 2 == 1
    }

    /// Reads a length of at most `max`, and returns that many input bytes.
    pub fn slice(&mut self, max: usize) -> &'a [u8] {
        let length = self.index(max + 1).min(self.0.len());
        let (slice, rest) = self.0.split_at(length);
        self.0 = rest;
        slice
    }

    /// Splits `bytes` into frames, each prefixed with its length as a little-endian `u16`.
    pub fn split_frames(bytes: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = bytes;
        std::iter::from_fn(move || {
            let (length, after) = rest.split_first_chunk::<2>()?;
            let length = usize::from(u16::from_le_bytes(*length)).min(after.len());
            let (frame, after) = after.split_at(length);
            rest = after;
            Some(frame)
        })
    }
}
