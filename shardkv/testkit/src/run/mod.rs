//! Executes a schedule on a [`TestCluster`] and compares every reply with the reference model.

mod txn;

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Tick};
use flotilla_shardkv::api::freeze::{Freeze, Thaw};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::{
    Code, IdempotencyKey, LockMode, Query, QueryResult, ScanQuery, ShardPhase, TransferReply, WriteId,
};
use flotilla_shardkv::{Action, Options};
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine, shard_of_key};

use crate::cluster;
use crate::cluster::model::{IDEMPOTENCY_RETENTION_MS, ModelReply, ShardModel, is_read};
use crate::cluster::{ChunkInFlight, Group, TestCluster};
use crate::steps::{GROUPS, KEYS, SHARDS, Step, key_of, shard_of};

/// The replica of the source group that answers a pull.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PullSource {
    Lagging,
    Leader,
}

/// The cluster, one model per shard, and all messages sent so far, which later steps can deliver again.
pub struct ScheduleRunner {
    cluster: TestCluster,
    models: Vec<ShardModel>,
    /// Each client's writes so far. The write with sequence number `seq` is at index `seq - 1`.
    writes: Vec<Vec<(WriteId, Option<u8>, OpKind)>>,
    deletes: Vec<(GroupId, MoveId)>,
    acknowledgements: Vec<(GroupId, MoveId)>,
    seals: Vec<(GroupId, Seal)>,
    /// The `AbandonMove` commands for targets that were told `OutDated` by their source.
    abandons: Vec<(GroupId, MoveId)>,
    /// The number of incoming moves that `Progress` steps have ended.
    pub completed_moves: usize,
    /// The number of partial copies that targets have discarded after a rollback.
    pub rolled_back_moves: usize,
    /// The highest freeze id used in any group.
    last_freeze_id: u64,
    /// The number of freezes that have started.
    pub freezes_started: usize,
    /// The group that has served each shard under each config number.
    serving_groups: BTreeMap<(ShardId, u64), u64>,
    coordinators: Vec<txn::Coordinator>,
    /// The number of final chunks with an intent or a decision that sources have built.
    pub moved_txns: usize,
}

/// How far each group's clock lags. The skew must not be visible to clients, because the shard's replicated
/// time moves with the shard.
const CLOCK_LAG_MS: [u64; GROUPS as usize] = [0, 30, 10];

impl ScheduleRunner {
    pub fn new(chunk_bytes: usize, seal_threshold_bytes: u64) -> Self {
        let mut cluster = TestCluster::new(SHARDS);
        cluster.chunk_bytes = chunk_bytes;
        for gid in 1..=GROUPS {
            let mut options = Options::new(GroupId(gid), ConfigNum(1), SHARDS);
            options.limits.seal_threshold_bytes = seal_threshold_bytes;
            options.limits.delta_rounds_max = 2;
            options.limits.expire_keys_max = 2;
            options.limits.idempotency_retention_ms = IDEMPOTENCY_RETENTION_MS;
            cluster.groups.push(Group::new(options));
        }
        cluster.publish_config(vec![1, 2]);
        Self {
            cluster,
            models: vec![ShardModel::default(); SHARDS as usize],
            writes: vec![Vec::new(); 3],
            deletes: Vec::new(),
            acknowledgements: Vec::new(),
            seals: Vec::new(),
            abandons: Vec::new(),
            completed_moves: 0,
            rolled_back_moves: 0,
            last_freeze_id: 0,
            freezes_started: 0,
            serving_groups: BTreeMap::new(),
            coordinators: Vec::new(),
            moved_txns: 0,
        }
    }

    /// Returns the number of chunks that were sideloaded.
    pub fn sideloaded_count(&self) -> usize {
        self.cluster.groups.iter().map(|group| group.leader.sideloaded_count).sum()
    }

    /// Returns the number of writes that were answered from the record of their idempotency key.
    pub fn repeat_count(&self) -> usize {
        self.models.iter().map(|model| model.repeats).sum()
    }

    /// Returns the number of writes and `Prepare` commands that met a lock.
    pub fn conflict_count(&self) -> usize {
        self.models.iter().map(|model| model.conflicts).sum()
    }

    fn group(&mut self, gid: u64) -> &mut Group {
        self.cluster.group(GroupId(gid)).expect("the group exists")
    }

    fn clock(&self, gid: u64) -> u64 {
        self.cluster.now_ms - CLOCK_LAG_MS[gid as usize - 1]
    }

