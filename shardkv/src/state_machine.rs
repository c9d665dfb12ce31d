//! [`ShardKv`] and its [`StateMachine`] implementation, which dispatches commands and queries to the other
//! modules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::cluster_version::{FIRST, NONE};
use flotilla_types::engine::prefix_end;
use flotilla_types::limits::KEY_BYTES_MAX;
use flotilla_types::state_machine::{Outage, Sideloaded};
use flotilla_types::wire::decode_strict;
use flotilla_types::{
    ConfigNum, EngineError, GroupId, IndexedWriteBatch, PerformanceHints, Reader, ShardConfig, ShardId,
    StateMachine, Wire,
};

use crate::actions::{Action, Outcome};
use crate::api::command::Kind;
use crate::api::op::{Kind as OpKind, Op};
use crate::api::txn::IntentId;
use crate::api::{self, Code, Command, Query, QueryResult, Reply, Response, ScanOutput, ShardPhase};
use crate::invariants::{group_violation, shard_violation};
use crate::move_queues::MoveQueues;
use crate::options::Options;
use crate::rows::RowKey;
use crate::shard_table::ShardTable;
use crate::state::{FreezeRow, GroupRow, ShardState};
use crate::txn::OpenTxns;
use crate::values::{decode_u64, or_corrupt};
use crate::write_batch::ShardWriteBatch;

/// The number of keys up to which a `ReadTxn` counts as a point read, for which apply waits. Any other read
/// first drains the engine's write cache, which a pipeline of gets must not do.
const POINT_READ_KEYS_MAX: usize = 256;

/// The replicated state machine of a shard group.
///
/// It caches the group's metadata in memory. Keys, sessions and their indexes are only in the engine. Cloning
/// is cheap.
#[derive(Clone, PartialEq, Debug)]
pub struct ShardKv {
    pub(crate) options: Options,
    pub(crate) group: GroupRow,
    /// The latest config, and every earlier one that a moving shard has yet to compare with its successor.
    /// Empty only until a new group has fetched its base config, the one before its `Join`.
    pub(crate) configs: Arc<BTreeMap<ConfigNum, Arc<ShardConfig>>>,
    pub(crate) shards: ShardTable,
    pub(crate) moving: MoveQueues,
    /// The shards that may have keys with a TTL.
    pub(crate) expiring: Arc<BTreeSet<ShardId>>,
    /// The source groups that have yet to delete a shard that moved here, by config and shard.
    pub(crate) pending_source_gcs: Arc<BTreeMap<(ConfigNum, ShardId), GroupId>>,
    /// The active freezes, by id.
    pub(crate) freezes: Arc<BTreeMap<u64, FreezeRow>>,
    /// The intents and decisions of the shards that have any.
    pub(crate) open_txns: Arc<BTreeMap<ShardId, Arc<OpenTxns>>>,
    /// The shards whose state row must be written at the end of the current apply batch.
    dirty_shards: BTreeSet<ShardId>,
    /// The first invariant that the current command has violated; see [`crate::invariants`].
    pub(crate) violation: Option<String>,
}

impl ShardKv {
    /// Returns the group's id.
    pub fn gid(&self) -> GroupId {
        self.options.gid
    }

    /// Returns the number of the latest adopted config.
    pub fn config(&self) -> ConfigNum {
        ConfigNum(self.group.config)
    }

    /// Returns the latest adopted config, or `None` if a new group has not fetched any yet.
    pub fn latest_config(&self) -> Option<&ShardConfig> {
        self.configs.get(&self.config()).map(AsRef::as_ref)
    }

    /// Returns the phase of `shard` in this group, or `Absent` if the id is out of range.
    /// A serving shard is `Gcing` while its source has yet to delete it.
    pub fn phase(&self, shard: ShardId) -> ShardPhase {
        self.shards.get(shard).map_or(ShardPhase::Absent, |state| {
            let acquired_config = ConfigNum(state.acquired_config);
            let is_source_gc_pending = self.pending_source_gcs.contains_key(&(acquired_config, shard));
            match state.shard_phase() {
                ShardPhase::Serving if is_source_gc_pending => ShardPhase::Gcing,
                phase => phase,
            }
        })
    }

