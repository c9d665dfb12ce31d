//! Integer flags and settings that accept a unit: `500ms`, `10m`, `64MiB`, `100MiB/s`.
//!
//! A duration other than 0 needs a unit, because one reader takes `100` for milliseconds and another for
//! seconds. The name of a size or a rate states what a bare number means (`--part-bytes`).
//!
//! Sizes use the syntax of `bytesize`: `KiB`, `MiB` and `GiB` are powers of 1024, and `kB`, `MB` and `GB` are
//! powers of 1000. A suffix must end in an upper-case `B`, and a fraction of a byte is dropped. Durations are
//! parsed by [`crate::duration`].

use std::fmt;
use std::str::FromStr;

use flotilla_proto::ctrl_v1::settings::{DURATION_UNITS, Setting};
use serde::Serialize;

use crate::duration;

/// The largest accepted value, which is the largest TOML integer. The limit also catches overflow, on which
/// `bytesize` saturates.
const VALUE_MAX: u64 = i64::MAX as u64;

/// Suffixes and their factors, in descending order.
type Suffixes = &'static [(&'static str, u64)];

const SECONDS_SUFFIXES: Suffixes = &[("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)];
const BYTES_SUFFIXES: Suffixes = &[
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1000),
    ("B", 1),
];

/// The base unit of an integer flag or setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// A plain number, which takes no suffix.
    Number,
    /// A duration in milliseconds.
    Milliseconds,
    /// A duration in seconds.
    Seconds,
    /// A size in bytes.
    Bytes,
    /// A rate in bytes per second. The suffix `/s` is optional on input.
    BytesPerSecond,
}

impl Unit {
    /// Returns the unit that the name of a field states. Words may be separated by `-` or `_`.
    pub fn of(name: &str) -> Self {
        let words: Vec<&str> = name.split(['-', '_']).collect();
        match words.as_slice() {
            [.., "bytes", "per", "second"] => Self::BytesPerSecond,
            [.., "ms"] => Self::Milliseconds,
            _ if words.contains(&"bytes") => Self::Bytes,
            _ => Self::Number,
        }
    }

    /// Returns the unit in which a cluster setting is stored.
    pub fn of_setting(setting: &Setting) -> Self {
        match setting.duration_unit {
            Some("s") => Self::Seconds,
            Some(_) => Self::Milliseconds,
            None => Self::of(setting.name),
        }
    }

    /// Parses `text` into a number of base units.
    ///
    /// # Errors
    /// Returns a message with examples if `text` is malformed, has a suffix of another kind or is 2^63 base
    /// units or more, or if it is a duration that lacks a unit or is not a whole number of base units.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        let is_duration = matches!(self, Self::Milliseconds | Self::Seconds);
        let bare = text.parse::<u64>().ok().filter(|number| *number == 0 || !is_duration);
        let value = bare.or_else(|| match self {
            Self::Number => None,
            Self::Milliseconds => whole_units(text, 1_000_000),
            Self::Seconds => whole_units(text, 1_000_000_000),
            Self::Bytes => size_with_suffix(text),
            Self::BytesPerSecond => text
                .strip_suffix("/s")
                .map_or_else(|| size_with_suffix(text), |size| Self::Bytes.parse(size).ok()),
        });
        value.filter(|value| *value <= VALUE_MAX).ok_or_else(|| format!("expected {}", self.syntax()))
    }

    /// Formats `value` exactly, with the largest suffix that divides it, so that [`Unit::parse`] reads it
    /// back.
    pub fn format(self, value: u64) -> String {
        let suffixes: Suffixes = match self {
            Self::Number => &[],
            Self::Milliseconds => DURATION_UNITS,
            Self::Seconds => SECONDS_SUFFIXES,
            Self::Bytes | Self::BytesPerSecond => BYTES_SUFFIXES,
        };
        let per_second = if self == Self::BytesPerSecond { "/s" } else { "" };
        match suffixes.iter().find(|(_, factor)| value != 0 && value.is_multiple_of(*factor)) {
            Some((suffix, factor)) => format!("{}{suffix}{per_second}", value / factor),
            None => value.to_string(),
        }
    }

    /// Formats an inclusive range for an error message: `from 5MiB to 5GiB`.
    pub(crate) fn format_range(self, min: u64, max: u64) -> String {
        format!("from {} to {}", self.format(min), self.format(max))
    }

    fn syntax(self) -> &'static str {
        match self {
            Self::Number => "a non-negative integer",
            Self::Milliseconds => "whole milliseconds with a unit of ms, s, m, h or d, such as 500ms or 10s",
            Self::Seconds => "whole seconds with a unit of s, m, h or d, such as 30s or 10m",
            Self::Bytes => "a size in B, kB, MB, GB, TB, KiB, MiB, GiB or TiB, such as 64MiB",
            Self::BytesPerSecond => "a rate in B/s, kB/s, MB/s, GB/s, KiB/s, MiB/s or GiB/s, such as 50MB/s",
        }
    }
}

