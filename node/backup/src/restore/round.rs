//! Stages increments in the groups and applies them. `shardkv/src/standby.rs` describes the protocol.

use flotilla_backup_rows::{RoundBatcher, encode_follow};
use flotilla_dump::Point;
use flotilla_node_base::limits::restore_files;
use flotilla_objstore::Target;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_shardkv::api::restore::{FollowRestore, FollowStep};
use flotilla_types::GroupId;
use flotilla_types::shares::UNMETERED;
use futures::future::try_join_all;

use super::RestoreError;
use super::importer::Importer;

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
        let step = Step::Follow(encode_follow(command));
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

/// A round that is being staged.
pub(super) struct Round<'g> {
    groups: &'g StandbyGroups,
    batcher: RoundBatcher<'g>,
}

impl<'g> Round<'g> {
    pub(super) fn new(groups: &'g StandbyGroups, number: u64) -> Self {
        Self { groups, batcher: RoundBatcher::new(&groups.importer.config, number) }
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
                    self.batcher.add_page(chunk[index].0, page);
                    self.send_full_batches().await?;
                }
            }
        }
        Ok(())
    }

    /// Adds the metadata of the last point for every shard, changed or not, and sends what is buffered.
    pub(super) async fn finish(mut self, last: &Point) -> Result<(), RestoreError> {
        for index in 0..last.shards.len() {
            self.batcher.add_metadata(last, index as u32);
            self.send_full_batches().await?;
        }
        self.send_batches().await
    }

    async fn send_full_batches(&mut self) -> Result<(), RestoreError> {
        while self.batcher.fill() {
            self.send_batches().await?;
        }
        Ok(())
    }

    async fn send_batches(&mut self) -> Result<(), RestoreError> {
        let mut sends = Vec::new();
        for (gid, batch) in self.batcher.take_batches() {
            sends.push(self.groups.send(gid, FollowStep::Stage(batch)));
        }
        try_join_all(sends).await.map(drop)
    }
}

/// Returns one permit for each object that may be read now, from 1 to `count_max`. The first also covers the
/// batches. It never waits, because most objects are tiny and a cutover may be waiting for this one.
fn acquire_objects(pool: &Resource, count_max: usize) -> Vec<Permit> {
    let mut permits =
        vec![pool.force_acquire(UNMETERED, OBJECT_MEMORY_BYTES + RoundBatcher::BUFFERED_BYTES_MAX)];
    permits.extend((1..count_max).map_while(|_| pool.try_acquire(UNMETERED, OBJECT_MEMORY_BYTES).ok()));
    permits
}

#[cfg(test)]
mod tests {
    use flotilla_resources::memory::{MemoryBudget, Pressure};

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
