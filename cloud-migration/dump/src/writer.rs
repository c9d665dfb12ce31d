//! The streaming writer of a dump file. It buffers about two blocks, plus the index.

use std::io::{self, Write};

use super::block::{BLOCK_TARGET_BYTES_MAX, BlockCompressor};
use super::digest::{Digest, FileHasher};
use super::error::DumpError;
use super::footer::{Footer, encode_tail};
use super::header::{FORMAT, FileHeader, MAGIC};
use super::index::{self, IndexEntry};
use super::position::Position;
use super::row::{ROW_BYTES_MAX, RowRef};
use super::section::{Tag, frame};
use super::sums::Sums;

/// The size, digest and row totals of a complete file. Writing and reading the same file give the same
/// summary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileSummary {
    /// The file size in bytes.
    pub length: u64,
    /// The BLAKE3 digest of the whole file.
    pub blake3: Digest,
    /// The number of blocks.
    pub blocks: u64,
    /// The total uncompressed size of all blocks.
    pub raw_bytes: u64,
    /// Counts and checksums over the rows.
    pub sums: Sums,
}

/// Writes one dump file. Until [`finish`](Self::finish) succeeds, the file is incomplete and readers reject
/// it.
///
/// A reference to it coerces to one to `DumpWriter<dyn Write>`, so a loop over rows need not be generic.
pub struct DumpWriter<W: ?Sized> {
    header: FileHeader,
    compressor: BlockCompressor,
    block: Vec<u8>,
    block_rows: u32,
    block_first: Position,
    last: Option<Position>,
    smallest: Option<Position>,
    raw_bytes: u64,
    sums: Sums,
    index: Vec<IndexEntry>,
    out: HashingWriter<W>,
}

/// Wraps the output to count and hash all bytes written.
struct HashingWriter<W: ?Sized> {
    name: String,
    length: u64,
    hasher: FileHasher,
    out: W,
}

impl<W: Write + ?Sized> HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), DumpError> {
        self.out.write_all(bytes).map_err(|source| self.io_error(source))?;
        self.hasher.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    fn io_error(&self, source: io::Error) -> DumpError {
        DumpError::Io { file: self.name.clone(), source }
    }

    fn invalid_input(&self, reason: String) -> DumpError {
        DumpError::InvalidInput { file: self.name.clone(), reason }
    }
}

impl<W: Write> DumpWriter<W> {
    /// Writes the file header to `out`. `name` identifies the file in errors. Rows are written a block at a
    /// time, so `out` needs no buffering.
    ///
    /// # Errors
    /// [`DumpError::InvalidInput`] if the header's format is not [`FORMAT`] or its block size is out of
    /// range, and [`DumpError::Io`] if writing fails.
    pub fn new(out: W, name: impl Into<String>, header: FileHeader) -> Result<Self, DumpError> {
        let mut out = HashingWriter { out, name: name.into(), length: 0, hasher: FileHasher::default() };
        if header.format != FORMAT || !(1..=BLOCK_TARGET_BYTES_MAX).contains(&header.block_bytes) {
            let format = header.format;
            let size = header.block_bytes;
            return Err(out.invalid_input(format!(
                "cannot write format {format} with blocks of {size} bytes: \
                 expected format {FORMAT} and 1 to {BLOCK_TARGET_BYTES_MAX} bytes"
            )));
        }
        let compressor = BlockCompressor::new(header.codec).map_err(|source| out.io_error(source))?;
        let json = serde_json::to_vec(&header).expect("a header always serializes");
        out.write(&MAGIC)?;
        out.write(&frame(Tag::Header, &json))?;
        let block = Vec::with_capacity(header.block_bytes as usize + (64 << 10));
        Ok(Self {
            out,
            header,
            compressor,
            block,
            block_rows: 0,
            block_first: Position::START,
            last: None,
            smallest: None,
            raw_bytes: 0,
            sums: Sums::default(),
            index: Vec::new(),
        })
    }

