//! The sort key of rows within a shard.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::row::RowKind;

/// A position in the order of a shard's rows: the [`RowKind`] byte followed by the key.
///
/// Data rows therefore sort before session rows, and the empty position sorts before all rows. It is
/// displayed and serialized in hex.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position(pub Vec<u8>);

impl Position {
    /// The position before all rows.
    pub const START: Self = Self(Vec::new());

    /// Returns the position of the row with this kind and key.
    pub fn of(kind: RowKind, key: &[u8]) -> Self {
        Self([&[kind as u8][..], key].concat())
    }

    /// Returns whether this position is strictly greater than that of the row with this kind and key.
    pub fn is_after(&self, kind: RowKind, key: &[u8]) -> bool {
        match self.0.split_first() {
            None => false,
            Some((first, rest)) => (kind as u8, key) < (*first, rest),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Position {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = hex::decode(&text).map_err(|_| {
            de::Error::custom(format!("{text:?} is not a valid position: expected hexadecimal digits"))
        })?;
        Ok(Self(bytes))
    }
}
