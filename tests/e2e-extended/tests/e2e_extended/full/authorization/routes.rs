//! Every RPC and route of a real node, the CLI's denials, the audit log, the secrecy of tokens and errors,
//! and the connections of anonymous callers.

use std::future::poll_fn;

use flotilla_e2e::cluster::eventually;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_proto::ctrl_v1::WatchConfigRequest;
use flotilla_proto::ctrl_v1::access::{Change, format_token, hash_token};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::kv_v1::GetStatusRequest;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_server::auth::Level;
use flotilla_server::auth::table::rpc_level;
use flotilla_test_support::rpc_methods::methods;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

use super::*;

/// Calls `path` without a message, so that nothing is executed. Returns the code of an immediate refusal.
async fn call(service: &mut GrpcService, path: &str) -> Option<Code> {
    let request = http::Request::post(path).version(http::Version::HTTP_2);
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    poll_fn(|cx| service.poll_ready(cx)).await.expect("a connection");
    let response = service.call(request.body(tonic::body::Body::empty()).expect("a request")).await;
    let status = Status::from_header_map(response.expect("a response").headers());
    let refusals = [Code::Unimplemented, Code::Unauthenticated, Code::PermissionDenied];
    status.map(|status| status.code()).filter(|code| refusals.contains(code))
}

