//! A page of a scan merges the shards that the group serves, names the others, and reads little more than it
//! returns.

use std::collections::BTreeSet;

use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::{
    Code, ListedShards, Query, QueryResult, ScanOutput, ScanPage, ScanQuery, ScanValidation, WriteId,
};
use flotilla_shardkv::{Options, ShardKv};
use flotilla_shardkv_testkit::cluster::{apply_entries, put, write_of};
use flotilla_types::{
    Bytes, ConfigNum, GroupId, MemEngine, PerformanceHints, ShardConfig, ShardId, StateMachine, shard_of_key,
};
use proptest::prelude::*;

use crate::read_amplification::CountingReader;

const NOW_MS: u64 = 1_000_000;

/// Group 1 of a cluster.
struct Group {
    kv: ShardKv,
    engine: MemEngine,
    shards: u32,
    writes: u64,
}

impl Group {
    /// `owners` is the first config.
    fn new(owners: Vec<u64>) -> Self {
        let engine = MemEngine::default();
        let shards = owners.len() as u32;
        let kv = ShardKv::open(&Options::new(GroupId(1), ConfigNum(1), shards), &engine.view());
        let mut group = Self { kv: kv.expect("an empty engine opens"), engine, shards, writes: 0 };
        group.apply(Kind::Reconfigure(ShardConfig { num: 1, shards: owners, cluster_version: 1 }));
        group
    }

    fn apply(&mut self, kind: Kind) -> Code {
        apply_entries(&mut self.kv, &self.engine, vec![vec![kind]])[0].code()
    }

    /// Returns whether the group serves the key.
    fn put(&mut self, key: &[u8], value: &[u8], ttl_ms: u64) -> bool {
        self.writes += 1;
        let id = WriteId { client: 1, lane: 0, seq: self.writes, issued_at_ms: NOW_MS };
        let shard = shard_of_key(key, self.shards).get();
        self.apply(Kind::Write(write_of(shard, id, put(key, value, ttl_ms), NOW_MS))) == Code::Ok
    }

    fn all_shards(&self) -> ScanQuery {
        ScanQuery { shards: (0..self.shards).map(ShardId).collect(), ..ScanQuery::default() }
    }

    /// Returns the result, and the numbers of seeks and of rows read.
    fn scan(&self, scan: ScanQuery, now_ms: u64) -> (QueryResult, usize, usize) {
        let reader = CountingReader::new(&self.engine);
        let result = self.kv.query(&reader, Query::Scan { scan, now_ms }).expect("MemEngine is infallible");
        (result, reader.seeks.get(), reader.rows.get())
    }

    fn page(&self, scan: ScanQuery, now_ms: u64) -> ScanPage {
        match self.scan(scan, now_ms).0 {
            QueryResult::Page(page) => page,
            other => panic!("expected a page: {other:?}"),
        }
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0, 1, b'a', b'{', b'}', 0xff]), 0..5)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn pages_hold_exactly_the_keys_of_the_served_shards_in_order(
        others in prop::collection::vec(1u64..3, 0..8),
        keys in prop::collection::vec(key(), 0..120),
        (start, end, rows_max, keys_only) in (key(), key(), 1usize..30, any::<bool>()),
    ) {
        let mut group = Group::new([vec![1], others.clone()].concat());
        let foreign: Vec<ShardId> = (1..).zip(others).filter(|it| it.1 == 2).map(|it| ShardId(it.0)).collect();
        let stored: BTreeSet<Vec<u8>> = keys.into_iter().filter(|key| group.put(key, key, 0)).collect();
        let in_range = stored.into_iter().filter(|key| *key >= start && (end.is_empty() || *key < end));
        let mut expected: Vec<Bytes> = in_range.map(Bytes::from).collect();
        let mut next = Some(Bytes::from(start));
        while let Some(start) = next {
            let scan = ScanQuery { start, end: end.clone().into(), rows_max, keys_only, ..group.all_shards() };
            let page = group.page(scan, NOW_MS);
            let keys: Vec<Bytes> = page.rows.iter().map(|row| row.key.clone()).collect();
            prop_assert_eq!(keys, expected.drain(..rows_max.min(expected.len())).collect::<Vec<_>>());
            let values_match = page.rows.iter().all(|row| match keys_only {
                true => row.value.is_empty(),
                false => row.value == row.key,
            });
            prop_assert!(values_match);
            prop_assert_eq!((page.next.as_ref(), &page.omitted_shards), (expected.first(), &foreign));
            next = page.next;
        }
    }

    #[test]
    fn pages_by_shard_hold_exactly_the_keys_before_the_first_shard_of_another_group(
        others in prop::collection::vec(prop::sample::select(vec![1u64, 1, 1, 2]), 0..8),
        keys in prop::collection::vec(key(), 0..60),
        (start, end, rows_max) in (key(), key(), 1usize..30),
    ) {
        let mut group = Group::new([vec![1], others.clone()].concat());
        let served = 1 + others.iter().take_while(|gid| **gid == 1).count() as u32;
        let stored: BTreeSet<Vec<u8>> = keys.into_iter().filter(|key| group.put(key, key, 0)).collect();
        let in_range = stored.into_iter().filter(|key| *key >= start && (end.is_empty() || *key < end));
        let mut expected: Vec<_> = in_range.map(|key| (shard_of_key(&key, group.shards).get(), Bytes::from(key))).collect();
        expected.retain(|(shard, _)| *shard < served);
        expected.sort();
        let range = ScanQuery { start: start.into(), end: end.into(), rows_max, ..ScanQuery::default() };
        let mut next = (0, Bytes::new());
        while next.0 < served {
            let shards = (next.0..group.shards).map(ShardId).collect();
            let page = group.page(ScanQuery { shards, by_shard_from: Some(next.1), ..range.clone() }, NOW_MS);
            let keys: Vec<Bytes> = page.rows.iter().map(|row| row.key.clone()).collect();
            prop_assert_eq!(keys, expected.drain(..rows_max.min(expected.len())).map(|it| it.1).collect::<Vec<_>>());
            next = (page.next_shard.map_or(group.shards, ShardId::get), page.next.unwrap_or_default());
        }
        prop_assert_eq!((next.0, expected.len()), (served, 0));
    }
}

