//! Splits the increments of one round of a standby into batches for its groups.
//!
//! One batch has rows for any shards of a group, so a small round takes two log entries per group, whatever
//! the numbers of shards. A round has one sender and is never resumed, so batch boundaries are arbitrary.

use std::collections::BTreeMap;

use flotilla_dump::{Point, ShardMetadata, ShardRows};
use flotilla_proto::kv_v1::Row;
use flotilla_shardkv::api::restore::{RestoreRows, StagedBatch};
use flotilla_shardkv::export::{overlapping_shards, shard_of_row};
use flotilla_types::{GroupId, ShardConfig, ShardId};
use prost::Message;

use super::empty_batch;

/// The size at which a group's batch is sent. Applying it takes a lookup for each row.
const BATCH_BYTES: usize = 2 << 20;

/// The batch that is being filled for one group.
#[derive(Default)]
struct GroupBuffer {
    sent_batches: u64,
    parts: Vec<RestoreRows>,
    bytes: usize,
}

/// Turns pages of changed rows into batches. After each input, call [`Self::fill`] and
/// [`Self::take_batches`] in turn, until the former returns false.
pub struct RoundBatcher<'c> {
    config: &'c ShardConfig,
    round: u64,
    buffers: BTreeMap<GroupId, GroupBuffer>,
    buffered_bytes: usize,
    /// The metadata of the source shard that the current input is from.
    source: ShardMetadata,
    /// The rows of that input that are in no buffer yet, once for each of their shards. `None` stands for the
    /// metadata alone.
    pending: Box<dyn Iterator<Item = (ShardId, Option<Row>)> + Send>,
    /// For each shard, the index in its group's buffer of the part that takes the current input's rows.
    open_parts: BTreeMap<ShardId, usize>,
}

impl<'c> RoundBatcher<'c> {
    /// The size of all groups' batches at which they are sent.
    pub const BUFFERED_BYTES_MAX: usize = 8 << 20;

    /// Starts round number `round` for the groups of `config`.
    pub fn new(config: &'c ShardConfig, round: u64) -> Self {
        Self {
            config,
            round,
            buffers: BTreeMap::new(),
            buffered_bytes: 0,
            source: ShardMetadata::default(),
            pending: Box::new(std::iter::empty()),
            open_parts: BTreeMap::new(),
        }
    }

    /// Takes a page of `point`. Reading the point and the page's object has checked the page's shard.
    pub fn add_page(&mut self, point: &Point, page: ShardRows) {
        let overlapping = self.begin_input(point, page.shard);
        let shard_count = self.shard_count();
        self.pending = Box::new(page.rows.into_iter().flat_map(move |row| {
            let shards =
                shard_of_row(&row, shard_count).map_or_else(|| overlapping.clone(), |shard| vec![shard]);
            shards.into_iter().map(move |shard| (shard, Some(row.clone())))
        }));
    }

    /// Takes the metadata that the source's shard `source` has at `point`.
    pub fn add_metadata(&mut self, point: &Point, source: u32) {
        self.pending = Box::new(self.begin_input(point, source).into_iter().map(|shard| (shard, None)));
    }

    /// Moves the input into the batches. Returns true if it had to stop because they are full.
    pub fn fill(&mut self) -> bool {
        while let Some((shard, row)) = self.pending.next() {
            let buffer = self.buffers.entry(self.config.owner(shard)).or_default();
            let mut bytes = row.as_ref().map_or(0, |row| size_of::<Row>() + row.encoded_len());
            let index = *self.open_parts.entry(shard).or_insert_with(|| {
                bytes += size_of::<RestoreRows>();
                buffer.parts.push(empty_batch(shard, &self.source));
                buffer.parts.len() - 1
            });
            buffer.parts[index].rows.extend(row);
            buffer.bytes += bytes;
            self.buffered_bytes += bytes;
            if buffer.bytes >= BATCH_BYTES || self.buffered_bytes >= Self::BUFFERED_BYTES_MAX {
                return true;
            }
        }
        false
    }

    /// Returns the batches that are not empty, and starts new ones.
    pub fn take_batches(&mut self) -> Vec<(GroupId, StagedBatch)> {
        self.open_parts.clear();
        self.buffered_bytes = 0;
        let mut batches = Vec::new();
        for (gid, buffer) in self.buffers.iter_mut().filter(|(_, buffer)| !buffer.parts.is_empty()) {
            let parts = std::mem::take(&mut buffer.parts);
            batches.push((*gid, StagedBatch { round: self.round, batch: buffer.sent_batches, parts }));
            buffer.sent_batches += 1;
            buffer.bytes = 0;
        }
        batches
    }

    /// Switches to the source's shard `source`, and returns the shards that inherit its keys.
    fn begin_input(&mut self, point: &Point, source: u32) -> Vec<ShardId> {
        assert!(self.pending.next().is_none(), "the previous input must be in the batches");
        self.open_parts.clear();
        self.source = point.shards[source as usize].clone();
        overlapping_shards(ShardId(source), point.shards.len() as u32, self.shard_count()).collect()
    }

    fn shard_count(&self) -> u32 {
        self.config.shards.len() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_larger_than_a_batch_is_split_without_losing_rows() {
        let config = ShardConfig { shards: vec![1], ..ShardConfig::default() };
        let point = Point { shards: vec![ShardMetadata::default()], ..Point::default() };
        let row = Row { key: "key".into(), value: Some(vec![0; BATCH_BYTES / 2].into()), ..Row::default() };
        let mut batcher = RoundBatcher::new(&config, 1);
        batcher.add_page(&point, ShardRows { shard: 0, rows: vec![row; 5] });
        let mut batches = Vec::new();
        while batcher.fill() {
            batches.extend(batcher.take_batches());
        }
        batches.extend(batcher.take_batches());
        let sizes: Vec<_> =
            batches.iter().map(|(_, batch)| (batch.batch, batch.parts[0].rows.len())).collect();
        assert_eq!(sizes, [(0, 2), (1, 2), (2, 1)]);
    }
}
