//! The seed corpus: well-formed messages and commands that a fuzzer would be unlikely to find by chance.
//!
//! Each seed is stored as `corpus/<target>/example-<index>`. After changing one, regenerate the files with
//! `UPDATE_CORPUS=1 cargo test --workspace --test fuzz corpus_contains`.

use bytes::Bytes;
use flotilla_cloud_migration::command as migrate;
use flotilla_cloud_migration::{self as migration, DumpFile, Job, JobFreeze};
use flotilla_dump as dump;
use flotilla_proto::raft_v1 as raft;
use flotilla_proto::{ctrl_v1, kv_v1};
use flotilla_shardctrler::api::command as ctrl;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, SettledReported, Tick, Write};
use flotilla_shardkv::api::{Chunk, Command, FinalShardState, Row, TransferCursor, WriteId};
use flotilla_shardkv::api::{freeze, restore};
use flotilla_shardkv::rows::{RowKey, ShardPrefix};
use flotilla_shardkv::values::{DataRow, SessionRow};
use flotilla_types::{ClientId, ConfigNum, ShardConfig, ShardId, Wire};

use super::choices::join_frames;
use flotilla_shardctrler_testkit::{CLUSTER, bootstrap, register};
use flotilla_shardkv_testkit::cluster;

/// Returns every seed with the name of its target. Add new seeds at the end, because the index is part of the
/// file name.
pub fn all() -> Vec<(&'static str, Vec<u8>)> {
    let mut examples = Vec::new();
    examples.extend(wire_examples().into_iter().map(|input| ("wire", input)));
    examples.extend(row_examples().into_iter().map(|input| ("rows", input)));
    examples.extend(raft_examples().into_iter().map(|input| ("raft", input)));
    examples.extend(log_examples().into_iter().map(|input| ("log", input)));
    examples.push((
        "cursor",
        flotilla_proto::cursor::ScanCursor { key: b"key".to_vec() }.encode().expect("short"),
    ));
    examples
        .push(("settings", b"heartbeat_ms = 100\nelection_min_ms = 300\nunsafe_no_fsync = true\n".to_vec()));
    for text in [
        "\0a\tb\\\u{e9}",
        "\x01127.0.0.1:7101,7102, [::1]:3",
        "\x021.5s",
        "\x033=1,2,30",
        "\x04g1-i2-m3",
        "\x057",
    ] {
        examples.push(("text", text.as_bytes().to_vec()));
    }
    examples.extend(history_examples().into_iter().map(|line| ("history", line.as_bytes().to_vec())));
    examples.push((
        "kv",
        join_frames(kv_commands().into_iter().map(|kind| Command { kind: Some(kind) }.to_bytes())),
    ));
    examples
        .push(("ctrler", [vec![3], join_frames(controller_commands().iter().map(Wire::to_bytes))].concat()));
    examples.push(("schedule", move_schedule()));
    examples.extend(snapshot_examples().into_iter().map(|input| ("snapshot", input)));
    examples.extend(dump_examples().into_iter().map(|input| ("dump", input)));
    examples.push((
        "kv",
        join_frames(freeze_commands().into_iter().map(|kind| Command { kind: Some(kind) }.to_bytes())),
    ));
    examples
        .push(("ctrler", [vec![3], join_frames(migration_commands().iter().map(Wire::to_bytes))].concat()));
    examples.push(("schedule", freeze_schedule()));
    examples
}

fn message(kind: u8, message: &impl Wire) -> Vec<u8> {
    [&[kind][..], &message.to_bytes()].concat()
}

fn write_id() -> WriteId {
    WriteId { client: 7, lane: 1, seq: 1, issued_at_ms: 3 }
}

fn command_request() -> kv_v1::CommandRequest {
    let op = kv_v1::Op { kind: Some(cluster::put(b"a", b"value", 9)) };
    kv_v1::CommandRequest { gid: 1, id: Some(write_id()), op: Some(op), timeout_ms: 5, ..Default::default() }
}

fn wire_examples() -> Vec<Vec<u8>> {
    let scan = kv_v1::ScanRequest {
        gid: 1,
        shards: vec![2, 3],
        prefix: Bytes::from_static(b"p"),
        limit: 3,
        ..Default::default()
    };
    let tagged = kv_v1::TaggedCommand { tag: 9, command: Some(command_request()) };
    let group = ctrl::NewGroup { gid: 3, nodes: vec![1, 2, 3] };
    let join = ctrl_v1::JoinRequest { request_id: 1, join: Some(ctrl::Join { groups: vec![group] }) };
    vec![
        message(0, &command_request()),
        message(2, &tagged),
        message(4, &kv_v1::CommandStreamRequest { commands: vec![tagged] }),
        message(6, &scan),
        message(18, &chunk()),
        message(21, &join),
        message(36, &ShardConfig { num: 4, shards: vec![1, 2, 1], cluster_version: 1 }),
    ]
}

