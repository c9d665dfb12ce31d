//! Increments on top of a restored dump. After every command, the testkit checks the counts and indexes, and
//! that a restarted replica has the same state.

use flotilla_shardkv::Action;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::feed::Archive;
use flotilla_shardkv::api::restore::{
    AbandonRestore, FollowRestore, FollowStep, PublishRestore, RestoreRows, StagedBatch, base_id,
};
use flotilla_shardkv::api::{Code, IdempotencyKey, Reply, Row, WriteId};
use flotilla_shardkv::export::{overlapping_shards, shard_of_row};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv_testkit::cluster::{TestCluster, append, atomic, delete, expire, invariants, put};
use flotilla_types::{ConfigNum, GroupId, PerformanceHints, StateMachine, shard_of_key};

use crate::collections::{PAGES, hidden_rows, list};
use crate::restore::{PUBLISH, RESTORE_ID, keys, new_cluster, restore};

const GID: GroupId = GroupId(1);

/// A source and its standby, with one group each.
pub struct Pair {
    pub source: TestCluster,
    pub standby: TestCluster,
    /// The source's counters at the previous increment.
    pub counters: Vec<u64>,
}

impl Pair {
    /// Loads a base with the keys 0 to 7, which the first increment overlaps.
    fn new(source_shards: u32, standby_shards: u32) -> Self {
        let mut source = new_cluster(source_shards, 1);
        source.groups[0].commit(Kind::Archive(Archive { backlog_bytes_max: u64::MAX, ..Archive::default() }));
        for key in 0..8 {
            source.write(GID, &[key], None, put(&[key], b"base", u64::from(key % 2) * 60_000));
        }
        let mut standby = new_cluster(standby_shards, 1);
        restore(&source, &mut standby);
        Self { source, standby, counters: vec![0; source_shards as usize] }
    }

    fn increment(&mut self) -> Vec<RestoreRows> {
        let replica = &self.source.groups[0].leader;
        let view = replica.engine.view();
        let shards = self.standby.shards;
        let mut parts = Vec::new();
        for (info, after) in replica.kv.exportable_shards().into_iter().zip(&mut self.counters) {
            let changed = replica.kv.changed_rows(&view, info.shard, *after, info.counter, usize::MAX);
            let rows = changed.expect("MemEngine is infallible").expect("the shard is archived").rows;
            *after = info.counter;
            for shard in overlapping_shards(info.shard, self.source.shards, shards) {
                let belongs = |row: &&Row| shard_of_row(row, shards).is_none_or(|own| own == shard);
                parts.push(RestoreRows {
                    shard: shard.get(),
                    rows: rows.iter().filter(belongs).cloned().collect(),
                    counter: info.counter,
                    time_ms: info.time_ms,
                    floor_ms: info.floor_ms,
                    clock: Some(info.clock.clone()),
                    ..RestoreRows::default()
                });
            }
        }
        parts
    }

    fn commit(&mut self, kind: Kind) -> Reply {
        self.standby.groups[0].commit(kind)
    }

    fn step(&mut self, reload_config: u64, step: FollowStep) -> Reply {
        self.commit(Kind::FollowRestore(FollowRestore {
            restore: RESTORE_ID,
            reload_config,
            step: Some(step),
        }))
    }

    fn stage(&mut self, round: u64, batch: u64, parts: &[RestoreRows]) -> Code {
        self.step(0, FollowStep::Stage(StagedBatch { round, batch, parts: parts.to_vec() })).code()
    }

    /// Stages every batch of the next increment twice, and applies it.
    pub fn catch_up(&mut self, round: u64) {
        for (parts, batch) in self.increment().chunks(2).zip(0..) {
            assert_eq!([self.stage(round, batch, parts), self.stage(round, batch, parts)], [Code::Ok; 2]);
        }
        while self.step(0, FollowStep::Apply(round)).version > 0 {}
    }

    fn count_rows(&self, is_counted: fn(&RowKey) -> bool) -> usize {
        let rows = invariants::rows(&self.standby.groups[0].leader, b"", b"");
        rows.iter().filter_map(|(key, _)| RowKey::decode(key)).filter(is_counted).count()
    }
}

fn idempotency_key() -> Option<IdempotencyKey> {
    Some(IdempotencyKey { key: "once".into(), user: String::new() })
}

