//! The commit protocol: replies, and failed, late and duplicate messages.

use flotilla_shardkv::Action;
use flotilla_shardkv::api::command::{Kind, Write};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{AttemptId, Commit, Condition, Inquire, Verdict};
use flotilla_shardkv::api::{Code, IdempotencyKey, Query, QueryResult, Reply};
use flotilla_shardkv_testkit::cluster::txn::{compare, finish_command, txn};
use flotilla_shardkv_testkit::cluster::{append, delete, get, increment, put};
use flotilla_types::{GroupId, PerformanceHints, StateMachine};

use super::{A, A2, B, Fixture, P, P2, append_to_all, ops, text};

fn results(reply: &Reply) -> Vec<String> {
    reply.results.iter().map(|it| format!("{:?} {} v{}", it.code(), text(it), it.version)).collect()
}

#[test]
fn results_come_in_request_order_with_the_versions_that_are_stored() {
    let mut fixture = Fixture::new();
    fixture.write(put(B, b"old", 0));
    let reply = fixture.run(ops(vec![
        put(P, b"p", 0),
        get(B),
        increment(A, 5, 0),
        delete(B),
        get(P),
        get(A2),
        get(A),
        get(B),
    ]));
    assert_eq!((reply.code(), reply.version), (Code::Ok, 1));
    let expected =
        ["Ok - v1", "Ok old v1", "Ok 5 v1", "Ok - v2", "Ok p v1", "NoKey - v1", "Ok 5 v1", "NoKey - v2"];
    assert_eq!(results(&reply), expected);
    assert_eq!(fixture.values(), ["5", "-", "p"]);
    assert_eq!(fixture.write(get(A)).version, 1);
}

#[test]
fn failed_comparison_in_any_shard_applies_the_else_branch_in_all() {
    for key in [A, B, P] {
        let mut fixture = Fixture::new();
        let compares = [A, B, P].map(|it| compare(it, Condition::Exists(it == key))).into();
        let branch = |value: &[u8]| [A, B, P].map(|key| put(key, value, 0)).to_vec();
        let reply = fixture.run(txn(compares, branch(b"then"), branch(b"else")));
        assert_eq!((reply.code(), reply.results.len()), (Code::CompareFailed, 3));
        assert_eq!(fixture.values(), ["else"; 3]);
    }
}

#[test]
fn refused_operation_aborts_only_if_its_branch_is_chosen() {
    for key in [A, B, P] {
        let mut fixture = Fixture::new();
        let bad = vec![put(A, b"x", 0), put(B, b"x", 0), put(P, b"x", 0), increment(key, 1, 0)];
        let reply = fixture.run(ops(bad.clone()));
        assert_eq!((reply.code(), reply.results.len()), (Code::NotAnInteger, 0));
        assert!(reply.message.starts_with("operation 4 of the then branch: "), "{reply:?}");
        assert_eq!(fixture.values(), ["-"; 3]);

        let reply = fixture.run(txn(Vec::new(), vec![put(A, b"y", 0)], bad));
        assert_eq!((reply.code(), fixture.values()), (Code::Ok, ["y", "-", "-"].map(String::from)));
    }
}

#[test]
fn transaction_within_one_shard_is_one_command() {
    let mut fixture = Fixture::new();
    let once = txn(vec![compare(A, Condition::Exists(false))], vec![put(A, b"1", 0)], vec![append(A2, b"e")]);
    let codes = [(); 2].map(|()| fixture.write(OpKind::Txn(once.clone())).code());
    assert_eq!(codes, [Code::Ok, Code::CompareFailed]);
    assert_eq!([fixture.value(A), fixture.value(A2)], ["1", "e"]);
    assert!(!fixture.serving(0).leader.kv.has_open_txns());
}

#[test]
fn commit_after_an_inquiry_is_refused_even_if_it_only_reads() {
    for request in [append_to_all("x"), ops(vec![get(A), get(B), get(P)])] {
        let mut fixture = Fixture::new();
        let slow = fixture.prepared(request);
        assert_eq!(fixture.cluster.inquire(slow.intent(0)), Verdict::Abort);
        let (reply, verdict) = fixture.cluster.commit_attempt(&slow);
        assert_eq!((reply.code(), verdict), (Code::OutDated, Verdict::Abort));
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.values(), ["-"; 3]);

        // The refusal was not stored, and an inquiry about the old epoch does not end the new one.
        let retry = fixture.cluster.begin(slow.txn.clone(), slow.write_id);
        let retry = fixture.prepare_all(retry);
        assert_eq!(fixture.cluster.inquire(slow.intent(1)), Verdict::Abort);
        assert_eq!(fixture.cluster.commit_attempt(&retry).1, Verdict::Then);
    }
}