    fn is_serving(&mut self, gid: u64, shard: ShardId) -> bool {
        let phase = self.group(gid).leader.kv.phase(shard);
        matches!(phase, ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling)
    }

    pub fn step(&mut self, step: Step) {
        match step {
            Step::Write { client, gid, op } => self.send_new(client, gid, None, op),
            Step::KeyedWrite { client, gid, op, key } => self.send_new(client, gid, Some(key), op),
            Step::Retry { client, gid, age } => self.send(client, gid, age),
            Step::Read { gid, key } => self.read(gid, KEYS[key]),
            Step::AdvanceTime { ms } => self.cluster.now_ms += ms,
            Step::Config { owners } => _ = self.cluster.publish_config(owners),
            Step::Reconfigure { gid: 0 } => (1..=GROUPS).for_each(|gid| self.step(Step::Reconfigure { gid })),
            Step::Reconfigure { gid } => {
                let num = self.group(gid).leader.kv.config().next().get() as usize;
                if let Some(config) = self.cluster.configs.get(num).cloned() {
                    self.group(gid).commit(Kind::Reconfigure(config));
                }
            }
            Step::Restart { gid } => self.group(gid).leader.restart(),
            Step::Lag { gid } => {
                let group = self.group(gid);
                group.lagging = Some(group.leader.clone_from_rows());
            }
            Step::CollectGarbage { gid } => {
                self.group(gid).leader.collect_garbage();
            }
            Step::Expire { gid, shard } => {
                let now_ms = self.clock(gid);
                if self.is_serving(gid, ShardId(shard)) && !self.is_frozen(gid) {
                    self.models[shard as usize].advance_time(now_ms);
                }
                self.group(gid).commit(Kind::Expire(Tick { shard, now_ms }));
            }
            Step::Freeze { gid, age } => self.freeze(gid, age),
            Step::Thaw { gid, age } => self.thaw(gid, age),
            Step::Begin { client, txn } => self.begin_attempt(client, txn),
            Step::Coordinate { age, step } => self.step_attempt(age, step),
            Step::Inquire => self.inquire(),
            other => self.step_move(other),
        }
        self.check_owners();
    }

    // Executes the steps that pass messages between groups.
    fn step_move(&mut self, step: Step) {
        match step {
            Step::Pull { gid, shard, lagging } => {
                let source = if lagging { PullSource::Lagging } else { PullSource::Leader };
                self.pull(gid, ShardId(shard), source);
            }
            Step::Deliver { message } if !self.cluster.messages.is_empty() => {
                let index = message % self.cluster.messages.len();
                let to = self.cluster.messages[index].to;
                let chunk = self.cluster.messages[index].chunk.clone();
                self.group(to.get()).commit(Kind::InsertShards(chunk));
            }
            Step::Progress { index } => self.progress(index),
            Step::Seal { gid, shard } => {
                if let Some(Action::Pull { shard, config, from, cursor, seal: true }) =
                    self.cluster.pull_action(GroupId(gid), ShardId(shard))
                {
                    let now_ms = self.cluster.now_ms;
                    let seal =
                        Seal { shard: shard.get(), config: config.get(), cursor: Some(cursor), now_ms };
                    self.seal(from, seal.clone());
                    self.seals.push((from, seal));
                }
            }
            Step::Delete { gid, acknowledged } => {
                let actions = self.group(gid).leader.kv.actions();
                for action in actions {
                    let Action::DeleteAtSource { shard, config, from } = action else { continue };
                    let move_id = MoveId { shard: shard.get(), config: config.get() };
                    let reply = self.group(from.get()).commit(Kind::DeleteShards(move_id));
                    if reply.code() == Code::ReadOnly {
                        // Only a settled group can be frozen, so the source has already deleted the shard,
                        // and that reply was lost. The target retries after the thaw.
                        continue;
                    }
                    assert_eq!(reply.code(), Code::Ok, "the source must delete a shard that has arrived");
                    self.deletes.push((from, move_id));
                    self.acknowledgements.push((GroupId(gid), move_id));
                    if acknowledged {
                        self.group(gid).commit(Kind::AckSourceGc(move_id));
                    }
                }
            }
            Step::LateDelete { index } if !self.deletes.is_empty() => {
                let (to, move_id) = self.deletes[index % self.deletes.len()];
                self.group(to.get()).commit(Kind::DeleteShards(move_id));
            }
            Step::LateSeal { index } if !self.seals.is_empty() => {
                let (to, seal) = self.seals[index % self.seals.len()].clone();
                self.seal(to, seal);
            }
            Step::LateAcknowledge { index } if !self.acknowledgements.is_empty() => {
                let (to, move_id) = self.acknowledgements[index % self.acknowledgements.len()];
                self.group(to.get()).commit(Kind::AckSourceGc(move_id));
            }
            Step::LateAbandon { index } if !self.abandons.is_empty() => {
                let (to, move_id) = self.abandons[index % self.abandons.len()];
                let shard = ShardId(move_id.shard);
                let before = self.group(to.get()).leader.kv.phase(shard);
                self.group(to.get()).commit(Kind::AbandonMove(move_id));
                let dropped = before == ShardPhase::Pulling
                    && self.group(to.get()).leader.kv.phase(shard) == ShardPhase::Absent;
                self.rolled_back_moves += usize::from(dropped);
            }
            _ => {}
        }
    }

