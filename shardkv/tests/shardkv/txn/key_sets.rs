//! The version of a shard's key set, and the lock that a comparison of it takes.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{Condition, Verdict};
use flotilla_shardkv::api::{Code, KeySet, KeySetVersion, Query, QueryResult, ScanQuery, Txn};
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{append, delete, get, keep_alive, put, to_bytes};
use flotilla_types::ShardId;
use flotilla_types::keys::{database_key, database_prefix};

use super::{A, A2, A3, Fixture, P, P2, ops};

impl Fixture {
    fn scan_key_sets(&mut self, start: &[u8], prefixes: &[&[u8]]) -> QueryResult {
        let key_set_prefixes = prefixes.iter().copied().map(to_bytes).collect();
        let shards = vec![ShardId(0), ShardId(2)];
        let scan = ScanQuery { shards, start: to_bytes(start), key_set_prefixes, ..ScanQuery::default() };
        self.serving(0).leader.query(Query::Scan { scan, now_ms: 0 })
    }

    /// Returns the key set of shard 0.
    pub(super) fn key_set(&mut self) -> KeySet {
        self.key_set_of(&[b""])
    }

    /// Makes shard 0 track `prefixes`, and returns whether that took a command.
    fn track(&mut self, prefixes: &[&[u8]], account: u64) -> bool {
        let prefixes: Vec<_> = prefixes.iter().copied().map(to_bytes).collect();
        let now_ms = self.cluster.now_ms;
        let group = self.serving(0);
        let command = group.leader.kv.tracking_command([ShardId(0)], &prefixes, account, now_ms);
        let Some(command) = command else { return false };
        assert_eq!(group.commit(Kind::TrackPrefixes(command)).code(), Code::Ok);
        true
    }

    /// Returns whether `op` changes the version of `prefixes` in shard 0.
    fn changes_key_set(&mut self, prefixes: &[&[u8]], op: OpKind) -> bool {
        let before = self.key_set_of(prefixes).version;
        assert_eq!(self.write(op).code(), Code::Ok);
        self.key_set_of(prefixes).version != before
    }

    fn key_set_of(&mut self, prefixes: &[&[u8]]) -> KeySet {
        let QueryResult::Page(mut page) = self.scan_key_sets(b"", prefixes) else {
            panic!("expected a page")
        };
        assert_eq!((page.rows.len(), page.omitted_shards), (0, vec![ShardId(2)]));
        page.key_sets.remove(0)
    }

    /// Returns a transaction that runs `then_ops` if shard 0 still has the keys that it has now.
    fn if_same_keys(&mut self, then_ops: Vec<OpKind>) -> Txn {
        self.if_same_keys_in(&[0], then_ops)
    }

    fn if_same_keys_in(&mut self, databases: &[u8], then_ops: Vec<OpKind>) -> Txn {
        let prefixes: Vec<_> = databases.iter().copied().map(database_prefix).collect();
        let version = self.key_set_of(&prefixes.iter().map(|it| &it[..]).collect::<Vec<_>>()).version;
        let set = KeySetVersion { databases: databases.iter().map(|number| 1_u32 << number).sum(), version };
        txn(vec![compare(A3, Condition::KeySetVersion(set))], then_ops, Vec::new())
    }
}

#[test]
fn comparison_conflicts_with_the_writers_of_its_databases_only() {
    for (compared, written) in
        [&[0][..], &[1], &[0, 15]].into_iter().flat_map(|it| [(it, 0), (it, 1), (it, 15)])
    {
        let mut fixture = Fixture::new();
        let if_compared = |code| if compared.contains(&written) { code } else { Code::Ok };
        let create = |name| put(&database_key(written, &to_bytes(name)), b"", 0);
        let check = fixture.if_same_keys_in(compared, Vec::new());
        let first_round = fixture.vote(check.clone());
        fixture.committed(ops(vec![create(A), delete(P)]));
        assert_eq!(fixture.key_set().is_locked, written == 0);
        assert_eq!(fixture.write(OpKind::Txn(check.clone())).code(), if_compared(Code::KeyLocked));
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.write(OpKind::Txn(check)).code(), if_compared(Code::CompareFailed));
        assert_eq!(fixture.is_unchanged(&first_round), !compared.contains(&written));
        let flush = fixture.if_same_keys_in(compared, vec![delete(P)]);
        fixture.prepared(flush);
        assert_eq!(fixture.write(create(A2)).code(), if_compared(Code::KeyLocked));
    }
}

