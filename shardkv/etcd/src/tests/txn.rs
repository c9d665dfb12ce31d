//! Transactions and ranges, with the peculiarities of etcd.

use flotilla_etcd_messages::rpc::compare::{CompareResult, CompareTarget, TargetUnion};
use flotilla_etcd_messages::rpc::range_request::{SortOrder, SortTarget};
use flotilla_etcd_messages::rpc::response_op::Response as Reply;
use flotilla_etcd_messages::rpc::{Compare, ResponseHeader};

use super::*;

fn modified_at(key: &str, revision: i64) -> Compare {
    Compare {
        key: bytes(key),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn replies(response: TxnResponse) -> Vec<Reply> {
    response.responses.into_iter().map(|op| op.response.unwrap()).collect()
}

fn header_of(reply: &Reply) -> ResponseHeader {
    match reply {
        Reply::ResponseRange(range) => range.header,
        Reply::ResponsePut(put) => put.header,
        Reply::ResponseDeleteRange(delete) => delete.header,
        Reply::ResponseTxn(txn) => txn.header,
    }
    .unwrap()
}

#[test]
fn ranges_see_earlier_writes_but_nested_comparisons_do_not() {
    let mut shard = Shard::new();
    shard.put("a", "old");
    shard.put("c", "old");
    let unchanged = Op::RequestTxn(TxnRequest { compare: vec![modified_at("a", 2)], ..txn_of([get("a")]) });
    let ops = [delete("x", ""), put("a", "new", 0), put("b", "new", 0), delete("c", ""), unchanged];
    let replies = replies(shard.ops(ops.into_iter().chain([Op::RequestRange(all())])).unwrap());
    assert_eq!(Vec::from_iter(replies.iter().map(|reply| header_of(reply).revision)), [3, 4, 4, 4, 0, 4]);
    let [.., Reply::ResponseTxn(nested), Reply::ResponseRange(range)] = &replies[..] else { panic!() };
    assert!(nested.succeeded);
    assert_eq!((names(&range.kvs), &range.kvs[0].value[..]), ("a b".to_owned(), &b"new"[..]));
}

#[test]
fn comparison_holds_for_every_key_and_never_for_a_missing_value() {
    let mut shard = Shard::new();
    shard.ops([put("a", "1", 0), put("b", "2", 0)]).unwrap();
    let mut holds = |key: &str, range_end: &str, result: CompareResult, value: &str| {
        let compare = Compare {
            key: bytes(key),
            range_end: bytes(range_end),
            result: result.into(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(bytes(value))),
        };
        shard.txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() }).unwrap().succeeded
    };
    assert!(holds("a", "c", CompareResult::Greater, "0"));
    assert!(!holds("a", "c", CompareResult::Less, "2"));
    assert!(!holds("x", "", CompareResult::NotEqual, "1"));
    let is_absent = TxnRequest { compare: vec![modified_at("x", 0)], ..TxnRequest::default() };
    assert!(shard.txn(is_absent).unwrap().succeeded);
}

#[test]
fn duplicate_keys_are_refused_exactly_where_etcd_refuses_them() {
    let put = |key| put(key, "", 0);
    let either = Op::RequestTxn(TxnRequest { failure: list([put("a")]), ..txn_of([put("a")]) });
    let refused = [
        vec![put("a"), put("a")],
        vec![put("a"), delete("a", "")],
        vec![delete("a", "z"), delete("b", "c"), put("x")],
        vec![delete("b", "c"), delete("d", "e"), delete("a", "d"), put("d")],
        vec![put("a"), nested([delete("a", "b")])],
        vec![nested([delete("a", "")]), nested([put("a")])],
        vec![either.clone(), put("a")],
    ];
    let accepted = [
        vec![either],
        vec![delete("a", "c"), delete("a", "c"), put("c")],
        vec![put("b"), delete("a", "\0")],
        vec![nested([put("a")]), nested([delete("a", "")])],
    ];
    for ops in refused {
        assert_eq!(Shard::new().ops(ops.clone()), Err(Reason::DuplicateKey), "{ops:?}");
    }
    for ops in accepted {
        assert!(Shard::new().ops(ops.clone()).is_ok(), "{ops:?}");
    }
}

#[test]
fn errors_come_in_the_order_of_etcd() {
    let mut shard = Shard::new();
    let keep = PutRequest { key: bytes("a"), ignore_value: true, lease: 7, ..PutRequest::default() };
    assert_eq!(shard.run(Kind::Put(keep.clone())), Err(Reason::LeaseNotFound));
    assert_eq!(shard.ops([Op::RequestPut(keep)]), Err(Reason::KeyNotFound));
    let at = |revision| Op::RequestRange(RangeRequest { revision, ..all() });
    assert_eq!(shard.ops([at(9), put("a", "", 7)]), Err(Reason::LeaseNotFound));
    assert_eq!(shard.ops([put("a", "", 0), at(2)]), Err(Reason::FutureRevision));
    assert_eq!(shard.ops([at(-2)]), Err(Reason::Compacted));
    assert_eq!(shard.kvs_at(-2), Ok(Vec::new()));
    assert_eq!(shard.ops([put("a", "", 0), put("a", "", 0), get("")]), Err(Reason::EmptyKey));
    assert_eq!(shard.ops([get("a"), nested(vec![get(""); 127])]), Err(Reason::TooManyOps));
    assert_eq!(shard.state().revision, 1);
    assert_eq!(
        [0, 0, 2].map(|at| shard.compact(at)),
        [Ok(()), Err(Reason::Compacted), Err(Reason::FutureRevision)]
    );
}

