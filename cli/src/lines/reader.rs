//! [`LineReader`]: reads the lines of an export itself, and leaves the tables of other tools to [`Table`].

use std::io::{BufRead, BufReader, Cursor, Read};

use flotilla_resources::user_file;

use super::table::Table;
use super::{
    BUFFER_BYTES, Backslashes, Format, HEADER, LINE_BYTES_MAX, Line, LineError, RedisCommand, Refusal,
    TRAILER, TRAILER_INCOMPLETE, as_text,
};

/// What the first line of an export starts with, in any format.
const HEADER_START: &str = "# flotilla export";

/// Reads the keys of an input one by one. It blocks while the source does.
pub struct LineReader {
    source: Source,
    backslashes: Backslashes,
    /// Whether a spreadsheet has saved an export, and has quoted and padded its lines.
    is_resaved: bool,
    /// Whether another program has changed the line ends of an export, and so perhaps its quotes too.
    may_be_quoted: bool,
    /// The number of the last row read.
    number: u64,
    /// Whether the reader is between the first and the last line of an export.
    is_in_export: bool,
    /// Whether the input is valid if it ends here, outside an export.
    may_end: bool,
    missing_shards: Option<String>,
}

enum Source {
    /// Lines whose columns are separated by tabs, and never quoted.
    Lines(Box<dyn BufRead>),
    Table(Box<Table>),
}

/// The columns of a line, or of several lines if a quoted field spans them.
pub(super) struct Row {
    /// The number of its first line.
    pub number: u64,
    /// Its length in the input, in bytes.
    pub length: u64,
    pub columns: Vec<String>,
}

impl LineReader {
    /// Starts to read `source`, which is UTF-8, or UTF-16 with a byte order mark.
    ///
    /// # Errors
    /// Fails if `source` cannot be read, or if its first lines are refused.
    pub fn open(source: impl Read + 'static, format: Format) -> Result<Self, Refusal> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, user_file::decode(source));
        let start = read_start(&mut input).map_err(|error| error.at(1))?;
        let text = String::from_utf8_lossy(&start).into_owned();
        let first = text.split(['\r', '\n']).find(|line| !line.trim().is_empty()).unwrap_or_default();
        let input = Cursor::new(start).chain(input);

        let padding = ['"', '\t', ' ', ',', ';'];
        // Python's `csv` module leaves the first line as it is, but ends it with CRLF.
        let is_rewritten = first == HEADER && text.ends_with("\r\n");
        let is_resaved = (first != HEADER && first.trim_matches(padding) == HEADER)
            || (is_rewritten && format == Format::Tsv);
        if first != HEADER && !first.is_empty() && HEADER.starts_with(first) {
            return Err(LineError::Truncated.at(1));
        }
        if first != HEADER && !is_resaved && format == Format::Auto && first.starts_with(HEADER_START) {
            return Err(LineError::UnknownExport.at(1));
        }
        let (source, backslashes) = match format {
            _ if is_resaved => (Source::Table(Box::new(Table::resaved(input, first))), Backslashes::Escape),
            Format::Literal => (Source::Lines(Box::new(input)), Backslashes::Data),
            _ if first == HEADER || format == Format::Escaped => {
                (Source::Lines(Box::new(input)), Backslashes::Escape)
            }
            _ => (Source::Table(Box::new(Table::open(input, first, format)?)), Backslashes::Data),
        };
        // The output of `flotilla scan` may be empty.
        let may_end = format == Format::Escaped;
        Ok(Self {
            source,
            backslashes,
            is_resaved,
            may_be_quoted: is_rewritten && format == Format::Auto,
            number: 0,
            is_in_export: false,
            may_end,
            missing_shards: None,
        })
    }

    /// Returns the shards that an export read so far says it lacks.
    pub fn missing_shards(&self) -> Option<&str> {
        self.missing_shards.as_deref()
    }

    /// Returns the next line that holds a key, or `None` at the end of the input.
    ///
    /// # Errors
    /// Fails if the source cannot be read, or if the line is refused. The caller must then stop.
    pub fn next_line(&mut self) -> Result<Option<Line>, Refusal> {
        while let Some(row) = self.next_row()? {
            self.number = row.number;
            if let Some(line) = self.parse(&row).map_err(|error| error.at(row.number))? {
                self.may_end = true;
                return Ok(Some(Line { number: row.number, length: row.length, ..line }));
            }
        }
        match (self.is_in_export, self.may_end) {
            (true, _) => Err(LineError::Truncated.at(self.number)),
            (false, false) => Err(LineError::Empty.at(1)),
            (false, true) => Ok(None),
        }
    }