fn row_examples() -> Vec<Vec<u8>> {
    let prefix = ShardPrefix { shard: ShardId(1), acquired_config: ConfigNum(2) };
    let keys = [
        RowKey::Group,
        RowKey::PendingSourceGc { config: ConfigNum(1), shard: ShardId(2) },
        RowKey::Data { prefix, key: Bytes::from_static(b"key") },
        RowKey::SessionAge { prefix, bucket: 1, client: ClientId(2), lane: 3 },
        RowKey::Expiry { prefix, at_ms: 4, key: Bytes::from_static(b"key") },
    ];
    let mut examples: Vec<_> = keys.iter().map(|key| [vec![0], key.encode()].concat()).collect();
    examples.push([vec![1], data_row().encode()].concat());
    examples.push([vec![2], session_row().encode()].concat());
    examples
}

fn data_row() -> DataRow {
    let value_type = flotilla_shardkv::api::ValueType::String;
    DataRow { version: 3, expires_at_ms: 9, value_type, value: Bytes::from_static(b"value") }
}

fn session_row() -> SessionRow {
    let results = vec![kv_v1::Reply { value: Some(Bytes::from_static(b"old")), ..kv_v1::Reply::ok() }];
    SessionRow::from_reply(1, 3, 4, &kv_v1::Reply { version: 5, results, ..kv_v1::Reply::ok() })
}

// Returns the first chunk of shard 1, which moves to group 1 at config 2 in the `kv` target.
fn chunk() -> Chunk {
    let data = Row { kind: 0, key: Bytes::from_static(b"b"), value: Some(data_row().encode().into()) };
    let lane = [&7u64.to_be_bytes()[..], &[0, 0, 0, 1]].concat();
    let session = Row { kind: 1, key: lane.into(), value: Some(session_row().encode().into()) };
    let next = Some(TransferCursor { phase: 2, counter: 1, ..Default::default() });
    Chunk { shard: 1, config: 2, next, rows: vec![data, session], remaining_bytes: 5, ..Default::default() }
}

fn kv_commands() -> Vec<Kind> {
    let mut examples: Vec<Kind> = [b"a", b"b", b"c", b"d"]
        .iter()
        .zip(1..)
        .flat_map(|(key, seq)| {
            let shard = flotilla_types::shard_of_key(*key, 3).get();
            let ops = [
                cluster::put(*key, b"v", 2),
                cluster::append(*key, b"w"),
                cluster::delete(*key),
                cluster::cas(*key, None, Some(b"x")),
            ];
            ops.into_iter().zip(4 * seq..).map(move |(op, seq)| {
                let op = Some(kv_v1::Op { kind: Some(op) });
                Kind::Write(Write {
                    shard,
                    id: Some(WriteId { seq, ..write_id() }),
                    op,
                    now_ms: seq,
                    ..Write::default()
                })
            })
        })
        .collect();
    for (op, seq) in [cluster::increment(b"n", -3, 5), cluster::expire(b"n", 2)].into_iter().zip(20..) {
        let shard = flotilla_types::shard_of_key(b"n", 3).get();
        let id = Some(WriteId { seq, ..write_id() });
        let key = kv_v1::IdempotencyKey { key: seq.to_string().into(), user: "ada".to_owned() };
        let op = Some(kv_v1::Op { kind: Some(op) });
        examples.push(Kind::Write(Write {
            shard,
            id,
            op,
            now_ms: seq,
            idempotency_key: Some(key),
            commit: None,
            account: 0,
        }));
    }
    examples.push(Kind::InsertShards(chunk()));
    let last = Some(Box::new(FinalShardState { counter: 9, time_ms: 9, floor_ms: 1, ..Default::default() }));
    let cursor = chunk().next;
    examples.push(Kind::InsertShards(Chunk { cursor: cursor.clone(), last, rows: Vec::new(), ..chunk() }));
    examples.push(Kind::Seal(Seal { shard: 2, config: 2, cursor, now_ms: 20 }));
    examples.push(Kind::DeleteShards(MoveId { shard: 2, config: 2 }));
    examples.push(Kind::AckSourceGc(MoveId { shard: 1, config: 2 }));
    examples.push(Kind::SettledReported(SettledReported { settled: 2 }));
    examples.push(Kind::Reconfigure(ShardConfig { num: 3, shards: vec![2, 1, 1], cluster_version: 1 }));
    examples.push(Kind::Tick(Tick { shard: 1, now_ms: 30 }));
    examples.push(Kind::Expire(Tick { shard: 1, now_ms: 40 }));
    examples
}