#[test]
fn put_can_keep_its_value_or_its_lease() {
    let mut shard = Shard::new();
    shard.grant(7, 10).unwrap();
    shard.ops([put("a", "1", 7)]).unwrap();
    let put = PutRequest { key: bytes("a"), ..PutRequest::default() };
    shard.run(Kind::Put(PutRequest { ignore_lease: true, value: bytes("2"), ..put.clone() })).unwrap();
    shard.run(Kind::Put(PutRequest { ignore_value: true, ..put })).unwrap();
    let versions = [3, 4].map(|at| shard.kvs_at(at).unwrap().remove(0)).map(|kv| (kv.value, kv.lease));
    assert_eq!(versions, [(bytes("2"), 7), (bytes("2"), 0)]);
}

#[test]
fn range_sorts_filters_and_limits_alike_in_pages_and_in_a_transaction() {
    let mut shard = Shard::new();
    for (key, value) in [("e", "2"), ("d", "5"), ("c", "1"), ("b", "4"), ("a", "3"), ("f", "3")] {
        shard.put(key, value);
    }
    let sorted = |target: SortTarget, order: SortOrder, limit| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        limit,
        ..all()
    };
    let cases = [
        (RangeRequest { limit: 2, ..all() }, "a b", true),
        (RangeRequest { limit: 6, ..all() }, "a b c d e f", false),
        (RangeRequest { limit: 2, count_only: true, ..all() }, "", false),
        (RangeRequest { limit: 2, max_mod_revision: 3, ..all() }, "d e", false),
        (RangeRequest { limit: 1, min_create_revision: 6, ..all() }, "a", true),
        (sorted(SortTarget::Key, SortOrder::Descend, 1), "f", true),
        (sorted(SortTarget::Mod, SortOrder::Ascend, 1), "e", true),
        (sorted(SortTarget::Mod, SortOrder::None, 1), "b", true),
        (sorted(SortTarget::Version, SortOrder::Descend, 2), "a b", true),
        (
            RangeRequest { keys_only: true, ..sorted(SortTarget::Value, SortOrder::None, 0) },
            "c e a f b d",
            false,
        ),
    ];
    for (request, keys, more) in cases {
        let response = shard.range(request.clone()).unwrap();
        assert_eq!((&*names(&response.kvs), response.more, response.count), (keys, more, 6), "{request:?}");
        assert!(response.kvs.iter().all(|kv| kv.value.is_empty() == request.keys_only));
        assert_eq!(
            replies(shard.ops([Op::RequestRange(request)]).unwrap()),
            [Reply::ResponseRange(response)]
        );
    }
}

#[test]
fn reader_stays_at_its_first_revision_and_holds_little_of_a_sorted_range() {
    let mut shard = Shard::new();
    (0..50).for_each(|number| shard.put(&format!("{number:02}"), ""));
    let request = RangeRequest { limit: 2, sort_order: SortOrder::Descend.into(), ..all() };
    let mut reader = RangeReader::new(request).unwrap();
    while let Some(mut page) = reader.next_page() {
        page.bytes_max = 1;
        let Some(response::Kind::Page(page)) = shard.run(Kind::Page(page)).unwrap().kind else { panic!() };
        reader.add(page, shard.state().revision);
        assert!(reader.bytes() <= 6 * 130);
        shard.ops([delete("49", ""), put("99", "", 0)]).unwrap();
    }
    let response = reader.finish();
    assert_eq!(
        (&*names(&response.kvs), response.count, response.header.unwrap().revision),
        ("49 48", 50, 51)
    );
}

#[test]
fn frequent_requests_need_few_point_reads_and_no_scan() {
    let mut shard = Shard::new();
    shard.put("a", "1");
    let update = TxnRequest {
        compare: vec![modified_at("a", 2)],
        failure: list([get("a")]),
        ..txn_of([put("a", "2", 0)])
    };
    let from = Some(Position { revision: 3, sub: 0 });
    let page = RangeReader::new(RangeRequest { key: bytes("a"), ..Default::default() }).unwrap().next_page();
    let cases = [
        (Kind::Txn(update), 3),
        (Kind::Page(page.unwrap()), 3),
        (Kind::Events(EventsRequest { from, prev_kv: true, ..Default::default() }), 3),
        (Kind::Put(PutRequest { key: bytes("a"), ..Default::default() }), 2),
    ];
    for (kind, gets) in cases {
        shard.gets.set(0);
        shard.scans.set(0);
        shard.run(kind.clone()).unwrap();
        assert_eq!((shard.gets.get(), shard.scans.get()), (gets, 0), "{kind:?}");
    }
}
