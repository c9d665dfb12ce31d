//! What writes, reads, scans and expiry do when they meet a lock, and reads without locks.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{Condition, ReadVote, Verdict};
use flotilla_shardkv::api::{Code, LockMode, Query, QueryResult, ResetClock, ScanQuery, Txn};
use flotilla_shardkv::{KvLimits, merge_evaluations};
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{append, cas, delete, expire, get, increment, put, to_bytes};
use flotilla_types::limits::KEY_BYTES_MAX;
use flotilla_types::{GroupId, ShardId};

use super::{A, A2, A3, B, Fixture, P, SHARDS, ops, shard_of, text};

impl Fixture {
    fn is_locked(&mut self, key: &[u8]) -> bool {
        matches!(self.read(key, LockMode::Wait), QueryResult::Locked(_))
    }

    /// Commits `Expire` in shard 0, and returns how many rows are left.
    pub(super) fn sweep(&mut self) -> u64 {
        let tick = Tick { shard: 0, now_ms: self.cluster.now_ms };
        self.serving(0).commit(Kind::Expire(tick));
        self.status(0).keys
    }

    /// Scans shards 0 and 1 in the group of shard 0. Returns the page's keys and `next`, or `None` if it
    /// waits.
    fn scan(&mut self, start: &[u8], end: &[u8], locks: LockMode) -> Option<(Vec<Bytes>, Option<Bytes>)> {
        let shards = vec![ShardId(0), ShardId(1)];
        let start = to_bytes(start);
        let end = to_bytes(end);
        let scan = ScanQuery { shards, start, end, locks, ..ScanQuery::default() };
        match self.serving(0).leader.query(Query::Scan { scan, now_ms: 0 }) {
            QueryResult::Page(page) => Some((page.rows.into_iter().map(|row| row.key).collect(), page.next)),
            QueryResult::Locked(_) => None,
            other => panic!("expected a page or a lock: {other:?}"),
        }
    }

    pub(super) fn read_txn(&mut self, part: Txn) -> QueryResult {
        let shard = shard_of(part.primary_key().expect("the part has a key"));
        let query = Query::ReadTxn { part, now_ms: self.cluster.now_ms };
        self.serving(shard).leader.query(query)
    }

    pub(super) fn vote(&mut self, part: Txn) -> ReadVote {
        match self.read_txn(part) {
            QueryResult::ReadTxn(mut votes) => votes.remove(0),
            other => panic!("expected a vote: {other:?}"),
        }
    }

    /// Runs the second round of a read.
    pub(super) fn is_unchanged(&mut self, vote: &ReadVote) -> bool {
        self.vote(txn(vote.unchanged.clone(), Vec::new(), Vec::new())).evaluation.compares_hold
    }
}

fn page(keys: &[&[u8]], next: Option<&[u8]>) -> Option<(Vec<Bytes>, Option<Bytes>)> {
    Some((keys.iter().map(|key| to_bytes(key)).collect(), next.map(to_bytes)))
}

#[test]
fn locked_key_refuses_every_write_without_using_its_id() {
    let mut fixture = Fixture::new();
    // One key is only compared, and the other is written only by the branch that will not run.
    fixture.prepared(txn(vec![compare(A, Condition::Exists(false))], vec![get(P)], vec![delete(A2)]));
    let id = Some(fixture.cluster.fresh_id());
    for key in [A, A2] {
        let in_txn = OpKind::Txn(txn(Vec::new(), vec![put(A3, b"", 0)], vec![delete(key)]));
        let writes = [put(key, b"", 0), append(key, b""), delete(key), increment(key, 1, 0), expire(key, 1)];
        for op in writes.into_iter().chain([cas(key, None, None), in_txn]) {
            assert!(fixture.serving(0).leader.kv.op_lock_conflict(ShardId(0), &op).is_some(), "{op:?}");
            assert_eq!(
                fixture.cluster.write(GroupId(1), key, id, op.clone()).code(),
                Code::KeyLocked,
                "{op:?}"
            );
        }
    }
    assert_eq!([A, A2, A3].map(|key| fixture.is_locked(key)), [false, true, false]);
    let reads = [A, A2].map(|key| fixture.write(OpKind::Txn(ops(vec![get(key)]))).code());
    assert_eq!(reads, [Code::Ok, Code::KeyLocked]);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.cluster.write(GroupId(1), A, id, put(A, b"", 0)).version, 2);
}

