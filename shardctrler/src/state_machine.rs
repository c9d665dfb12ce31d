//! The controller's in-memory state, its [`StateMachine`] implementation, and loading it from storage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_cloud_migration::{Backups, CutoverState, Job, RestoreRecord};
use flotilla_types::cluster_version::{FIRST, SECOND};
use flotilla_types::engine::prefix_end;
use flotilla_types::wire::decode_strict;
use flotilla_types::{
    Bytes, ConfigNum, EngineError, IndexedWriteBatch, PerformanceHints, Reader, ShardConfig, StateMachine,
    Wire,
};

use crate::api::command::Bootstrap;
use crate::api::{
    AccessRules, Command, Fence, GroupRecord, GroupState, NodeRecord, Query, QueryResult, Registry, Response,
};
use crate::options::Options;
use crate::rebalance::rebalance;
use crate::registry::present_groups;
use crate::rows::{CachedResponse, Counters, LockRecord, PinRecord, RowKey, tag};
use crate::{apply, query};

/// The shard controller's state machine, with an in-memory copy of the frequently used rows.
///
/// Cloning is cheap, because the large fields are shared and copied on write.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardCtrler {
    pub(crate) options: Options,
    /// `None` before bootstrap, when all other state is empty too.
    pub(crate) bootstrap: Option<Arc<Bootstrap>>,
    pub(crate) counters: Counters,
    /// Groups are sorted by (gid, incarnation), and nodes by id.
    pub(crate) registry: Arc<Registry>,
    /// Older configs are read from storage.
    pub(crate) latest_config: Arc<ShardConfig>,
    /// The pins by shard. They are not in the registry, because only the controller needs them.
    pub(crate) pins: Arc<BTreeMap<u32, PinRecord>>,
    pub(crate) lock: Option<Arc<LockRecord>>,
    /// Maps a request id to the serial number of its cached response, which is read from storage.
    pub(crate) requests: Arc<BTreeMap<u64, u64>>,
    /// Cloud migration jobs by id. Their files and parts are read from storage.
    pub(crate) migrations: Arc<BTreeMap<u64, Job>>,
    /// The latest restore into this cluster.
    pub(crate) latest_restore: Option<Arc<RestoreRecord>>,
    /// The backup schedule and the record of backups.
    pub(crate) backups: Arc<Backups>,
    /// The users, roles and revoked certificates.
    pub(crate) access: Arc<AccessRules>,
    /// `access` as it was when the latest cloud migration job was created.
    pub(crate) dump_access: Arc<AccessRules>,
}

/// I/O requested by the state machine. The controller needs none, so the type is uninhabited.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {}

/// The result of executing an [`Action`]. Also uninhabited.
#[derive(Debug)]
pub enum Outcome {}

impl ShardCtrler {
    /// Returns the registry of nodes and groups.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Returns the latest config. Before bootstrap, it has number 0 and no shards.
    pub fn latest_config(&self) -> &Arc<ShardConfig> {
        &self.latest_config
    }

    /// Returns whether an operator has moved the shard to its group, and has not released it since.
    pub fn is_pinned(&self, shard: u32) -> bool {
        self.pins.contains_key(&shard)
    }

    /// Returns the [pinned](Self::is_pinned) shards in ascending order.
    pub fn pinned_shards(&self) -> impl Iterator<Item = u32> {
        self.pins.keys().copied()
    }

    /// Returns each shard's owner after a Join or a Leave that results in the `live` groups.
    pub fn rebalanced(&self, live: &BTreeSet<u64>) -> Vec<u64> {
        rebalance(&self.latest_config.shards, live, |shard| self.is_pinned(shard))
    }

    /// Returns the successor of the latest config, with `shards` as its assignment.
    pub(crate) fn next_config(&self, shards: Vec<u64>) -> ShardConfig {
        ShardConfig { num: self.counters.config + 1, shards, cluster_version: self.cluster_version() }
    }

    /// Returns the number of the oldest retained config.
    pub fn oldest_config(&self) -> ConfigNum {
        ConfigNum(self.counters.oldest_config)
    }

