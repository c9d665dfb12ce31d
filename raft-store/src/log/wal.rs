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
const HEAD_BYTES: usize = 11;
/// The kinds of fragments that a record begins with: all of it, or its first piece.
const BEGINNINGS: [u8; 2] = [5, 6];

/// Fails if a WAL in a log's directory has rotted. To be asked before the log is opened: that removes what follows a bad place.
pub(crate) fn check(dir: &Path) -> io::Result<()> {
    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files?,
    };
    for file in files {
        let path = file?.path();
        let Some(number) = number(&path) else { continue };
        // Only the number's lower half is in the fragments.
        if has_rotted(number as u32, &fs::read(&path)?) {
            let text = format!("{} is damaged where it was once synced", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
    }
    Ok(())
}

/// The number of a WAL: a later one has a greater one. None: it is another file.
fn number(path: &Path) -> Option<u64> {
    path.file_name().and_then(OsStr::to_str)?.strip_suffix(".log")?.parse().ok()
}

pub(crate) fn has_rotted(number: u32, wal: &[u8]) -> bool {
    // Used again, under a name that a power cut took back: nothing in it is needed any more, and RocksDB passes it over.
    let owner =
        wal.first_chunk().map(|[.., a, b, c, d]: &[u8; HEAD_BYTES]| u32::from_le_bytes([*a, *b, *c, *d]));
    if owner.is_some_and(|owner| owner > number) {
        return false;
    }
    let mut bad = false;
    for mut block in wal.chunks(BLOCK_BYTES) {
        // Less than a head at the end of a block stays empty.
        while block.len() >= HEAD_BYTES {
            match fragment(number, block) {
                Some((true, _)) if bad => return true,
                Some((_, bytes)) => block = &block[bytes..],
                None => {
                    bad = true;
                    break;
                }
            }
        }
    }
    false
}

/// Whether a record begins with the fragment here, and how many bytes that has; none: there is no sound one.
fn fragment(number: u32, bytes: &[u8]) -> Option<(bool, usize)> {
    let (head, rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
    let length = usize::from(u16::from_le_bytes([head[4], head[5]]));
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[6..]), rest.get(..length)?);
    // As RocksDB stores a checksum.
    let crc = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let sound = head[..4] == crc.to_le_bytes() && head[7..] == number.to_le_bytes();
    sound.then_some((BEGINNINGS.contains(&head[6]), HEAD_BYTES + length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u32, bytes: &[u8]) -> Vec<u8> {
        let mut head = [0; HEAD_BYTES];
        let length = u16::try_from(bytes.len()).expect("it fits into a block");
        head[4..6].copy_from_slice(&length.to_le_bytes());
        head[6] = BEGINNINGS[0];
        head[7..].copy_from_slice(&number.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head[6..]), bytes);
        head[..4].copy_from_slice(&crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
        [&head[..], bytes].concat()
    }

    #[test]
    fn a_file_that_is_used_again_under_its_old_name_has_not_rotted() {
        let quarter = BLOCK_BYTES / 4 - HEAD_BYTES;
        let sound = record(8, &vec![7; quarter]).repeat(12);
        assert!(!has_rotted(8, &sound));
        let mut rotten = sound.clone();
        rotten[100] ^= 1;
        assert!(has_rotted(8, &rotten), "sound records follow");
        let again = record(12, &vec![9; quarter]);
        let overwritten = [&again[..], &sound[again.len()..]].concat();
        assert!(!has_rotted(8, &overwritten), "its new name was not on disk yet");
        assert!(!has_rotted(12, &overwritten), "what follows is of its earlier life");
    }
}