#[test]
fn keys_versions_and_replies_arrive_in_any_number_of_shards() {
    for (source_shards, standby_shards) in [(2, 2), (2, 3), (3, 2), (4, 1), (2, 8)] {
        let mut pair = Pair::new(source_shards, standby_shards);
        let first = pair.source.fresh_id();
        let second = WriteId { seq: 2, ..first };
        pair.source.write(GID, b"log", Some(first), append(b"log", b"a"));
        pair.catch_up(1);
        assert!(!pair.standby.groups[0].leader.kv.is_bulk_loading());
        let reply = pair.source.write(GID, b"log", Some(second), append(b"log", b"b"));
        pair.source.next_idempotency_key = idempotency_key();
        pair.source.write(GID, b"log", None, append(b"log", b"c"));
        for key in 0..4 {
            pair.source.write(GID, &[key], None, delete(&[key]));
            pair.source.write(GID, &[key + 4], None, put(&[key + 4], b"new", u64::from(key / 2) * 5000));
        }
        pair.catch_up(2);
        assert!(
            pair.standby.write(GID, b"log", Some(second), append(b"log", b"b")).message.contains("standby")
        );
        pair.commit(PUBLISH);

        pair.standby.next_client = pair.source.next_client;
        assert_eq!(
            pair.standby.write(GID, b"log", Some(second), append(b"log", b"b")).version,
            reply.version
        );
        pair.standby.next_idempotency_key = idempotency_key();
        assert_eq!(pair.standby.write(GID, b"log", None, append(b"log", b"c")).code(), Code::Ok);
        assert_eq!(keys(&pair.standby), keys(&pair.source));
        let issued = pair.counters[shard_of_key(&[0], source_shards).get() as usize];
        assert!(pair.standby.write(GID, &[0], None, put(&[0], b"again", 0)).version > issued);
    }
}

#[test]
fn key_that_became_due_in_a_short_cutover_can_be_renewed_and_an_expired_one_cannot() {
    for (outage_ms, expected) in [(3000, Code::Ok), (100_000, Code::NoKey)] {
        let mut pair = Pair::new(1, 2);
        pair.source.write(GID, b"gone", None, put(b"gone", b"v", 100));
        pair.source.now_ms += 100;
        for key in [b"kept", b"late"] {
            pair.source.write(GID, key, None, put(key, b"v", 1000));
        }
        pair.catch_up(1);
        let now_ms = pair.source.now_ms + outage_ms;
        pair.commit(Kind::PublishRestore(PublishRestore {
            restore: RESTORE_ID,
            now_ms,
            grace_from_ms: now_ms,
            is_cutover: false,
        }));
        pair.standby.next_client = pair.source.next_client;
        for (key, delay_ms, code) in
            [(b"gone", 0, Code::NoKey), (b"kept", 4000, expected), (b"late", 5000, Code::NoKey)]
        {
            pair.standby.now_ms = now_ms + delay_ms;
            assert_eq!(pair.standby.write(GID, key, None, expire(key, 9000)).code(), code);
        }
    }
}

#[test]
fn uncommitted_round_changes_nothing_and_is_discarded() {
    let abandon = Kind::AbandonRestore(AbandonRestore { restore: RESTORE_ID, fresh_config: 2 });
    for (end, keys_left) in [(PUBLISH, 8), (abandon, 0)] {
        let mut pair = Pair::new(1, 2);
        pair.catch_up(1);
        pair.source.write(GID, &[0], None, delete(&[0]));
        let parts = pair.increment();
        assert_eq!(pair.stage(2, 1, &parts), Code::NotReady);
        assert_eq!([pair.stage(2, 0, &parts), pair.stage(2, 1, &parts)], [Code::Ok; 2]);
        assert_eq!(pair.step(0, FollowStep::Apply(1)).code(), Code::Ok, "a delayed copy is ignored");
        assert_eq!(pair.stage(3, 0, &parts), Code::Ok);
        assert_eq!(pair.stage(2, 1, &parts), Code::OutDated);
        assert_eq!(pair.step(0, FollowStep::Apply(4)).code(), Code::Invalid);
        for shard in [0, 2] {
            let rows =
                parts.iter().flat_map(|part| part.rows.clone()).chain([Row { kind: 9, ..Row::default() }]);
            let invalid = RestoreRows { shard, rows: rows.collect(), ..RestoreRows::default() };
            assert_eq!(pair.stage(3, 1, &[invalid]), Code::Invalid);
        }
        pair.commit(end);
        assert_eq!(pair.step(0, FollowStep::Apply(3)).code(), Code::OutDated);
        assert_eq!(keys(&pair.standby).len(), keys_left);
        assert_eq!(pair.count_rows(|key| matches!(key, RowKey::StagedBatch { .. })), 0);
    }
}