    /// Returns whether a response is cached for `request_id`, in which case a retry gets that response.
    pub fn has_cached_response(&self, request_id: u64) -> bool {
        self.requests.contains_key(&request_id)
    }

    /// Returns the replicated time: the latest timestamp of a lock or a cloud migration, in Unix
    /// milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.migrations.values().map(|job| job.updated_ms).fold(self.counters.time_ms, u64::max)
    }

    /// Returns the cloud migration jobs by id.
    pub fn migrations(&self) -> &Arc<BTreeMap<u64, Job>> {
        &self.migrations
    }

    /// Returns the latest restore into this cluster, if any.
    pub fn latest_restore(&self) -> Option<&Arc<RestoreRecord>> {
        self.latest_restore.as_ref()
    }

    /// Returns the backup schedule and the record of backups.
    pub fn backups(&self) -> &Arc<Backups> {
        &self.backups
    }

    /// Returns the users, roles and revoked certificates.
    pub fn access(&self) -> &Arc<AccessRules> {
        &self.access
    }

    /// Returns the access rules for the manifest of job `id`, or `None` unless that job is running. They are
    /// fixed when the job is created, so that all of its owners write the same manifest.
    pub fn dump_access(&self, id: u64) -> Option<&Arc<AccessRules>> {
        self.migrations.get(&id).filter(|job| !job.state().is_terminal()).map(|_| &self.dump_access)
    }

    /// Returns the greatest freeze id issued so far.
    pub fn last_freeze_id(&self) -> u64 {
        self.counters.last_freeze_id
    }

    /// Returns the greatest cloud migration id issued so far. An unknown id up to this value belongs to a
    /// removed job. A greater id may belong to a job that this replica has not applied yet.
    pub fn last_migration_id(&self) -> u64 {
        self.counters.last_migration_id
    }

    /// Returns a counter that increases with every change of [`ShardCtrler::migrations`] or
    /// [`ShardCtrler::latest_restore`].
    pub fn migrations_revision(&self) -> u64 {
        self.counters.migrations_revision
    }

    /// Returns whether the Bootstrap command has been applied.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrap.is_some()
    }

    /// Returns the shard groups that are `Live` or `Leaving`.
    pub(crate) fn active_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        present_groups(&self.registry).filter(|group| group.gid != 0)
    }

    /// Returns the `Live` shard groups, which are those that can be assigned shards.
    pub fn live_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.active_groups().filter(|group| group.state() == GroupState::Live)
    }
}

impl PerformanceHints<Command, Query> for ShardCtrler {
    fn is_point_read(&self, query: &Query) -> bool {
        matches!(query, Query::Config(_) | Query::Status | Query::Migrations)
    }
}

impl StateMachine for ShardCtrler {
    type Options = Options;
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Action = Action;
    type Outcome = Outcome;

    fn open(options: &Options, rows: &dyn Reader) -> Result<Self, EngineError> {
        let bootstrap: Option<Bootstrap> = read(rows, &RowKey::Bootstrap)?;
        let counters: Counters = read(rows, &RowKey::Counters)?.unwrap_or_default();
        let latest: ShardConfig = match bootstrap {
            Some(_) => read(rows, &RowKey::Config(counters.config))?
                .ok_or_else(|| EngineError::corrupt("the row of the latest config is missing"))?,
            None => ShardConfig::default(),
        };
        // Later rows of a newer version could look corrupt.
        options.cluster_versions.check_state(latest.cluster_version)?;
        let backups: Backups = read(rows, &RowKey::Backups)?.unwrap_or_default();
        let registry = Registry {
            revision: counters.revision,
            cluster: bootstrap.as_ref().map(|bootstrap| bootstrap.cluster.clone()).unwrap_or_default(),
            shards: bootstrap.as_ref().map_or(0, |bootstrap| bootstrap.shards),
            groups: read_all(rows, tag::GROUP, |_, group: GroupRecord| Ok(group))?,
            nodes: read_all(rows, tag::NODE, |_, node: NodeRecord| Ok(node))?,
            settings: read(rows, &RowKey::Settings)?,
            next_member: counters.next_member,
            recoveries: read_all(rows, tag::RECOVERY, |_, recovery: crate::api::Recovery| Ok(recovery))?,
            bootstrap: bootstrap.as_ref().map_or(0, |bootstrap| bootstrap.id),
            removed_disks: read::<Registry>(rows, &RowKey::RemovedDisks)?.unwrap_or_default().removed_disks,
            fence: published_fence(&backups, &latest),
        };
        Ok(Self {
            options: *options,
            bootstrap: bootstrap.map(Arc::new),
            counters,
            registry: Arc::new(registry),
            latest_config: Arc::new(latest),
            pins: Arc::new(read_all(rows, tag::PIN, pin_entry)?),
            lock: read(rows, &RowKey::Lock)?.map(Arc::new),
            requests: Arc::new(read_all(rows, tag::REQUEST, request_entry)?),
            migrations: Arc::new(read_all(rows, tag::MIGRATION, |_, job: Job| Ok((job.id, job)))?),
            latest_restore: read(rows, &RowKey::Restore)?.map(Arc::new),
            backups: Arc::new(backups),
            access: Arc::new(read(rows, &RowKey::Access)?.unwrap_or_default()),
            dump_access: Arc::new(read(rows, &RowKey::DumpAccess)?.unwrap_or_default()),
        })
    }

