//! Every RPC and route against every kind of caller.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::DESCRIPTORS;
use http::{HeaderValue, Method};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code::{NotFound, PermissionDenied, Unauthenticated, Unavailable, Unimplemented};

use super::*;
use crate::auth::credential::ON_BEHALF_OF;
use crate::auth::table::RPCS;

const JOIN: &str = "/flotilla.ctrl.v1.ShardCtrlerService/Join";
const GET: &str = "/flotilla.v1.Kv/Get";
const VOTE: &str = "/flotilla.raft.v1.RaftService/Vote";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Who may make a call, or what a caller is, in ascending order of power.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
enum Rank {
    Unauthenticated,
    User,
    Admin,
    Node,
}

const CALLERS: [(As, Rank); 15] = [
    (As::Anonymous, Rank::Unauthenticated),
    (As::Token("guess"), Rank::Unauthenticated),
    (As::Token("disabled"), Rank::Unauthenticated),
    (As::User("disabled"), Rank::Unauthenticated),
    (As::User("deleted"), Rank::Unauthenticated),
    (As::Revoked(&As::User("root")), Rank::Unauthenticated),
    (As::Revoked(&As::Node(1)), Rank::Unauthenticated),
    (As::Token("roleless"), Rank::User),
    (As::Token("reader"), Rank::User),
    (As::User("writer"), Rank::User),
    (As::Token("both"), Rank::User),
    (As::Token("admin"), Rank::Admin),
    (As::User("admin"), Rank::Admin),
    (As::User("root"), Rank::Admin),
    (As::Node(2), Rank::Admin),
];

/// The methods of the cluster's own services that a user who is not an admin may call.
const FOR_USERS: &str = "ShardKvService/Command ShardKvService/CommandStream \
    ShardKvService/Scan ShardKvService/GetStatus ShardKvService/ListLeaders ShardCtrlerService/Query \
    ShardCtrlerService/WatchConfig \
    ShardCtrlerService/GetStatus ShardCtrlerService/GetSchedulerStatus MonitorService/GetActivity \
    MonitorService/GetKeyspaces \
    ShardKvService/Changes ShardKvService/PollLock ExportService/Begin ExportService/Read \
    ExportService/Renew";

/// Returns the comment of each method by its path.
fn comments(descriptors: FileDescriptorSet) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for file in descriptors.file {
        let locations = file.source_code_info.clone().unwrap_or_default().location;
        for (position, service) in (0..).zip(&file.service) {
            for (index, method) in (0..).zip(&service.method) {
                let location = locations.iter().find(|location| location.path == [6, position, 2, index]);
                let comment = location.expect("a comment").leading_comments().trim().to_owned();
                found.insert(format!("/{}.{}/{}", file.package(), service.name(), method.name()), comment);
            }
        }
    }
    found
}

/// Returns every RPC with the rank that it should need. The source is the descriptors, not the table.
fn expected_ranks() -> BTreeMap<String, Rank> {
    let rank = |(path, comment): (String, String)| {
        let is_listed = FOR_USERS.split(' ').any(|method| path.ends_with(&format!(".{method}")));
        let rank = match () {
            () if comment.starts_with("Internal.") || path.starts_with("/flotilla.raft.") => Rank::Node,
            () if is_listed || path.starts_with("/flotilla.v1.") => Rank::User,
            () => Rank::Admin,
        };
        (path, rank)
    };
    let standard = [
        (HEALTH_CHECK, Rank::Unauthenticated),
        ("/flotilla.etcd.v1.KeyspaceService/List", Rank::Admin),
        ("/flotilla.etcd.v1.KeyspaceService/Read", Rank::Admin),
        ("/flotilla.etcd.v1.KeyspaceService/Write", Rank::Admin),
        ("/grpc.health.v1.Health/Watch", Rank::User),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Rank::User),
        ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Rank::User),
    ];
    let own = comments(FileDescriptorSet::decode(DESCRIPTORS).expect("descriptors")).into_iter().map(rank);
    own.chain(standard.map(|(path, rank)| (path.to_owned(), rank))).collect()
}

