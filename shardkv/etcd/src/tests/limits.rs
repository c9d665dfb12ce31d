//! Requests at and beyond the limits.

use flotilla_etcd_messages::rpc::Compare;

use super::*;
use crate::limits::*;

/// Returns a key of the greatest length.
fn long_key(number: u64) -> String {
    format!("{number:0KEY_BYTES_MAX$}")
}

#[test]
fn oversized_requests_are_refused() {
    let mut shard = Shard::new();
    assert_eq!(shard.ops([put(&(long_key(0) + "x"), "", 0)]), Err(Reason::Limit));
    assert_eq!(shard.ops([put("a", &"x".repeat(REQUEST_BYTES_MAX), 0)]), Err(Reason::RequestTooLarge));
    let deepest = (1..TXN_DEPTH_MAX).fold(get("a"), |op, _| nested([op]));
    assert!(shard.ops([deepest.clone()]).is_ok());
    assert_eq!(shard.ops([nested([deepest])]), Err(Reason::Limit));
    let wide = (0..2).fold(get("a"), |op, _| nested(vec![op; 30]));
    assert_eq!(shard.ops(vec![wide; 30]), Err(Reason::Limit));
    let write = Request { kind: Some(Kind::Txn(txn_of([put("a", "", 0)]))), is_copy: false };
    for request in [write, Request::default()] {
        let response = crate::read(&shard, &shard.key, &request, START_MS).unwrap();
        assert!(matches!(response.kind, Some(response::Kind::Failure(f)) if f.reason() == Reason::Invalid));
    }
}

#[test]
fn full_lease_refuses_a_further_key_and_can_still_expire() {
    let mut shard = Shard::new();
    shard.grant(7, 2).unwrap();
    let keys_max = DELETED_KEY_BYTES_MAX / KEY_BYTES_MAX as u64;
    (0..keys_max).for_each(|number| drop(shard.ops([put(&long_key(number), "", 7)]).unwrap()));
    assert_eq!(shard.ops([put(&long_key(keys_max), "", 7)]), Err(Reason::Limit));
    shard.ops([put(&long_key(0), "again", 7), put(&long_key(keys_max), "", 0)]).unwrap();
    assert_eq!(shard.ops([delete("\0", "\0")]), Err(Reason::Limit));
    let revision = shard.state().revision;
    shard.wait(2000);
    assert_eq!((shard.state().keys, shard.state().revision), (1, revision + 1));
}

#[test]
fn large_range_is_refused_in_a_transaction_but_read_in_pages() {
    let mut shard = Shard::new();
    let value = "x".repeat(1024 * 1024);
    (0..8).for_each(|number| shard.put(&number.to_string(), &value));
    assert_eq!(shard.ops([put("a", "", 0), Op::RequestRange(all())]), Err(Reason::Limit));
    let newest = Op::RequestRange(RangeRequest { limit: 1, sort_order: 2, ..all() });
    assert!(shard.ops(vec![newest.clone(); 3]).is_ok());
    assert_eq!(shard.ops(vec![newest; 5]), Err(Reason::Limit));
    assert_eq!(shard.kvs_at(0).unwrap().len(), 8);
}

#[test]
fn pages_end_after_bounded_work_even_if_they_are_empty() {
    let mut shard = Shard::new();
    for batch in 0..=PAGE_READ_ROWS_MAX / TXN_OPS_MAX {
        shard.ops((0..TXN_OPS_MAX).map(|number| put(&format!("{batch}/{number}"), "", 0))).unwrap();
    }
    let request = RangeReader::new(RangeRequest { revision: 1, ..all() }).unwrap().next_page().unwrap();
    let Some(response::Kind::Page(page)) = shard.run(Kind::Page(request)).unwrap().kind else { panic!() };
    assert!(page.count == 0 && !page.next.is_empty());
    let request = EventsRequest { key: bytes("other"), ..Default::default() };
    let Some(response::Kind::Events(events)) = shard.run(Kind::Events(request)).unwrap().kind else {
        panic!()
    };
    assert!(
        events.events.is_empty() && (100..=shard.state().revision).contains(&events.next.unwrap().revision)
    );
    let count = Op::RequestRange(RangeRequest { count_only: true, ..all() });
    assert_eq!(shard.ops(vec![count; 16]), Err(Reason::Limit));
}

#[test]
fn empty_ranges_count_towards_the_work_of_a_transaction() {
    let mut shard = Shard::new();
    let range = Op::RequestRange(all());
    let compare = Compare { key: bytes("a"), range_end: bytes("b"), ..Compare::default() };
    let flat = TxnRequest {
        compare: vec![compare.clone(); TXN_OPS_MAX],
        ..txn_of(vec![range.clone(); TXN_OPS_MAX])
    };
    assert!(shard.txn(flat).unwrap().succeeded);
    let comparing = Op::RequestTxn(TxnRequest { compare: vec![compare; 50], ..TxnRequest::default() });
    for op in [nested(vec![range; 50]), comparing] {
        shard.scans.set(0);
        assert_eq!(shard.ops(vec![op; 50]), Err(Reason::Limit));
        assert_eq!(shard.scans.get(), TXN_SCANS_MAX + 1);
    }
}

#[test]
fn revocation_reads_one_row_for_each_key_and_a_range_deletion_only_scans() {
    const KEYS: usize = 120;
    let mut shard = Shard::new();
    shard.grant(7, 60).unwrap();
    for prefix in ["a", "b"] {
        shard.ops((0..KEYS).map(|number| put(&format!("{prefix}{number}"), "v", 7))).unwrap();
    }
    let mut reads_per_key = |run: fn(&mut Shard)| {
        shard.gets.set(0);
        shard.lookups = 0;
        run(&mut shard);
        (shard.gets.get() + shard.lookups) / KEYS
    };
    assert_eq!(reads_per_key(|shard| drop(shard.ops([delete("a", "b")]).unwrap())), 0);
    assert_eq!(reads_per_key(|shard| shard.revoke(7).unwrap()), 1);
    assert_eq!(shard.state().keys, 0);
}
