//! Splits the bytes of a connection into requests.
//!
//! A request is a command's name and its arguments, in one of two forms:
//!
//! ```text
//!   *2\r\n$3\r\nGET\r\n$1\r\nk\r\n      an array of strings, which client libraries send
//!   GET "a key"\r\n                     an inline command, which people type
//! ```
//!
//! The [`Parser`] consumes all input that it is given and keeps an incomplete request itself. Its work is
//! therefore linear however the input is split. It allocates for the bytes that have arrived, not for the
//! lengths that the client has announced. Each argument has its own allocation, so keeping one does not keep
//! the input around it.

use std::mem::{replace, take};

use bytes::Bytes;

/// The default limit on the size of a request. Each argument counts as its length plus 32 bytes.
pub const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The memory that an argument takes besides its bytes.
const ARGUMENT_OVERHEAD_BYTES: usize = 32;
/// Redis's limit on an inline command, and on the line that holds a length.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// The lengths above which Redis calls an array or a string invalid.
const ARRAY_LENGTH_MAX: usize = i32::MAX as usize;
const STRING_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Redis's limits before authentication.
const UNAUTHENTICATED_ARRAY_LENGTH_MAX: usize = 10;
const UNAUTHENTICATED_STRING_BYTES_MAX: usize = 16 * 1024;
/// The number of arguments for which memory is allocated before they arrive.
const PREALLOCATED_ARGUMENTS_MAX: usize = 16;

/// Input that is not a request. The connection must be closed, because the next request cannot be found.
///
/// The messages are those of Redis, where it has one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolError {
    /// An inline command exceeds 64 KiB.
    #[error("too big inline request")]
    InlineTooLong,
    /// An inline command has an unclosed quote, or a closing quote that no space follows.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The line with the length of an array exceeds 64 KiB.
    #[error("too big mbulk count string")]
    ArrayLengthTooLong,
    /// The length of an array is not a valid number.
    #[error("invalid multibulk length")]
    InvalidArrayLength,
    /// An array has more than 10 elements before authentication.
    #[error("unauthenticated multibulk length")]
    UnauthenticatedArrayLength,
    /// An element of an array is not a string.
    #[error("expected '$', got '{}'", char::from(*.0))]
    NotAString(u8),
    /// The line with the length of a string exceeds 64 KiB.
    #[error("too big bulk count string")]
    StringLengthTooLong,
    /// The length of a string is not a valid number.
    #[error("invalid bulk length")]
    InvalidStringLength,
    /// A string exceeds 16 KiB before authentication.
    #[error("unauthenticated bulk length")]
    UnauthenticatedStringLength,
    /// A string does not end where its length says.
    #[error("invalid CRLF in request")]
    UnterminatedString,
    /// The request exceeds the parser's limit, which is this many bytes.
    #[error("the command exceeds the limit of {} MiB: send fewer or smaller arguments", .0 >> 20)]
    RequestTooLarge(usize),
    /// The command is `POST` or `Host:`. A web page can make a browser send an HTTP request to this port, and
    /// the lines of its body would be run as inline commands.
    #[error("this is an HTTP request, but this port serves the Redis protocol")]
    Http,
}

/// Who sent the input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// A client that has yet to authenticate, to which tighter limits apply.
    Anonymous,
    /// A client that has authenticated, or does not need to.
    Authenticated,
}

/// What the next bytes must be.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// The first line of a request.
    Request,
    /// The line with the length of the next argument.
    Length,
    /// An argument of this length, and the line break after it.
    Argument(usize),
}

/// The parser of one connection. It holds no memory between requests.
#[derive(Debug)]
pub struct Parser {
    bytes_max: usize,
    expected: Expected,
    /// The part of the expected line or argument that has arrived.
    partial: Vec<u8>,
    arguments: Vec<Bytes>,
    arguments_missing: usize,
    /// The [`request_bytes`] of `arguments`.
    arguments_bytes: usize,
}