fn expected(needed: Rank, caller: Rank) -> Result<(), Code> {
    match caller {
        _ if needed == Rank::Node => Err(Unimplemented),
        _ if caller >= needed => Ok(()),
        Rank::Unauthenticated => Err(Unauthenticated),
        _ => Err(PermissionDenied),
    }
}

/// Returns the request that node `relay` sends to another node's peer port for `caller`.
fn relayed(relay: As, caller: &Caller, path: &str) -> Request {
    let mut request = relay.request(path);
    caller.delegate(request.headers_mut());
    request
}

#[test]
fn table_lists_each_rpc_exactly_once() {
    let mut listed = BTreeSet::new();
    for (service, levels) in RPCS {
        for method in levels.iter().flat_map(|(_, methods)| *methods) {
            assert!(listed.insert(format!("/{service}/{method}")), "{method} is listed twice");
        }
    }
    let declared: BTreeSet<String> = expected_ranks().into_keys().collect();
    let differing: Vec<_> = declared.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "common/server/src/auth/table.rs and the .proto files differ in {differing:?}"
    );
}

#[tokio::test]
async fn every_rpc_admits_exactly_the_callers_that_it_should() {
    let access = secure();
    let open = Access::new(Enforcement::Off);
    for (path, needed) in expected_ranks() {
        for (credentials, rank) in CALLERS {
            let direct = call(&access, Port::Client, credentials.request(&path)).await.map(drop);
            assert_eq!(direct, expected(needed, rank), "{path} as {credentials:?}");
            let Ok(caller) = call(&access, Port::Client, credentials.request(GET)).await else { continue };
            let relayed = call(&access, Port::Peer, relayed(As::Node(1), &caller, &path)).await.map(drop);
            assert_eq!(relayed, direct, "{path}, relayed for {credentials:?}");
        }
        assert!(call(&access, Port::Peer, As::Node(1).request(&path)).await.is_ok(), "{path} as a node");
        let refused =
            [As::User("root"), As::Revoked(&As::Node(1)), As::Node(REMOVED_NODE)].map(|it| it.request(&path));
        for (index, request) in refused.into_iter().enumerate() {
            let is_allowed = path == HEALTH_CHECK || (index == 2 && path.ends_with("/Identify"));
            assert_eq!(call(&access, Port::Peer, request).await.is_ok(), is_allowed, "{path}, peer {index}");
        }

        let anyone = call(&open, Port::Client, As::Anonymous.request(GET)).await.expect("an open node");
        let direct = call(&open, Port::Client, As::Anonymous.request(&path)).await.map(drop);
        let relayed = call(&open, Port::Peer, relayed(As::Anonymous, &anyone, &path)).await.map(drop);
        assert_eq!([direct, relayed], [expected(needed, Rank::Admin); 2], "{path} on an open node");
    }
}

#[tokio::test]
async fn every_http_route_admits_exactly_the_callers_that_it_should() {
    let routes = [
        ("/healthz /readyz /v1/openapi.json / /assets/main.js", Rank::Unauthenticated),
        ("/api/overview /api/databases/1/keys /api/databases/1/key", Rank::User),
        ("/api/move /api/cancel-move /api/transfer-leader /api/drain", Rank::Admin),
        ("/metrics /v1/kv /v1/kv/key /v1/ttl/key /v1/kv/healthz /v1/openapi.json/x", Rank::User),
        ("/v1/kv/../../healthz /v1/kv?/healthz /v1/%6fpenapi.json", Rank::User),
        ("/api/cloud-migration /api/cloud-migration/cancel /api/cloud-migration?/healthz", Rank::Admin),
    ];
    let access = secure();
    for (path, needed) in
        routes.iter().flat_map(|(paths, needed)| paths.split(' ').map(|path| (path, *needed)))
    {
        for (credentials, rank) in CALLERS {
            for method in [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE] {
                let mut request = credentials.request(path);
                *request.method_mut() = method.clone();
                let result = call(&access, Port::Http, request).await.map(drop);
                assert_eq!(result, expected(needed, rank), "{method} {path} as {credentials:?}");
            }
        }
    }
}