#[test]
fn transactions_that_read_what_the_other_writes_do_not_both_commit() {
    let mut fixture = Fixture::new();
    let write_if_absent = |read, write| {
        txn(vec![compare(read, Condition::Exists(false))], vec![put(write, b"x", 0), get(P)], Vec::new())
    };
    fixture.prepared(write_if_absent(A, A2));
    assert_eq!(fixture.try_prepare(write_if_absent(A3, A)), Code::KeyLocked);
    assert_eq!(fixture.try_prepare(write_if_absent(A2, A3)), Code::KeyLocked);
    assert_eq!(fixture.status(0).intents, 1, "a refused Prepare takes no lock");
    assert_eq!(fixture.try_prepare(write_if_absent(A, A3)), Code::Ok, "shared locks do not conflict");

    // A shared lock lasts until the last of its holders finishes.
    let first = fixture.cluster.open_intents()[0];
    fixture.cluster.finish(first, Verdict::Abort);
    assert_eq!(fixture.write(put(A, b"", 0)).code(), Code::KeyLocked);
}

#[test]
fn commit_waits_for_locks_on_the_primarys_own_keys() {
    let mut fixture = Fixture::new();
    let holder = fixture.prepared(ops(vec![put(B, b"holder", 0), get(P)]));
    let waiter = fixture.prepared(ops(vec![put(A, b"waiter", 0), get(B)]));
    let (reply, verdict) = fixture.cluster.commit_attempt(&waiter);
    assert_eq!((reply.code(), verdict), (Code::KeyLocked, Verdict::Abort));
    fixture.cluster.commit_attempt(&holder);
    fixture.cluster.finish(holder.intent(0), Verdict::Then);
    assert_eq!(text(&fixture.cluster.commit_attempt(&waiter).0.results[1]), "holder");
}

#[test]
fn get_waits_for_one_intent_and_then_reads_at_the_time_of_the_next() {
    let mut fixture = Fixture::new();
    let first = fixture.committed(ops(vec![put(A, b"new", 100), get(P)]));
    let QueryResult::Locked(conflict) = fixture.read(A, LockMode::Wait) else { panic!("the get must wait") };
    assert_eq!((conflict.intent, conflict.primary), (first.votes[0].intent, ShardId(2)));
    let waited = LockMode::WaitUpTo(conflict.intent.number);
    assert_eq!(fixture.read(A, waited), QueryResult::Locked(conflict));
    assert!(matches!(fixture.read(A, LockMode::Ignore), QueryResult::Reply(it) if it.code() == Code::NoKey));

    fixture.cluster.resolve_txns();
    fixture.prepared(ops(vec![delete(A), get(P)]));
    fixture.cluster.now_ms += 200;
    fixture.sweep();
    assert!(
        matches!(fixture.read(A, waited), QueryResult::Reply(it) if text(&it) == "new" && it.ttl_ms == 100)
    );
    assert_eq!(fixture.scan(A, b"", waited), page(&[A], Some(b"{b}a\0")));
}

#[test]
fn page_ends_before_a_locked_key_of_any_of_its_shards() {
    let mut fixture = Fixture::new();
    let before_b = b"{c}a".as_slice();
    let after_b = b"{c}c".as_slice();
    for key in [A, A3, before_b, after_b] {
        fixture.write(put(key, b"", 0));
    }
    fixture.committed(ops(vec![get(A), put(B, b"", 0), get(P)]));
    assert_eq!(fixture.scan(b"", b"", LockMode::Wait), page(&[A, A3], None), "the page omits shard 1");
    fixture.move_to([1, 1, 3]);

    assert_eq!(fixture.scan(b"", b"", LockMode::Wait), page(&[A, A3, before_b], Some(B)), "B has no row yet");
    assert_eq!(fixture.scan(b"", B, LockMode::Wait), page(&[A, A3, before_b], None));
    assert_eq!(fixture.scan(b"", b"", LockMode::WaitUpTo(0)), page(&[A, A3, before_b], Some(B)));
    assert_eq!(fixture.scan(B, b"", LockMode::Wait), None);
    assert_eq!(fixture.scan(B, b"", LockMode::WaitUpTo(0)), page(&[], Some(b"{c}b\0")));
    assert_eq!(fixture.scan(B, b"{c}b\0", LockMode::WaitUpTo(0)), page(&[], None));
    assert_eq!(fixture.scan(B, b"", LockMode::Ignore), page(&[after_b], None));
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.scan(B, b"", LockMode::Wait), page(&[B, after_b], None));
}

