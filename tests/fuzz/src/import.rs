//! Fuzzes the line parser of `flotilla import`.

use std::io::Cursor;

use bytes::Bytes;
use flotilla_cli::escape::escape;
use flotilla_cli::lines::LineReader;
use tokio::runtime::Builder;

/// Parses `data` as an import file, writes the pairs in the format of `flotilla export`, and checks that they
/// parse to the same pairs.
pub fn run(data: &[u8]) {
    let pairs = parse_lines(data.to_vec());
    let line = |(key, value): &(Bytes, Bytes)| [&escape(key)[..], b"\t", &escape(value), b"\n"].concat();
    let written = pairs.iter().flat_map(line).collect();
    assert_eq!(parse_lines(written), pairs, "the pairs changed in a round trip");
}

/// Returns the key-value pairs of the valid lines, and checks that each invalid line has an error message.
fn parse_lines(file: Vec<u8>) -> Vec<(Bytes, Bytes)> {
    let runtime = Builder::new_current_thread().build().expect("build a runtime");
    let mut lines = LineReader::new(Cursor::new(file), "fuzzed");
    let mut pairs = Vec::new();
    while let Some(line) = runtime.block_on(lines.next()).expect("read from memory") {
        match line {
            Ok(line) => pairs.push((line.key, line.value)),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    pairs
}