    /// Returns the state of `shard`. Panics if the id is out of range.
    pub(crate) fn state(&self, shard: ShardId) -> &ShardState {
        self.shards.get(shard).expect("callers check that the shard exists")
    }

    /// Returns the config of the shard's move in progress, or the latest config if the shard is not moving.
    pub(crate) fn processed_config(&self, shard: ShardId) -> ConfigNum {
        self.state(shard).move_config().unwrap_or(self.config())
    }

    /// Starts changing one shard. The caller must pass the resulting state to [`ShardKv::store_shard`].
    pub(crate) fn shard_batch<'w, 't>(
        &self,
        rows: &'w mut IndexedWriteBatch<'t>,
        shard: ShardId,
    ) -> ShardWriteBatch<'w, 't> {
        let state = self.state(shard).clone();
        let limits = self.options.limits;
        let cluster_version = self.cluster_version();
        let unrecorded_rows = Vec::new();
        ShardWriteBatch { rows, shard, state, has_timestamp: false, limits, cluster_version, unrecorded_rows }
    }

    /// Replaces a shard's state, in memory and in its row.
    pub(crate) fn store_shard(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        shard: ShardId,
        state: ShardState,
    ) {
        self.check_change(shard, &state);
        self.overwrite_shard(rows, shard, state);
    }

    /// Like [`Self::store_shard`], without the check of the phase transition. Only a recovery may skip it.
    pub(crate) fn overwrite_shard(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        shard: ShardId,
        state: ShardState,
    ) {
        write_state(rows, shard, &state);
        self.cache_state(shard, state);
    }

    /// Replaces a shard's state in memory after a client write. The row is written only once, at the end of
    /// the apply batch, which usually has many writes to the same shard.
    pub(crate) fn store_shard_deferred(&mut self, shard: ShardId, state: ShardState) {
        if !self.state(shard).is_serving() {
            self.violation.get_or_insert_with(|| format!("shard {shard} was written to, but does not serve"));
        }
        self.check_change(shard, &state);
        self.dirty_shards.insert(shard);
        self.cache_state(shard, state);
    }

    fn check_change(&mut self, shard: ShardId, new: &ShardState) {
        if let Some(violation) = shard_violation(self.state(shard), new, &self.group) {
            self.violation.get_or_insert_with(|| format!("in shard {shard}, {violation}"));
        }
    }

    fn cache_state(&mut self, shard: ShardId, state: ShardState) {
        let before = self.shards.get(shard).expect("callers check that the shard exists");
        self.moving.update(shard, before, &state);
        set_membership(&mut self.expiring, shard, state.next_expiry_ms != 0);
        if state.txn_rows == 0 && self.open_txns.contains_key(&shard) {
            Arc::make_mut(&mut self.open_txns).remove(&shard);
        }
        self.shards.set(shard, state);
    }

    /// Replaces the group-wide state, in memory and in its row.
    pub(crate) fn store_group(&mut self, rows: &mut IndexedWriteBatch<'_>, group: GroupRow) {
        if let Some(violation) = group_violation(&self.group, &group) {
            self.violation.get_or_insert_with(|| violation.to_owned());
        }
        rows.put(RowKey::Group.encode(), group.to_bytes());
        self.group = group;
    }

