//! The escaping of keys and values in `import`, `export` and `scan`. It round-trips arbitrary bytes and keeps
//! UTF-8 readable.
//!
//! | bytes | escaped as |
//! |---|---|
//! | backslash, tab, newline, carriage return | `\\`, `\t`, `\n`, `\r` |
//! | other bytes below 0x20, 0x7f, invalid UTF-8, and a leading byte order mark | `\xNN` |
//! | everything else | unchanged |

use hex::FromHex;

/// The byte order mark of UTF-8. `import` drops it from the start of a line, unless it is escaped.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// An invalid escape sequence.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum EscapeError {
    /// A backslash is followed by this byte instead of `\`, `t`, `n`, `r` or `x`.
    #[error("unknown escape \\{}; valid escapes are \\\\ \\t \\n \\r \\xNN", .0.escape_ascii())]
    Unknown(u8),
    /// `\x` without two hexadecimal digits.
    #[error("\\x must be followed by two hexadecimal digits")]
    InvalidHex,
    /// The text ends with a lone backslash.
    #[error("trailing backslash; write \\\\ for a literal backslash")]
    TrailingBackslash,
}

/// Returns the escaped form of `bytes`.
pub fn escape(bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes.len() + bytes.len() / 8);
    escape_to(&mut text, bytes);
    text
}

/// Appends the escaped form of `bytes` to `text`.
pub fn escape_to(text: &mut Vec<u8>, bytes: &[u8]) {
    let rest = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
    bytes[..bytes.len() - rest.len()].iter().for_each(|byte| push_hex(text, *byte));
    for chunk in rest.utf8_chunks() {
        for &byte in chunk.valid().as_bytes() {
            escape_byte(text, byte);
        }
        for &byte in chunk.invalid() {
            push_hex(text, byte);
        }
    }
}

/// Returns the line that has the escaped `fields`, separated by tabs.
pub fn line(fields: &[&[u8]]) -> Vec<u8> {
    let mut text = Vec::new();
    line_to(&mut text, fields);
    text
}

/// Appends [`line()`] to `text`.
pub fn line_to(text: &mut Vec<u8>, fields: &[&[u8]]) {
    for (index, field) in fields.iter().enumerate() {
        text.extend((index > 0).then_some(b'\t'));
        escape_to(text, field);
    }
    text.push(b'\n');
}

fn escape_byte(text: &mut Vec<u8>, byte: u8) {
    match byte {
        b'\\' => text.extend(b"\\\\"),
        b'\t' => text.extend(b"\\t"),
        b'\n' => text.extend(b"\\n"),
        b'\r' => text.extend(b"\\r"),
        0..0x20 | 0x7f => push_hex(text, byte),
        _ => text.push(byte),
    }
}

fn push_hex(text: &mut Vec<u8>, byte: u8) {
    let mut digits = [0; 2];
    hex::encode_to_slice([byte], &mut digits).expect("a byte has two digits");
    text.extend(b"\\x");
    text.extend(digits);
}

/// Reverses [`escape`].
///
/// # Errors
/// Returns an [`EscapeError`] for the first invalid escape sequence.
pub fn unescape(text: &[u8]) -> Result<Vec<u8>, EscapeError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.iter().position(|&byte| byte == b'\\') {
        bytes.extend(&rest[..at]);
        let (byte, length) = parse_escape(&rest[at + 1..])?;
        bytes.push(byte);
        rest = &rest[at + 1 + length..];
    }
    bytes.extend(rest);
    Ok(bytes)
}

/// Parses the text after a backslash. Returns the decoded byte and the number of bytes consumed.
fn parse_escape(after: &[u8]) -> Result<(u8, usize), EscapeError> {
    match after {
        [b'\\', ..] => Ok((b'\\', 1)),
        [b't', ..] => Ok((b'\t', 1)),
        [b'n', ..] => Ok((b'\n', 1)),
        [b'r', ..] => Ok((b'\r', 1)),
        [b'x', high, low, ..] => {
            let [byte] = <[u8; 1]>::from_hex([*high, *low]).map_err(|_| EscapeError::InvalidHex)?;
            Ok((byte, 3))
        }
        [b'x', ..] => Err(EscapeError::InvalidHex),
        [other, ..] => Err(EscapeError::Unknown(*other)),
        [] => Err(EscapeError::TrailingBackslash),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(bytes: &[u8]) {
        let text = escape(bytes);
        assert!(std::str::from_utf8(&text).is_ok(), "{bytes:?} does not escape to valid UTF-8");
        assert!(!text.iter().any(|b| matches!(b, b'\t' | b'\n' | b'\r' | 0..0x20 | 0x7f)), "{text:?}");
        assert_eq!(unescape(&text).as_deref(), Ok(bytes));
    }

    #[test]
    fn all_one_and_two_byte_strings_round_trip() {
        round_trip(b"");
        for a in 0..=255 {
            round_trip(&[a]);
            (0..=255).for_each(|b| round_trip(&[a, b]));
        }
    }

    #[test]
    fn long_strings_of_special_bytes_round_trip() {
        const SPECIAL_BYTES: &[u8] = b"\\\\tnrx09afAF\t\n\r\0\x7f\x1b\xc3\xa4\xe2\x82\xac\xff\xf0\x9f";
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        for length in 0..400 {
            let mut next = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                SPECIAL_BYTES[(state >> 33) as usize % SPECIAL_BYTES.len()]
            };
            round_trip(&(0..length).map(|_| next()).collect::<Vec<u8>>());
        }
    }

    #[test]
    fn utf8_text_stays_unescaped() {
        assert_eq!(escape("grüße €\t".as_bytes()), "grüße €\\t".as_bytes());
        assert_eq!(escape(b"\x00\x7f\xff"), b"\\x00\\x7f\\xff");
        assert_eq!(unescape(b"\\x4A\\x4a"), Ok(b"JJ".to_vec()));
    }

    #[test]
    fn rejects_invalid_escapes() {
        assert_eq!(unescape(b"a\\"), Err(EscapeError::TrailingBackslash));
        assert_eq!(unescape(b"\\q"), Err(EscapeError::Unknown(b'q')));
        assert_eq!(unescape(b"\\x1"), Err(EscapeError::InvalidHex));
        assert_eq!(unescape(b"\\x1g"), Err(EscapeError::InvalidHex));
    }
}