#[tokio::test]
async fn path_without_a_rule_is_not_served_even_to_root_or_on_an_open_node() {
    let paths = [
        "/flotilla.ctrl.v1.ShardCtrlerService/NewMethod",
        "/flotilla.ctrl.v1.ShardCtrlerService/Query/../Join",
        "/flotilla.ctrl.v1.ShardCtrlerService/%4aoin",
        "/flotilla.ctrl.v1.ShardCtrlerService/Join/",
        "//flotilla.ctrl.v1.ShardCtrlerService/Join",
        "/healthz/../api/cloud-migration",
        "/api/cloud-migration/",
        "/API/cloud-migration",
        "/assets/../api/move",
    ];
    for access in [secure(), Access::new(Enforcement::Off)] {
        let send = async |port, path| call(&access, port, As::User("root").request(path)).await.map(drop);
        for path in paths {
            assert_eq!(send(Port::Client, path).await, Err(Unimplemented), "{path}");
            assert_eq!(send(Port::Http, path).await, Err(NotFound), "{path}");
        }
        assert_eq!(send(Port::Http, JOIN).await, Err(NotFound));
        assert_eq!(send(Port::Client, "/metrics").await, Err(Unimplemented));
    }
}

#[tokio::test]
async fn only_a_node_in_good_standing_can_act_for_another_caller() {
    let access = secure();
    let root = call(&access, Port::Client, As::User("root").request(GET)).await.expect("root");
    let send = async |port, relay, path| call(&access, port, relayed(relay, &root, path)).await;
    assert_eq!(
        send(Port::Peer, As::Node(1), JOIN).await.map(|it| it.name().to_owned()),
        Ok("root".to_owned())
    );
    assert_eq!(send(Port::Client, As::Anonymous, JOIN).await.err(), Some(Unauthenticated));
    assert_eq!(send(Port::Client, As::User("reader"), JOIN).await.err(), Some(PermissionDenied));
    assert_eq!(send(Port::Http, As::Anonymous, "/metrics").await.err(), Some(Unauthenticated));
    assert_eq!(send(Port::Peer, As::Node(REMOVED_NODE), JOIN).await.err(), Some(Unavailable));

    for forged in ["", "node", "node 1 x", "token 12", "user 1", "anonymous"] {
        for (path, code) in [(GET, Unauthenticated), (VOTE, Unimplemented)] {
            let mut request = As::Node(1).request(path);
            request.headers_mut().insert(ON_BEHALF_OF, HeaderValue::from_static(forged));
            assert_eq!(call(&access, Port::Peer, request).await.err(), Some(code), "{forged:?}");
        }
    }
}

