//! Finds the key ranges of shards that were deleted, rolled back or reset.
//!
//! The ranges are found by scanning the engine and are not recorded anywhere, so an interrupted deletion is
//! found again.

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::{EngineError, Reader};

use crate::rows::{RowKey, ShardPrefix};
use crate::state_machine::ShardKv;

impl ShardKv {
    // Seeks from one shard prefix to the next, so the cost does not depend on the number of rows.
    pub(crate) fn garbage_ranges(&self, rows: &dyn Reader) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let mut ranges = Vec::new();
        let mut start = RowKey::SHARD_ROWS.to_vec();
        let end = prefix_end(&RowKey::SHARD_ROWS);
        while let Some(row) = rows.scan(&start, &end).next() {
            let key = row?.0;
            let Some(prefix) = RowKey::prefix_of(&key) else {
                return Err(EngineError::corrupt("a stored key is shorter than a shard prefix"));
            };
            start = prefix_end(&prefix.encode());
            if !self.is_live_prefix(prefix) && !self.is_future_prefix(prefix) {
                ranges.push((prefix.encode().into(), start.clone().into()));
            }
        }
        Ok(ranges)
    }

    // Returns whether the prefix belongs to a config that the shard has not processed yet. A crash can lose
    // recent applied state but keep the SSTs ingested under such a prefix. They are not garbage, because the
    // log is replayed and the same commands claim them again.
    fn is_future_prefix(&self, prefix: ShardPrefix) -> bool {
        self.shards.get(prefix.shard).is_some()
            && prefix.acquired_config > self.processed_config(prefix.shard)
    }

    fn is_live_prefix(&self, prefix: ShardPrefix) -> bool {
        self.shards.get(prefix.shard).is_some_and(|state| {
            state.phase.is_some() && state.acquired_config == prefix.acquired_config.get()
        })
    }
}
