//! The file format of `flotilla import` and `flotilla export`.
//!
//! ```text
//! # flotilla export, format 1
//! KEY <tab> VALUE
//! KEY <tab> VALUE <tab> expires_at_ms=1798606942000
//! KEY <tab> db=1 <tab> HSET <tab> FIELD <tab> VALUE
//! # end of flotilla export
//! ```
//!
//! Keys and values are escaped as in [`flotilla_dump::escape`]. The first and last line have no tab, so no
//! key can be mistaken for them, and they show whether an export was cut short. Redis collections, and the
//! keys of databases 1 to 15, are written as the commands that rebuild them.
//!
//! A file from another tool has neither line, and does not say what its backslashes and quotes mean. The
//! reader never guesses: it refuses a line that can be read in two ways, unless the user names the
//! [`Format`].

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_dump::escape::{self, BYTE_ORDER_MARK, EscapeError};
use flotilla_types::keys::{DATABASE_PREFIX_BYTES, DATABASES, RESERVED_MESSAGE, is_reserved};
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

/// The first line of an export.
pub const HEADER: &str = "# flotilla export, format 1";
/// The last line of an export.
pub const TRAILER: &str = "# end of flotilla export";
/// The start of the last line of an export that lacks shards. Their numbers follow.
pub const TRAILER_INCOMPLETE: &str = "# end of INCOMPLETE flotilla export; missing shards: ";
/// The start of the third column. The Unix time in milliseconds follows.
const EXPIRY_LABEL: &str = "expires_at_ms=";
/// The start of the second column of a [`RedisCommand`]. The number of the database follows.
const DATABASE_LABEL: &str = "db=";
/// The commands that a file may hold. Each changes only the key of its line.
const COMMANDS: &str = "DEL,SET,PEXPIREAT,HSET,RPUSH,SADD,ZADD,XADD,XDEL,XTRIM,XSETID,XCLAIM,\
                        XGROUP CREATE,XGROUP CREATECONSUMER";

/// The length of the longest valid line: a fully escaped write of maximum size, and the rest.
const LINE_BYTES_MAX: u64 = 4 * TXN_BYTES_MAX as u64 + 64;
const BUFFER_BYTES: usize = 256 * 1024;

/// How to read lines that `flotilla export` did not write.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Refuse backslashes, quoted fields and a first line of `key` and `value`, because their meaning depends
    /// on the tool. Any other header row is imported as a key
    Auto,
    /// A backslash starts an escape sequence, as in the output of `flotilla scan`; quotes are data
    Escaped,
    /// Backslashes and quotes are data
    Literal,
}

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
    /// When the key expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// The command on the key, in a line that has one instead of a value and an expiry time.
    pub command: Option<RedisCommand>,
}

/// A Redis command that rebuilds a part of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RedisCommand {
    /// The database of the key.
    pub database: u8,
    /// The one or two words before the key.
    pub name: &'static str,
    /// The arguments after the key.
    pub args: Vec<Bytes>,
}

impl RedisCommand {
    /// Returns the total size of the arguments in bytes.
    pub fn bytes(&self) -> usize {
        self.args.iter().map(Bytes::len).sum()
    }

    /// Returns the line for this command on `key`, with its newline.
    pub fn line(&self, key: &[u8]) -> Vec<u8> {
        let mut text = escape::escape(key);
        text.extend(format!("\t{DATABASE_LABEL}{}\t{}", self.database, self.name).bytes());
        for arg in &self.args {
            text.push(b'\t');
            escape::escape_to(&mut text, arg);
        }
        text.push(b'\n');
        text
    }

    /// Parses the columns after the key, or returns `None` if they do not begin like a command.
    fn parse(columns: &str, format: Format) -> Option<Result<Self, LineError>> {
        let mut columns = columns.strip_prefix(DATABASE_LABEL)?.split('\t');
        let database = columns.next()?.parse::<u8>().ok().filter(|database| *database < DATABASES)?;
        let name = columns.next().and_then(|name| COMMANDS.split(',').find(|known| *known == name))?;
        // The arguments of `DEL` would be further keys.
        if name == "DEL" && columns.next().is_some() {
            return None;
        }
        let args = columns.map(|arg| parse_field("value", arg, VALUE_BYTES_MAX, format));
        Some(args.collect::<Result<_, _>>().map(|args| Self { database, name, args }))
    }
}

/// Appends the line for one key to `text`.
pub fn format_line(text: &mut Vec<u8>, key: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
    escape::escape_to(text, key);
    text.push(b'\t');
    escape::escape_to(text, value);
    if let Some(at) = expires_at_ms {
        text.extend(format!("\t{EXPIRY_LABEL}{at}").bytes());
    }
    text.push(b'\n');
}