#[test]
fn short_page_costs_about_one_seek_and_a_few_rows_per_shard() {
    let mut group = Group::new(vec![1; 32]);
    for number in 0..2000 {
        assert!(group.put(format!("key{number:05}").as_bytes(), b"value", 0));
        assert!(number >= 500 || group.put(format!("{{tag}}{number:05}").as_bytes(), b"value", 0));
    }
    for (start, rows_max) in [("key00100", 10), ("key00700", 62), ("key", 500), ("{tag}", 400)] {
        let (result, seeks, rows) =
            group.scan(ScanQuery { start: start.into(), rows_max, ..group.all_shards() }, 0);
        assert!(matches!(result, QueryResult::Page(page) if page.rows.len() == rows_max));
        assert!(seeks <= 48 && rows <= 2 * rows_max + 2 * 32, "{rows_max}: {seeks} seeks, {rows} rows");
    }
}

#[test]
fn empty_shards_cost_no_seek_and_no_place_in_a_summary() {
    let mut group = Group::new(vec![1; 2048]);
    assert!(group.put(b"a", b"", 0) && group.put(b"b", b"", 0) && group.put(b"c", b"", 60_000));
    let listed = |listed: ListedShards, end: &'static str, rows_max| {
        let validation = Some(ScanValidation { listed: listed.into(), ..Default::default() });
        let scan = ScanQuery { end: end.into(), rows_max, validation, ..group.all_shards() };
        let (QueryResult::Page(page), 3, _) = group.scan(scan, NOW_MS) else { panic!("no page of 3 seeks") };
        page.summary.expect("a summary").shards.len()
    };
    assert_eq!([listed(ListedShards::All, "c", 10), listed(ListedShards::Written, "c", 10)], [2048, 3]);
    // A whole range, a page that its limit cuts short, and a whole range with a TTL.
    let needed = [("c", 10), ("", 1), ("", 10)].map(|(end, rows)| listed(ListedShards::IfNeeded, end, rows));
    assert_eq!(needed, [0, 0, 3]);
}

#[test]
fn page_of_large_values_omits_shards_instead_of_reading_them_all() {
    let mut group = Group::new(vec![1; 8]);
    let value = vec![7; 1 << 20];
    let shard = |key: &String| shard_of_key(key.as_bytes(), 8).get();
    for wanted in 0..8 {
        let key =
            (0..).map(|number: u32| number.to_string()).find(|key| shard(key) == wanted).expect("a key");
        assert!(group.put(key.as_bytes(), &value, 0));
    }
    let (QueryResult::Page(page), _, rows) = group.scan(group.all_shards(), 0) else { panic!("not a page") };
    assert_eq!((page.rows.len(), page.next.is_some(), rows), (1, true, 2));
    assert_eq!(page.omitted_shards, (2..8).map(ShardId).collect::<Vec<_>>());
}

#[test]
fn scan_is_refused_for_its_first_shard_and_for_a_malformed_list() {
    let group = Group::new(vec![1, 2, 1]);
    let code = |shards: &[u32]| {
        let scan =
            ScanQuery { shards: shards.iter().copied().map(ShardId).collect(), ..ScanQuery::default() };
        match group.scan(scan, 0).0 {
            QueryResult::Reply(refusal) => refusal.code(),
            _ => Code::Ok,
        }
    };
    assert_eq!([code(&[0, 1]), code(&[1, 2])], [Code::Ok, Code::WrongGroup]);
    assert_eq!([code(&[]), code(&[2, 0]), code(&[0, 0]), code(&[0, 3])], [Code::Invalid; 4]);
}

