//! Counts and checksums over sets of rows. They depend neither on the order of the rows nor on how the rows
//! are split into files and shards.

use std::fmt;

use flotilla_types::keys::is_hidden;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use xxhash_rust::xxh3::xxh3_128;

use super::row::{RowKind, RowRef};

/// The count, size and checksum of a set of rows of one kind.
///
/// The checksum is the sum, modulo 2^128, of the XXH3 hash of each encoded row. Unlike with XOR, a duplicated
/// row does not cancel out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RowSum {
    /// The number of rows.
    pub rows: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
    /// The sum of the rows' hashes.
    pub checksum: Checksum,
}

/// A sum of row hashes. It is serialized as 32 hex digits, because JSON numbers cannot portably hold 128
/// bits.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Checksum(pub u128);

impl RowSum {
    fn from_bytes(bytes: &[u8; 32]) -> Self {
        let number =
            |at: usize| bytes[at..at + 8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let checksum = Checksum(u128::from(number(16)) << 64 | u128::from(number(24)));
        Self { rows: number(0), bytes: number(8), checksum }
    }

    /// Adds the rows of `other`. The counts saturate, because they may come from a forged manifest; no real
    /// set of rows matches a saturated count.
    pub fn add(&mut self, other: &Self) {
        self.rows = self.rows.saturating_add(other.rows);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.checksum.0 = self.checksum.0.wrapping_add(other.checksum.0);
    }
}

/// A [`RowSum`] for each kind of row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Sums {
    /// The sum over data rows.
    pub data: RowSum,
    /// The sum over session rows.
    pub sessions: RowSum,
    /// The number of data rows that are not keys, but pages or garbage rows of collections.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub pages: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Sums {
    /// Adds one row.
    pub fn add_row(&mut self, row: RowRef<'_>) {
        let mut bytes = Vec::with_capacity(row.key.len() + row.value.len() + 32);
        row.encode(&mut bytes);
        self.add_encoded(row, &bytes);
    }

    /// Like `add_row`, for a row that is already encoded.
    pub(super) fn add_encoded(&mut self, row: RowRef<'_>, encoded: &[u8]) {
        let checksum = Checksum(xxh3_128(encoded));
        self.pages += u64::from(row.kind == RowKind::Data && is_hidden(row.key));
        let sum = match row.kind {
            RowKind::Data => &mut self.data,
            RowKind::Session => &mut self.sessions,
        };
        sum.add(&RowSum { rows: 1, bytes: row.logical_bytes(), checksum });
    }

    /// Adds the rows of `other`.
    pub fn add(&mut self, other: &Self) {
        self.data.add(&other.data);
        self.sessions.add(&other.sessions);
        self.pages = self.pages.saturating_add(other.pages);
    }

    /// Encodes the sums for storage in a job: `rows(8) bytes(8) checksum(16)`, big-endian, first for data
    /// rows and then for session rows. `pages(8)` follows unless it is 0.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = vec![0; 64];
        for (half, sum) in out.chunks_exact_mut(32).zip([self.data, self.sessions]) {
            half[..8].copy_from_slice(&sum.rows.to_be_bytes());
            half[8..16].copy_from_slice(&sum.bytes.to_be_bytes());
            half[16..].copy_from_slice(&sum.checksum.0.to_be_bytes());
        }
        if self.pages != 0 {
            out.extend_from_slice(&self.pages.to_be_bytes());
        }
        out
    }

    /// Decodes the output of [`Sums::to_bytes`]. Returns `None` if `bytes` is not 64 or 72 bytes long.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (data, sessions) = bytes.split_first_chunk::<32>()?;
        let (sessions, pages) = sessions.split_first_chunk::<32>()?;
        let pages = if pages.is_empty() { 0 } else { u64::from_be_bytes(pages.try_into().ok()?) };
        Some(Self { data: RowSum::from_bytes(data), sessions: RowSum::from_bytes(sessions), pages })
    }

    /// Returns the number of keys in all databases.
    pub fn keys(&self) -> u64 {
        self.data.rows.saturating_sub(self.pages)
    }

    /// Returns the number of data and session rows together.
    pub fn rows(&self) -> u64 {
        self.data.rows.saturating_add(self.sessions.rows)
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Checksum {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Checksum {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let invalid =
            || de::Error::custom(format!("{text:?} is not a valid checksum: expected 32 hexadecimal digits"));
        if text.len() != 32 {
            return Err(invalid());
        }
        u128::from_str_radix(&text, 16).map(Self).map_err(|_| invalid())
    }
}
