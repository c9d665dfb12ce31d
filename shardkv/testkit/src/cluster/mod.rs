//! An in-memory cluster of shard groups, without Raft, real clocks or a network.
//!
//! A command is applied as soon as it is committed, and the invariants are checked after each one. Messages
//! between groups are plain values, so a test can drop, delay or duplicate them.

pub mod invariants;
pub mod model;
pub mod txn;

use bytes::Bytes;
use flotilla_shardctrler_testkit::recording::Recording;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Tick, Write};
use flotilla_shardkv::api::op::{self, Kind as OpKind, Op};
use flotilla_shardkv::api::{
    Chunk, Command, GroupStatus, IdempotencyKey, LockMode, Query, QueryResult, Reply, Response, ScanPage,
    ScanQuery, TransferReply, WriteId,
};
use flotilla_shardkv::{Action, Options, Outcome, ShardKv};
use flotilla_types::{
    ConfigNum, Engine, GroupId, IndexedWriteBatch, MemEngine, PerformanceHints, Reader, ShardConfig, ShardId,
    StateMachine, Wire, WriteBatch, shard_of_key,
};

/// One replica: a state machine and its in-memory engine.
pub struct Replica {
    pub options: Options,
    pub kv: ShardKv,
    pub engine: MemEngine,
    /// The size from which a command's new rows are sideloaded.
    pub sideload_bytes_min: usize,
    /// The number of sideloaded commands whose rows were ingested.
    pub sideloaded_count: usize,
    recording: Recording,
}

/// The size of one small row, so that nearly every chunk of data rows is sideloaded.
const SIDELOAD_BYTES_MIN: usize = 30;

impl Replica {
    pub fn new(options: Options) -> Self {
        let engine = MemEngine::default();
        let kv = ShardKv::open(&options, &engine.view()).expect("an empty engine opens");
        let recording = Recording::start("shardkv", &options);
        Self { options, kv, engine, sideload_bytes_min: SIDELOAD_BYTES_MIN, sideloaded_count: 0, recording }
    }

    /// Applies one command as the Raft log would deliver it: encoded and decoded, with large row sets
    /// sideloaded.
    pub fn apply(&mut self, command: &Command) -> Reply {
        self.respond(command).reply.expect("every response has a reply")
    }

    /// Like [`Self::apply`], but returns the whole response.
    pub fn respond(&mut self, command: &Command) -> Response {
        self.recording.push(command);
        let sideloaded = self.kv.split_sideloaded(command, self.sideload_bytes_min);
        let command = sideloaded.as_ref().map_or(command, |sideloaded| &sideloaded.command);
        let command = Command::decode_from(command.to_bytes()).expect("an encoded command decodes");
        let view = self.engine.view();
        let mut writes = IndexedWriteBatch::new(&view);
        if sideloaded.is_some() {
            writes.offer_sideloaded();
        }
        let before = self.kv.clone();
        let response = self.kv.apply(&mut writes, command).expect("MemEngine is infallible");
        self.kv.finish_batch(&mut writes);
        if let Some(sideloaded) = sideloaded
            && let Some(prefix) = writes.accepted_sideload_prefix()
        {
            assert!(
                sideloaded.pairs.iter().all(|(key, _)| key.starts_with(prefix)),
                "a sideloaded key is outside the accepted prefix"
            );
            self.ingest(&before, sideloaded.pairs);
        }
        self.engine.write(writes.into_batch()).expect("MemEngine is infallible");
        response
    }

    /// Ingests sideloaded rows. A crash can keep them but lose the command's other writes, so this also
    /// checks that the state `before` the command cannot see them.
    fn ingest(&mut self, before: &ShardKv, rows: Vec<(Bytes, Bytes)>) {
        let observe = |engine: &MemEngine| {
            let rows = engine.view();
            let digest = before.query(&rows, Query::Digest).expect("MemEngine is infallible");
            (digest, before.garbage(&rows).expect("MemEngine is infallible"))
        };
        let observed = observe(&self.engine);
        let mut batch = WriteBatch::default();
        for (key, row) in rows {
            assert_eq!(
                self.engine.view().get(&key).expect("MemEngine is infallible"),
                None,
                "a sideloaded key already exists"
            );
            batch.put(key, row);
        }
        self.engine.write(batch).expect("MemEngine is infallible");
        assert_eq!(
            observe(&self.engine),
            observed,
            "ingested rows are visible before their command is applied"
        );
        self.sideloaded_count += 1;
    }

