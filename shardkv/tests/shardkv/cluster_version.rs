//! A group stops, without reporting corruption, at what only a later release understands.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Code, Command};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::{Options, ShardKv};
use flotilla_shardkv_testkit::cluster::Group;
use flotilla_types::{
    ConfigNum, Engine, GroupId, IndexedWriteBatch, Reader, ShardConfig, ShardId, StateMachine, WriteBatch,
};

fn build(cluster_version_max: u32) -> Options {
    Options { cluster_version_max, ..Options::new(GroupId(1), ConfigNum(1), 1) }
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