#[test]
fn expired_replies_are_evicted_and_their_retries_refused() {
    let mut pair = Pair::new(1, 1);
    let old = pair.source.fresh_id();
    let reused = pair.source.fresh_id();
    pair.source.next_idempotency_key = idempotency_key();
    pair.source.write(GID, b"log", Some(old), append(b"log", b"a"));
    pair.source.write(GID, b"log", Some(WriteId { seq: 9, ..reused }), append(b"log", b"b"));
    pair.catch_up(1);
    pair.source.now_ms += 2 * 3_600_000;
    let reused = WriteId { issued_at_ms: pair.source.now_ms, ..reused };
    let reply = pair.source.write(GID, b"log", Some(reused), append(b"log", b"c"));
    pair.catch_up(2);
    assert_eq!(pair.count_rows(|key| matches!(key, RowKey::Session { .. } | RowKey::Idempotency { .. })), 1);
    pair.commit(PUBLISH);
    assert_eq!(pair.standby.write(GID, b"log", Some(old), append(b"log", b"a")).code(), Code::SessionExpired);
    assert_eq!(pair.standby.write(GID, b"log", Some(reused), append(b"log", b"c")).version, reply.version);
    assert_eq!(keys(&pair.standby), keys(&pair.source), "the keys with a TTL stay expired");
}

#[test]
fn reload_empties_the_group_once_without_serving_and_fences_the_old_base() {
    let mut pair = Pair::new(1, 1);
    let base = pair.increment().remove(0);
    pair.catch_up(1);
    for unusable in [1, u64::MAX] {
        assert_eq!(pair.step(unusable, FollowStep::Reload(())).code(), Code::Invalid);
    }
    assert_eq!(pair.step(2, FollowStep::Reload(())).code(), Code::Ok);
    assert!(keys(&pair.standby).is_empty());
    let refusal = pair.standby.write(GID, b"a", None, put(b"a", b"1", 0));
    assert!(refusal.code() == Code::NotReady && refusal.message.contains("standby"), "{refusal:?}");
    assert!(pair.standby.groups[0].leader.kv.actions().contains(&Action::Report { settled: ConfigNum(2) }));
    assert_eq!(pair.stage(2, 0, &[]), Code::OutDated);
    for (restore, code) in [(RESTORE_ID, Code::OutDated), (base_id(RESTORE_ID, 2), Code::Ok)] {
        assert_eq!(pair.commit(Kind::RestoreRows(RestoreRows { restore, ..base.clone() })).code(), code);
    }
    assert_eq!(pair.step(2, FollowStep::Reload(())).code(), Code::Ok);
    assert_eq!(pair.commit(PUBLISH).code(), Code::Ok);
    assert_eq!(keys(&pair.standby), keys(&pair.source));
}

#[test]
fn reload_forgets_a_clock_jump_of_the_source() {
    let mut pair = Pair::new(1, 1);
    let base = pair.increment().remove(0);
    pair.source.now_ms += 24 * 3_600_000;
    pair.source.write(GID, b"a", None, put(b"a", b"1", 0));
    pair.catch_up(1);
    assert_eq!(pair.step(2, FollowStep::Reload(())).code(), Code::Ok);
    pair.commit(Kind::RestoreRows(RestoreRows { restore: base_id(RESTORE_ID, 2), ..base }));
    pair.commit(PUBLISH);
    pair.standby.next_client = pair.source.next_client;
    assert_eq!(pair.standby.write(GID, b"a", None, put(b"a", b"2", 0)).code(), Code::Ok);
}

#[test]
fn standby_follows_the_deletion_of_pages_and_finishes_it_after_its_promotion() {
    let mut pair = Pair::new(2, 5);
    for (key, generation) in [b"a", b"b", b"c"].into_iter().zip(1..) {
        pair.source.write(GID, key, None, atomic(list(key, generation)));
    }
    pair.catch_up(1);
    pair.source.write(GID, b"a", None, delete(b"a"));
    pair.source.settle();
    pair.source.write(GID, b"b", None, delete(b"b"));
    pair.catch_up(2);
    assert_eq!(keys(&pair.standby), keys(&pair.source));
    assert_eq!(hidden_rows(&pair.standby.groups[0].leader), 2 * PAGES + 1);
    pair.commit(PUBLISH);
    pair.standby.settle();
    assert_eq!(hidden_rows(&pair.standby.groups[0].leader), PAGES);
}