#[tokio::test]
async fn call_that_is_relayed_between_nodes_gains_no_rights() {
    const STEPS: &str = "/flotilla.kv.v1.TxnService/Steps";
    const IDENTIFY: &str = "/flotilla.bootstrap.v1.BootstrapService/Identify";
    let access = secure();
    // The relay has not heard of any removal or revocation.
    let outdated = Access::new(Enforcement::On);
    let request = async |origin: As, relay: As, path: &str| {
        let caller = call(&outdated, Port::Client, origin.request(GET)).await.expect("a caller");
        let mut request = relay.request(path);
        caller.delegate_as_node(request.headers_mut());
        request
    };
    let node =
        call(&access, Port::Peer, request(As::Node(2), As::Node(1), STEPS).await).await.expect("a node");
    assert!(node.is_relayed() && node.check_node(2).is_ok() && node.check_node(1).is_err());
    for (origin, relay, port, path, code) in [
        (As::Node(2), As::Node(1), Port::Peer, VOTE, PermissionDenied),
        (As::Node(2), As::Node(1), Port::Peer, IDENTIFY, PermissionDenied),
        (As::User("root"), As::Node(1), Port::Peer, STEPS, PermissionDenied),
        (As::Node(REMOVED_NODE), As::Node(1), Port::Peer, STEPS, PermissionDenied),
        (As::Revoked(&As::Node(2)), As::Node(1), Port::Peer, STEPS, Unauthenticated),
        (As::Node(2), As::Node(REMOVED_NODE), Port::Peer, STEPS, Unavailable),
        (As::Node(2), As::User("root"), Port::Client, STEPS, Unimplemented),
        (As::Node(2), As::User("reader"), Port::Client, JOIN, PermissionDenied),
    ] {
        let result = call(&access, port, request(origin, relay, path).await).await;
        assert_eq!(result.err(), Some(code), "{origin:?} through {relay:?}: {path}");
    }
    let mut smuggled = request(As::Node(2), As::Node(1), JOIN).await;
    caller(&access, "reader").delegate(smuggled.headers_mut());
    assert_eq!(call(&access, Port::Peer, smuggled).await.err(), Some(PermissionDenied));
}

#[tokio::test]
async fn bad_token_does_not_fall_back_to_the_certificate() {
    let access = secure();
    for (header, expected) in
        [("bearer  reader", Ok("reader")), ("Bearer guess", Err(())), ("Basic eA==", Err(()))]
    {
        let mut request = As::User("root").request(GET);
        request.headers_mut().insert("authorization", HeaderValue::from_static(header));
        let caller = call(&access, Port::Client, request).await;
        assert_eq!(caller.as_ref().map(Caller::name).map_err(drop), expected, "{header}");
    }
}

#[tokio::test]
async fn node_without_rules_admits_only_root_and_nodes() {
    let access = Access::new(Enforcement::On);
    let send = async |credentials: As| call(&access, Port::Client, credentials.request(GET)).await.map(drop);
    assert_eq!([send(As::User("root")).await, send(As::Node(1)).await], [Ok(()); 2]);
    assert_eq!([send(As::User("admin")).await, send(As::Token("admin")).await], [Err(Unavailable); 2]);
    assert_eq!(send(As::Anonymous).await, Err(Unauthenticated));
}

#[test]
fn reflection_omits_calls_between_nodes_and_keeps_the_other_comments() {
    let mut expected = comments(FileDescriptorSet::decode(DESCRIPTORS).expect("descriptors"));
    let ranks = expected_ranks();
    expected.retain(|path, _| ranks[path] != Rank::Node);
    assert!(expected.contains_key(JOIN) && !expected.contains_key(VOTE));
    assert_eq!(comments(crate::auth::client_descriptors()), expected);
}

#[tokio::test]
async fn web_page_cannot_use_a_browsers_certificate_on_a_grpc_port() {
    let from_page = |content_type: Option<&'static str>| {
        let mut request = As::User("root").request(JOIN);
        let headers = request.headers_mut();
        headers.insert("origin", HeaderValue::from_static("https://evil.example"));
        content_type.map(|it| headers.insert("content-type", HeaderValue::from_static(it)));
        request
    };
    for content_type in [None, Some("text/plain"), Some("text/plain;application/grpc")] {
        let refusal = call(&secure(), Port::Client, from_page(content_type)).await.err();
        assert_eq!(refusal, Some(PermissionDenied), "{content_type:?}");
    }
    call(&secure(), Port::Client, from_page(Some("application/grpc"))).await.expect("a gRPC-Web proxy");
}

#[tokio::test]
async fn peer_port_denies_a_caller_without_a_certificate() {
    let access = secure();
    let admin = caller(&access, "admin");
    for request in [As::Anonymous.request(VOTE), relayed(As::Anonymous, &admin, JOIN)] {
        assert_eq!(call(&access, Port::Peer, request).await.err(), Some(PermissionDenied));
    }
}