    /// Passes a command to the module that applies it.
    fn dispatch(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        command: Command,
    ) -> Result<Response, EngineError> {
        let refusal = |kind| {
            let refusal = self.refuse_if_frozen(kind).or_else(|| self.refuse_if_restoring(kind));
            refusal.or_else(|| self.refuse_if_recovering(kind))
        };
        if let Some(refusal) = command.kind.as_ref().and_then(refusal) {
            return Ok(refusal.into());
        }
        let reply = match command.kind {
            None => Reply::refused(
                Code::Invalid,
                "the command has no kind; its proposer may run an incompatible version",
            ),
            Some(Kind::Write(write)) => return self.write(rows, write),
            Some(Kind::Prepare(prepare)) => return self.prepare(rows, prepare),
            Some(Kind::Inquire(inquire)) => return Ok(self.inquire(inquire)),
            Some(Kind::Finish(finish)) => self.finish(rows, finish)?,
            Some(Kind::Reconfigure(config)) => self.reconfigure(rows, config)?,
            Some(Kind::InsertShards(chunk)) => self.insert_shards(rows, chunk)?,
            Some(Kind::Seal(seal)) => self.seal(rows, seal),
            Some(Kind::DeleteShards(move_id)) => self.delete_shards(rows, move_id),
            Some(Kind::AckSourceGc(move_id)) => self.ack_source_gc(rows, move_id),
            Some(Kind::AbandonMove(move_id)) => self.abandon_move(rows, move_id),
            Some(Kind::Tick(tick)) => self.tick(rows, tick),
            Some(Kind::HoldExpiry(hold)) => self.hold_expiry(hold),
            Some(Kind::GracePeriod(grace)) => self.grace_period(grace),
            Some(Kind::Expire(tick)) => self.expire(rows, tick)?,
            Some(Kind::RenewFeeds(renewal)) => self.renew_feeds(rows, renewal),
            Some(Kind::Archive(command)) => self.archive(rows, &command),
            Some(Kind::ResetClock(reset)) => self.reset_clock(rows, reset),
            Some(Kind::SettledReported(reported)) => self.record_report(rows, reported),
            Some(Kind::TrackPrefixes(track)) => self.track_prefixes(rows, track),
            Some(Kind::Freeze(freeze)) => self.freeze(rows, freeze),
            Some(Kind::Thaw(thaw)) => self.thaw(rows, thaw)?,
            Some(Kind::SetFence(fence)) => self.set_fence(rows, fence),
            Some(Kind::RenewFreeze(renew)) => self.renew_freeze(rows, renew),
            Some(Kind::ExpireFreeze(expiry)) => self.expire_freeze(rows, expiry)?,
            Some(Kind::OpenRestore(open)) => self.open_restore(rows, open),
            Some(Kind::RestoreRows(batch)) => self.restore_rows(rows, &batch)?,
            Some(Kind::FollowRestore(follow)) => self.follow_restore(rows, follow)?,
            Some(Kind::PublishRestore(publish)) => self.publish_restore(rows, publish)?,
            Some(Kind::Recovery(step)) => self.recovery_step(rows, step)?,
            Some(Kind::AbandonRestore(abandon)) => self.abandon_restore(rows, abandon)?,
        };
        Ok(reply.into())
    }

    /// Returns the state of a new group, at the config before its `Join`.
    fn initial(options: &Options) -> Self {
        let base = options.incarnation.previous();
        let mut configs = BTreeMap::new();
        if base == ConfigNum(0) {
            // Config 0 need not be fetched: all its shards are unassigned.
            let unassigned = vec![GroupId::UNASSIGNED.get(); options.shards as usize];
            configs
                .insert(base, Arc::new(ShardConfig { num: 0, shards: unassigned, cluster_version: FIRST }));
        }
        Self {
            options: *options,
            group: GroupRow { config: base.get(), reported: base.get(), ..GroupRow::default() },
            configs: Arc::new(configs),
            shards: ShardTable::new(options.shards),
            moving: MoveQueues::default(),
            expiring: Arc::default(),
            pending_source_gcs: Arc::default(),
            freezes: Arc::default(),
            open_txns: Arc::default(),
            dirty_shards: BTreeSet::new(),
            violation: None,
        }
    }
}

impl StateMachine for ShardKv {
    type Options = Options;
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Action = Action;
    type Outcome = Outcome;