/// The reason why a line is refused.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum LineError {
    /// The line has no tab.
    #[error("there is no tab between key and value; add one, or delete the line")]
    NoTab,
    /// The line has no tab, but a comma or a semicolon.
    #[error(
        "there is no tab between key and value, and the line looks like CSV; save the file as tab-separated \
         values"
    )]
    Csv,
    /// The line has no tab, and starts like JSON.
    #[error(
        "there is no tab between key and value, and the line looks like JSON; convert it, for example with \
         `jq -r '[.key, .value] | @tsv'`, and pass --format escaped"
    )]
    Json,
    /// The line has a third column that is not an expiry time.
    #[error(
        "there is more than one tab, and a third column can only be expires_at_ms=UNIX_TIME_IN_MS; select \
         two columns with `cut -f 1,2`, or write \\t for a tab and pass --format escaped"
    )]
    ExtraColumn,
    /// The line starts with the tab.
    #[error("the key is empty; a key must have at least one byte")]
    EmptyKey,
    /// Only a node may write the key.
    #[error("{RESERVED_MESSAGE}")]
    ReservedKey,
    /// The file starts with the byte order mark of UTF-16.
    #[error("the file is UTF-16; convert it with `iconv -f UTF-16 -t UTF-8`")]
    Utf16,
    /// The line has a NUL byte or is not UTF-8.
    #[error(
        "the line has a NUL byte or is not UTF-8; decompress the file, convert it with `iconv -t UTF-8 -f \
         ENCODING`, or write such bytes as \\xNN and pass --format escaped"
    )]
    NotText,
    /// The line has a carriage return before its end.
    #[error(
        "there is a carriage return inside the line; if it ends lines, convert the file with `tr '\\r' \
         '\\n'`, and otherwise write \\r and pass --format escaped"
    )]
    CarriageReturn,
    /// The line has a backslash, and the format is [`Format::Auto`].
    #[error(
        "the line has a backslash; pass --format escaped if it starts an escape sequence such as \\n, or \
         --format literal if it is data"
    )]
    Backslash,
    /// A field is enclosed in double quotes, and the format is [`Format::Auto`].
    #[error(
        "a field is enclosed in double quotes; save the file without quoting, or pass --format literal or \
         --format escaped if the quotes are data"
    )]
    Quoted,
    /// The first line names the columns, and the format is [`Format::Auto`].
    #[error(
        "the line looks like a header row; delete it, or pass --format literal or --format escaped if it is \
         data"
    )]
    HeaderRow,
    /// The named field, `"key"` or `"value"`, has an invalid escape sequence.
    #[error("the {0} has an invalid escape sequence: {1}")]
    Escape(&'static str, EscapeError),
    /// The named field is too long. The numbers are its length and the limit, in bytes.
    #[error("the {0} has {1} bytes, the limit is {2}")]
    TooLong(&'static str, usize, usize),
    /// The line is too long to hold a valid key and value.
    #[error("the line exceeds {LINE_BYTES_MAX} bytes, the maximum for an escaped key and value")]
    LineTooLong,
    /// An export ends without its last line.
    #[error(
        "the export was cut short, because the line `{TRAILER}` is missing; export again, or delete any \
         partial last line and add that line to import what there is"
    )]
    Truncated,
}

/// Reads lines one by one. It skips empty lines, and drops a UTF-8 byte order mark and the CR of CRLF.
pub struct LineReader {
    reader: Box<dyn AsyncBufRead + Unpin + Send>,
    number: u64,
    name: String,
    format: Format,
    /// Whether the reader is between the first and the last line of an export.
    is_in_export: bool,
    missing_shards: Option<String>,
}

impl LineReader {
    /// Creates a reader for `source`. `name` identifies the source in error messages.
    pub fn new(source: impl AsyncRead + Unpin + Send + 'static, name: &str, format: Format) -> Self {
        let reader = Box::new(BufReader::with_capacity(BUFFER_BYTES, source));
        Self { reader, number: 0, name: name.to_owned(), format, is_in_export: false, missing_shards: None }
    }

    /// Returns the name of the source, for error messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of the last line read.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the shards that an export read so far says it lacks.
    pub fn missing_shards(&self) -> Option<&str> {
        self.missing_shards.as_deref()
    }

    /// Returns the next line that holds a key, or `None` at the end of the input.
    ///
    /// # Errors
    /// The outer error is an I/O error. The inner [`LineError`] means that the line is refused.
    pub async fn next(&mut self) -> Result<Option<Result<Line, LineError>>> {
        loop {
            let mut bytes = Vec::new();
            let mut bounded = (&mut self.reader).take(LINE_BYTES_MAX + 1);
            let read = bounded.read_until(b'\n', &mut bytes).await;
            if read.with_context(|| format!("cannot read {}", self.name))? == 0 {
                return Ok(std::mem::take(&mut self.is_in_export).then_some(Err(LineError::Truncated)));
            }
            self.number += 1;
            if let Some(line) = self.parse(&bytes).transpose() {
                return Ok(Some(line));
            }
        }
    }

