//! A copy-on-write array of all shard states.
//!
//! The state machine is cloned once per apply batch. A clone shares all states, and a change copies one block
//! of pointers instead of up to 16,384 states.

use std::sync::Arc;

use flotilla_types::ShardId;

use crate::state::{Phase, ShardState};

const SHARDS_PER_BLOCK: usize = u128::BITS as usize;

/// The states of shards `0..len`.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct ShardTable {
    blocks: Arc<Vec<Arc<Vec<Arc<ShardState>>>>>,
    /// A bit for each shard that [is idle](Self::is_idle), in one word for each block.
    idle: Arc<Vec<u128>>,
    len: u32,
}

impl ShardTable {
    /// Returns a table in which every shard is absent.
    pub(crate) fn new(len: u32) -> Self {
        let absent = Arc::new(ShardState::default());
        let all = vec![absent; len as usize];
        let blocks = all.chunks(SHARDS_PER_BLOCK).map(|block| Arc::new(block.to_vec())).collect();
        let idle = vec![0; (len as usize).div_ceil(SHARDS_PER_BLOCK)];
        Self { blocks: Arc::new(blocks), idle: Arc::new(idle), len }
    }

    /// Returns a shard's state, or `None` if the id is out of range.
    pub(crate) fn get(&self, shard: ShardId) -> Option<&ShardState> {
        let index = shard.get() as usize;
        self.blocks.get(index / SHARDS_PER_BLOCK)?.get(index % SHARDS_PER_BLOCK).map(AsRef::as_ref)
    }

    /// Replaces the state of an existing shard.
    pub(crate) fn set(&mut self, shard: ShardId, state: ShardState) {
        assert!(shard.get() < self.len, "shard {shard} is out of range: there are {} shards", self.len);
        let index = shard.get() as usize;
        if self.is_idle(shard) != (matches!(state.phase, Some(Phase::Serving(_))) && !state.has_rows()) {
            Arc::make_mut(&mut self.idle)[index / SHARDS_PER_BLOCK] ^= 1 << (index % SHARDS_PER_BLOCK);
        }
        let block = Arc::make_mut(&mut Arc::make_mut(&mut self.blocks)[index / SHARDS_PER_BLOCK]);
        match Arc::get_mut(&mut block[index % SHARDS_PER_BLOCK]) {
            // No clone shares this entry, so its allocation can be reused.
            Some(entry) => *entry = state,
            None => block[index % SHARDS_PER_BLOCK] = Arc::new(state),
        }
    }

    /// Returns whether a shard is in the phase `Serving` and has no data rows, without reading its state.
    pub(crate) fn is_idle(&self, shard: ShardId) -> bool {
        let index = shard.get() as usize;
        let word = self.idle.get(index / SHARDS_PER_BLOCK);
        word.is_some_and(|word| word & (1 << (index % SHARDS_PER_BLOCK)) != 0)
    }

    /// Iterates over all shards in order, including absent ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ShardId, &ShardState)> {
        let states = self.blocks.iter().flat_map(|block| block.iter().map(AsRef::as_ref));
        (0u32..).map(ShardId).zip(states)
    }
}
