//! Makes Luau read string literals as Lua 5.1 does, for which `\x`, `\z` and `\u` are just those letters.

/// Returns `script` without the backslashes of these escapes. Comments and long strings stay as they are.
pub(super) fn remove_newer_escapes(script: &[u8]) -> Vec<u8> {
    let mut result = Vec::with_capacity(script.len());
    let mut quote = None;
    let mut rest = script;
    while let Some(&first) = rest.first() {
        let length = match (quote, rest) {
            (Some(_), [b'\\', b'x' | b'z' | b'u', ..]) => {
                rest = &rest[1..];
                1
            }
            (Some(_), [b'\\', _, ..]) => 2,
            (Some(_), _) => {
                quote = quote.filter(|quote| *quote != first);
                1
            }
            (None, [b'"' | b'\'', ..]) => {
                quote = Some(first);
                1
            }
            (None, [b'-', b'-', comment @ ..]) => {
                let line = || comment.iter().take_while(|byte| !matches!(byte, b'\r' | b'\n')).count();
                2 + long_string_length(comment).unwrap_or_else(line)
            }
            (None, _) => long_string_length(rest).unwrap_or(1),
        };
        result.extend_from_slice(&rest[..length]);
        rest = &rest[length..];
    }
    result
}

/// Returns the length of the long string, such as `[=[text]=]`, with which `text` starts.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let level = bracket_level(text, b'[')?;
    let end = (0..text.len()).find(|at| bracket_level(&text[*at..], b']') == Some(level));
    Some(end.map_or(text.len(), |at| at + level + 2))
}

/// Returns the number of equal signs, if `text` starts with two `bracket`s that have only those between them.
fn bracket_level(text: &[u8], bracket: u8) -> Option<usize> {
    let rest = text.strip_prefix(&[bracket])?;
    let level = rest.iter().take_while(|byte| **byte == b'=').count();
    (rest.get(level) == Some(&bracket)).then_some(level)
}
