//! The reasons why an input is refused.

use flotilla_dump::escape::EscapeError;
use flotilla_types::keys::RESERVED_MESSAGE;

use super::{HEADER, LINE_BYTES_MAX, TRAILER};

/// The line at which an input is refused.
#[derive(PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The line number, starting at 1.
    pub number: u64,
    /// The reason.
    pub error: LineError,
}

/// The reason why a line is refused.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum LineError {
    /// The operating system has reported this error.
    #[error("the input cannot be read: {0}")]
    Io(String),
    /// The input is neither an export nor has a key.
    #[error("the input has no keys; check that the command that wrote it has succeeded")]
    Empty,
    /// The line has no separator.
    #[error(
        "there is no separator between key and value; put a tab there, or the comma or semicolon of a CSV \
         file, or delete the line if it is a title or a comment; for CSV with a tab in its first line, pass \
         --format csv"
    )]
    OneColumn,
    /// The first line has no tab, and both other separators.
    #[error("the line has both a comma and a semicolon; pass --format csv or --format csv-semicolon")]
    TwoSeparators,
    /// In the first line of CSV, a space follows the separator.
    #[error(
        "a space follows the separator; delete the line if it is a title, remove such spaces, or pass \
         --format csv or --format csv-semicolon if they are data"
    )]
    SpaceAfterSeparator,
    /// The first line has no tab, and starts like JSON.
    #[error(
        "the file looks like JSON; convert it, for example with `jq -r '[.key, .value] | @csv'`, or pass \
         --format csv if it is CSV"
    )]
    Json,
    /// The line has a third column that is not an expiry time.
    #[error(
        "there are more than two columns, and a third can only be expires_at_ms=UNIX_TIME_IN_MS; remove the \
         others, or enclose a field that holds the separator in double quotes"
    )]
    ExtraColumn,
    /// The line starts with the separator.
    #[error("the key is empty; a key must have at least one byte")]
    EmptyKey,
    /// Only a node may write the key.
    #[error("{RESERVED_MESSAGE}")]
    ReservedKey,
    /// The expiry time is plainly in another unit.
    #[error(
        "the expiry time {0} is not a Unix time in milliseconds, which has 13 digits; multiply a time in \
         seconds by 1000, and add a duration to the current time"
    )]
    TimeUnit(u64),
    /// The line has a NUL byte or is not UTF-8.
    #[error(
        "the line has a NUL byte or is not UTF-8; decompress the file, save it as CSV in UTF-8, convert it \
         with `iconv -t UTF-8 -f ENCODING`, or write such bytes as \\xNN and pass --format escaped"
    )]
    NotText,
    /// A line that is not read as a table has a carriage return before its end.
    #[error(
        "there is a carriage return inside the line; if it ends lines, convert the file with `tr '\\r' \
         '\\n'`, and otherwise write \\r and pass --format escaped"
    )]
    CarriageReturn,
    /// An unquoted field between tabs has a backslash, and the user has named no format.
    #[error(
        "the line has a backslash; pass --format escaped if it starts an escape sequence such as \\n, or \
         --format tsv or --format literal if it is data"
    )]
    Backslash,
    /// A field starts with a double quote, but is not quoted as a whole.
    #[error(
        "a field starts with a double quote that is not closed at its end; enclose the field in double \
         quotes and double those inside, or pass --format literal if all quotes are data, or --format csv \
         for CSV whose first key has several lines"
    )]
    Quote,
    /// The first row seems to name the columns, and the user has named no format.
    #[error(
        "the line looks like a header row; delete it or name the columns key and value, or pass --format \
         tsv, csv or csv-semicolon if it is data"
    )]
    HeaderRow,
    /// The first row seems to be above the table, and the user has named no format.
    #[error(
        "the line looks like a title above the table; delete all such lines, or pass --format literal, csv \
         or csv-semicolon if it is data"
    )]
    Title,
    /// The named field, `"key"` or `"value"`, has an invalid escape sequence.
    #[error("the {0} has an invalid escape sequence: {1}")]
    Escape(&'static str, EscapeError),
    /// The named field is too long. The numbers are its length and the limit, in bytes.
    #[error("the {0} has {1} bytes, the limit is {2}")]
    TooLong(&'static str, usize, usize),
    /// The line is too long to hold a valid key and value.
    #[error(
        "the line exceeds {LINE_BYTES_MAX} bytes, the maximum for an escaped key and value; look for a \
         missing line end or closing quote"
    )]
    LineTooLong,
    /// The first line is that of an export, but not of the known format.
    #[error(
        "an export starts with `{HEADER}`; restore that line, or use the release of flotilla that wrote the \
         file"
    )]
    UnknownExport,
    /// An export starts in the middle of another tool's table.
    #[error("an export starts here; delete the lines above, or import them from a file of their own")]
    ExportInTable,
    /// A spreadsheet has saved an export with Redis commands.
    #[error(
        "a spreadsheet has saved this export, so empty columns cannot be told from empty elements of a Redis \
         collection; edit the original with a text editor"
    )]
    PaddedCommand,
    /// An export has other line ends than it was written with, and a field that looks quoted.
    #[error(
        "another program has saved this export, and seems to have quoted a field; pass --format tsv if it \
         has, or --format escaped if the quotes are data"
    )]
    QuotedExport,
    /// An export ends without its last line.
    #[error(
        "the export was cut short, because the line `{TRAILER}` is missing; export again, or delete the \
         lines of the last key and add that line to import what there is"
    )]
    Truncated,
}

impl LineError {
    pub(super) fn at(self, number: u64) -> Refusal {
        Refusal { number, error: self }
    }

    pub(super) fn io(error: impl ToString) -> Self {
        Self::Io(error.to_string())
    }
}
