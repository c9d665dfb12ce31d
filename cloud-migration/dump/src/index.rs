//! The block index. It allows a single block of a remote file to be fetched with a ranged read.

use super::position::Position;
use super::varint;

/// The index entry of one block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexEntry {
    /// The byte offset of the block in the file.
    pub offset: u64,
    /// The uncompressed size of the block's rows.
    pub raw_bytes: u64,
    /// The number of rows in the block.
    pub rows: u64,
    /// The position of the block's first row.
    pub first: Position,
}

/// Encodes the index as `count { offset raw_bytes rows first_len first }*`, with varint integers.
pub fn encode(entries: &[IndexEntry]) -> Vec<u8> {
    let mut out = Vec::new();
    varint::put(&mut out, entries.len() as u64);
    for IndexEntry { offset, raw_bytes, rows, first } in entries {
        [*offset, *raw_bytes, *rows, first.0.len() as u64].iter().for_each(|n| varint::put(&mut out, *n));
        out.extend_from_slice(&first.0);
    }
    out
}
