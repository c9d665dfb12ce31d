//! The cost of a write does not grow with the number of keys or with session turnover.
//!
//! Cost is measured in rows read, not in time, so that the tests are deterministic. The in-memory engine has
//! no tombstones, so the cost of skipping them is checked through the start key of a scan.

use std::cell::{Cell, RefCell};

use flotilla_shardkv::api::command::{Kind, Tick, Write};
use flotilla_shardkv::api::op::Op;
use flotilla_shardkv::api::{Code, Command, WriteId};
use flotilla_shardkv::{KvLimits, Options, ShardKv};
use flotilla_shardkv_testkit::cluster;
use flotilla_types::engine::{KvPairs, MemReader};
use flotilla_types::{
    Bytes, ConfigNum, Engine, EngineError, GroupId, IndexedWriteBatch, MemEngine, Reader, ShardConfig,
    StateMachine,
};

/// A reader that counts point reads and scanned rows.
struct CountingReader {
    view: MemReader,
    rows: Cell<u64>,
    /// The start key of the last scan.
    start: RefCell<Vec<u8>>,
}

impl Reader for CountingReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.rows.set(self.rows.get() + 1);
        self.view.get(key)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        self.start.replace(start.to_vec());
        let rows = self.view.scan(start, end);
        Box::new(rows.inspect(|_| self.rows.set(self.rows.get() + 1)))
    }
}

// Applies the commands as one apply batch, and returns the number of rows read.
fn apply_batch(kv: &mut ShardKv, engine: &MemEngine, kinds: impl Iterator<Item = Kind>) -> u64 {
    apply_batch_traced(kv, engine, kinds).0
}

// Like `apply_batch`, but also returns the start key of the last scan.
fn apply_batch_traced(
    kv: &mut ShardKv,
    engine: &MemEngine,
    kinds: impl Iterator<Item = Kind>,
) -> (u64, Vec<u8>) {
    let view = CountingReader { view: engine.view(), rows: Cell::new(0), start: RefCell::default() };
    let mut writes = IndexedWriteBatch::new(&view);
    for kind in kinds {
        let response = kv.apply(&mut writes, Command { kind: Some(kind) }).expect("MemEngine is infallible");
        assert_eq!(response.reply.expect("a reply").code(), Code::Ok);
    }
    kv.finish_batch(&mut writes);
    let batch = writes.into_batch();
    let seen = (view.rows.get(), view.start.take());
    drop(view);
    engine.write(batch).expect("MemEngine is infallible");
    seen
}

// Returns a group that serves the only shard.
fn serving_group(limits: KvLimits) -> (ShardKv, MemEngine) {
    let options = Options { limits, ..Options::new(GroupId(1), ConfigNum(1), 1) };
    let engine = MemEngine::default();
    let mut kv = ShardKv::open(&options, &engine.view()).expect("an empty engine opens");
    let config = ShardConfig { num: 1, shards: vec![1], cluster_version: 1 };
    apply_batch(&mut kv, &engine, std::iter::once(Kind::Reconfigure(config)));
    (kv, engine)
}

// Returns one write from each of a hundred new clients.
fn writes(batch: u64) -> impl Iterator<Item = Kind> {
    (batch * 100..batch * 100 + 100).map(move |client| {
        let now_ms = 1_000_000 + batch;
        let id = Some(WriteId { client, lane: 0, seq: 1, issued_at_ms: now_ms });
        let key = format!("key-{}", client % 5_000);
        let op = Some(Op { kind: Some(cluster::put(key.as_bytes(), b"value", 0)) });
        Kind::Write(Write { shard: 0, id, op, now_ms, ..Write::default() })
    })
}

#[test]
fn rows_read_per_write_stay_bounded() {
    let (mut kv, engine) = serving_group(KvLimits { session_rows_max: 3_000, ..KvLimits::default() });
    let early: u64 = (0..10).map(|index| apply_batch(&mut kv, &engine, writes(index))).sum();
    let _between: u64 = (10..190).map(|index| apply_batch(&mut kv, &engine, writes(index))).sum();
    let late: u64 = (190..200).map(|index| apply_batch(&mut kv, &engine, writes(index))).sum();
    assert_eq!(early, 2 * 1000, "a write reads only its key and its session");
    assert!(late <= 6 * 1000, "session eviction is too costly: {late} rows read for 1000 writes");
}

#[test]
fn expiry_scan_resumes_after_removed_keys() {
    let (mut kv, engine) = serving_group(KvLimits { expire_keys_max: 2, ..KvLimits::default() });
    let expiring = (1..=6u8).map(|key| {
        let id = Some(WriteId { client: key.into(), lane: 0, seq: 1, issued_at_ms: 1_000_000 });
        let op = Some(Op { kind: Some(cluster::put(&[key], b"value", 100 + u64::from(key))) });
        Kind::Write(Write { shard: 0, id, op, now_ms: 1_000_000, ..Write::default() })
    });
    apply_batch(&mut kv, &engine, expiring);
    let expire = || std::iter::once(Kind::Expire(Tick { shard: 0, now_ms: 1_001_000 }));
    let starts = [(); 3].map(|()| apply_batch_traced(&mut kv, &engine, expire()).1);
    assert!(starts.is_sorted_by(|previous, next| previous < next), "{starts:?}");
}
