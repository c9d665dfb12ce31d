//! Convergence of a move under sustained writes. A copy that outruns the writers catches up without
//! throttling them, and asks for the seal when little remains. A slower copy is detected, and still ends.
//!
//! There is no clock here: a fixed number of writes follows each chunk.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, Seal};
use flotilla_shardkv::api::{
    Chunk, Code, Command, Query, QueryResult, TransferCursor, TransferPhase, TransferReply, WriteId,
};
use flotilla_shardkv::{Action, Options, ShardKv};
use flotilla_shardkv_testkit::cluster::{self, Replica};
use flotilla_types::engine::KvPairs;
use flotilla_types::{
    ConfigNum, EngineError, GroupId, IndexedWriteBatch, PerformanceHints, Reader, ShardConfig, ShardId,
    StateMachine,
};

const NOW_MS: u64 = 1_000_000;
/// A chunk size that holds about thirty rows.
const CHUNK_BYTES: usize = 4096;

/// Statistics of a copy up to the target's seal request.
struct CopyStats {
    /// The number of chunks in the delta phase.
    chunks: u32,
    /// The number of non-shrinking delta rounds, including the first.
    rounds: u32,
    remaining_bytes: u64,
    /// For each chunk, its number of rows and whether it could be sideloaded as an SST.
    chunk_shapes: Vec<(usize, bool)>,
}

// Applies the commands as one apply batch.
fn apply(replica: &mut Replica, kinds: impl IntoIterator<Item = Kind>) {
    for reply in cluster::apply_entries(&mut replica.kv, &replica.engine, vec![Vec::from_iter(kinds)]) {
        assert_eq!(reply.code(), Code::Ok);
    }
}

// Returns writes that cycle through all `keys` keys in a scattered order.
fn writes(numbers: std::ops::Range<u64>, keys: u64) -> impl Iterator<Item = Kind> {
    numbers.map(move |number| {
        let key = format!("key-{:05}", number * 7919 % keys);
        let id = WriteId { client: 7, lane: 0, seq: number + 1, issued_at_ms: NOW_MS };
        Kind::Write(cluster::write_of(0, id, cluster::put(key.as_bytes(), &[b'v'; 100], 0), NOW_MS))
    })
}

/// Starts moving a shard with `keys` keys. Returns the source and the target.
fn start_move(keys: u64) -> (Replica, Replica) {
    let replica = |gid| Replica::new(Options::new(GroupId(gid), ConfigNum(1), 1));
    let mut source = replica(1);
    let mut target = replica(2);
    let config = |num, gid| Kind::Reconfigure(ShardConfig { num, shards: vec![gid], cluster_version: 1 });
    apply(&mut source, [config(1, 1)]);
    apply(&mut source, writes(0..keys, keys));
    apply(&mut source, [config(2, 2)]);
    apply(&mut target, [config(1, 1), config(2, 2)]);
    (source, target)
}

/// Returns the cursor of the target's next request, and whether it asks for the seal.
fn next_pull(target: &Replica) -> (TransferCursor, bool) {
    let pull = target.kv.actions().into_iter().find_map(|action| match action {
        Action::Pull { cursor, seal, .. } => Some((cursor, seal)),
        _ => None,
    });
    pull.expect("the target is pulling the shard")
}

fn query_transfer(source: &Replica, cursor: TransferCursor, seal: bool, bytes_max: usize) -> TransferReply {
    let query =
        Query::Transfer { shard: ShardId(0), config: ConfigNum(2), cursor: Some(cursor), seal, bytes_max };
    let QueryResult::Transfer(reply) = source.query(query) else { panic!("expected a transfer reply") };
    reply
}

fn read_chunk(source: &Replica, cursor: TransferCursor, bytes_max: usize) -> Chunk {
    let TransferReply::Chunk(chunk) = query_transfer(source, cursor, false, bytes_max) else {
        panic!("expected a chunk")
    };
    chunk
}

/// Copies a shard until the target asks for the seal, with `writes_per_chunk` writes after each chunk.
fn copy_under_writes(keys: u64, writes_per_chunk: u64, bytes_max: usize) -> CopyStats {
    let (mut source, mut target) = start_move(keys);
    let mut written = keys;
    let mut chunks = 0;
    let mut remaining_bytes = 0;
    let mut chunk_shapes = Vec::new();
    loop {
        let (cursor, seal) = next_pull(&target);
        if seal {
            return CopyStats { chunks, rounds: cursor.rounds, remaining_bytes, chunk_shapes };
        }
        chunks += u32::from(cursor.phase() == TransferPhase::Delta);
        assert!(chunks < 1000, "the copy does not converge");
        let chunk = read_chunk(&source, cursor, bytes_max);
        remaining_bytes = chunk.remaining_bytes;
        let rows = chunk.rows.len();
        let insert = Command { kind: Some(Kind::InsertShards(chunk)) };
        chunk_shapes.push((rows, target.kv.split_sideloaded(&insert, 1).is_some()));
        apply(&mut target, insert.kind);
        apply(&mut source, writes(written..written + writes_per_chunk, keys));
        written += writes_per_chunk;
    }
}

