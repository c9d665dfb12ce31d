//! Old revisions, the timers, the quota, leases, and the life of a keyspace.

use flotilla_etcd_messages::keyspace::{DeleteRequest, LeasesRequest, SetQuotaRequest};
use flotilla_etcd_messages::rpc::LeaseTimeToLiveRequest;

use super::import::ID;
use super::*;
use crate::limits::PAGE_LEASES_MAX;

const MINUTE_MS: u64 = 60_000;

#[test]
fn old_revision_of_a_hot_key_takes_few_reads() {
    let mut shard = Shard::new();
    for number in 0..2500 {
        shard
            .ops([if number % 3 == 2 { delete("a", "") } else { put("a", &number.to_string(), 0) }])
            .unwrap();
    }
    for number in (0..2500).step_by(37) {
        shard.gets.set(0);
        let values = Vec::from_iter(shard.kvs_at(number + 2).unwrap().into_iter().map(|kv| kv.value));
        assert_eq!(values, Vec::from_iter((number % 3 != 2).then(|| number.to_string())));
        assert!(shard.gets.get() < 80, "{} reads", shard.gets.get());
    }
}

#[test]
fn events_outlast_a_compaction_until_it_is_purged() {
    let mut shard = Shard::new();
    ["1", "2", "3"].into_iter().for_each(|value| shard.put("a", value));
    shard.compact(3).unwrap();
    shard.wait(900);
    shard.compact(4).unwrap();
    assert_eq!(shard.events(2).unwrap().len(), 3);
    shard.wait(200);
    assert_eq!(shard.events(2), Err(Reason::Compacted));
    let has_prev_kv = |events: Vec<Event>| Vec::from_iter(events.iter().map(|event| event.prev_kv.is_some()));
    assert_eq!(has_prev_kv(shard.events(3).unwrap()), [false, true]);
    shard.wait(1000);
    assert_eq!((has_prev_kv(shard.events(4).unwrap()), shard.state().purged), (vec![false], 4));
}

#[test]
fn history_is_kept_for_an_hour_and_an_idle_keyspace_then_has_no_timer() {
    let mut shard = Shard::new();
    for minute in 0..100 {
        shard.put("a", "");
        shard.wait(MINUTE_MS);
        let state = shard.state();
        let kept = state.revision - state.compacted;
        assert!(
            if minute < 59 { state.compacted == 0 } else { (59..=70).contains(&kept) },
            "{minute}: {kept}"
        );
    }
    shard.wait(71 * MINUTE_MS);
    assert_eq!(shard.state().purged, 101);
    assert!(shard.rows.values().all(|row| row.expires_at_ms == 0));
}

fn with_quota(quota_bytes: u64) -> Shard {
    let mut shard = Shard::new();
    shard.run(Kind::SetQuota(SetQuotaRequest { quota_bytes })).unwrap();
    shard
}

#[test]
fn quota_that_history_fills_clears_by_itself() {
    let mut shard = with_quota(1000);
    let puts = (0..100).take_while(|_| shard.ops([put("a", "value", 0)]).is_ok()).count();
    assert_eq!((puts, shard.grant(1, 10)), (8, Err(Reason::NoSpace)));
    shard.wait(5000);
    shard.put("a", "value");
}

#[test]
fn quota_that_keys_fill_keeps_the_history_and_clears_after_a_deletion() {
    let mut shard = with_quota(1000);
    (0..8).for_each(|number| shard.put(&number.to_string(), ""));
    shard.wait(MINUTE_MS);
    assert_eq!((shard.ops([put("a", "", 0)]), shard.state().compacted), (Err(Reason::NoSpace), 0));
    shard.ops([delete("0", "4")]).unwrap();
    shard.wait(5000);
    shard.put("a", "");
}

#[test]
fn quota_clears_after_a_revision_that_deletes_its_own_put() {
    let mut shard = with_quota(100);
    shard.ops([put("a", "", 0), delete("a", "\0")]).unwrap();
    assert_eq!(shard.ops([put("a", "", 0)]), Err(Reason::NoSpace));
    assert!(shard.state().is_full());
    shard.wait(5000);
    assert!(!shard.state().is_full());
    shard.put("a", "");
}

