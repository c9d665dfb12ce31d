//! Fuzzes the readers of `flotilla import`.

use std::io::Cursor;

use bytes::Bytes;
use flotilla_cli::lines::{Format, HEADER, LineReader, TRAILER, format_line};

/// Parses `data` as an import file, writes the pairs in the format of `flotilla export`, and checks that they
/// parse to the same pairs.
pub fn run(data: &[u8]) {
    for format in [Format::Auto, Format::Tsv, Format::Csv, Format::Escaped, Format::Literal] {
        let pairs = parse_lines(data.to_vec(), format);
        let mut written = format!("{HEADER}\n").into_bytes();
        pairs.iter().for_each(|(key, value, expiry)| format_line(&mut written, key, value, *expiry));
        written.extend(TRAILER.bytes());
        assert_eq!(parse_lines(written, format), pairs, "the pairs changed in a round trip");
    }
}

/// Returns the key-value pairs before the first invalid line.
fn parse_lines(file: Vec<u8>, format: Format) -> Vec<(Bytes, Bytes, Option<u64>)> {
    let mut pairs = Vec::new();
    let Ok(mut lines) = LineReader::open(Cursor::new(file), format) else { return pairs };
    while let Ok(Some(line)) = lines.next_line() {
        pairs.push((line.key, line.value, line.expires_at_ms));
    }
    pairs
}
