//! The write interface for command handlers. Each method updates the in-memory state and the stored rows
//! together, so that they cannot diverge.

use std::sync::Arc;

use flotilla_cloud_migration::{Backups, Job, RestoreRecord};
use flotilla_types::engine::prefix_end;
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardConfig, Wire};

use crate::api::command::Bootstrap;
use crate::api::{
    AccessRules, ClusterSettings, GroupRecord, NodeRecord, Recovery, Registry, RemovedDisk, Replica, Response,
};
use crate::rows::{CachedResponse, Counters, LockRecord, PinRecord, RowKey, tag};
use crate::state_machine::{ShardCtrler, published_fence, read};

/// The number of recoveries that the registry remembers. No real cluster comes near it.
const RECOVERIES_MAX: usize = 100;

/// The changes of one command. Dereferences to the state, which includes the changes made so far.
pub(crate) struct CtrlerWriteBatch<'s, 'r, 'v> {
    state: &'s mut ShardCtrler,
    rows: &'r mut IndexedWriteBatch<'v>,
    initial_counters: Counters,
    registry_changed: bool,
}

impl std::ops::Deref for CtrlerWriteBatch<'_, '_, '_> {
    type Target = ShardCtrler;

    fn deref(&self) -> &ShardCtrler {
        self.state
    }
}

impl<'s, 'r, 'v> CtrlerWriteBatch<'s, 'r, 'v> {
    pub(crate) fn new(state: &'s mut ShardCtrler, rows: &'r mut IndexedWriteBatch<'v>) -> Self {
        let initial_counters = state.counters;
        Self { state, rows, initial_counters, registry_changed: false }
    }

