//! Reads the input of `flotilla import`: lines of a key, a tab and a value, escaped as in [`super::escape`].

use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

use crate::escape::{self, EscapeError};

/// The length of the longest valid line: a fully escaped key and value of maximum size, a tab and a newline.
const LINE_BYTES_MAX: u64 = 4 * (KEY_BYTES_MAX as u64 + VALUE_BYTES_MAX as u64) + 2;
const BUFFER_BYTES: usize = 256 * 1024;

/// A parsed line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// The line number, starting at 1.
    pub number: u64,
    /// The length of the line in the input, in bytes, including its newline.
    pub length: u64,
    /// The unescaped key.
    pub key: Bytes,
    /// The unescaped value.
    pub value: Bytes,
}

/// The reason why a line is malformed.
#[derive(PartialEq, Eq, Debug)]
pub enum LineError {
    /// The line has no tab.
    NoTab,
    /// The line has more than one tab.
    MultipleTabs,
    /// The line starts with the tab.
    EmptyKey,
    /// The named field, `"key"` or `"value"`, has an invalid escape sequence.
    Escape(&'static str, EscapeError),
    /// The named field is too long. The numbers are its length and the limit, in bytes.
    TooLong(&'static str, usize, usize),
    /// The line is too long to hold a valid key and value.
    LineTooLong,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoTab => f.write_str("there is no tab between key and value"),
            Self::MultipleTabs => {
                f.write_str("there is more than one tab; write \\t for a tab inside a key or value")
            }
            Self::EmptyKey => f.write_str("the key is empty; a key must have at least one byte"),
            Self::Escape(part, error) => write!(f, "the {part} has an invalid escape sequence: {error}"),
            Self::TooLong(part, length, limit) => {
                write!(f, "the {part} has {length} bytes, the limit is {limit}")
            }
            Self::LineTooLong => {
                write!(f, "the line exceeds {LINE_BYTES_MAX} bytes, the maximum for an escaped key and value")
            }
        }
    }
}

/// Reads lines one by one.
pub struct LineReader {
    reader: Box<dyn AsyncBufRead + Unpin + Send>,
    number: u64,
    name: String,
}

impl LineReader {
    /// Opens the file at `path`, or stdin if `path` is `-`. Also returns the size of a regular file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or its metadata cannot be read.
    pub async fn open(path: &Path) -> Result<(Self, Option<u64>)> {
        if path == Path::new("-") {
            return Ok((Self::new(tokio::io::stdin(), "standard input"), None));
        }
        let file = tokio::fs::File::open(path).await;
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        let metadata = file.metadata().await.with_context(|| format!("cannot read {}", path.display()))?;
        let size = metadata.is_file().then_some(metadata.len());
        Ok((Self::new(file, &path.display().to_string()), size))
    }

    /// Creates a reader for `source`. `name` identifies the source in error messages.
    pub fn new(source: impl AsyncRead + Unpin + Send + 'static, name: &str) -> Self {
        let reader = Box::new(BufReader::with_capacity(BUFFER_BYTES, source));
        Self { reader, number: 0, name: name.to_owned() }
    }

    /// Returns the name of the source, for error messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of the last line read.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the next line, or `None` at the end of the input.
    ///
    /// # Errors
    /// The outer error is an I/O error. The inner [`LineError`] means that the line is malformed.
    pub async fn next(&mut self) -> Result<Option<Result<Line, LineError>>> {
        let mut bytes = Vec::new();
        let mut bounded = (&mut self.reader).take(LINE_BYTES_MAX + 1);
        let read = bounded.read_until(b'\n', &mut bytes).await;
        let length = read.with_context(|| format!("cannot read {}", self.name))? as u64;
        if length == 0 {
            return Ok(None);
        }
        self.number += 1;
        if length > LINE_BYTES_MAX {
            return Ok(Some(Err(LineError::LineTooLong)));
        }
        let text = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
        let parsed = parse(text);
        Ok(Some(parsed.map(|(key, value)| Line { number: self.number, length, key, value })))
    }
}

fn parse(text: &[u8]) -> Result<(Bytes, Bytes), LineError> {
    let tab = text.iter().position(|&byte| byte == b'\t').ok_or(LineError::NoTab)?;
    let (key, value) = (&text[..tab], &text[tab + 1..]);
    if value.contains(&b'\t') {
        return Err(LineError::MultipleTabs);
    }
    if key.is_empty() {
        return Err(LineError::EmptyKey);
    }
    Ok((parse_field("key", key, KEY_BYTES_MAX)?, parse_field("value", value, VALUE_BYTES_MAX)?))
}

fn parse_field(name: &'static str, text: &[u8], limit: usize) -> Result<Bytes, LineError> {
    let bytes = escape::unescape(text).map_err(|error| LineError::Escape(name, error))?;
    if bytes.len() > limit {
        return Err(LineError::TooLong(name, bytes.len(), limit));
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_key_tab_value_and_rejects_malformed() {
        assert_eq!(parse(b"a\tb"), Ok(("a".into(), "b".into())));
        assert_eq!(parse(b"a\\tb\t"), Ok(("a\tb".into(), "".into())));
        assert_eq!(parse(b"ab"), Err(LineError::NoTab));
        assert_eq!(parse(b""), Err(LineError::NoTab));
        assert_eq!(parse(b"a\tb\tc"), Err(LineError::MultipleTabs));
        assert_eq!(parse(b"\tb"), Err(LineError::EmptyKey));
        assert_eq!(parse(b"a\t\\"), Err(LineError::Escape("value", EscapeError::TrailingBackslash)));
        let long = [&[b'k'; KEY_BYTES_MAX + 1][..], b"\tv"].concat();
        assert_eq!(parse(&long), Err(LineError::TooLong("key", KEY_BYTES_MAX + 1, KEY_BYTES_MAX)));
    }

    #[tokio::test]
    async fn last_line_needs_no_newline() {
        let mut lines = LineReader::new(&b"a\tb\nc\td"[..], "test");
        let mut found = Vec::new();
        while let Some(line) = lines.next().await.unwrap() {
            let line = line.unwrap();
            found.push((line.number, line.length, line.key));
        }
        assert_eq!(found, [(1, 4, "a".into()), (2, 3, "c".into())]);
    }
}