    fn open(options: &Options, rows: &dyn Reader) -> Result<Self, EngineError> {
        let mut kv = Self::initial(options);
        let Some(group) = rows.get(&RowKey::Group.encode())? else { return Ok(kv) };
        kv.group = decode_strict(group)?;
        kv.configs = Arc::new(open_configs(rows)?);
        // Later rows of a newer version could look corrupt.
        options.cluster_versions.check_state(kv.cluster_version())?;
        kv.pending_source_gcs = Arc::new(open_pending_source_gcs(rows)?);
        kv.freezes = Arc::new(open_freezes(rows)?);
        for row in rows.scan(&RowKey::SHARDS, &prefix_end(&RowKey::SHARDS)) {
            let (key, value) = row?;
            let Some(RowKey::Shard { shard }) = RowKey::decode(&key) else {
                return Err(unexpected_key(&key));
            };
            if shard.get() >= options.shards {
                return Err(unexpected_key(&key));
            }
            kv.cache_state(shard, decode_strict(value)?);
            kv.load_txns(rows, shard)?;
        }
        Ok(kv)
    }

    fn apply(&mut self, rows: &mut IndexedWriteBatch<'_>, command: Command) -> Result<Response, EngineError> {
        let response = self.dispatch(rows, command)?;
        match self.violation.take() {
            None => Ok(response),
            Some(violation) => Err(EngineError::corrupt(format!(
                "group {} violates an invariant, which is a bug in Flotilla: {violation}",
                self.gid()
            ))),
        }
    }

    fn cluster_version(&self) -> u32 {
        // The group has made up config 0, whatever version the cluster was created with.
        self.latest_config().filter(|config| config.num > 0).map_or(NONE, |config| config.cluster_version)
    }

    fn required_version(command: &Command) -> u32 {
        command.kind.as_ref().map_or(FIRST, crate::cluster_version::required_version)
    }

    fn may_be_large(command: &Command) -> bool {
        match &command.kind {
            Some(Kind::Write(write)) => write.op.as_ref().and_then(Op::large_txn).is_some(),
            Some(Kind::Prepare(prepare)) => prepare.part.is_large(),
            _ => false,
        }
    }

    fn after_outage(&self, outage: Outage) -> Option<Command> {
        Some(Command { kind: Some(Kind::GracePeriod(self.grace_period_after(outage)?)) })
    }

    fn finish_batch(&mut self, rows: &mut IndexedWriteBatch<'_>) {
        for shard in std::mem::take(&mut self.dirty_shards) {
            write_state(rows, shard, self.state(shard));
        }
    }

    fn query(&self, rows: &dyn Reader, query: Query) -> Result<QueryResult, EngineError> {
        match query {
            Query::Get { shard, key, now_ms, locks } => self.get(rows, shard, &key, now_ms, locks),
            Query::Keyspace { shard, key, request, now_ms } => {
                self.read_keyspace(rows, shard, &key, &request, now_ms).map(QueryResult::Reply)
            }
            Query::ReadTxn { part, now_ms } => self.read_txn(rows, &part, now_ms),
            Query::Gets { gets, now_ms, bytes_max } => self.gets(rows, &gets, now_ms, bytes_max),
            Query::BeginTxn(write) => self.begin_attempt(rows, write),
            Query::Scan { scan, now_ms } => self.scan(rows, &scan, now_ms),
            Query::Transfer { shard, config, cursor, seal, bytes_max } => {
                let request = crate::transfer::TransferRequest { shard, config, cursor, seal, bytes_max };
                self.transfer(rows, request).map(QueryResult::Transfer)
            }
            Query::PrecheckWrite(write) => {
                Ok(self.precheck_write(rows, write)?.map_or(QueryResult::NoRefusal, QueryResult::Reply))
            }
            Query::Restore { restore, file, shard } => {
                self.restore_state(rows, restore, file, shard).map(QueryResult::Restore)
            }
            Query::Changes(query) => self.changes(rows, &query).map(QueryResult::Changes),
            Query::Freeze(freeze) => Ok(QueryResult::Freeze(self.freeze_proof(freeze))),
            Query::Status => Ok(QueryResult::Status(self.status())),
            Query::Digest => self.digest(rows).map(QueryResult::Digest),
        }
    }