fn controller_commands() -> Vec<ctrl::Command> {
    let group = |gid| ctrl::NewGroup { gid, nodes: vec![1, 2] };
    let kinds = [
        bootstrap(4, 1),
        register(4, 104),
        ctrl::Kind::Join(ctrl::Join { groups: vec![group(1)] }),
        ctrl::Kind::Join(ctrl::Join { groups: vec![group(2), group(3)] }),
        ctrl::Kind::Move(ctrl::Move { shard: 0, gid: 2 }),
        ctrl::Kind::Report(ctrl::Report {
            gid: 1,
            incarnation: 1,
            initialised: true,
            settled: 2,
            member: 1000,
        }),
        ctrl::Kind::Leave(ctrl::Leave { gids: vec![2] }),
        ctrl::Kind::Lock(ctrl::Lock { holder: "h".into(), ttl_ms: 9, maybe_duplicate: false }),
        ctrl::Kind::Unlock(ctrl::Unlock { token: 1 }),
        ctrl::Kind::Register(ctrl::Register {
            cluster: CLUSTER.into(),
            node: 1,
            disk: 7,
            address: "h:1".into(),
            peer_address: "h:2".into(),
            redis_address: "h:3".into(),
            cluster_version_min: 1,
            cluster_version_max: 1,
            zone: "z".into(),
        }),
    ];
    let command = |(kind, id)| ctrl::Command { request_id: id % 3, now_ms: id, kind: Some(kind) };
    kinds.into_iter().zip(0..).map(command).collect()
}

// Encodes two writes, a retry, a config that swaps the shards, and the steps that complete the moves.
fn move_schedule() -> Vec<u8> {
    let mut examples =
        vec![1, 1, 0, 0, 0, 0, 0, 0, 2, 65, 66, 0, 1, 0, 0, 0, 1, 1, 67, 2, 0, 0, 0, 6, 1, 0, 7, 0];
    (0..24).for_each(|index| examples.extend([19, index]));
    examples.extend([2, 0, 0, 0, 4, 0, 0, 5, 9]);
    examples
}

// Encodes a write, a freeze, a new write and retries, a second freeze, both thaws, delayed freezes and a
// final retry.
fn freeze_schedule() -> Vec<u8> {
    let mut examples = vec![1, 1, 0, 0, 0, 0, 0, 0, 2, 65, 66];
    examples.extend([20, 0, 0, 0, 0, 0, 0, 0, 1, 67, 2, 0, 0, 0, 2, 0, 0, 1, 4, 0, 0]);
    examples.extend([20, 0, 0, 21, 0, 1, 21, 0, 2, 20, 0, 1, 20, 0, 2, 2, 0, 0, 0, 4, 0, 0]);
    examples
}

fn log_id(index: u64) -> raft::LogId {
    raft::LogId { term: 1, index }
}

fn membership() -> raft::Membership {
    let peer = Some(raft::Peer { node: 1, address: "h:1".into() });
    let members = vec![raft::Member { member: 1, peer: peer.clone() }, raft::Member { member: 2, peer }];
    raft::Membership {
        configs: vec![raft::MemberSet { members: vec![1] }, raft::MemberSet { members: vec![1, 2] }],
        members,
    }
}

fn stored_membership() -> raft::StoredMembership {
    raft::StoredMembership { log_id: Some(log_id(3)), membership: Some(membership()) }
}

fn blank_payload() -> raft::entry::Payload {
    raft::entry::Payload::Blank(raft::Blank {})
}

fn raft_examples() -> Vec<Vec<u8>> {
    let vote = Some(raft::Vote { term: 1, member: 1, committed: true });
    let entry = |index, payload| raft::Entry {
        log_id: Some(log_id(index)),
        payload: Some(payload),
        ..Default::default()
    };
    let entries = vec![
        entry(5, blank_payload()),
        entry(6, raft::entry::Payload::Commands(Bytes::from_static(b"x"))),
        entry(7, raft::entry::Payload::Membership(membership())),
    ];
    let append = raft::AppendRequest {
        vote,
        prev_log_id: Some(log_id(4)),
        entries,
        leader_commit: Some(log_id(5)),
        ..Default::default()
    };
    let reply =
        |result| raft::AppendReply { result: Some(result), clock_ms: 1_800_000_000_000, disk_pressure: 0 };
    vec![
        message(0, &append),
        // Entries that follow the maximum log index.
        message(
            0,
            &raft::AppendRequest {
                prev_log_id: Some(log_id(u64::MAX)),
                entries: vec![entry(u64::MAX, blank_payload())],
                ..append
            },
        ),
        message(1, &reply(raft::append_reply::Result::Conflict(log_id(4)))),
        message(1, &reply(raft::append_reply::Result::Matched(raft::Matched { log_id: None }))),
        message(
            2,
            &raft::SnapshotMeta { last_log_id: Some(log_id(9)), membership: Some(stored_membership()) },
        ),
    ]
}

