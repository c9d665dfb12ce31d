//! Parses a history file line by line.

use std::io::{self, BufRead, Read};

use crate::history::HistoryLine;

/// The maximum line length. It bounds memory use on input that is not a history.
pub const LINE_BYTES_MAX: u64 = 32 << 20;

/// An error while reading a history.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file could not be read.
    #[error("line {line}: {source}")]
    Io {
        /// The line number, starting at 1.
        line: u64,
        /// The I/O error.
        source: io::Error,
    },
    /// A line exceeds [`LINE_BYTES_MAX`].
    #[error("line {line} is longer than {LINE_BYTES_MAX} bytes: not a history file")]
    TooLong {
        /// The line number, starting at 1.
        line: u64,
    },
    /// A line is not valid JSON or does not match the history format.
    #[error("line {line} is not a valid history line: {source}")]
    Malformed {
        /// The line number, starting at 1.
        line: u64,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The last line is incomplete, typically because the writer was killed.
    #[error("line {line} is truncated: the history is incomplete")]
    Truncated {
        /// The line number, starting at 1.
        line: u64,
    },
}

/// Returns an iterator over the parsed lines. It skips blank lines and ends after the first error.
pub fn lines(input: impl BufRead) -> impl Iterator<Item = Result<HistoryLine, ReadError>> {
    Lines { input, line: 0, done: false }
}

struct Lines<R> {
    input: R,
    line: u64,
    done: bool,
}

impl<R: BufRead> Lines<R> {
    fn read(&mut self) -> Result<Option<HistoryLine>, ReadError> {
        let mut bytes = Vec::new();
        loop {
            bytes.clear();
            self.line += 1;
            let line = self.line;
            let mut limited = self.input.by_ref().take(LINE_BYTES_MAX + 1);
            let read =
                limited.read_until(b'\n', &mut bytes).map_err(|source| ReadError::Io { line, source })?;
            if read as u64 > LINE_BYTES_MAX {
                return Err(ReadError::TooLong { line });
            }
            if read == 0 {
                return Ok(None);
            }
            if !bytes.trim_ascii().is_empty() {
                return parse(line, &bytes).map(Some);
            }
        }
    }
}

/// Parses one line. A bare operation without the `line` tag is accepted too, so a file may list only
/// operations.
fn parse(line: u64, bytes: &[u8]) -> Result<HistoryLine, ReadError> {
    let parsed = serde_json::from_slice(bytes);
    let parsed =
        parsed.or_else(|error| serde_json::from_slice(bytes).map(HistoryLine::Op).map_err(|_| error));
    parsed.map_err(|source| match source.is_eof() && !bytes.ends_with(b"\n") {
        true => ReadError::Truncated { line },
        false => ReadError::Malformed { line, source },
    })
}

impl<R: BufRead> Iterator for Lines<R> {
    type Item = Result<HistoryLine, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let next = self.read().transpose();
        self.done = !matches!(next, Some(Ok(_)));
        next
    }
}
