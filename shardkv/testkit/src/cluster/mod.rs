//! A tiny world for tests: groups without Raft, clocks or networks. Commands are applied at once; whatever travels is
//! a value in the test's hand. After each command every law that can be checked from outside is checked.

pub mod invariants;
pub mod model;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Tick, Write};
use flotilla_shardkv::api::op::{self, Kind as OpKind, Op};
use flotilla_shardkv::api::{Chunk, Command, Query, QueryResult, Reply, TransferReply, WriteId};
use flotilla_shardkv::{Action, Options, Outcome, ShardKv};
use flotilla_types::{
    Engine, GroupId, Hints, MemEngine, Reader, ShardConfig, ShardId, StateMachine, Txn, Wire, WriteBatch,
    shard_of_key,
};

/// One replica: a machine over its rows.
pub struct Replica {
    pub options: Options,
    pub kv: ShardKv,
    pub engine: MemEngine,
    /// So many bytes of new rows travel beside their command.
    pub sideload_bytes_min: usize,
    /// How often some did.
    pub sideloaded_count: usize,
}

/// A row with a few bytes: nearly every full piece of a base copy.
const SIDELOAD_BYTES_MIN: usize = 30;

impl Replica {
    pub fn new(options: Options) -> Self {
        let engine = MemEngine::default();
        let kv = ShardKv::open(&options, &engine.view()).expect("an empty engine opens");
        Self { options, kv, engine, sideload_bytes_min: SIDELOAD_BYTES_MIN, sideloaded_count: 0 }
    }

    /// Applies one command, as it arrives from the log: in bytes, and without its rows if they are many.
    pub fn apply(&mut self, command: &Command) -> Reply {
        let sideloaded = self.kv.split_sideloaded(command, self.sideload_bytes_min);
        let command = sideloaded.as_ref().map_or(command, |sideloaded| &sideloaded.command);
        let command = Command::decode_from(command.to_bytes()).expect("what was encoded decodes");
        let view = self.engine.view();
        let mut txn = Txn::new(&view);
        if sideloaded.is_some() {
            txn.offer_sideloaded();
        }
        let before = self.kv.clone();
        let response = self.kv.apply(&mut txn, command).expect("memory does not fail");
        self.kv.finish_batch(&mut txn);
        if let Some(sideloaded) = sideloaded
            && let Some(prefix) = txn.accepted_sideload_prefix()
        {
            assert!(
                sideloaded.pairs.iter().all(|(key, _)| key.starts_with(prefix)),
                "readers would miss a row"
            );
            self.ingest(&before, sideloaded.pairs);
        }
        self.engine.write(txn.into_batch()).expect("memory does not fail");
        response.reply.expect("every response has a reply")
    }

    /// Rows that came beside their command. A crash may leave them and take back all else: that must not be seen.
    fn ingest(&mut self, before: &ShardKv, rows: Vec<(Bytes, Bytes)>) {
        let observe = |engine: &MemEngine| {
            let rows = engine.view();
            let digest = before.query(&rows, Query::Digest).expect("memory does not fail");
            (digest, before.garbage(&rows).expect("memory does not fail"))
        };
        let observed = observe(&self.engine);
        let mut batch = WriteBatch::default();
        for (key, row) in rows {
            assert_eq!(self.engine.view().get(&key).expect("memory"), None, "a key in use came in bulk");
            batch.put(key, row);
        }
        self.engine.write(batch).expect("memory does not fail");
        assert_eq!(observe(&self.engine), observed, "rows that have only just come are seen");
        self.sideloaded_count += 1;
    }

    pub fn query(&self, query: Query) -> QueryResult {
        self.kv.query(&self.engine.view(), query).expect("memory does not fail")
    }

    pub fn digest(&self) -> u64 {
        match self.query(Query::Digest) {
            QueryResult::Digest(digest) => digest,
            other => panic!("not a digest: {other:?}"),
        }
    }

    /// The process died: only the rows remain.
    pub fn restart(&mut self) {
        self.kv = ShardKv::open(&self.options, &self.engine.view()).expect("own rows open");
    }

    /// Sweeps what is dead; gives how many ranges there were.
    pub fn collect_garbage(&mut self) -> usize {
        let garbage = self.kv.garbage(&self.engine.view()).expect("memory does not fail");
        let mut batch = WriteBatch::default();
        garbage.iter().for_each(|(start, end)| batch.delete_range(start.clone(), end.clone()));
        self.engine.write(batch).expect("memory does not fail");
        garbage.len()
    }