fn log_examples() -> Vec<Vec<u8>> {
    let numbers = |count: u64| (1..=count).flat_map(u64::to_be_bytes).collect::<Vec<u8>>();
    vec![
        [vec![0, 0x02], numbers(3)].concat(),
        [vec![0, 0x10], numbers(4)].concat(),
        message(
            4,
            &raft::AppendRequest {
                prev_log_id: Some(log_id(4)),
                leader_commit: Some(log_id(5)),
                ..Default::default()
            },
        ),
        message(
            5,
            &raft::SnapshotMeta { last_log_id: Some(log_id(9)), membership: Some(stored_membership()) },
        ),
        [&[6][..], b"flotmark", &[0; 12]].concat(),
        vec![7, 0x08, 1, 0x20, 3],
    ]
}

// Returns a valid snapshot, a truncated one whose announced file sizes overflow a `u64` when summed, and one
// with a file that would overwrite the snapshot's metadata file.
fn snapshot_examples() -> [Vec<u8>; 3] {
    [
        encode_snapshot(&[("a.sst", 3), ("empty", 0), ("b.sst", 2)], 5),
        encode_snapshot(&[("a.sst", u64::MAX), ("b.sst", u64::MAX)], 0),
        encode_snapshot(&[("a.sst", 3), ("empty", 0), ("META", 2)], 5),
    ]
}

fn encode_snapshot(files: &[(&str, u64)], bytes: u64) -> Vec<u8> {
    let meta =
        Some(raft::SnapshotMeta { last_log_id: Some(log_id(9)), membership: Some(stored_membership()) });
    let file = |(name, bytes): &(&str, u64)| raft::SnapshotFile { name: (*name).into(), bytes: *bytes };
    let begin = raft::SnapshotBegin { meta, files: files.iter().map(file).collect(), ..Default::default() };
    let chunk = |file, data: &'static [u8]| {
        let data = Bytes::from_static(data);
        raft::snapshot_frame::Frame::Chunk(raft::SnapshotChunk { file, offset: 0, data, checksum: 0 })
    };
    let end = raft::snapshot_frame::Frame::End(raft::SnapshotEnd { bytes });
    let chunks = if bytes > 0 { vec![chunk(0, b"abc"), chunk(2, b"xy")] } else { Vec::new() };
    let frames = chunks.into_iter().chain([end]);
    let frames = frames.map(|frame| raft::SnapshotFrame { frame: Some(frame) }.to_bytes());
    join_frames([begin.to_bytes()].into_iter().chain(frames))
}

// Returns a dump file for each codec, a manifest and a plan.
fn dump_examples() -> Vec<Vec<u8>> {
    let row = |kind, key: &'static [u8], value: &'static [u8]| dump::Row {
        kind,
        key: Bytes::from_static(key),
        version: if kind == dump::RowKind::Data { 3 } else { 0 },
        expires_at_ms: 0,
        value_type: dump::ValueType::String,
        value: Bytes::from_static(value),
    };
    let rows = [
        row(dump::RowKind::Data, b"a", b"value"),
        row(dump::RowKind::Data, b"b", b""),
        row(dump::RowKind::Session, b"\0\0\0\x07", b"session"),
    ];
    let header = |codec| dump::FileHeader {
        format: dump::FORMAT,
        cluster: "0123".to_owned(),
        migration: 1,
        gid: 1,
        shard: 0,
        shards: 1,
        config: 2,
        start: dump::Position(Vec::new()),
        end: None,
        codec,
        block_bytes: 16,
        facts: dump::ShardMetadata { counter: 9, time_ms: 8, floor_ms: 7, ..Default::default() },
    };
    let file = |codec| [vec![0], super::dump::write_file(&header(codec), &rows)].concat();
    let (job, planned) = job_and_file();
    let meta = migration::FileMeta {
        blake3: vec![0; 32].into(),
        row_checksum: dump::Sums::default().to_bytes().into(),
        ..Default::default()
    };
    let dumped = DumpFile { meta: Some(meta), ..planned.clone() };
    let manifest =
        dump::Manifest::from_job(&job, &[dumped]).expect("one file covers the only shard").to_json();
    let plan = dump::DumpPlan::from_job(&job, &[planned]).to_json();
    vec![
        file(dump::Codec::None),
        file(dump::Codec::Zstd),
        [vec![1], manifest].concat(),
        [vec![2], plan].concat(),
    ]
}

