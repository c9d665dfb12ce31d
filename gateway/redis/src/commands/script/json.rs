//! Encodes and decodes Lua's values for `cjson`, within the limits of the run.
//!
//! The texts and the errors are those of Lua CJSON 2.1. No JSON library gives them: its strings are bytes in
//! any encoding, it reads every number that C does, and it writes 14 digits. An [`Error::RuntimeError`] is
//! one that the script may catch. Nothing is recursive, because 1,000 levels can exceed a thread's stack.

use std::borrow::Cow;

use mlua::{Error, Function, Lua, LuaString, Table, Value};

use super::control::Control;
use super::number;

/// The most nested tables, whatever the settings allow. Redis has the same bound on its stack.
const DEPTH_MAX: usize = 8000;
/// A long string is encoded in parts of this size, between which the limits are checked.
const PART_BYTES: usize = 4096;

/// Encodes `value` with the `settings` of `cjson.luau`. `next` is Lua's function of that name.
pub(super) fn encode(
    lua: &Lua,
    control: &Control,
    next: &Function,
    settings: &Table,
    value: Value,
) -> mlua::Result<Value> {
    let mut encoder = Encoder {
        control,
        settings,
        next,
        depth_max: settings.raw_get("encode_max_depth")?,
        digits: settings.raw_get("encode_number_precision")?,
        output: Vec::new(),
        // The text is in memory twice when the VM has copied it.
        bytes_max: control.limits().script_bytes / 2,
    };
    encoder.document(value)?;
    lua.create_string(encoder.output).map(Value::String)
}

/// Decodes `text` with the `settings` of `cjson.luau`.
pub(super) fn decode(
    lua: &Lua,
    control: &Control,
    settings: &Table,
    text: &LuaString,
) -> mlua::Result<Value> {
    let text = text.as_bytes_with_nul();
    if let [0, _, _, ..] | [_, 0, _, ..] = text[..] {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder {
        lua,
        control,
        depth_max: settings.raw_get("decode_max_depth")?,
        allows_invalid_numbers: settings.raw_get("decode_invalid_numbers")?,
        text: &text,
        start: 0,
        at: 0,
    };
    let value = decoder.document()?;
    match decoder.token() {
        Token::End => Ok(value),
        other => Err(decoder.unexpected(&other, "the end")),
    }
}

#[cold]
fn stack_overflow() -> Error {
    Error::runtime(format!("stack overflow: JSON may nest {DEPTH_MAX} tables"))
}

#[cold]
fn cannot_serialise(value: &Value, reason: &str) -> Error {
    Error::runtime(format!(
        "Cannot serialise {}: {reason}",
        match value {
            Value::LightUserData(_) | Value::Error(_) => "userdata",
            other => other.type_name(),
        }
    ))
}

/// How far the encoder has come in a table.
enum Progress {
    Array { written: i64, length: i64 },
    Object { last_key: Value },
}

struct Encoder<'a> {
    control: &'a Control,
    settings: &'a Table,
    /// Lua's `next`. Unlike an iterator of mlua's, it does not borrow the table.
    next: &'a Function,
    depth_max: usize,
    digits: u8,
    output: Vec<u8>,
    bytes_max: usize,
}