#[test]
fn page_by_shard_ends_before_a_shard_whose_only_key_is_being_created() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"", 0));
    fixture.committed(ops(vec![get(A), put(B, b"", 0), get(P)]));
    fixture.move_to([1, 1, 3]);
    let mut scan = |first: u32, from: &[u8]| {
        let shards = (first..2).map(ShardId).collect();
        let scan = ScanQuery { shards, by_shard_from: Some(to_bytes(from)), ..ScanQuery::default() };
        match fixture.serving(0).leader.query(Query::Scan { scan, now_ms: 0 }) {
            QueryResult::Page(page) => Some((page.rows.len(), page.next_shard, page.next)),
            QueryResult::Locked(_) => None,
            other => panic!("expected a page or a lock: {other:?}"),
        }
    };
    assert_eq!(scan(0, b""), Some((1, Some(ShardId(1)), None)));
    assert_eq!(scan(1, b""), Some((0, Some(ShardId(1)), Some(to_bytes(B)))));
    assert_eq!(scan(1, B), None);
    assert_eq!(scan(1, b"{c}c"), Some((0, None, None)));
}

#[test]
fn page_of_the_longest_locked_key_continues_at_a_valid_key() {
    let mut fixture = Fixture::new();
    let longest = [b"{b}".as_slice(), &[0xff; KEY_BYTES_MAX - 3]].concat();
    fixture.prepared(ops(vec![delete(&longest), get(P)]));
    assert_eq!(fixture.scan(&longest, b"", LockMode::WaitUpTo(0)), page(&[], Some(b"{b~")));
}

#[test]
fn key_that_a_transaction_read_is_not_seen_to_expire_before_it_finishes() {
    for verdict in [Verdict::Abort, Verdict::Then] {
        let mut fixture = Fixture::with_limits(KvLimits { expire_keys_max: 1, ..KvLimits::default() });
        for key in [A, A2, A3] {
            fixture.write(put(key, b"v", 100));
        }
        let attempt = fixture.prepared(ops(vec![get(A), get(A2), put(P, b"", 0)]));
        fixture.cluster.now_ms += 200;
        assert!(fixture.is_locked(A));
        assert!(matches!(fixture.read_txn(ops(vec![get(A)])), QueryResult::Locked(_)));
        assert_eq!(fixture.try_prepare(ops(vec![get(A), get(P)])), Code::KeyLocked);
        assert_eq!([fixture.sweep(), fixture.sweep()], [2, 2], "locked keys must not hide the third");
        fixture.cluster.finish(attempt.intent(0), verdict);
        assert_eq!([fixture.sweep(), fixture.sweep()], [1, 0]);
    }
}

#[test]
fn finish_runs_at_the_time_of_the_vote() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"old", 100));
    let reply = {
        let attempt =
            fixture.prepared(ops(vec![append(A, b"+"), expire(A, 0), put(A2, b"", 500), get(A), get(P)]));
        fixture.cluster.now_ms += 200;
        fixture.sweep();
        fixture.cluster.commit_attempt(&attempt).0
    };
    fixture.cluster.resolve_txns();
    assert_eq!([text(&reply.results[3]), fixture.value(A)], ["old+", "old+"]);
    assert!(matches!(fixture.read(A2, LockMode::Wait), QueryResult::Reply(it) if it.ttl_ms == 300));
}

#[test]
fn ttl_needs_a_timestamp_at_the_vote_and_survives_a_clock_reset() {
    let mut fixture = Fixture::new();
    let with_ttl = ops(vec![put(A, b"v", 500), get(P)]);
    fixture.cluster.has_trusted_clocks = false;
    assert_eq!(fixture.run(with_ttl.clone()).code(), Code::NotReady);

    fixture.cluster.has_trusted_clocks = true;
    let now_ms = fixture.cluster.now_ms;
    fixture.cluster.now_ms += 86_400_000;
    fixture.committed(with_ttl);
    fixture.cluster.now_ms = now_ms;
    fixture.serving(0).commit(Kind::ResetClock(ResetClock { shard: 0, now_ms, clock_ms: now_ms }));
    fixture.cluster.resolve_txns();
    assert!(matches!(fixture.read(A, LockMode::Wait), QueryResult::Reply(it) if it.ttl_ms == 500));
}

