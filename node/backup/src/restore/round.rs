//! Stages increments in the groups and applies them. `shardkv/src/standby.rs` describes the protocol.
//!
//! One batch has rows for any shards of a group, so a small round takes two log entries per group, whatever
//! the numbers of shards. A round has one sender and is never resumed, so batch boundaries are arbitrary.

use std::collections::BTreeMap;

use flotilla_dump::{Point, ShardMetadata, ShardRows};
use flotilla_env::memory::Share;
use flotilla_env::resource::{Permit, Resource};
use flotilla_objstore::Target;
use flotilla_proto::kv_v1::Row;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_shardkv::api::restore::{FollowRestore, FollowStep, RestoreRows, StagedBatch};
use flotilla_shardkv::export::{overlapping_shards, shard_of_row};
use flotilla_types::shares::UNMETERED;
use flotilla_types::{GroupId, ShardId};
use futures::future::try_join_all;
use prost::Message;

use super::RestoreError;
use super::importer::Importer;
use super::repartition::empty_batch;
use flotilla_node_data::limits::restore_files;

/// The size at which a group's batch is sent. Applying it takes a lookup for each row.
const BATCH_BYTES: usize = 2 << 20;
/// The size of all groups' batches at which they are sent.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// The memory that reading a full object takes: its bytes as stored, decrypted and decompressed.
const OBJECT_MEMORY_BYTES: usize = 24 << 20;

/// The groups of a standby, as long as it keeps one base.
pub(super) struct StandbyGroups {
    pub importer: Importer,
    pub reload_config: u64,
}

impl StandbyGroups {
    /// Commits `step` in one group, and returns the number of batches that an `Apply` has left.
    pub(super) async fn send(&self, gid: GroupId, step: FollowStep) -> Result<u64, RestoreError> {
        let command =
            FollowRestore { restore: self.importer.id, reload_config: self.reload_config, step: Some(step) };
        let step = Step::Follow(command.encode_to_vec().into());
        drop(command);
        Ok(Box::pin(self.importer.send_step(gid, step)).await?.batches)
    }

    /// Applies what remains of `round` in every group. The controller must have committed it.
    pub(super) async fn apply(&self, round: u64) -> Result<(), RestoreError> {
        let apply = |gid| async move {
            while self.send(gid, FollowStep::Apply(round)).await? > 0 {}
            Ok::<(), RestoreError>(())
        };
        try_join_all(self.importer.groups().into_iter().map(apply)).await.map(drop)
    }
}

/// The batch that is being filled for one group.
#[derive(Default)]
struct GroupBuffer {
    sent_batches: u64,
    parts: Vec<RestoreRows>,
    bytes: usize,
}

/// A round that is being staged.
pub(super) struct Round<'g> {
    groups: &'g StandbyGroups,
    number: u64,
    buffers: BTreeMap<GroupId, GroupBuffer>,
    buffered_bytes: usize,
    /// For each shard, the index in its group's buffer of the part that takes the current source's rows.
    open_parts: BTreeMap<ShardId, usize>,
}

impl<'g> Round<'g> {
    pub(super) fn new(groups: &'g StandbyGroups, number: u64) -> Self {
        Self { groups, number, buffers: BTreeMap::new(), buffered_bytes: 0, open_parts: BTreeMap::new() }
    }

    /// Adds the increments of consecutive points. Reads as many objects at a time as memory allows.
    pub(super) async fn add_points(&mut self, target: &Target, points: &[Point]) -> Result<(), RestoreError> {
        let mut objects = Vec::new();
        for point in points {
            objects.extend(point.objects.iter().map(|object| (point, object)));
        }
        let context = &self.groups.importer.context;
        let pool = context.env.memory.pool(Share::Backups);
        let mut remaining = &objects[..];
        while !remaining.is_empty() {
            let permits =
                acquire_objects(pool, remaining.len().min(restore_files(&context.options.settings)));
            let (chunk, rest) = remaining.split_at(permits.len());
            remaining = rest;
            let reads: Vec<_> =
                chunk.iter().map(|(point, object)| target.get_increment(point, object)).collect();
            for (index, pages) in try_join_all(reads).await?.into_iter().enumerate() {
                for page in pages {
                    self.add_page(chunk[index].0, page).await?;
                }
            }
        }
        Ok(())
    }

