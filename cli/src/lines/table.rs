//! [`Table`]: reads TSV and CSV with the quoting of RFC 4180, as spreadsheets and most libraries write them.
//!
//! The `csv` crate accepts any input: it drops a misplaced quote, and lets an unclosed one take the rest of
//! the file. So each record is compared with the text that it was read from.

use std::collections::VecDeque;
use std::io::{self, Read};

use bytes::BytesMut;

use super::first_rows::{self, Columns};
use super::reader::Row;
use super::{BUFFER_BYTES, Format, LINE_BYTES_MAX, LineError, Refusal, as_text};

pub(super) struct Table {
    records: csv::Reader<Recorder>,
    record: csv::ByteRecord,
    separator: char,
    /// Whether the table may be tab-separated text without quoting, as databases write it. A backslash
    /// outside quotes may then start an escape sequence.
    may_be_unquoted: bool,
    /// The number of the line that the reader has reached.
    number: u64,
    /// Whether the last record has ended with a carriage return, which a line feed may follow.
    is_after_return: bool,
    /// What was read to find a header row.
    ahead: VecDeque<Result<Row, Refusal>>,
    /// The order of the columns, if a header row has named them.
    header: Option<Columns>,
}

/// Keeps what the `csv` crate has read, and ends the input within a record that is too long.
struct Recorder {
    input: Box<dyn Read>,
    recorded: BytesMut,
}

impl Read for Recorder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.recorded.len() > LINE_BYTES_MAX {
            return Ok(0);
        }
        let length = self.input.read(buffer)?;
        self.recorded.extend_from_slice(&buffer[..length]);
        Ok(length)
    }
}

impl Table {
    /// Starts to read another tool's table, whose first line that is not blank is `first`.
    pub fn open(input: impl Read + 'static, first: &str, format: Format) -> Result<Self, Refusal> {
        let separator = match format {
            Format::Csv => b',',
            Format::CsvSemicolon => b';',
            Format::Auto => separator_of(first).map_err(|error| error.at(1))?,
            Format::Tsv | Format::Escaped | Format::Literal => b'\t',
        };
        let mut table = Self::new(input, separator);
        table.may_be_unquoted = format == Format::Auto && separator == b'\t';
        let count = if format == Format::Auto { first_rows::COUNT } else { 1 };
        while table.ahead.len() < count && table.ahead.back().is_none_or(Result::is_ok) {
            let Some(row) = table.read_row().transpose() else { break };
            table.ahead.push_back(row);
        }
        let rows: Vec<&Row> = table.ahead.iter().flatten().collect();
        table.header = rows.first().copied().and_then(Columns::named_by);
        if table.header.is_none() && format == Format::Auto {
            first_rows::check(&rows)?;
        }
        Ok(table)
    }

    /// Starts to read an export that a spreadsheet has saved. `first` is its first line.
    pub fn resaved(input: impl Read + 'static, first: &str) -> Self {
        Self::new(input, first.bytes().last().filter(|last| b",;".contains(last)).unwrap_or(b'\t'))
    }

    fn new(input: impl Read + 'static, separator: u8) -> Self {
        let mut builder = csv::ReaderBuilder::new();
        builder.delimiter(separator).has_headers(false).flexible(true).buffer_capacity(BUFFER_BYTES);
        Self {
            records: builder.from_reader(Recorder { input: Box::new(input), recorded: BytesMut::new() }),
            record: csv::ByteRecord::new(),
            separator: separator.into(),
            may_be_unquoted: false,
            number: 1,
            is_after_return: false,
            ahead: VecDeque::new(),
            header: None,
        }
    }

    /// Returns the next row of data, with the key in its first column.
    pub fn next_row(&mut self) -> Result<Option<Row>, Refusal> {
        loop {
            let row = self.ahead.pop_front().map_or_else(|| self.read_row(), |row| row.map(Some))?;
            let Some(mut row) = row else { return Ok(None) };
            // Concatenated files repeat their header row.
            if self.header.is_some() && Columns::named_by(&row) == self.header {
                continue;
            }
            if self.header == Some(Columns::ValueFirst) && row.columns.len() > 1 {
                row.columns.swap(0, 1);
            }
            return Ok(Some(row));
        }
    }

