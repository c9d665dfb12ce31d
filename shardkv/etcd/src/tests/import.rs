//! What an import refuses, and how it ends. `model.rs` checks the data that it stores.

use flotilla_etcd_messages::keyspace::{FinishImportRequest, ImportRequest, Lease, SetQuotaRequest};

use super::*;
use crate::limits::PAGE_LEASES_MAX;

/// The id of the keyspace with the generation 1.
pub(super) const ID: u64 = 0x0101_0101_0101_0101;

pub(super) fn finish(revision: i64) -> Kind {
    Kind::FinishImport(FinishImportRequest { id: ID, revision, raises_revision: false })
}

fn importing() -> Shard {
    let mut shard = Shard::empty();
    shard.run(create(1, Some(10))).unwrap();
    shard
}

fn kv(key: &str, revision: i64, lease: i64) -> KeyValue {
    KeyValue {
        key: bytes(key),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease,
        value: bytes("v"),
    }
}

fn listed(kv: KeyValue) -> Kind {
    Kind::Import(ImportRequest { id: ID, kvs: vec![kv], ..Default::default() })
}

fn event(kv: KeyValue, first_sub: u32) -> Kind {
    let events = vec![Event { kv: Some(kv), ..Default::default() }];
    Kind::Import(ImportRequest { id: ID, events, first_sub, ..Default::default() })
}

fn leases(ids: impl IntoIterator<Item = i64>) -> Kind {
    let leases =
        ids.into_iter().map(|id| Lease { id, granted_ttl_seconds: 5, ..Default::default() }).collect();
    Kind::Import(ImportRequest { id: ID, leases, ..Default::default() })
}

#[test]
fn import_refuses_clients_gaps_and_impossible_keys() {
    let mut shard = importing();
    assert_eq!(shard.ops([get("a")]), Err(Reason::Importing));
    assert_eq!(shard.run_as(Kind::Txn(txn_of([put("a", "", 0)])), true), Err(Reason::Importing));
    shard.run(event(kv("a", 11, 0), 0)).unwrap();
    let bad = [
        event(kv("b", 13, 0), 0),
        event(kv("b", 12, 0), 1),
        event(kv("b", 11, 0), 2),
        listed(kv("b", 11, 0)),
        listed(kv("b", 0, 0)),
        listed(KeyValue { version: 0, ..kv("b", 5, 0) }),
        finish(12),
    ];
    for kind in bad {
        assert_eq!(shard.run(kind.clone()), Err(Reason::Invalid), "{kind:?}");
    }
    shard.run(finish(11)).unwrap();
    shard.run(finish(11)).unwrap();
    assert_eq!(shard.run(event(kv("b", 12, 0), 0)), Err(Reason::Invalid));
    assert_eq!((shard.events(10), shard.kvs_at(10)), (Err(Reason::Compacted), Ok(Vec::new())));
}

#[test]
fn import_replaces_only_a_keyspace_without_data_of_clients() {
    let mut shard = Shard::new();
    shard.run(create(2, Some(10))).unwrap();
    shard.run(create(3, Some(20))).unwrap();
    assert_eq!(shard.run(listed(kv("a", 5, 0))), Err(Reason::KeyspaceNotFound));
    let mut written = Shard::new();
    written.put("a", "");
    assert_eq!(written.run(create(2, Some(10))), Err(Reason::KeyspaceExists));
}

#[test]
fn import_respects_the_quota_but_may_be_repeated() {
    let mut shard = importing();
    shard.run(Kind::SetQuota(SetQuotaRequest { quota_bytes: 100 })).unwrap();
    let results = ["a", "a", "b"].map(|key| shard.run(listed(kv(key, 5, 0))).map(drop));
    assert_eq!(results, [Ok(()), Ok(()), Err(Reason::NoSpace)]);
}

#[test]
fn leases_start_when_the_import_finishes() {
    let mut shard = importing();
    shard.run(listed(kv("known", 5, 1))).unwrap();
    shard.run(listed(kv("unknown", 5, -1))).unwrap();
    shard.run(leases(1..=PAGE_LEASES_MAX as i64 + 1)).unwrap();
    let mut revoke = |id| shard.run_as(Kind::Revoke(LeaseRevokeRequest { id }), true).map(drop);
    assert_eq!([revoke(1), revoke(2)], [Err(Reason::Invalid), Ok(())]);
    shard.wait(100_000);
    assert!(shard.run(finish(10)).unwrap().keyspace.unwrap().is_importing);
    shard.time_ms += 5000;
    assert!(shard.expire_one());
    assert!(!shard.run(finish(10)).unwrap().keyspace.unwrap().is_importing);
    assert_eq!(names(&shard.kvs_at(0).unwrap()), "known unknown");
    (3..=PAGE_LEASES_MAX as i64 + 1).for_each(|id| shard.revoke(id).unwrap());
    shard.wait(5000);
    assert_eq!(names(&shard.kvs_at(0).unwrap()), "unknown");
    shard.wait(55_000);
    assert_eq!((shard.state().keys, shard.state().leases), (0, 0));
}

#[test]
fn restore_during_an_import_raises_the_revision_at_its_end() {
    let mut shard = importing();
    shard.raise(5000);
    shard.run(event(kv("a", 11, 0), 0)).unwrap();
    let state = shard.run(finish(11)).unwrap().keyspace.unwrap();
    assert!(state.revision >= START_MS as i64 && state.compacted == state.revision);
    assert_eq!(shard.run(finish(11)).unwrap().keyspace, Some(state));
    assert_eq!((shard.events(12), shard.kvs_at(0)), (Err(Reason::Compacted), Ok(vec![kv("a", 11, 0)])));
}

#[test]
fn import_that_replaces_a_keyspace_ends_above_its_revision_even_if_it_starts_again() {
    const AHEAD_OF_THE_CLOCK: i64 = 1 << 55;
    let replace = |id, import_revision| {
        let generation = vec![3; 16].into();
        Kind::Create(CreateRequest { generation, quota_bytes: 0, import_revision, replaces: Some(id) })
    };
    let mut shard = Shard::empty();
    shard.run(create(2, None)).unwrap();
    shard.raise(AHEAD_OF_THE_CLOCK.unsigned_abs());
    shard.put("old", "");
    assert_eq!(shard.run(replace(ID, Some(10))), Err(Reason::KeyspaceExists));
    assert_eq!(shard.run(replace(2 * ID, None)), Err(Reason::Invalid));
    shard.run(replace(2 * ID, Some(10))).unwrap();
    shard.run(create(1, Some(20))).unwrap();
    shard.run(listed(kv("new", 5, 0))).unwrap();
    let state = shard.run(finish(20)).unwrap().keyspace.unwrap();
    assert!(state.revision > AHEAD_OF_THE_CLOCK + 1 && state.compacted == state.revision);
    assert_eq!(names(&shard.kvs_at(0).unwrap()), "new");
}

#[test]
fn import_raises_the_revision_by_unix_time_and_at_least_to_the_counter_of_the_shard() {
    let by_clock = flotilla_types::clock::raised_counter(10, START_MS);
    for first_revision in [1, 2 * by_clock] {
        let offset_ms = 86_400_000;
        let mut shard = Shard { time_ms: START_MS + offset_ms, offset_ms, first_revision, ..importing() };
        let request = FinishImportRequest { id: ID, revision: 10, raises_revision: true };
        shard.run(Kind::FinishImport(request)).unwrap();
        assert_eq!(shard.state().revision.unsigned_abs(), by_clock.max(first_revision));
    }
}
