//! Fuzzes the readers of `flotilla import`.

use std::io::Cursor;

use flotilla_cli::lines::{Format, HEADER, Line, LineReader, TRAILER, format_command, format_line};

const FORMATS: [Format; 6] =
    [Format::Auto, Format::Tsv, Format::Csv, Format::CsvSemicolon, Format::Escaped, Format::Literal];

/// Parses `data` as an import file in each format, writes the lines as `flotilla export` does, and checks
/// that they parse to the same lines.
pub fn run(data: &[u8]) {
    for format in FORMATS {
        let lines = parse_lines(data.to_vec(), format);
        let mut written = format!("{HEADER}\n").into_bytes();
        for Line { key, value, expires_at_ms, command, .. } in &lines {
            match command {
                Some(it) => format_command(&mut written, key, it.database, it.name, &it.args),
                None => format_line(&mut written, key, value, *expires_at_ms),
            }
        }
        written.extend(TRAILER.bytes());
        assert_eq!(parse_lines(written, format), lines, "the lines changed in a round trip");
    }
}

/// Returns the lines before the first invalid one, without their positions.
fn parse_lines(file: Vec<u8>, format: Format) -> Vec<Line> {
    let mut lines = Vec::new();
    let Ok(mut reader) = LineReader::open(Cursor::new(file), format) else { return lines };
    while let Ok(Some(line)) = reader.next_line() {
        lines.push(Line { number: 0, length: 0, ..line });
    }
    lines
}