    /// Another replica with a copy of the rows, as from a snapshot.
    pub fn clone_from_rows(&self) -> Self {
        let engine = MemEngine::default();
        let mut batch = WriteBatch::default();
        invariants::rows(self, b"", b"").into_iter().for_each(|(key, value)| batch.put(key, value));
        engine.write(batch).expect("memory does not fail");
        let kv = ShardKv::open(&self.options, &engine.view()).expect("own rows open");
        Self {
            options: self.options,
            kv,
            engine,
            sideload_bytes_min: self.sideload_bytes_min,
            sideloaded_count: 0,
        }
    }
}

/// A group: a leader, and a follower that is restarted before each command.
pub struct Group {
    pub leader: Replica,
    pub follower: Replica,
    /// A replica that has stopped applying.
    pub lagging: Option<Replica>,
}

impl Group {
    pub fn new(options: Options) -> Self {
        Self { leader: Replica::new(options), follower: Replica::new(options), lagging: None }
    }

    /// Commits one command: every replica applies it, and every law is checked.
    pub fn commit(&mut self, kind: Kind) -> Reply {
        let command = Command { kind: Some(kind) };
        let before = self.leader.kv.clone();
        let frozen_rows = before.is_frozen().then(|| invariants::frozen_rows(&self.leader));
        let reply = self.leader.apply(&command);
        if let Some(frozen_rows) = frozen_rows {
            assert_eq!(
                invariants::frozen_rows(&self.leader),
                frozen_rows,
                "while frozen nothing changes: {command:?}"
            );
        }
        self.follower.restart();
        assert_eq!(self.follower.apply(&command), reply, "replicas answer alike");
        assert_eq!(self.follower.kv, self.leader.kv, "replicas are alike");
        assert_eq!(self.follower.digest(), self.leader.digest(), "replicas hold the same rows");
        invariants::check(&self.leader);
        invariants::check_step(&before, &self.leader.kv);
        reply
    }

    pub fn tick(&mut self, shard: u32, now_ms: u64) -> Reply {
        self.commit(Kind::Tick(Tick { shard, now_ms }))
    }

    /// A linearizable read: ticks first if it must.
    pub fn get(&mut self, key: &Bytes, now_ms: u64) -> Reply {
        let shard = shard_of_key(key, self.leader.options.shards);
        let query = Query::Get { shard, key: key.clone(), now_ms };
        match self.leader.query(query.clone()) {
            QueryResult::Reply(reply) => reply,
            QueryResult::NeedsTick(shard) => {
                self.tick(shard.get(), now_ms);
                match self.leader.query(query) {
                    QueryResult::Reply(reply) => reply,
                    other => panic!("after a tick: {other:?}"),
                }
            }
            other => panic!("not a reply: {other:?}"),
        }
    }
}

/// A chunk under way, to some group.
pub struct ChunkInFlight {
    pub to: GroupId,
    pub chunk: Chunk,
}

/// All groups, and what the controller knows.
pub struct TestCluster {
    pub shards: u32,
    pub now_ms: u64,
    /// Whether leaders trust their clocks.
    pub has_trusted_clocks: bool,
    pub groups: Vec<Group>,
    pub configs: Vec<ShardConfig>,
    pub messages: Vec<ChunkInFlight>,
    pub chunk_bytes: usize,
    pub next_client: u64,
}

impl TestCluster {
    pub fn new(shards: u32) -> Self {
        let initial = ShardConfig { num: 0, shards: vec![0; shards as usize] };
        Self {
            shards,
            now_ms: 1_000_000,
            has_trusted_clocks: true,
            groups: Vec::new(),
            configs: vec![initial],
            messages: Vec::new(),
            chunk_bytes: 1024 * 1024,
            next_client: 1000,
        }
    }

    pub fn group(&mut self, gid: GroupId) -> Option<&mut Group> {
        self.groups.iter_mut().find(|group| group.leader.kv.gid() == gid)
    }

    /// A client's write at a group.
    pub fn write(&mut self, gid: GroupId, key: &[u8], id: Option<WriteId>, op: OpKind) -> Reply {
        let id = id.unwrap_or_else(|| self.fresh_id());
        let now_ms = if self.has_trusted_clocks { self.now_ms } else { 0 };
        self.write_at(gid, key, id, op, now_ms)
    }

    /// A client's write at a group whose leader has a clock of its own.
    pub fn write_at(&mut self, gid: GroupId, key: &[u8], id: WriteId, op: OpKind, now_ms: u64) -> Reply {
        let shard = shard_of_key(key, self.shards).get();
        let write = Write { shard, id: Some(id), op: Some(Op { kind: Some(op) }), now_ms };
        self.group(gid).expect("the group exists").commit(Kind::Write(write))
    }