impl Default for Parser {
    fn default() -> Self {
        Self::new(REQUEST_BYTES_MAX)
    }
}

impl Parser {
    /// Returns a parser that accepts requests whose [`request_bytes`] are at most `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            expected: Expected::Request,
            partial: Vec::new(),
            arguments: Vec::new(),
            arguments_missing: 0,
            arguments_bytes: 0,
        }
    }

    /// Returns the name of the incomplete request's command, if that has arrived.
    pub(crate) fn command_name(&self) -> Option<&Bytes> {
        self.arguments.first()
    }

    /// Consumes `input` up to the end of the next request, and returns that request, which is never empty.
    /// Returns `None` if all of `input` has been consumed without completing one.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds a limit. The parser must not be used afterwards.
    pub fn parse(&mut self, input: &mut &[u8], sender: Sender) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        while !input.is_empty() {
            match self.expected {
                Expected::Request | Expected::Length => self.read_line(input, sender)?,
                Expected::Argument(length) => self.read_argument(input, length)?,
            }
            if let (0, Some(name)) = (self.arguments_missing, self.arguments.first()) {
                if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
                    return Err(ProtocolError::Http);
                }
                return Ok(Some(replace(self, Self::new(self.bytes_max)).arguments));
            }
        }
        Ok(None)
    }

    /// Returns the memory that the incomplete request will take once its current argument has arrived, in
    /// bytes.
    pub fn announced_bytes(&self) -> usize {
        match self.expected {
            Expected::Argument(length) => self.arguments_bytes + length,
            Expected::Request | Expected::Length => self.arguments_bytes + self.partial.len(),
        }
    }

    fn read_line(&mut self, input: &mut &[u8], sender: Sender) -> Result<(), ProtocolError> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let (line, rest) = input.split_at(end.unwrap_or(input.len()));
        *input = rest.get(1..).unwrap_or_default();
        if self.partial.len() + line.len() > LINE_BYTES_MAX {
            return Err(match (self.expected, self.partial.first().or(line.first())) {
                (Expected::Request, Some(b'*')) => ProtocolError::ArrayLengthTooLong,
                (Expected::Request, _) => ProtocolError::InlineTooLong,
                _ => ProtocolError::StringLengthTooLong,
            });
        }
        if end.is_some() && self.partial.is_empty() {
            return self.on_line(line, sender);
        }
        self.partial.extend_from_slice(line);
        if end.is_none() {
            return Ok(());
        }
        let line = take(&mut self.partial);
        self.on_line(&line, sender)
    }

    /// Handles a complete line, which lacks its final `\n`.
    fn on_line(&mut self, line: &[u8], sender: Sender) -> Result<(), ProtocolError> {
        let number = |digits: &[u8]| digits.strip_suffix(b"\r").and_then(parse_integer);
        match (self.expected, line) {
            (Expected::Request, [b'*', digits @ ..]) => {
                // Redis ignores an array with a negative length, as it does an empty one.
                let length = number(digits).and_then(|length| usize::try_from(length.max(0)).ok());
                let length = length.filter(|length| *length <= ARRAY_LENGTH_MAX);
                let length = length.ok_or(ProtocolError::InvalidArrayLength)?;
                if length > UNAUTHENTICATED_ARRAY_LENGTH_MAX && sender == Sender::Anonymous {
                    return Err(ProtocolError::UnauthenticatedArrayLength);
                }
                if length > 0 {
                    self.arguments.reserve_exact(length.min(PREALLOCATED_ARGUMENTS_MAX));
                    self.arguments_missing = length;
                    self.expected = Expected::Length;
                }
            }
            (Expected::Request, _) => self.arguments = split_inline(line)?,
            (_, [b'$', digits @ ..]) => {
                let length = number(digits).and_then(|length| usize::try_from(length).ok());
                let length = length.filter(|length| *length <= STRING_BYTES_MAX);
                let length = length.ok_or(ProtocolError::InvalidStringLength)?;
                if length > UNAUTHENTICATED_STRING_BYTES_MAX && sender == Sender::Anonymous {
                    return Err(ProtocolError::UnauthenticatedStringLength);
                }
                if self.arguments_bytes + length + ARGUMENT_OVERHEAD_BYTES > self.bytes_max {
                    return Err(ProtocolError::RequestTooLarge(self.bytes_max));
                }
                self.expected = Expected::Argument(length);
            }
            _ => return Err(ProtocolError::NotAString(line.first().copied().unwrap_or(b'\n'))),
        }
        Ok(())
    }

    fn read_argument(&mut self, input: &mut &[u8], length: usize) -> Result<(), ProtocolError> {
        let missing = length + 2 - self.partial.len();
        let (bytes, rest) = input.split_at(missing.min(input.len()));
        *input = rest;
        let argument = if bytes.len() == length + 2 {
            Bytes::copy_from_slice(bytes.strip_suffix(b"\r\n").ok_or(ProtocolError::UnterminatedString)?)
        } else {
            if self.partial.capacity() - self.partial.len() < bytes.len() {
                // The buffer doubles, but not beyond the argument's length.
                self.partial.reserve_exact(self.partial.len().max(bytes.len()).min(missing));
            }
            self.partial.extend_from_slice(bytes);
            if bytes.len() < missing {
                return Ok(());
            }
            if !self.partial.ends_with(b"\r\n") {
                return Err(ProtocolError::UnterminatedString);
            }
            self.partial.truncate(length);
            take(&mut self.partial).into()
        };
        self.arguments.push(argument);
        self.arguments_bytes += length + ARGUMENT_OVERHEAD_BYTES;
        self.arguments_missing -= 1;
        self.expected = Expected::Length;
        Ok(())
    }
}

