//! The footer and the fixed-size tail that end a dump file.

use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::position::Position;
use super::sums::Sums;

/// A summary of the file, stored as JSON. The reader compares it with what it has actually read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Footer {
    /// The number of blocks.
    pub blocks: u64,
    /// The byte offset of the index section.
    pub index_offset: u64,
    /// The total uncompressed size of all blocks.
    pub raw_bytes: u64,
    /// Counts and checksums over the rows.
    pub sums: Sums,
    /// The position of the first row, or `None` if the file has no rows.
    pub smallest: Option<Position>,
    /// The position of the last row, or `None` if the file has no rows.
    pub largest: Option<Position>,
    /// The BLAKE3 digest of all bytes before the footer.
    pub blake3: Digest,
}

/// The last four bytes of a file.
pub const TAIL_MAGIC: [u8; 4] = *b"KVD.";
/// The size of the tail: the footer's offset (8 bytes, little-endian) followed by [`TAIL_MAGIC`].
pub const TAIL_BYTES: usize = 12;

/// Encodes the tail.
pub fn encode_tail(footer_offset: u64) -> [u8; TAIL_BYTES] {
    let mut out = [0; TAIL_BYTES];
    out[..8].copy_from_slice(&footer_offset.to_le_bytes());
    out[8..].copy_from_slice(&TAIL_MAGIC);
    out
}
