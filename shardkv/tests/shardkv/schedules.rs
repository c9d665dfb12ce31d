//! Model-based tests with random schedules on three groups and two shards.
//!
//! Clients retry at any group, messages are lost, delayed and duplicated, replicas lag and restart, and
//! configs change at any time. Every reply must match the reference model. That shows that writes are applied
//! exactly once, that none is lost, and that versions only grow, across any number of moves.
//!
//! Concurrency is not covered, because commands are atomic here. Session expiry is covered by the golden
//! stories.

use std::cell::Cell;

use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv_testkit::cluster;
use flotilla_shardkv_testkit::run::ScheduleRunner;
use flotilla_shardkv_testkit::steps::{
    GROUPS, KEYS, SHARDS, Step, TxnStep, key_of, same_shard_txn, shard_of, txn_of,
};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

fn key() -> impl Strategy<Value = usize> {
    0..KEYS.len()
}

/// Times that have passed, that pass during a schedule, or that are far away.
fn expiry_ms() -> impl Strategy<Value = u64> {
    prop_oneof![4 => cluster::START_MS - 40..cluster::START_MS + 100, 1 => Just(u64::MAX)]
}

fn single_op() -> impl Strategy<Value = OpKind> {
    let value = prop::collection::vec(any::<u8>(), 0..4);
    prop_oneof![
        4 => (key(), value.clone()).prop_map(|(key, value)| cluster::append(KEYS[key], &value)),
        3 => (key(), value.clone(), prop_oneof![3 => Just(0), 1 => 1u64..50])
            .prop_map(|(key, value, ttl)| cluster::put(KEYS[key], &value, ttl)),
        2 => key().prop_map(|key| cluster::delete(KEYS[key])),
        2 => (key(), prop::option::of(value.clone()))
            .prop_map(|(key, new)| cluster::cas(KEYS[key], None, new.as_deref())),
        1 => (key(), 0u64..20)
            .prop_map(|(key, version)| cluster::cas(KEYS[key], Some(Expected::Version(version)), Some(b"v"))),
        1 => (key(), value).prop_map(|(key, old)| {
            cluster::cas(KEYS[key], Some(Expected::Value(cluster::to_bytes(&old))), None)
        }),
        1 => key().prop_map(|key| cluster::get(KEYS[key])),
        1 => (key(), any::<bool>())
            .prop_map(|(key, exists)| cluster::cas(KEYS[key], Some(Expected::Exists(exists)), Some(b"7"))),
        3 => (key(), prop_oneof![4 => -3i64..4, 1 => Just(i64::MAX)], prop_oneof![Just(0), 1u64..50])
            .prop_map(|(key, delta, ttl)| cluster::increment(KEYS[key], delta, ttl)),
        2 => (key(), prop_oneof![Just(0), 1u64..50]).prop_map(|(key, ttl)| cluster::expire(KEYS[key], ttl)),
        1 => (key(), expiry_ms()).prop_map(|(key, at_ms)| cluster::put_until(KEYS[key], b"5", at_ms)),
        1 => (key(), expiry_ms()).prop_map(|(key, at_ms)| cluster::expire_at(KEYS[key], at_ms)),
    ]
}

pub fn op() -> impl Strategy<Value = OpKind> {
    prop_oneof![
        5 => single_op(),
        1 => (key(), 1u64..100, prop_oneof![3 => Just(0), 1 => 1u64..6])
            .prop_map(|(key, ttl, version)| cluster::keep_alive(KEYS[key], ttl, version)),
        1 => prop::collection::vec(single_op(), 1..4).prop_map(same_shard_txn),
    ]
}

fn repeatable_op() -> impl Strategy<Value = OpKind> {
    key().prop_map(|key| match key % 2 {
        0 => cluster::append(KEYS[key], b"1"),
        _ => cluster::increment(KEYS[key], 1, 0),
    })
}

fn step() -> impl Strategy<Value = Step> {
    let gid = 1..=GROUPS;
    // Group 0 stands for the group that serves the shard.
    let at = prop_oneof![4 => Just(0), 1 => 1..=GROUPS].boxed();
    prop_oneof![
        12 => (0u64..3, at.clone(), op()).prop_map(|(client, gid, op)| Step::Write { client, gid, op }),
        // Few operations and idempotency keys, so that many are repeats.
        6 => (0u64..3, at.clone(), prop_oneof![1 => op(), 4 => repeatable_op()], 0u8..2)
            .prop_map(|(client, gid, op, key)| Step::KeyedWrite { client, gid, op, key }),
        10 => (0u64..3, at, 0u64..3).prop_map(|(client, gid, age)| Step::Retry { client, gid, age }),
        2 => (gid.clone(), key()).prop_map(|(gid, key)| Step::Read { gid, key }),
        1 => (0u64..40).prop_map(|ms| Step::AdvanceTime { ms }),
        3 => prop::collection::vec(1..=GROUPS, SHARDS as usize).prop_map(|owners| Step::Config { owners }),
        8 => (0..=GROUPS).prop_map(|gid| Step::Reconfigure { gid }),
        2 => (gid.clone(), 0..SHARDS, any::<bool>())
            .prop_map(|(gid, shard, lagging)| Step::Pull { gid, shard, lagging }),
        6 => any::<usize>().prop_map(|message| Step::Deliver { message }),
        2 => (gid.clone(), 0..SHARDS).prop_map(|(gid, shard)| Step::Seal { gid, shard }),
        2 => (gid.clone(), any::<bool>()).prop_map(|(gid, acknowledged)| Step::Delete { gid, acknowledged }),
        2 => any::<usize>().prop_map(|index| Step::LateDelete { index }),
        2 => any::<usize>().prop_map(|index| Step::LateSeal { index }),
        2 => any::<usize>().prop_map(|index| Step::LateAcknowledge { index }),
        2 => any::<usize>().prop_map(|index| Step::LateAbandon { index }),
        1 => gid.clone().prop_map(|gid| Step::Restart { gid }),
        2 => gid.clone().prop_map(|gid| Step::Lag { gid }),
        1 => gid.clone().prop_map(|gid| Step::CollectGarbage { gid }),
        2 => (gid.clone(), 0u64..3).prop_map(|(gid, age)| Step::Freeze { gid, age }),
        4 => (gid.clone(), 1u64..3).prop_map(|(gid, age)| Step::Thaw { gid, age }),
        1 => (gid, 0..SHARDS).prop_map(|(gid, shard)| Step::Expire { gid, shard }),
        24 => any::<usize>().prop_map(|index| Step::Progress { index }),
    ]
}