#[test]
fn move_does_not_hide_a_change_of_a_database() {
    let mut fixture = Fixture::new();
    assert!(!fixture.track(&[&database_prefix(1)], 1));
    let check = fixture.if_same_keys_in(&[1], Vec::new());
    fixture.write(put(&database_key(1, &to_bytes(A)), b"", 0));
    fixture.move_to([2, 2, 3]);
    assert_eq!(fixture.write(OpKind::Txn(check)).code(), Code::CompareFailed);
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
        (keep_alive(A, 200, 0), true, 1),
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
    assert!(matches!(fixture.scan_key_sets(A, &[A]), QueryResult::Reply(it) if it.code() == Code::Invalid));
}

#[test]
fn unfinished_creation_locks_the_key_set_and_then_changes_it() {
    let mut fixture = Fixture::new();
    fixture.prepared(ops(vec![get(A2), get(P)]));
    assert!(!fixture.key_set().is_locked);
    fixture.committed(ops(vec![put(A, b"", 0), delete(P)]));
    assert!(matches!(fixture.key_set(), KeySet { is_locked: true, oldest_writer: 2, newest_writer: 2, .. }));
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
fn comparison_keeps_all_writes_out_of_the_database_until_it_finishes() {
    let mut fixture = Fixture::new();
    fixture.write(put(A, b"a", 0));
    let flush = fixture.if_same_keys(vec![delete(A), delete(P)]);
    fixture.move_to([2, 2, 3]);
    let attempt = fixture.prepared(flush);
    assert_eq!(fixture.write(put(A2, b"", 0)).code(), Code::KeyLocked);
    assert_eq!(fixture.try_prepare(ops(vec![put(A2, b"", 0), get(P2)])), Code::KeyLocked);
    assert_eq!(fixture.value(A2), "-");
    assert_eq!(fixture.cluster.commit_attempt(&attempt).1, Verdict::Then);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.key_set().keys, 0);
    assert_eq!(fixture.write(put(A2, b"", 0)).code(), Code::Ok);
}

#[test]
fn tracked_prefixes_ignore_other_keys_across_a_move_until_their_lease_ends() {
    let mut fixture = Fixture::new();
    let prefixes = &[A, A2];
    assert!(!fixture.track(&[b""], 1));
    assert!(fixture.track(&[A], 1));
    assert!(fixture.changes_key_set(prefixes, put(A3, b"", 0)), "one prefix is not tracked");
    let version = fixture.key_set_of(prefixes).version;
    assert!(fixture.track(prefixes, 1));
    assert!(!fixture.track(prefixes, 1));
    fixture.write(delete(A3));
    fixture.move_to([2, 2, 3]);
    fixture.cluster.now_ms += 15_000;
    assert!(fixture.track(prefixes, 1));
    assert_eq!(fixture.key_set_of(prefixes).version, version);
    fixture.cluster.now_ms += 15_000;
    for (op, changes) in [
        (put(b"{b}", b"", 0), false),
        (put(b"{b}a1", b"", 0), true),
        (put(b"{b}a1", b"2", 0), false),
        (put(A2, b"", 0), true),
        (delete(b"{b}a1"), true),
    ] {
        assert_eq!(fixture.changes_key_set(prefixes, op.clone()), changes, "{op:?}");
    }
    fixture.cluster.now_ms += 15_000;
    assert!(fixture.changes_key_set(prefixes, put(A3, b"", 0)));
}

#[test]
fn transaction_locks_and_changes_only_the_prefixes_that_it_writes() {
    let mut fixture = Fixture::new();
    fixture.track(&[A, A2, A3], 1);
    fixture.committed(ops(vec![put(b"{b}m1", b"", 0), get(A3), delete(P)]));
    assert_eq!([A, A2, A3].map(|it| fixture.key_set_of(&[it]).is_locked), [false, true, false]);
    fixture.cluster.resolve_txns();
    let latest = fixture.key_set().version;
    assert_eq!([A, A2, A3].map(|it| fixture.key_set_of(&[it]).version == latest), [false, true, false]);
}

#[test]
fn user_with_too_many_prefixes_displaces_only_its_own() {
    let mut fixture = Fixture::new();
    fixture.track(&[A], 1);
    fixture.track(&[A2], 2);
    let bytes: Vec<u8> = (0..127).collect();
    fixture.track(&bytes.chunks(1).collect::<Vec<_>>(), 2);
    assert!(!fixture.changes_key_set(&[A], put(A3, b"", 0)));
    assert!(fixture.changes_key_set(&[A2], delete(A3)));
}