    /// Writes the last block, the index and the footer. Returns the output, which the caller must flush and
    /// fsync, and the file's summary.
    ///
    /// # Errors
    /// [`DumpError::Io`] if writing fails.
    pub fn finish(mut self) -> Result<(W, FileSummary), DumpError> {
        if self.block_rows > 0 {
            self.close_block()?;
        }
        let index_offset = self.out.length;
        self.out.write(&frame(Tag::Index, &index::encode(&self.index)))?;
        let blocks = self.index.len() as u64;
        let footer = Footer {
            blocks,
            index_offset,
            raw_bytes: self.raw_bytes,
            sums: self.sums,
            smallest: self.smallest,
            largest: self.last,
            blake3: self.out.hasher.digest(),
        };
        let footer_offset = self.out.length;
        let json = serde_json::to_vec(&footer).expect("a footer always serializes");
        self.out.write(&frame(Tag::Footer, &json))?;
        self.out.write(&encode_tail(footer_offset))?;
        let HashingWriter { out, length, hasher, .. } = self.out;
        let summary = FileSummary {
            length,
            blake3: hasher.digest(),
            blocks,
            raw_bytes: footer.raw_bytes,
            sums: footer.sums,
        };
        Ok((out, summary))
    }
}

impl<W: Write + ?Sized> DumpWriter<W> {
    /// Appends a row, and writes the current block if it is full.
    ///
    /// # Errors
    /// [`DumpError::InvalidInput`] if the row is too large, does not sort after the previous row, or is
    /// outside the header's range; the writer remains usable. [`DumpError::Io`] if writing fails; the file
    /// must then be discarded.
    pub fn push(&mut self, row: RowRef<'_>) -> Result<(), DumpError> {
        self.check_row(row)?;
        if self.block_rows == 0 {
            self.block_first = Position::of(row.kind, row.key);
        }
        let at = self.block.len();
        row.encode(&mut self.block);
        self.sums.add_encoded(row, &self.block[at..]);
        self.block_rows += 1;
        set_position(&mut self.last, row);
        if self.block.len() >= self.header.block_bytes as usize {
            self.close_block()?;
        }
        Ok(())
    }

    fn check_row(&self, row: RowRef<'_>) -> Result<(), DumpError> {
        let key_prefix = || Position::of(row.kind, &row.key[..row.key.len().min(64)]);
        if row.key.len() + row.value.len() > ROW_BYTES_MAX - 64 {
            return Err(self
                .out
                .invalid_input(format!("row {} is longer than {ROW_BYTES_MAX} bytes", key_prefix())));
        }
        if self.last.as_ref().is_some_and(|last| !is_before(last, row)) {
            return Err(self.out.invalid_input(format!("row {} is out of order", key_prefix())));
        }
        let FileHeader { start, end, .. } = &self.header;
        if start.is_after(row.kind, row.key)
            || end.as_ref().is_some_and(|end| !end.is_after(row.kind, row.key))
        {
            return Err(self
                .out
                .invalid_input(format!("row {} is outside of the file's range", key_prefix())));
        }
        Ok(())
    }

    fn close_block(&mut self) -> Result<(), DumpError> {
        if self.smallest.is_none() {
            self.smallest = Some(self.block_first.clone());
        }
        self.index.push(IndexEntry {
            offset: self.out.length,
            raw_bytes: self.block.len() as u64,
            rows: self.block_rows.into(),
            first: std::mem::take(&mut self.block_first),
        });
        let compressed = self.compressor.compress(&self.block, self.block_rows);
        let (block_header, stored) = compressed.map_err(|source| self.out.io_error(source))?;
        self.out.write(&block_header)?;
        self.out.write(stored)?;
        self.raw_bytes += self.block.len() as u64;
        self.block.clear();
        self.block_rows = 0;
        Ok(())
    }

    /// Returns the uncompressed size of the rows pushed so far, for progress reporting and rate limiting.
    pub fn raw_bytes(&self) -> u64 {
        self.raw_bytes + self.block.len() as u64
    }
}

/// Returns whether `position` is strictly less than the position of `row`.
pub(super) fn is_before(position: &Position, row: RowRef<'_>) -> bool {
    match position.0.split_first() {
        None => true,
        Some((first, rest)) => (*first, rest) < (row.kind as u8, row.key),
    }
}

/// Sets `position` to that of `row`, reusing its allocation.
pub(super) fn set_position(position: &mut Option<Position>, row: RowRef<'_>) {
    let Position(bytes) = position.get_or_insert_default();
    bytes.clear();
    bytes.push(row.kind as u8);
    bytes.extend_from_slice(row.key);
}