    pub fn query(&self, query: Query) -> QueryResult {
        self.kv.query(&self.engine.view(), query).expect("MemEngine is infallible")
    }

    pub fn status(&self) -> GroupStatus {
        invariants::status(&self.kv)
    }

    /// Returns one page of a scan. Panics if the scan is refused or has to wait.
    pub fn page(&self, scan: ScanQuery, now_ms: u64) -> ScanPage {
        match self.query(Query::Scan { scan, now_ms }) {
            QueryResult::Page(page) => page,
            other => panic!("expected a page: {other:?}"),
        }
    }

    pub fn digest(&self) -> u64 {
        match self.query(Query::Digest) {
            QueryResult::Digest(digest) => digest,
            other => panic!("expected a digest: {other:?}"),
        }
    }

    /// Simulates a restart: rebuilds the state machine from the stored rows.
    pub fn restart(&mut self) {
        self.kv = ShardKv::open(&self.options, &self.engine.view()).expect("the stored rows are valid");
    }

    /// Deletes all garbage ranges and returns their number.
    pub fn collect_garbage(&mut self) -> usize {
        let garbage = self.kv.garbage(&self.engine.view()).expect("MemEngine is infallible");
        let mut batch = WriteBatch::default();
        garbage.iter().for_each(|(start, end)| batch.delete_range(start.clone(), end.clone()));
        self.engine.write(batch).expect("MemEngine is infallible");
        garbage.len()
    }

    /// Returns a new replica with a copy of the rows, as if it had installed a snapshot.
    pub fn clone_from_rows(&self) -> Self {
        let engine = MemEngine::default();
        let mut batch = WriteBatch::default();
        invariants::rows(self, b"", b"").into_iter().for_each(|(key, value)| batch.put(key, value));
        engine.write(batch).expect("MemEngine is infallible");
        let kv = ShardKv::open(&self.options, &engine.view()).expect("the stored rows are valid");
        Self {
            options: self.options,
            kv,
            engine,
            sideload_bytes_min: self.sideload_bytes_min,
            sideloaded_count: 0,
            recording: Recording::default(),
        }
    }
}

/// Applies log entries as one apply batch, and returns the replies. It checks no invariant and sideloads
/// nothing, so it suits the tests that apply thousands of commands.
pub fn apply_entries(kv: &mut ShardKv, engine: &MemEngine, entries: Vec<Vec<Kind>>) -> Vec<Reply> {
    let view = engine.view();
    let mut writes = IndexedWriteBatch::new(&view);
    let mut replies = Vec::new();
    for entry in entries {
        writes.begin_entry();
        for kind in entry {
            let response = kv.apply(&mut writes, Command { kind: Some(kind) });
            replies
                .push(response.expect("MemEngine is infallible").reply.expect("every response has a reply"));
        }
    }
    kv.finish_batch(&mut writes);
    let batch = writes.into_batch();
    drop(view);
    engine.write(batch).expect("MemEngine is infallible");
    replies
}

/// A group of two replicas. The follower restarts before each command, which exposes state that is not
/// stored.
pub struct Group {
    pub leader: Replica,
    pub follower: Replica,
    /// A copy of the leader at an earlier point, which applies no further commands.
    pub lagging: Option<Replica>,
}

impl Group {
    pub fn new(options: Options) -> Self {
        Self { leader: Replica::new(options), follower: Replica::new(options), lagging: None }
    }

    /// Applies one command on both replicas, compares them, and checks all invariants.
    pub fn commit(&mut self, kind: Kind) -> Reply {
        self.respond(kind).reply.expect("every response has a reply")
    }

