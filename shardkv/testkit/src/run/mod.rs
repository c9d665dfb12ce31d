//! A schedule being run: the groups against the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Tick};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::{Code, Query, QueryResult, ShardPhase, TransferReply, WriteId};
use flotilla_shardkv::{Action, Options};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, StateMachine, shard_of_key};

use crate::cluster;
use crate::cluster::model::{ModelReply, ShardModel, is_read};
use crate::cluster::{ChunkInFlight, Group, TestCluster};
use crate::steps::{GROUPS, KEYS, SHARDS, Step, key_of, shard_of};

mod freeze;

/// The world, the model, and what has been said and sent so far.
pub struct ScheduleRunner {
    cluster: TestCluster,
    models: Vec<ShardModel>,
    /// Each client's writes so far, by sequence number from 1.
    writes: Vec<Vec<(WriteId, OpKind)>>,
    deletes: Vec<(GroupId, MoveId)>,
    acknowledgements: Vec<(GroupId, MoveId)>,
    seals: Vec<(GroupId, Seal)>,
    /// Who was told that its old owner took a shard back.
    abandons: Vec<(GroupId, MoveId)>,
    /// How many moves have ended.
    pub completed_moves: usize,
    /// How many were taken back.
    pub rolled_back_moves: usize,
    /// The latest freeze, of any group.
    last_freeze_id: u64,
    /// How often a group became frozen.
    pub freezes_started: usize,
    /// Which group has answered for a shard at a configuration.
    serving_groups: BTreeMap<(ShardId, u64), u64>,
}

