//! Distinguishes corruption in RocksDB's WAL from a torn tail, for batches that the [sync
//! marker](super::sync_marker) does not cover.
//!
//! The log writer fsyncs each WAL record before it starts the next, so a power loss can damage only the last
//! record. If an intact record starts after a bad fragment in the same file, the bad fragment had been
//! fsynced and the WAL is corrupt.
//!
//! The parser follows RocksDB's recyclable WAL format (`db/log_format.h`):
//!
//! ```text
//!   file       32 KiB blocks; each starts with a fragment header, so user data is never parsed as one
//!   fragment   checksum (4 bytes), length (2), type (1), log number (4), then a record or part of one
//! ```
//!
//! Stale fragments in a recycled file carry an older log number and count as bad.
//!
//! After a bad fragment, parsing resumes at the next block, because the fragment's length cannot be trusted.
//! Corruption in the last written block therefore looks like a torn tail.

use std::ffi::OsStr;
use std::path::Path;
use std::{fs, io};

pub(crate) const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 11;
/// The fragment types that start a record: `kRecyclableFullType` and `kRecyclableFirstType`.
const RECORD_START_TYPES: [u8; 2] = [5, 6];

/// Checks every WAL file in `dir`. Must run before RocksDB opens the database, because recovery discards
/// everything after the first bad record.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if a WAL is corrupt, or with the I/O error if one cannot be
/// read.
pub(crate) fn check(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        let Some(number) = wal_number(&path) else { continue };
        // Fragment headers hold only the low 32 bits of the log number.
        if is_corrupt(number as u32, &fs::read(&path)?) {
            let message = format!("WAL file {} has a corrupt record that had been fsynced", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    }
    Ok(())
}

/// Returns the log number in a WAL file's name, or `None` if `path` is not a WAL file.
pub(super) fn wal_number(path: &Path) -> Option<u64> {
    path.file_name().and_then(OsStr::to_str)?.strip_suffix(".log")?.parse().ok()
}

/// Returns whether an intact record starts after a bad fragment in `wal`, the contents of WAL file `number`.
pub(crate) fn is_corrupt(number: u32, wal: &[u8]) -> bool {
    // A newer log number means that the file was recycled and a power loss undid its rename. Its contents are
    // no longer needed, and RocksDB skips them.
    let first_log_number =
        wal.first_chunk().map(|[.., a, b, c, d]: &[u8; HEADER_BYTES]| u32::from_le_bytes([*a, *b, *c, *d]));
    if first_log_number.is_some_and(|first_log_number| first_log_number > number) {
        return false;
    }
    let mut saw_bad_fragment = false;
    for mut block in wal.chunks(BLOCK_BYTES) {
        // A block's trailer is padding if it is too short for a header.
        while block.len() >= HEADER_BYTES {
            match parse_fragment(number, block) {
                Some((true, _)) if saw_bad_fragment => return true,
                Some((_, bytes)) => block = &block[bytes..],
                None => {
                    saw_bad_fragment = true;
                    break;
                }
            }
        }
    }
    false
}

/// Parses the fragment at the start of `bytes`. Returns whether it starts a record, and its length with the
/// header. Returns `None` if its checksum or log number is wrong.
fn parse_fragment(number: u32, bytes: &[u8]) -> Option<(bool, usize)> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), rest.get(..length)?);
    // RocksDB stores checksums masked (`crc32c::Mask`).
    let crc = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let intact = header[..4] == crc.to_le_bytes() && header[7..] == number.to_le_bytes();
    intact.then_some((RECORD_START_TYPES.contains(&header[6]), HEADER_BYTES + length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u32, bytes: &[u8]) -> Vec<u8> {
        let mut header = [0; HEADER_BYTES];
        let length = u16::try_from(bytes.len()).expect("the record fits in a block");
        header[4..6].copy_from_slice(&length.to_le_bytes());
        header[6] = RECORD_START_TYPES[0];
        header[7..].copy_from_slice(&number.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), bytes);
        header[..4].copy_from_slice(&crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
        [&header[..], bytes].concat()
    }

    #[test]
    fn recycled_wal_is_not_reported_corrupt() {
        let quarter = BLOCK_BYTES / 4 - HEADER_BYTES;
        let intact = record(8, &vec![7; quarter]).repeat(12);
        assert!(!is_corrupt(8, &intact));
        let mut corrupt = intact.clone();
        corrupt[100] ^= 1;
        assert!(is_corrupt(8, &corrupt), "intact records follow the bad one");
        let recycled = record(12, &vec![9; quarter]);
        let overwritten = [&recycled[..], &intact[recycled.len()..]].concat();
        assert!(!is_corrupt(8, &overwritten), "the recycled file's rename was not durable");
        assert!(!is_corrupt(12, &overwritten), "the tail is stale data from before recycling");
    }
}