    /// Reads the next row that is not blank.
    fn read_row(&mut self) -> Result<Option<Row>, Refusal> {
        loop {
            let start = self.records.position().byte();
            let read = self.records.read_byte_record(&mut self.record);
            if !read.map_err(|error| LineError::io(error).at(self.number))? {
                return Ok(None);
            }
            let length = self.records.position().byte() - start;
            let bytes = self.records.get_mut().recorded.split_to(length as usize);
            let empty_lines = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            let (empty_lines, bytes) = bytes.split_at(empty_lines);
            self.count_lines(&String::from_utf8_lossy(empty_lines));
            let number = self.number;
            if length > LINE_BYTES_MAX as u64 {
                return Err(LineError::LineTooLong.at(number));
            }
            let text = as_text(bytes).map_err(|error| error.at(number))?;
            self.count_lines(text);
            let columns = self.columns(text).map_err(|error| error.at(number))?;
            if columns.iter().any(|column| !column.trim().is_empty()) {
                return Ok(Some(Row { number, length, columns }));
            }
        }
    }

    /// Counts the line ends of `text`: LF, CRLF or CR.
    fn count_lines(&mut self, text: &str) {
        for (index, part) in text.split('\r').enumerate() {
            let follows_return = index > 0 || self.is_after_return;
            let part = part.strip_prefix('\n').filter(|_| follows_return).unwrap_or(part);
            self.number += u64::from(index > 0) + part.matches('\n').count() as u64;
        }
        if !text.is_empty() {
            self.is_after_return = text.ends_with('\r');
        }
    }

    /// Returns the fields of the last record, if `text` spells each either as it is or properly quoted.
    fn columns(&self, record_text: &str) -> Result<Vec<String>, LineError> {
        let mut text = record_text;
        let mut columns = Vec::with_capacity(self.record.len());
        for field in &self.record {
            let field = match columns.is_empty() {
                true => as_text(field)?,
                false => str::from_utf8(field).map_err(|_| LineError::NotText)?,
            };
            let rest = if text.starts_with('"') {
                text.strip_prefix(&format!("\"{}\"", field.replace('"', "\"\"")))
            } else if self.may_be_unquoted && field.contains('\\') {
                return Err(LineError::Backslash);
            } else {
                text.strip_prefix(field)
            };
            let Some(rest) = rest else { return self.unquoted_columns(record_text) };
            text = rest.strip_prefix(self.separator).unwrap_or(rest);
            columns.push(field.to_owned());
        }
        Ok(columns)
    }

    /// Returns the fields of a line such as `k <tab> "Hi" she said`, whose quotes can only be data.
    fn unquoted_columns(&self, text: &str) -> Result<Vec<String>, LineError> {
        let line = text.trim_end_matches(['\r', '\n']);
        let is_closed = line.matches('"').count().is_multiple_of(2);
        if !self.may_be_unquoted || !is_closed || line.contains(['\r', '\n', '\\']) {
            return Err(LineError::Quote);
        }
        Ok(line.split('\t').map(str::to_owned).collect())
    }
}

/// Returns the separator that the first line of a table has outside quotes.
fn separator_of(line: &str) -> Result<u8, LineError> {
    if line.contains('\0') {
        return Err(LineError::NotText);
    }
    let unquoted: String = line.split('"').step_by(2).collect();
    let is_json = |rest: &str| rest.trim_start().starts_with(['"', '{', '[']) || rest.trim().is_empty();
    if !line.contains('\t') && line.trim_start().strip_prefix(['{', '[']).is_some_and(is_json) {
        return Err(LineError::Json);
    }
    match (unquoted.contains('\t'), unquoted.contains(','), unquoted.contains(';')) {
        (true, ..) | (false, false, false) => Ok(b'\t'),
        (false, true, true) => Err(LineError::TwoSeparators),
        _ if line.split('"').step_by(2).any(|part| part.contains(", ") || part.contains("; ")) => {
            Err(LineError::SpaceAfterSeparator)
        }
        (false, true, false) => Ok(b','),
        (false, false, true) => Ok(b';'),
    }
}
