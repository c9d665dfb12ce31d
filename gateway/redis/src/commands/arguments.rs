//! Arguments that several families of commands share. Every error is the reply that Redis gives.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;

/// Returns whether `word` is the option `name`, in any case.
pub(crate) fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Returns the value of the option that `word` names, or a syntax error.
pub(crate) fn choice<T: Copy>(word: &[u8], options: &[(&str, T)]) -> Result<T, Value> {
    options.iter().find(|(name, _)| is(word, name)).map(|(_, value)| *value).ok_or_else(error::syntax)
}

/// Parses an integer that is `min` or more. Anything else gets the error `message`.
pub(crate) fn at_least(text: &[u8], min: usize, message: &str) -> Result<usize, Value> {
    let number = parse_integer(text).and_then(|number| usize::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or_else(|| Value::error(message))
}

/// Parses the number of elements to pop, which may be 0.
pub(crate) fn count(text: &[u8]) -> Result<usize, Value> {
    at_least(text, 0, "ERR value is out of range, must be positive")
}

/// Parses a limit, where 0 means none. Anything else gets the error `message`.
pub(crate) fn limit(text: &[u8], message: &str) -> Result<usize, Value> {
    at_least(text, 0, message).map(unlimited_if_zero)
}

/// Returns the bound that `count` sets in an option where 0 means none.
pub(crate) fn unlimited_if_zero(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// Parses an integer whose sign selects a mode, and which must therefore have a negation.
pub(crate) fn signed_count(text: &[u8]) -> Result<i64, Value> {
    match error::integer(text)? {
        i64::MIN => Err(Value::error(format!(
            "ERR value is out of range, value must between {} and {}",
            -i64::MAX,
            i64::MAX
        ))),
        count => Ok(count),
    }
}

/// Parses a decimal number, a hexadecimal integer or an infinity. Returns `None` for anything else, and for a
/// number that overflows or that underflows to zero.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let magnitude = text.strip_prefix(['-', '+']).unwrap_or(text);
    if let Some(("0x" | "0X", digits)) = magnitude.split_at_checked(2) {
        let number = u128::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'))? as f64;
        return Some(if text.starts_with('-') { -number } else { number });
    }
    let number: f64 = text.parse().ok()?;
    let mut significand = text.bytes().take_while(|byte| !matches!(byte, b'e' | b'E'));
    let is_out_of_range =
        (number.is_infinite() || number == 0.0) && significand.any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_out_of_range).then_some(number)
}

/// Like [`parse_double`], but skips leading white space, and takes an empty text as 0.
pub(crate) fn parse_lenient_double(text: &[u8]) -> Option<f64> {
    if text.is_empty() { Some(0.0) } else { parse_double(text.trim_ascii_start()) }
}

/// Returns the positions from `first` to `last` inclusive among `length` elements. A negative position counts
/// from the end. The result lies within `0..length`, and is `0..0` if it is empty.
pub(crate) fn index_range(first: i64, last: i64, length: usize) -> Range<usize> {
    let length = length as i128;
    let from_start = |index: i64| i128::from(index) + if index < 0 { length } else { 0 };
    let start = from_start(first).max(0);
    let end = (from_start(last) + 1).min(length);
    if start < end { start as usize..end as usize } else { 0..0 }
}

/// Parses `numkeys key... end [COUNT count]` of `LMPOP`, `ZMPOP` and their blocking forms. Returns the keys,
/// the one of `ends` that is named, and the count.
pub(crate) fn multi_pop<'a, T: Copy>(
    words: &'a [Bytes],
    ends: &[(&str, T)],
) -> Result<(&'a [Bytes], T, usize), Value> {
    let (key_count, words) = words.split_first().ok_or_else(error::syntax)?;
    let key_count = at_least(key_count, 1, "ERR numkeys should be greater than 0")?;
    let Some((keys, [end, options @ ..])) = words.split_at_checked(key_count) else {
        return Err(error::syntax());
    };
    let end = choice(end, ends)?;
    let (count, rest) = match options {
        [option, count, rest @ ..] if is(option, "count") => {
            (at_least(count, 1, "ERR count should be greater than 0")?, rest)
        }
        rest => (1, rest),
    };
    if rest.is_empty() { Ok((keys, end, count)) } else { Err(error::syntax()) }
}

/// Parses a timeout in seconds, which may have a fraction. Returns `None` for 0, or the error reply.
pub(crate) fn parse_timeout_seconds(arg: &[u8], now_ms: u64) -> Result<Option<Duration>, Value> {
    let seconds =
        parse_double(arg).ok_or_else(|| Value::error("ERR timeout is not a float or out of range"))?;
    // The conversion saturates.
    to_timeout((seconds * 1000.0).ceil() as i64, now_ms)
}

/// Parses a timeout in milliseconds. Returns `None` for 0, or the error reply.
pub(crate) fn parse_timeout_ms(arg: &[u8], now_ms: u64) -> Result<Option<Duration>, Value> {
    let ms =
        parse_integer(arg).ok_or_else(|| Value::error("ERR timeout is not an integer or out of range"))?;
    to_timeout(ms, now_ms)
}

fn to_timeout(ms: i64, now_ms: u64) -> Result<Option<Duration>, Value> {
    if ms < 0 {
        return Err(Value::error("ERR timeout is negative"));
    }
    if ms.checked_add_unsigned(now_ms).is_none() {
        return Err(Value::error("ERR timeout is out of range"));
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms.unsigned_abs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_out_of_range_are_refused() {
        for (text, number) in [("-.5", -0.5), ("+Inf", f64::INFINITY), ("0e999", 0.0), ("-0x10", -16.0)] {
            assert_eq!(parse_double(text.as_bytes()), Some(number), "{text}");
        }
        for text in ["", " 1", "1 ", "nan", "1e999", "1e-999", "0x", "0x+1", "0\u{663}"] {
            assert_eq!(parse_double(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn index_ranges_are_clamped() {
        assert_eq!(index_range(i64::MIN, i64::MAX, 3), 0..3);
        assert_eq!(index_range(-2, -1, 3), 1..3);
        for (first, last, length) in [(0, -4, 3), (3, 9, 3), (2, 1, 3), (0, -1, 0)] {
            assert_eq!(index_range(first, last, length), 0..0);
        }
    }
}
