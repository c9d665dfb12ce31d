//! Metadata rows, pages and databases. After every command, the testkit checks the counts of each database.

use bytes::Bytes;
use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::op::{Expected, Get, Kind as OpKind, Put};
use flotilla_shardkv::api::txn::Condition;
use flotilla_shardkv::api::{Code, ScanPage, ScanQuery, ValueType};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{
    Replica, append, atomic, cas, delete, expire, expire_at, get, increment, invariants, put, to_bytes,
};
use flotilla_types::keys::{RESERVED_START, database_key, database_prefix, is_hidden, page_key};
use flotilla_types::{GroupId, ShardId, slot_of_key};
use proptest::prelude::*;

use crate::archive::{Backup, start};
use crate::clock_reset::Shard;
use crate::feed::{UNLIMITED, read_all};
use crate::restore::{PUBLISH, keys, new_cluster, restore};

pub const PAGES: usize = 5;

fn metadata(key: &[u8], generation: u128) -> Put {
    let value = to_bytes(&generation.to_be_bytes());
    Put { key: to_bytes(key), value, value_type: ValueType::List.into(), ..Put::default() }
}

/// Returns the puts of a list with [`PAGES`] pages.
pub fn list(key: &[u8], generation: u128) -> Vec<OpKind> {
    let pages = (0..PAGES as u64).map(|page| put(&page_key(slot_of_key(key), generation, page), b"page", 0));
    pages.chain([OpKind::Put(metadata(key, generation))]).collect()
}

/// Returns the number of pages and garbage rows, after checking that no page is orphaned.
pub fn hidden_rows(replica: &Replica) -> usize {
    invariants::check_pages(replica);
    let rows = invariants::rows(replica, &RowKey::SHARD_ROWS, b"");
    let keys = rows.iter().filter_map(|(key, _)| RowKey::decode(key));
    keys.filter(|key| matches!(key, RowKey::Data { key, .. } if is_hidden(key))).count()
}

/// Returns a shard with the list `k` of generation 1, in which an `Expire` deletes two rows.
fn shard_with_list() -> Shard {
    let mut shard = Shard::new(KvLimits { expire_keys_max: 2, ..KvLimits::default() });
    shard.run(atomic(list(b"k", 1)));
    shard
}

fn scan(shard: &mut Shard, query: ScanQuery) -> ScanPage {
    shard.serving().leader.page(ScanQuery { shards: vec![ShardId(0)], ..query }, 0)
}

#[test]
fn string_operations_are_refused_and_change_nothing() {
    let mut shard = shard_with_list();
    let value = metadata(b"k", 1).value;
    let by_value = cas(b"k", Some(Expected::Value(value.clone())), None);
    for op in [append(b"k", b"x"), increment(b"k", 1, 0), by_value, atomic(vec![get(b"k"), delete(b"k")])] {
        assert_eq!(shard.run(op).code(), Code::WrongType);
    }
    let compared = txn(vec![compare(b"k", Condition::Value(value))], vec![delete(b"k")], Vec::new());
    assert_eq!(shard.run(OpKind::Txn(compared)).code(), Code::CompareFailed);
    for bad in
        [Put { value_type: 7, ..metadata(b"k", 1) }, Put { value: "short".into(), ..metadata(b"k", 1) }]
    {
        assert_eq!(shard.run(OpKind::Put(bad)).code(), Code::Invalid);
    }
    let read = atomic(vec![expire(b"k", 10), OpKind::Get(Get { key: "k".into(), any_type: true })]);
    let id = shard.cluster.fresh_id();
    for attempt in ["first", "retry"] {
        assert_eq!(shard.write(id, read.clone()).results[1].value_type(), ValueType::List, "{attempt}");
    }
    shard.cluster.now_ms += 10;
    assert_eq!(shard.run(append(b"k", b"x")).length, 1, "an expired collection has no type");
}

#[test]
fn pages_are_deleted_exactly_if_their_generation_is_dropped() {
    let renamed = |to: &[u8]| vec![delete(b"k"), OpKind::Put(metadata(to, 1))];
    let cases = [
        (vec![delete(b"k")], 0),
        (vec![put(b"k", &1_u128.to_be_bytes(), 0)], 0),
        (vec![OpKind::Put(metadata(b"k", 0))], 0),
        (vec![expire(b"k", 10)], 0),
        (vec![expire_at(b"k", 1)], 0),
        ([list(b"k", 2), vec![expire_at(b"k", 1)]].concat(), 0),
        (list(b"k", 2), PAGES),
        (vec![expire(b"k", 1000)], PAGES),
        (renamed(b"{k}2"), PAGES),
        (renamed(&database_key(3, &"k".into())), PAGES),
    ];
    for (ops, remaining) in cases {
        let mut shard = shard_with_list();
        assert_eq!(shard.run(atomic(ops.clone())).code(), Code::Ok);
        shard.cluster.now_ms += 10;
        shard.cluster.settle();
        assert_eq!(hidden_rows(&shard.serving().leader), remaining, "{ops:?}");
    }
}

#[test]
fn garbage_goes_in_bounded_steps_and_lets_other_keys_expire() {
    let mut shard = shard_with_list();
    shard.run(atomic(vec![delete(b"k"), put(b"other", b"", 1)]));
    assert_eq!(hidden_rows(&shard.serving().leader), PAGES + 1);
    let steps = [(); 3].map(|()| {
        shard.expire_after(1);
        hidden_rows(&shard.serving().leader)
    });
    assert_eq!(steps, [4, 3, 0], "the second step also removes the other key");
}

