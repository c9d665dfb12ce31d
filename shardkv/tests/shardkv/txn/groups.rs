//! Commands that cover several shards of one group, and shards that move between them.

use flotilla_shardkv::api::command::{Kind, TxnResult};
use flotilla_shardkv::api::txn::{Condition, Finish, Prepare, PrepareVote, Resolution};
use flotilla_shardkv_testkit::cluster::txn::compare;
use flotilla_shardkv_testkit::cluster::{get, increment, put};

use super::*;

impl Fixture {
    fn with_owners(owners: [u64; 3]) -> Self {
        let mut fixture = Self::new();
        fixture.move_to(owners);
        fixture
    }

    /// Sends one `Prepare` for shards 0 and 1 to group 1, and keeps its votes.
    fn prepare_both(&mut self, attempt: &mut Attempt) -> Code {
        let part = Txn::join(attempt.txn.split(SHARDS).into_values().take(2));
        let prepare = Prepare { attempt: attempt.id, part, now_ms: self.cluster.now_ms, account: 0 };
        let response = self.group(1).respond(Kind::Prepare(prepare));
        if let Some(TxnResult::Votes(voted)) = response.txn {
            attempt.votes = voted.votes;
        }
        response.reply.expect("every response has a reply").code()
    }

    /// Sends one `Finish` that commits all intents of `attempt` to group `gid`.
    fn finish_all(&mut self, gid: u64, attempt: &Attempt) -> Code {
        let resolve = |vote: &PrepareVote| Resolution {
            shard: vote.intent.shard,
            number: vote.intent.number,
            attempt: attempt.id,
            verdict: Verdict::Then.into(),
        };
        let finish = Finish { resolutions: attempt.votes.iter().map(resolve).collect(), forget: Vec::new() };
        self.group(gid).commit(Kind::Finish(finish)).code()
    }
}

#[test]
fn transaction_within_one_group_is_one_command_whose_retry_survives_a_move() {
    let mut fixture = Fixture::with_owners([3, 3, 3]);
    let id = Some(fixture.cluster.fresh_id());
    let op = OpKind::Txn(append_to_all("x"));
    let first = fixture.cluster.write(GroupId(3), P, id, op.clone());
    assert_eq!(first.results.iter().map(|result| result.version).collect::<Vec<_>>(), [1; 3]);
    assert!(!fixture.group(3).leader.kv.has_open_txns());
    fixture.move_to([3, 2, 3]);
    assert_eq!(fixture.cluster.write(GroupId(3), P, id, op.clone()).results, first.results);
    assert_eq!(fixture.write(op).code(), Code::OutDated);
    assert_eq!(fixture.values(), ["x"; 3]);
}

#[test]
fn any_shard_of_a_group_can_refuse_a_write_or_choose_its_branch() {
    let puts = |value: &[u8]| [A, B, P].map(|key| put(key, value, 0)).to_vec();
    for key in [A, B, P] {
        let mut fixture = Fixture::with_owners([3, 3, 3]);
        let refused = ops([puts(b"x"), vec![increment(key, 1, 0)]].concat());
        assert_eq!(fixture.write(OpKind::Txn(refused)).code(), Code::NotAnInteger);
        assert_eq!(fixture.values(), ["-"; 3]);
        let compares = [A, B, P].map(|it| compare(it, Condition::Exists(it == key))).into();
        fixture.write(OpKind::Txn(txn(compares, puts(b"then"), puts(b"else"))));
        assert_eq!(fixture.values(), ["else"; 3]);
    }
}

#[test]
fn lock_in_one_shard_refuses_a_command_in_all() {
    let mut fixture = Fixture::with_owners([1, 1, 1]);
    fixture.prepared(ops(vec![put(B, b"", 0), get(P)]));
    let before = fixture.status(0);
    let mut attempt = fixture.begin(append_to_all("x"));
    assert_eq!(fixture.prepare_both(&mut attempt), Code::KeyLocked);
    assert_eq!(fixture.write(OpKind::Txn(append_to_all("x"))).code(), Code::KeyLocked);
    assert!(matches!(fixture.read_txn(ops(vec![get(A), get(B)])), QueryResult::Locked(_)));
    assert_eq!(fixture.status(0), before);
}

#[test]
fn version_zero_matches_only_a_missing_key() {
    use flotilla_shardkv::api::op::Expected;
    use flotilla_shardkv_testkit::{cluster, steps};

    let mut fixture = Fixture::new();
    let create = |key| cluster::cas(key, Some(Expected::Version(0)), Some(b"v"));
    for expected in [Code::Ok, Code::CompareFailed] {
        assert_eq!(fixture.write(OpKind::Txn(steps::txn_of(vec![create(A)]))).code(), expected);
        assert_eq!(fixture.write(create(A)).code(), expected);
    }
}