    // Commits a seal. If the seal takes effect, it also advances the shard's time.
    fn seal(&mut self, to: GroupId, seal: Seal) {
        let shard = ShardId(seal.shard);
        let now_ms = seal.now_ms;
        let before = self.is_serving(to.get(), shard);
        self.group(to.get()).commit(Kind::Seal(seal));
        if before && !self.is_serving(to.get(), shard) {
            self.models[shard.get() as usize].advance_time(now_ms);
        }
    }

    fn send_new(&mut self, client: u64, gid: u64, key: Option<u8>, op: OpKind) {
        let writes = &mut self.writes[client as usize];
        let id = WriteId { client, lane: 0, seq: writes.len() as u64 + 1, issued_at_ms: self.cluster.now_ms };
        writes.push((id, key, op));
        self.send(client, gid, 0);
    }

    fn send(&mut self, client: u64, gid: u64, age: u64) {
        let writes = &self.writes[client as usize];
        let Some(index) = writes.len().checked_sub(1 + age as usize) else { return };
        let (id, key, op) = writes[index].clone();
        self.cluster.next_idempotency_key =
            key.map(|key| IdempotencyKey { key: vec![key].into(), user: String::new() });
        let shard = shard_of(&op);
        let serving = (1..=GROUPS).find(|gid| self.is_serving(*gid, shard));
        let gid = if gid == 0 { serving.unwrap_or(1) } else { gid };
        let serves = serving == Some(gid);
        let frozen = self.is_frozen(gid);
        if serves && frozen && !is_read(&op) {
            return self.write_frozen(gid, id, key, &op);
        }
        let now_ms = self.clock(gid);
        let reply = self.cluster.write_at(GroupId(gid), &key_of(&op), id, op.clone(), now_ms);
        if serves {
            let model = &mut self.models[shard.get() as usize];
            if !frozen {
                model.advance_time(now_ms);
            }
            assert_eq!(
                ModelReply::from(&reply),
                model.write(id, key, &op),
                "client {client} write {} at g{gid}",
                id.seq
            );
            let first = *self.serving_groups.entry((shard, reply.config)).or_insert(gid);
            assert_eq!(first, gid, "two groups serve shard {shard} at config {}", reply.config);
            assert_eq!(reply.time_ms, model.time_ms(), "the shard's time differs from the model's");
        } else {
            assert!(
                matches!(reply.code(), Code::WrongGroup | Code::NotReady),
                "expected a redirect: {reply:?}"
            );
        }
    }

    pub fn read(&mut self, gid: u64, key: &[u8]) {
        let shard = shard_of_key(key, SHARDS);
        let serves = self.is_serving(gid, shard);
        let now_ms = self.clock(gid);
        if serves && self.models[shard.get() as usize].is_locked(key, false) {
            let query = Query::Get { shard, key: cluster::to_bytes(key), now_ms, locks: LockMode::Wait };
            let result = self.group(gid).leader.query(query);
            return assert!(matches!(result, QueryResult::Locked(_)), "{key:?} is locked: {result:?}");
        }
        let reply = self.group(gid).get(&cluster::to_bytes(key), now_ms);
        if serves {
            // The group commits a tick only if the reply depends on it, so take the time from the reply. The
            // reply must also be correct at the leader's clock, unless the group is frozen.
            self.models[shard.get() as usize].advance_time(reply.time_ms);
            let mut model = self.models[shard.get() as usize].clone();
            // The remaining TTL is measured at the leader's clock.
            let at_shard_time = ModelReply { ttl_ms: reply.ttl_ms, ..model.get(key) };
            assert_eq!(ModelReply::from(&reply), at_shard_time, "read of {key:?} at g{gid}");
            if !self.is_frozen(gid) {
                model.advance_time(now_ms);
            }
            assert_eq!(ModelReply::from(&reply), model.get(key), "the read ignored the leader's clock");
        } else {
            assert!(
                matches!(reply.code(), Code::WrongGroup | Code::NotReady),
                "expected a redirect: {reply:?}"
            );
        }
    }

