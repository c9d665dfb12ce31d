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
//! A file from another tool has neither line. [`LineReader`] reads it as a quoted table, and refuses what can
//! be read in two ways, unless the user names the [`Format`].

mod error;
mod first_rows;
mod reader;
mod table;

use std::ops::Range;

use bytes::Bytes;
use flotilla_dump::escape;
use flotilla_types::keys::{DATABASE_PREFIX_BYTES, DATABASES, is_reserved};
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};

pub use self::error::{LineError, Refusal};
pub use self::reader::LineReader;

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
const LINE_BYTES_MAX: usize = 4 * TXN_BYTES_MAX + 64;
const BUFFER_BYTES: usize = 256 * 1024;
/// The years 1973 to 5138. A duration, or a time in seconds or microseconds, lies outside.
const PLAUSIBLE_TIMES_MS: Range<u64> = 100_000_000_000..100_000_000_000_000;

/// How to read lines that `flotilla export` did not write.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Take the separator from the first line, and refuse what can be read in two ways
    Auto,
    /// Tabs separate, and fields may be quoted, as by a spreadsheet; backslashes are data
    Tsv,
    /// Like tsv, with commas
    Csv,
    /// Like tsv, with semicolons
    CsvSemicolon,
    /// Tabs separate, and a backslash starts an escape sequence, as in the output of `flotilla scan`; quotes
    /// are data
    Escaped,
    /// Tabs separate; backslashes and quotes are data
    Literal,
}

/// What the backslashes of a line mean.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Backslashes {
    Escape,
    Data,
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

    /// Returns the Unix time in milliseconds at which this command makes its key expire.
    pub fn expires_at_ms(&self) -> Option<u64> {
        let time = self.args.first().filter(|_| self.name == "PEXPIREAT")?;
        str::from_utf8(time).ok()?.parse().ok()
    }

    /// Parses the columns after the key, or returns `None` if they do not begin like a command.
    fn parse(columns: &[&str], backslashes: Backslashes) -> Option<Result<Self, LineError>> {
        let [database, name, args @ ..] = columns else { return None };
        let database = database.strip_prefix(DATABASE_LABEL)?.parse().ok().filter(|it| *it < DATABASES)?;
        let name = COMMANDS.split(',').find(|known| known == name)?;
        // The arguments of `DEL` would be further keys.
        if name == "DEL" && !args.is_empty() {
            return None;
        }
        let args = args.iter().map(|arg| parse_field("value", arg, VALUE_BYTES_MAX, backslashes));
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

/// Appends the line for the Redis command `name` on `key` to `text`.
pub fn format_command(text: &mut Vec<u8>, key: &[u8], database: u8, name: &str, args: &[Bytes]) {
    escape::escape_to(text, key);
    text.extend(format!("\t{DATABASE_LABEL}{database}\t{name}").bytes());
    for arg in args {
        text.push(b'\t');
        escape::escape_to(text, arg);
    }
    text.push(b'\n');
}

impl Line {
    /// Parses the columns of a line. The caller sets its number and its length.
    fn parse(columns: &[&str], backslashes: Backslashes) -> Result<Self, LineError> {
        let [key, value, rest @ ..] = columns else { return Err(LineError::OneColumn) };
        if key.is_empty() {
            return Err(LineError::EmptyKey);
        }
        let command = RedisCommand::parse(&columns[1..], backslashes).transpose()?;
        let (value, expires_at_ms) =
            if command.is_some() { ("", None) } else { (*value, parse_expiry(rest)?) };
        let has_prefix = command.as_ref().is_some_and(|command| command.database != 0);
        let key_bytes_max = if has_prefix { KEY_BYTES_MAX - DATABASE_PREFIX_BYTES } else { KEY_BYTES_MAX };
        let key = parse_field("key", key, key_bytes_max, backslashes)?;
        if is_reserved(&key) {
            return Err(LineError::ReservedKey);
        }
        let value = parse_field("value", value, VALUE_BYTES_MAX, backslashes)?;
        Ok(Self { number: 0, length: 0, key, value, expires_at_ms, command })
    }

    /// Refuses an expiry time that is plainly in another unit.
    fn check_time_unit(&self, is_in_export: bool) -> Result<(), LineError> {
        match self.expires_at_ms.or_else(|| self.command.as_ref()?.expires_at_ms()) {
            // A key may really expire that late.
            Some(time) if is_in_export && time >= PLAUSIBLE_TIMES_MS.end => Ok(()),
            Some(time) if !PLAUSIBLE_TIMES_MS.contains(&time) => Err(LineError::TimeUnit(time)),
            _ => Ok(()),
        }
    }
}

/// Parses the columns after the value. Spreadsheets add empty ones.
fn parse_expiry(columns: &[&str]) -> Result<Option<u64>, LineError> {
    let mut filled = columns.iter().map(|column| column.trim()).filter(|column| !column.is_empty());
    let Some(column) = filled.next() else { return Ok(None) };
    let time = column.strip_prefix(EXPIRY_LABEL).and_then(|time| time.parse().ok());
    time.filter(|_| filled.next().is_none()).map(Some).ok_or(LineError::ExtraColumn)
}

fn parse_field(
    name: &'static str,
    text: &str,
    limit: usize,
    backslashes: Backslashes,
) -> Result<Bytes, LineError> {
    let bytes = match backslashes {
        Backslashes::Escape if text.contains('\\') => {
            escape::unescape(text.as_bytes()).map_err(|error| LineError::Escape(name, error))?
        }
        Backslashes::Escape | Backslashes::Data => text.as_bytes().to_vec(),
    };
    if bytes.len() > limit {
        return Err(LineError::TooLong(name, bytes.len(), limit));
    }
    Ok(bytes.into())
}

/// Returns `bytes` as text, without the byte order mark that concatenated files have in later lines too.
fn as_text(bytes: &[u8]) -> Result<&str, LineError> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0')).ok_or(LineError::NotText)?;
    Ok(text.trim_start_matches('\u{feff}'))
}