    /// Parses a line with its line ending. Returns `None` if it holds no key.
    fn parse(&mut self, bytes: &[u8]) -> Result<Option<Line>, LineError> {
        let length = bytes.len() as u64;
        if self.number == 1 && matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return Err(LineError::Utf16);
        }
        // Concatenated files have a byte order mark in later lines too.
        let text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        if length > LINE_BYTES_MAX {
            return Err(if looks_like_json(text) { LineError::Json } else { LineError::LineTooLong });
        }
        if text.is_empty() || self.parse_marker(text)? {
            return Ok(None);
        }
        if self.is_in_export && !bytes.ends_with(b"\n") {
            return Err(LineError::Truncated);
        }
        let format = if self.is_in_export { Format::Escaped } else { self.format };
        if format == Format::Auto && self.number == 1 && text.eq_ignore_ascii_case(b"key\tvalue") {
            return Err(LineError::HeaderRow);
        }
        let (key, rest) = split_key(text)?;
        let command = RedisCommand::parse(rest, format).transpose()?;
        let (value, expires_at_ms) = if command.is_some() { ("", None) } else { split_expiry(rest)? };
        let has_prefix = command.as_ref().is_some_and(|command| command.database != 0);
        let key_bytes_max = if has_prefix { KEY_BYTES_MAX - DATABASE_PREFIX_BYTES } else { KEY_BYTES_MAX };
        let key = parse_field("key", key, key_bytes_max, format)?;
        if is_reserved(&key) {
            return Err(LineError::ReservedKey);
        }
        let value = parse_field("value", value, VALUE_BYTES_MAX, format)?;
        Ok(Some(Line { number: self.number, length, key, value, expires_at_ms, command }))
    }

    /// Handles the first or last line of an export, and returns whether `text` is one.
    fn parse_marker(&mut self, text: &[u8]) -> Result<bool, LineError> {
        if text == HEADER.as_bytes() {
            let was_in_export = std::mem::replace(&mut self.is_in_export, true);
            return if was_in_export { Err(LineError::Truncated) } else { Ok(true) };
        }
        match text.strip_prefix(TRAILER_INCOMPLETE.as_bytes()).filter(|shards| !shards.contains(&b'\t')) {
            Some(shards) => self.missing_shards = Some(shards.escape_ascii().to_string()),
            None if text == TRAILER.as_bytes() => {}
            None => return Ok(false),
        }
        self.is_in_export = false;
        Ok(true)
    }
}

fn looks_like_json(text: &[u8]) -> bool {
    matches!(text.trim_ascii_start(), [b'{' | b'[', ..]) && !text.contains(&b'\t')
}

/// Splits a line into the key and the other columns.
fn split_key(text: &[u8]) -> Result<(&str, &str), LineError> {
    let line =
        std::str::from_utf8(text).ok().filter(|line| !line.contains('\0')).ok_or(LineError::NotText)?;
    if line.contains('\r') {
        return Err(LineError::CarriageReturn);
    }
    match line.split_once('\t') {
        None if looks_like_json(text) => Err(LineError::Json),
        None if line.contains([',', ';']) && !line.starts_with('#') => Err(LineError::Csv),
        None => Err(LineError::NoTab),
        Some(("", _)) => Err(LineError::EmptyKey),
        Some(parts) => Ok(parts),
    }
}

/// Splits the columns after the key into the value and the expiry time.
fn split_expiry(columns: &str) -> Result<(&str, Option<u64>), LineError> {
    let Some((value, third)) = columns.split_once('\t') else { return Ok((columns, None)) };
    let at = third.strip_prefix(EXPIRY_LABEL).and_then(|at| at.parse().ok());
    Ok((value, Some(at.ok_or(LineError::ExtraColumn)?)))
}

fn parse_field(name: &'static str, text: &str, limit: usize, format: Format) -> Result<Bytes, LineError> {
    let bytes = match format {
        Format::Escaped if text.contains('\\') => {
            escape::unescape(text.as_bytes()).map_err(|error| LineError::Escape(name, error))?
        }
        Format::Auto if text.contains('\\') => return Err(LineError::Backslash),
        Format::Auto if text.len() > 1 && text.starts_with('"') && text.ends_with('"') => {
            return Err(LineError::Quoted);
        }
        Format::Auto | Format::Escaped | Format::Literal => text.as_bytes().to_vec(),
    };
    if bytes.len() > limit {
        return Err(LineError::TooLong(name, bytes.len(), limit));
    }
    Ok(bytes.into())
}
