//! Exporting a cluster and restoring it into one with another number of shards preserves keys, versions,
//! expiry times and the replies to retries.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::Options;
use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::restore::{
    AbandonRestore, OpenRestore, PublishRestore, RestoreRows, RestoreState,
};
use flotilla_shardkv::api::{Code, LockMode, Query, QueryResult, Row, RowKind, ScanQuery, WriteId};
use flotilla_shardkv::export::{ExportRow, overlapping_shards};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv_testkit::cluster::{self, Group, TestCluster, append, delete, put};
use flotilla_types::slot::SLOTS;
use flotilla_types::{ConfigNum, Engine, GroupId, ShardConfig, ShardId, WriteBatch, shard_of_key};
use proptest::prelude::*;

pub const RESTORE_ID: u64 = 77;
pub const PUBLISH: Kind = Kind::PublishRestore(PublishRestore {
    restore: RESTORE_ID,
    now_ms: 0,
    grace_from_ms: 0,
    is_cutover: false,
});

/// Returns a cluster whose shards are assigned to its groups round-robin.
pub fn new_cluster(shards: u32, groups: u64) -> TestCluster {
    let mut cluster = TestCluster::new(shards);
    let owners = (0..u64::from(shards)).map(|shard| shard % groups + 1).collect();
    cluster.publish_config(owners);
    for gid in 1..=groups {
        let mut group = Group::new(Options::new(GroupId(gid), ConfigNum(1), shards));
        group.commit(Kind::Reconfigure(cluster.configs[1].clone()));
        cluster.groups.push(group);
    }
    cluster
}

fn owner(cluster: &TestCluster, key: &[u8]) -> GroupId {
    cluster.configs[1].owner(shard_of_key(key, cluster.shards))
}

fn export(group: &Group) -> Vec<(ShardId, Vec<ExportRow>)> {
    let kv = &group.leader.kv;
    let view = group.leader.engine.view();
    let shards = kv.exportable_shards().into_iter().map(|info| info.shard);
    let rows =
        |shard| kv.export(&view, shard, b"", b"").map(|row| row.expect("MemEngine is infallible")).collect();
    shards.map(|shard| (shard, rows(shard))).collect()
}

fn restore_state(group: &Group, file: u32, shard: ShardId) -> RestoreState {
    match group.leader.query(Query::Restore { restore: RESTORE_ID, file, shard }) {
        QueryResult::Restore(state) => state,
        other => panic!("{other:?}"),
    }
}

/// Splits one exported shard into batches of two rows for each overlapping new shard. `shards` is the old and
/// the new number of shards.
fn restore_batches(
    from: &Group,
    shard: ShardId,
    rows: Vec<ExportRow>,
    shards: (u32, u32),
) -> Vec<RestoreRows> {
    let info = from.leader.kv.export_info(shard).expect("the group serves the shard");
    let mut all = Vec::new();
    for target in overlapping_shards(shard, shards.0, shards.1) {
        let belongs =
            |row: &&ExportRow| row.kind == RowKind::Session || shard_of_key(&row.key, shards.1) == target;
        let rows: Vec<Row> = rows.iter().filter(belongs).cloned().map(ExportRow::into_stored).collect();
        let count = rows.chunks(2).count();
        let mut push_batch = |number: usize, rows: &[Row]| {
            all.push(RestoreRows {
                restore: RESTORE_ID,
                shard: target.get(),
                file: shard.get(),
                batch: number as u64,
                last: number == count,
                rows: rows.to_vec(),
                counter: info.counter,
                time_ms: info.time_ms,
                floor_ms: info.floor_ms,
                clock: Some(info.clock.clone()),
                ..RestoreRows::default()
            });
        };
        rows.chunks(2).enumerate().for_each(|(index, rows)| push_batch(index, rows));
        push_batch(count, &[]);
    }
    all
}

/// Restores `old` into `new`, without publishing. Every batch is sent twice, and the files are interleaved.
pub fn restore(old: &TestCluster, new: &mut TestCluster) {
    for group in &mut new.groups {
        let open = Kind::OpenRestore(OpenRestore { restore: RESTORE_ID, config: 1 });
        assert_eq!(group.commit(open.clone()).code(), Code::Ok);
        assert_eq!(group.commit(open).code(), Code::Ok);
    }
    let mut all = Vec::new();
    for group in &old.groups {
        for (shard, rows) in export(group) {
            all.push(restore_batches(group, shard, rows, (old.shards, new.shards)).into_iter());
        }
    }
    while !all.is_empty() {
        let next: Vec<_> = all.iter_mut().filter_map(Iterator::next).collect();
        for batch in next {
            let gid = new.configs[1].owner(ShardId(batch.shard));
            let group = new.group(gid).expect("the owner exists");
            for _ in 0..2 {
                assert_eq!(group.commit(Kind::RestoreRows(batch.clone())).code(), Code::Ok, "{batch:?}");
            }
            assert!(matches!(
                restore_state(group, batch.file, ShardId(batch.shard)),
                RestoreState::Open { complete, .. } if complete == batch.last
            ));
        }
        all.retain(|batches| batches.len() > 0);
    }
}

