//! Escapes the characters that a terminal would obey instead of showing. The CLI and the log both use it.

use std::fmt::Write;

/// Returns whether `c` can control a terminal, or change how the text around it is shown: the C0 and C1
/// controls, DEL, Unicode's bidirectional controls, and its line and paragraph separators.
pub fn is_control(c: char) -> bool {
    let is_direction_mark = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}');
    c.is_control() || is_direction_mark || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `bytes` with `\xNN` for each byte of a [control](is_control) or of invalid UTF-8, and `\r` for a
/// carriage return. Tabs, newlines and backslashes stay, so a line of `flotilla export` keeps its meaning.
pub fn text(bytes: &[u8]) -> String {
    fn push_hex(text: &mut String, bytes: &[u8]) {
        for byte in bytes {
            // Writing to a string cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\t' | '\n' => text.push(c),
                '\r' => text.push_str("\\r"),
                _ if is_control(c) => push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(c),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Returns JSON with the same value as `json`, and `\uNNNN` for each [control](is_control) in its strings.
/// `json` may be a part of a document, and may have only spaces and newlines between its tokens.
pub fn json(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if c != '\n' && is_control(c) {
            let _ = write!(text, "\\u{:04x}", u32::from(c));
        } else {
            text.push(c);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_escapes_controls_and_invalid_utf8() {
        assert_eq!(text(b"\x1b[2J\x07\x08\0\x7f\r\n"), "\\x1b[2J\\x07\\x08\\x00\\x7f\\r\n");
        assert_eq!(text(b"\x9b\xe2\x80"), r"\x9b\xe2\x80");
        assert_eq!(text("\u{9b}\u{202e}\u{2066}".as_bytes()), r"\xc2\x9b\xe2\x80\xae\xe2\x81\xa6");
    }

    #[test]
    fn text_keeps_what_people_read() {
        let readable = "grüße\t€ שלום 👩\u{200d}🚀 C:\\dir\n{\"a\": \"b\\n\"}\n";
        assert_eq!(text(readable.as_bytes()), readable);
    }

    #[test]
    fn json_escapes_the_controls_that_json_allows() {
        assert_eq!(json("[\"é\u{7f}\u{9b}\u{202e}\\n\"]\n"), "[\"é\\u007f\\u009b\\u202e\\n\"]\n");
    }
}