#[test]
fn fast_copy_catches_up_without_throttling() {
    let CopyStats { chunks, rounds, remaining_bytes, .. } = copy_under_writes(4000, 15, CHUNK_BYTES);
    assert!(chunks > 64, "only {chunks} delta chunks: the backlog is too small for this test");
    assert_eq!(rounds, 1, "only the first round may count, or writers would be throttled");
    assert!(remaining_bytes <= 64 * 1024, "{remaining_bytes} bytes are left for the handoff");
}

#[test]
fn slow_copy_seals_after_round_limit() {
    let CopyStats { chunks, rounds, remaining_bytes, .. } = copy_under_writes(2000, 60, CHUNK_BYTES);
    assert_eq!(rounds, 7, "after {chunks} chunks");
    assert!(remaining_bytes > 64 * 1024, "the copy caught up: only {remaining_bytes} bytes remain");
}

#[test]
fn overtaken_copy_seals_after_round_limit() {
    assert_eq!(copy_under_writes(2000, 200, CHUNK_BYTES).rounds, 7);
}

#[test]
fn stalled_copy_catches_up_before_seal() {
    const KEYS: u64 = 20_000;
    let (mut source, mut target) = start_move(10);
    let mut copy = |source: &Replica| {
        let (cursor, seal) = next_pull(&target);
        let TransferReply::Chunk(chunk) = query_transfer(source, cursor, seal, CHUNK_BYTES) else {
            panic!("expected a chunk")
        };
        apply(&mut target, [Kind::InsertShards(chunk)]);
        next_pull(&target)
    };
    let (cursor, seal) = copy(&source);
    assert!(seal, "nothing remains, so the target must ask for the seal");
    assert_eq!(query_transfer(&source, cursor.clone(), seal, CHUNK_BYTES), TransferReply::NeedsSeal);
    apply(&mut source, writes(10..KEYS, KEYS));
    assert!(!copy(&source).1, "the target must withdraw its seal request after seeing the backlog");
    let out_of_rounds = TransferCursor { rounds: 7, ..cursor };
    assert_eq!(query_transfer(&source, out_of_rounds, seal, CHUNK_BYTES), TransferReply::NeedsSeal);
}

#[test]
fn last_large_base_chunk_is_sideloaded() {
    // The second chunk has the last data row and the only session.
    assert_eq!(copy_under_writes(2000, 0, 1 << 20).chunk_shapes, [(1999, true), (2, false)]);
}

#[test]
fn chunk_ending_base_phase_carries_few_changes() {
    let (mut source, _) = start_move(10);
    apply(&mut source, writes(10..10_010, 10_000));
    let rows = read_chunk(&source, TransferCursor::default(), 4 << 20);
    let mixed = read_chunk(&source, rows.next.expect("the last row follows"), 4 << 20);
    assert!(mixed.rows.len() < 2000 && mixed.remaining_bytes > 1_000_000, "{} rows", mixed.rows.len());
}

#[test]
fn seal_follows_a_small_chunk() {
    // The changes made during the base phase fit into one large chunk. A small one must follow before the
    // seal.
    let CopyStats { chunk_shapes, .. } = copy_under_writes(16_000, 100, 256 << 10);
    assert!(matches!(chunk_shapes[..], [.., (600.., false), (..=101, false)]), "{chunk_shapes:?}");
}

#[test]
fn small_delta_chunks_do_not_throttle_writers() {
    for writes_per_chunk in (50..=450).step_by(25) {
        let CopyStats { chunk_shapes, rounds, .. } = copy_under_writes(20_000, writes_per_chunk, 256 << 10);
        assert_eq!(rounds, 1, "{writes_per_chunk} writes per chunk, chunks: {chunk_shapes:?}");
    }
}

#[test]
fn copy_ends_when_all_keys_change_between_chunks() {
    for (keys, writes_per_chunk) in [(2000, 2000), (1500, 3000), (1100, 1100), (3000, 3000)] {
        let CopyStats { rounds, .. } = copy_under_writes(keys, writes_per_chunk, 256 << 10);
        assert_eq!(rounds, 7, "{keys} keys");
    }
}

