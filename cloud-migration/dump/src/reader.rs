//! The streaming reader of a dump file. It treats the file as untrusted input.

use std::io::{self, Read};

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::block::{BLOCK_HEADER_BYTES, BlockHeader};
use super::digest::FileHasher;
use super::error::{DumpError, FileSection};
use super::footer::{Footer, TAIL_BYTES, encode_tail};
use super::header::{FORMAT, FileHeader, FormatVersion, MAGIC};
use super::index::{self, IndexEntry};
use super::position::Position;
use super::row::{self, Row};
use super::section::{FRAME_BYTES, SECTION_BYTES_MAX, Tag, checksum};
use super::sums::Sums;
use super::writer::{FileSummary, is_before, set_position};

/// A block whose checksum and row order have been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Block {
    /// The rows, in ascending order. Never empty.
    pub rows: Vec<Row>,
}

/// Reads and verifies one dump file sequentially.
///
/// Each block is verified before it is returned, but a missing block or a truncation is detected only later.
/// The file is known to be intact only when [`next_block`](Self::next_block) returns `None`, so the caller
/// must be able to discard rows that it used before then.
pub struct DumpReader<'a> {
    input: HashingReader<'a>,
    header: FileHeader,
    zstd: zstd::bulk::Decompressor<'static>,
    index: Vec<IndexEntry>,
    raw_bytes: u64,
    sums: Sums,
    smallest: Option<Position>,
    last: Option<Position>,
    summary: Option<FileSummary>,
}

impl<'a> DumpReader<'a> {
    /// Reads the file header from `input`. `name` identifies the file in errors.
    ///
    /// # Errors
    /// [`DumpError::Corrupt`] or [`DumpError::Truncated`] if `input` does not start with a valid header,
    /// [`DumpError::UnsupportedFormat`] if the format is too new, and [`DumpError::Io`] if reading fails.
    pub fn new(input: impl Read + 'a, name: impl Into<String>) -> Result<Self, DumpError> {
        let mut input = HashingReader::new(Box::new(input), name.into());
        let header = read_header(&mut input)?;
        let zstd = zstd::bulk::Decompressor::new()
            .map_err(|source| DumpError::Io { file: input.name.clone(), source })?;
        Ok(Self {
            input,
            header,
            zstd,
            index: Vec::new(),
            raw_bytes: 0,
            sums: Sums::default(),
            smallest: None,
            last: None,
            summary: None,
        })
    }

    /// Returns the file header.
    pub fn header(&self) -> &FileHeader {
        &self.header
    }

    /// Returns the next block. After the last block, verifies the index and the footer and returns `None`.
    ///
    /// # Errors
    /// [`DumpError::Corrupt`] if a check fails, [`DumpError::Truncated`] if the file ends prematurely, and
    /// [`DumpError::Io`] if reading fails. The reader must not be used after an error.
    pub fn next_block(&mut self) -> Result<Option<Block>, DumpError> {
        if self.summary.is_some() {
            return Ok(None);
        }
        self.input.begin_section(FileSection::Block(self.index.len() as u64));
        let [tag] = self.input.read_array()?;
        if tag == Tag::Block as u8 {
            return self.read_block().map(Some);
        }
        if tag != Tag::Index as u8 {
            return Err(self.input.corrupt("expected a block or the index"));
        }
        self.input.section = FileSection::Index;
        self.check_index(tag)?;
        self.summary = Some(self.check_footer()?);
        Ok(None)
    }

    /// Returns the file's summary, or `None` if the file has not been read to its end.
    pub fn summary(&self) -> Option<&FileSummary> {
        self.summary.as_ref()
    }

