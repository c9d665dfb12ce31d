//! The simulated SST format: sorted entries in checksummed blocks, followed by an index and a footer.
//!
//! As in RocksDB, a corrupt block is detected when it is read, and a corrupt index when the file is opened.

use bytes::{Buf, BufMut, Bytes};

/// A key with its value, or with `None` for a tombstone.
pub type SstEntry = (Bytes, Option<Bytes>);

/// The first and last key of a corrupt block.
pub type CorruptRange = (Bytes, Bytes);

const BLOCK_BYTES: usize = 1024;
const FOOTER_BYTES: usize = 16;
const MAGIC: u32 = 0x5f10_7ab1;

/// Encodes `entries`, which must be sorted by key, as an SST.
pub fn encode<'r>(entries: impl Iterator<Item = (&'r Bytes, Option<&'r Bytes>)>) -> Vec<u8> {
    let mut file = Vec::new();
    let mut index = Vec::new();
    let mut entries = entries.peekable();
    while let Some((first, _)) = entries.peek().copied() {
        let start = file.len();
        let mut last = first;
        while file.len() - start < BLOCK_BYTES
            && let Some((key, value)) = entries.next()
        {
            put_entry(&mut file, key, value);
            last = key;
        }
        let block = &file[start..];
        put_bytes(&mut index, first);
        put_bytes(&mut index, last);
        index.put_u32_le(block.len() as u32);
        index.put_u32_le(crc32c::crc32c(block));
    }
    let index_offset = file.len() as u32;
    file.extend_from_slice(&index);
    file.put_u32_le(index_offset);
    file.put_u32_le(index.len() as u32);
    file.put_u32_le(crc32c::crc32c(&index));
    file.put_u32_le(MAGIC);
    file
}

/// Returns the readable entries and the corrupt ranges of an SST, or `None` if its index or footer is
/// corrupt.
pub fn decode(file: &Bytes) -> Option<(Vec<SstEntry>, Vec<CorruptRange>)> {
    let footer_offset = file.len().checked_sub(FOOTER_BYTES)?;
    let mut footer = file.slice(footer_offset..);
    let index_offset = footer.get_u32_le() as usize;
    let index_len = footer.get_u32_le() as usize;
    let crc = footer.get_u32_le();
    let magic = footer.get_u32_le();
    if magic != MAGIC || index_offset.checked_add(index_len) != Some(footer_offset) {
        return None;
    }
    let mut index = file.slice(index_offset..footer_offset);
    if crc32c::crc32c(&index) != crc {
        return None;
    }
    let mut entries = Vec::new();
    let mut corrupt_ranges = Vec::new();
    let mut offset = 0;
    while index.has_remaining() {
        let first = get_bytes(&mut index)?;
        let last = get_bytes(&mut index)?;
        let length = index.get_u32_le() as usize;
        let block = file.slice(offset..offset + length);
        offset += length;
        match crc32c::crc32c(&block) == index.get_u32_le() {
            true => entries.extend(decode_block(block)?),
            false => corrupt_ranges.push((first, last)),
        }
    }
    Some((entries, corrupt_ranges))
}

/// Decodes consecutive entries written by [`put_entry`].
pub fn decode_block(mut block: Bytes) -> Option<Vec<SstEntry>> {
    let mut entries = Vec::new();
    while block.has_remaining() {
        let key = get_bytes(&mut block)?;
        let value = match block.get_u8() {
            0 => None,
            _ => Some(get_bytes(&mut block)?),
        };
        entries.push((key, value));
    }
    Some(entries)
}

/// Appends one encoded entry to `buffer`.
pub fn put_entry(buffer: &mut Vec<u8>, key: &Bytes, value: Option<&Bytes>) {
    put_bytes(buffer, key);
    buffer.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put_bytes(buffer, value);
    }
}

/// Returns the number of bytes that [`put_entry`] appends.
pub fn entry_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    4 + key.len() + 1 + value.map_or(0, |value| 4 + value.len())
}

fn put_bytes(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.put_u32_le(bytes.len() as u32);
    buffer.extend_from_slice(bytes);
}

fn get_bytes(buffer: &mut Bytes) -> Option<Bytes> {
    let length = buffer.try_get_u32_le().ok()? as usize;
    (length <= buffer.remaining()).then(|| buffer.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flip_is_detected_and_other_blocks_stay_readable() {
        let entry = |n: u32| {
            (Bytes::from(format!("key-{n:04}")), (!n.is_multiple_of(7)).then(|| Bytes::from(vec![7; 40])))
        };
        let entries: Vec<SstEntry> = (0..60).map(entry).collect();
        let file = encode(entries.iter().map(|(key, value)| (key, value.as_ref())));
        assert_eq!(decode(&file.clone().into()), Some((entries.clone(), Vec::new())));
        let mut partial_reads = 0;
        for bit in 0..file.len() * 8 {
            let mut bad = file.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let Some((read, corrupt_ranges)) = decode(&bad.into()) else { continue };
            let [(first, last)] = &corrupt_ranges[..] else {
                panic!("bit {bit}: {} ranges", corrupt_ranges.len())
            };
            assert!(read.iter().all(|entry| entries.contains(entry)), "bit {bit}: read a wrong entry");
            assert!(read.iter().all(|(key, _)| key < first || key > last));
            partial_reads += 1;
        }
        assert!(partial_reads > 0);
        for length in 0..file.len() {
            assert_eq!(decode(&Bytes::copy_from_slice(&file[..length])), None, "truncated to {length}");
        }
        assert_eq!(decode(&encode(std::iter::empty()).into()), Some((Vec::new(), Vec::new())));
    }
}