    fn progress(&mut self, index: usize) {
        let pending: Vec<(u64, Action)> = (1..=GROUPS)
            .flat_map(|gid| self.group(gid).leader.kv.actions().into_iter().map(move |action| (gid, action)))
            .filter(|(_, action)| matches!(action, Action::Pull { .. } | Action::DeleteAtSource { .. }))
            .collect();
        let Some((gid, action)) = pending.get(index % pending.len().max(1)) else { return };
        let Action::Pull { shard, .. } = action else {
            return self.step_move(Step::Delete { gid: *gid, acknowledged: true });
        };
        self.step_move(Step::Seal { gid: *gid, shard: shard.get() });
        let messages = self.cluster.messages.len();
        let abandons = self.abandons.len();
        self.pull(*gid, *shard, PullSource::Leader);
        if self.cluster.messages.len() > messages {
            self.step_move(Step::Deliver { message: messages });
        }
        if self.abandons.len() > abandons {
            self.step_move(Step::LateAbandon { index: abandons });
        }
        self.completed_moves += usize::from(self.group(*gid).leader.kv.phase(*shard) != ShardPhase::Pulling);
    }

    fn pull(&mut self, gid: u64, shard: ShardId, pull_source: PullSource) {
        let Some(action) = self.cluster.pull_action(GroupId(gid), shard) else { return };
        let Action::Pull { from, config, .. } = &action else { return };
        let move_id = MoveId { shard: shard.get(), config: config.get() };
        let source =
            self.cluster.groups.iter().find(|group| group.leader.kv.gid() == *from).expect("a source");
        let replica =
            source.lagging.as_ref().filter(|_| pull_source == PullSource::Lagging).unwrap_or(&source.leader);
        match self.cluster.query_transfer(replica, &action) {
            TransferReply::Chunk(chunk) => {
                let open = chunk.last.as_ref().map_or(0, |last| last.intents.len() + last.decisions.len());
                self.moved_txns += usize::from(open > 0);
                self.cluster.messages.push(ChunkInFlight { to: GroupId(gid), chunk })
            }
            TransferReply::OutDated => self.abandons.push((GroupId(gid), move_id)),
            TransferReply::NotReady | TransferReply::NeedsSeal => {}
        }
    }

    // Checks that at most one group serves each shard.
    fn check_owners(&mut self) {
        for shard in (0..SHARDS).map(ShardId) {
            let serving = (1..=GROUPS).filter(|gid| self.is_serving(*gid, shard)).count();
            assert!(serving <= 1, "shard {shard} is served by {serving} groups");
        }
    }

    /// Thaws all groups and completes all moves and transactions. Then checks that every shard is at its
    /// owner and matches the model.
    pub fn heal(&mut self) {
        self.thaw_all();
        self.cluster.now_ms += 1;
        let now_ms = self.cluster.now_ms;
        self.cluster.settle();
        self.inquire();
        self.cluster.resolve_txns();
        let last = self.cluster.configs.last().expect("config 0 always exists").clone();
        for (shard, gid) in last.owners() {
            assert!(self.is_serving(gid.get(), shard), "shard {shard} is not served by its owner");
            self.group(gid.get()).tick(shard.get(), now_ms);
            self.models[shard.get() as usize].advance_time(now_ms);
            let expected = self.models[shard.get() as usize].live_entries();
            assert_eq!(scan(self.group(gid.get()), shard, now_ms), expected, "shard {shard}");
        }
        for group in &mut self.cluster.groups {
            let status = group.leader.status();
            assert_eq!(
                (status.settled, status.pending_source_gcs),
                (last.num, 0),
                "the group did not settle"
            );
            let digest = group.leader.digest();
            group.leader.collect_garbage();
            assert_eq!(group.leader.digest(), digest, "garbage collection changed the digest");
            assert_eq!(group.leader.collect_garbage(), 0, "garbage collection left garbage");
            assert_eq!(
                group.leader.clone_from_rows().digest(),
                digest,
                "a copy of the rows has another digest"
            );
        }
    }
}