    /// Like [`Self::commit`], but returns the whole response.
    pub fn respond(&mut self, kind: Kind) -> Response {
        let ignores_freeze =
            matches!(kind, Kind::Finish(_) | Kind::Inquire(_) | Kind::RenewFeeds(_) | Kind::Archive(_));
        let command = Command { kind: Some(kind) };
        let before = self.leader.kv.clone();
        let frozen_rows =
            (before.is_frozen() && !ignores_freeze).then(|| invariants::frozen_rows(&self.leader));
        let reply = self.leader.respond(&command);
        // A thaw or a lift with a timestamp may begin a grace period.
        let is_timed_thaw = match &command.kind {
            Some(Kind::Thaw(thaw)) => thaw.now_ms != 0,
            Some(Kind::ExpireFreeze(expiry)) => expiry.now_ms != 0,
            Some(Kind::SetFence(fence)) => fence.now_ms != 0,
            _ => false,
        };
        let thaw_writes = is_timed_thaw || before.has_deferred_keep_alives();
        if let Some(frozen_rows) = frozen_rows.filter(|_| !thaw_writes || self.leader.kv.is_frozen()) {
            assert_eq!(
                invariants::frozen_rows(&self.leader),
                frozen_rows,
                "a command changed a frozen group: {command:?}"
            );
        }
        self.follower.restart();
        assert_eq!(self.follower.respond(&command), reply, "the replicas' replies differ");
        assert_eq!(self.follower.kv, self.leader.kv, "the replicas' states differ");
        assert_eq!(self.follower.digest(), self.leader.digest(), "the replicas' digests differ");
        invariants::check(&self.leader);
        invariants::check_step(&before, &self.leader.kv);
        reply
    }

    pub fn tick(&mut self, shard: u32, now_ms: u64) -> Reply {
        self.commit(Kind::Tick(Tick { shard, now_ms }))
    }

    /// Reads a key as a leader would, committing a `Tick` first if the read needs one.
    pub fn get(&mut self, key: &Bytes, now_ms: u64) -> Reply {
        let shard = shard_of_key(key, self.leader.options.shards);
        let query = Query::Get { shard, key: key.clone(), now_ms, locks: LockMode::Wait };
        match self.leader.query(query.clone()) {
            QueryResult::Reply(reply) => reply,
            QueryResult::NeedsTick(shards) => {
                let shard = shards[0];
                self.tick(shard.get(), now_ms);
                match self.leader.query(query) {
                    QueryResult::Reply(reply) => reply,
                    other => panic!("expected a reply after the tick: {other:?}"),
                }
            }
            other => panic!("expected a reply: {other:?}"),
        }
    }
}

/// A chunk that the source has built, and the target group that it is for.
pub struct ChunkInFlight {
    pub to: GroupId,
    pub chunk: Chunk,
}

/// All groups, the controller's configs, and the shared clock.
pub struct TestCluster {
    pub shards: u32,
    pub now_ms: u64,
    /// Whether leaders trust their clocks. If not, writes carry no timestamp.
    pub has_trusted_clocks: bool,
    pub groups: Vec<Group>,
    pub configs: Vec<ShardConfig>,
    pub messages: Vec<ChunkInFlight>,
    pub chunk_bytes: usize,
    pub next_client: u64,
    /// The idempotency key of the next write only.
    pub next_idempotency_key: Option<IdempotencyKey>,
    /// The account of all writes and prepares.
    pub account: u64,
    /// The cluster version of the configs that are published next.
    pub cluster_version: u32,
}

impl TestCluster {
    pub fn new(shards: u32) -> Self {
        let initial = ShardConfig { num: 0, shards: vec![0; shards as usize], cluster_version: 1 };
        Self {
            shards,
            now_ms: START_MS,
            has_trusted_clocks: true,
            groups: Vec::new(),
            configs: vec![initial],
            messages: Vec::new(),
            chunk_bytes: 1024 * 1024,
            next_client: 1000,
            next_idempotency_key: None,
            account: 0,
            cluster_version: 1,
        }
    }

    /// Publishes the next config at the controller, and returns its number.
    pub fn publish_config(&mut self, owners: Vec<u64>) -> ConfigNum {
        let num = self.configs.len() as u64;
        self.configs.push(ShardConfig { num, shards: owners, cluster_version: self.cluster_version });
        ConfigNum(num)
    }