#[test]
fn participants_learn_of_a_commit_whose_coordinator_vanished() {
    let mut fixture = Fixture::new();
    let attempt = fixture.committed(append_to_all("x"));
    assert_eq!(fixture.cluster.commit_attempt(&attempt).1, Verdict::Then, "a duplicate must not say abort");
    assert_eq!((fixture.status(0).intents, fixture.status(2).decisions), (1, 1));
    let oldest = fixture.status(0).oldest_intent.expect("the shard has an intent");
    assert_eq!((oldest.primary, oldest.keys, oldest.prepared_at_ms), (2, 1, fixture.cluster.now_ms));
    assert!(fixture.cluster.groups.iter().all(|it| it.leader.kv.actions().contains(&Action::ResolveTxns)));
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.values(), ["x"; 3]);
    assert!(fixture.cluster.groups.iter().all(|it| !it.leader.kv.actions().contains(&Action::ResolveTxns)));
}

#[test]
fn late_prepare_and_finish_do_not_apply_a_transaction_again() {
    let mut fixture = Fixture::new();
    let mut attempt = fixture.committed(ops(vec![append(A, b"x"), append(P, b"x")]));
    fixture.cluster.finish(attempt.intent(0), Verdict::Then);
    let late = fixture.cluster.prepare(&mut attempt, 0).expect("a late Prepare votes").intent;
    fixture.cluster.finish(attempt.intent(0), Verdict::Then);
    assert!(fixture.serving(0).leader.kv.has_intent(late), "Finish names the first intent");
    assert_eq!(fixture.status(2).decisions, 1);
    assert_eq!(fixture.cluster.inquire(Inquire { attempt: attempt.id, intent: late }), Verdict::Abort);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.values(), ["x", "-", "x"]);
}

#[test]
fn repeated_prepare_gets_the_same_vote() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"v", 100));
    let absent = compare(A2, Condition::AbsentSince(1));
    let mut attempt = fixture.prepared(txn(vec![absent], vec![get(A), get(A2), put(P, b"", 0)], Vec::new()));
    assert!(attempt.votes[0].evaluation.compares_hold);
    fixture.cluster.now_ms += 200;
    fixture.create_and_delete(17);
    assert_eq!(fixture.cluster.prepare(&mut attempt, 0).ok().as_ref(), attempt.votes.first());
    assert_eq!(fixture.status(0).intents, 1);
}

#[test]
fn retry_gets_the_stored_reply_and_its_own_attempt_aborts() {
    let mut fixture = Fixture::new();
    let absent = vec![compare(A, Condition::Exists(false))];
    let first = fixture.prepared(txn(absent, vec![append(A, b"x"), get(P)], vec![append(A, b"else")]));
    let write = Write { commit: None, ..fixture.cluster.commit_command(&first) };
    assert_eq!(fixture.serving(2).leader.query(Query::BeginTxn(write.clone())), QueryResult::TxnEpoch(0));
    let (reply, _) = fixture.cluster.commit_attempt(&first);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.serving(2).leader.query(Query::BeginTxn(write)), QueryResult::Reply(reply.clone()));

    let retry = fixture.cluster.begin(first.txn.clone(), first.write_id);
    let retry = fixture.prepare_all(retry);
    assert!(!retry.votes[0].evaluation.compares_hold, "the first attempt has created the key");
    assert_eq!(fixture.cluster.commit_attempt(&retry), (reply, Verdict::Abort));
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.value(A), "x");
}

#[test]
fn repeat_under_an_idempotency_key_aborts_its_attempt() {
    let mut fixture = Fixture::new();
    let verdicts = [(); 2].map(|()| {
        let attempt = fixture.prepared(append_to_all("x"));
        fixture.cluster.next_idempotency_key = Some(IdempotencyKey { key: "k".into(), user: String::new() });
        let (reply, verdict) = fixture.cluster.commit_attempt(&attempt);
        fixture.cluster.resolve_txns();
        (reply.code(), verdict)
    });
    assert_eq!(verdicts, [(Code::Ok, Verdict::Then), (Code::Ok, Verdict::Abort)]);
    assert_eq!(fixture.values(), ["x"; 3]);
}