    fn actions(&self) -> Vec<Action> {
        self.pending_actions(usize::MAX)
    }

    fn resolve(&self, action: &Action, outcome: Outcome) -> Option<Command> {
        self.resolve_action(action, outcome).map(|kind| Command { kind: Some(kind) })
    }

    fn gc_epoch(&self) -> u64 {
        self.group.gc_epoch
    }

    fn garbage(&self, rows: &dyn Reader) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        self.garbage_ranges(rows)
    }
}

impl PerformanceHints<Command, Query> for ShardKv {
    // Only transactions and their replies can nest, and so exceed the protobuf decoder's recursion limit.
    fn skip_decode_check(command: &Command) -> bool {
        let is_flat = |txn: &api::Txn| txn.ops().all(|op| op.key().is_some());
        let has_nested_results = |vote: &api::PrepareVote| {
            let mut results =
                [true, false].into_iter().flat_map(|branch| &vote.evaluation.of(branch).results);
            results.any(|result| !result.results.is_empty())
        };
        match &command.kind {
            Some(Kind::Write(write)) => match &write.op {
                _ if write.commit.as_ref().is_some_and(|it| it.votes.iter().any(has_nested_results)) => false,
                Some(Op { kind: Some(OpKind::Txn(txn)) }) => is_flat(txn),
                op => op.is_some(),
            },
            Some(Kind::Prepare(prepare)) => is_flat(&prepare.part),
            kind => matches!(kind, Some(Kind::Finish(_) | Kind::Inquire(_))),
        }
    }

    // Move commands must not linger, because all writers of the shard may be waiting for one during the
    // handoff.
    fn may_linger(command: &Command) -> bool {
        matches!(&command.kind, Some(Kind::Write(_) | Kind::Prepare(_) | Kind::Finish(_)))
    }

    fn may_block(command: &Command) -> bool {
        match &command.kind {
            Some(Kind::InsertShards(chunk)) => crate::install::may_block(chunk),
            kind => matches!(kind, Some(Kind::Expire(_) | Kind::FollowRestore(_))),
        }
    }

    fn large_work_bytes(&self, command: &Command) -> usize {
        match &command.kind {
            Some(Kind::Write(write)) => {
                write.op.as_ref().and_then(Op::large_txn).map_or(0, api::Txn::footprint)
            }
            Some(Kind::Prepare(prepare)) if prepare.part.is_large() => prepare.part.footprint(),
            Some(Kind::Finish(finish)) => {
                let intents =
                    finish.resolutions.iter().map(|it| IntentId { shard: it.shard, number: it.number });
                intents.map(|intent| self.large_intent_bytes(intent)).sum()
            }
            _ => 0,
        }
    }

    fn has_same_actions(&self, before: &Self) -> bool {
        self.has_same_action_inputs(before)
    }

    fn split_sideloaded(&self, command: &Command, bytes_min: usize) -> Option<Sideloaded<Command>> {
        self.split_sideloaded_rows(command, bytes_min)
    }

    fn is_sideloaded(command: &Command) -> bool {
        Self::has_sideloaded_rows(command)
    }

    fn is_point_read(&self, query: &Query) -> bool {
        match query {
            Query::Get { .. } | Query::PrecheckWrite(_) | Query::Freeze(_) | Query::Status => true,
            Query::BeginTxn(_) => true,
            // Most are. One that scans or reads much is interrupted, and starts again on a read snapshot.
            Query::Keyspace { .. } => true,
            Query::Gets { gets, .. } => gets.len() <= POINT_READ_KEYS_MAX,
            Query::ReadTxn { part, .. } => part.keys().count() <= POINT_READ_KEYS_MAX,
            Query::Changes(query) => self.is_near_feed_heads(query),
            Query::Transfer { shard, config, cursor: Some(cursor), .. } => {
                self.is_nearly_caught_up(*shard, *config, cursor)
            }
            _ => false,
        }
    }