// Freezes and thaws, including repeated freezes and freezes that arrive after their thaw.
impl ScheduleRunner {
    /// Returns a new freeze id for `age` 0, the latest id for 1, the one before it for 2, and so on. Returns
    /// `None` if there is no such freeze.
    fn freeze_id(&mut self, age: u64) -> Option<u64> {
        if age == 0 {
            self.last_freeze_id += 1;
        }
        self.last_freeze_id.checked_sub(age.saturating_sub(1)).filter(|freeze| *freeze > 0)
    }

    fn is_frozen(&mut self, gid: u64) -> bool {
        self.group(gid).leader.kv.is_frozen()
    }

    fn freeze(&mut self, gid: u64, age: u64) {
        let Some(freeze) = self.freeze_id(age) else { return };
        let now_ms = self.clock(gid);
        let kv = &self.group(gid).leader.kv;
        let is_thawed = kv.is_thawed(freeze);
        let before = kv.active_freeze(freeze);
        let config = kv.config().get();
        let request =
            Freeze { freeze, migration: freeze, config, lease_ms: 1000, now_ms, writes_wait: false };
        let reply = self.group(gid).commit(Kind::Freeze(request));
        let is_held = self.group(gid).leader.kv.active_freeze(freeze).is_some();
        assert_eq!(
            reply.code() == Code::Ok,
            is_held,
            "a freeze must be active exactly if it was accepted: {reply:?}"
        );
        assert!(!(is_thawed && is_held && before.is_none()), "freeze {freeze} started after its own thaw");
        self.freezes_started += usize::from(is_held && before.is_none());
        // Starting a freeze may advance the shards' times.
        for shard in (0..SHARDS).map(ShardId) {
            let info = self.group(gid).leader.kv.export_info(shard);
            if let Some(info) = info {
                self.models[shard.get() as usize].advance_time(info.time_ms);
            }
        }
    }

    fn thaw(&mut self, gid: u64, age: u64) {
        let Some(freeze) = self.freeze_id(age.max(1)) else { return };
        self.group(gid).commit(Kind::Thaw(Thaw { freeze, now_ms: 0 }));
        let kv = &self.group(gid).leader.kv;
        assert!(
            kv.is_thawed(freeze) && kv.active_freeze(freeze).is_none(),
            "freeze {freeze} is still active after its thaw"
        );
        for shard in 0..SHARDS {
            if self.is_serving(gid, ShardId(shard)) && !self.is_frozen(gid) {
                self.models[shard as usize].thaw();
            }
        }
    }

    fn thaw_all(&mut self) {
        for gid in 1..=GROUPS {
            (0..self.last_freeze_id).for_each(|age| self.thaw(gid, age + 1));
            assert!(!self.is_frozen(gid), "group {gid} is still frozen");
        }
    }

    /// Sends a mutating write to a frozen group. A retry must get its recorded reply, and any other write
    /// `ReadOnly`, unless it is a keep-alive that the group defers.
    fn write_frozen(&mut self, gid: u64, id: WriteId, key: Option<u8>, op: &OpKind) {
        let now_ms = self.clock(gid);
        let model = &mut self.models[shard_of(op).get() as usize];
        let mut expected = model.cached_reply(id).cloned().or_else(|| model.repeated_reply(key, op));
        if expected.is_none() && key.is_none() {
            expected = model.write_frozen(op, now_ms);
        }
        let reply = self.cluster.write_at(GroupId(gid), &key_of(op), id, op.clone(), now_ms);
        match expected {
            Some(expected) => {
                assert_eq!(ModelReply::from(&reply), expected, "write {} at frozen g{gid}", id.seq)
            }
            None => assert_eq!(reply.code(), Code::ReadOnly, "g{gid} is frozen: {reply:?}"),
        }
    }
}

fn scan(group: &Group, shard: ShardId, now_ms: u64) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
    let mut rows = Vec::new();
    let mut start = Bytes::new();
    loop {
        let scan = ScanQuery { shards: vec![shard], start, rows_max: 2, ..ScanQuery::default() };
        let page = group.leader.page(scan, now_ms);
        rows.extend(page.rows.iter().map(|row| (row.key.to_vec(), row.value.to_vec(), row.version)));
        match page.next {
            Some(next) => start = next,
            None => return rows,
        }
    }
}