fn txn_step() -> impl Strategy<Value = Step> {
    let txn = prop::option::weighted(0.85, prop::collection::vec(single_op(), 2..6).prop_map(txn_of));
    let age = prop_oneof![3 => Just(0), 2 => 0usize..4];
    let message =
        prop_oneof![8 => Just(TxnStep::Next), 1 => Just(TxnStep::Prepare), 1 => Just(TxnStep::Finish)];
    prop_oneof![
        4 => (0u64..3, txn).prop_map(|(client, txn)| Step::Begin { client, txn }),
        16 => (age, message).prop_map(|(age, step)| Step::Coordinate { age, step }),
        3 => Just(Step::Coordinate { age: 0, step: TxnStep::Write }),
        1 => Just(Step::Inquire),
        1 => (0u64..40).prop_map(|ms| Step::AdvanceTime { ms }),
        1 => (1..=GROUPS).prop_map(|gid| Step::Expire { gid, shard: 0 }),
    ]
}

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, max_shrink_iters: 3000, failure_persistence: None, ..ProptestConfig::default() }
}

#[test]
fn moving_shards_match_reference_model() {
    let steps = prop::collection::vec(step(), 1..350);
    let chunk_bytes = prop_oneof![Just(1usize), Just(80), Just(1 << 20)];
    let seal_threshold_bytes = prop_oneof![Just(0u64), Just(100), Just(1 << 16)];
    let completed = Cell::new(0);
    let rolled_back = Cell::new(0);
    let frozen = Cell::new(0);
    let sideloaded = Cell::new(0);
    let repeats = Cell::new(0);
    let result = TestRunner::new(config(64)).run(
        &(steps, chunk_bytes, seal_threshold_bytes),
        |(steps, chunk, seal)| {
            let mut run = ScheduleRunner::new(chunk, seal);
            run.step(Step::Reconfigure { gid: 0 });
            steps.into_iter().for_each(|step| run.step(step));
            completed.set(completed.get() + run.completed_moves);
            rolled_back.set(rolled_back.get() + run.rolled_back_moves);
            frozen.set(frozen.get() + run.freezes_started);
            sideloaded.set(sideloaded.get() + run.sideloaded_count());
            repeats.set(repeats.get() + run.repeat_count());
            run.heal();
            Ok(())
        },
    );
    if let Err(failure) = result {
        panic!("{failure}");
    }
    assert!(
        completed.get() >= 64,
        "only {} moves completed: the schedules cover too little",
        completed.get()
    );
    assert!(rolled_back.get() >= 16, "only {} moves were rolled back", rolled_back.get());
    assert!(sideloaded.get() >= 16, "only {} chunks were sideloaded", sideloaded.get());
    assert!(repeats.get() >= 32, "only {} writes repeated an idempotency key", repeats.get());
    assert!(frozen.get() >= 32, "only {} freezes started", frozen.get());
}

#[test]
fn transactions_across_moving_shards_match_reference_model() {
    let steps = prop::collection::vec(prop_oneof![step().boxed(), txn_step().boxed()], 100..400);
    let totals = Cell::new([0; 3]);
    let result = TestRunner::new(config(48)).run(&(steps, 1usize..400), |(steps, chunk_bytes)| {
        let mut run = ScheduleRunner::new(chunk_bytes, 100);
        run.step(Step::Reconfigure { gid: 0 });
        steps.into_iter().for_each(|step| run.step(step));
        let [committed, conflicts, moved] = totals.get();
        totals.set([
            committed + run.committed_txns(),
            conflicts + run.conflict_count(),
            moved + run.moved_txns,
        ]);
        run.heal();
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
    let totals = totals.get();
    assert!(
        totals.iter().all(|total| *total >= 12),
        "too few commits, conflicts or moves of either: {totals:?}"
    );
}

proptest! {
    #![proptest_config(config(64))]

    // A differential test of the operations alone, without moves.
    #[test]
    fn stationary_shards_match_reference_model(
        writes in prop::collection::vec((0u64..3, op(), 0u64..10), 1..200),
    ) {
        let mut run = ScheduleRunner::new(1 << 20, 0);
        run.step(Step::Reconfigure { gid: 0 });
        for (client, op, ms) in writes {
            let gid = u64::from(shard_of(&op).get()) + 1;
            run.step(Step::AdvanceTime { ms });
            run.step(Step::Write { client, gid, op: op.clone() });
            run.step(Step::Retry { client, gid, age: 0 });
            run.read(gid, &key_of(&op));
        }
        run.heal();
    }
}