pub fn keys(cluster: &TestCluster) -> BTreeMap<Bytes, ExportRow> {
    let rows = cluster.groups.iter().flat_map(export).flat_map(|(_, rows)| rows);
    rows.filter(|row| row.kind == RowKind::Data).map(|row| (row.key.clone(), row)).collect()
}

#[test]
fn overlapping_shards_cover_every_slot() {
    for (old, new) in [(1, 1), (3, 5), (5, 3), (64, 64), (64, 100), (SLOTS, 7), (7, SLOTS)] {
        let mut slots = 0;
        for slot in 0..SLOTS {
            let shard = slot * old / SLOTS;
            let target = slot * new / SLOTS;
            slots +=
                u32::from(overlapping_shards(ShardId(shard), old, new).any(|found| found.get() == target));
        }
        assert_eq!(slots, SLOTS, "{old} shards to {new}");
        let targets = (0..old).flat_map(|shard| overlapping_shards(ShardId(shard), old, new)).count() as u32;
        assert!(targets <= old + new, "{old} shards to {new}: too many overlapping shards");
    }
}

#[test]
fn restore_needs_empty_group_and_serves_only_after_publish() {
    let old = new_cluster(1, 1);
    let mut new = new_cluster(2, 1);
    restore(&old, &mut new);
    let group = &mut new.groups[0];
    assert_eq!(group.get(&Bytes::from_static(b"a"), 5).code(), Code::NotReady);
    let id = WriteId { client: 1, lane: 0, seq: 1, issued_at_ms: 1_000_000 };
    assert_eq!(new.write(GroupId(1), b"a", Some(id), put(b"a", b"1", 0)).code(), Code::NotReady);
    let group = &mut new.groups[0];
    let other = OpenRestore { restore: 78, config: 1 };
    assert_eq!(group.commit(Kind::OpenRestore(other)).code(), Code::Invalid);
    assert_eq!(
        group
            .commit(Kind::PublishRestore(PublishRestore {
                restore: 78,
                now_ms: 0,
                grace_from_ms: 0,
                is_cutover: false
            }))
            .code(),
        Code::OutDated
    );
    let has = |group: &Group| [RESTORE_ID, 78, 0].map(|restore| group.leader.kv.has_restore(restore));
    assert_eq!(has(group), [true, false, false]);
    for _ in 0..2 {
        assert_eq!(group.commit(PUBLISH).code(), Code::Ok);
    }
    assert_eq!(has(group), [true, false, false]);
    assert_eq!(restore_state(group, 0, ShardId(0)), RestoreState::Published);
    assert_eq!(group.commit(Kind::OpenRestore(other)).code(), Code::Invalid);
    assert_eq!(new.write(GroupId(1), b"a", Some(id), put(b"a", b"1", 0)).code(), Code::Ok);

    let mut used = new_cluster(1, 1);
    used.write(GroupId(1), b"a", None, put(b"a", b"1", 0));
    assert_eq!(used.groups[0].commit(Kind::OpenRestore(other)).code(), Code::Invalid);
}

#[test]
fn abandoned_restore_leaves_no_rows() {
    let mut old = new_cluster(1, 1);
    let mut new = new_cluster(2, 1);
    let id = WriteId { client: 1, lane: 0, seq: 1, issued_at_ms: 1_000_000 };
    for key in [&b"a"[..], b"b", b"c"] {
        old.write(GroupId(1), key, Some(id), put(key, b"old", 0));
    }
    restore(&old, &mut new);
    let abandon = |restore, fresh_config| Kind::AbandonRestore(AbandonRestore { restore, fresh_config });
    let group = &mut new.groups[0];
    assert_eq!(group.commit(abandon(78, 2)).code(), Code::OutDated);
    assert_eq!(
        group.commit(abandon(RESTORE_ID, 1)).code(),
        Code::Invalid,
        "reusing the prefix would keep the restored rows"
    );
    assert_eq!(group.commit(abandon(RESTORE_ID, 2)).code(), Code::Ok);
    assert_eq!(group.commit(abandon(RESTORE_ID, 2)).code(), Code::OutDated);
    assert_eq!(restore_state(group, 0, ShardId(0)), RestoreState::Unknown);
    assert!(keys(&new).is_empty() && new.groups[0].leader.kv.first_written_shard().is_none());
    let config = ShardConfig { num: 2, ..new.configs[1].clone() };
    let group = &mut new.groups[0];
    assert_eq!(group.commit(Kind::Reconfigure(config)).code(), Code::Ok);
    let open = Kind::OpenRestore(OpenRestore { restore: RESTORE_ID, config: 2 });
    assert_eq!(group.commit(open).code(), Code::Ok, "an abandoned restore id can be opened again");
    assert!(matches!(
        restore_state(group, 0, ShardId(0)),
        RestoreState::Open { batches: 0, complete: false }
    ));
    assert_eq!(group.commit(abandon(RESTORE_ID, 3)).code(), Code::Ok);
    assert_eq!(new.write(GroupId(1), b"a", Some(id), put(b"a", b"1", 0)).code(), Code::Ok);
}