#[test]
fn transaction_across_groups_leaves_garbage_when_it_finishes() {
    let mut cluster = new_cluster(2, 2);
    cluster.write(GroupId(1), b"b", None, atomic(list(b"b", 1)));
    let id = cluster.fresh_id();
    let mut attempt =
        cluster.begin(txn(Vec::new(), [vec![delete(b"b")], list(b"a", 2)].concat(), Vec::new()), id);
    cluster.prepare(&mut attempt, 0).expect("the participant votes");
    assert_eq!(cluster.commit_attempt(&attempt).0.code(), Code::Ok);
    assert_eq!(hidden_rows(&cluster.groups[0].leader), PAGES);
    cluster.resolve_txns();
    cluster.settle();
    assert_eq!([0, 1].map(|index| hidden_rows(&cluster.groups[index].leader)), [0, PAGES]);
}

#[test]
fn scans_counts_and_watchers_see_neither_pages_nor_other_databases() {
    let mut shard = Shard::new(KvLimits::default());
    shard.renew(UNLIMITED);
    shard.serving().commit(start(UNLIMITED));
    let [first, second] = [1, 2].map(|database| database_key(database, &"k".into()));
    shard.run(atomic([list(b"k", 1), vec![put(&first, b"v", 500), put(&second, b"w", 0)]].concat()));
    let mut rows_from = |start: Bytes| -> Vec<_> {
        let rows = scan(&mut shard, ScanQuery { start, ..ScanQuery::default() }).rows;
        rows.into_iter().map(|row| (row.value_type(), row.key, row.value)).collect()
    };
    let listed = [(ValueType::List, to_bytes(b"k"), Bytes::new())];
    assert_eq!(rows_from(Bytes::new()), listed);
    assert_eq!(rows_from(database_prefix(1)), [(ValueType::String, first, to_bytes(b"v"))]);
    assert!(rows_from(to_bytes(RESERVED_START)).is_empty());
    assert_eq!(scan(&mut shard, ScanQuery::default()).databases, 0b111);
    let events = read_all(&shard.serving().leader, 0, 0, usize::MAX).unwrap();
    assert_eq!(events.into_iter().map(|it| (it.value_type(), it.key, it.value)).collect::<Vec<_>>(), listed);

    let query = ScanQuery { key_set_prefixes: vec![Bytes::new()], ..ScanQuery::default() };
    let before = scan(&mut shard, query.clone()).key_sets;
    let counts: Vec<_> = before[0].databases.iter().map(|count| (count.keys, count.expiring)).collect();
    assert_eq!((before[0].keys, counts), (3, vec![(1, 0), (1, 1), (1, 0)]));
    shard.run(atomic(vec![delete(&page_key(slot_of_key(b"k"), 1, 0)), OpKind::Put(metadata(b"k", 1))]));
    assert_eq!(scan(&mut shard, query).key_sets, before);
}

#[test]
fn restore_into_other_shards_keeps_live_pages_and_deletes_the_others() {
    let mut old = shard_with_list();
    old.run(atomic([list(b"a", 2), list(b"b", 3), vec![delete(b"a"), expire(b"b", 1)]].concat()));
    old.expire_after(1);
    let mut new = new_cluster(7, 1);
    restore(&old.cluster, &mut new);
    assert_eq!(keys(&new), keys(&old.cluster));
    new.groups[0].commit(PUBLISH);
    assert_eq!(new.groups[0].get(&"k".into(), 0).value_type(), ValueType::List);
    assert_eq!(new.groups[0].get(&"b".into(), 0).code(), Code::NoKey);
    new.now_ms = old.cluster.now_ms;
    new.settle();
    assert_eq!(hidden_rows(&new.groups[0].leader), PAGES);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn moves_and_increments_copy_every_page_and_every_deletion(
        steps in prop::collection::vec((0..8_u8, 0..2_u8), 1..30),
    ) {
        let mut shard = shard_with_list();
        shard.cluster.chunk_bytes = 300;
        shard.serving().commit(start(UNLIMITED));
        let mut backup = Backup::dump(&shard.serving().leader, ShardId(0));
        shard.start_move();
        for ((step, database), generation) in steps.into_iter().zip(2_u128..) {
            let key = database_key(database, &"k".into());
            match step {
                0 | 1 => drop(shard.run(atomic(list(&key, generation)))),
                2 => drop(shard.run(delete(&key))),
                3 => drop(shard.run(expire(&key, 2))),
                4 => shard.expire_after(1),
                _ => shard.step(),
            }
            if let Some(group) = shard.cluster.serving_group(0) {
                invariants::check_pages(&group.leader);
                prop_assert_eq!(backup.catch_up(&group.leader, 200), Ok(()));
            }
        }
        shard.cluster.settle();
        prop_assert_eq!(backup.catch_up(&shard.serving().leader, 200), Ok(()));
        let lists = keys(&shard.cluster).values().filter(|row| row.value_type.is_collection()).count();
        prop_assert_eq!(hidden_rows(&shard.serving().leader), lists * PAGES);
    }
}