/// Returns the key in the settings file for a field. Only the field, an integer, states a duration's unit.
pub fn key_of(field: &str) -> &str {
    field.strip_suffix("_ms").unwrap_or(field)
}

/// Returns the name of the flag for a field, without the leading `--`.
pub fn flag_of(field: &str) -> String {
    key_of(field).replace('_', "-")
}

/// Parses a size in bytes, for a flag that is a plain integer rather than a [`Size`].
///
/// # Errors
/// Returns a message for the user if `text` is not a size or does not fit into `T`.
pub fn parse_size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    T::try_from(Unit::Bytes.parse(text)?).map_err(|_| "the size is too large".to_owned())
}

/// Parses a whole number from 1.
pub(crate) fn parse_positive(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|number| *number > 0).ok_or("expected a whole number of at least 1")
}

/// Parses a size whose suffix ends in `B`, so that `10m` cannot be taken for ten minutes, nor `50Mb`
/// (megabits) for megabytes. A fraction of one byte is rejected rather than truncated, because 0 means
/// unlimited for rates.
fn size_with_suffix(text: &str) -> Option<u64> {
    let bytes = text.parse::<bytesize::ByteSize>().ok().filter(|_| text.ends_with('B'))?.0;
    (bytes > 0 || !text.contains(|c| matches!(c, '1'..='9'))).then_some(bytes)
}

/// Parses a duration as a multiple of `unit_nanos`. A remainder is rejected rather than rounded, because
/// rounding could yield 0, which disables many settings.
fn whole_units(text: &str, unit_nanos: u128) -> Option<u64> {
    let nanos = duration::parse_with_unit(text, "")?.as_nanos();
    u64::try_from(nanos / unit_nanos).ok().filter(|_| nanos.is_multiple_of(unit_nanos))
}

/// Defines a flag type whose `FromStr` and `Display` use a [`Unit`], which lets clap parse it and print its
/// default.
macro_rules! flag_type {
    ($(#[$doc:meta])* $name:ident, $unit:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                $unit.parse(text).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&$unit.format(self.0))
            }
        }
    };
}

flag_type! {
    /// The value of a duration flag, in milliseconds.
    Millis, Unit::Milliseconds
}
flag_type! {
    /// The value of a size flag, in bytes.
    Size, Unit::Bytes
}
flag_type! {
    /// The value of a rate flag, in bytes per second.
    Rate, Unit::BytesPerSecond
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_determines_unit() {
        assert_eq!(Unit::of("heartbeat_ms"), Unit::Milliseconds);
        assert_eq!(Unit::of("bulk_bytes_min"), Unit::Bytes);
        assert_eq!(Unit::of("move-bytes-per-second"), Unit::BytesPerSecond);
        assert_eq!(Unit::of("moves-max"), Unit::Number);
    }

    #[test]
    fn bare_and_formatted_values_round_trip() {
        let cases = [
            (Unit::Number, "4096", 4096),
            (Unit::Milliseconds, "0", 0),
            (Unit::Milliseconds, "650ms", 650),
            (Unit::Milliseconds, "10m", 600_000),
            (Unit::Seconds, "2m", 120),
            (Unit::Bytes, "300B", 300),
            (Unit::Bytes, "64MiB", 64 << 20),
            (Unit::Bytes, "100MB", 100_000_000),
            (Unit::BytesPerSecond, "100MiB/s", 100 << 20),
        ];
        for (unit, text, value) in cases {
            assert_eq!(unit.parse(text), Ok(value), "{text}");
            let needs_unit = value != 0 && matches!(unit, Unit::Milliseconds | Unit::Seconds);
            assert_eq!(unit.parse(&value.to_string()).ok(), (!needs_unit).then_some(value), "{value}");
            assert_eq!(unit.format(value), text);
        }
        assert_eq!(Unit::BytesPerSecond.parse("1.5KiB"), Ok(1536));
    }

    #[test]
    fn rejects_wrong_units_fractions_and_overflow() {
        let cases = [
            (Unit::Number, "4s"),
            (Unit::Milliseconds, "64MiB"),
            (Unit::Milliseconds, "0.5"),
            (Unit::Milliseconds, "2.0"),
            (Unit::Seconds, "500ms"),
            (Unit::Bytes, ""),
            (Unit::Bytes, "-1"),
            (Unit::Bytes, "1MiB/s"),
            (Unit::Bytes, "99999999999999TiB"),
            (Unit::Bytes, "10m"),
            (Unit::Bytes, "64mb"),
            (Unit::Milliseconds, "10M"),
            (Unit::BytesPerSecond, "50Mb/s"),
            (Unit::BytesPerSecond, "0.5"),
            (Unit::BytesPerSecond, "0.5B/s"),
            (Unit::BytesPerSecond, "10ms"),
        ];
        for (unit, text) in cases {
            assert!(unit.parse(text).is_err(), "{text}");
        }
    }
}