#[test]
fn time_of_the_empty_cluster_hides_no_key_from_the_verification() {
    let mut old = new_cluster(1, 1);
    let mut new = new_cluster(1, 1);
    old.write(GroupId(1), b"a", None, put(b"a", b"v", 1000));
    new.groups[0].commit(Kind::Tick(Tick { shard: 0, now_ms: old.now_ms + 2000 }));
    restore(&old, &mut new);
    assert_eq!(keys(&new).len(), 1);
}

/// Sideloaded SSTs become durable on their own, so a crash can keep them and lose even `OpenRestore`.
#[test]
fn rows_ingested_ahead_of_the_log_are_invisible_after_crash() {
    let mut old = new_cluster(1, 1);
    let mut new = new_cluster(1, 1);
    let keys = [&b"a"[..], b"b", b"c", b"d"];
    keys.iter().for_each(|key| drop(old.write(GroupId(1), key, None, put(key, &[7; 50], 0))));
    let mut crashed = new.groups[0].leader.clone_from_rows();
    let digest = crashed.digest();
    restore(&old, &mut new);
    assert!(new.groups[0].leader.sideloaded_count > 0, "no batch was sideloaded");
    let mut early = WriteBatch::default();
    let is_data = |key: &Bytes| matches!(RowKey::decode(key), Some(RowKey::Data { .. }));
    let rows = cluster::invariants::rows(&new.groups[0].leader, &RowKey::SHARD_ROWS, b"");
    rows.into_iter().filter(|(key, _)| is_data(key)).for_each(|(key, row)| early.put(key, row));
    assert_eq!(early.ops.len(), keys.len());
    crashed.engine.write(early).expect("MemEngine is infallible");
    crashed.restart();
    assert_eq!((crashed.digest(), crashed.collect_garbage()), (digest, 0));
    let get =
        Query::Get { shard: ShardId(0), key: Bytes::from_static(b"a"), now_ms: 5, locks: LockMode::Wait };
    assert!(matches!(crashed.query(get), QueryResult::Reply(reply) if reply.code() == Code::NoKey));
    let scan = ScanQuery { shards: vec![ShardId(0)], include_sealed: true, ..ScanQuery::default() };
    let all = Query::Scan { scan, now_ms: 5 };
    assert!(matches!(crashed.query(all), QueryResult::Page(page) if page.rows.is_empty()));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn restore_preserves_keys_versions_and_sessions(
        (old_shards, new_shards) in (1u32..6, 1u32..6),
        (old_groups, new_groups) in (1u64..4, 1u64..4),
        writes in prop::collection::vec((0u8..12, 0u8..5, 0u64..3, 0u64..200), 1..60),
    ) {
        let old_groups = old_groups.min(old_shards.into());
        let new_groups = new_groups.min(new_shards.into());
        let mut old = new_cluster(old_shards, old_groups);
        let mut new = new_cluster(new_shards, new_groups);
        let mut last = BTreeMap::new();
        for (index, (key, op_kind, client, delay_ms)) in writes.into_iter().enumerate() {
            old.now_ms += delay_ms;
            let key = format!("key{key}");
            let key = key.as_bytes();
            let id = WriteId { client, lane: 0, seq: index as u64 + 1, issued_at_ms: old.now_ms };
            let op = match op_kind {
                0 => delete(key),
                1 => put(key, b"short", 150),
                2 => put(key, b"long", 1 << 40),
                _ => append(key, b"x"),
            };
            let gid = owner(&old, key);
            let reply = old.write(gid, key, Some(id), op.clone());
            last.insert(client, (key.to_vec(), id, op, reply));
        }
        restore(&old, &mut new);
        prop_assert_eq!(keys(&old), keys(&new));
        new.now_ms = old.now_ms;
        for group in &mut new.groups {
            prop_assert_eq!(
                group.commit(PUBLISH).code(),
                Code::Ok
            );
        }
        for (key, id, op, reply) in last.into_values() {
            let gid = owner(&new, &key);
            let retry = new.write(gid, &key, Some(id), op);
            prop_assert_eq!(
                (retry.code(), retry.version),
                (reply.code(), reply.version),
                "a retry must get the original reply",
            );
        }
        for row in keys(&old).into_values() {
            let gid = owner(&new, &row.key);
            let reply = new.write(gid, &row.key, None, put(&row.key, b"new", 0));
            prop_assert!(
                reply.version > row.version,
                "versions must grow: {} after {}",
                reply.version,
                row.version,
            );
        }
    }
}
