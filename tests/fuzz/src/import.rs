//! The lines that `flotilla import` reads. What they mean is written as `export` writes it, and means the same again.

use std::io::Cursor;

use bytes::Bytes;
use flotilla_cli::escape::escape;
use flotilla_cli::lines::LineReader;
use tokio::runtime::Builder;

/// One file.
pub fn run(data: &[u8]) {
    let pairs = parse_lines(data.to_vec());
    let line = |(key, value): &(Bytes, Bytes)| [&escape(key)[..], b"\t", &escape(value), b"\n"].concat();
    let written = pairs.iter().flat_map(line).collect();
    assert_eq!(parse_lines(written), pairs, "keys and values come back");
}

/// The keys and values of all lines that mean something; the others say what is wrong with them.
fn parse_lines(file: Vec<u8>) -> Vec<(Bytes, Bytes)> {
    let runtime = Builder::new_current_thread().build().expect("a runtime without timers or sockets");
    let mut lines = LineReader::new(Cursor::new(file), "fuzzed");
    let mut pairs = Vec::new();
    while let Some(line) = runtime.block_on(lines.next()).expect("memory can be read") {
        match line {
            Ok(line) => pairs.push((line.key, line.value)),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    pairs
}
