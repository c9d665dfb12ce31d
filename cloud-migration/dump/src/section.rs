//! The framing of the header, index and footer sections: `tag(1) length(4) crc32c(4) payload`, with
//! little-endian integers. The checksum covers the tag, the length and the payload.

use crc32c::crc32c_append;

/// The first byte of a section. The values are stored in files and must never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Tag {
    /// The file header.
    Header = b'H',
    /// A block of rows, which has its own framing.
    Block = b'B',
    /// The block index.
    Index = b'I',
    /// The last section of a file.
    Footer = b'F',
}

/// The size of the frame that precedes a section's payload.
pub const FRAME_BYTES: usize = 9;
/// The maximum payload size of a section. It is enough for the index of a million blocks with short keys.
pub const SECTION_BYTES_MAX: usize = 64 << 20;

/// Returns `payload` with its frame prepended.
pub fn frame(tag: Tag, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a section is shorter than SECTION_BYTES_MAX");
    let mut out = Vec::with_capacity(FRAME_BYTES + payload.len());
    out.push(tag as u8);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&checksum(&out, payload).to_le_bytes());
    out.extend_from_slice(payload);
    out
}

/// Returns the CRC32C of `head` followed by `payload`.
pub fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c_append(crc32c_append(0, head), payload)
}