#[test]
fn stored_values_are_limited_over_all_shards_of_a_command() {
    let mut fixture = Fixture::with_limits(KvLimits { touched_bytes_max: 1500, ..KvLimits::default() });
    fixture.move_to([1, 1, 1]);
    for key in [A, B] {
        fixture.write(put(key, &[0; 1000], 0));
    }
    let before = fixture.status(0);
    let mut attempt = fixture.begin(append_to_all("x"));
    assert_eq!(fixture.prepare_both(&mut attempt), Code::TooLarge);
    assert_eq!(fixture.write(OpKind::Txn(append_to_all("x"))).code(), Code::TooLarge);
    let read = fixture.read_txn(ops(vec![get(A), get(B)]));
    assert!(matches!(read, QueryResult::Reply(it) if it.code() == Code::TooLarge));
    assert_eq!(fixture.status(0), before);
}

#[test]
fn prepare_and_finish_are_repeatable_for_each_shard_when_shards_move() {
    let mut fixture = Fixture::new();
    let mut attempt = fixture.begin(append_to_all("x"));
    assert_eq!(fixture.prepare_both(&mut attempt), Code::WrongGroup);
    assert_eq!(fixture.status(0).intents, 0);
    let early = fixture.cluster.prepare(&mut attempt, 1).expect("the participant votes");
    fixture.move_to([1, 1, 3]);
    assert_eq!(fixture.prepare_both(&mut attempt), Code::Ok);
    assert_eq!(attempt.votes[1], early);
    assert_eq!(fixture.cluster.commit_attempt(&attempt).1, Verdict::Then);

    fixture.move_to([2, 1, 3]);
    assert_eq!(fixture.finish_all(1, &attempt), Code::WrongGroup);
    assert_eq!(fixture.cluster.open_intents(), [attempt.intent(0)]);
    fixture.move_to([2, 2, 3]);
    assert_eq!(fixture.finish_all(2, &attempt), Code::Ok);
    assert_eq!(fixture.values(), ["x"; 3]);
}

#[test]
fn commit_writes_exactly_the_shards_without_a_vote() {
    for (owners, code, value) in
        [([1, 3, 3], Code::Ok, "x"), ([3, 3, 3], Code::Ok, "x"), ([1, 2, 3], Code::OutDated, "-")]
    {
        let mut fixture = Fixture::with_owners([1, 3, 3]);
        let mut attempt = fixture.begin(append_to_all("x"));
        fixture.cluster.prepare(&mut attempt, 0).expect("the participant votes");
        fixture.move_to(owners);
        assert_eq!(fixture.cluster.commit_attempt(&attempt).0.code(), code, "{owners:?}");
        assert_eq!(fixture.value(B), value, "{owners:?}");
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.values(), [value; 3], "{owners:?}");
    }
}

#[test]
fn commit_deletes_earlier_decisions_of_its_group() {
    for (owners, left) in [([1, 3, 3], 0), ([1, 2, 3], 1)] {
        let mut fixture = Fixture::with_owners(owners);
        let first = fixture.committed(ops(vec![put(A, b"", 0), get(B)]));
        fixture.finish_all(1, &first);
        let second = fixture.prepared(ops(vec![put(A, b"", 0), get(P)]));
        let mut write = fixture.cluster.commit_command(&second);
        write.commit.as_mut().expect("the write is a commit").forget.push(first.id);
        assert_eq!(fixture.group(3).commit(Kind::Write(write)).code(), Code::Ok);
        assert_eq!([1, 2].map(|shard| fixture.status(shard).decisions), [left, 1]);
    }
}

#[test]
fn one_read_covers_all_shards_of_a_group_and_asks_for_all_ticks() {
    let mut fixture = Fixture::with_owners([1, 1, 3]);
    fixture.write(OpKind::Txn(ops(vec![put(A, b"a", 100), put(B, b"b", 100)])));
    let read = ops(vec![get(B), get(A)]);
    let QueryResult::ReadTxn(votes) = fixture.read_txn(read.clone()) else { panic!("expected votes") };
    let found = votes.iter().map(|vote| (vote.shard, text(&vote.evaluation.then_reply.results[0])));
    assert_eq!(found.collect::<Vec<_>>(), [(0, "a".to_owned()), (1, "b".to_owned())]);
    fixture.cluster.now_ms += 100;
    assert_eq!(fixture.read_txn(read.clone()), QueryResult::NeedsTick(vec![ShardId(0), ShardId(1)]));
    fixture.move_to([2, 1, 3]);
    assert!(matches!(fixture.read_txn(read), QueryResult::Reply(it) if it.code() == Code::WrongGroup));
}
