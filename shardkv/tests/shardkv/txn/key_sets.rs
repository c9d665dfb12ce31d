//! The version of a shard's key set, and the lock that a comparison of it takes.

use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{Condition, Verdict};
use flotilla_shardkv::api::{Code, KeySet, Query, QueryResult, ScanQuery, Txn};
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{append, delete, get, put, to_bytes};
use flotilla_types::ShardId;

use super::{A, A2, A3, Fixture, P, P2, ops};

impl Fixture {
    fn scan_key_sets(&mut self, start: &[u8]) -> QueryResult {
        let shards = vec![ShardId(0), ShardId(2)];
        let scan = ScanQuery { shards, start: to_bytes(start), key_sets: true, ..ScanQuery::default() };
        self.serving(0).leader.query(Query::Scan { scan, now_ms: 0 })
    }

    /// Returns the key set of shard 0.
    pub(super) fn key_set(&mut self) -> KeySet {
        let QueryResult::Page(mut page) = self.scan_key_sets(b"") else { panic!("expected a page") };
        assert_eq!((page.rows.len(), page.omitted_shards), (0, vec![ShardId(2)]));
        page.key_sets.remove(0)
    }

    /// Returns a transaction that runs `then_ops` if shard 0 still has the keys that it has now.
    fn if_same_keys(&mut self, then_ops: Vec<OpKind>) -> Txn {
        txn(vec![compare(A3, Condition::KeySetVersion(self.key_set().version))], then_ops, Vec::new())
    }
}

#[test]
fn version_changes_with_the_keys_and_their_expiry_times_only() {
    let mut fixture = Fixture::new();
    for (op, changes, keys) in [
        (put(A, b"1", 0), true, 1),
        (put(A, b"2", 0), false, 1),
        (delete(A2), false, 1),
        (OpKind::Txn(ops(vec![delete(A), put(A2, b"", 0)])), true, 1),
        (delete(A2), true, 0),
        (append(A, b"1"), true, 1),
        (put(A, b"2", 100), true, 1),
        (append(A, b"3"), false, 1),
    ] {
        let check = fixture.if_same_keys(Vec::new());
        let first_round = fixture.vote(check.clone());
        fixture.write(op.clone());
        assert_eq!(fixture.is_unchanged(&first_round), !changes, "{op:?}");
        assert_eq!(fixture.write(OpKind::Txn(check)).code() == Code::CompareFailed, changes, "{op:?}");
        assert_eq!(fixture.key_set().keys, keys, "{op:?}");
    }
    let version = fixture.key_set().version;
    fixture.cluster.now_ms += 1000;
    assert_eq!((fixture.sweep(), fixture.key_set().version), (0, version));
    assert!(matches!(fixture.scan_key_sets(A), QueryResult::Reply(it) if it.code() == Code::Invalid));
}

#[test]
fn unfinished_creation_locks_the_key_set_and_then_changes_it() {
    let mut fixture = Fixture::new();
    fixture.prepared(ops(vec![get(A2), get(P)]));
    assert!(!fixture.key_set().is_locked);
    fixture.committed(ops(vec![put(A, b"", 0), delete(P)]));
    assert!(fixture.key_set().is_locked);
    let local = fixture.if_same_keys(Vec::new());
    let across = fixture.if_same_keys(vec![delete(P2)]);
    assert!(matches!(fixture.read_txn(local.clone()), QueryResult::Locked(_)));
    assert_eq!(fixture.write(OpKind::Txn(local)).code(), Code::KeyLocked);
    assert_eq!(fixture.try_prepare(across.clone()), Code::KeyLocked);
    fixture.cluster.resolve_txns();
    assert!(!fixture.key_set().is_locked);
    assert_eq!(fixture.run(across).code(), Code::CompareFailed);
}

#[test]
fn comparison_keeps_all_writes_out_of_the_shard_until_it_finishes() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"a", 0));
    let flush = fixture.if_same_keys(vec![delete(A), delete(P)]);
    fixture.assign([2, 2, 3]);
    fixture.cluster.settle();
    let attempt = fixture.prepared(flush);
    assert_eq!(fixture.write(put(A2, b"", 0)).code(), Code::KeyLocked);
    assert_eq!(fixture.try_prepare(ops(vec![put(A2, b"", 0), get(P2)])), Code::KeyLocked);
    assert_eq!(fixture.value(A2), "-");
    assert_eq!(fixture.cluster.commit_attempt(&attempt).1, Verdict::Then);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.key_set().keys, 0);
    assert_eq!(fixture.write(put(A2, b"", 0)).code(), Code::Ok);
}