    fn next_row(&mut self) -> Result<Option<Row>, Refusal> {
        match &mut self.source {
            Source::Table(table) => table.next_row(),
            Source::Lines(input) => {
                let number = self.number + 1;
                read_row(input, number, self.is_in_export).map_err(|error| error.at(number))
            }
        }
    }

    /// Returns `None` if the row holds no key.
    fn parse(&mut self, row: &Row) -> Result<Option<Line>, LineError> {
        let columns: Vec<&str> = row.columns.iter().map(String::as_str).collect();
        let has_no_key = match columns.as_slice() {
            [text] => text.trim().is_empty() || self.parse_marker(text)?,
            [text, rest @ ..]
                if matches!(self.source, Source::Table(_)) && rest.iter().all(|column| column.is_empty()) =>
            {
                self.parse_marker(text.trim_end())?
            }
            _ => columns.iter().all(|column| column.is_empty()),
        };
        if has_no_key {
            return Ok(None);
        }
        if self.is_resaved && matches!(columns[1..], [database, name, ..] if is_command(database, name)) {
            return Err(LineError::PaddedCommand);
        }
        if self.may_be_quoted && columns.iter().any(|column| has_doubled_quotes(column)) {
            return Err(LineError::QuotedExport);
        }
        let backslashes = if self.is_in_export { Backslashes::Escape } else { self.backslashes };
        let line = Line::parse(&columns, backslashes)?;
        line.check_time_unit(self.is_in_export)?;
        Ok(Some(line))
    }

    /// Handles the first or last line of an export, and returns whether `text` is one.
    fn parse_marker(&mut self, text: &str) -> Result<bool, LineError> {
        if text == HEADER {
            // The quotes and escapes of the export would be misread.
            if matches!(self.source, Source::Table(_)) && !self.is_resaved {
                return Err(LineError::ExportInTable);
            }
            let was_in_export = std::mem::replace(&mut self.is_in_export, true);
            return if was_in_export { Err(LineError::Truncated) } else { Ok(true) };
        }
        match text.strip_prefix(TRAILER_INCOMPLETE) {
            Some(shards) => self.missing_shards = Some(shards.escape_debug().to_string()),
            None if text.trim_end() == TRAILER => {}
            None => return Ok(false),
        }
        self.is_in_export = false;
        self.may_end = true;
        Ok(true)
    }
}

fn is_command(database: &str, name: &str) -> bool {
    RedisCommand::parse(&[database, name], Backslashes::Data).is_some()
}

/// Returns whether `column` is what a spreadsheet makes of a field that has a double quote.
fn has_doubled_quotes(column: &str) -> bool {
    let inner = column.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or_default();
    inner.contains('"') && !inner.replace("\"\"", "").contains('"')
}

/// Reads up to the end of the first line that is not blank.
fn read_start(input: &mut impl BufRead) -> Result<Vec<u8>, LineError> {
    let mut start = Vec::new();
    let mut bounded = input.take(LINE_BYTES_MAX as u64);
    loop {
        let length = bounded.read_until(b'\n', &mut start).map_err(LineError::io)?;
        if bounded.limit() == 0 && !start.contains(&b'\r') {
            return Err(LineError::LineTooLong);
        }
        if length == 0 || !start[start.len() - length..].trim_ascii().is_empty() {
            return Ok(start);
        }
    }
}

/// Reads one line, and splits it at its tabs.
fn read_row(input: &mut impl BufRead, number: u64, is_in_export: bool) -> Result<Option<Row>, LineError> {
    let mut bytes = Vec::new();
    let length =
        input.take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut bytes).map_err(LineError::io)?;
    if length == 0 {
        return Ok(None);
    }
    if length > LINE_BYTES_MAX {
        return Err(LineError::LineTooLong);
    }
    let is_trailer = || [TRAILER, TRAILER_INCOMPLETE].iter().any(|text| bytes.starts_with(text.as_bytes()));
    if is_in_export && !bytes.ends_with(b"\n") && !is_trailer() {
        return Err(LineError::Truncated);
    }
    let text = as_text(&bytes)?;
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    if text.contains('\r') {
        return Err(LineError::CarriageReturn);
    }
    Ok(Some(Row { number, length: length as u64, columns: text.split('\t').map(str::to_owned).collect() }))
}
