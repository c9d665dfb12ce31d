//! Fuzzes the line parser of `flotilla import`.

use std::io::Cursor;

use bytes::Bytes;
use flotilla_cli::lines::{Format, HEADER, LineReader, TRAILER, format_line};
use tokio::runtime::Builder;

/// Parses `data` as an import file, writes the pairs in the format of `flotilla export`, and checks that they
/// parse to the same pairs.
pub fn run(data: &[u8]) {
    for format in [Format::Auto, Format::Escaped, Format::Literal] {
        let pairs = parse_lines(data.to_vec(), format);
        let mut written = format!("{HEADER}\n").into_bytes();
        pairs.iter().for_each(|(key, value, expiry)| format_line(&mut written, key, value, *expiry));
        written.extend(TRAILER.bytes());
        assert_eq!(parse_lines(written, format), pairs, "the pairs changed in a round trip");
    }
}

/// Returns the key-value pairs of the valid lines, and checks that each invalid line has an error message.
fn parse_lines(file: Vec<u8>, format: Format) -> Vec<(Bytes, Bytes, Option<u64>)> {
    let runtime = Builder::new_current_thread().build().expect("build a runtime");
    let mut lines = LineReader::new(Cursor::new(file), "fuzzed", format);
    let mut pairs = Vec::new();
    while let Some(line) = runtime.block_on(lines.next()).expect("read from memory") {
        match line {
            Ok(line) => pairs.push((line.key, line.value, line.expires_at_ms)),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    pairs
}