    pub fn group(&mut self, gid: GroupId) -> Option<&mut Group> {
        self.groups.iter_mut().find(|group| group.leader.kv.gid() == gid)
    }

    /// Commits a write at group `gid`. Without an `id`, the write comes from a new client.
    pub fn write(&mut self, gid: GroupId, key: &[u8], id: Option<WriteId>, op: OpKind) -> Reply {
        let id = id.unwrap_or_else(|| self.fresh_id());
        self.write_at(gid, key, id, op, self.timestamp())
    }

    /// Returns the timestamp that a leader puts into a command.
    pub fn timestamp(&self) -> u64 {
        if self.has_trusted_clocks { self.now_ms } else { 0 }
    }

    /// Commits a write at group `gid`, with `now_ms` as the leader's clock.
    pub fn write_at(&mut self, gid: GroupId, key: &[u8], id: WriteId, op: OpKind, now_ms: u64) -> Reply {
        let shard = shard_of_key(key, self.shards).get();
        let idempotency_key = self.next_idempotency_key.take();
        let write = Write { idempotency_key, account: self.account, ..write_of(shard, id, op, now_ms) };
        self.group(gid).expect("the group exists").commit(Kind::Write(write))
    }

    /// Returns the id of the first write of a new client.
    pub fn fresh_id(&mut self) -> WriteId {
        self.next_client += 1;
        WriteId { client: self.next_client, lane: 0, seq: 1, issued_at_ms: self.now_ms }
    }

    /// Returns the reply of the replica `source` to a target's `Pull` action.
    pub fn query_transfer(&self, source: &Replica, action: &Action) -> TransferReply {
        let Action::Pull { shard, config, cursor, seal, .. } = action else {
            panic!("expected a pull: {action:?}")
        };
        let query = Query::Transfer {
            shard: *shard,
            config: *config,
            cursor: Some(cursor.clone()),
            seal: *seal,
            bytes_max: self.chunk_bytes,
        };
        match source.query(query) {
            QueryResult::Transfer(reply) => reply,
            other => panic!("expected a transfer: {other:?}"),
        }
    }

    /// Serves a `Pull` like the source's RPC handler: commits the seal first if the request needs it.
    pub fn serve_transfer(&mut self, from: GroupId, action: &Action) -> TransferReply {
        let Action::Pull { shard, config, cursor, .. } = action else {
            panic!("expected a pull: {action:?}")
        };
        let seal = Seal {
            shard: shard.get(),
            config: config.get(),
            cursor: Some(cursor.clone()),
            now_ms: self.now_ms,
        };
        let Some(index) = self.groups.iter().position(|group| group.leader.kv.gid() == from) else {
            return TransferReply::NotReady;
        };
        let reply = self.query_transfer(&self.groups[index].leader, action);
        if reply != TransferReply::NeedsSeal {
            return reply;
        }
        self.groups[index].commit(Kind::Seal(seal));
        self.query_transfer(&self.groups[index].leader, action)
    }

    /// Returns the group's pending `Pull` action for `shard`, if any.
    pub fn pull_action(&mut self, gid: GroupId, shard: ShardId) -> Option<Action> {
        let actions = self.group(gid)?.leader.kv.actions();
        actions.into_iter().find(|action| matches!(action, Action::Pull { shard: s, .. } if *s == shard))
    }

    /// Performs one action of a group, without committing its outcome.
    pub fn execute(&mut self, action: &Action) -> Outcome {
        match action {
            Action::FetchConfig { num } => Outcome::Config(self.configs.get(num.get() as usize).cloned()),
            Action::Pull { from, .. } => Outcome::Transfer(self.serve_transfer(*from, action)),
            Action::DeleteAtSource { shard, config, from } => {
                let move_id = MoveId { shard: shard.get(), config: config.get() };
                let Some(source) = self.group(*from) else { return Outcome::Nothing };
                let reply = source.commit(Kind::DeleteShards(move_id));
                if reply.is_outcome() { Outcome::SourceDeleted } else { Outcome::Nothing }
            }
            Action::Report { .. } => Outcome::Reported,
            Action::Expire { .. } => Outcome::Now(self.now_ms),
            // Tests expire leases, finish restores and resolve transactions explicitly.
            Action::AwaitFreezeExpiry { .. } | Action::AwaitRestore { .. } | Action::ResolveTxns => {
                Outcome::Nothing
            }
        }
    }