    fn apply(&mut self, rows: &mut IndexedWriteBatch<'_>, command: Command) -> Result<Response, EngineError> {
        let response = apply::apply(self, rows, &command)?;
        self.options.cluster_versions.check_state(self.cluster_version())?;
        Ok(response)
    }

    fn cluster_version(&self) -> u32 {
        self.latest_config.cluster_version
    }

    fn required_version(command: &Command) -> u32 {
        command.kind.as_ref().map_or(FIRST, apply::cluster_version::required_version)
    }

    fn query(&self, rows: &dyn Reader, query: Query) -> Result<QueryResult, EngineError> {
        query::execute(self, rows, query)
    }

    fn actions(&self) -> Vec<Action> {
        Vec::new()
    }

    fn resolve(&self, action: &Action, _outcome: Outcome) -> Option<Command> {
        match *action {}
    }
}

/// Returns the registry's fence, which has no row of its own because it follows from the cutover record.
pub(crate) fn published_fence(backups: &Backups, latest: &ShardConfig) -> Option<Fence> {
    let cutover = backups.cutover.as_ref().filter(|_| latest.cluster_version >= SECOND)?;
    match cutover.state() {
        // Until then the standby's restore may be abandoned, which leaves an empty cluster that serves
        // clients.
        CutoverState::Done => {
            Some(Fence { successor: cutover.standby.clone(), endpoints: cutover.endpoints.clone() })
        }
        state => state.needs_fence().then(Fence::default),
    }
}

/// Reads and decodes one row.
pub(crate) fn read<T: Wire>(rows: &dyn Reader, key: &RowKey) -> Result<Option<T>, EngineError> {
    Ok(rows.get(&key.encode())?.map(decode_strict::<T>).transpose()?)
}

/// Decodes all rows with `tag` in key order, maps each with `item` and collects the results.
fn read_all<T: Wire, C: FromIterator<I>, I>(
    rows: &dyn Reader,
    tag: u8,
    item: impl Fn(RowKey, T) -> Result<I, EngineError>,
) -> Result<C, EngineError> {
    let decode = |(key, value): (Bytes, Bytes)| item(RowKey::decode(&key)?, decode_strict::<T>(value)?);
    rows.scan(&[tag], &prefix_end(&[tag])).map(|row| decode(row?)).collect()
}

fn pin_entry(key: RowKey, pin: PinRecord) -> Result<(u32, PinRecord), EngineError> {
    match key {
        RowKey::Pin(shard) => Ok((shard, pin)),
        _ => Err(EngineError::corrupt("a row in the range of the pins has a key of another type")),
    }
}

fn request_entry(key: RowKey, request: CachedResponse) -> Result<(u64, u64), EngineError> {
    match key {
        RowKey::Request(serial) => Ok((request.request_id, serial)),
        _ => Err(EngineError::corrupt("a row in the response cache range has a key of another type")),
    }
}
