//! A checksum of all live rows, used to compare replicas at the same applied index.
//!
//! Garbage rows are excluded, because each replica deletes them on its own schedule. Rows are hashed in key
//! order, so the digest does not depend on the engine's file layout. The hash is a 64-bit multiply-and-rotate
//! mix like rustc's `FxHasher`. It detects corruption and divergence, but is not cryptographic.

use flotilla_types::engine::prefix_end;
use flotilla_types::{EngineError, Reader, ShardId};

use crate::api::TransferPhase;
use crate::rows::{KeySpace, RowKey};
use crate::state::{Phase, Pulling, ShardState};
use crate::state_machine::ShardKv;

const SEED: u64 = 0x517c_c1b7_2722_0a95;

struct RowHasher(u64);

impl RowHasher {
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(SEED);
        // A multiplication carries changes only upwards. Fold the high bits down so that they are not lost.
        self.0 ^= self.0 >> 32;
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.write_u64(u64::from_le_bytes(*word)));
        let mut tail = [0; 8];
        tail[..rest.len()].copy_from_slice(rest);
        self.write_u64(u64::from_le_bytes(tail));
    }

    fn write_range(&mut self, rows: &dyn Reader, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        for row in rows.scan(start, end) {
            let (key, value) = row?;
            self.write_bytes(&key);
            self.write_bytes(&value);
        }
        Ok(())
    }
}

impl ShardKv {
    pub(crate) fn digest(&self, rows: &dyn Reader) -> Result<u64, EngineError> {
        let mut hasher = RowHasher(SEED);
        hasher.write_range(rows, b"", &RowKey::SHARD_ROWS)?;
        let mut ranges: Vec<_> =
            self.shards.iter().filter_map(|(shard, state)| self.digest_range(shard, state)).collect();
        // The background comparison hashes one slice at a time, and continues at a key.
        ranges.sort_unstable();
        for (start, end) in ranges {
            hasher.write_range(rows, &start, &end)?;
        }
        Ok(hasher.0)
    }

    // Returns the range of a shard's keys that is identical on all replicas at this applied index. The range
    // excludes keys that may have been ingested early: after a crash, a sideloaded SST can be present
    // although its command has yet to be applied again.
    fn digest_range(&self, shard: ShardId, state: &ShardState) -> Option<(Vec<u8>, Vec<u8>)> {
        let prefix = state.prefix(shard);
        let start = prefix.encode();
        let end = prefix_end(&prefix.encode());
        match state.phase.as_ref()? {
            _ if self.group.is_loading_dump() => None,
            Phase::Pulling(Pulling { cursor, .. }) => match cursor.as_ref()? {
                cursor if cursor.phase() == TransferPhase::Rows => {
                    Some((start, prefix.key(KeySpace::Data, &[&cursor.key])))
                }
                _ => Some((start, end)),
            },
            Phase::Serving(_) | Phase::BePulling(_) if state.has_rows() => Some((start, end)),
            Phase::Serving(_) | Phase::BePulling(_) => Some((prefix.key_space_end(KeySpace::Data), end)),
        }
    }
}