    /// Performs one action and commits its outcome. Returns whether a command was committed.
    pub fn step(&mut self, gid: GroupId, action: &Action) -> bool {
        let outcome = self.execute(action);
        let group = self.group(gid).expect("the group exists");
        match group.leader.kv.resolve(action, outcome) {
            Some(command) => {
                group.commit(command.kind.expect("a resolved command has a kind"));
                true
            }
            None => false,
        }
    }

    /// Performs the actions of all groups until none makes progress. Returns the number of outcomes
    /// committed.
    pub fn settle(&mut self) -> usize {
        let gids: Vec<GroupId> = self.groups.iter().map(|group| group.leader.kv.gid()).collect();
        let mut steps = 0;
        loop {
            let before = steps;
            for gid in &gids {
                let actions = self.group(*gid).expect("the group exists").leader.kv.actions();
                steps += actions.iter().filter(|action| self.step(*gid, action)).count();
            }
            if steps == before {
                return steps;
            }
            assert!(steps < 100_000, "the cluster did not settle");
        }
    }
}

/// The clock of a new [`TestCluster`].
pub const START_MS: u64 = 1_000_000;

/// Returns a write without an idempotency key or an account, with `now_ms` as the leader's clock.
pub fn write_of(shard: u32, id: WriteId, op: OpKind, now_ms: u64) -> Write {
    Write { shard, id: Some(id), op: Some(Op { kind: Some(op) }), now_ms, ..Write::default() }
}

// Shorthands for building operations.

pub fn put(key: &[u8], value: &[u8], ttl_ms: u64) -> OpKind {
    OpKind::Put(op::Put { key: to_bytes(key), value: to_bytes(value), ttl_ms, ..op::Put::default() })
}

pub fn put_until(key: &[u8], value: &[u8], expires_at_ms: u64) -> OpKind {
    OpKind::Put(op::Put { key: to_bytes(key), value: to_bytes(value), expires_at_ms, ..op::Put::default() })
}

pub fn append(key: &[u8], suffix: &[u8]) -> OpKind {
    OpKind::Append(op::Append { key: to_bytes(key), suffix: to_bytes(suffix) })
}

pub fn delete(key: &[u8]) -> OpKind {
    OpKind::Delete(op::Delete { key: to_bytes(key) })
}

pub fn get(key: &[u8]) -> OpKind {
    OpKind::Get(op::Get { key: to_bytes(key), any_type: false })
}

pub fn cas(key: &[u8], expected: Option<op::Expected>, new: Option<&[u8]>) -> OpKind {
    OpKind::CompareAndSet(op::CompareAndSet {
        key: to_bytes(key),
        expected,
        new: new.map(to_bytes),
        ttl_ms: 0,
    })
}

pub fn increment(key: &[u8], delta: i64, ttl_ms: u64) -> OpKind {
    OpKind::Increment(op::Increment { key: to_bytes(key), delta, ttl_ms })
}

pub fn expire(key: &[u8], ttl_ms: u64) -> OpKind {
    OpKind::Expire(op::Expire { key: to_bytes(key), ttl_ms, expires_at_ms: 0 })
}

pub fn expire_at(key: &[u8], expires_at_ms: u64) -> OpKind {
    OpKind::Expire(op::Expire { key: to_bytes(key), ttl_ms: 0, expires_at_ms })
}

pub fn keep_alive(key: &[u8], ttl_ms: u64, expected_version: u64) -> OpKind {
    OpKind::KeepAlive(op::KeepAlive { key: to_bytes(key), ttl_ms, expected_version })
}

/// Returns a transaction without comparisons.
pub fn atomic(ops: Vec<OpKind>) -> OpKind {
    OpKind::Txn(txn::txn(Vec::new(), ops, Vec::new()))
}

pub fn to_bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