    fn read_block(&mut self) -> Result<Block, DumpError> {
        let offset = self.input.section_offset;
        let mut bytes = [0; BLOCK_HEADER_BYTES];
        bytes[0] = Tag::Block as u8;
        self.input.read_exact(&mut bytes[1..])?;
        let block_header = BlockHeader::new(bytes).map_err(|reason| self.input.corrupt(reason))?;
        let stored = self.input.read_vec(block_header.stored_bytes())?;
        let raw =
            block_header.decompress(&mut self.zstd, stored).map_err(|reason| self.input.corrupt(reason))?;
        let rows = self.decode_rows(&raw, block_header.rows())?;
        let Some(first) = rows.first() else { return Err(self.input.corrupt("the block has no rows")) };
        let first = Position::of(first.kind, &first.key);
        if self.smallest.is_none() {
            self.smallest = Some(first.clone());
        }
        let raw_bytes = raw.len() as u64;
        let rows_count = rows.len() as u64;
        self.raw_bytes += raw_bytes;
        self.index.push(IndexEntry { offset, raw_bytes, rows: rows_count, first });
        Ok(Block { rows })
    }

    fn decode_rows(&mut self, raw: &Bytes, count: u32) -> Result<Vec<Row>, DumpError> {
        // A row takes at least five bytes, which bounds the allocation if `count` is forged.
        let mut rows = Vec::with_capacity((count as usize).min(raw.len() / 5));
        let mut offset = 0;
        while offset < raw.len() {
            let Some((row, next)) = row::decode(raw, offset) else {
                return Err(self.input.corrupt(format!("cannot decode row {}", rows.len())));
            };
            if let Some(reason) = self.order_violation(&row) {
                return Err(self.input.corrupt(format!("row {} {reason}", rows.len())));
            }
            self.sums.add_encoded(row.as_ref(), &raw[offset..next]);
            set_position(&mut self.last, row.as_ref());
            rows.push(row);
            offset = next;
        }
        if rows.len() != count as usize {
            return Err(self.input.corrupt(format!("found {} rows, expected {count}", rows.len())));
        }
        Ok(rows)
    }

    fn order_violation(&self, row: &Row) -> Option<&'static str> {
        let FileHeader { start, end, .. } = &self.header;
        if self.last.as_ref().is_some_and(|last| !is_before(last, row.as_ref())) {
            return Some("is out of order");
        }
        let outside = start.is_after(row.kind, &row.key)
            || end.as_ref().is_some_and(|end| !end.is_after(row.kind, &row.key));
        outside.then_some("is outside of the file's range")
    }

    fn check_index(&mut self, tag: u8) -> Result<(), DumpError> {
        // An index has only one valid encoding.
        if self.input.read_section_payload(tag)? != index::encode(&self.index) {
            return Err(self.input.corrupt("the index does not match the blocks"));
        }
        Ok(())
    }

    fn check_footer(&mut self) -> Result<FileSummary, DumpError> {
        let index_offset = self.input.section_offset;
        let blake3 = self.input.hasher.digest();
        self.input.begin_section(FileSection::Footer);
        let [tag] = self.input.read_array()?;
        if tag != Tag::Footer as u8 {
            return Err(self.input.corrupt("expected the footer"));
        }
        let payload = self.input.read_section_payload(tag)?;
        let found: Footer = self.input.decode(&payload)?;
        let expected = Footer {
            blocks: self.index.len() as u64,
            index_offset,
            raw_bytes: self.raw_bytes,
            sums: self.sums,
            smallest: self.smallest.clone(),
            largest: self.last.clone(),
            blake3,
        };
        if found != expected {
            return Err(self.input.corrupt("the footer does not match the file's content"));
        }
        let footer_offset = self.input.section_offset;
        if self.input.read_array::<TAIL_BYTES>()? != encode_tail(footer_offset) {
            return Err(self.input.corrupt("invalid footer offset or trailing magic bytes"));
        }
        self.input.expect_eof()?;
        Ok(FileSummary {
            length: self.input.offset,
            blake3: self.input.hasher.digest(),
            blocks: expected.blocks,
            raw_bytes: expected.raw_bytes,
            sums: expected.sums,
        })
    }
}

