//! A group stops, without reporting corruption, at what only another release understands.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Code, Command};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::{Options, ShardKv};
use flotilla_shardkv_testkit::cluster::Group;
use flotilla_types::cluster_version::SupportedVersions;
use flotilla_types::{
    ConfigNum, Engine, GroupId, IndexedWriteBatch, Reader, ShardConfig, ShardId, StateMachine, WriteBatch,
};

/// Returns the options of the release whose own cluster version is `max`.
fn build(max: u32) -> Options {
    let cluster_versions = SupportedVersions { min: max - 1, max };
    Options { cluster_versions, ..Options::new(GroupId(1), ConfigNum(1), 1) }
}

fn config(num: u64, cluster_version: u32) -> Kind {
    Kind::Reconfigure(ShardConfig { num, shards: vec![1], cluster_version })
}

#[test]
fn old_build_neither_applies_nor_opens_a_newer_version() {
    let mut group = Group::new(build(2));
    group.commit(config(1, 1));
    let view = group.leader.engine.view();
    let mut old = ShardKv::open(&build(1), &view).expect("a rollback is still possible");
    let applied = old.apply(&mut IndexedWriteBatch::new(&view), Command { kind: Some(config(2, 2)) });
    assert!(applied.is_err_and(|error| error.needs_upgrade()));

    assert_eq!(group.commit(config(2, 2)).code(), Code::Ok);
    assert!(ShardKv::open(&build(1), &group.leader.engine.view()).is_err_and(|error| error.needs_upgrade()));
    assert_eq!(group.commit(config(3, 1)).code(), Code::Invalid);
    assert_eq!(group.leader.clone_from_rows().kv.copy_report().cluster_version, 2);
}

#[test]
fn later_build_neither_applies_nor_opens_a_version_before_its_predecessors() {
    let mut group = Group::new(build(2));
    let view = group.leader.engine.view();
    let mut later = ShardKv::open(&build(3), &view).expect("a new replica has no version");
    let applied = later.apply(&mut IndexedWriteBatch::new(&view), Command { kind: Some(config(1, 1)) });
    assert!(applied.is_err_and(|error| error.needs_upgrade()));

    group.commit(config(1, 1));
    assert!(ShardKv::open(&build(3), &group.leader.engine.view()).is_err_and(|error| error.needs_upgrade()));
    group.commit(config(2, 2));
    ShardKv::open(&build(3), &group.leader.engine.view()).expect("it supports version 2");
}

#[test]
fn unknown_field_in_a_row_is_not_dropped() {
    for key in [RowKey::Group, RowKey::Config { num: ConfigNum(1) }, RowKey::Shard { shard: ShardId(0) }] {
        let mut group = Group::new(build(1));
        group.commit(config(1, 1));
        let engine = &group.leader.engine;
        let row = engine.view().get(&key.encode()).expect("a read").expect("the row exists");
        let mut batch = WriteBatch::default();
        // This is field 1000 with the value 1.
        batch.put(key.encode(), [&row[..], &[0xc0, 0x3e, 1]].concat());
        engine.write(batch).expect("a write");
        assert!(
            ShardKv::open(&build(1), &engine.view()).is_err_and(|error| error.needs_upgrade()),
            "{key:?}"
        );
    }
}