impl Encoder<'_> {
    fn check_limits(&self) -> mlua::Result<()> {
        if self.output.len() > self.bytes_max {
            return Err(self.control.stop(self.control.out_of_memory()));
        }
        self.control.check()
    }

    fn document(&mut self, mut value: Value) -> mlua::Result<()> {
        let mut open = Vec::new();
        loop {
            match value {
                Value::Table(table) => open.push((self.open(&table, open.len() + 1)?, table)),
                scalar => self.scalar(&scalar)?,
            }
            value = loop {
                let Some((progress, table)) = open.last_mut() else { return Ok(()) };
                match self.next_element(table, progress)? {
                    Some(element) => break element,
                    None => drop(open.pop()),
                }
            };
        }
    }

    /// Returns the next element of `table` and writes what precedes it, or else writes the table's end.
    fn next_element(&mut self, table: &Table, progress: &mut Progress) -> mlua::Result<Option<Value>> {
        match progress {
            Progress::Array { written, length } if written == length => self.output.push(b']'),
            Progress::Array { written, .. } => {
                *written += 1;
                self.separate();
                return table.raw_get(*written).map(Some);
            }
            Progress::Object { last_key } => match self.next.call((table, &*last_key))? {
                (Value::Nil, _) => self.output.push(b'}'),
                (key, element) => {
                    self.key(&key)?;
                    *last_key = key;
                    return Ok(Some(element));
                }
            },
        }
        Ok(None)
    }

    fn open(&mut self, table: &Table, depth: usize) -> mlua::Result<Progress> {
        self.check_limits()?;
        if depth > self.depth_max {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        if depth > DEPTH_MAX {
            return Err(stack_overflow());
        }
        let length = self.array_length(table)?;
        if length == 0 {
            self.output.push(b'{');
            return Ok(Progress::Object { last_key: Value::Nil });
        }
        self.output.push(b'[');
        Ok(Progress::Array { written: 0, length })
    }

    /// Returns the length of a table that is encoded as an array, or 0 for an object.
    fn array_length(&self, table: &Table) -> mlua::Result<i64> {
        /// A larger key, such as a time in milliseconds, makes an object in Redis on x86.
        const INDEX_MAX: i64 = i32::MAX as i64;
        let mut length = 0;
        let mut count = 0;
        for pair in table.pairs::<Value, Value>() {
            self.control.check()?;
            let (Value::Integer(index @ 1..=INDEX_MAX), _) = pair? else { return Ok(0) };
            length = index.max(length);
            count += 1;
        }
        if length == count {
            return Ok(length);
        }
        let ratio: i64 = self.settings.raw_get("sparse_ratio")?;
        if ratio == 0 || length <= count * ratio || length <= self.settings.raw_get::<i64>("sparse_safe")? {
            return Ok(length);
        }
        if self.settings.raw_get("sparse_convert")? {
            return Ok(0);
        }
        Err(Error::runtime("Cannot serialise table: excessively sparse array"))
    }

    /// Writes the comma before an element that is not the first. No value ends with an opening bracket.
    fn separate(&mut self) {
        if !matches!(self.output.last(), Some(b'[' | b'{')) {
            self.output.push(b',');
        }
    }

    fn key(&mut self, key: &Value) -> mlua::Result<()> {
        self.separate();
        match key {
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => {
                self.output.push(b'"');
                self.scalar(key)?;
                self.output.push(b'"');
            }
            other => return Err(cannot_serialise(other, "table key must be a number or string")),
        }
        self.output.push(b':');
        Ok(())
    }

    fn scalar(&mut self, value: &Value) -> mlua::Result<()> {
        self.check_limits()?;
        let word = match *value {
            Value::String(ref text) => return self.string(&text.as_bytes()),
            Value::Integer(integer) => return self.number(integer as f64),
            Value::Number(number) => return self.number(number),
            Value::Boolean(true) => "true",
            Value::Boolean(false) => "false",
            _ if value.is_nil() || value.is_null() => "null",
            _ => return Err(cannot_serialise(value, "type not supported")),
        };
        self.output.extend_from_slice(word.as_bytes());
        Ok(())
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        let mut buffer = number::Buffer::default();
        let text = if number.is_finite() {
            number::format(number, self.digits, &mut buffer)
        } else {
            match self.settings.raw_get("encode_invalid_numbers")? {
                Value::Boolean(false) => {
                    return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
                }
                Value::Boolean(true) if number.is_nan() => b"nan".as_slice(),
                Value::Boolean(true) => number::format(number, self.digits, &mut buffer),
                _ => b"null".as_slice(),
            }
        };
        self.output.extend_from_slice(text);
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        let needs_escape = |byte: &u8| matches!(byte, 0..0x20 | b'"' | b'\\' | b'/' | 0x7F);
        self.output.push(b'"');
        for mut rest in text.chunks(PART_BYTES) {
            while let Some(at) = rest.iter().position(needs_escape) {
                self.output.extend_from_slice(&rest[..at]);
                self.escape(rest[at]);
                rest = &rest[at + 1..];
            }
            self.output.extend_from_slice(rest);
            self.check_limits()?;
        }
        self.output.push(b'"');
        Ok(())
    }

    fn escape(&mut self, byte: u8) {
        let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
        match ESCAPES.iter().find(|(_, escaped)| *escaped == byte) {
            Some((letter, _)) => self.output.extend([b'\\', *letter]),
            None => self.output.extend([b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]),
        }
    }
}