/// This covers the attacks through `Preflight` and `POST /api/cloud-migration`.
#[tokio::test(flavor = "multi_thread")]
async fn node_enforces_the_level_of_every_rpc_and_route() {
    let fixture = Fixture::start(Cluster::builder().nodes(1).http()).await;
    let cluster = &fixture.cluster;
    let guess = format_token([7; 32]);
    let user = fixture.add_user("user", &[Permission::Read, Permission::Write], "").await;
    let admin = fixture.add_user("admin", &[Permission::Admin], "").await;
    let tokens = [None, Some(&*guess), Some(&*user), Some(&*admin)];
    let mut services = tokens.map(|token| fixture.service(token));
    let mut peer = connect(&cluster.peer_address(1), &cluster.node_tls(1), None);
    let unknown = Some(Code::Unauthenticated);
    let forbidden = Some(Code::PermissionDenied);
    for path in methods().into_iter().map(|method| method.path) {
        let expected = match rpc_level(&path).expect("every RPC has a rule") {
            Level::Public => [None; 4],
            Level::User => [unknown, unknown, None, None],
            Level::AdminRead | Level::Admin => [unknown, unknown, forbidden, None],
            Level::Node | Level::FormerNode => {
                assert_eq!(call(&mut peer, &path).await, None, "{path} on the peer port");
                [Some(Code::Unimplemented); 4]
            }
        };
        for (index, service) in services.iter_mut().enumerate() {
            assert_eq!(call(service, &path).await, expected[index], "{path} with token {index}");
        }
    }

    let start = format!(r#"{{"target": "{}"}}"#, cluster.backup_url("stolen"));
    let routes = [
        ("GET /healthz", "", [200; 4]),
        ("GET /metrics", "", [401, 401, 200, 200]),
        ("GET /", "", [200; 4]),
        ("GET /assets/main.js", "", [200; 4]),
        ("GET /assets/../api/overview", "", [404; 4]),
        ("GET /api/overview", "", [401, 401, 200, 200]),
        ("POST /api/move", r#"{"shard": 0, "gid": 1}"#, [401, 401, 403, 200]),
        ("POST /api/cancel-move", r#"{"shard": 99999}"#, [401, 401, 403, 404]),
        ("POST /api/transfer-leader", r#"{"gid": 1, "node": 1}"#, [401, 401, 403, 200]),
        ("POST /api/drain", r#"{"node": 1, "drain": false}"#, [401, 401, 403, 200]),
        ("GET /v1/kv/missing", "", [401, 401, 404, 404]),
        ("GET /api/cloud-migration", "", [401, 401, 403, 204]),
        ("PUT /api/cloud-migration/cancel", "", [401, 401, 403, 200]),
        ("POST /healthz/../api/cloud-migration", &start, [404; 4]),
        ("POST /api/cloud-migration", &start, [401, 401, 403, 200]),
    ];
    for (line, body, expected) in routes {
        for (token, expected) in tokens.into_iter().zip(expected) {
            let (code, text) = cluster.http_as(1, &cluster.anonymous_tls(), token, line, body).await;
            assert_eq!(code, expected, "{line}: {text}");
        }
    }
    cluster.flotilla(&["migration", "status", "--wait"]).await.expect(0, &[]);
    fixture.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_exits_with_5_when_denied_and_admin_actions_are_audited_without_secrets() {
    let verbose = [("FLOTILLA_LOG", "warn,flotilla=trace,tonic=trace")];
    let fixture = Fixture::start(Cluster::builder().nodes(1).http().env_vars(&verbose)).await;
    let cluster = &fixture.cluster;
    let guess = format_token([7; 32]);
    let user = fixture.add_user("alice", &[Permission::Read], "a/").await;
    let admin = fixture.add_user("operator", &[Permission::Admin], "").await;
    let mut output = String::new();
    let mut run = async |token: Option<&str>, command: &str, code, expected: &[&str]| {
        let credentials = token.map_or(Vec::new(), |token| vec!["--token", token]);
        let arguments: Vec<&str> = command.split(' ').collect();
        let run = cluster.flotilla_as(&credentials, &arguments).await.expect(code, expected);
        output += &(run.stdout + &run.stderr);
    };
    let backup = format!("backup start {}", cluster.backup_url("b"));
    let restore = format!("restore {}", cluster.backup_url("b"));
    let for_admins =
        ["ctl drain 1", "ctl compact", "check", "init", "user list", "migration status", &backup, &restore];
    for command in for_admins.into_iter().chain(["recover plan --lost 2"]) {
        run(Some(&user), command, 5, &["user alice is not an admin"]).await;
    }
    for command in ["get a/1", "status", "migration status", "init"] {
        run(None, command, 5, &["no credentials"]).await;
        run(Some(&guess), command, 5, &["token is unknown"]).await;
    }
    run(Some(&user), "put a/private v", 5, &["may not write the key \"a/private\"", "had no effect"]).await;
    run(Some(&user), "scan --stale", 5, &["may not read all keys"]).await;
    run(Some(&user), "get a/private", 1, &["no such key"]).await;
    run(Some(&user), "status", 0, &[]).await;
    run(Some(&admin), "--json status", 0, &[]).await;
    run(Some(&admin), "--json user list", 0, &["alice"]).await;
    let preflight = r#"{"target": "https://name:hunter2@store.invalid/?token=hunter2"}"#;
    cluster.http_as(1, &cluster.anonymous_tls(), Some(&admin), "POST /api/cloud-migration", preflight).await;
    run(Some(&admin), "user disable alice", 0, &[]).await;

    let expected: [&[&str]; 5] = [
        &[
            "admin action",
            "user=\"root\"",
            "credential=\"certificate ",
            "/Join",
            "join group 1 on nodes 1",
            "outcome=\"OK\"",
        ],
        &["admin action", "user=\"operator\"", "credential=\"token ", "disable user alice", "outcome=\"OK\""],
        &["admin action", "user=\"operator\"", "/api/cloud-migration", "https://store.invalid/", "HTTP_4"],
        &["admin action", "user=\"root\"", "add user alice"],
        &["request denied", "/Drain", "user alice is not an admin"],
    ];
    let log = eventually("the audit lines are written", WAIT_TIMEOUT, async || {
        let log = cluster.node(1).log_text();
        let is_logged =
            |parts: &&[&str]| log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        match expected.into_iter().find(|parts| !is_logged(parts)) {
            Some(missing) => Err(format!("no line has {missing:?}")),
            None => Ok(log),
        }
    })
    .await;
    assert!(!log.contains("hunter2") && !log.contains("a/private"), "the log has a password or a key");
    let visible = log + &output + &cluster.http(1, "GET /metrics", "").await.1;
    for token in [user, admin, guess] {
        let hash = hash_token(&token);
        let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        for secret in [&token[token.len() - 16..], &hex, &format!("{hash:?}")] {
            assert!(!visible.contains(secret), "{:?}", visible.lines().find(|line| line.contains(secret)));
        }
    }
    fixture.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_text_of_an_error_only_to_admins() {
    let fixture = Fixture::start(Cluster::builder().nodes(2)).await;
    let Fixture { cluster, root } = &fixture;
    let user = fixture.add_user("user", &[Permission::Read, Permission::Write], "").await;
    let admin = fixture.add_user("admin", &[Permission::Admin], "").await;
    cluster.join(root, &[(2, &[2])]).await;
    cluster.move_shard(root, 0, 2).await;
    // Group 1 now fails to pull the shard back.
    cluster.kill9(&[2]);
    cluster.leave_no_wait(root, &[2]).await;

    let first_error = async |token: &str| {
        let kv = ShardKvServiceClient::new(fixture.service(Some(token)));
        eventually("the move reports an error", WAIT_TIMEOUT, async || {
            let status = kv.clone().get_status(GetStatusRequest { gid: Some(1) }).await;
            let replicas = status.map_err(|status| status.to_string())?.into_inner().replicas;
            let mut errors = replicas.iter().flat_map(|it| &it.moves).map(|it| it.last_error.clone());
            errors.find(|error| !error.is_empty()).ok_or(format!("{replicas:?}"))
        })
        .await
    };
    let error = first_error(&admin).await;
    assert!(error.contains("group 2"), "{error}");
    assert_eq!(first_error(&user).await, "an error that only admins can see");
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_connections_neither_keep_a_client_out_nor_displace_one() {
    const OPEN_FILES: u64 = 360;
    let fixture = Fixture::start(Cluster::builder().nodes(1)).await;
    let token = fixture.add_user("alice", &[Permission::Write], "").await;
    let mut controller = ShardCtrlerServiceClient::new(fixture.service(Some(&token)));
    let mut watch =
        controller.watch_config(WatchConfigRequest::default()).await.expect("a stream").into_inner();
    fixture.cluster.node(1).limit_open_files(OPEN_FILES);

    // The port takes a third of the limit. Neither a public nor a denied call makes a connection safe.
    let mut held = Vec::new();
    for _ in 0..OPEN_FILES / 3 + 10 {
        let mut service = fixture.service(None);
        assert_eq!(call(&mut service, "/grpc.health.v1.Health/Check").await, None);
        assert_eq!(call(&mut service, "/flotilla.v1.Kv/Get").await, Some(Code::Unauthenticated));
        held.push(service);
    }
    fixture.cluster.client().await.put("k", "v").await.expect("a new client gets in");

    // The stream is older than all anonymous connections, and is still there to learn of the revocation.
    secure::change_access(&fixture.root, Change::DeleteUser("alice".to_owned())).await;
    let ended = loop {
        match watch.message().await {
            Ok(update) => assert!(update.is_some(), "the stream ended without a reason"),
            Err(status) => break status,
        }
    };
    assert!(ended.message().contains("revoked"), "{ended}");
    drop(held);
}