/// A reader that panics on a scan.
struct NoScanReader<'a>(&'a dyn Reader);

impl Reader for NoScanReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(key)
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        panic!("the final chunk must not scan during the handoff")
    }
}

#[test]
fn small_final_chunk_uses_point_reads() {
    // Each write makes two changes, and up to 1024 changes are fetched by point reads.
    for (count, is_point_read) in [(0, true), (1, true), (512, true), (513, false)] {
        let (mut source, mut target) = start_move(10);
        let rows = read_chunk(&source, next_pull(&target).0, CHUNK_BYTES);
        apply(&mut target, [Kind::InsertShards(rows)]);
        let cursor = Some(next_pull(&target).0);
        apply(&mut source, writes(10..10 + count, 300));
        apply(
            &mut source,
            [Kind::Seal(Seal { shard: 0, config: 2, cursor: cursor.clone(), now_ms: NOW_MS })],
        );
        let shard = ShardId(0);
        let config = ConfigNum(2);
        let query = Query::Transfer { shard, config, cursor, seal: true, bytes_max: 1 << 20 };
        assert_eq!(source.kv.is_point_read(&query), is_point_read, "{count} writes");
        let view = source.engine.view();
        let rows: &dyn Reader = if is_point_read { &NoScanReader(&view) } else { &view };
        let Ok(QueryResult::Transfer(TransferReply::Chunk(last))) = source.kv.query(rows, query) else {
            panic!("expected a chunk")
        };
        // The chunk has each changed key once, plus the session.
        assert_eq!(last.rows.len() as u64, count.min(300) + count.min(1), "{count} writes");
        assert!(last.last.is_some());
    }
}

#[test]
fn unfinished_delta_round_is_not_a_point_read() {
    let (mut source, mut target) = start_move(10);
    apply(&mut source, writes(10..510, 600));
    let mut point_reads = Vec::new();
    while !point_reads.contains(&true) {
        let shard = ShardId(0);
        let config = ConfigNum(2);
        let bytes_max = CHUNK_BYTES;
        let cursor = next_pull(&target).0;
        let query = Query::Transfer { shard, config, cursor: Some(cursor.clone()), seal: false, bytes_max };
        point_reads.push(source.kv.is_point_read(&query));
        assert!(point_reads.len() < 100, "no request became a point read");
        let chunk = read_chunk(&source, cursor, bytes_max);
        assert_eq!(chunk.rows.is_empty(), point_reads.contains(&true), "chunk {}", point_reads.len());
        apply(&mut target, [Kind::InsertShards(chunk)]);
    }
}

/// A reader that records the keys of all point reads.
struct RecordingReader<'a>(&'a dyn Reader, RefCell<BTreeSet<Vec<u8>>>);

impl Reader for RecordingReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.borrow_mut().insert(key.to_vec());
        self.0.get(key)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        self.0.scan(start, end)
    }
}

#[test]
fn chunk_that_reads_many_keys_is_marked_as_blocking() {
    let (mut source, mut target) = start_move(2000);
    let mut blocking = Vec::new();
    while let (cursor, false) = next_pull(&target) {
        let chunk = read_chunk(&source, cursor, 3 * CHUNK_BYTES);
        let insert = Command { kind: Some(Kind::InsertShards(chunk)) };
        let view = target.engine.view();
        let reader = RecordingReader(&view, RefCell::default());
        target
            .kv
            .clone()
            .apply(&mut IndexedWriteBatch::new(&reader), insert.clone())
            .expect("MemEngine is infallible");
        let may_block = ShardKv::may_block(&insert);
        let read = reader.1.into_inner();
        assert!(may_block || read.len() < 32, "a non-blocking chunk read {} rows", read.len());
        blocking.push(may_block);
        drop(view);
        apply(&mut target, insert.kind);
        // Overwrite every key when half of the rows have been copied.
        if blocking.len() == 11 {
            apply(&mut source, writes(2000..4000, 2000));
        }
    }
    assert!(matches!(blocking[..], [false, .., true, true]), "{blocking:?}");
}

#[test]
fn client_writes_may_linger_but_move_steps_may_not() {
    let kinds = writes(0..1, 1).chain([Kind::Seal(Seal::default()), Kind::InsertShards(Chunk::default())]);
    let may_linger: Vec<_> = kinds.map(|kind| ShardKv::may_linger(&Command { kind: Some(kind) })).collect();
    assert_eq!(may_linger, [true, false, false]);
}