/// The letters that may follow a backslash, besides `u`, and the bytes for which they stand.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
    (b'b', 0x08),
    (b'f', 0x0C),
];

enum Token<'a> {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Colon,
    Comma,
    String(Cow<'a, [u8]>),
    Number(f64),
    Boolean(bool),
    Null,
    End,
    /// Has the description of the problem.
    Invalid(&'static str),
}

/// A table whose end the decoder has not reached.
struct OpenTable {
    table: Table,
    is_object: bool,
    /// The number of its elements so far.
    count: usize,
}

struct Decoder<'a> {
    lua: &'a Lua,
    control: &'a Control,
    depth_max: usize,
    allows_invalid_numbers: bool,
    /// Its last byte is 0. As in C, the first such byte ends the input, so `at` never passes it.
    text: &'a [u8],
    /// Where the latest token begins, or where its problem is.
    start: usize,
    at: usize,
}

impl<'a> Decoder<'a> {
    fn document(&mut self) -> mlua::Result<Value> {
        let first = self.token();
        let (document, root) = self.begin_value(first, 1)?;
        let mut open = Vec::from_iter(root);
        while let (depth, Some(parent)) = (open.len(), open.last_mut()) {
            let Some(mut token) = self.next_element(parent.is_object, parent.count)? else {
                open.pop();
                continue;
            };
            parent.count += 1;
            let mut key = Value::Number(parent.count as f64);
            if parent.is_object {
                key = Value::String(self.key(token)?);
                token = self.token();
            }
            let (value, child) = self.begin_value(token, depth + 1)?;
            parent.table.raw_set(key, value)?;
            open.extend(child);
        }
        Ok(document)
    }

    /// Returns the value that begins with `token`. A table is still empty, and is also returned as open.
    fn begin_value(&mut self, token: Token<'a>, depth: usize) -> mlua::Result<(Value, Option<OpenTable>)> {
        self.control.check()?;
        let scalar = match token {
            Token::ObjectBegin | Token::ArrayBegin => {
                let table = self.open(depth)?;
                let is_object = matches!(token, Token::ObjectBegin);
                return Ok((Value::Table(table.clone()), Some(OpenTable { table, is_object, count: 0 })));
            }
            Token::String(text) => Value::String(self.lua.create_string(text)?),
            Token::Number(number) => Value::Number(number),
            Token::Boolean(boolean) => Value::Boolean(boolean),
            Token::Null => Value::NULL,
            other => return Err(self.unexpected(&other, "value")),
        };
        Ok((scalar, None))
    }

    fn open(&self, depth: usize) -> mlua::Result<Table> {
        if depth > self.depth_max {
            let message = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(Error::runtime(message));
        }
        if depth > DEPTH_MAX { Err(stack_overflow()) } else { self.lua.create_table() }
    }

