//! How rot in RocksDB's WAL is told from a torn end where the mark lags (see [`super::sync_marker`]).
//!
//! The writer syncs each record before it begins the next one, so a power cut spoils nothing but the last. Where a record begins
//! behind a bad place of the same file, that place was once on disk.
//!
//! ```text
//!   file       blocks of 32 KiB, each beginning with a fragment: nothing that a client wrote is taken for one
//!   fragment   checksum 4, length 2, kind 1, number of the file 4, then a record or a piece of one
//! ```
//!
//! What a file that is used again still holds of its earlier life bears another number. In the block in which the file ends a bad
//! place passes for a torn end: where the next record begins, only the bad one says.

use std::ffi::OsStr;
use std::path::Path;
use std::{fs, io};

pub(crate) const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 11;
/// The kinds of fragments that a record begins with: all of it, or its first piece.
const RECORD_START_TYPES: [u8; 2] = [5, 6];

/// Fails if a WAL in a log's directory has rotted. To be asked before the log is opened: that removes what follows a bad place.
pub(crate) fn check(dir: &Path) -> io::Result<()> {
    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files?,
    };
    for file in files {
        let path = file?.path();
        let Some(number) = wal_number(&path) else { continue };
        // Only the number's lower half is in the fragments.
        if is_corrupt(number as u32, &fs::read(&path)?) {
            let message = format!("{} is damaged where it was once synced", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    }
    Ok(())
}

/// The number of a WAL: a later one has a greater one. None: it is another file.
fn wal_number(path: &Path) -> Option<u64> {
    path.file_name().and_then(OsStr::to_str)?.strip_suffix(".log")?.parse().ok()
}

pub(crate) fn is_corrupt(number: u32, wal: &[u8]) -> bool {
    // Used again, under a name that a power cut took back: nothing in it is needed any more, and RocksDB passes it over.
    let first_log_number =
        wal.first_chunk().map(|[.., a, b, c, d]: &[u8; HEADER_BYTES]| u32::from_le_bytes([*a, *b, *c, *d]));
    if first_log_number.is_some_and(|first_log_number| first_log_number > number) {
        return false;
    }
    let mut saw_bad_fragment = false;
    for mut block in wal.chunks(BLOCK_BYTES) {
        // Less than a head at the end of a block stays empty.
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

/// Whether a record begins with the fragment here, and how many bytes that has; none: there is no sound one.
fn parse_fragment(number: u32, bytes: &[u8]) -> Option<(bool, usize)> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), rest.get(..length)?);
    // As RocksDB stores a checksum.
    let crc = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let intact = header[..4] == crc.to_le_bytes() && header[7..] == number.to_le_bytes();
    intact.then_some((RECORD_START_TYPES.contains(&header[6]), HEADER_BYTES + length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u32, bytes: &[u8]) -> Vec<u8> {
        let mut header = [0; HEADER_BYTES];
        let length = u16::try_from(bytes.len()).expect("it fits into a block");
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
        assert!(is_corrupt(8, &corrupt), "sound records follow");
        let recycled = record(12, &vec![9; quarter]);
        let overwritten = [&recycled[..], &intact[recycled.len()..]].concat();
        assert!(!is_corrupt(8, &overwritten), "its new name was not on disk yet");
        assert!(!is_corrupt(12, &overwritten), "what follows is of its earlier life");
    }
}