    /// Adds the metadata of the last point for every shard, changed or not, and sends what is buffered.
    pub(super) async fn finish(mut self, last: &Point) -> Result<(), RestoreError> {
        for index in 0..last.shards.len() {
            self.open_parts.clear();
            for shard in self.target_shards(last, index as u32) {
                self.add(shard, &last.shards[index], None).await?;
            }
        }
        self.flush().await
    }

    fn target_shards(&self, point: &Point, source: u32) -> Vec<ShardId> {
        overlapping_shards(ShardId(source), point.shards.len() as u32, self.groups.importer.shard_count())
            .collect()
    }

    async fn add_page(&mut self, point: &Point, page: ShardRows) -> Result<(), RestoreError> {
        // Reading the point and the object has checked the shard.
        let source = &point.shards[page.shard as usize];
        let overlapping = self.target_shards(point, page.shard);
        self.open_parts.clear();
        for row in page.rows {
            if let Some(shard) = shard_of_row(&row, self.groups.importer.shard_count()) {
                self.add(shard, source, Some(row)).await?;
                continue;
            }
            for shard in &overlapping {
                self.add(*shard, source, Some(row.clone())).await?;
            }
        }
        Ok(())
    }

    async fn add(
        &mut self,
        shard: ShardId,
        source: &ShardMetadata,
        row: Option<Row>,
    ) -> Result<(), RestoreError> {
        let buffer = self.buffers.entry(self.groups.importer.config.owner(shard)).or_default();
        let mut bytes = row.as_ref().map_or(0, |row| size_of::<Row>() + row.encoded_len());
        let index = *self.open_parts.entry(shard).or_insert_with(|| {
            bytes += size_of::<RestoreRows>();
            buffer.parts.push(empty_batch(shard, source));
            buffer.parts.len() - 1
        });
        buffer.parts[index].rows.extend(row);
        buffer.bytes += bytes;
        self.buffered_bytes += bytes;
        if buffer.bytes >= BATCH_BYTES || self.buffered_bytes >= BUFFERED_BYTES_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), RestoreError> {
        self.open_parts.clear();
        self.buffered_bytes = 0;
        let mut sends = Vec::new();
        for (gid, buffer) in self.buffers.iter_mut().filter(|(_, buffer)| !buffer.parts.is_empty()) {
            let parts = std::mem::take(&mut buffer.parts);
            let batch = StagedBatch { round: self.number, batch: buffer.sent_batches, parts };
            sends.push(self.groups.send(*gid, FollowStep::Stage(batch)));
            buffer.sent_batches += 1;
            buffer.bytes = 0;
        }
        try_join_all(sends).await.map(drop)
    }
}

/// Returns one permit for each object that may be read now, from 1 to `count_max`. The first also covers the
/// batches. It never waits, because most objects are tiny and a cutover may be waiting for this one.
fn acquire_objects(pool: &Resource, count_max: usize) -> Vec<Permit> {
    let mut permits = vec![pool.force_acquire(UNMETERED, OBJECT_MEMORY_BYTES + BUFFERED_BYTES_MAX)];
    permits.extend((1..count_max).map_while(|_| pool.try_acquire(UNMETERED, OBJECT_MEMORY_BYTES).ok()));
    permits
}

#[cfg(test)]
mod tests {
    use flotilla_env::memory::{MemoryBudget, Pressure};

    use super::*;

    #[test]
    fn objects_are_read_ahead_only_within_the_memory_budget() {
        for (limit_mib, pressure, objects) in [
            (4096, Pressure::Normal, 6),
            (4096, Pressure::High, 2),
            (4096, Pressure::Critical, 1),
            (256, Pressure::Normal, 1),
        ] {
            let budget = MemoryBudget::new(limit_mib << 20);
            budget.set_pressure(pressure);
            assert_eq!(acquire_objects(budget.pool(Share::Backups), 6).len(), objects);
        }
    }
}