    /// Returns the first token of the element after `count` others, or `None` at the end of their table.
    fn next_element(&mut self, is_object: bool, count: usize) -> mlua::Result<Option<Token<'a>>> {
        match (self.token(), is_object) {
            (Token::ObjectEnd, true) | (Token::ArrayEnd, false) => Ok(None),
            (first, _) if count == 0 => Ok(Some(first)),
            (Token::Comma, _) => Ok(Some(self.token())),
            (other, true) => Err(self.unexpected(&other, "comma or object end")),
            (other, false) => Err(self.unexpected(&other, "comma or array end")),
        }
    }

    /// Decodes the key `token`, and skips its colon.
    fn key(&mut self, token: Token<'a>) -> mlua::Result<LuaString> {
        let Token::String(key) = token else { return Err(self.unexpected(&token, "object key string")) };
        match self.token() {
            Token::Colon => self.lua.create_string(key),
            other => Err(self.unexpected(&other, "colon")),
        }
    }

    #[cold]
    fn unexpected(&self, token: &Token<'_>, expected: &str) -> Error {
        let found = match token {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::String(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(problem) => *problem,
        };
        Error::runtime(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    fn token(&mut self) -> Token<'a> {
        self.at += self.rest().iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.start = self.at;
        let (token, length) = match self.rest() {
            [b'{', ..] => (Token::ObjectBegin, 1),
            [b'}', ..] => (Token::ObjectEnd, 1),
            [b'[', ..] => (Token::ArrayBegin, 1),
            [b']', ..] => (Token::ArrayEnd, 1),
            [b':', ..] => (Token::Colon, 1),
            [b',', ..] => (Token::Comma, 1),
            [b't', b'r', b'u', b'e', ..] => (Token::Boolean(true), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Boolean(false), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Null, 4),
            [0, ..] => (Token::End, 0),
            [b'"', ..] => {
                return self.string().map(Token::String).unwrap_or_else(|problem| {
                    self.start = self.at;
                    Token::Invalid(problem)
                });
            }
            rest => self.number(rest),
        };
        self.at += length;
        token
    }

    /// Returns the number with which `text` starts, and its length.
    fn number(&self, text: &[u8]) -> (Token<'a>, usize) {
        let starts_like_json = matches!(text, [b'-' | b'0'..=b'9', ..]);
        let is_beyond_json = match text.strip_prefix(b"-").unwrap_or(text) {
            [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
            [b'i' | b'I', b'n' | b'N', b'f' | b'F', ..] | [b'n' | b'N', b'a' | b'A', b'n' | b'N', ..] => true,
            _ => text.starts_with(b"+"),
        };
        let is_allowed = if is_beyond_json { self.allows_invalid_numbers } else { starts_like_json };
        if !is_allowed && !starts_like_json {
            return (Token::Invalid("invalid token"), 0);
        }
        match number::parse_prefix(text).filter(|_| is_allowed) {
            Some((number, length)) => (Token::Number(number), length),
            None => (Token::Invalid("invalid number"), 0),
        }
    }

    /// Reads a string from its opening quote on. After a problem, `at` is its position.
    fn string(&mut self) -> Result<Cow<'a, [u8]>, &'static str> {
        let mut unescaped = Vec::new();
        self.at += 1;
        loop {
            let rest = self.rest();
            let plain = &rest[..rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | 0)).count()];
            self.at += plain.len();
            match self.rest() {
                [b'"', ..] => {
                    self.at += 1;
                    if unescaped.is_empty() {
                        return Ok(Cow::Borrowed(plain));
                    }
                    unescaped.extend_from_slice(plain);
                    return Ok(Cow::Owned(unescaped));
                }
                escape @ [b'\\', b'u', ..] => {
                    let character = unicode_escape(escape).ok_or("invalid unicode escape code")?;
                    unescaped.extend_from_slice(plain);
                    unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += UNICODE_ESCAPE_BYTES * character.len_utf16();
                }
                [b'\\', letter, ..] => {
                    let (_, byte) = ESCAPES.iter().find(|it| it.0 == *letter).ok_or("invalid escape code")?;
                    unescaped.extend_from_slice(plain);
                    unescaped.push(*byte);
                    self.at += 2;
                }
                _ => return Err("unexpected end of string"),
            }
        }
    }
}

/// The length of an escape such as `\u00e9`.
const UNICODE_ESCAPE_BYTES: usize = 6;

/// Decodes the `\u` escape with which `text` starts, or the two that form a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<UNICODE_ESCAPE_BYTES>().0.iter().map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter().map(|digit| char::from(*digit).to_digit(16));
        digits.try_fold(0_u16, |unit, digit| Some((unit << 4) | digit? as u16))
    });
    char::decode_utf16(units).next()?.ok()
}
