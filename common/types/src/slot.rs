//! Maps keys to shards.
//!
//! ```text
//! slot  = CRC16(hashtag(key)) mod 16384
//! shard = slot * shard_count / 16384       (integer division)
//! ```
//!
//! Slots are those of the Redis Cluster specification ("Key distribution model"), and a shard is a contiguous
//! range of slots. Keys with the same `{hashtag}` share a shard, so one atomic batch can write them all.

use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::engine::prefix_end;
use crate::ids::ShardId;
use crate::keys::{split_database, stored_slot};

/// The number of slots.
pub const SLOTS: u32 = 16_384;

/// One of the 16384 slots of the key space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    /// Returns the slot number, in `0..16384`.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// Returns the shard that holds this slot in a cluster of `shards` shards.
    ///
    /// # Panics
    /// If `shards` is not in `1..=16384`.
    pub fn shard(self, shards: u32) -> ShardId {
        assert!((1..=SLOTS).contains(&shards), "a cluster has 1 to {SLOTS} shards, not {shards}");
        ShardId(u32::from(self.0) * shards / SLOTS)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Returns the slot of `key`. If there is at least one byte between the first `{` and the next `}`, only
/// those bytes are hashed. See [`crate::keys`] for the slots of reserved keys.
pub fn slot_of_key(key: &[u8]) -> Slot {
    let number = split_database(key).map_or_else(|| stored_slot(key), |(_, name)| crc16(hashtag(name)));
    Slot(number % SLOTS as u16)
}

/// Returns the shard of `key` in a cluster of `shards` shards.
pub fn shard_of_key(key: &[u8], shards: u32) -> ShardId {
    slot_of_key(key).shard(shards)
}

/// Returns the shard of all keys in `start..end`, if they share a prefix that contains a complete hashtag. An
/// empty `end` means unbounded.
pub fn shard_of_range(start: &[u8], end: &[u8], shards: u32) -> Option<ShardId> {
    let prefix = &start[..=find_hashtag(start)?.end];
    (!end.is_empty() && end <= prefix_end(prefix).as_slice()).then(|| shard_of_key(prefix, shards))
}

/// Returns a key of `shard`, by which a request for the whole shard is routed.
pub fn key_in_shard(shard: ShardId, shard_count: u32) -> Bytes {
    // CRC16 maps the keys of two bytes to all of its values.
    static KEY_BY_SLOT: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
        let mut keys = vec![[0; 2]; SLOTS as usize];
        for key in (0..=u16::MAX).map(u16::to_be_bytes) {
            keys[usize::from(slot_of_key(&key).get())] = key;
        }
        keys
    });
    Bytes::copy_from_slice(&KEY_BY_SLOT[(shard.get() * SLOTS).div_ceil(shard_count) as usize])
}

fn hashtag(key: &[u8]) -> &[u8] {
    find_hashtag(key).map_or(key, |tag| &key[tag])
}

/// Returns the position of the hashtag, without its braces.
fn find_hashtag(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|&b| b == b'{')? + 1;
    let len = key[start..].iter().position(|&b| b == b'}')?;
    (len > 0).then_some(start..start + len)
}

fn crc16(bytes: &[u8]) -> u16 {
    static XMODEM: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);
    XMODEM.checksum(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_redis_cluster() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!(slot_of_key(b"foo").get(), 12182);
        assert_eq!(slot_of_key(b"{user1000}.following"), slot_of_key(b"{user1000}.followers"));
        assert_eq!(slot_of_key(b"foo{}{bar}"), Slot(crc16(b"foo{}{bar}") % 16384));
        assert_eq!(slot_of_key(b"foo{{bar}}zap"), slot_of_key(b"{bar"));
    }

    #[test]
    fn shards_are_contiguous_and_cover_everything() {
        for shards in [1, 2, 3, 7, 64, 1000, 16_384] {
            let owners: Vec<u32> = (0..SLOTS as u16).map(|s| Slot(s).shard(shards).get()).collect();
            assert!(owners.is_sorted() && owners[0] == 0 && owners[16_383] == shards - 1);
        }
    }

    #[test]
    fn every_shard_has_a_routing_key() {
        for shard_count in [1, 7, 1000, SLOTS - 1, SLOTS] {
            for shard in (0..shard_count).map(ShardId) {
                assert_eq!(shard_of_key(&key_in_shard(shard, shard_count), shard_count), shard);
            }
        }
    }
}
