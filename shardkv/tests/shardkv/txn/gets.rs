//! `Query::Gets` answers as a read-only transaction does, or leaves the read to one.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Get, Tick};
use flotilla_shardkv::merge_evaluations;
use flotilla_shardkv_testkit::cluster::{get, put};

use super::*;

const UNSERVED: QueryResult = QueryResult::Gets(None);

impl Fixture {
    fn gets(&mut self, keys: &[&[u8]], bytes_max: usize) -> QueryResult {
        let gets = keys.iter().map(|key| Get { key: to_bytes(key), any_type: false }).collect();
        let query = Query::Gets { gets, now_ms: self.cluster.now_ms, bytes_max };
        self.group(1).leader.query(query)
    }
}

/// Returns a cluster whose group 1 serves the shards of `A` and `B`, which expire in 100 ms.
fn two_shards() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.move_to([1, 1, 3]);
    fixture.write(OpKind::Txn(ops(vec![put(A, b"a", 100), put(B, b"b", 100)])));
    fixture
}

#[test]
fn reply_is_that_of_the_transaction() {
    let mut fixture = two_shards();
    fixture.cluster.now_ms += 30;
    let keys = [B, A2, A, B];
    let txn = ops(keys.map(get).into());
    let QueryResult::ReadTxn(votes) = fixture.read_txn(txn.clone()) else { panic!("expected votes") };
    let evaluations = votes.into_iter().map(|vote| (ShardId(vote.shard), vote.evaluation)).collect();
    let expected = merge_evaluations(&txn, SHARDS, &evaluations);
    assert_eq!(expected.results[0].ttl_ms, 70);
    assert_eq!(fixture.gets(&keys, 3), QueryResult::Gets(Some(expected)));
    assert_eq!(fixture.gets(&keys, 2), UNSERVED);
}

#[test]
fn lock_or_shard_of_another_group_is_left_to_the_transaction() {
    let mut fixture = two_shards();
    assert_eq!(fixture.gets(&[A, P], 9), UNSERVED);
    fixture.prepared(ops(vec![put(A, b"", 0), get(P)]));
    assert_eq!(fixture.gets(&[B, A], 9), UNSERVED);
    assert!(matches!(fixture.gets(&[B, A2], 9), QueryResult::Gets(Some(_))));
}

#[test]
fn keys_with_one_deadline_are_never_seen_to_expire_apart() {
    let mut fixture = two_shards();
    let due_ms = fixture.cluster.now_ms + 100;
    // An earlier leader's clock was ahead.
    fixture.group(1).commit(Kind::Tick(Tick { shard: 0, now_ms: due_ms }));
    assert_eq!(fixture.gets(&[A, B], 9), UNSERVED);
    fixture.cluster.now_ms = due_ms;
    assert_eq!(fixture.gets(&[A, B], 9), QueryResult::NeedsTick(vec![ShardId(1)]));
}
