//! The encoding of a block of rows: `tag(1) codec(1) raw_len(4) stored_len(4) rows(4) crc32c(4) stored`, with
//! little-endian integers. The checksum covers all other bytes of the block, so corruption is detected before
//! decompression.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::row::ROW_BYTES_MAX;
use super::section::{Tag, checksum};

/// The compression of a file's blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Codec {
    /// No compression, so rows are readable in a hex viewer.
    None,
    /// zstd at level 1. Higher levels cost CPU for little gain.
    #[default]
    Zstd,
}

/// The size of a block header.
pub const BLOCK_HEADER_BYTES: usize = 18;
/// The maximum uncompressed size of a block. A block is closed after it reaches its target size, so it can
/// exceed the target by one row.
pub const BLOCK_BYTES_MAX: usize = ROW_BYTES_MAX + (16 << 20);
/// The largest allowed value of `FileHeader::block_bytes`.
pub const BLOCK_TARGET_BYTES_MAX: u32 = 16 << 20;

const ZSTD_LEVEL: i32 = 1;
const STORED_UNCOMPRESSED: u8 = 0;
const STORED_ZSTD: u8 = 1;

/// Compresses blocks, reusing its zstd context and output buffer.
pub struct BlockCompressor {
    zstd: Option<zstd::bulk::Compressor<'static>>,
    stored: Vec<u8>,
}

impl BlockCompressor {
    /// Creates a compressor for the blocks of one file.
    pub fn new(codec: Codec) -> std::io::Result<Self> {
        let zstd = match codec {
            Codec::None => None,
            Codec::Zstd => Some(zstd::bulk::Compressor::new(ZSTD_LEVEL)?),
        };
        Ok(Self { zstd, stored: Vec::new() })
    }

    /// Returns the header and the stored bytes of a block. A block that does not shrink is stored
    /// uncompressed.
    pub fn compress<'a>(
        &'a mut self,
        raw: &'a [u8],
        rows: u32,
    ) -> std::io::Result<([u8; BLOCK_HEADER_BYTES], &'a [u8])> {
        let mut is_smaller = false;
        if let Some(zstd) = &mut self.zstd {
            self.stored.clear();
            self.stored.reserve(zstd::zstd_safe::compress_bound(raw.len()));
            zstd.compress_to_buffer(raw, &mut self.stored)?;
            is_smaller = self.stored.len() < raw.len();
        }
        let (codec, stored) =
            if is_smaller { (STORED_ZSTD, &self.stored[..]) } else { (STORED_UNCOMPRESSED, raw) };
        Ok((encode_header(codec, raw.len(), rows, stored), stored))
    }
}

fn encode_header(codec: u8, raw_bytes: usize, rows: u32, stored: &[u8]) -> [u8; BLOCK_HEADER_BYTES] {
    let number =
        |bytes: usize| u32::try_from(bytes).expect("a block is shorter than BLOCK_BYTES_MAX").to_le_bytes();
    let mut out = [0; BLOCK_HEADER_BYTES];
    out[0] = Tag::Block as u8;
    out[1] = codec;
    out[2..6].copy_from_slice(&number(raw_bytes));
    out[6..10].copy_from_slice(&number(stored.len()));
    out[10..14].copy_from_slice(&rows.to_le_bytes());
    let crc = checksum(&out[..14], stored);
    out[14..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// A block header read from a file. Its checksum is not verified until `decompress`.
#[derive(Clone, Copy, Debug)]
pub struct BlockHeader {
    bytes: [u8; BLOCK_HEADER_BYTES],
}

impl BlockHeader {
    /// Wraps `bytes` after checking that the lengths in them are within bounds.
    pub fn new(bytes: [u8; BLOCK_HEADER_BYTES]) -> Result<Self, String> {
        let header = Self { bytes };
        let raw = header.raw_bytes();
        let stored = header.stored_bytes();
        if raw > BLOCK_BYTES_MAX || stored > raw {
            return Err(format!("invalid block lengths: {raw} bytes raw, {stored} bytes stored"));
        }
        Ok(header)
    }

    fn u32_at(&self, offset: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|index| self.bytes[offset + index]))
    }

    /// Returns the uncompressed size of the rows.
    pub fn raw_bytes(&self) -> usize {
        self.u32_at(2) as usize
    }

    /// Returns the number of bytes that follow the header in the file.
    pub fn stored_bytes(&self) -> usize {
        self.u32_at(6) as usize
    }

    /// Returns the number of rows in the block.
    pub fn rows(&self) -> u32 {
        self.u32_at(10)
    }

    /// Verifies the checksum and returns the uncompressed rows.
    pub fn decompress(
        &self,
        zstd: &mut zstd::bulk::Decompressor<'static>,
        stored: Vec<u8>,
    ) -> Result<Bytes, String> {
        if checksum(&self.bytes[..14], &stored) != self.u32_at(14) {
            return Err("checksum mismatch".to_owned());
        }
        let raw = match self.bytes[1] {
            STORED_UNCOMPRESSED => stored,
            STORED_ZSTD => zstd
                .decompress(&stored, self.raw_bytes())
                .map_err(|error| format!("cannot decompress: {error}"))?,
            other => return Err(format!("unknown codec {other}")),
        };
        if raw.len() != self.raw_bytes() {
            return Err(format!(
                "the block has {} uncompressed bytes, expected {}",
                raw.len(),
                self.raw_bytes()
            ));
        }
        Ok(raw.into())
    }
}
