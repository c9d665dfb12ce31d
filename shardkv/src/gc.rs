//! Rows that belong to no living incarnation. Found by looking, so that an interrupted sweep is simply found again.

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::{EngineError, Reader};

use crate::rows::{RowKey, ShardPrefix};
use crate::state_machine::ShardKv;

impl ShardKv {
    // Seeks from one shard prefix to the next, so the cost does not depend on the number of rows.
    pub(crate) fn garbage_ranges(&self, rows: &dyn Reader) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let mut ranges = Vec::new();
        let (mut start, end) = (RowKey::SHARD_ROWS.to_vec(), prefix_end(&RowKey::SHARD_ROWS));
        while let Some(row) = rows.scan(&start, &end).next() {
            let key = row?.0;
            let Some(prefix) = RowKey::prefix_of(&key) else {
                return Err(EngineError::corrupt("a row's key is shorter than its prefix"));
            };
            start = prefix_end(&prefix.encode());
            if !self.is_live_prefix(prefix) && !self.is_future_prefix(prefix) {
                ranges.push((prefix.encode().into(), start.clone().into()));
            }
        }
        Ok(ranges)
    }

    // Rows that travel beside their commands outlive a crash that takes the shard back to before it was here: they are not garbage, for
    // the same commands come again.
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