fn job_and_file() -> (Job, DumpFile) {
    let freeze = JobFreeze { id: 1, config: 2, started_ms: 3, ..JobFreeze::default() };
    let job = Job { id: 1, attempt: 1, shards: 1, freeze: Some(freeze), ..Job::default() };
    let file = DumpFile { index: 0, gid: 1, shard: 0, key: "m1-a1/f".to_owned(), ..DumpFile::default() };
    (job, file)
}

// Returns commands that finish the group's moves, freeze it, attempt a write, thaw it and run a restore.
fn freeze_commands() -> Vec<Kind> {
    let write = |seq| {
        let op = Some(kv_v1::Op { kind: Some(cluster::put(b"a", b"v", 0)) });
        let shard = flotilla_types::shard_of_key(b"a", 3).get();
        Kind::Write(Write {
            shard,
            id: Some(WriteId { seq, ..write_id() }),
            op,
            now_ms: seq,
            ..Write::default()
        })
    };
    let freeze = |freeze| freeze::Freeze {
        freeze,
        migration: 1,
        config: 2,
        lease_ms: 9,
        now_ms: 50,
        writes_wait: false,
    };
    // Reuse the commands that complete the moves of config 2. They follow the 16 writes.
    let settling = kv_commands().into_iter().skip(16).take(6);
    let rest = [
        Kind::Freeze(freeze(1)),
        write(70),
        Kind::RenewFreeze(freeze::RenewFreeze { freeze: 1 }),
        Kind::ExpireFreeze(freeze::ExpireFreeze { freeze: 1, renewals: 0, now_ms: 0 }),
        Kind::Thaw(freeze::Thaw { freeze: 1, now_ms: 0 }),
        Kind::Freeze(freeze(1)),
        write(71),
        Kind::OpenRestore(restore::OpenRestore { restore: 5, config: 2 }),
        Kind::RestoreRows(restore::RestoreRows { restore: 5, shard: 1, last: true, ..Default::default() }),
        Kind::PublishRestore(restore::PublishRestore { restore: 5, now_ms: 0, grace_from_ms: 0 }),
    ];
    settling.chain(rest).collect()
}

// Returns commands that create, claim, cancel, retry and forget a migration job.
fn migration_commands() -> Vec<ctrl::Command> {
    let target = Some(migration::JobTarget { url: "s3://bucket/prefix".to_owned(), ..Default::default() });
    let steps = [
        (0, 0, migrate::Kind::Create(migrate::Create { target, options: None })),
        (1, 0, migrate::Kind::Claim(migrate::NodeRef { node: 1 })),
        (1, 1, migrate::Kind::Renew(migrate::Empty {})),
        (1, 1, migrate::Kind::PinConfig(migrate::Empty {})),
        (1, 0, migrate::Kind::Cancel(migrate::Empty {})),
        (1, 0, migrate::Kind::Retry(migrate::Empty {})),
        (1, 0, migrate::Kind::Forget(migrate::Forget::default())),
    ];
    let first = controller_commands().into_iter().take(3);
    let command = |((id, epoch, kind), now_ms)| ctrl::Command {
        request_id: 0,
        now_ms,
        kind: Some(ctrl::Kind::Migration(migration::Command { id, epoch, kind: Some(kind) })),
    };
    first.chain(steps.into_iter().zip(20..).map(command)).collect()
}

fn history_examples() -> [&'static str; 3] {
    [
        concat!(
            r#"{"line":"op","client":1,"key":"k","action":{"do":"swap","expected":{"version":3},"new":"v"},"#,
            r#""called_ns":1,"returned_ns":2,"outcome":{"ok":{"done":true,"version":4}}}"#,
        ),
        r#"{"line":"run","kind":"sim","seed":7,"command":"x","version":"1","params":{"a":"b"}}"#,
        concat!(
            r#"{"line":"op","client":1,"key":"\u0000ff","action":{"do":"get"},"called_ns":1,"#,
            r#""outcome":{"unknown":{"reason":"t"}}}"#,
        ),
    ]
}
