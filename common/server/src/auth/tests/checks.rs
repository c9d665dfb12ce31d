//! The checks of keys, ranges, operations and ids.

use flotilla_env::Rng;
use flotilla_proto::kv_v1::op::{Expected, Kind};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{
    Append, Compare, CompareAndSet, Delete, Expire, Get, Increment, KeepAlive, Op, Put, Txn,
};
use flotilla_types::keys::database_key;

use super::*;

#[tokio::test]
async fn client_address_survives_a_relay_and_cannot_be_forged() {
    let access = secure();
    let path = "/flotilla.ctrl.v1.ShardCtrlerService/Drain";
    let quota = std::sync::Arc::new(crate::quota::NodeQuota::default());
    let from = |sender: As, address: &str| {
        let mut request = sender.request(path);
        request.extensions_mut().insert(quota.connect_from(address.parse().ok()));
        request.headers_mut().insert(crate::auth::credential::CLIENT_ADDRESS, "6.6.6.6:6".parse().unwrap());
        request
    };
    let direct = call(&access, Port::Client, from(As::Token("admin"), "10.0.0.9:1")).await.unwrap();
    let mut relayed = from(As::Node(2), "10.0.0.2:2");
    direct.delegate(relayed.headers_mut());
    let relayed = call(&access, Port::Peer, relayed).await.unwrap();
    assert_eq!([direct.address, relayed.address], ["10.0.0.9:1".parse().ok(); 2]);
}

/// Returns all strings of up to `len` bytes from an alphabet with neighbours and both extremes.
fn strings(len: usize) -> Vec<Vec<u8>> {
    let shorter = len.checked_sub(1).map(strings).unwrap_or_default();
    let longer = [0, 1, 2, 0xfe, 0xff]
        .into_iter()
        .flat_map(|first| shorter.iter().map(move |rest| [&[first], &rest[..]].concat()));
    [Vec::new()].into_iter().chain(longer).collect()
}

#[test]
fn key_and_range_checks_agree_with_testing_every_key() {
    // The prefixes and bounds avoid 2, so that every gap between them holds one of the keys.
    let keys = strings(3);
    let mut bounds = strings(2);
    let rng = Rng::new(1);
    bounds.retain(|bound| !bound.contains(&2));
    let mut verdicts = [0; 2];
    for _ in 0..100 {
        let pick = || (Permission::Read, &bounds[rng.index(bounds.len())][..]);
        let first = [pick(), pick(), pick()];
        let second = [pick(), pick(), (Permission::Write, &b""[..])];
        let mut rules = rules(&[("first", &first), ("second", &second)]);
        rules.users[0].roles.push("second".to_owned());
        let access = Access::new(Enforcement::On);
        access.set_rules(&rules);
        let caller = caller(&access, "first");
        let is_readable = |key: &Vec<u8>| first.iter().chain(&second[..2]).any(|(_, it)| key.starts_with(it));
        for key in &keys {
            assert_eq!(
                caller.check_key(Permission::Read, key).is_ok(),
                is_readable(key),
                "{key:?} {rules:?}"
            );
        }
        for (start, end) in bounds.iter().flat_map(|start| bounds.iter().map(move |end| (start, end))) {
            let expected =
                keys.iter().filter(|key| *key >= start && (end.is_empty() || *key < end)).all(is_readable);
            let allowed = caller.check_range(Permission::Read, start, end).is_ok();
            assert_eq!(allowed, expected, "{start:?}..{end:?} with {first:?} {second:?}");
            verdicts[usize::from(allowed)] += usize::from(start < end);
        }
    }
    assert!(verdicts.iter().all(|count| *count > 1000), "{verdicts:?}");
}

#[test]
fn grant_covers_only_its_own_database() {
    let read = Permission::Read;
    let mut rules = rules(&[("ada", &[(read, b""), (read, b"a"), (read, b"")])]);
    rules.roles[0].grants[1].database = 1;
    rules.roles[0].grants[2].database = 3;
    let access = Access::new(Enforcement::On);
    access.set_rules(&rules);
    let caller = caller(&access, "ada");
    let key = |database, name: &'static str| database_key(database, &name.into());
    for (name, expected) in
        [("a", [true, true, false, true, false]), ("b", [true, false, false, true, false])]
    {
        assert_eq!([0, 1, 2, 3, 4].map(|it| caller.check_key(read, &key(it, name)).is_ok()), expected);
    }
    assert_eq!(caller.readable_prefixes(1).unwrap(), [key(1, "a").to_vec()]);
    assert!(caller.readable_prefixes(2).unwrap().is_empty());
    assert!(caller.check_range(read, &key(1, ""), &key(2, "")).is_err());
    let denial = caller.check_key(read, &key(1, "0")).unwrap_err();
    assert!(denial.message().contains("the key \"0\" in database 1"), "{denial}");
}

