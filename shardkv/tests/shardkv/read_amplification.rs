//! The cost of a write does not grow with the number of keys or with session turnover.
//!
//! Cost is measured in rows read, not in time, so that the tests are deterministic. The in-memory engine has
//! no tombstones, so the cost of skipping them is checked through the start key of a scan.

use std::cell::{Cell, RefCell};

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::{Code, Command};
use flotilla_shardkv_testkit::cluster::put;
use flotilla_types::engine::{KvPairs, MemReader};
use flotilla_types::{Bytes, Engine, EngineError, IndexedWriteBatch, MemEngine, Reader, StateMachine};

use crate::bounded_work::{Group, write_at};

/// A reader that counts its seeks and the rows that it reads.
pub struct CountingReader {
    view: MemReader,
    pub seeks: Cell<usize>,
    /// The number of point reads and scanned rows.
    pub rows: Cell<usize>,
    /// The start key of the last scan.
    start: RefCell<Vec<u8>>,
}

impl CountingReader {
    pub fn new(engine: &MemEngine) -> Self {
        Self { view: engine.view(), seeks: Cell::new(0), rows: Cell::new(0), start: RefCell::default() }
    }
}

impl Reader for CountingReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.rows.set(self.rows.get() + 1);
        self.view.get(key)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        self.seeks.set(self.seeks.get() + 1);
        self.start.replace(start.to_vec());
        let rows = self.view.scan(start, end);
        Box::new(rows.inspect(|_| self.rows.set(self.rows.get() + 1)))
    }
}

// Applies the commands as one apply batch. Returns the number of rows read, and the start of the last scan.
fn apply_batch(group: &mut Group, kinds: impl Iterator<Item = Kind>) -> (usize, Vec<u8>) {
    let Group { kv, engine } = group;
    let view = CountingReader::new(engine);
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

// Returns one write from each of a hundred new clients.
fn writes(batch: u64) -> impl Iterator<Item = Kind> {
    (batch * 100..batch * 100 + 100).map(move |client| {
        let key = format!("key-{}", client % 5_000);
        write_at(0, client, 1_000_000 + batch, put(key.as_bytes(), b"value", 0))
    })
}

#[test]
fn rows_read_per_write_stay_bounded() {
    let mut group = Group::with_limits(1, KvLimits { session_rows_max: 3_000, ..KvLimits::default() });
    let early: usize = (0..10).map(|index| apply_batch(&mut group, writes(index)).0).sum();
    let _between: usize = (10..190).map(|index| apply_batch(&mut group, writes(index)).0).sum();
    let late: usize = (190..200).map(|index| apply_batch(&mut group, writes(index)).0).sum();
    assert_eq!(early, 2 * 1000, "a write reads only its key and its session");
    assert!(late <= 6 * 1000, "session eviction is too costly: {late} rows read for 1000 writes");
}

#[test]
fn expiry_scan_resumes_after_removed_keys() {
    let mut group = Group::with_limits(1, KvLimits { expire_keys_max: 2, ..KvLimits::default() });
    let expiring = |key: u8| write_at(0, key.into(), 1_000_000, put(&[key], b"value", 100 + u64::from(key)));
    apply_batch(&mut group, (1..=6).map(expiring));
    let expire = || std::iter::once(Kind::Expire(Tick { shard: 0, now_ms: 1_001_000 }));
    let starts = [(); 3].map(|()| apply_batch(&mut group, expire()).1);
    assert!(starts.is_sorted_by(|previous, next| previous < next), "{starts:?}");
}
