//! Rewrites a script so that it means in Luau what it means in Lua 5.1. Line numbers stay the same.
//!
//! * In a string, `\x`, `\z` and `\u` are just those letters.
//! * `#` ignores `__len`. `#list` becomes `__lua^list`, because `^` takes the same operand as `#` does.
//! * A function with `...` has a local variable `arg`. It holds the arguments, unless the body uses `...`.
//!
//! `__lua` is the table `dialect` of `sandbox.luau`. The sandbox does not rely on any of this for its safety.

use std::collections::BTreeSet;

/// Precedes each script, on its first line. Besides naming the arguments, it keeps a script from starting
/// with a compiler directive such as `--!optimize 2`.
const PROLOGUE: &[u8] = b"local KEYS, ARGV, __lua = ...; ";

/// Returns the Luau text for `script`.
pub(super) fn translate(script: &[u8]) -> Vec<u8> {
    let mut tokens = tokenize(script);
    // The replacement is slower, and only these names lead to a metatable that a script can change.
    if tokens.iter().any(|token| matches!(*token, b"setmetatable" | b"_G")) {
        tokens.iter_mut().filter(|token| **token == b"#").for_each(|token| *token = b" __lua^");
    }
    if tokens.contains(&b"arg".as_slice()) {
        declare_arg(&mut tokens);
    }
    [PROLOGUE, &tokens.concat()].concat()
}

/// Returns whether `script` has the word `publish`, in any case, outside its comments.
pub(super) fn names_publish(script: &[u8]) -> bool {
    let has_word = |text: &[u8]| text.windows(7).any(|word| word.eq_ignore_ascii_case(b"publish"));
    has_word(script) && tokenize(script).into_iter().any(|token| !token.starts_with(b"--") && has_word(token))
}

/// Returns false if `script` cannot see a reply to `PUBLISH`: each use of `redis.call` or `redis.pcall` is a
/// statement, names another command, or defines a local alias of which the same holds.
pub(super) fn may_use_receivers(script: &[u8]) -> bool {
    let mut tokens = tokenize(script);
    tokens.retain(|token| !token.trim_ascii().is_empty() && !token.starts_with(b"--"));
    let is_word = |token: &[u8]| token.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    let mut aliases = BTreeSet::<&[u8]>::new();
    // In a table constructor, a semicolon does not end a statement.
    let mut open_braces = 0;
    for index in 0..tokens.len() {
        let (before, rest) = tokens.split_at(index);
        open_braces += i32::from(rest[0] == b"{") - i32::from(rest[0] == b"}");
        let after = match rest {
            [b"redis" | b"server", b".", b"call" | b"pcall", after @ ..] => after,
            [name, after @ ..] if aliases.contains(name) => after,
            [b"redis" | b"server", b".", name, ..] if is_word(name) => continue,
            [b"redis" | b"server" | b"_G", ..] => return true,
            _ => continue,
        };
        let starts_statement = match before.last().copied() {
            Some(b"and" | b"or" | b"not" | b"return" | b"in" | b"if" | b"elseif" | b"while" | b"until") => {
                false
            }
            None | Some(b";" | b")" | b"]" | b"}" | [b'"' | b'\'', ..]) => open_braces == 0,
            Some(token) => is_word(token),
        };
        match (before, after) {
            (_, [b"(", ..]) if starts_statement => {}
            (_, [b"(", [b'"' | b'\'', name @ .., _], b"," | b")", ..])
                if is_word(name) && !name.to_ascii_lowercase().ends_with(b"publish") => {}
            ([.., b"local", alias, b"="], [next, ..]) if is_word(next) || *next == b";" => {
                aliases.insert(alias);
            }
            _ => return true,
        }
    }
    false
}

/// A function whose `end` has not been reached.
#[derive(Default)]
struct OpenFunction {
    is_variadic: bool,
    /// The index of the token that closes the parameters.
    parenthesis: Option<usize>,
    open_blocks: usize,
}

/// Declares `arg` at the start of each function with `...`.
fn declare_arg(tokens: &mut [&[u8]]) {
    let mut functions = Vec::new();
    for index in 0..tokens.len() {
        if tokens[index] == b"function" {
            functions.push(OpenFunction::default());
        }
        let Some(function) = functions.last_mut() else { continue };
        match (tokens[index], function.parenthesis) {
            (b"...", None) => function.is_variadic = true,
            (b")", None) => {
                function.parenthesis = Some(index);
                if function.is_variadic {
                    tokens[index] = b") local arg = __lua.pack(...);";
                }
            }
            (b"...", Some(parenthesis)) => tokens[parenthesis] = b") local arg;",
            (b"do" | b"if", _) => function.open_blocks += 1,
            (b"end", _) if function.open_blocks > 0 => function.open_blocks -= 1,
            (b"end", _) => functions.truncate(functions.len() - 1),
            _ => {}
        }
    }
}

/// Splits `script` into words, strings, comments, `...` and other bytes. It leaves out the backslashes of the
/// newer escapes, and splits their strings there.
fn tokenize(script: &[u8]) -> Vec<&[u8]> {
    let mut tokens = Vec::new();
    let mut rest = script;
    while !rest.is_empty() {
        let length = match rest {
            [quote @ (b'"' | b'\''), ..] => {
                let mut at = 1;
                while rest.get(at).is_some_and(|byte| byte != quote) {
                    match rest[at..] {
                        [b'\\', b'x' | b'z' | b'u', ..] => {
                            tokens.push(&rest[..at]);
                            rest = &rest[at + 1..];
                            at = 1;
                        }
                        [b'\\', ..] => at += 2,
                        _ => at += 1,
                    }
                }
                rest.len().min(at + 1)
            }
            [b'-', b'-', comment @ ..] => {
                let line = || comment.iter().take_while(|byte| !matches!(byte, b'\r' | b'\n')).count();
                2 + long_string_length(comment).unwrap_or_else(line)
            }
            [b'.', b'.', b'.', ..] => 3,
            [b'[', ..] => long_string_length(rest).unwrap_or(1),
            _ => rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count().max(1),
        };
        tokens.push(&rest[..length]);
        rest = &rest[length..];
    }
    tokens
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
