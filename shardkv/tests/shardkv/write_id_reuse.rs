//! A write id that is used for a second operation is refused, while a true retry still gets its reply.

use std::collections::BTreeSet;

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::Code;
use flotilla_shardkv::api::op::{CompareAndSet, Expected, Kind as OpKind};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::values::SessionRow;
use flotilla_shardkv_testkit::cluster::{append, atomic, cas, delete, get, invariants, put, to_bytes};

use crate::clock_reset::Shard;

/// Operations that differ in one detail each.
fn operations() -> Vec<OpKind> {
    let with_ttl = CompareAndSet { key: to_bytes(b"a"), expected: None, new: Some(to_bytes(b"")), ttl_ms: 9 };
    vec![
        put(b"a", b"bc", 0),
        put(b"ab", b"c", 0),
        put(b"a", b"bd", 0),
        put(b"a", b"bc", 9),
        append(b"a", b"bc"),
        delete(b"a"),
        delete(b"b"),
        cas(b"a", None, None),
        cas(b"a", None, Some(b"")),
        OpKind::CompareAndSet(with_ttl),
        cas(b"a", Some(Expected::Value(to_bytes(b""))), None),
        cas(b"a", Some(Expected::Version(0)), None),
        atomic(vec![delete(b"a")]),
        atomic(vec![delete(b"a"), get(b"a")]),
        atomic(vec![get(b"a"), delete(b"a")]),
    ]
}

#[test]
fn every_other_operation_is_refused_and_writes_nothing() {
    for first in operations() {
        let mut shard = Shard::new(KvLimits::default());
        let id = shard.cluster.fresh_id();
        let reply = shard.write(id, first.clone());
        assert!(reply.is_outcome(), "{first:?}: {reply:?}");
        let digest = shard.serving().leader.digest();
        for second in operations().into_iter().filter(|second| *second != first) {
            assert_eq!(shard.write(id, second.clone()).code(), Code::WriteIdReused, "{first:?}, {second:?}");
        }
        assert_eq!(shard.write(id, first), reply);
        assert_eq!(shard.serving().leader.digest(), digest);
    }
}

#[test]
fn reuse_is_refused_after_restart_move_restore_and_during_a_freeze() {
    let mut shard = Shard::new(KvLimits::default());
    let id = shard.cluster.fresh_id();
    shard.write(id, append(b"k", b"first"));
    let check = |shard: &mut Shard, when: &str| {
        assert_eq!(shard.write(id, append(b"k", b"other")).code(), Code::WriteIdReused, "{when}");
        let retry = shard.write(id, append(b"k", b"first"));
        assert_eq!((retry.code(), retry.version), (Code::Ok, 1), "{when}");
        assert_eq!(shard.get("k").as_deref(), Some("first"), "{when}");
    };
    shard.serving().leader = shard.serving().leader.clone_from_rows();
    check(&mut shard, "after a snapshot");
    shard.complete_move();
    check(&mut shard, "after a move");
    shard.dump_and_restore();
    check(&mut shard, "after a restore");
    shard.freeze();
    check(&mut shard, "during a freeze");
}

/// Dumps contain fingerprints. If one changed, a retry after a restore would be refused as a reuse.
#[test]
fn fingerprints_are_stable() {
    let mut shard = Shard::new(KvLimits::default());
    for op in operations() {
        shard.run(op);
    }
    let rows = invariants::rows(&shard.serving().leader, b"", b"").into_iter();
    let sessions = rows.filter(|(key, _)| matches!(RowKey::decode(key), Some(RowKey::Session { .. })));
    let fingerprints: BTreeSet<_> =
        sessions.filter_map(|(_, value)| Some(SessionRow::decode(&value)?.fingerprint)).collect();
    assert_eq!(fingerprints.len(), operations().len());
    assert_eq!(fingerprints.into_iter().fold(0, |all, one| all ^ one), 4_162_583_053);
}