fn read_header(input: &mut HashingReader<'_>) -> Result<FileHeader, DumpError> {
    if input.read_array::<8>()? != MAGIC {
        return Err(input.corrupt("wrong magic bytes for a dump file"));
    }
    let [tag] = input.read_array()?;
    if tag != Tag::Header as u8 {
        return Err(input.corrupt("expected the header"));
    }
    let payload = input.read_section_payload(tag)?;
    // Check the version first, because a newer format may have different fields.
    let FormatVersion { format } = input.decode(&payload)?;
    if format > FORMAT {
        return Err(DumpError::UnsupportedFormat {
            file: input.name.clone(),
            found: format,
            supported: FORMAT,
        });
    }
    input.decode(&payload)
}

/// Wraps the input to hash all bytes read and to track the location for error messages.
struct HashingReader<'a> {
    input: Box<dyn Read + 'a>,
    name: String,
    section: FileSection,
    /// The byte offset of the start of the current section.
    section_offset: u64,
    /// The byte offset of the next byte to read.
    offset: u64,
    hasher: FileHasher,
}

impl<'a> HashingReader<'a> {
    fn new(input: Box<dyn Read + 'a>, name: String) -> Self {
        Self {
            input,
            name,
            section: FileSection::Header,
            section_offset: 0,
            offset: 0,
            hasher: FileHasher::default(),
        }
    }

    fn begin_section(&mut self, section: FileSection) {
        self.section = section;
        self.section_offset = self.offset;
    }

    fn corrupt(&self, reason: impl Into<String>) -> DumpError {
        DumpError::Corrupt {
            file: self.name.clone(),
            section: self.section,
            offset: self.section_offset,
            reason: reason.into(),
        }
    }

    fn io_error(&self, source: io::Error) -> DumpError {
        if source.kind() == io::ErrorKind::UnexpectedEof {
            return DumpError::Truncated {
                file: self.name.clone(),
                section: self.section,
                offset: self.section_offset,
            };
        }
        DumpError::Io { file: self.name.clone(), source }
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> Result<(), DumpError> {
        self.input.read_exact(bytes).map_err(|source| self.io_error(source))?;
        self.advance(bytes);
        Ok(())
    }

    fn advance(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.offset += bytes.len() as u64;
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], DumpError> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    // The buffer grows as data arrives, so a corrupt length cannot cause a huge allocation.
    fn read_vec(&mut self, length: usize) -> Result<Vec<u8>, DumpError> {
        let mut bytes = Vec::with_capacity(length.min(2 << 20));
        let read = self.input.by_ref().take(length as u64).read_to_end(&mut bytes);
        if read.map_err(|source| self.io_error(source))? < length {
            return Err(self.io_error(io::ErrorKind::UnexpectedEof.into()));
        }
        self.advance(&bytes);
        Ok(bytes)
    }

    fn read_section_payload(&mut self, tag: u8) -> Result<Vec<u8>, DumpError> {
        let frame: [u8; FRAME_BYTES - 1] = self.read_array()?;
        let [a, b, c, d, crc @ ..] = frame;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length > SECTION_BYTES_MAX {
            return Err(
                self.corrupt(format!("section length {length} exceeds the limit of {SECTION_BYTES_MAX}"))
            );
        }
        let payload = self.read_vec(length)?;
        if checksum(&[tag, a, b, c, d], &payload) != u32::from_le_bytes(crc) {
            return Err(self.corrupt("checksum mismatch"));
        }
        Ok(payload)
    }

    fn decode<T: DeserializeOwned>(&self, payload: &[u8]) -> Result<T, DumpError> {
        serde_json::from_slice(payload).map_err(|error| self.corrupt(format!("invalid JSON: {error}")))
    }

    fn expect_eof(&mut self) -> Result<(), DumpError> {
        let more = self.input.read(&mut [0]).map_err(|source| self.io_error(source))?;
        if more > 0 {
            return Err(self.corrupt("unexpected bytes after the tail"));
        }
        Ok(())
    }
}