#[test]
fn lease_keeps_its_row_version_and_expires_in_one_revision() {
    let mut shard = Shard::new();
    shard.grant(7, -5).unwrap();
    assert_eq!(
        [shard.grant(7, 5), shard.grant(8, i64::MAX)],
        [Err(Reason::LeaseExists), Err(Reason::LeaseTtlTooLarge)]
    );
    let lease =
        |shard: &mut Shard| match shard.run(Kind::Lease(LeaseTimeToLiveRequest { id: 7, keys: false }))?.kind
        {
            Some(response::Kind::Lease(lease)) => Ok(lease),
            _ => Err(Reason::Unspecified),
        };
    let granted = lease(&mut shard).unwrap();
    for key in ["d", "c", "b", "a"] {
        shard.ops([put(key, "", 7)]).unwrap();
    }
    shard.put("b", "kept");
    shard.wait(1999);
    let last = lease(&mut shard).unwrap();
    assert_eq!((last.granted_ttl_seconds, last.remaining_ms, last.row_version), (2, 1, granted.row_version));
    assert_eq!(shard.rows[&last.row_key].expires_at_ms, START_MS + 2000);
    shard.wait(1);
    let deleted = Vec::from_iter(shard.events(7).unwrap().into_iter().filter_map(|event| event.kv));
    assert_eq!((&*names(&deleted), shard.state().revision), ("a c d", 7));
    assert_eq!(lease(&mut shard), Err(Reason::LeaseNotFound));
}

#[test]
fn leases_are_listed_in_pages() {
    let mut shard = Shard::new();
    (1..=PAGE_LEASES_MAX as i64 + 1).for_each(|id| shard.grant(id, 5).unwrap());
    let mut page = |cursor| match shard.run(Kind::Leases(LeasesRequest { cursor })).unwrap().kind {
        Some(response::Kind::Leases(page)) => page,
        _ => panic!("not leases"),
    };
    let first = page(Bytes::new());
    let last = page(first.cursor);
    assert_eq!((first.leases.len(), last.leases.len(), last.cursor.len()), (PAGE_LEASES_MAX, 1, 0));
    assert_eq!((last.leases[0].id, last.leases[0].remaining_ms), (PAGE_LEASES_MAX as i64 + 1, 5000));
}

#[test]
fn due_rows_of_a_deleted_keyspace_spare_its_successor() {
    let mut shard = Shard::new();
    shard.grant(7, 2).unwrap();
    shard.ops([put("a", "", 7)]).unwrap();
    assert_eq!(shard.run(create(2, None)), Err(Reason::KeyspaceExists));
    assert_eq!(shard.run(create(1, None)).unwrap().keyspace.unwrap().revision, 2);
    assert_eq!(shard.run(Kind::Delete(DeleteRequest { id: ID + 1 })), Err(Reason::KeyspaceNotFound));
    shard.run(Kind::Delete(DeleteRequest { id: ID })).unwrap();
    assert_eq!(shard.kvs_at(0), Err(Reason::KeyspaceNotFound));
    assert_eq!(shard.run(create(1, None)), Err(Reason::Invalid));
    shard.run(create(2, None)).unwrap();
    shard.grant(7, 100).unwrap();
    shard.ops([put("a", "", 7)]).unwrap();
    shard.wait(3000);
    assert_eq!((&*names(&shard.kvs_at(0).unwrap()), shard.state().revision), ("a", 2));
}

#[test]
fn keyspace_in_a_restored_shard_starts_at_a_raised_revision() {
    let mut shard = Shard { first_revision: 5000, ..Shard::empty() };
    shard.run(create(1, None)).unwrap();
    shard.put("a", "");
    assert_eq!((shard.events(4999), shard.events(5000).unwrap().len()), (Err(Reason::Compacted), 1));
    assert_eq!(crate::describe(&shard.rows[&shard.key].value.clone()), Some(shard.state()));
}

#[test]
fn stored_rows_keep_their_format() {
    let mut shard = Shard::new();
    shard.grant(7, 5).unwrap();
    shard.put("k", "u");
    shard.ops([put("k", "v", 7)]).unwrap();
    shard.compact(2).unwrap();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let rows = shard.rows.iter().map(|(key, row)| match key.get(crate::layout::PREFIX_BYTES..) {
        Some([tag, rest @ ..]) => format!("{} {} = {}", *tag as char, hex(rest), hex(&row.value)),
        _ => format!("header = {}", hex(&row.value)),
    });
    let expected = [
        "a 0000000000000007 = 08011001",
        "h  = 0a0101",
        "k 6b = 0a0208031002180220072801320208023801",
        "l 0000000000000007 = 0805",
        "m 00000000000000076b = ",
        "n  = ffffffffffffffff051b0674657374",
        "p  = 08021200",
        "r 000000000000000200000000 = 0a0a0a02080210021801280112016b1a01752001",
        "r 000000000000000300000000 = 0a120a020803100218022007280132020802380112016b1a01762001",
        "header = 01010101010101010101010101010101080310042884043082033880808080204001480150015801",
    ];
    assert_eq!(Vec::from_iter(rows), expected);
}
