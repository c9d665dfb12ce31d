//! The limits on one transaction, and on those that are open at a time.

use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{AttemptId, Condition, Evaluation, IntentId, PrepareVote, Verdict};
use flotilla_shardkv::api::{Code, Command, Compare, Reply, Txn};
use flotilla_shardkv::{KvLimits, build_commit, validate_txn};
use flotilla_shardkv_testkit::cluster::txn::{compare, finish_command, txn};
use flotilla_shardkv_testkit::cluster::{append, cas, get, put};
use flotilla_types::limits::{TXN_BYTES_MAX, TXN_OPS_MAX};
use flotilla_types::{StateMachine, Wire};

use super::{A, A2, A3, B, Fixture, P, P2, ops};

#[test]
fn refusal_of_a_malformed_or_oversized_transaction_names_the_limit() {
    let gets = |count: usize| ops((0..count).map(|key| get(key.to_string().as_bytes())).collect());
    let large = vec![0; 5 << 20];
    let sized =
        |bytes: usize| ops(vec![put(A, &large, 0), put(P, &vec![0; bytes - large.len() - A.len() * 2], 0)]);
    let compares = |count| txn(vec![compare(A, Condition::Version(1)); count], vec![get(A)], vec![get(A)]);
    for valid in [gets(TXN_OPS_MAX), compares(TXN_OPS_MAX - 2), sized(TXN_BYTES_MAX)] {
        assert_eq!(validate_txn(&valid), Ok(()));
    }
    for (invalid, code, text) in [
        (Txn::default(), Code::Invalid, "1 to 32768"),
        (compares(TXN_OPS_MAX - 1), Code::TooLarge, "32769 comparisons and operations"),
        (sized(TXN_BYTES_MAX + 1), Code::TooLarge, "9437184 bytes"),
        (txn(vec![], vec![put(A, &large, 0)], vec![put(A, &large, 0)]), Code::TooLarge, "9437184 bytes"),
        (ops(vec![cas(A, None, None)]), Code::Invalid, "use a comparison"),
        (txn(vec![], vec![], vec![OpKind::Txn(gets(1))]), Code::Invalid, "nested"),
        (txn(vec![compare(b"", Condition::Version(1))], vec![], vec![]), Code::Invalid, "key is empty"),
        (
            txn(vec![Compare { key: "k".into(), condition: None }], vec![], vec![]),
            Code::Invalid,
            "no condition",
        ),
    ] {
        let refusal = validate_txn(&invalid).expect_err(text);
        assert!(refusal.code() == code && refusal.message.contains(text), "{refusal:?}");
    }
}

#[test]
fn reads_of_a_transaction_are_limited_across_all_shards() {
    let mut fixture = Fixture::new();
    for key in [A, B] {
        fixture.write(put(key, &[0; 8 * 1024], 0));
    }
    let gets = || [vec![get(A); 1024], vec![get(B); 128], vec![get(P)]].concat();
    let writing = || ops([gets(), vec![append(P, b"x")]].concat());
    assert_eq!([ops(gets()), writing()].map(|txn| fixture.run(txn).code()), [Code::Ok; 2]);
    for refusal in [ops(gets()), writing()].map(|txn| fixture.run(txn)) {
        assert!(
            refusal.code() == Code::TooLarge && refusal.message.contains("9437184 bytes"),
            "{}",
            refusal.message
        );
    }
    assert_eq!(fixture.value(P), "x");
}

#[test]
fn commit_stays_small_however_much_the_participants_read() {
    let value = Some(vec![0; TXN_BYTES_MAX / 16].into());
    let reply = Reply { results: vec![Reply { value, ..Reply::ok() }], ..Reply::ok() };
    let evaluation = Evaluation {
        compares_hold: true,
        then_reply: reply.clone(),
        else_reply: Reply::ok(),
        ..Evaluation::default()
    };
    let commit = |shards: u32| {
        let vote =
            |shard| PrepareVote { intent: IntentId { shard, number: 1 }, evaluation: evaluation.clone() };
        build_commit(AttemptId::default(), (0..shards).map(vote).collect())
    };
    assert!(commit(16).votes.iter().all(|vote| vote.evaluation == evaluation));
    let trimmed = commit(17);
    let Evaluation { then_reply, else_reply, .. } = &trimmed.votes[0].evaluation;
    assert_eq!((then_reply.code(), else_reply.code()), (Code::TooLarge, Code::Ok));
    assert!(trimmed.bytes_len() < 4096);
}

