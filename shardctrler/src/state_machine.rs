//! The machine: what it mirrors of its rows, and how it is opened.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_cloud_migration::{Job, RestoreRecord};
use flotilla_types::engine::prefix_end;
use flotilla_types::{Bytes, ConfigNum, EngineError, Hints, Reader, ShardConfig, StateMachine, Txn, Wire};

use crate::api::command::Bootstrap;
use crate::api::{Command, GroupRecord, GroupState, NodeRecord, Query, QueryResult, Registry, Response};
use crate::options::Options;
use crate::rows::{CachedResponse, Counters, LockRecord, RowKey, tag};
use crate::{apply, query};

/// The controller. Cheap to clone: what is large is shared, and copied when it changes.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardCtrler {
    pub(crate) options: Options,
    /// None: the cluster is not born yet, and all the rest is empty.
    pub(crate) bootstrap: Option<Arc<Bootstrap>>,
    pub(crate) counters: Counters,
    /// Groups by (gid, incarnation), nodes by id.
    pub(crate) registry: Arc<Registry>,
    /// The older ones are in the rows only.
    pub(crate) latest_config: Arc<ShardConfig>,
    pub(crate) locks: Arc<BTreeMap<String, LockRecord>>,
    /// Request id to serial number; the answers are in the rows only.
    pub(crate) requests: Arc<BTreeMap<u64, u64>>,
    /// Cloud migrations by id; their files and parts are in the rows only.
    pub(crate) migrations: Arc<BTreeMap<u64, Job>>,
    /// The latest restore into this cluster.
    pub(crate) latest_restore: Option<Arc<RestoreRecord>>,
}

/// Work that needs I/O. There is none: the controller only answers.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {}

/// What performing an [`Action`] gave.
#[derive(Debug)]
pub enum Outcome {}

impl ShardCtrler {
    /// The directory, ready to be handed out.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// The latest configuration: number 0 with no shard at all before the cluster's birth.
    pub fn latest_config(&self) -> &Arc<ShardConfig> {
        &self.latest_config
    }

    /// The number of the oldest configuration kept.
    pub fn oldest_config(&self) -> ConfigNum {
        ConfigNum(self.counters.oldest_config)
    }

    /// Whether a request is remembered with its answer, which whoever repeats it gets.
    pub fn has_cached_response(&self, request_id: u64) -> bool {
        self.requests.contains_key(&request_id)
    }

    /// The cloud migrations, by id.
    pub fn migrations(&self) -> &Arc<BTreeMap<u64, Job>> {
        &self.migrations
    }

    /// The latest restore into this cluster.
    pub fn latest_restore(&self) -> Option<&Arc<RestoreRecord>> {
        self.latest_restore.as_ref()
    }

    /// The greatest id that a cloud migration ever had: one up to here that is not among them was forgotten, a greater one is
    /// only not known yet.
    pub fn last_migration_id(&self) -> u64 {
        self.counters.last_migration_id
    }

    /// Grows with every change of [`ShardCtrler::migrations`] and of [`ShardCtrler::latest_restore`].
    pub fn migrations_revision(&self) -> u64 {
        self.counters.migrations_revision
    }

    /// Whether the cluster's birth was applied.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrap.is_some()
    }

    /// The lives of shard groups that still matter: live ones and leaving ones.
    pub(crate) fn active_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        let shard_groups = self.registry.groups.iter().filter(|group| group.gid != 0);
        shard_groups.filter(|group| group.state() != GroupState::TornDown)
    }

    /// The shard groups that may own shards.
    pub fn live_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.active_groups().filter(|group| group.state() == GroupState::Live)
    }
}

impl Hints<Command, Query> for ShardCtrler {}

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
        let latest = match bootstrap {
            Some(_) => read(rows, &RowKey::Config(counters.config))?
                .ok_or_else(|| EngineError::corrupt("the row of the latest configuration is missing"))?,
            None => ShardConfig::default(),
        };
        let registry = Registry {
            revision: counters.revision,
            cluster: bootstrap.as_ref().map(|bootstrap| bootstrap.cluster.clone()).unwrap_or_default(),
            shards: bootstrap.as_ref().map_or(0, |bootstrap| bootstrap.shards),
            groups: read_all(rows, tag::GROUP, |_, group: GroupRecord| Ok(group))?,
            nodes: read_all(rows, tag::NODE, |_, node: NodeRecord| Ok(node))?,
            settings: read(rows, &RowKey::Settings)?,
            next_member: counters.next_member,
        };
        Ok(Self {
            options: *options,
            bootstrap: bootstrap.map(Arc::new),
            counters,
            registry: Arc::new(registry),
            latest_config: Arc::new(latest),
            locks: Arc::new(read_all(rows, tag::LOCK, lock_entry)?),
            requests: Arc::new(read_all(rows, tag::REQUEST, request_entry)?),
            migrations: Arc::new(read_all(rows, tag::MIGRATION, |_, job: Job| Ok((job.id, job)))?),
            latest_restore: read(rows, &RowKey::Restore)?.map(Arc::new),
        })
    }

    fn apply(&mut self, rows: &mut Txn<'_>, command: Command) -> Result<Response, EngineError> {
        apply::apply(self, rows, &command)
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

/// One row, decoded.
pub(crate) fn read<T: Wire>(rows: &dyn Reader, key: &RowKey) -> Result<Option<T>, EngineError> {
    Ok(rows.get(&key.encode())?.map(T::decode_from).transpose()?)
}

/// Every row of a tag, decoded and collected in the order of the keys.
fn read_all<T: Wire, C: FromIterator<I>, I>(
    rows: &dyn Reader,
    tag: u8,
    item: impl Fn(RowKey, T) -> Result<I, EngineError>,
) -> Result<C, EngineError> {
    let decode = |(key, value): (Bytes, Bytes)| item(RowKey::decode(&key)?, T::decode_from(value)?);
    rows.scan(&[tag], &prefix_end(&[tag])).map(|row| decode(row?)).collect()
}

fn lock_entry(key: RowKey, lock: LockRecord) -> Result<(String, LockRecord), EngineError> {
    match key {
        RowKey::Lock(name) => Ok((name, lock)),
        _ => Err(EngineError::corrupt("a lock's row has another key")),
    }
}

fn request_entry(key: RowKey, request: CachedResponse) -> Result<(u64, u64), EngineError> {
    match key {
        RowKey::Request(serial) => Ok((request.request_id, serial)),
        _ => Err(EngineError::corrupt("a request's row has another key")),
    }
}
