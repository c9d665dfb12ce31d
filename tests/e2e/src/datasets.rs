//! Test data for `flotilla import` and `export`: word lists, edge-case rows, and the TSV format.

use std::collections::BTreeMap;

use flotilla_test_support::tools;
use flotilla_types::limits::KEY_BYTES_MAX;

/// The word list installed by Debian's `wamerican` package.
const WORD_LIST_PATH: &str = "/usr/share/dict/american-english";
/// The approximate size of that list, and the size of the synthetic one.
const WORD_COUNT: usize = 100_000;

/// The expected contents of a cluster, as a map from key to value.
pub type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns Debian's word list, with one word per line. Panics if it is not installed.
pub fn debian_word_list() -> Vec<u8> {
    std::fs::read(WORD_LIST_PATH).unwrap_or_else(|_| tools::missing(WORD_LIST_PATH))
}

/// Returns one row per line of `list`, with the reversed word as its value.
pub fn word_rows(list: &[u8]) -> Rows {
    let entries = list.split(|byte| *byte == b'\n').filter(|word| !word.is_empty());
    entries.map(|word| (word.to_vec(), reversed(word))).collect()
}

/// Reverses a word by characters, not by bytes.
fn reversed(word: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(word).chars().rev().collect::<String>().into_bytes()
}

/// Returns a generated list that is about as long as Debian's, and the same on every host.
pub fn synthetic_word_list() -> Vec<u8> {
    const SYLLABLES: [&str; 16] = [
        "ba", "cor", "di", "fle", "gö", "ha", "in", "jo", "ka", "lum", "me", "nor", "os", "pri", "qua",
        "ro's",
    ];
    let mut list = String::new();
    for number in 0..WORD_COUNT {
        let digits = (0..5).map(|digit_index| number >> (4 * digit_index) & 15);
        list.extend(digits.map(|digit| SYLLABLES[digit]));
        list.push('\n');
    }
    list.into_bytes()
}

/// Returns rows that stress escaping, limits and hashing: every byte value, empty values, keys that differ in
/// one byte, long common prefixes, and keys up to the size limit.
pub fn edge_case_rows() -> Rows {
    let mut rows = Rows::new();
    for byte in 0..=255_u8 {
        rows.insert(vec![b'k', byte], vec![byte; usize::from(byte)]);
        rows.insert([&[byte][..], b"\t\\n\r\n", &[byte]].concat(), Vec::new());
        rows.insert([&vec![b'p'; 1000][..], &[byte]].concat(), vec![byte, 0, b'\n', b'\\', byte]);
    }
    for length in [1, 2, 255, 256, 4095, KEY_BYTES_MAX] {
        rows.insert(
            vec![if length > 8 { 0xfe } else { 0xff }; length],
            format!("a key of {length} bytes").into_bytes(),
        );
    }
    rows.insert(b"{tag}".to_vec(), b"a hashtag alone".to_vec());
    rows.insert(b"{}".to_vec(), b"an empty hashtag".to_vec());
    rows.insert("grüße €".as_bytes().to_vec(), "grüße €".as_bytes().to_vec());
    rows
}

/// The first and the last line of an export.
const EXPORT_HEADER: &[u8] = b"# flotilla export, format 1\n";
const EXPORT_TRAILER: &[u8] = b"# end of flotilla export\n";

/// Encodes rows in the format of `flotilla export`. Every byte except ASCII letters and digits is written as
/// `\xNN`.
pub fn to_tsv(rows: &Rows) -> Vec<u8> {
    let mut text = EXPORT_HEADER.to_vec();
    for (key, value) in rows {
        escape(&mut text, key);
        text.push(b'\t');
        escape(&mut text, value);
        text.push(b'\n');
    }
    text.extend(EXPORT_TRAILER);
    text
}

fn escape(text: &mut Vec<u8>, bytes: &[u8]) {
    for byte in bytes {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => text.push(*byte),
            _ => text.extend(format!("\\x{byte:02x}").into_bytes()),
        }
    }
}

/// Parses the output of `flotilla export`, keeping its order. This deliberately shares no code with the CLI,
/// so that each implementation checks the other.
///
/// # Errors
/// Fails on a line without a tab or a final newline, and on an invalid escape.
pub fn parse_tsv(text: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>, String> {
    let mut rows = Vec::new();
    let text = text.strip_prefix(EXPORT_HEADER).ok_or("the first line is missing")?;
    let text = text.strip_suffix(EXPORT_TRAILER).ok_or("the last line is missing")?;
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\n").ok_or("the last line has no newline")?;
        let tab = line.iter().position(|byte| *byte == b'\t').ok_or("a line without a tab")?;
        rows.push((unescape(&line[..tab])?, unescape(&line[tab + 1..])?));
    }
    Ok(rows)
}

fn unescape(text: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let mut rest = text.iter().copied();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        match rest.next() {
            Some(b'\\') => bytes.push(b'\\'),
            Some(b't') => bytes.push(b'\t'),
            Some(b'n') => bytes.push(b'\n'),
            Some(b'r') => bytes.push(b'\r'),
            Some(b'x') => {
                let digits: String = rest.by_ref().take(2).map(char::from).collect();
                if digits.len() != 2 {
                    return Err(format!("\\x{digits} is truncated"));
                }
                bytes.push(u8::from_str_radix(&digits, 16).map_err(|error| format!("\\x{digits}: {error}"))?);
            }
            other => return Err(format!("unknown escape {other:?}")),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tsv_round_trips() {
        let rows = edge_case_rows();
        let back = parse_tsv(&to_tsv(&rows)).expect("valid TSV");
        assert!(back.iter().cloned().eq(rows), "{} rows", back.len());
    }

    #[test]
    fn synthetic_word_list_has_enough_distinct_words() {
        let list = synthetic_word_list();
        let entries: std::collections::BTreeSet<_> = list.split(|byte| *byte == b'\n').collect();
        assert!(entries.len() >= WORD_COUNT, "{} different words", entries.len());
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let parse = |line: &[u8]| parse_tsv(&[EXPORT_HEADER, line, EXPORT_TRAILER].concat());
        assert!(parse(b"a\tb\n").is_ok());
        assert!(parse(b"a\tb").is_err());
        assert!(parse(b"ab\n").is_err());
        assert!(parse(b"a\\q\tb\n").is_err());
        assert!(parse(b"a\\x4\tb\n").is_err());
    }
}