/// Returns the memory that a request takes, in bytes.
pub fn request_bytes(request: &[Bytes]) -> usize {
    request.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum()
}

/// Parses an integer as strictly as Redis does: without spaces, a plus sign, leading zeros or `-0`.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Returns whether C's `isspace` is true for `byte`.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Splits an inline command into its words.
fn split_inline(mut line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let mut words = Vec::new();
    while let Some(start) = line.iter().position(|byte| !is_space(*byte)) {
        line = &line[start..];
        let end = line.iter().position(|byte| b" \t\r\"'".contains(byte)).unwrap_or(line.len());
        let mut word = line[..end].to_vec();
        line = match &line[end..] {
            [quote @ (b'"' | b'\''), quoted @ ..] => unquote(*quote, quoted, &mut word)?,
            rest => rest,
        };
        words.push(word.into());
    }
    Ok(words)
}

/// Appends `text` up to the closing `quote` to `word`, and returns what follows that quote. Double quotes
/// allow C's escapes, and single quotes only `\'`.
fn unquote<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map_or(0, |value| value as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (b'"', [b'\\', b'x', high, low, rest @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (hex(high) * 16 + hex(low), rest)
            }
            (b'"', [b'\\', b'n', rest @ ..]) => (b'\n', rest),
            (b'"', [b'\\', b'r', rest @ ..]) => (b'\r', rest),
            (b'"', [b'\\', b't', rest @ ..]) => (b'\t', rest),
            (b'"', [b'\\', b'b', rest @ ..]) => (0x08, rest),
            (b'"', [b'\\', b'a', rest @ ..]) => (0x07, rest),
            (b'"', [b'\\', byte, rest @ ..]) | (_, [b'\\', byte @ b'\'', rest @ ..]) => (*byte, rest),
            (_, [byte, rest @ ..]) if *byte != quote => (*byte, rest),
            (_, [_, rest @ ..]) if rest.first().is_none_or(|next| is_space(*next)) => return Ok(rest),
            _ => return Err(ProtocolError::UnbalancedQuotes),
        };
        word.push(byte);
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the requests in `input` with `|` between their arguments, followed by the error if there is
    /// one. The result must not depend on how the input is split.
    fn parse(input: &str, sender: Sender) -> Vec<String> {
        let [whole, bytewise, uneven] = [usize::MAX, 1, 5].map(|chunk_bytes| {
            let mut parser = Parser::default();
            let mut results = Vec::new();
            for mut chunk in input.as_bytes().chunks(chunk_bytes) {
                while let Some(result) = parser.parse(&mut chunk, sender).transpose() {
                    match result {
                        Ok(request) => results.push(String::from_utf8(request.join(&b'|')).expect("text")),
                        Err(error) => return [results, vec![error.to_string()]].concat(),
                    }
                }
            }
            results
        });
        assert!(whole == bytewise && whole == uneven, "{whole:?}, {bytewise:?}, {uneven:?}");
        whole
    }

    #[test]
    fn arrays_and_inline_commands_are_parsed_and_empty_ones_skipped() {
        let input = "\r\n*0\r\n*-10\r\n*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\n\r\n$*\r\n  get\t \
                     k \nPING\r\n*1\r\n$4\r\nPI";
        assert_eq!(parse(input, Sender::Authenticated), ["SET||\r\n$*", "get|k", "PING"]);
        let quoted = r#"set a"b c" "\x41\xZ\n\"\\" 'it\'s\n' """#;
        assert_eq!(parse(&format!("{quoted}\r\n"), Sender::Authenticated), ["set|ab c|AxZ\n\"\\|it's\\n|"]);
    }

    #[test]
    fn malformed_input_gets_the_error_of_redis() {
        let long = "1".repeat(LINE_BYTES_MAX + 1);
        let cases = [
            ("*3000000000\r\n", "invalid multibulk length"),
            ("*+1\r\n", "invalid multibulk length"),
            ("*1\r\nfoo\r\n", "expected '$', got 'f'"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$2000000000\r\n", "invalid bulk length"),
            ("*1\r\n$1\r\nab\r\n", "invalid CRLF in request"),
            ("set \"\"\"k\"\"\" v\r\n", "unbalanced quotes in request"),
            ("get 'k\r\n", "unbalanced quotes in request"),
            (&long, "too big inline request"),
            (&format!("*{long}"), "too big mbulk count string"),
            (&format!("*1\r\n${long}"), "too big bulk count string"),
            ("*1\r\n$16777216\r\n", &ProtocolError::RequestTooLarge(REQUEST_BYTES_MAX).to_string()),
            ("POST / HTTP/1.1\r\nflushall\r\n", &ProtocolError::Http.to_string()),
            ("host: example.com\r\nflushall\r\n", &ProtocolError::Http.to_string()),
        ];
        for (input, error) in cases {
            assert_eq!(parse(&format!("PING\r\n{input}"), Sender::Authenticated), ["PING", error]);
        }
    }

    #[test]
    fn limits_are_tighter_before_authentication() {
        assert!(
            parse("*10\r\n$16384\r\n", Sender::Anonymous).is_empty()
                && parse("*11\r\n$16385\r\n", Sender::Authenticated).is_empty()
        );
        assert_eq!(parse("*11\r\n", Sender::Anonymous), ["unauthenticated multibulk length"]);
        assert_eq!(parse("*1\r\n$16385\r\n", Sender::Anonymous), ["unauthenticated bulk length"]);
    }

    #[test]
    fn announced_lengths_allocate_nothing() {
        let mut parser = Parser::default();
        assert_eq!(
            parser.parse(&mut &b"*2000000000\r\n$16000000\r\nab"[..], Sender::Authenticated),
            Ok(None)
        );
        assert!(parser.partial.capacity() < 100 && parser.arguments.capacity() < 100);
    }

    #[test]
    fn integers_have_one_spelling() {
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_integer(b"0"), Some(0));
        for text in ["", "-", "-0", "+1", "01", " 1", "1 ", "1.0", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }
}