#[test]
fn second_round_notices_a_key_that_came_and_went() {
    let removals: [fn(&mut Fixture); 4] = [
        |fixture| drop(fixture.write(delete(A))),
        |fixture| drop(fixture.run(ops(vec![delete(A), get(P)]))),
        |fixture| {
            fixture.cluster.now_ms += 100;
            fixture.value(A);
        },
        |fixture| {
            fixture.cluster.now_ms += 100;
            assert_eq!(fixture.sweep(), 1);
        },
    ];
    for (index, remove) in removals.into_iter().enumerate() {
        let mut fixture = Fixture::new();
        fixture.write(put(A2, b"", 0));
        let absent = fixture.vote(ops(vec![get(A)]));
        fixture.write(delete(A2));
        fixture.write(put(A3, b"", 0));
        assert!(fixture.is_unchanged(&absent), "{index}: these writes cannot hide one of the key");
        fixture.write(put(A, b"", 100));
        assert!(!fixture.is_unchanged(&absent), "{index}");
        remove(&mut fixture);
        assert!(!fixture.is_unchanged(&absent), "{index}");
        fixture.move_to([2, 2, 3]);
        assert!(!fixture.is_unchanged(&absent), "{index}: after a move");
        let again = fixture.vote(ops(vec![get(A)]));
        assert!(fixture.is_unchanged(&again), "{index}");
    }
}

#[test]
fn key_that_one_write_creates_and_deletes_has_not_stayed_absent() {
    let mut fixture = Fixture::new();
    let absent = fixture.vote(ops(vec![get(A)]));
    fixture.write(OpKind::Txn(ops(vec![put(A, b"", 0), delete(A)])));
    assert!(!fixture.is_unchanged(&absent));
}

#[test]
fn few_other_removals_do_not_fail_a_comparison_and_many_do_not_hide_one() {
    let mut fixture = Fixture::new();
    let untouched = fixture.vote(ops(vec![get(A)]));
    let removed = fixture.vote(ops(vec![get(A2)]));
    fixture.write(put(A2, b"", 0));
    fixture.write(delete(A2));
    for owner in [1, 2, 1] {
        fixture.create_and_delete(15);
        fixture.move_to([owner, 2, 3]);
        assert_eq!([&untouched, &removed].map(|vote| fixture.is_unchanged(vote)), [true, false]);
    }
    fixture.create_and_delete(16);
    assert!(!fixture.is_unchanged(&removed));
}

#[test]
fn miss_that_passes_a_lock_precedes_the_versions_that_the_intent_reserved() {
    for mode in [LockMode::WaitUpTo(0), LockMode::Ignore] {
        let mut fixture = Fixture::new();
        fixture.committed(ops(vec![put(A, b"", 0), get(P)]));
        let QueryResult::Reply(miss) = fixture.read(A, mode) else { panic!("the get must not wait") };
        fixture.cluster.resolve_txns();
        fixture.write(delete(A));
        let absent = txn(vec![compare(A, Condition::AbsentSince(miss.version))], Vec::new(), Vec::new());
        assert!(!fixture.vote(absent).evaluation.compares_hold, "{mode:?}");
    }
}

#[test]
fn second_round_does_not_accept_the_old_value_of_a_participant() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"old", 0));
    let old = fixture.vote(ops(vec![get(A)]));
    fixture.committed(ops(vec![put(A, b"new", 0), put(P, b"new", 0)]));
    assert!(matches!(fixture.read_txn(txn(old.unchanged.clone(), vec![], vec![])), QueryResult::Locked(_)));
    fixture.cluster.resolve_txns();
    assert!(!fixture.is_unchanged(&old));
}

#[test]
fn read_without_locks_gives_the_reply_of_a_commit() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"a", 100));
    fixture.write(put(P, b"p", 0));
    let read = txn(vec![compare(B, Condition::Exists(true))], vec![get(A)], vec![get(P), get(B), get(A)]);
    let parts = read.split(SHARDS).into_iter();
    let mut all: BTreeMap<_, _> = parts.map(|(shard, part)| (shard, fixture.vote(part).evaluation)).collect();
    let reply = merge_evaluations(&read, SHARDS, &all);
    assert_eq!(reply.results.iter().map(text).collect::<Vec<_>>(), ["p", "-", "a"]);
    assert_eq!(reply, fixture.run(read.clone()));
    all.remove(&ShardId(1));
    assert_eq!(merge_evaluations(&read, SHARDS, &all).code(), Code::Invalid);

    fixture.cluster.now_ms += 100;
    assert_eq!(fixture.read_txn(ops(vec![get(A)])), QueryResult::NeedsTick(vec![ShardId(0)]));
    assert!(
        matches!(fixture.read_txn(ops(vec![delete(A)])), QueryResult::Reply(it) if it.code() == Code::Invalid)
    );
}