#[test]
fn rows_of_a_shard_that_is_moving_out_keep_its_old_config() {
    let mut group = Group::new(vec![1, 1]);
    assert!((0..20).all(|number| group.put(number.to_string().as_bytes(), b"", 0)));
    group.apply(Kind::Reconfigure(ShardConfig { num: 2, shards: vec![1, 2], cluster_version: 1 }));
    let rows = group.page(group.all_shards(), 0).rows;
    let configs: BTreeSet<(u32, u64)> =
        rows.iter().map(|row| (shard_of_key(&row.key, 2).get(), row.config)).collect();
    assert_eq!((rows.len(), configs), (20, BTreeSet::from([(0, 2), (1, 1)])));
}

#[test]
fn one_round_of_ticks_covers_every_shard_whose_expiry_the_page_observes() {
    let mut group = Group::new(vec![1; 8]);
    assert!(
        (0..100).all(|number| group.put(format!("a{number}").as_bytes(), b"", 10)) && group.put(b"b", b"", 0)
    );
    let scan = ScanQuery { rows_max: 1, ..group.all_shards() };
    let now_ms = NOW_MS + 10;
    assert_eq!(group.page(scan.clone(), NOW_MS).rows[0].key, "a0");
    assert_eq!(group.scan(scan.clone(), now_ms).0, QueryResult::NeedsTick(scan.shards.clone()));
    for shard in 0..8 {
        group.apply(Kind::Tick(Tick { shard, now_ms }));
    }
    assert_eq!(group.page(scan, now_ms).rows[0].key, "b");
}

#[test]
fn scan_is_short_only_with_few_rows_short_bounds_and_no_key_sets() {
    let is_short = |scan| ShardKv::is_short_scan(&Query::Scan { scan, now_ms: NOW_MS });
    let short = || ScanQuery { shards: vec![ShardId(0)], rows_max: 100, ..ScanQuery::default() };
    assert!(is_short(short()));
    assert!(!is_short(ScanQuery { rows_max: 1000, ..short() }));
    let validation = Some(ScanValidation { output: ScanOutput::Count.into(), ..Default::default() });
    assert!(is_short(ScanQuery { rows_max: 1000, validation, ..short() }));
    assert!(!is_short(ScanQuery { end: vec![7_u8; 10_000].into(), ..short() }));
    assert!(!is_short(ScanQuery { key_set_prefixes: vec![Bytes::new()], ..short() }));
}

#[test]
fn count_of_most_keys_reads_little_more_than_the_others() {
    let mut group = Group::new(vec![1; 8]);
    for number in 0..400 {
        assert!(group.put(format!("key{number:03}").as_bytes(), b"", 0));
        assert!(
            number >= 10
                || group.put(&[b'a', number as u8], b"", 0) && group.put(&[b'z', number as u8], b"", 0)
        );
    }
    let count = |group: &Group, end: &'static str| {
        let validation = Some(ScanValidation { output: ScanOutput::Count.into(), ..Default::default() });
        let scan = ScanQuery { start: "key".into(), end: end.into(), validation, ..group.all_shards() };
        let (QueryResult::Page(page), _, rows) = group.scan(scan, NOW_MS) else { panic!("not a page") };
        (page.summary.expect("a summary").count, rows)
    };
    assert!(matches!(count(&group, "kez"), (400, ..100)));
    assert_eq!(count(&group, "key030"), (30, 30));
    // One shard is unlike the others.
    assert!((0..200).all(|number| group.put(format!("{{a}}{number}").as_bytes(), b"", 0)));
    assert_eq!([count(&group, "kez").0, count(&group, "key220").0, count(&group, "").0], [400, 220, 610]);
}

#[test]
fn count_gives_up_within_a_shard_after_128_mib() {
    let mut group = Group::new(vec![1]);
    let value = vec![7; 4 * 1024 * 1024];
    for number in 0..33 {
        assert!(group.put(format!("key{number:02}").as_bytes(), &value, 0));
    }
    let count_from = |start: &'static str| {
        let validation = Some(ScanValidation { output: ScanOutput::Count.into(), ..Default::default() });
        let page = group.page(ScanQuery { start: start.into(), validation, ..group.all_shards() }, NOW_MS);
        let summary = page.summary.expect("a count has a summary");
        (summary.count, summary.is_too_large)
    };
    assert_eq!(count_from("key01"), (32, false));
    assert_eq!(count_from("key00"), (0, true));
    // The statistics answer for a whole database.
    assert_eq!(count_from(""), (33, false));
}