    /// The id of a client that writes once.
    pub fn fresh_id(&mut self) -> WriteId {
        self.next_client += 1;
        WriteId { client: self.next_client, lane: 0, seq: 1, issued_at_ms: self.now_ms }
    }

    /// What a source's replica answers to an action of a target.
    pub fn query_transfer(&self, source: &Replica, action: &Action) -> TransferReply {
        let Action::Pull { shard, config, cursor, seal, .. } = action else {
            panic!("not a pull: {action:?}")
        };
        let query = Query::Transfer {
            shard: *shard,
            config: *config,
            cursor: Some(cursor.clone()),
            seal: *seal,
            bytes_max: self.chunk_bytes,
        };
        match source.query(query) {
            QueryResult::Transfer(answer) => answer,
            other => panic!("not a transfer: {other:?}"),
        }
    }

    /// A source's service: seals when asked to, then answers.
    pub fn serve_transfer(&mut self, from: GroupId, action: &Action) -> TransferReply {
        let Action::Pull { shard, config, cursor, .. } = action else { panic!("not a pull: {action:?}") };
        let seal = Seal {
            shard: shard.get(),
            config: config.get(),
            cursor: Some(cursor.clone()),
            now_ms: self.now_ms,
        };
        let Some(index) = self.groups.iter().position(|group| group.leader.kv.gid() == from) else {
            return TransferReply::NotReady;
        };
        let answer = self.query_transfer(&self.groups[index].leader, action);
        if answer != TransferReply::NeedsSeal {
            return answer;
        }
        self.groups[index].commit(Kind::Seal(seal));
        self.query_transfer(&self.groups[index].leader, action)
    }

    /// The pull a group wants for a shard, if it does.
    pub fn pull_action(&mut self, gid: GroupId, shard: ShardId) -> Option<Action> {
        let actions = self.group(gid)?.leader.kv.actions();
        actions.into_iter().find(|action| matches!(action, Action::Pull { shard: s, .. } if *s == shard))
    }

    /// Performs one action of a group.
    pub fn execute(&mut self, gid: GroupId, action: &Action) -> Outcome {
        match action {
            Action::FetchConfig { num } => Outcome::Config(self.configs.get(num.get() as usize).cloned()),
            Action::Pull { from, .. } => Outcome::Transfer(self.serve_transfer(*from, action)),
            Action::DeleteAtSource { shard, config, from } => {
                let at = MoveId { shard: shard.get(), config: config.get() };
                let Some(source) = self.group(*from) else { return Outcome::Nothing };
                let reply = source.commit(Kind::DeleteShards(at));
                if reply.is_outcome() { Outcome::SourceDeleted } else { Outcome::Nothing }
            }
            Action::Report { .. } => Outcome::Reported,
            Action::Expire { .. } => {
                let _ = gid;
                Outcome::Now(self.now_ms)
            }
            // Leases run out only where a test says so.
            Action::AwaitFreezeExpiry { .. } | Action::AwaitRestore { .. } => Outcome::Nothing,
        }
    }

    /// Performs and records one action; whether there was something to record.
    pub fn step(&mut self, gid: GroupId, action: &Action) -> bool {
        let outcome = self.execute(gid, action);
        let group = self.group(gid).expect("the group exists");
        match group.leader.kv.resolve(action, outcome) {
            Some(command) => {
                group.commit(command.kind.expect("a resolved command has a kind"));
                true
            }
            None => false,
        }
    }

    /// Lets every group act until none has anything left to do.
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
            assert!(steps < 100_000, "the world does not settle");
        }
    }
}

/// Shorthands for operations.
pub fn put(key: &[u8], value: &[u8], ttl_ms: u64) -> OpKind {
    OpKind::Put(op::Put { key: to_bytes(key), value: to_bytes(value), ttl_ms })
}

pub fn append(key: &[u8], suffix: &[u8]) -> OpKind {
    OpKind::Append(op::Append { key: to_bytes(key), suffix: to_bytes(suffix) })
}

pub fn delete(key: &[u8]) -> OpKind {
    OpKind::Delete(op::Delete { key: to_bytes(key) })
}

pub fn get(key: &[u8]) -> OpKind {
    OpKind::Get(op::Get { key: to_bytes(key) })
}

pub fn cas(key: &[u8], expected: Option<op::Expected>, new: Option<&[u8]>) -> OpKind {
    OpKind::CompareAndSet(op::CompareAndSet {
        key: to_bytes(key),
        expected,
        new: new.map(to_bytes),
        ttl_ms: 0,
    })
}

pub fn batch(ops: Vec<OpKind>) -> OpKind {
    OpKind::Batch(op::Batch { ops: ops.into_iter().map(|kind| Op { kind: Some(kind) }).collect() })
}

pub fn to_bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