#[test]
fn write_id_of_one_transaction_is_refused_for_any_other() {
    let put = put(P, b"", 0);
    let absent = compare(P2, Condition::Exists(false));
    let conditions = [
        Condition::Exists(true),
        Condition::Version(0),
        Condition::AbsentSince(0),
        Condition::Value("".into()),
    ];
    let mut all = vec![
        ops(vec![put.clone()]),
        txn(Vec::new(), Vec::new(), vec![put.clone()]),
        txn(Vec::new(), vec![put.clone()], vec![put.clone()]),
        ops(vec![put.clone(), put.clone()]),
        txn(vec![absent], vec![put.clone()], Vec::new()),
    ];
    all.extend(conditions.map(|it| txn(vec![compare(P2, it)], vec![put.clone()], Vec::new())));
    let mut fixture = Fixture::new();
    for first in &all {
        let id = Some(fixture.cluster.fresh_id());
        let mut write =
            |txn: &_| fixture.cluster.write(GroupId(3), P, id, OpKind::Txn(Clone::clone(txn))).code();
        write(first);
        assert!(
            all.iter().all(|second| (write(second) == Code::WriteIdReused) == (second != first)),
            "{first:?}"
        );
    }
}

#[test]
fn finish_needs_a_verdict_and_the_intents_attempt() {
    let mut fixture = Fixture::new();
    let intent = fixture.prepared(ops(vec![put(A, b"", 0), get(P)])).intent(0);
    assert_eq!(fixture.serving(0).commit(finish_command(intent, Verdict::Undecided)).code(), Code::Invalid);
    let attempt = AttemptId { nonce: 0, ..intent.attempt };
    fixture.cluster.finish(Inquire { attempt, ..intent }, Verdict::Then);
    assert!(fixture.serving(0).leader.kv.has_intent(intent.intent));
}

#[test]
fn finish_that_cannot_apply_its_branch_is_refused_and_keeps_the_intent() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"text", 0));
    let intent = fixture.prepared(ops(vec![put(A2, b"new", 0), increment(A, 1, 0), get(P)])).intent(0);
    assert_eq!(fixture.serving(0).commit(finish_command(intent, Verdict::Then)).code(), Code::Invalid);
    assert!(fixture.serving(0).leader.kv.has_intent(intent.intent));
    assert_eq!(fixture.write(put(A2, b"other", 0)).code(), Code::KeyLocked);

    // The primary has not committed the transaction, so its real verdict releases the locks.
    fixture.cluster.resolve_txns();
    assert_eq!([A, A2].map(|key| fixture.value(key)), ["text", "-"]);
}

#[test]
fn commit_with_votes_that_do_not_match_is_refused() {
    let mut fixture = Fixture::new();
    let attempt = fixture.prepared(append_to_all("x"));
    let damages: [fn(&mut Commit); 9] = [
        |commit| commit.votes.clear(),
        |commit| commit.votes[1].intent.shard = 0,
        |commit| commit.votes[1].intent.shard = 2,
        |commit| commit.votes.reverse(),
        |commit| commit.attempt.primary = 1,
        |commit| commit.votes[0].evaluation.then_reply.results.clear(),
        |commit| commit.votes[0].evaluation.then_reply.results.push(Reply::ok()),
        |commit| commit.votes[0].evaluation.then_reply.results[0] = Reply::default(),
        |commit| commit.votes[0].evaluation.then_reply.results[0].value = Some(vec![0; 99].into()),
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        let mut write = fixture.cluster.commit_command(&attempt);
        damage(write.commit.as_mut().expect("the write is a commit"));
        let response = fixture.cluster.send_to_shard(2, Kind::Write(write));
        assert_eq!(
            (response.reply.map(|it| it.code()), response.txn),
            (Some(Code::Invalid), None),
            "{index}"
        );
    }
    assert_eq!(fixture.write(OpKind::Txn(append_to_all("x"))).code(), Code::OutDated, "it has no votes");
    assert_eq!(fixture.value(P), "-");
}

#[test]
fn only_the_first_and_the_last_open_transaction_of_a_group_wake_the_reconciler() {
    let mut fixture = Fixture::new();
    let mut before = fixture.serving(0).leader.kv.clone();
    let mut wakes = |fixture: &mut Fixture| {
        let after = &fixture.serving(0).leader.kv;
        let before = std::mem::replace(&mut before, after.clone());
        assert_eq!(after.has_same_actions(&before), after.actions() == before.actions());
        !after.has_same_actions(&before)
    };
    let first = fixture.prepared(ops(vec![put(A, b"", 0), get(P)]));
    assert!(wakes(&mut fixture));
    let second = fixture.prepared(ops(vec![put(A2, b"", 0), get(P)]));
    assert!(!wakes(&mut fixture));
    fixture.cluster.finish(first.intent(0), Verdict::Abort);
    assert!(!wakes(&mut fixture));
    fixture.cluster.finish(second.intent(0), Verdict::Abort);
    assert!(wakes(&mut fixture));
}
