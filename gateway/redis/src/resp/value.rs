//! [`Value`]: a reply, independent of the protocol version.
//!
//! Commands reply with the types of RESP3. The encoder in `output` turns them into the types of RESP2 for a
//! client that has not sent `HELLO 3`. See <https://valkey.io/topics/protocol/>.

use bytes::Bytes;

/// The version of the protocol in which a connection's replies are encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    /// The version of a new connection.
    #[default]
    Resp2,
    /// The version after `HELLO 3`.
    Resp3,
}

/// A reply. Encoding and dropping it are recursive, so its creator must bound the depth of nesting.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// A status such as `OK`. Line breaks are sent as spaces.
    Simple(Bytes),
    /// An error, which begins with a code such as `ERR`. Line breaks are sent as spaces.
    Error(Bytes),
    /// A signed 64-bit integer (`:` in RESP).
    Integer(i64),
    /// A string of any bytes.
    Bulk(Bytes),
    /// A missing string.
    Null,
    /// A missing array, such as the reply of an aborted `EXEC`. Only RESP2 tells it from [`Value::Null`].
    NullArray,
    /// An ordered list of values of any types (`*` in RESP).
    Array(Vec<Self>),
    /// A map. In RESP2 it is an array of alternating keys and values.
    Map(Vec<(Self, Self)>),
    /// A map that RESP2 sends as an array of two-element arrays, such as the reply of `XREAD`.
    NestedMap(Vec<(Self, Self)>),
    /// An array of two-element arrays, such as members with their scores. In RESP2 it is one flat array.
    Pairs(Vec<(Self, Self)>),
    /// A message of pub/sub. In RESP2 it is an array.
    Push(Vec<Self>),
    /// Several replies to one command, such as those of `SUBSCRIBE`. They are sent without a header.
    Replies(Vec<Self>),
    /// A set. In RESP2 it is an array.
    Set(Vec<Self>),
    /// A floating-point number. In RESP2 it is a string.
    Double(f64),
    /// A boolean. In RESP2 it is 1 or 0.
    Boolean(bool),
    /// The digits of an integer of any size. In RESP2 it is a string.
    BigNumber(Bytes),
    /// Text that a client shows without quoting it. In RESP2 it is a string.
    Verbatim {
        /// The format of the text, such as `txt`.
        format: [u8; 3],
        /// The content, without the format prefix.
        text: Bytes,
    },
}

impl Value {
    /// The status `OK`.
    pub const OK: Self = Self::simple("OK");

    /// Returns a status.
    pub const fn simple(text: &'static str) -> Self {
        Self::Simple(Bytes::from_static(text.as_bytes()))
    }

    /// Returns an error. `message` begins with a code such as `ERR`.
    pub fn error(message: impl Into<String>) -> Self {
        Self::Error(message.into().into())
    }

    /// Returns a string.
    pub fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::Bulk(bytes.into())
    }

    /// Returns plain text for people, such as the reply of `INFO`.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Verbatim { format: *b"txt", text: text.into().into() }
    }

    /// Returns the lines of `text` as the reply to a `HELP` subcommand.
    pub fn help(text: &'static str) -> Self {
        Self::Array(text.lines().map(Self::simple).collect())
    }

    /// Returns a count or a length as an integer.
    pub fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns whether this is an error.
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }
}

impl From<i64> for Value {
    fn from(integer: i64) -> Self {
        Self::Integer(integer)
    }
}

impl From<Option<Bytes>> for Value {
    fn from(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }
}

/// Formats `number` as Redis does: with the fewest digits that identify it, and with an exponent only if it
/// would otherwise need many zeros.
pub fn format_double(number: f64) -> String {
    /// Redis prints all digits of integers up to this magnitude.
    const INTEGER_MAX: f64 = (1_u64 << 62) as f64;
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() || number == 0.0 {
        return number.to_string();
    }
    if number.fract() == 0.0 && number.abs() <= INTEGER_MAX {
        return itoa::Buffer::new().format(number as i64).to_owned();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, Ok(exponent))) = scientific.split_once('e').map(|(m, e)| (m, e.parse::<i64>()))
    else {
        return scientific;
    };
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i64;
    // The power of ten of the last digit.
    let scale = exponent + 1 - digits;
    if (-6..8).contains(&scale) || scale < 0 && exponent.abs() < 4 {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

/// Returns a map with fixed names.
pub(crate) fn map(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_are_formatted_as_in_redis() {
        let cases = [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.5, "3.5"),
            (1e18, "1000000000000000000"),
            (1e19, "1e+19"),
            (1.234_567_890_123_456_7e19, "12345678901234567000"),
            (0.000_001, "0.000001"),
            (-1.5e-7, "-1.5e-7"),
            (0.1 + 0.2, "0.30000000000000004"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ];
        for (number, text) in cases {
            assert_eq!(format_double(number), text);
        }
    }
}