#[test]
fn prepare_beyond_a_limit_on_intents_succeeds_once_another_has_finished() {
    let defaults = KvLimits::default();
    for limits in [
        KvLimits { intents_max: 2, ..defaults },
        KvLimits { locks_max: 2, ..defaults },
        KvLimits { intent_bytes_max: 2500, ..defaults },
        KvLimits { group_intent_bytes_max: 4000, ..defaults },
    ] {
        let mut fixture = Fixture::with_limits(limits);
        let codes = [A, A2, A3].map(|key| {
            fixture.write(put(key, &[0; 1000], 0));
            fixture.try_prepare(ops(vec![put(key, &[1; 1000], 0), get(P)]))
        });
        assert_eq!(codes, [Code::Ok, Code::Ok, Code::Overloaded], "{limits:?}");
        let first = fixture.cluster.open_intents()[0];
        fixture.cluster.finish(first, Verdict::Abort);
        assert_eq!(fixture.try_prepare(ops(vec![put(A3, &[1; 1000], 0), get(P)])), Code::Ok, "{limits:?}");
    }
}

#[test]
fn user_who_has_its_share_of_the_intents_leaves_capacity_for_another() {
    let defaults = KvLimits::default();
    for limits in [
        KvLimits { intents_max: 4, ..defaults },
        KvLimits { locks_max: 4, ..defaults },
        KvLimits { intent_bytes_max: 4000, ..defaults },
        KvLimits { group_intent_bytes_max: 4000, ..defaults },
    ] {
        let mut fixture = Fixture::with_limits(limits);
        let codes = [(1, A), (1, A2), (1, A3), (2, A3)].map(|(account, key)| {
            fixture.cluster.account = account;
            fixture.try_prepare(ops(vec![put(key, &[1; 1000], 0), get(P)]))
        });
        assert_eq!(codes, [Code::Ok, Code::Ok, Code::Overloaded, Code::Ok], "{limits:?}");
    }
}

#[test]
fn commit_beyond_the_limit_on_decisions_succeeds_once_one_is_deleted() {
    let defaults = KvLimits::default();
    for limits in [KvLimits { decisions_max: 1, ..defaults }, KvLimits { locks_max: 1, ..defaults }] {
        let mut fixture = Fixture::with_limits(limits);
        let first = fixture.committed(ops(vec![put(A, b"", 0), get(P)]));
        let second = fixture.prepared(ops(vec![put(B, b"", 0), put(P2, b"", 0)]));
        assert_eq!(fixture.cluster.commit_attempt(&second).0.code(), Code::Overloaded);
        fixture.cluster.forget(first.id);
        assert_eq!(fixture.cluster.commit_attempt(&second).1, Verdict::Then);
    }
}

#[test]
fn full_log_entry_refuses_prepare_but_not_finish() {
    let mut fixture = Fixture::with_limits(KvLimits { touched_bytes_max: 1500, ..KvLimits::default() });
    for key in [A, A2] {
        fixture.write(put(key, &[0; 1000], 0));
    }
    assert_eq!(fixture.try_prepare(ops(vec![get(A), get(A2), get(P)])), Code::TooLarge);
    let committed = fixture.committed(ops(vec![append(A, b"x"), get(P)]));
    let other = fixture.begin(ops(vec![get(A3), get(P)]));
    let entry =
        [finish_command(committed.intent(0), Verdict::Then), fixture.cluster.prepare_command(&other, 0)];

    let replica = &mut fixture.serving(0).leader;
    let view = replica.engine.view();
    let mut rows = flotilla_types::IndexedWriteBatch::new(&view);
    rows.charge(1500);
    let codes = entry.map(|kind| {
        let response = replica.kv.apply(&mut rows, Command { kind: Some(kind) });
        response.expect("MemEngine is infallible").reply.map(|reply| reply.code())
    });
    assert_eq!(codes, [Some(Code::Ok), Some(Code::Overloaded)]);
    assert_eq!(fixture.status(0).version, 4);
}

#[test]
fn group_prepares_one_large_transaction_at_a_time_beside_the_limits_of_the_others() {
    let mut fixture =
        Fixture::with_limits(KvLimits { intent_bytes_max: 1000, locks_max: 1, ..KvLimits::default() });
    let large = |key| Txn { large_bytes_max: 1 << 20, ..ops(vec![put(key, &[1; 2000], 0), get(P)]) };
    let codes = [large(A), large(A2), ops(vec![put(A3, b"", 0), get(P)])].map(|txn| fixture.try_prepare(txn));
    assert_eq!(codes, [Code::Ok, Code::Overloaded, Code::Ok]);
    let first = fixture.cluster.open_intents()[0];
    fixture.cluster.finish(first, Verdict::Abort);
    assert_eq!(fixture.try_prepare(large(A2)), Code::Ok);
}

#[test]
fn prepare_that_can_never_fit_is_not_told_to_retry() {
    let mut fixture = Fixture::with_limits(KvLimits { intent_bytes_max: 1000, ..KvLimits::default() });
    assert_eq!(fixture.try_prepare(ops(vec![put(A, &[1; 1000], 0), get(P)])), Code::TooLarge);
}