/// Returns each kind of operation on `key`, and whether it needs read and write permission.
fn operations(key: &'static str) -> Vec<(Op, bool, bool)> {
    let key = || bytes::Bytes::from(key);
    let cas = |expected| Kind::CompareAndSet(CompareAndSet { key: key(), expected, ..Default::default() });
    let compare = |condition| {
        Kind::Txn(Txn {
            compares: vec![Compare { key: key(), condition: Some(condition) }],
            ..Txn::default()
        })
    };
    let kinds = [
        (Kind::Get(Get { key: key(), any_type: false }), true, false),
        (Kind::Put(Put { key: key(), ..Default::default() }), false, true),
        (Kind::Append(Append { key: key(), ..Default::default() }), false, true),
        (Kind::Delete(Delete { key: key() }), false, true),
        (Kind::Expire(Expire { key: key(), ttl_ms: 1, expires_at_ms: 0 }), false, true),
        (Kind::KeepAlive(KeepAlive { key: key(), ttl_ms: 1, expected_version: 1 }), false, true),
        (Kind::Increment(Increment { key: key(), ..Default::default() }), true, true),
        (cas(None), false, true),
        (cas(Some(Expected::Version(1))), false, true),
        (cas(Some(Expected::Exists(true))), false, true),
        (cas(Some(Expected::Value("guess".into()))), true, true),
        (compare(Condition::Value("guess".into())), true, false),
        (compare(Condition::Version(1)), true, false),
        (compare(Condition::Exists(false)), true, false),
        (compare(Condition::AbsentSince(1)), true, false),
    ];
    kinds.map(|(kind, reads, writes)| (Op { kind: Some(kind) }, reads, writes)).into()
}

#[test]
fn operation_that_reveals_a_value_needs_read_permission_also_in_either_branch() {
    let access = secure();
    let txn = |then_ops, else_ops| Op { kind: Some(Kind::Txn(Txn { then_ops, else_ops, ..Txn::default() })) };
    for (name, may_read, may_write) in
        [("reader", true, false), ("writer", false, true), ("both", true, true)]
    {
        let caller = caller(&access, name);
        let harmless = operations("a/1").swap_remove(usize::from(may_write)).0;
        for (key, is_covered) in [("a/2", true), ("a", name == "both"), ("b/a/", name == "both")] {
            for (op, reads, writes) in operations(key) {
                let expected = is_covered && (may_read || !reads) && (may_write || !writes);
                let then = txn(vec![harmless.clone(), op.clone()], vec![]);
                let otherwise = txn(vec![harmless.clone()], vec![harmless.clone(), op.clone()]);
                for op in [op, then.clone(), otherwise, txn(vec![harmless.clone(), then], vec![])] {
                    assert_eq!(caller.check_op(&op).is_ok(), expected, "{name}: {op:?}");
                }
            }
        }
    }
}

#[test]
fn comparison_of_a_key_set_needs_an_admin() {
    let access = secure();
    let version = flotilla_proto::kv_v1::KeySetVersion { databases: 1, version: 1 };
    let compares = vec![Compare { key: "a/1".into(), condition: Some(Condition::KeySetVersion(version)) }];
    let op = Op { kind: Some(Kind::Txn(Txn { compares, ..Txn::default() })) };
    assert!(caller(&access, "both").check_op(&op).is_err());
    assert!(caller(&access, "admin").check_op(&op).is_ok());
}

#[test]
fn scripts_need_their_own_permission_which_allows_no_key() {
    let access = secure();
    assert_eq!(["both", "admin"].map(|user| caller(&access, user).check_script().is_ok()), [false, true]);
    access.set_rules(&rules(&[("scripter", &[(Permission::Script, b"")])]));
    let scripter = caller(&access, "scripter");
    assert!(scripter.check_script().is_ok() && scripter.check_admin().is_err());
    assert!([Permission::Read, Permission::Write].iter().all(|it| scripter.check_key(*it, b"k").is_err()));
}

#[test]
fn caller_follows_changes_of_the_rules() {
    let access = secure();
    let reader = caller(&access, "reader");
    let read = || reader.check_key(Permission::Read, b"a/1").map_err(|status| status.code());
    assert_eq!((read(), reader.is_admin()), (Ok(()), false));
    access.set_rules(&rules(&[("reader", &[(Permission::Read, b"b/")])]));
    assert_eq!(read(), Err(Code::PermissionDenied));
    access.set_rules(&rules(&[("reader", &[(Permission::Admin, b"")])]));
    assert_eq!((read(), reader.is_admin()), (Ok(()), true));
    access.set_rules(&rules(&[]));
    assert_eq!((read(), reader.is_admin()), (Err(Code::Unauthenticated), false));
}

#[tokio::test]
async fn scoped_id_depends_on_the_user_and_on_nothing_else() {
    let access = secure();
    let scoped = caller(&access, "reader").scope_id(7);
    assert!(
        ![7, caller(&access, "writer").scope_id(7), caller(&access, "reader").scope_id(8)].contains(&scoped)
    );
    assert_eq!(caller(&access, "reader").scope_id(0), 0);
    access.set_rules(&rules(&[("reader", &[(Permission::Admin, b"")])]));
    let by_certificate = call(&access, Port::Client, As::User("reader").request("/flotilla.v1.Kv/Get")).await;
    assert_eq!(by_certificate.expect("a user").scope_id(7), scoped);
}

#[tokio::test]
async fn node_can_speak_only_for_itself() {
    let request = As::Node(1).request("/flotilla.ctrl.v1.ShardCtrlerService/Register");
    let node = call(&secure(), Port::Peer, request).await.expect("a node");
    assert_eq!([1, 2].map(|id| node.check_node(id).is_ok()), [true, false]);
}

#[tokio::test]
async fn request_without_a_caller_and_the_caller_of_a_public_route_pass_no_check() {
    assert!(Caller::of(&tonic::Request::new(())).is_err_and(|status| crate::auth::is_denial(&status)));
    let public = call(&secure(), Port::Http, As::User("root").request("/healthz")).await.expect("public");
    assert!(public.check_admin().is_err() && public.check_key(Permission::Read, b"a/1").is_err());
}