    /// Returns the counters for modification. [`Self::finish`] writes them if they have changed.
    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.state.counters
    }

    /// Stores the Bootstrap command and copies its ids and shard count to the registry.
    pub(crate) fn put_bootstrap(&mut self, bootstrap: &Bootstrap) {
        self.put(&RowKey::Bootstrap, bootstrap);
        self.state.bootstrap = Some(Arc::new(bootstrap.clone()));
        let registry = self.registry_mut();
        registry.cluster.clone_from(&bootstrap.cluster);
        registry.shards = bootstrap.shards;
        registry.bootstrap = bootstrap.id;
    }

    /// Stores `config` and makes it the latest config.
    pub(crate) fn put_config(&mut self, config: ShardConfig) {
        self.put(&RowKey::Config(config.num), &config);
        self.state.counters.config = config.num;
        self.state.latest_config = Arc::new(config);
    }

    /// Deletes the configs with numbers below `oldest`.
    pub(crate) fn compact_configs(&mut self, oldest: u64) {
        for num in self.counters.oldest_config..oldest {
            self.rows.delete(RowKey::Config(num).encode());
        }
        self.state.counters.oldest_config = oldest;
    }

    /// Stores `config` as the only config. Its number may skip ahead.
    pub(crate) fn jump_to_config(&mut self, config: ShardConfig) {
        self.compact_configs(self.counters.config + 1);
        self.state.counters.oldest_config = config.num;
        self.put_config(config);
    }

    /// Inserts or updates a shard's pin.
    pub(crate) fn put_pin(&mut self, shard: u32, pin: PinRecord) {
        self.put(&RowKey::Pin(shard), &pin);
        Arc::make_mut(&mut self.state.pins).insert(shard, pin);
    }

    /// Deletes a shard's pin, if it has one.
    pub(crate) fn remove_pin(&mut self, shard: u32) {
        if Arc::make_mut(&mut self.state.pins).remove(&shard).is_some() {
            self.rows.delete(RowKey::Pin(shard).encode());
        }
    }

    /// Deletes the pins of the shards that the command has given to another group. This waits for the end of
    /// the command, because a recovery first assigns a moving shard to the group that holds its data.
    fn remove_outdated_pins(&mut self) {
        let owners = &self.latest_config.shards;
        let outdated = self.pins.iter().filter(|(shard, pin)| owners.get(**shard as usize) != Some(&pin.gid));
        for shard in outdated.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.remove_pin(shard);
        }
    }

    /// Replaces the whole registry except its revision and its next member id, which are counters.
    pub(crate) fn replace_registry(&mut self, registry: &Registry) {
        if !self.is_bootstrapped() {
            let cluster = registry.cluster.clone();
            let shards = registry.shards;
            self.put_bootstrap(&Bootstrap {
                cluster,
                shards,
                id: registry.bootstrap,
                ..Bootstrap::default()
            });
        }
        let old = Arc::clone(&self.state.registry);
        old.groups.iter().for_each(|group| self.remove_group(group.gid, group.incarnation));
        old.nodes.iter().for_each(|node| self.remove_node(node.node));
        self.put_removed_disks(registry.removed_disks.clone());
        registry.groups.iter().for_each(|group| self.put_group(group.clone()));
        registry.nodes.iter().for_each(|node| self.put_node(node.clone()));
        registry.recoveries.iter().for_each(|recovery| self.put_recovery(recovery.clone()));
        registry.settings.into_iter().for_each(|settings| self.put_settings(settings));
    }

    /// Inserts or updates the record of a recovery, and keeps only the newest [`RECOVERIES_MAX`].
    pub(crate) fn put_recovery(&mut self, recovery: Recovery) {
        self.put(&RowKey::Recovery(recovery.id), &recovery);
        let recoveries = &mut self.registry_mut().recoveries;
        match recoveries.binary_search_by_key(&recovery.id, |known| known.id) {
            Ok(index) => recoveries[index] = recovery,
            Err(index) => recoveries.insert(index, recovery),
        }
        if recoveries.len() > RECOVERIES_MAX {
            let oldest = recoveries.remove(0);
            self.rows.delete(RowKey::Recovery(oldest.id).encode());
        }
    }

    /// Inserts or updates the record of a group incarnation.
    pub(crate) fn put_group(&mut self, record: GroupRecord) {
        self.put(&RowKey::Group(record.gid, record.incarnation), &record);
        let groups = &mut self.registry_mut().groups;
        match groups.binary_search_by_key(&group_key(&record), group_key) {
            Ok(index) => groups[index] = record,
            Err(index) => groups.insert(index, record),
        }
    }

    /// Deletes the record of a group incarnation.
    pub(crate) fn remove_group(&mut self, gid: u64, incarnation: u64) {
        self.rows.delete(RowKey::Group(gid, incarnation).encode());
        self.registry_mut().groups.retain(|group| group_key(group) != (gid, incarnation));
    }

    /// Inserts or updates a node's record.
    pub(crate) fn put_node(&mut self, record: NodeRecord) {
        self.put(&RowKey::Node(record.node), &record);
        let nodes = &mut self.registry_mut().nodes;
        match nodes.binary_search_by_key(&record.node, |node| node.node) {
            Ok(index) => nodes[index] = record,
            Err(index) => nodes.insert(index, record),
        }
    }

    /// Deletes a node's record.
    pub(crate) fn remove_node(&mut self, node: u64) {
        self.rows.delete(RowKey::Node(node).encode());
        self.registry_mut().nodes.retain(|record| record.node != node);
    }

    /// Replaces the list of the disks that have left the cluster.
    pub(crate) fn put_removed_disks(&mut self, removed_disks: Vec<RemovedDisk>) {
        let row = Registry { removed_disks, ..Registry::default() };
        self.put(&RowKey::RemovedDisks, &row);
        self.registry_mut().removed_disks = row.removed_disks;
    }

    /// Replaces the cluster settings.
    pub(crate) fn put_settings(&mut self, settings: ClusterSettings) {
        self.put(&RowKey::Settings, &settings);
        self.registry_mut().settings = Some(settings);
    }

    /// Replaces the access rules.
    pub(crate) fn put_access(&mut self, rules: AccessRules) {
        self.put(&RowKey::Access, &rules);
        self.state.access = Arc::new(rules);
    }

    /// Makes the current access rules those that the next manifest gets.
    pub(crate) fn pin_dump_access(&mut self) {
        let rules = Arc::clone(&self.state.access);
        if rules.revision != self.dump_access.revision {
            self.put(&RowKey::DumpAccess, &*rules);
            self.state.dump_access = rules;
        }
    }

    /// Returns a replica on the given node and disk with a newly issued member id.
    pub(crate) fn allocate_member(&mut self, node: u64, disk: u64) -> Replica {
        let member = self.counters.next_member;
        self.state.counters.next_member += 1;
        Replica { node, member, disk }
    }

    /// Stores an acquired or renewed lock.
    pub(crate) fn put_lock(&mut self, lock: LockRecord) {
        self.put(&RowKey::Lock, &lock);
        self.state.lock = Some(Arc::new(lock));
    }

    /// Deletes the released lock.
    pub(crate) fn remove_lock(&mut self) {
        self.rows.delete(RowKey::Lock.encode());
        self.state.lock = None;
    }

    /// Increments the registry revision if the command changed the registry. Call it once, after the handler.
    pub(crate) fn bump_registry_revision(&mut self) {
        let fence = published_fence(&self.backups, &self.latest_config);
        if fence != self.registry.fence {
            self.registry_mut().fence = fence;
        }
        if self.registry_changed {
            self.state.counters.revision += 1;
            let counters = self.state.counters;
            let registry = Arc::make_mut(&mut self.state.registry);
            registry.revision = counters.revision;
            registry.next_member = counters.next_member;
        }
    }

    /// Caches the response to a request, and evicts the oldest responses beyond `cached_responses_max`.
    pub(crate) fn cache_response(
        &mut self,
        request_id: u64,
        fingerprint: u32,
        response: &Response,
    ) -> Result<(), EngineError> {
        let serial = self.counters.next_request_serial;
        self.state.counters.next_request_serial += 1;
        let cached = CachedResponse { request_id, response: Some(response.clone()), fingerprint };
        self.put(&RowKey::Request(serial), &cached);
        Arc::make_mut(&mut self.state.requests).insert(request_id, serial);
        while self.requests.len() as u64 > self.options.cached_responses_max.max(1) {
            self.evict_oldest_response()?;
        }
        Ok(())
    }

    /// Deletes all cached responses.
    pub(crate) fn clear_responses(&mut self) {
        for serial in std::mem::take(&mut self.state.requests).values() {
            self.rows.delete(RowKey::Request(*serial).encode());
        }
    }

    fn evict_oldest_response(&mut self) -> Result<(), EngineError> {
        // Serial numbers are contiguous, because they are issued and evicted in order.
        let key = RowKey::Request(self.counters.next_request_serial - self.requests.len() as u64);
        let oldest: CachedResponse = read(self.rows, &key)?.ok_or_else(|| {
            EngineError::corrupt(format!("the row {key:?} of a cached response is missing"))
        })?;
        self.rows.delete(key.encode());
        Arc::make_mut(&mut self.state.requests).remove(&oldest.request_id);
        Ok(())
    }

    /// Makes the pins agree with a new config, and writes the counters if the command changed them.
    pub(crate) fn finish(mut self) {
        if self.counters.config != self.initial_counters.config {
            self.remove_outdated_pins();
        }
        if self.state.counters != self.initial_counters {
            let counters = self.state.counters;
            self.put(&RowKey::Counters, &counters);
        }
    }

    /// Inserts or updates a cloud migration job.
    pub(crate) fn put_migration(&mut self, job: Job) {
        self.state.counters.migrations_revision += 1;
        self.put(&RowKey::Migration(job.id), &job);
        Arc::make_mut(&mut self.state.migrations).insert(job.id, job);
    }

    /// Replaces the record of the latest restore.
    pub(crate) fn put_restore(&mut self, restore: RestoreRecord) {
        self.state.counters.migrations_revision += 1;
        self.put(&RowKey::Restore, &restore);
        self.state.latest_restore = Some(Arc::new(restore));
    }

    /// Replaces the backup schedule and the record of backups.
    pub(crate) fn put_backups(&mut self, backups: Backups) {
        self.put(&RowKey::Backups, &backups);
        self.state.backups = Arc::new(backups);
    }

    /// Deletes a cloud migration job with its files and parts.
    pub(crate) fn remove_migration(&mut self, id: u64) {
        self.state.counters.migrations_revision += 1;
        self.rows.delete(RowKey::Migration(id).encode());
        for tag in [tag::MIGRATION_FILE, tag::MIGRATION_PART] {
            let prefix = [&[tag][..], &id.to_be_bytes()].concat();
            let end = prefix_end(&prefix);
            self.rows.discard_and_delete_range(prefix, end);
        }
        Arc::make_mut(&mut self.state.migrations).remove(&id);
    }

    /// Deletes the uploaded parts of one file. Uses point deletes, because a range delete is deferred to the
    /// end of the apply batch, and later commands in the batch may read or write this file's parts.
    pub(crate) fn remove_migration_parts(&mut self, id: u64, file: u32) -> Result<(), EngineError> {
        let prefix = [&[tag::MIGRATION_PART][..], &id.to_be_bytes(), &file.to_be_bytes()].concat();
        let found: Result<Vec<_>, _> = self.rows.scan(&prefix, &prefix_end(&prefix)).collect();
        for (key, _) in found? {
            self.rows.delete(key);
        }
        Ok(())
    }

    /// Returns the rows, including the pending writes of this command and of earlier ones in the apply batch.
    pub(crate) fn rows(&self) -> &IndexedWriteBatch<'v> {
        self.rows
    }

    pub(crate) fn put(&mut self, key: &RowKey, value: &impl Wire) {
        self.rows.put(key.encode(), value.to_bytes());
    }

    fn registry_mut(&mut self) -> &mut Registry {
        self.registry_changed = true;
        Arc::make_mut(&mut self.state.registry)
    }
}

fn group_key(group: &GroupRecord) -> (u64, u64) {
    (group.gid, group.incarnation)
}