    fn is_short_scan(query: &Query) -> bool {
        const ROWS_AND_SHARDS_MAX: usize = 256;
        let Query::Scan { scan, .. } = query else { return false };
        // A count may need few rows. If it needs many, the reader stops it.
        let is_count = scan.validation.is_some_and(|it| it.output() != ScanOutput::Rows);
        let rows = if is_count { 1 } else { scan.rows_max };
        // Prefixes and bounds cost time for each shard, which no limit on the rows that are read would stop.
        scan.key_set_prefixes.is_empty()
            && scan.start.len() + scan.end.len() <= KEY_BYTES_MAX
            && (1..=ROWS_AND_SHARDS_MAX.saturating_sub(scan.shards.len())).contains(&rows)
    }

    fn is_bulk_scan(query: &Query) -> bool {
        matches!(query, Query::Transfer { .. } | Query::Changes(_) | Query::Digest)
    }

    fn is_bulk_loading(&self) -> bool {
        self.group.is_loading_dump()
    }

    fn live_bytes(&self) -> u64 {
        // Roughly what a row's prefix and metadata take, and a session row with its index entry.
        const KEY_OVERHEAD_BYTES: u64 = 16;
        const SESSION_BYTES: u64 = 48;
        let shard_bytes = |state: &ShardState| {
            let sessions = state.sessions * SESSION_BYTES + state.reply_bytes();
            (state.bytes + state.keys * KEY_OVERHEAD_BYTES + sessions).saturating_add(state.feed_bytes())
        };
        self.shards.iter().map(|(_, state)| shard_bytes(state)).fold(0, u64::saturating_add)
    }
}

fn write_state(rows: &mut IndexedWriteBatch<'_>, shard: ShardId, state: &ShardState) {
    let key = RowKey::Shard { shard }.encode();
    if *state == ShardState::default() {
        rows.delete(key);
    } else {
        rows.put(key, state.to_bytes());
    }
}

fn set_membership(set: &mut Arc<BTreeSet<ShardId>>, shard: ShardId, is_member: bool) {
    if set.contains(&shard) != is_member {
        let set = Arc::make_mut(set);
        if is_member {
            set.insert(shard)
        } else {
            set.remove(&shard)
        };
    }
}

fn open_configs(rows: &dyn Reader) -> Result<BTreeMap<ConfigNum, Arc<ShardConfig>>, EngineError> {
    let mut configs = BTreeMap::new();
    for row in rows.scan(&RowKey::CONFIGS, &prefix_end(&RowKey::CONFIGS)) {
        let config: ShardConfig = decode_strict(row?.1)?;
        configs.insert(config.number(), Arc::new(config));
    }
    Ok(configs)
}

fn open_pending_source_gcs(
    rows: &dyn Reader,
) -> Result<BTreeMap<(ConfigNum, ShardId), GroupId>, EngineError> {
    let mut pending = BTreeMap::new();
    for row in rows.scan(&RowKey::PENDING_SOURCE_GCS, &prefix_end(&RowKey::PENDING_SOURCE_GCS)) {
        let (key, value) = row?;
        let Some(RowKey::PendingSourceGc { config, shard }) = RowKey::decode(&key) else {
            return Err(unexpected_key(&key));
        };
        pending.insert((config, shard), GroupId(or_corrupt(decode_u64(&value), "pending source GC")?));
    }
    Ok(pending)
}

fn open_freezes(rows: &dyn Reader) -> Result<BTreeMap<u64, FreezeRow>, EngineError> {
    let mut freezes = BTreeMap::new();
    for row in rows.scan(&RowKey::FREEZES, &prefix_end(&RowKey::FREEZES)) {
        let (key, value) = row?;
        let Some(RowKey::Freeze { freeze }) = RowKey::decode(&key) else { return Err(unexpected_key(&key)) };
        freezes.insert(freeze, decode_strict(value)?);
    }
    Ok(freezes)
}

fn unexpected_key(key: &[u8]) -> EngineError {
    EngineError::corrupt(format!("unexpected key {key:02x?} in the shard group's metadata"))
}