/// How far each group's clock is behind: only the shard's own time, which moves along, may be seen by clients.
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
            cluster.groups.push(Group::new(options));
        }
        cluster.configs.push(ShardConfig { num: 1, shards: vec![1, 2] });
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
        }
    }

    /// How many pieces came beside their commands.
    pub fn sideloaded_count(&self) -> usize {
        self.cluster.groups.iter().map(|group| group.leader.sideloaded_count).sum()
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
            Step::Write { client, gid, op } => {
                let writes = &mut self.writes[client as usize];
                let seq = writes.len() as u64 + 1;
                let id = WriteId { client, lane: 0, seq, issued_at_ms: self.cluster.now_ms };
                writes.push((id, op));
                self.send(client, gid, 0);
            }
            Step::Retry { client, gid, age } => self.send(client, gid, age),
            Step::Read { gid, key } => self.read(gid, KEYS[key]),
            Step::AdvanceTime { ms } => self.cluster.now_ms += ms,
            Step::Config { owners } => {
                let num = self.cluster.configs.len() as u64;
                self.cluster.configs.push(ShardConfig { num, shards: owners });
            }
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
            other => self.step_move(other),
        }
        self.check_owners();
    }

    // What travels between groups.
    fn step_move(&mut self, step: Step) {
        match step {
            Step::Pull { gid, shard, lagging } => self.pull(gid, ShardId(shard), lagging),
            Step::Deliver { message } if !self.cluster.messages.is_empty() => {
                let index = message % self.cluster.messages.len();
                let (to, chunk) =
                    (self.cluster.messages[index].to, self.cluster.messages[index].chunk.clone());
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
                    let at = MoveId { shard: shard.get(), config: config.get() };
                    let reply = self.group(from.get()).commit(Kind::DeleteShards(at));
                    if reply.code() == Code::ReadOnly {
                        // Whoever is frozen has deleted, and the answer was lost: asked again after the thaw.
                        continue;
                    }
                    assert_eq!(reply.code(), Code::Ok, "who has everything may have it deleted");
                    self.deletes.push((from, at));
                    self.acknowledgements.push((GroupId(gid), at));
                    if acknowledged {
                        self.group(gid).commit(Kind::AckSourceGc(at));
                    }
                }
            }
            Step::LateDelete { index } if !self.deletes.is_empty() => {
                let (to, at) = self.deletes[index % self.deletes.len()];
                self.group(to.get()).commit(Kind::DeleteShards(at));
            }
            Step::LateSeal { index } if !self.seals.is_empty() => {
                let (to, seal) = self.seals[index % self.seals.len()].clone();
                self.seal(to, seal);
            }
            Step::LateAcknowledge { index } if !self.acknowledgements.is_empty() => {
                let (to, at) = self.acknowledgements[index % self.acknowledgements.len()];
                self.group(to.get()).commit(Kind::AckSourceGc(at));
            }
            Step::LateAbandon { index } if !self.abandons.is_empty() => {
                let (to, at) = self.abandons[index % self.abandons.len()];
                let shard = ShardId(at.shard);
                let before = self.group(to.get()).leader.kv.phase(shard);
                self.group(to.get()).commit(Kind::AbandonMove(at));
                let dropped = before == ShardPhase::Pulling
                    && self.group(to.get()).leader.kv.phase(shard) == ShardPhase::Absent;
                self.rolled_back_moves += usize::from(dropped);
            }
            _ => {}
        }
    }

    // A seal that takes effect moves the shard's time on.
    fn seal(&mut self, to: GroupId, seal: Seal) {
        let (shard, now_ms) = (ShardId(seal.shard), seal.now_ms);
        let before = self.is_serving(to.get(), shard);
        self.group(to.get()).commit(Kind::Seal(seal));
        if before && !self.is_serving(to.get(), shard) {
            self.models[shard.get() as usize].advance_time(now_ms);
        }
    }

    fn send(&mut self, client: u64, gid: u64, age: u64) {
        let writes = &self.writes[client as usize];
        let Some(index) = writes.len().checked_sub(1 + age as usize) else { return };
        let (id, op) = writes[index].clone();
        let shard = shard_of(&op);
        let serving = (1..=GROUPS).find(|gid| self.is_serving(*gid, shard));
        let gid = if gid == 0 { serving.unwrap_or(1) } else { gid };
        let serves = serving == Some(gid);
        let frozen = self.is_frozen(gid);
        if serves && frozen && !is_read(&op) {
            return self.write_frozen(gid, id, &op);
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
                model.write(id, &op),
                "client {client} write {} at g{gid}",
                id.seq
            );
            let first = *self.serving_groups.entry((shard, reply.config)).or_insert(gid);
            assert_eq!(first, gid, "two groups serve shard {shard} at configuration {}", reply.config);
            assert_eq!(reply.time_ms, model.time_ms(), "the shard's time moves along");
        } else {
            assert!(matches!(reply.code(), Code::WrongGroup | Code::NotReady), "not served: {reply:?}");
        }
    }

    pub fn read(&mut self, gid: u64, key: &[u8]) {
        let shard = shard_of_key(key, SHARDS);
        let (serves, now_ms) = (self.is_serving(gid, shard), self.clock(gid));
        let reply = self.group(gid).get(&cluster::to_bytes(key), now_ms);
        if serves {
            // The group ticks only if some answer depends on it; the model may always.
            self.models[shard.get() as usize].advance_time(reply.time_ms);
            let mut model = self.models[shard.get() as usize].clone();
            assert_eq!(ModelReply::from(&reply), model.get(key), "read of {key:?} at g{gid}");
            if !self.is_frozen(gid) {
                model.advance_time(now_ms);
                assert_eq!(ModelReply::from(&reply), model.get(key), "the leader's clock agrees");
            }
        } else {
            assert!(matches!(reply.code(), Code::WrongGroup | Code::NotReady), "not served: {reply:?}");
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
        let (messages, abandons) = (self.cluster.messages.len(), self.abandons.len());
        self.pull(*gid, *shard, false);
        if self.cluster.messages.len() > messages {
            self.step_move(Step::Deliver { message: messages });
        }
        if self.abandons.len() > abandons {
            self.step_move(Step::LateAbandon { index: abandons });
        }
        self.completed_moves += usize::from(self.group(*gid).leader.kv.phase(*shard) != ShardPhase::Pulling);
    }

    fn pull(&mut self, gid: u64, shard: ShardId, lagging: bool) {
        let Some(action) = self.cluster.pull_action(GroupId(gid), shard) else { return };
        let Action::Pull { from, config, .. } = &action else { return };
        let at = MoveId { shard: shard.get(), config: config.get() };
        let source =
            self.cluster.groups.iter().find(|group| group.leader.kv.gid() == *from).expect("a source");
        let replica = source.lagging.as_ref().filter(|_| lagging).unwrap_or(&source.leader);
        match self.cluster.query_transfer(replica, &action) {
            TransferReply::Chunk(chunk) => {
                self.cluster.messages.push(ChunkInFlight { to: GroupId(gid), chunk })
            }
            TransferReply::OutDated => self.abandons.push((GroupId(gid), at)),
            TransferReply::NotReady | TransferReply::NeedsSeal => {}
        }
    }

    // At most one group serves a shard.
    fn check_owners(&mut self) {
        for shard in (0..SHARDS).map(ShardId) {
            let serving = (1..=GROUPS).filter(|gid| self.is_serving(*gid, shard)).count();
            assert!(serving <= 1, "shard {shard} is served {serving} times");
        }
    }

    /// Every fault ends; everything must arrive, and be as the model says.
    pub fn heal(&mut self) {
        self.thaw_all();
        self.cluster.now_ms += 1;
        let now_ms = self.cluster.now_ms;
        self.cluster.settle();
        let last = self.cluster.configs.last().expect("there is one").clone();
        for (shard, gid) in last.owners() {
            assert!(self.is_serving(gid.get(), shard), "shard {shard} is served by its owner");
            self.group(gid.get()).tick(shard.get(), now_ms);
            self.models[shard.get() as usize].advance_time(now_ms);
            let expected = self.models[shard.get() as usize].live_entries();
            assert_eq!(scan(self.group(gid.get()), shard, now_ms), expected, "shard {shard}");
        }
        for group in &mut self.cluster.groups {
            let QueryResult::Status(status) = group.leader.query(Query::Status) else {
                panic!("not a status")
            };
            assert_eq!((status.settled, status.pending_source_gcs), (last.num, 0), "everything settles");
            let digest = group.leader.digest();
            group.leader.collect_garbage();
            assert_eq!(group.leader.digest(), digest, "sweeping changes no digest");
            assert_eq!(group.leader.collect_garbage(), 0, "a sweep leaves nothing to sweep");
            assert_eq!(group.leader.clone_from_rows().digest(), digest, "a copy of the rows is a replica");
        }
    }
}

fn scan(group: &Group, shard: ShardId, now_ms: u64) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
    let (mut rows, mut start) = (Vec::new(), Bytes::new());
    loop {
        let end = Bytes::new();
        let query = Query::Scan { shard, start, end, rows_max: 2, keys_only: false, now_ms };
        let QueryResult::Page(page) = group.leader.query(query) else { panic!("not a page") };
        rows.extend(page.rows.iter().map(|row| (row.key.to_vec(), row.value.to_vec(), row.version)));
        match page.next {
            Some(next) => start = next,
            None => return rows,
        }
    }
}
